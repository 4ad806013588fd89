"""Run the tests that delete shuffle files, each file in a process with its own Spark session.

After a failed fetch, a local Spark unregisters its only executor, and loses every later task result of over 1 MB.
"""

import subprocess
import sys

import pytest

from tests.support.spark_processes import ROOT, environment

pytestmark = [pytest.mark.long, pytest.mark.versions]


@pytest.mark.parametrize("name", ["losing_fits", "losing_queries"])
def test_lost_shuffle_files_lose_no_row(name, tmp_path, pytestconfig):
    options = ["-q", "--tb=short", "-W", "ignore", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}"]
    if pytestconfig.getoption("--strict-skips"):
        options.append("--strict-skips")
    command = [sys.executable, "-m", "pytest", *options, f"tests/contract/{name}.py"]
    done = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=850)
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr[-2000:]

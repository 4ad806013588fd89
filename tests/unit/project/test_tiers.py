"""Every test runs in exactly one of the quick and the long tier."""

import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.support.spark_processes import environment

TESTS = """
import pytest
@pytest.fixture
def spark(): pass
@pytest.fixture
def rows(spark): pass
def test_plain(): pass
def test_on_spark(rows): pass
@pytest.mark.smoke
def test_smoke(spark): pass
@pytest.mark.long
def test_slow(): pass
@pytest.mark.quick_sample
@pytest.mark.parametrize("case", range(7))
def test_sampled(case): pass
"""


@pytest.mark.parametrize(
    ("selection", "names"),
    [
        ("not long", {"plain": 1, "smoke": 1, "sampled": 3}),
        ("long", {"on_spark": 1, "slow": 1, "heavy": 1, "sampled": 4}),
    ],
)
def test_tiers_divide_the_tests(tmp_path, selection, names):
    (tmp_path / "test_mixed.py").write_text(TESTS)
    heavy = "import pytest\nopen('imported', 'w').close()\npytestmark = pytest.mark.long\ndef test_heavy(): pass\n"
    (tmp_path / "test_whole.py").write_text(heavy)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "--collect-only", "-q", "-m", selection]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    output = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300).stdout
    assert Counter(re.findall(r"::test_(\w+)", output)) == names
    assert (tmp_path / "imported").exists() is ("heavy" in names)

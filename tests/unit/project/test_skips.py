"""--strict-skips turns unexpected skips into failures."""

import subprocess
import sys

import pytest

from tests.support.spark_processes import environment


@pytest.mark.parametrize(
    ("flags", "summary"), [([], "4 skipped"), (["--strict-skips"], "1 failed, 1 skipped, 2 errors")]
)
@pytest.mark.quick_sample
def test_only_expected_skips_pass_in_strict_mode(tmp_path, flags, summary):
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('absent_package')\n")
    (tmp_path / "test_functions.py").write_text(
        "import pytest\n"
        "def test_call(): pytest.skip('no browser')\n"
        "def test_expected(): pytest.skip('needs AVX-512')\n"
        "@pytest.mark.skip(reason='later')\n"
        "def test_marker(): pass\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.skips", "--continue-on-collection-errors", *flags]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    assert summary in subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True).stdout

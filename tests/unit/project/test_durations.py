"""The record of durations, and the long tests that are selected with it."""

import re
import subprocess
import sys

import pytest

from tests.support.durations import (
    SHARES,
    Entry,
    find_slower_files,
    hash_file,
    read_record,
    update_record,
    write_record,
)
from tests.support.selection import list_all_files, list_changed_files, read_core_tests, select_package, select_share
from tests.support.spark_processes import ROOT, environment

LONG_TEST = "import pytest\n@pytest.mark.long\ndef test_it(): assert {}\n"
FILES = [f"tests/unit/test_{letter}.py" for letter in "abcdefgh"]


def write(root, name, text=""):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


@pytest.fixture
def project(tmp_path):
    """Eight recorded files that take 8 to 1 seconds. The core is the last file and one test of the first."""
    for file in FILES:
        write(tmp_path, file, LONG_TEST.format(True))
    write(tmp_path, ".ci/core_tests", f"# a comment\n\n{FILES[0]}::test_it\n{FILES[-1]}\n")
    digests = {file: hash_file(tmp_path / file) for file in FILES}
    write_record(tmp_path, "long", update_record({}, digests, dict(zip(FILES, range(8, 0, -1), strict=True))))
    return tmp_path


def run_pytest(root, *arguments):
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "tests.support.durations", *arguments]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    return subprocess.run([*command, f"--rootdir={root}"], cwd=root, env=env, capture_output=True, timeout=300)


def test_shares_are_balanced_and_together_run_every_file(project):
    a, b, c, d, e, f, g, h = FILES
    selections = [select_share(project, share)[0] for share in SHARES]
    assert selections == [[a, h], *([*pair, h, f"{a}::test_it"] for pair in ((b, g), (c, f), (d, e)))]


def test_new_and_changed_files_run_in_every_share_and_the_rest_is_listed(project):
    write(project, FILES[1], "# changed")
    write(project, "tests/system/test_new.py")
    (project / FILES[2]).unlink()
    for share in SHARES:
        tests, explanation = select_share(project, share)
        assert {FILES[1], "tests/system/test_new.py"} <= {*tests}
        assert FILES[2] not in tests
        left_out = re.findall(r"tests/\S+", explanation.partition("Left out")[2])
        assert sorted(left_out) == [file for file in list_all_files(project) if file not in tests]
        assert f"make test-long SHARE={share}" in explanation


def test_a_file_without_long_tests_is_collected_in_one_share(project):
    digests = {FILES[1]: hash_file(project / FILES[1])}
    write_record(project, "long", update_record(read_record(project, "long"), digests, {}))
    assert [FILES[1] in select_share(project, share)[0] for share in SHARES].count(True) == 1


def test_measuring_some_files_moves_no_file_to_another_share(project):
    before = read_record(project, "long")
    after = update_record(before, {FILES[0]: "0", "new": "1", "quick": "2"}, {FILES[0]: 0.5, "new": 100.0})
    assert after == before | {FILES[0]: Entry(0.5, 1, "0"), "new": Entry(100.0, 1, "1"), "quick": Entry(0.0, 0, "2")}


def test_slower_files_are_found_on_a_slower_machine():
    record = {file: Entry(20.0, 1, "") for file in FILES} | {"tiny": Entry(0.1, 1, "")}
    seconds = dict.fromkeys(FILES, 60.0) | {FILES[0]: 150.0, FILES[1]: 80.0, "tiny": 4.0, "new": 45.0}
    assert find_slower_files(record, seconds, margin_s=30) == {FILES[0]: 60.0, "new": 0.0}


@pytest.mark.parametrize("processes", ["0", pytest.param("2", marks=pytest.mark.long)])
def test_only_whole_files_that_pass_are_recorded(project, processes):
    passing, failing, quick, partial, absent, skipped = FILES[:6]
    for file in (passing, partial, absent):
        write(project, file, LONG_TEST.format(1))
    write(project, failing, LONG_TEST.format(False))
    write(project, quick, "def test_quick(): pass\n")
    write(project, skipped, "import pytest\npytest.importorskip('absent_package')\n")
    options = ["-n", processes, "-m", "long", "--record-durations"]
    run_pytest(project, *options, passing, failing, quick, skipped, f"{partial}::test_it")
    record = read_record(project, "long")
    assert list_changed_files(project, record) == [failing, partial, absent, skipped]
    assert (record[passing].share, record[quick].share) == (1, 0)


@pytest.mark.parametrize(("argument", "message"), [("-kit", b"whole files"), ("tests/typo", b"must exist")])
def test_a_run_that_would_omit_tests_cannot_be_recorded(project, argument, message):
    done = run_pytest(project, "-m", "long", "--record-durations", "tests/unit", argument)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert message in done.stderr


def test_a_package_selects_its_folder_and_the_files_that_use_it(tmp_path):
    users = {
        "tests/contract/test_attribute.py": "import sparkdl\nsparkdl.lake.retrain()",
        "tests/system/test_helper.py": "from tests.support import lakes",
        "tests/system/test_import.py": "def test_it():\n    from sparkdl.lake.run import runner",
        "tests/system/test_name.py": "from sparkdl import nn, lake",
        "tests/unit/lake/run/test_own.py": "",
    }
    others = {
        "sparkdl/lake/__init__.py": "",
        "tests/support/lakes.py": "import sparkdl.lake",
        "tests/unit/test_other.py": "import sparkdl.lakeside",
    }
    for name, text in (users | others).items():
        write(tmp_path, name, text)
    assert select_package(tmp_path, "lake") == list(users)
    with pytest.raises(SystemExit, match="one of lake; got pond"):
        select_package(tmp_path, "pond")


def test_core_tests_exist():
    for test in read_core_tests(ROOT):
        file, _, name = test.partition("[")[0].partition("::")
        assert f"def {name}" in (ROOT / file).read_text(encoding="utf-8"), test

"""The record of durations, and the long tests that are selected with it."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.contract import rotation
from tests.support import baseline, draws
from tests.support.durations import find_slower_files, read_record, write_record
from tests.support.history import commit_all, find_head, run_git
from tests.support.relevance import Relevance
from tests.support.selection import (
    list_unmeasured_files,
    read_core_tests,
    select_affected,
    select_package,
)
from tests.support.spark_processes import ROOT, environment

LONG_TEST = "import pytest\n@pytest.mark.long\ndef test_it(): assert {}\n"
FILES = [f"tests/unit/test_{letter}.py" for letter in "abcdefgh"]
SOURCES = [f"sparkdl/{letter}.py" for letter in "abcdefgh"]
CORE = [FILES[-1], f"{FILES[0]}::test_it"]


def write(root, name, text=""):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


@pytest.fixture
def project(tmp_path):
    """Eight files of 100 seconds, each with a source. The core is the last file and one test of the first."""
    for letter, file, source in zip("abcdefgh", FILES, SOURCES, strict=True):
        write(tmp_path, file, f"{LONG_TEST.format(True)}def use():\n    import sparkdl.{letter}\n")
        write(tmp_path, source)
    write(tmp_path, ".ci/core_tests", f"# a comment\n\n{FILES[0]}::test_it\ntests/unit/*_h.py\n")
    write_record(tmp_path, "long", dict.fromkeys(FILES, 100.0))
    (tmp_path / ".git").mkdir()
    run_git(tmp_path, "init")
    commit_all(tmp_path)
    baseline.write_baseline(tmp_path, find_head(tmp_path))
    commit_all(tmp_path)
    return tmp_path


def select(root, count):
    """Return the files that run beside the core tests if there is time for `count`, and the explanation."""
    tests, explanation = select_affected(root, max_budget_s=100 * count)
    assert CORE[0] in tests
    assert (CORE[1] in tests) != (FILES[0] in tests)
    return sorted({*tests} - {*CORE}), explanation


def run_pytest(root, *arguments):
    command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", "-p", "tests.support.durations", *arguments]
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    return subprocess.run([*command, f"--rootdir={root}"], cwd=root, env=env, capture_output=True, timeout=300)


def test_committed_and_uncommitted_changes_select_only_their_tests(project):
    write(project, SOURCES[2], "# changed")
    commit_all(project)
    write(project, SOURCES[4], "# changed")
    write(project, FILES[5], "# changed")
    assert select(project, 7)[0] == [FILES[2], FILES[4], FILES[5]]


@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.quick_sample
def test_latest_change_comes_first_and_the_rest_is_listed(project, is_committed):
    for source in SOURCES:
        write(project, source, "# broad")
    commit_all(project)
    write(project, SOURCES[6], "# narrow")
    if is_committed:
        commit_all(project)
    tests, explanation = select(project, 1)
    assert tests == [FILES[6]]
    assert re.findall(r"tests/\S+", explanation.partition("did not fit")[2]) == FILES[:6]


def test_source_is_reached_through_a_reexport_and_another_module(project):
    write(project, "sparkdl/inner/deep.py", "class Q: pass")
    write(project, SOURCES[3], "from sparkdl import inner\ninner.Q()")
    assert Relevance(project, FILES).rank_tests("sparkdl/inner/deep.py", "") == [FILES[3]]


def test_words_and_file_names_find_tests_without_an_import(project):
    write(project, FILES[1], "fit(nesterov=True)")
    write(project, FILES[2], 'read("wine.toml")')
    relevance = Relevance(project, FILES)
    assert relevance.rank_tests("sparkdl/z.py", "- use_nesterov = 1") == [FILES[1]]
    assert relevance.rank_tests("conf/wine.toml", "- nesterov = true") == [FILES[2]]


def test_the_budget_grows_with_the_number_of_changed_files(project, monkeypatch):
    monkeypatch.setattr("tests.support.selection.BUDGET_PER_CHANGE_S", 60)
    write(project, SOURCES[1], "# changed")
    assert select(project, 7)[0] == []
    write(project, SOURCES[2], "# changed")
    assert len(select(project, 7)[0]) == 1


def test_new_files_and_changed_ones_without_long_tests_always_run(project):
    write_record(project, "long", read_record(project, "long") | dict.fromkeys(FILES[1:3], 0.0))
    write(project, FILES[1], "# changed")
    write(project, "tests/system/test_new.py")
    assert select(project, 0)[0] == ["tests/system/test_new.py", FILES[1]]


@pytest.mark.parametrize("state", ["unknown", "unrecorded", "shallow", "exported"])
@pytest.mark.quick_sample
def test_all_source_counts_as_changed_without_the_recorded_commit(project, state):
    write(project, SOURCES[5], "# changed")
    commit_all(project)
    if state == "unknown":
        baseline.write_baseline(project, "1" * 40)
    elif state == "unrecorded":
        (project / baseline.PATH).unlink()
    elif state == "shallow":
        run_git(project, "clone", "--depth=2", project.as_uri(), "clone")
        project /= "clone"
    else:
        shutil.rmtree(project / ".git")
    tests, explanation = select(project, 1)
    assert tests == [FILES[0 if state == "exported" else 5]]
    assert "all source counts as changed" in explanation
    assert "did not fit: 6 files" in explanation


def test_new_and_changed_files_need_measuring(project):
    write(project, FILES[1], "# changed")
    commit_all(project)
    write(project, "tests/system/test_new.py")
    (project / FILES[2]).unlink()
    assert list_unmeasured_files(project, "long") == ["tests/system/test_new.py", FILES[1]]


@pytest.mark.parametrize("change", [None, "edited", "committed"])
def test_the_baseline_moves_only_to_a_commit_that_was_tested_as_it_is(project, change, monkeypatch):
    monkeypatch.chdir(project)
    before = baseline.read_baseline(project).commit
    tested = find_head(project)
    with (project / baseline.PATH).open("a") as file:
        file.write('"task/*" = "a reason"\n')
    if change:
        write(project, SOURCES[0], "# changed")
    if change == "committed":
        commit_all(project)
    baseline.main(tested)
    assert baseline.read_baseline(project) == ((before, {"task/*": "a reason"}) if change else (tested, {}))


def test_combinations_follow_the_draw(monkeypatch):
    def draw(grid):
        monkeypatch.setattr(draws, "GRID", grid)
        monkeypatch.setattr(rotation, "GRID", grid)
        pairs = [case.values for case in rotation.in_rotation(x=range(6), y=range(5)).args[1]]
        assert {y for _, y in pairs} == {*range(5)}
        return draws.draw_cases(range(30), 6), pairs

    for first, again, other, whole in zip(*map(draw, ["1", "1", "2", "all"]), strict=True):
        assert first == again != other
        assert (len({*first}), len({*whole})) == (6, 30)


def test_slower_files_are_found_on_a_slower_machine():
    record = dict.fromkeys(FILES, 20.0) | {"tiny": 0.1}
    seconds = dict.fromkeys(FILES, 60.0) | {FILES[0]: 150.0, FILES[1]: 80.0, "tiny": 4.0, "new": 45.0}
    assert find_slower_files(record, seconds, margin_s=30) == {FILES[0]: 60.0, "new": 0.0}


@pytest.mark.parametrize("processes", ["0", pytest.param("2", marks=pytest.mark.long)])
def test_only_whole_files_that_pass_are_recorded(project, processes):
    passing, failing, quick, partial, skipped = FILES[:5]
    write_record(project, "long", {})
    write(project, failing, LONG_TEST.format(False))
    write(project, quick, "def test_quick(): pass\n")
    write(project, skipped, "import pytest\npytest.importorskip('absent_package')\n")
    options = ["-n", processes, "-m", "long", "--record-durations"]
    run_pytest(project, *options, passing, failing, quick, skipped, f"{partial}::test_it")
    record = read_record(project, "long")
    assert record.keys() == {passing, quick}
    assert record[passing] > record[quick] == 0


@pytest.mark.long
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

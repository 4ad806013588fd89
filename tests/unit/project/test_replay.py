"""The replay compares fits with those of a base commit, and fails on a difference that is not declared."""

import json
import re
import shutil
import subprocess
import sys
import tomllib

import pytest

from sparkdl.columns.column_types import KINDS
from sparkdl.compiled.cache import PACKAGE_ROOT
from sparkdl.strategies.registry import STRATEGIES
from sparkdl.tasks.registry import BUILT_IN
from tests.support import quality
from tests.support.history import commit_all, find_commit, run_git
from tests.support.releases import PREVIOUS_RELEASE
from tests.support.replay import __main__ as replay
from tests.support.replay import fits
from tests.support.spark_processes import ROOT, environment

SAME = {"weights": "a", "predictions": "b"}
ERROR = {"error": "Traceback\nTypeError: no such option"}


def test_every_strategy_and_task_has_a_fit_and_every_quality_program_can_be_selected():
    assert {fit.options["strategy"]["name"] for fit in fits.STRATEGIES.values()} == STRATEGIES.keys()
    assert fits.TASKS.keys() >= BUILT_IN
    programs = {*quality.PROGRAMS, *quality.UNRELEASED_PROGRAMS}
    assert {program for fit in fits.FITS.values() for program in fit.programs} == programs
    assert all(fit.programs for fit in fits.FITS.values())


@pytest.mark.long
def test_every_kind_of_column_has_a_fit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    chosen = *fits.INPUTS.values(), fits.TASKS["tagging"], fits.TASKS["generation"]
    encodings = [fits.train(fit, fit.make_rows()).data.preprocess for fit in chosen]
    kinds = {type(kind) for encoding in encodings for kind in getattr(encoding, "column_kinds", {}).values()}
    assert kinds == {kind for name, kind in KINDS.items() if name not in ("padded_tensor", "raw_string")}  # for imports


def test_only_declared_differences_are_accepted():
    other = SAME | {"predictions": "c"}
    before = {"same": SAME, "a/declared": SAME, "undeclared": SAME, "new": ERROR, "a/broken": SAME}
    after = {"same": SAME, "a/declared": other, "undeclared": other, "new": SAME, "a/broken": ERROR}
    lines, changed, faults = replay.compare(before, after, {"a/*": "a reason"})
    assert (changed, faults) == (["a/declared"], 3)
    assert [" ".join(line.split()) for line in lines] == [
        "declared a/declared: other predictions (a reason)",
        "UNDECLARED undeclared: other predictions",
        "UNDECLARED new: fails at the base with TypeError: no such option",
        "FAILED a/broken Traceback TypeError: no such option",
    ]


def test_the_base_is_the_last_release():
    assert tomllib.loads((ROOT / replay.SETTINGS).read_text())["release"] == PREVIOUS_RELEASE


@pytest.mark.parametrize("declared", [{"strategy/typo": "a reason"}, {"strategy/*": " "}, {"task/*": True}])
def test_a_declaration_needs_a_fit_and_a_reason(declared):
    with pytest.raises(SystemExit, match="must match a fit and give a reason"):
        replay.check_declarations(declared)


@pytest.fixture
def project(tmp_path):
    """A repository with today's package, whose quality programs only note their names."""
    root = tmp_path / "project"
    for name in ("sparkdl", "tests/support", "tests/golden/pretrained"):
        shutil.copytree(ROOT / name, root / name, ignore=shutil.ignore_patterns("__pycache__"))
    file, _, name = replay.QUALITY_TEST.partition("::")
    (root / file).parent.mkdir()
    programs = json.dumps(list(quality.PROGRAMS))
    (root / file).write_text(f"import pytest\n@pytest.mark.parametrize('n', {programs})\ndef {name}(n): open(n, 'w')\n")
    (root / ".ci").mkdir()
    (root / ".git").mkdir()
    run_git(root, "init")
    commit_all(root)
    (root / replay.SETTINGS).write_text(f'release = "{find_commit(root, "HEAD")}"\n[changed_fits]\n')
    return root


def run_replay(root):
    command = [sys.executable, "-m", "tests.support.replay", "strategy/gossip_period", "strategy/ring"]
    env = environment(PYTHONPATH=str(root), NUMBA_CACHE_DIR=str(PACKAGE_ROOT))
    done = subprocess.run(command, cwd=root, env=env, capture_output=True, text=True, timeout=600)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.long
def test_a_one_line_change_fails_until_it_is_declared_and_then_selects_its_program(project):
    path = project / "sparkdl/strategies/gossip/strategy.py"
    path.write_text(path.read_text().replace("turn = run.step // self._period", "turn = run.step"))
    code, output = run_replay(project)
    assert (code, re.findall(r"UNDECLARED +(\S+):", output)) == (1, ["strategy/gossip_period"]), output
    with (project / replay.SETTINGS).open("a") as file:
        file.write('"strategy/*" = "other partners"\n')
    code, output = run_replay(project)
    assert code == 0, output
    assert [name for name in quality.PROGRAMS if (project / name).exists()] == ["gossip"]


@pytest.mark.long
def test_a_clone_without_the_release_fails(project, tmp_path):
    commit_all(project)
    run_git(project, "clone", "--depth=1", project.as_uri(), str(clone := tmp_path / "clone"))
    code, output = run_replay(clone)
    assert code == 1
    assert "git fetch --unshallow" in output

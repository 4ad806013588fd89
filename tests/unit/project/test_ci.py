"""The script .ci/run runs the affected long tests, and another tier if its inputs have changed since it passed."""

import os
import shutil
import subprocess

import pytest

from tests.support.history import find_head
from tests.support.spark_processes import ROOT

ALWAYS = ["run", "test", "check", "replay", "test-affected"]
CONDITIONAL = ["test-notebooks", "test-versions", "test-connectors", "test-platforms", "test-arm"]
# The real targets include this test.
MAKEFILE = f"""
{" ".join([*ALWAYS, *CONDITIONAL, "test-long", "test-quality", "test-rounding"])}:
\t@echo $@ >>targets
\t@echo $${{SPARKDL_GRID:-drawn}} >>grids
\t@[ "$@" != "$$FAILING" ]
baseline:
\t@echo $(TESTED) >baseline
env docs:
"""


@pytest.fixture
def project(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci", ignore=shutil.ignore_patterns("*.passed"))
    (tmp_path / ".ci/heavy_packages").write_text("")
    (tmp_path / "Makefile").write_text(MAKEFILE)
    (tmp_path / "notebooks").mkdir()
    (tmp_path / "notebooks/a.ipynb").write_text("a")
    git(tmp_path, "init -q")
    git(tmp_path, "add .")
    return tmp_path


def git(project, command):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run(["git", *identity, *command.split()], cwd=project, env={"PATH": os.environ["PATH"]}, check=True)


def run(project, *arguments, failing="", **variables):
    """Return the exit code of .ci/run and the targets that it made."""
    targets = project / "targets"
    targets.write_text("")
    env = {"PATH": os.environ["PATH"], "FAILING": failing} | variables
    done = subprocess.run(["bash", project / ".ci/run", *arguments], env=env, capture_output=True, timeout=120)
    return done.returncode, targets.read_text().split()


def test_tier_runs_again_after_an_input_is_changed_added_or_deleted(project):
    assert run(project) == (0, ALWAYS + CONDITIONAL)
    (project / "README.md").write_text("no input")
    assert run(project) == (0, ALWAYS)
    for name, text in (("a.ipynb", "changed"), ("b.ipynb", "added"), ("a.ipynb", None)):
        path = project / "notebooks" / name
        path.unlink() if text is None else path.write_text(text)
        assert run(project) == (0, [*ALWAYS, "test-notebooks"])
    assert run(project, "--all") == (0, [*ALWAYS[:-1], "test-long", *CONDITIONAL, "test-quality", "test-rounding"])
    assert run(project, "versions") == (0, ["test-versions"])
    assert run(project, "version") == (2, [])


@pytest.mark.parametrize("failing", ["run", "test-versions"])
@pytest.mark.quick_sample
def test_failure_ends_the_run_and_is_not_recorded(project, failing):
    code, targets = run(project, failing=failing)
    assert (code, targets[-1]) == (2, failing)
    assert not (project / "baseline").exists()
    assert "test-versions" in run(project)[1]


def test_only_a_whole_run_records_its_commit_as_the_baseline(project):
    git(project, "commit -qm first")
    run(project, "quick", "replay")
    assert not (project / "baseline").exists()
    run(project)
    assert (project / "baseline").read_text().strip() == find_head(project)


@pytest.mark.parametrize(("argument", "grid"), [("--all", "all"), ("long", "drawn")])
@pytest.mark.quick_sample
def test_named_tiers_run_whole_and_all_runs_every_combination(project, argument, grid):
    assert "test-long" in run(project, argument)[1]
    assert set((project / "grids").read_text().split()) == {grid}


def test_everything_runs_without_git(project):
    run(project)
    shutil.rmtree(project / ".git")
    assert run(project, CI="true") == (0, ALWAYS + CONDITIONAL)


def test_listed_inputs_exist():
    lines = [line for path in ROOT.glob(".ci/tiers/*.inputs") for line in path.read_text().splitlines()]
    assert lines
    assert [line for line in lines if not line.startswith("#") and not (ROOT / line).exists()] == []

"""The script .ci/run rotates the long tests, and repeats another tier if its inputs have changed since it passed."""

import os
import shutil
import subprocess

import pytest

from tests.support.durations import SHARES
from tests.support.spark_processes import ROOT

ALWAYS = ["run", "test", "check", "test-long"]
CONDITIONAL = ["test-notebooks", "test-versions", "test-connectors", "test-platforms", "test-arm"]
# The real targets include this test.
MAKEFILE = f"""
{" ".join([*ALWAYS, *CONDITIONAL, "test-rounding"])}:
\t@echo $@ >>targets
\t@echo $(SHARE) >>shares
\t@[ "$@" != "$$FAILING" ]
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
    assert run(project, "--all") == (0, [*ALWAYS, *CONDITIONAL, "test-rounding"])
    assert run(project, "versions") == (0, ["test-versions"])
    assert run(project, "version") == (2, [])


@pytest.mark.parametrize("failing", ["run", "test-versions"])
def test_failure_ends_the_run_and_is_not_recorded(project, failing):
    code, targets = run(project, failing=failing)
    assert (code, targets[-1]) == (2, failing)
    assert "test-versions" in run(project)[1]


def read_shares(project):
    return [int(share) for share in (project / "shares").read_text().split()]


def test_passing_runs_take_the_shares_in_turn(project):
    run(project)
    run(project, "share", failing="test-long")
    for _ in SHARES:
        run(project, "share")
    assert read_shares(project) == [1, 2, *SHARES[1:], 1]


@pytest.mark.parametrize("argument", ["--all", "long"])
def test_named_tiers_run_whole(project, argument):
    assert "test-long" in run(project, argument)[1]
    assert read_shares(project) == []


def test_machines_that_keep_no_record_rotate_by_commit_or_by_run_number(project):
    run(project, "share")
    git(project, "add .ci")
    for _ in SHARES:
        git(project, "commit -q --allow-empty -m change")
        run(project, "share", CI="true")
        git(project, "checkout -q .ci")
    run(project, "share", CI="true", RUN_NUMBER="102")
    assert read_shares(project) == [1, 2, 3, 4, 1, 3]


def test_everything_runs_without_git(project):
    run(project)
    shutil.rmtree(project / ".git")
    assert run(project, CI="true") == (0, ALWAYS + CONDITIONAL)


def test_listed_inputs_exist():
    lines = [line for path in ROOT.glob(".ci/tiers/*.inputs") for line in path.read_text().splitlines()]
    assert lines
    assert [line for line in lines if not line.startswith("#") and not (ROOT / line).exists()] == []

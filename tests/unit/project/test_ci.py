"""The script .ci/run runs the same tiers for every change, stores no result, and stops at a failure."""

import os
import shutil
import subprocess

import pytest

from tests.support.spark_processes import ROOT

ALWAYS = ["run", "test", "check", "replay"]
NIGHTLY = [f"test-{tier}" for tier in ("notebooks", "versions", "connectors", "quality", "arm", "rounding")]
NIGHTLY += ["test-platforms", "test-long"]
# The real targets include this test.
MAKEFILE = f"""
{" ".join([*ALWAYS, "test-fixed", *NIGHTLY])}:
\t@echo $@ $$SPARKDL_GRID >>targets
\t@[ "$@" != "$$FAILING" ]
env docs:
"""


@pytest.fixture
def project(tmp_path):
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    (tmp_path / ".ci/heavy_packages").write_text("")
    (tmp_path / "Makefile").write_text(MAKEFILE)
    return tmp_path


def run(project, *arguments, failing=""):
    """Return the exit code of .ci/run, and the targets that it made with their SPARKDL_GRID."""
    targets = project / "targets"
    targets.write_text("")
    env = {"PATH": os.environ["PATH"], "FAILING": failing}
    done = subprocess.run(["bash", project / ".ci/run", *arguments], env=env, capture_output=True, timeout=120)
    return done.returncode, targets.read_text().splitlines()


def test_every_run_has_the_same_tiers_and_leaves_no_record(project):
    before = set(project.rglob("*"))
    assert run(project) == run(project) == (0, [*ALWAYS, "test-fixed"])
    assert set(project.rglob("*")) - before == {project / "targets"}


def test_all_runs_every_tier_with_every_combination(project):
    assert run(project, "--all") == (0, [f"{target} all" for target in ALWAYS + NIGHTLY])


def test_tiers_can_be_named(project):
    assert run(project, "versions", "fixed") == (0, ["test-versions", "test-fixed"])
    assert run(project, "version") == run(project, "quick checks") == (2, [])


@pytest.mark.parametrize("failing", ["run", "check", "test-fixed"])
def test_a_failure_ends_the_run(project, failing):
    code, targets = run(project, failing=failing)
    assert (code, targets[-1]) == (2, failing)


def test_all_runs_the_remaining_tiers_after_a_failure_and_fails(project):
    assert run(project, "--all", failing="test-notebooks") == (2, [f"{target} all" for target in ALWAYS + NIGHTLY])

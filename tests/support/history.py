"""Queries of the git history. Outside a checkout, their results are empty."""

import os
import shutil
import subprocess

HOOK_VARIABLES = ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")  # these would select another repository


def run_git(root, *arguments):
    """Return the output of a git command, or "" if it fails."""
    if not (root / ".git").exists() or not shutil.which("git"):
        return ""
    done = subprocess.run(["git", *arguments], cwd=root, env=_drop_hook_variables(), capture_output=True)
    return "" if done.returncode else done.stdout.decode(errors="replace").strip()


def extract_commit(root, commit, checkout):
    """Write the commit's files to the new folder `checkout`, with today's scenarios in place of its tests."""
    checkout.mkdir()
    archive = subprocess.check_output(
        ["git", "archive", commit, "--", ".", ":!tests"], cwd=root, env=_drop_hook_variables()
    )
    subprocess.run(["tar", "-x", "-C", checkout], input=archive, check=True)
    for name in ("tests/support", "tests/golden/pretrained"):
        shutil.copytree(root / name, checkout / name)
    (checkout / "tests/__init__.py").touch()
    return checkout


def _drop_hook_variables():
    return {name: value for name, value in os.environ.items() if name not in HOOK_VARIABLES}


def commit_all(root):
    """Commit every file of a test's repository."""
    run_git(root, "add", ".")
    settings = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    assert run_git(root, *settings, "commit", "-m", "change")


def find_commit(root, name):
    """Return the hash of a commit, or "" if the checkout lacks it."""
    return run_git(root, "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}")

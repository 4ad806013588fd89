"""Queries of the git history. Outside a checkout, their results are empty."""

import os
import shutil
import subprocess

HOOK_VARIABLES = ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")  # these would select another repository


def run_git(root, *arguments):
    """Return the output of a git command, or "" if it fails."""
    if not (root / ".git").exists() or not shutil.which("git"):
        return ""
    env = {name: value for name, value in os.environ.items() if name not in HOOK_VARIABLES}
    done = subprocess.run(["git", *arguments], cwd=root, env=env, capture_output=True)
    return "" if done.returncode else done.stdout.decode(errors="replace").strip()


def find_head(root):
    return run_git(root, "rev-parse", "HEAD")


def list_changed_files(root, commit):
    """List the files that differ from a commit, including deleted and untracked ones."""
    tracked = run_git(root, "diff", "--name-only", "--no-renames", "-z", commit, "--")
    untracked = run_git(root, "ls-files", "--others", "--exclude-standard", "-z")
    return sorted({*(tracked + untracked).split("\0")} - {""})

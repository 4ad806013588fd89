"""The record `.ci/baseline.toml`: the commit at which CI last passed, and the fits that differ since on purpose."""

import sys
from pathlib import Path
from typing import NamedTuple

from sparkdl.versions import tomllib
from tests.support.history import find_head, run_git

PATH = ".ci/baseline.toml"
TEMPLATE = """\
# The commit at which .ci/run last passed. The script writes this file; commit it with your change.
commit = "{commit}"

# Fits of the replay whose results differ from that commit's on purpose: "PATTERN" = "reason".
[changed_fits]
"""


class Baseline(NamedTuple):
    """The recorded commit, or "" if the checkout lacks it, and the reason for each pattern of changed fits."""

    commit: str
    changed_fits: dict[str, str]


def find_commit(root, name):
    """Return the hash of a commit, or "" if the checkout lacks it."""
    return run_git(root, "rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}")


def read_baseline(root):
    path = root / PATH
    record = tomllib.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    return Baseline(find_commit(root, record.get("commit", "")), record.get("changed_fits", {}))


def write_baseline(root, commit):
    (root / PATH).write_text(TEMPLATE.format(commit=commit), encoding="utf-8")


def main(tested):
    """Record the commit that a passing run has `tested`, unless the run has also seen other code."""
    root = Path.cwd()
    if not tested or tested != find_head(root) or run_git(root, "status", "--porcelain", "--", "sparkdl", "tests"):
        print(f"{PATH} is unchanged, because the tested code is not one commit")
        return
    write_baseline(root, tested)
    print(f"commit {PATH}")


if __name__ == "__main__":
    main(sys.argv[1])

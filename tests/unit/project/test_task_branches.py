"""Code outside tasks/ and apps/ calls the hooks of a task instead of asking which task it is."""

from __future__ import annotations

import ast
import re
from collections import Counter
from pathlib import Path

import pytest

import sparkdl
from sparkdl.columns.labels.base import LabelKind
from sparkdl.columns.labels.selection import KINDS_BY_TASK
from sparkdl.tasks import Task
from sparkdl.tasks.registry import APPLICATIONS, IMPLIED_BY_LOSS, REGRESSION, TASKS

pytestmark = pytest.mark.long

# The branches on a task that are counted separately, by file. Remove an entry with its branch, and never add one.
SETUP_BRANCHES = Counter(
    {
        # They match the user's arguments with a task, its network and its recipe.
        "fitting/recipes/selection.py": 1,
        "api/specs.py": 1,
        "config/load.py": 2,
        "ml/arguments.py": 1,
        "tuning/settings.py": 1,
        # They read what the label columns of a task without a label hold.
        "fitting/arguments/torch/modules.py": 1,
        "fitting/recipes/base.py": 1,
        "data/schema.py": 1,
        "data/shards/pack.py": 1,
    }
)


def find_branches():
    """List the file of each line outside tasks/ and apps/ that asks which application a task is."""
    apps = [TASKS[app.name] for app in APPLICATIONS]
    # The flags on which the plain tasks agree and an application differs. Whether a label is needed is no such
    # question, because the extension API lets every task decide it.
    defaults = {name: getattr(REGRESSION, name) for name in dir(Task) if not name.startswith("_")}
    flags = {
        name: default
        for name, default in defaults.items()
        if isinstance(default, bool | None)
        and not name.startswith("needs_label")
        and all(getattr(task, name) is default for task in IMPLIED_BY_LOSS)
        and any(getattr(task, name) is not default for task in apps)
    }
    switches = "|".join(name for name, default in flags.items() if default is not None)
    optional = "|".join(["estimator", *(name for name, default in flags.items() if default is None)])
    classes = "|".join(type(task).__name__ for task in apps)
    names = "|".join(task.name for task in apps)
    kinds = (
        rf"\.({switches})\b",
        rf"(task|own|\))\.({optional}) (is|in|not in|==|!=) ",
        rf"isinstance\([^,]+, (\w+Task|{classes}|Denois\w+|HistorySpec|TimeSeries|Interactions)\)",
        rf"task is (not )?[A-Z]{{2}}|[=!]= \"({names})\"",
        r"(\.get\(|\[)\w*task\.evaluation_unit|task\.evaluation_unit [=!]=",
        r"= \S*\.describe_outcome\(\)|(describe_outcome\(\)|describe_input\(\w+\)\.\w+)\)? is ",
        r"\"probability\" (not )?in \S*params",
    )
    branch = re.compile("|".join(kinds))
    package = Path(sparkdl.__file__).parent
    paths = [path for path in package.rglob("*.py") if path.relative_to(package).parts[0] not in ("tasks", "apps")]
    lines = ((path, line) for path in sorted(paths) for line in path.read_text().splitlines())
    return [str(path.relative_to(package)) for path, line in lines if branch.search(line)]


def test_few_branches_on_a_task_remain_outside_its_package():
    found = Counter(find_branches())
    assert {name: found[name] for name in SETUP_BRANCHES} == SETUP_BRANCHES
    assert 0 < (found - SETUP_BRANCHES).total() <= 5, found - SETUP_BRANCHES


def asks_for_label_kind(source):
    """Return whether code tests for masks, tags per step or answers, by a property, a name, a class or a storage."""
    kinds = KINDS_BY_TASK.values()
    properties = {"has_masks", "has_steps", "has_answers", "label_position"}
    names = {*(kind.task.upper() for kind in kinds), *(type(kind).__name__ for kind in kinds), "Positions"}
    constants = {*(kind.task for kind in kinds), *(kind.unit for kind in kinds)} - {"row", "step"}

    def names_kind(operand, other_operands):
        storages = {"mask", "steps"} if any(getattr(each, "attr", "") == "kind" for each in other_operands) else set()
        return any(
            getattr(node, "id", getattr(node, "attr", "")) in names
            or (isinstance(node, ast.Constant) and node.value in constants | storages)
            for node in ast.walk(operand)
        )

    for node in ast.walk(ast.parse(source)):
        operands = []
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("isinstance", "issubclass"):
            operands = node.args[1:]
        elif isinstance(node, ast.match_case):
            operands = [node.pattern]
        if getattr(node, "attr", "") in properties or any(names_kind(each, operands) for each in operands):
            return True
    return False


@pytest.mark.parametrize(
    "source",
    [
        "x = 1 if spec.has_answers else 2",
        "spec.label_position or 'row'",
        "task == GENERATION",
        "task in (None, spec.TAGGING)",
        "'segmentation' != name",
        "isinstance(kind, Masks | Steps)",
        "field.kind == 'mask'",
        "kind.unit == 'pixel'",
        "match name:\n case 'tagging': pass",
    ],
)
def test_every_form_of_a_branch_on_a_label_kind_counts(source):
    assert asks_for_label_kind(source)
    assert not asks_for_label_kind("spec = replace(spec, task=TAGGING)")


def test_few_files_branch_on_a_label_kind():
    assert not [name for name, value in vars(LabelKind).items() if isinstance(value, bool)], "a flag is a branch too"
    package = Path(sparkdl.__file__).parent
    files = {str(path.relative_to(package)): path for path in package.rglob("*.py")}
    outside = [name for name in files if not name.startswith(("tasks/", "apps/", "columns/labels/"))]
    found = sorted(name for name in outside if asks_for_label_kind(files[name].read_text()))
    assert 0 < len(found) <= 12, found

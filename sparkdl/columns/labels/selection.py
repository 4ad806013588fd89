"""Selection of the label kind for a data spec, and of the task for a label profile."""

from __future__ import annotations

from sparkdl.columns.labels.answers import Answers
from sparkdl.columns.labels.base import LabelKind, LabelProfile
from sparkdl.columns.labels.classes import Classes
from sparkdl.columns.labels.masks import Masks
from sparkdl.columns.labels.mixed import Mixed
from sparkdl.columns.labels.numbers import Numbers
from sparkdl.columns.labels.steps import Steps
from sparkdl.columns.labels.tag_sets import TagSets
from sparkdl.data.spec import MULTITASK, DataSpec

CLASSES = Classes()
MIXED = Mixed()
NUMBERS = Numbers()
TAG_SETS = TagSets()
# The kinds that have their own task, in the order in which they are asked to match a profile.
KINDS_BY_TASK: dict[str | None, LabelKind] = {kind.task: kind for kind in (Answers(), Masks(), Steps())}


def get_label_kind(spec: DataSpec) -> LabelKind:
    """Return the `LabelKind` that handles the label of a data spec."""
    if kind := KINDS_BY_TASK.get(spec.task_name):
        return kind
    if spec.task_name == MULTITASK:
        return MIXED
    if spec.target_maker is not None:
        return NUMBERS
    if spec.tags:
        return TAG_SETS
    return NUMBERS if spec.target == "values" or len(spec.label_columns) > 1 else CLASSES


def match_task(profile: LabelProfile) -> str | None:
    """Return the task name of the first label kind that matches `profile`, or None if no kind matches."""
    return next((kind.task for kind in KINDS_BY_TASK.values() if kind.matches(profile)), None)

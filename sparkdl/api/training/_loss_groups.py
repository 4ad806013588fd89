"""Fixed groups of rows for a loss that compares rows, so that its value does not depend on the number of workers.

Each group is the share of one virtual worker in a minibatch. A strategy without virtual workers depends on the number
of workers anyway. There each worker cuts its own share into groups, as microbatches.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from sparkdl.defaults.omissions import apply_default
from sparkdl.defaults.sources import Source
from sparkdl.errors import ConfigError
from sparkdl.nn import Loss
from sparkdl.strategies import Strategy, check_compatibility
from sparkdl.strategies.compatibility import TrainingSetup, find_conflicts
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec, History, Training

GROUPS = Source("groups of a loss that compares rows", __name__)
DEFAULT_GROUPS = 4  # per minibatch, and thus the most workers that the default batch size can use
SLACK = 1.25  # a worker's share of a minibatch varies, and a few extra rows should not halve its groups
MIN_GROUP_ROWS = 4  # with fewer, chance alone picks a third of the positives


def fill_groups(training: Training, loss: Loss, strategy: Strategy) -> Training:
    """Fill in the batch size and the groups that the loss needs. Raise ConfigError if the strategy cannot form them."""
    if (rows := loss.compared_rows) is None:
        return training
    batch_size = apply_default(training.batch_size, rows * (training.virtual_workers or DEFAULT_GROUPS))
    count = training.virtual_workers or math.ceil(batch_size / rows)
    grouped = replace(training, batch_size=batch_size, virtual_workers=count)
    check_groups(grouped, loss)
    is_rejected = any(find_conflicts(TrainingSetup(strategy, Training(virtual_workers=count))))
    if is_rejected and training.virtual_workers is None and not get_traits(strategy).is_full_batch:
        grouped = replace(grouped, virtual_workers=None, microbatch_size=math.ceil(SLACK * rows))
    try:
        check_compatibility(strategy, grouped)
    except ConfigError as e:
        raise ConfigError(f"{type(loss).__name__} compares the rows of a minibatch in fixed groups. {e}") from e
    return grouped


def check_groups(training: Training, loss: Loss) -> None:
    """Raise ConfigError unless each forward pass gets one of the groups that the loss asks for."""
    if (rows := loss.compared_rows) is None:
        return
    if training.virtual_workers is None and training.microbatch_size == math.ceil(SLACK * rows):
        return
    rule = f"{type(loss).__name__} compares groups of {rows} rows (loss.group_size)"
    count = math.ceil(training.batch_size / rows)
    if training.virtual_workers != count:
        raise ConfigError(
            f"{rule}, so a batch of {training.batch_size} needs training.virtual_workers = {count}; got "
            f"{training.virtual_workers}. Change one of the three."
        )
    if training.microbatch_size is not None:
        raise ConfigError(
            f"{rule}, which training.microbatch_size = {training.microbatch_size} would split. Remove it, and lower "
            "loss.group_size to save memory."
        )


def list_group_warnings(task: FitSpec, history: History) -> Iterator[str]:
    """Yield a warning for each split whose groups held no negatives, or too few rows for a meaningful loss."""
    if (size := task.model.loss.compared_rows) is None or not history:
        return
    groups = task.training.virtual_workers or sum(count > 0 for count in task.info.train_counts)
    if task.training.virtual_workers is None and task.training.batch_size < groups * size / 2:
        yield (
            f"each of the {groups} workers compares only {task.training.batch_size / groups:.3g} rows instead of "
            f"{size}, which leaves each query few negatives. Set training.batch_size = {groups * size}"
        )
    splits = (
        ("training", "loss", task.info.train_rows, "the model learned"),
        ("validation", "val_loss", task.info.valid_rows, "the validation metrics say"),
    )
    for split, key, rows, subject in splits:
        is_zero = {record[key] for record in history if key in record} == {0}
        if groups > 1 and 0 < rows < groups * min(size, MIN_GROUP_ROWS):
            yield (
                f"the {rows} {split} rows are compared in {groups} groups, which leaves each query few negatives or "
                f"none, so {subject} {'nothing' if is_zero else 'little'}. Add rows, or set training.batch_size = "
                f"{size} for one group"
            )
        elif is_zero:
            yield (
                f"the {split} loss is 0, so {subject} nothing. A query needs negatives: other rows in its group with "
                f"another query and another positive, or a hard negative. Add such rows, or raise loss.group_size from "
                f"{size}"
            )

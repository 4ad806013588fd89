"""Row groups for losses that compare rows, such as contrastive ones, independent of the number of workers.

By default, text pairs have one group per update (`train/step/negatives.py`). A smaller group is one virtual worker's
share of a minibatch. A strategy without virtual workers depends on the number of workers anyway, so each worker splits
its local batch into groups, as microbatches.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from dataclasses import replace

from sparkdl._base.logs import question
from sparkdl._base.omissions import apply_default
from sparkdl._base.sources import SettingSource
from sparkdl.errors import ConfigError
from sparkdl.nn import Loss
from sparkdl.nn.losses.contrastive import shares_negatives
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import TrainingSetup, check_compatibility, find_conflicts
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec, History
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

GROUPS = SettingSource("groups of a loss that compares rows", __name__)
DEFAULT_GROUPS = 4  # per minibatch
SLACK = 1.25  # a worker's share of a minibatch varies, and a few extra rows should not halve its groups
MIN_GROUP_ROWS = 4  # with fewer, chance alone picks a third of the positives


def fill_groups(training: Training, loss: Loss, strategy: Strategy) -> Training:
    """Fill in the batch size and the groups that the loss needs. Raise ConfigError if the strategy cannot form them."""
    if (rows := loss.compared_rows) is None:
        return training
    batch_size = apply_default(training.batch_size, rows * (training.virtual_workers or DEFAULT_GROUPS))
    traits = get_traits(strategy)
    if shares_negatives(loss):
        if training.virtual_workers or traits.is_full_batch or traits.state == "partitioned":
            name = "training.virtual_workers" if training.virtual_workers else type(strategy).__name__
            raise ConfigError(
                f"{type(loss).__name__} compares all rows of a minibatch, which {name} does not support. Use the "
                '"allreduce" strategy without virtual workers.'
            )
        return replace(training, batch_size=batch_size)
    count = training.virtual_workers or math.ceil(batch_size / rows)
    grouped = replace(training, batch_size=batch_size, virtual_workers=count)
    check_groups(grouped, loss)
    is_rejected = any(find_conflicts(TrainingSetup(strategy, Training(virtual_workers=count, device=training.device))))
    if is_rejected and training.virtual_workers is None and not traits.is_full_batch:
        grouped = replace(grouped, virtual_workers=None, microbatch_size=math.ceil(SLACK * rows))
    try:
        check_compatibility(strategy, grouped)
    except ConfigError as e:
        raise ConfigError(f"{type(loss).__name__} compares the rows of a minibatch in fixed groups. {e}") from e
    return grouped


def check_groups(training: Training, loss: Loss) -> None:
    """Raise ConfigError unless each forward pass gets one of the groups that the loss asks for."""
    if (rows := loss.compared_rows) is None or shares_negatives(loss):
        return
    if training.virtual_workers is None and training.microbatch_size == math.ceil(SLACK * rows):
        return
    rule = f"{type(loss).__name__} compares groups of {rows} rows (loss.group_size)"
    count = math.ceil(training.resolved_batch_size / rows)
    if training.virtual_workers != count:
        raise ConfigError(
            f"{rule}, so a batch of {training.resolved_batch_size} needs training.virtual_workers = {count}; got "
            f"{training.virtual_workers}. Change one of the three."
        )
    if training.microbatch_size is not None:
        raise ConfigError(
            f"{rule}, which training.microbatch_size = {training.microbatch_size} would split. Remove one of the two."
        )


def warn_of_few_negatives(fit_spec: FitSpec, strategy: Strategy, workers: int) -> None:
    """Warn if the strategy limits in-batch negatives to each worker's local batch, and that batch is small."""
    size = fit_spec.model.loss.compared_rows
    is_local = not fit_spec.training.virtual_workers and not get_traits(strategy).balances_tokens
    if size and is_local and workers > 1 and fit_spec.training.batch_size < workers * size / 2:
        question(
            log,
            "each of the %d workers compares only %.3g rows, which leaves each query few negatives. Set "
            'training.batch_size = %d, or use the "allreduce" strategy',
            workers,
            fit_spec.training.batch_size / workers,
            workers * size,
        )


def list_group_warnings(fit_spec: FitSpec, history: History) -> Iterator[str]:
    """Yield a warning for each split whose groups held no negatives, or too few rows for a meaningful loss."""
    if (size := fit_spec.model.loss.compared_rows) is None or not history:
        return
    groups = fit_spec.training.virtual_workers or sum(count > 0 for count in fit_spec.info.train_counts)
    key_to_raise = "loss.group_size"
    if shares_negatives(fit_spec.model.loss):
        groups = 1
        key_to_raise = "training.batch_size"
    splits = (
        ("training", "loss", fit_spec.info.train_rows, "the model learned"),
        ("validation", "val_loss", fit_spec.info.valid_rows, "the validation metrics say"),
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
                f"another query and another positive, or a hard negative. Add such rows, or raise {key_to_raise}"
            )

"""Fixed groups of rows for a loss that compares rows, so that its value does not depend on the number of workers.

Each group is the share of one virtual worker in a minibatch.
"""

from __future__ import annotations

import math
from dataclasses import replace

from sparkdl.errors import ConfigError
from sparkdl.fields import OverridableDefaultInt
from sparkdl.nn import Loss
from sparkdl.strategies import Strategy, check_compatibility
from sparkdl.train import Training

DEFAULT_GROUPS = 4  # per minibatch, and thus the most workers that the default batch size can use


def fill_groups(training: Training, loss: Loss, strategy: Strategy) -> Training:
    """Fill in the batch size and virtual workers that the loss needs. Raise ConfigError if the strategy has none."""
    if (rows := loss._compared_rows) is None:
        return training
    batch_size = training.batch_size
    if isinstance(batch_size, OverridableDefaultInt):
        batch_size = rows * (training.virtual_workers or DEFAULT_GROUPS)
    count = training.virtual_workers or math.ceil(batch_size / rows)
    training = replace(training, batch_size=batch_size, virtual_workers=count)
    check_groups(training, loss)
    try:
        check_compatibility(strategy, training)
    except ConfigError as e:
        raise ConfigError(
            f"{type(loss).__name__} compares the rows of a minibatch in fixed groups, so it always trains with "
            f"virtual_workers. {e}"
        ) from e
    return training


def check_groups(training: Training, loss: Loss) -> None:
    """Raise ConfigError unless each forward pass gets one of the groups that the loss asks for."""
    if (rows := loss._compared_rows) is None:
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

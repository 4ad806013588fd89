"""The rules for when a fit on text pairs takes its in-batch negatives from the global batch."""

from __future__ import annotations

from sparkdl.nn import InBatchContrastive, Loss
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import is_built_in
from sparkdl.train.config import Training


def can_share_negatives(loss: Loss, training: Training, strategy: Strategy) -> bool:
    """Return whether the loss, the training options and the strategy allow negatives from all workers."""
    needs_shares = training.virtual_workers or getattr(strategy, "redundant", False)
    is_open = type(loss) is InBatchContrastive and loss.group_size == "auto"
    return is_open and is_built_in(strategy) and not needs_shares

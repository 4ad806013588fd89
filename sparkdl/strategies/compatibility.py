"""Which modes go with `training.virtual_workers`, and which worker then has which rows."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from sparkdl.comm.compress import Uncompressed
from sparkdl.data import Placement
from sparkdl.errors import ConfigError
from sparkdl.strategies.allreduce.strategy import AllReduce
from sparkdl.strategies.auto import Auto
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.tree_aggregate import TreeAggregate
from sparkdl.train import Training

__all__ = ["check_virtual_workers", "placement_for"]


def check_virtual_workers(strategy: Strategy, training: Training) -> None:
    """Raises ConfigError for virtual workers in a mode whose result depends on the number of workers."""
    if training.virtual_workers is None:
        return
    if not isinstance(strategy, AllReduce | TreeAggregate | Auto):
        raise ConfigError(
            "training.virtual_workers gives the same result on any number of workers, which "
            f'{type(strategy).__name__} cannot. Set strategy.name to "allreduce", "tree_aggregate" or "auto".'
        )
    if not isinstance(strategy, AllReduce):
        return
    chosen = {
        "bucket_mb": bool(strategy.bucket_mb),
        "shard_optimizer": strategy.shard_optimizer,
        "shard_tables": strategy.shard_tables,
        "sync_batch_norm": strategy.sync_batch_norm,
        "compressor": strategy.compressor != Uncompressed(),
    }
    if refused := [f"strategy.{name}" for name, given in chosen.items() if given]:
        raise ConfigError(f"training.virtual_workers does not go with {' and '.join(refused)}. Give up one.")


def placement_for(strategy: Strategy, training: Training) -> Callable[[int], Placement]:
    """Returns what tells, from a number of workers, which of them reads which rows.

    Those of a virtual worker stay together, and no worker is without one. Errors: as `check_virtual_workers`.
    """
    check_virtual_workers(strategy, training)
    count = training.virtual_workers
    if count is None:
        return strategy.placement
    return lambda workers: replace(strategy.placement(min(workers, count)), ranges=count)

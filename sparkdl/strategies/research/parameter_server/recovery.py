"""Reconstruction of the weights from server shards and their replicas after a worker failure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.distributed.context import BY_RANK
from sparkdl.distributed.recovery import METRIC_SUMS, SurvivorStates
from sparkdl.distributed.reduce.reduction import MEMORY
from sparkdl.storage.tensors import select_and_strip_prefix
from sparkdl.strategies.research.parameter_server.node import PART
from sparkdl.strategies.research.parameter_server.slices import WHOLE
from sparkdl.train import TrainState

AT = "at"  # clock and step at a worker's last pull, and now
RECENT = "recent"  # a worker's metric sums since its last pull


class _ShardCopy(NamedTuple):
    """One surviving copy of a server shard, before and after its last update."""

    version: int
    now: Mapping[str, Array]
    before: Mapping[str, Array]


def restore_from_surviving_shards(run: TrainState, survivors: SurvivorStates, servers: int, synchronous: bool) -> bool:
    """Restore the training state from the parameter server shards that survived a failure, in place.

    In `synchronous` training, all shards roll back to the last update that every server completed. This
    undoes at most one update. The metric sums roll back too and omit the lost workers. Otherwise each shard uses its
    newest version.

    Returns:
        True on success. False, with nothing changed, if a shard is missing or cannot roll back far enough.
    """
    parts = [_find_newest_shard_copy(survivors, k) for k in range(servers)]
    available = [part for part in parts if part is not None]
    if len(available) < servers:
        return False
    clock = min(part.version for part in available)
    if synchronous and any(part.version > clock + 1 for part in available):
        return False
    arrays = [part.before if synchronous and part.version > clock else part.now for part in available]
    epoch_start = run.step - run.step_in_epoch
    survivors.restore_training_progress(run)
    if synchronous:
        run.step = _get_step_at_weight_version(survivors, clock, run.step)
        run.step_in_epoch = run.step - epoch_start
        run.epoch_metrics = _get_metric_sums_at_weight_version(survivors, clock)
    run.params[...] = np.concatenate([a["params"] for a in arrays] + [arrays[0]["buffers"]])
    for name in run.opt_state:
        pieces = [a[f"slots/{name}"].reshape(-1) for a in arrays if f"slots/{name}" in a]
        if pieces:
            whole = pieces[0] if name in WHOLE else np.concatenate(pieces)
            run.opt_state[name][...] = whole.reshape(run.opt_state[name].shape)
    for name in survivors.list_array_names():
        if name.startswith((MEMORY, "opt/")):
            lost_scale = 0.0 if name.startswith(MEMORY) else 1.0
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.stack_rank_arrays(name, lost_scale)
    return True


def _find_newest_shard_copy(survivors: SurvivorStates, shard_index: int) -> _ShardCopy | None:
    """Find the newest surviving copy of shard k."""
    best: _ShardCopy | None = None
    for arrays in survivors.arrays.values():
        version = arrays.get(f"{PART}{shard_index}/version")
        if version is not None and (best is None or version[0] > best.version):
            kinds = [select_and_strip_prefix(f"{PART}{shard_index}/{kind}/", arrays) for kind in ("now", "before")]
            best = _ShardCopy(int(version[0]), *kinds)
    return best


def _get_step_at_weight_version(survivors: SurvivorStates, version: int, default: int) -> int:
    """Return the global training step at which the parameter servers had applied `version` synchronous updates."""
    for arrays in survivors.arrays.values():
        pulled, step, made, now = arrays[AT].tolist()
        if pulled == version:
            return int(step)
        if made == version:
            return int(now)
    return default


def _get_metric_sums_at_weight_version(survivors: SurvivorStates, version: int) -> Array:
    """Return the surviving workers' metric sums as of the time when the servers had applied `version` updates."""
    total = np.zeros_like(next(iter(survivors.arrays.values()))[METRIC_SUMS])
    for arrays in survivors.arrays.values():
        total += arrays[METRIC_SUMS]
        if arrays[AT][0] == version:
            total -= arrays[RECENT]
    return total

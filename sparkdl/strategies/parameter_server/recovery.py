"""The weights put together again from the servers' slices and their copies, after a worker was lost."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.distributed.context import BY_RANK
from sparkdl.distributed.recovery import METRIC_SUMS, SurvivorStates
from sparkdl.distributed.reduce.reduction import MEMORY
from sparkdl.strategies.parameter_server.node import PART
from sparkdl.strategies.parameter_server.slices import WHOLE
from sparkdl.train import Run

__all__ = ["AT", "RECENT", "restore"]

AT = "at"  # clock and step at a worker's last pull, and now
RECENT = "recent"  # a worker's figures since its last pull


class _Found(NamedTuple):
    """One slice as some rank has it."""

    version: int
    now: Mapping[str, Array]
    before: Mapping[str, Array]


def restore(run: Run, survivors: SurvivorStates, servers: int, whole_clocks: bool) -> bool:
    """Bring run to where the servers were; False, and nothing has changed, where a slice is missing.

    With whole clocks all slices go back to the last clock that all of them have closed, which is one back at most, and
    the figures to what had been counted by then, but for those of lost workers. Otherwise each slice is at its newest.
    """
    parts = [_newest(survivors, k) for k in range(servers)]
    found = [part for part in parts if part is not None]
    if len(found) < servers:
        return False
    clock = min(part.version for part in found)
    if whole_clocks and any(part.version > clock + 1 for part in found):
        return False
    arrays = [part.before if whole_clocks and part.version > clock else part.now for part in found]
    begun = run.step - run.step_in_epoch
    survivors.count(run)
    if whole_clocks:
        run.step = _step_at(survivors, clock, run.step)
        run.step_in_epoch = run.step - begun
        run.epoch_metrics = _metrics_at(survivors, clock)
    run.params[...] = np.concatenate([a["params"] for a in arrays] + [arrays[0]["buffers"]])
    for name in run.opt_state:
        pieces = [a[f"slots/{name}"].reshape(-1) for a in arrays if f"slots/{name}" in a]
        if pieces:
            run.opt_state[name][...] = (pieces[0] if name in WHOLE else np.concatenate(pieces)).reshape(
                run.opt_state[name].shape
            )
    for name in survivors.names():
        if name.startswith((MEMORY, "opt/")):
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.rows(name, 0.0 if name.startswith(MEMORY) else 1.0)
    return True


def _newest(survivors: SurvivorStates, k: int) -> _Found | None:
    """Slice k as its server, or the one that keeps a copy, has it."""
    best: _Found | None = None
    for arrays in survivors.arrays.values():
        version = arrays.get(f"{PART}{k}/version")
        if version is not None and (best is None or version[0] > best.version):
            kinds = [
                {name.removeprefix(start): a for name, a in arrays.items() if name.startswith(start)}
                for start in (f"{PART}{k}/now/", f"{PART}{k}/before/")
            ]
            best = _Found(int(version[0]), *kinds)
    return best


def _step_at(survivors: SurvivorStates, clock: int, otherwise: int) -> int:
    """run.step at the beginning of a clock."""
    for arrays in survivors.arrays.values():
        pulled, step, made, now = arrays[AT].tolist()
        if pulled == clock:
            return int(step)
        if made == clock:
            return int(now)
    return otherwise


def _metrics_at(survivors: SurvivorStates, clock: int) -> Array:
    """The figures of the epoch at the beginning of a clock."""
    total = np.zeros_like(next(iter(survivors.arrays.values()))[METRIC_SUMS])
    for arrays in survivors.arrays.values():
        total += arrays[METRIC_SUMS]
        if arrays[AT][0] == clock:
            total -= arrays[RECENT]
    return total

"""The exponential moving average of the weights and buffers (`Training.ema_decay`).

Step t sets average <- d_t average + (1 - d_t) weights, where d_t = min(decay, (1 - 1/t)^4). The warm-up gives the first
half of a short run 1/16 of the total weight.

The state is the lag, average - weights, which starts at zero. It is stored with the optimizer state, and is therefore
gathered, partitioned and checkpointed in the same way. The lag of an unused embedding row only decays, so with sparse
updates a second vector records when each value was last updated, and the missed decay is applied on its next use.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.optim.blocks import iter_block_slices

LAG = "weight_average_lag"
LAST_STEP = "weight_average_step"


def prepare_average(state: dict[str, Array], params: Array, step: int, decay: float | None, sparse: bool) -> None:
    """Add the average's missing vectors to the optimizer state, or remove them if `decay` turns averaging off."""
    if not decay:
        state.pop(LAG, None)
        state.pop(LAST_STEP, None)
        return
    if LAG not in state:
        state[LAG] = np.zeros(params.size, params.dtype)
    if sparse and LAST_STEP not in state:
        state[LAST_STEP] = np.full(params.size, step, np.int32)


def without_average(state: Mapping[str, Array]) -> dict[str, Array]:
    """Return the entries of the optimizer state that belong to the optimizer itself."""
    return {name: vector for name, vector in state.items() if name not in (LAG, LAST_STEP)}


def select_average(state: Mapping[str, Array]) -> dict[str, Array]:
    """Return the entries of the optimizer state that belong to the average."""
    return {name: state[name] for name in (LAG, LAST_STEP) if name in state}


@contextmanager
def update_average(
    state: Mapping[str, Array], params: Array, step: int, decay: float | None, *, steps: int = 1
) -> Iterator[None]:
    """Update the average in place around a block that changes `params`.

    `step` counts the earlier updates, and the block stands for `steps` more.
    """
    if not decay or LAG not in state:
        yield
        return
    lag = state[LAG]
    for at, current in _iter_current_lag(state, step, decay):
        np.add(current, params[at], out=lag[at])
    yield
    lag -= params
    lag *= math.prod(compute_decays(np.arange(step + 1, step + steps + 1), decay).tolist())
    if LAST_STEP in state:
        state[LAST_STEP].fill(step + steps)


def refresh_lag(state: Mapping[str, Array], step: int, decay: float) -> Array:
    """Apply the decay that unused embedding rows have missed until `step`, in place, and return the lag."""
    if LAST_STEP in state:
        for at, current in _iter_current_lag(state, step, decay):
            state[LAG][at] = current
        state[LAST_STEP].fill(step)
    return state[LAG]


def move_to_average(state: Mapping[str, Array], params: Array, step: int, decay: float | None) -> None:
    """Replace `params` by their average after `step` updates, in place. Without averaging, do nothing."""
    if decay and LAG in state:
        for at, current in _iter_current_lag(state, step, decay):
            params[at] += current


def _iter_current_lag(state: Mapping[str, Array], step: int, decay: float) -> Iterator[tuple[slice, Array]]:
    """Yield the index range and the lag of each block, including the decay that unused embedding rows have missed."""
    lag = state[LAG]
    last_step = state.get(LAST_STEP)
    oldest = 0 if last_step is None else step - int(last_step.min(initial=step))
    if last_step is None or not oldest:
        yield from ((at, lag[at]) for at in iter_block_slices(0, lag.size))
        return
    horizon = math.ceil(2 * math.log(np.finfo(lag.dtype).eps) / math.log(decay))  # older lags are negligible
    decays = compute_decays(np.arange(step, step - min(oldest, horizon), -1), decay)
    factor_by_age = np.cumprod(np.append(1.0, decays)).astype(lag.dtype)
    for at in iter_block_slices(0, lag.size):
        yield at, lag[at] * factor_by_age.take(step - last_step[at], mode="clip")


def compute_decays(steps: Array, decay: float) -> Array:
    """Return d_t for the given step numbers, which count from 1."""
    decays: Array = np.minimum(decay, np.square(np.square(1.0 - 1.0 / steps)))  # np.power rounds differently by CPU
    return decays

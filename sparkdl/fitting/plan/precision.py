"""Choosing the precision of a fit by timing a gradient computation on workers with bfloat16 instructions.

Checkpoints store the chosen precision, because timings may differ between runs.
"""

from __future__ import annotations

import logging
import math
import operator
import time
from contextlib import closing
from dataclasses import replace
from functools import partial

from sparkdl._base.logs import inform
from sparkdl._base.sources import Decision, SettingSource
from sparkdl._base.stopping import get_stop_request
from sparkdl._base.typing import Array
from sparkdl.backends.base import AdaptiveTimeout, Backend, BroadcastRef, Shards
from sparkdl.compiled import kernel_status
from sparkdl.compiled.precision import PRECISIONS, Precision
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.train import FitSpec, ShardWorker

log = logging.getLogger(__name__)

SOURCE = SettingSource("timed on the workers", __name__)
MIN_SPEEDUP = 1.1  # a smaller gain may be noise
ADVISED_SPEEDUP = 1.3
LONG_FIT_S = 1200.0  # estimated; the timing and its compilation take up to a minute
TIMED_ROWS = 256  # per worker
TIMED_STEPS = 4
MIN_TIMED_FIT = 2 * TIMED_STEPS * 11  # minibatches, from which `MIN_SPEEDUP` repays the timing
TIMEOUT_S = 600.0


def with_precision(fit_spec: FitSpec, precision: Precision) -> FitSpec:
    """Return the fit in another precision."""
    return replace(fit_spec, training=replace(fit_spec.training, precision=precision))


def adopt_precision(plan: FitPlan, precision: Precision) -> FitPlan:
    """Return the plan with the precision that "auto" has chosen, for its further networks and its settings."""
    fit_spec = with_precision(plan.fit_spec, precision)
    synchronous = plan.synchronous and with_precision(plan.synchronous, precision)
    decisions = [*plan.decisions, Decision(SOURCE, {"training.precision": precision})]
    return replace(plan, fit_spec=fit_spec, synchronous=synchronous, decisions=decisions)


def choose_precision(fit_spec: FitSpec, params: Array, shards: Shards, backend: Backend) -> Precision:
    """Return bfloat16 if every worker computes the gradient faster in that precision, and otherwise float32."""
    speedup = measure_speedup(fit_spec, params, shards, backend)
    precision: Precision = "bfloat16" if speedup >= MIN_SPEEDUP else "float32"
    reason = f"gradients in bfloat16 are {speedup:.2f} times as fast on the worker that gains the least"
    log.info("training in %s: %s", precision, reason if speedup else "a worker would emulate bfloat16")
    return precision


def advise_on_precision(fit_spec: FitSpec, params: Array, shards: Shards, backend: Backend) -> None:
    """Say what the precision "auto" would gain for a fit in float32."""
    try:
        speedup = measure_speedup(fit_spec, params, shards, backend)
    except Exception as error:
        get_stop_request().abort_if_cancelled(error)
        log.debug("bfloat16 could not be timed: %s", error)
        return
    if speedup >= ADVISED_SPEEDUP:
        inform(
            log,
            'With training.precision = "auto", the workers would compute gradients %.1f times as fast, in bfloat16',
            speedup,
        )


def measure_speedup(fit_spec: FitSpec, params: Array, shards: Shards, backend: Backend) -> float:
    """Return the smallest ratio of a gradient's time in float32 to that in bfloat16, or 0 if a worker would emulate."""
    if not backend.tree_aggregate(shards, _has_bfloat16, operator.and_, 1, AdaptiveTimeout(TIMEOUT_S)):
        return 0.0
    batch_size = min(fit_spec.training.batch_size, TIMED_ROWS * len(shards.handles))
    short = replace(fit_spec.training, batch_size=batch_size, accumulate=1, steps_per_epoch=None)
    with backend.share((replace(fit_spec, training=short), params)) as shared:
        return backend.tree_aggregate(shards, partial(_time_gradients, shared), min, 1, AdaptiveTimeout(TIMEOUT_S))


def _has_bfloat16(handle: ShardHandle) -> bool:
    return kernel_status().has_bfloat16


def _time_gradients(shared: BroadcastRef[tuple[FitSpec, Array]], handle: ShardHandle) -> float:
    """Return one worker's speedup. Only the fastest step counts, so compilation and other processes do not."""
    fit_spec, params = shared.value
    if not fit_spec.info.train_counts[handle.part]:
        return math.inf
    seconds = dict.fromkeys(PRECISIONS, math.inf)
    for precision in PRECISIONS:
        with closing(ShardWorker(with_precision(fit_spec, precision), ShardReader(handle, fit_spec.info))) as worker:
            for _ in range(TIMED_STEPS):
                started = time.perf_counter()
                worker.compute_gradient_sums(params, 0, 0)
                seconds[precision] = min(seconds[precision], time.perf_counter() - started)
    return seconds["float32"] / seconds["bfloat16"]

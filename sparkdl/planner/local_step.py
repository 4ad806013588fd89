"""Measurement of one worker's compute time per update, on random inputs."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple, cast

import numpy as np

from sparkdl._base.resources import BASE_BYTES
from sparkdl._base.typing import Array
from sparkdl.columns.vision.payloads import PayloadDecoder
from sparkdl.data import ShardHandle, ShardReader
from sparkdl.data.shards.reader import Batch
from sparkdl.data.shards.shard import Decode, ShardFileInfo
from sparkdl.errors import ConfigError
from sparkdl.nn import Ctx, Sequential
from sparkdl.nn.gradients import Gradients, zero_untouched_gradients
from sparkdl.nn.layout import Layout
from sparkdl.planner._sparse_updates import estimate_working_set
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec, ShardWorker, StepVector, TrainState
from sparkdl.train.footprint import count_worker_vectors
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.sparse.exchange import StepGradient
from sparkdl.train.step import allocator as memory

MAX_STEP_S = 2.0  # stop increasing the batch size once a step takes this long
# sweeps over all batch sizes, and their time budget
ROUNDS = 3
ROUNDS_S = 8.0
TINY_LR = 1e-9  # small enough to leave the weights unchanged
# steps to time, and the minimum and maximum time to spend
STEPS = 7
MIN_TOTAL_S = 0.2
MAX_TOTAL_S = 2.0


def estimate_worker_bytes(fit_spec: FitSpec, parameters: int) -> int:
    """Estimate a worker's memory for this many parameters, with gradients, optimizer state and overhead."""
    vectors = count_worker_vectors(fit_spec) + 1  # a buffer for communication
    return BASE_BYTES + vectors * parameters * np.dtype(fit_spec.training.dtype).itemsize


class StepTime(NamedTuple):
    """One worker's compute time per update, in seconds.

    Attributes:
        gradient_s: Time of the forward and backward passes.
        update_s: Time of the optimizer step.
        layers: `gradient_s` broken down by top-level layer, if measured.
    """

    gradient_s: float
    update_s: float = 0.0
    layers: Mapping[str, float] = {}  # never mutated

    def capped_at(self, seconds: float) -> StepTime:
        """Return a copy with the forward and backward time capped at `seconds`, and layer times scaled to match."""
        share = min(1.0, seconds / self.gradient_s) if self.gradient_s else 1.0
        return StepTime(share * self.gradient_s, self.update_s, {name: share * s for name, s in self.layers.items()})


def measure_step_time(fit_spec: FitSpec, batch_size: int) -> StepTime:
    """Measure one worker's median time for a training step with a batch of `batch_size` samples.

    The time includes batching and metrics. A sparse update covers the embedding rows of a global batch.

    Raises:
        ConfigError: If the network does not accept random inputs.
    """
    count = batch_size * fit_spec.training.accumulate
    working = estimate_working_set(fit_spec, fit_spec.training.batch_size * fit_spec.training.accumulate)
    training = replace(
        fit_spec.training, batch_size=batch_size, steps_per_epoch=None, virtual_workers=None, profile=True
    )
    info = replace(fit_spec.info, train_counts=(count,), valid_counts=(0,))
    inert = replace(cast(Any, fit_spec.optimizer), lr=TINY_LR)  # random targets must not drive the weights to infinity
    fit_spec = replace(fit_spec, optimizer=inert, training=replace(training, on_nonfinite="skip"), info=info)
    layout = fit_spec.model.layout
    rng = np.random.default_rng(0)
    run = TrainState(fit_spec.model.init(rng, np.dtype(training.dtype)), schedule_state=fit_spec.schedule.init())
    run.opt_state = fit_spec.optimizer.init(run.params[: layout.num_trainable])
    reader = _SyntheticShardReader(fit_spec, rng)
    if fit_spec.sparse_embeddings is None:  # a batch that exceeds the global one may need dense updates
        working = None
    elif working is not None:
        working = working.union_with_rows([working.from_samples(working.whole, working.tables, [reader.x]).rows])
    sums = StepVector.empty(layout if working is None else working.layout, run.params.dtype)
    profile = Profile()
    laps = list[tuple[float, float]]()
    start = time.perf_counter()
    worker = ShardWorker(fit_spec, reader)
    try:
        while _needs_more_timing_samples(len(laps), time.perf_counter() - start):
            worker.rows.get_minibatch_indices(len(laps), 0)  # keep the per-epoch shuffle out of the timing
            began = time.perf_counter()
            params = run.params
            if working is not None:
                worker.prefetch_minibatches(len(laps), 0)
                params = working.gather_from_full_vector(params)
            part = worker.gradient(params, len(laps), 0, sums, working)
            computed = time.perf_counter()
            StepGradient(sums, working, params).apply(fit_spec, run)
            laps.append((computed - began, time.perf_counter() - computed))
            if len(laps) == 1:  # the warm-up step may have compiled kernels
                start = time.perf_counter()
            elif part.profile is not None:
                profile.merge(part.profile)
    except (ValueError, IndexError) as e:
        raise ConfigError(
            f"The network cannot be benchmarked on random inputs ({e}). Set simulate.compute_s to one worker's "
            "compute time per step, in seconds."
        ) from e
    finally:
        worker.close()
        memory.release_freed_memory()
    gradient_s, update_s = (median(each) for each in zip(*laps[1:], strict=True))  # the first pass is a warm-up
    return StepTime(gradient_s, update_s, _split_time_by_layer(profile, gradient_s))


def measure_step_time_by_layer(fit_spec: FitSpec, batch_size: int) -> StepTime:
    """Time a training step one layer at a time, for a `Sequential` model that does not fit in memory."""
    model = fit_spec.model
    rng = np.random.default_rng(0)
    dtype = np.dtype(fit_spec.training.dtype)
    ctx = Ctx(train=True, rng=rng)
    seconds = dict[str, float]()
    update_s = 0.0
    assert isinstance(model.net, Sequential)
    for name, layer, in_shape in model.net.children(model.in_shape):
        layout = Layout(layer.declare_params(in_shape))
        params = layout.init(rng, dtype)
        trainable = params[: layout.num_trainable]
        state = fit_spec.optimizer.init(params[: layout.num_trainable])
        x = rng.integers(0, 2, (batch_size, *in_shape)).astype(dtype)
        for _ in range(2):  # the first pass is a warm-up
            began = time.perf_counter()
            y, cache = layer.forward(layout.view_by_layer(params), x.copy(), ctx)
            grad = np.empty_like(params)
            gradients = Gradients(layout.view_by_layer(grad))
            layer.backward(layout.view_by_layer(params), cache, y, gradients, ctx)
            zero_untouched_gradients(gradients)
            computed = time.perf_counter()
            fit_spec.optimizer.step(
                trainable, grad[: trainable.size], state, fit_spec.optimizer.lr, layout.trainable_segments
            )
            ended = time.perf_counter()
        seconds[name] = fit_spec.training.accumulate * (computed - began)
        update_s += ended - computed
    return StepTime(sum(seconds.values()), update_s, seconds)


def measure_step_time_by_batch_size(
    fit_spec: FitSpec, measure: Callable[[FitSpec, int], StepTime] = measure_step_time
) -> dict[int, StepTime]:
    """Measure the local step time for batch sizes 1, 2, 4, ... up to the global batch size.

    Background load can slow a machine for seconds, so the sizes are measured in interleaved rounds and the median is
    used.
    """
    largest = fit_spec.training.batch_size
    sizes = [1]
    while sizes[-1] < largest:
        sizes.append(min(2 * sizes[-1], largest))
    measure(fit_spec, 1)  # keep most kernel compilation out of the time budget
    timings = dict[int, list[StepTime]]()
    started = time.perf_counter()
    for _ in range(ROUNDS):
        for rows in sizes:
            step = measure(fit_spec, rows)
            timings.setdefault(rows, []).append(step)
            if step.gradient_s > MAX_STEP_S:
                break
        if time.perf_counter() - started > ROUNDS_S:
            break
    return {rows: select_median_step_time(steps) for rows, steps in timings.items()}


def select_median_step_time(steps: Sequence[StepTime]) -> StepTime:
    """Return the training step measurement with the median forward and backward time."""
    return sorted(steps, key=lambda each: each.gradient_s)[len(steps) // 2]


def interpolate_step_times(measured: Mapping[int, StepTime]) -> Callable[[int], StepTime]:
    """Build a function from batch size to step time, by linear interpolation and proportional extrapolation.

    Outliers are capped, so that the time never falls with the batch size and grows at most in proportion.
    """
    sizes = sorted(measured)
    times = [measured[size] for size in sizes]
    largest = sizes[-1]
    for i in range(1, len(sizes)):
        times[i] = times[i].capped_at(times[i - 1].gradient_s * sizes[i] / sizes[i - 1])
    for i in reversed(range(len(sizes) - 1)):
        times[i] = times[i].capped_at(times[i + 1].gradient_s)

    def estimate_step_time(batch_size: int) -> StepTime:
        def interpolate_at_batch_size(values: list[float]) -> float:
            return float(np.interp(batch_size, sizes, values)) * max(1.0, batch_size / largest)

        layers = {
            name: interpolate_at_batch_size([each.layers.get(name, 0.0) for each in times]) for name in times[-1].layers
        }
        update_s = float(np.interp(batch_size, sizes, [each.update_s for each in times]))
        return StepTime(interpolate_at_batch_size([each.gradient_s for each in times]), update_s, layers)

    return estimate_step_time


def _needs_more_timing_samples(sample_count: int, spent_s: float) -> bool:
    return sample_count < 2 or spent_s < MIN_TOTAL_S or (sample_count <= STEPS and spent_s < MAX_TOTAL_S)


def _split_time_by_layer(profile: Profile, gradient_s: float) -> dict[str, float]:
    """Divide the total forward and backward time among the top-level layers, in proportion to profiled times."""
    seconds: dict[str, float] = {}
    for path, phases in profile.get_seconds_by_layer().items():
        name = path.partition("/")[0]
        seconds[name] = seconds.get(name, 0.0) + sum(phases.values())
    total = sum(seconds.values()) or 1.0
    return {name: gradient_s * each / total for name, each in seconds.items()}


class _SyntheticShardReader(ShardReader):
    """A source of random training batches for benchmarks."""

    def __init__(self, fit_spec: FitSpec, rng: np.random.Generator) -> None:
        rows = fit_spec.info.train_rows
        empty_piece = ShardFileInfo("", 0, 0, 0)
        super().__init__(ShardHandle(0, empty_piece._replace(rows=rows), empty_piece, ""), fit_spec.info)
        x, self._y = get_task(fit_spec.info, fit_spec.model.loss).draw_examples(rng, fit_spec.model, fit_spec.info)
        self.x = x if x.dtype.hasobject else x.astype(fit_spec.training.dtype)

    def read_training_batch(self, index: Array, change: Callable[[Array], Array] | None = None) -> Batch:
        return self.x.take(index, axis=0), self._y.take(index, axis=0), None

    def read_augmented_batch(self, index: Array, augment: Decode) -> Batch:
        x, y, _ = self.read_training_batch(index)
        if x.ndim == 4:  # the images of encoders are not in their stored form
            x, y = augment(PayloadDecoder(), x, y)
        return x, y, None

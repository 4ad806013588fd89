"""How long a worker's own part of an update takes, measured with random rows on the machine that asks."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple, cast

import numpy as np

from sparkdl._typing import Array
from sparkdl.data import Handle, Piece, ShardReader
from sparkdl.data.shards.reader import Batch
from sparkdl.errors import ConfigError
from sparkdl.free_memory import BASE_BYTES
from sparkdl.nn import Ctx, Sequential
from sparkdl.nn.gradients import Gradients, zero_untouched
from sparkdl.nn.layout import Layout
from sparkdl.train import Profile, Run, ShardWorker, StepVector, Task, apply_update
from sparkdl.train.step import allocator as memory

__all__ = [
    "StepTime",
    "interpolated",
    "measured_layers",
    "measured_step",
    "middle",
    "needed_bytes",
    "timed",
]

LONG_S = 2.0  # after a step that takes so long, none of more rows is tried
ROUNDS, ROUNDS_S = 3, 8.0  # of all sizes; none is begun after so many seconds
STILL = 1e-9  # a learning rate with which weights stay as they are
STEPS, LEAST_S, ENOUGH_S = 7, 0.2, 2.0  # timed at least: so many, for so long; none is begun after ENOUGH_S
VECTORS = 2  # weights and gradients, beside the optimizer's


def needed_bytes(task: Task, parameters: int) -> int:
    """What a worker needs that trains so many parameters: them, their gradients and the optimizer's slots."""
    vectors = VECTORS + len(task.optimizer.init(np.zeros(1, np.float32)))
    return BASE_BYTES + vectors * parameters * np.dtype(task.training.dtype).itemsize


class StepTime(NamedTuple):
    """Seconds that a worker computes for an update: the gradients of its rows, and the optimizer's rule.

    layers: of gradient_s, what the passes through each layer of the net take, by name; empty where nobody measured.
    """

    gradient_s: float
    update_s: float = 0.0
    layers: Mapping[str, float] = {}  # a field, and read-only

    def at_most(self, seconds: float) -> StepTime:
        """The same, where the gradients take no longer; else in so many seconds."""
        share = min(1.0, seconds / self.gradient_s) if self.gradient_s else 1.0
        return StepTime(share * self.gradient_s, self.update_s, {name: share * s for name, s in self.layers.items()})


def measured_step(task: Task, rows: int) -> StepTime:
    """The median of several local steps of `rows` rows. Errors: ConfigError where the net cannot take random rows.

    A step is all that a worker does for an update by itself: it also picks its rows, and adds up the metrics.
    """
    count = rows * task.training.accumulate
    training = replace(task.training, batch_size=rows, steps_per_epoch=None, virtual_workers=None, profile=True)
    info = replace(task.info, train_counts=(count,), valid_counts=(0,))
    still = replace(cast(Any, task.optimizer), lr=STILL)  # random targets must not drive the weights to infinity
    task = replace(task, optimizer=still, training=replace(training, on_nonfinite="skip"), info=info)
    layout, rng = task.model.layout, np.random.default_rng(0)
    run = Run(task.model.init(rng, np.dtype(training.dtype)), schedule_state=task.schedule.init())
    run.opt_state = task.optimizer.init(run.params[: layout.num_trainable])
    sums, profile, laps = StepVector.empty(layout, run.params.dtype), Profile(), list[tuple[float, float]]()
    start, worker = time.perf_counter(), ShardWorker(task, _RandomRows(task, rng))
    try:
        while _goes_on(len(laps), time.perf_counter() - start):
            worker.rows.of(len(laps), 0)  # shuffled once an epoch, which has many updates
            began = time.perf_counter()
            part = worker.gradient(run.params, len(laps), 0, sums)
            computed = time.perf_counter()
            apply_update(task, run, sums)
            laps.append((computed - began, time.perf_counter() - computed))
            if part.profile is not None:
                profile.merge(part.profile)
    except (ValueError, IndexError) as e:
        raise ConfigError(
            f"the network cannot be measured with random rows ({e}). Set simulate.compute_s, the seconds of a "
            "worker's local step."
        ) from e
    finally:
        worker.close()
        memory.release()
    gradient_s, update_s = (median(each) for each in zip(*laps[1:], strict=True))  # the first has cold caches
    return StepTime(gradient_s, update_s, _by_layer(profile, gradient_s))


def measured_layers(task: Task, rows: int) -> StepTime:
    """As `measured_step` for a `Sequential` that is too large for this machine: each layer by itself, and but once."""
    model, rng, dtype = task.model, np.random.default_rng(0), np.dtype(task.training.dtype)
    ctx, seconds, update_s = Ctx(train=True, rng=rng), dict[str, float](), 0.0
    assert isinstance(model.net, Sequential)
    for name, layer, in_shape in model.net.children(model.in_shape):
        layout = Layout(layer.specs(in_shape))
        params = layout.init(rng, dtype)
        own, state = params[: layout.num_trainable], task.optimizer.init(params[: layout.num_trainable])
        x = rng.integers(0, 2, (rows, *in_shape)).astype(dtype)
        for _ in range(2):  # the first has cold caches
            began = time.perf_counter()
            y, cache = layer.forward(layout.tree(params), x.copy(), ctx)
            grad = np.empty_like(params)
            places = Gradients(layout.tree(grad))
            layer.backward(layout.tree(params), cache, y, places, ctx)
            zero_untouched(places)
            computed = time.perf_counter()
            task.optimizer.step(own, grad[: own.size], state, task.optimizer.lr, layout.trainable_segments)
            ended = time.perf_counter()
        seconds[name] = task.training.accumulate * (computed - began)
        update_s += ended - computed
    return StepTime(sum(seconds.values()), update_s, seconds)


def timed(task: Task, measure: Callable[[Task, int], StepTime] = measured_step) -> dict[int, StepTime]:
    """How long a local step takes with a worker's share of the minibatch for 1, 2, 4 ... workers, by its rows.

    What else a machine does slows it down for seconds at a time. So each size is timed several times, between others,
    and the median counts.
    """
    most, sizes = task.training.batch_size, [1]
    while sizes[-1] < most:
        sizes.append(min(2 * sizes[-1], most))
    found, started = dict[int, list[StepTime]](), time.perf_counter()
    for _ in range(ROUNDS):
        for rows in sizes:
            step = measure(task, rows)
            found.setdefault(rows, []).append(step)
            if step.gradient_s > LONG_S:
                break
        if time.perf_counter() - started > ROUNDS_S:
            break
    return {rows: middle(steps) for rows, steps in found.items()}


def middle(steps: Sequence[StepTime]) -> StepTime:
    """The step whose gradients took as long as those of the middle one."""
    return sorted(steps, key=lambda each: each.gradient_s)[len(steps) // 2]


def interpolated(measured: Mapping[int, StepTime]) -> Callable[[int], StepTime]:
    """Times by rows: linear between those that were measured, and gradients in proportion beyond the most.

    More rows take longer, and at most in proportion: a time that says otherwise was disturbed, and gives way.
    """
    sizes = sorted(measured)
    times, most = [measured[size] for size in sizes], sizes[-1]
    for i in range(1, len(sizes)):
        times[i] = times[i].at_most(times[i - 1].gradient_s * sizes[i] / sizes[i - 1])
    for i in reversed(range(len(sizes) - 1)):
        times[i] = times[i].at_most(times[i + 1].gradient_s)

    def at(rows: int) -> StepTime:
        def between(values: list[float]) -> float:
            return float(np.interp(rows, sizes, values)) * max(1.0, rows / most)

        layers = {name: between([each.layers.get(name, 0.0) for each in times]) for name in times[-1].layers}
        update_s = float(np.interp(rows, sizes, [each.update_s for each in times]))
        return StepTime(between([each.gradient_s for each in times]), update_s, layers)

    return at


def _goes_on(laps: int, spent_s: float) -> bool:
    return laps < 2 or spent_s < LEAST_S or (laps <= STEPS and spent_s < ENOUGH_S)


def _by_layer(profile: Profile, gradient_s: float) -> dict[str, float]:
    """The seconds of one step, shared out as those of all steps are: by layers that stand in the net itself."""
    seconds: dict[str, float] = {}
    for path, ways in profile.layers().items():
        name = path.partition("/")[0]
        seconds[name] = seconds.get(name, 0.0) + sum(ways.values())
    total = sum(seconds.values()) or 1.0
    return {name: gradient_s * each / total for name, each in seconds.items()}


class _RandomRows(ShardReader):
    """Training rows that are drawn, not read: features of zeros and ones, which are good tokens too."""

    def __init__(self, task: Task, rng: np.random.Generator) -> None:
        rows, model = task.info.train_rows, task.model
        nothing = Piece("", 0, 0, 0)
        super().__init__(Handle(0, nothing._replace(rows=rows), nothing, ""), task.info)
        self._x = rng.integers(0, 2, (rows, *model.in_shape)).astype(task.training.dtype)
        shape, classes = model.loss.predicted(model.out_shape), model.loss.target == "classes"
        self._y = rng.integers(0, shape[-1], (rows, *shape[:-1])) if classes else rng.random((rows, *shape))

    def train_batch(self, index: Array, change: Callable[[Array], Array] | None = None) -> Batch:
        """As `ShardReader.train_batch`."""
        x = self._x.take(index, axis=0)
        return x if change is None else change(x), self._y.take(index, axis=0), None

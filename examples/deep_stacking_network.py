"""A deep stacking network, trained by full-batch map-reduce (Deng, Yu and Platt 2012).

    python examples/deep_stacking_network.py

Shows a strategy that runs on the driver and sums over the shards with `Backend.tree_aggregate`. Each module sees the
features and all earlier predictions. Its output weights U have a closed form, so only its hidden weights W need steps.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from operator import add
from pathlib import Path
from typing import Any

import numpy as np

import sparkdl
from sparkdl import nn
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataInfo, ShardHandle, ShardReader
from sparkdl.nn import Array, Params, Shape
from sparkdl.strategies import Strategy
from sparkdl.train import MetricSet, StepResult, StepRunner, StepStats, TrainingLoop

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", scale=1 / 16)


def run_modules(modules: list[Params], x: Array) -> tuple[Array, Array, Array]:
    """Return the last module's input X = [1, x, earlier predictions], H = sigmoid(X W) and its prediction H U."""
    parts = [np.ones_like(x[:, :1]), x]
    for module in modules:
        inputs = np.concatenate(parts, axis=1)
        hidden = (1 + np.tanh(inputs @ module["W"] / 2)) / 2
        parts.append(hidden @ module["U"])
    return inputs, hidden, parts[-1]


@dataclass(frozen=True)
class DeepStack(nn.Layer):
    """x (N, D) -> the last module's estimate (N, classes) of the one-hot targets T."""

    modules: int
    hidden: int
    classes: int

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        specs = {}
        for i in range(self.modules):
            specs[f"{i}/W"] = nn.ParamSpec((1 + in_shape[0] + i * self.classes, self.hidden), nn.HeNormal())
            specs[f"{i}/U"] = nn.ParamSpec((self.hidden, self.classes), nn.Zeros())
        return specs

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> Any:
        return run_modules([p[str(i)] for i in range(self.modules)], x)[2]


def sum_normal_equations(modules: list[Params], x: Array, y: Array) -> Array:
    """Return [H'H | H'T] for the last module."""
    _, h, z = run_modules(modules, x)
    return np.asarray(h.T @ np.hstack([h, np.eye(z.shape[1])[y]]))


def sum_gradient(modules: list[Params], x: Array, y: Array) -> Array:
    """Return the gradient of |H U - T|^2 for the last W. Where U is optimal, its dependence on W adds nothing."""
    inputs, h, z = run_modules(modules, x)
    return np.asarray(inputs.T @ (2 * (z - np.eye(z.shape[1])[y]) @ modules[-1]["U"].T * h * (1 - h)))


def sum_metrics(metrics: MetricSet, modules: list[Params], x: Array, y: Array) -> Array:
    """Return the sums from which the history computes the loss and the accuracy."""
    sums = metrics.create_accumulator()
    metrics.update(sums, run_modules(modules, x)[2], y, None)
    return sums


def sum_over_shard(function: Callable[[Array, Array], Array], info: DataInfo, valid: bool, handle: ShardHandle) -> Any:
    """Add up function(x, y) over the training or validation rows of one shard. This runs on a worker."""
    reader = ShardReader(handle, info)
    batches = reader.iter_validation_batches(4096) if valid else reader.iter_training_batches(4096)
    return sum(function(x, y) for x, y, _ in batches)


@dataclass(frozen=True)
class Stacking(Strategy):
    """Train one module of a `DeepStack` per epoch, with `steps` optimizer steps on its W and a penalty on |U|^2."""

    steps: int = 20
    ridge: float = 0.01

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        loop.fit(StackingSteps(self, loop, shards, backend))


@dataclass
class StackingSteps(StepRunner):
    """The driver's part of `Stacking`. One call of `step` covers a whole epoch."""

    options: Stacking
    loop: TrainingLoop
    shards: Shards
    backend: Backend

    def aggregate(self, function: Callable[..., Array], valid: bool = False) -> Any:
        """Sum function(modules, x, y) over all rows, for the modules up to that of the current epoch."""
        p = self.loop.task.model.layout.view_by_layer(self.loop.run.params)
        modules = [p[str(i)] for i in range(self.loop.run.epoch + 1)]
        job = partial(sum_over_shard, partial(function, modules), self.shards.info, valid)
        return self.backend.tree_aggregate(self.shards, job, add, depth=2)

    def solve_output_weights(self, u: Array) -> None:
        """Set U = (H'H + ridge I)^-1 H'T, in place."""
        gram, moments = np.hsplit(self.aggregate(sum_normal_equations), [len(u)])
        u[...] = np.linalg.solve(gram + self.options.ridge * np.eye(len(u)), moments)

    def step(self, epoch: int, index: int) -> StepResult:
        task = self.loop.task
        module = task.model.layout.view_by_layer(self.loop.run.params)[str(epoch)]
        w = module["W"].reshape(-1)
        state = task.optimizer.init(w)
        self.solve_output_weights(module["U"])
        for _ in range(self.options.steps):
            gradient = self.aggregate(sum_gradient).reshape(-1).astype(w.dtype) / task.info.train_rows
            task.optimizer.step(w, gradient, state, task.optimizer.lr, ())
            self.solve_output_weights(module["U"])
        self.loop.run.step += task.steps_per_epoch
        stats = StepStats(loss=0.0, weight=0.0, rows=task.info.train_rows, lr=task.optimizer.lr, grad_norm=0.0)
        return StepResult(stats, self.aggregate(partial(sum_metrics, task.metrics)), updates=task.steps_per_epoch)

    def evaluate(self, params: Array) -> Any:
        return self.aggregate(partial(sum_metrics, self.loop.task.metrics), valid=True)


def main(modules: int = 4, steps: int = 20, workers: int = 3) -> None:
    """Stack the modules, and print the test accuracy after each."""
    net = DeepStack(modules, hidden=16, classes=10)
    options: dict[str, Any] = {"optimizer": {"lr": 0.03}, "training": {"epochs": modules}, "workers": workers}
    train, test = (DIGITS / f"{split}.parquet" for split in ("train", "test"))
    model = sparkdl.fit(train, net, SPEC, valid=test, strategy=Stacking(steps), **options)
    for record in model.history:
        print(f"module {record['epoch']}: test accuracy {record['val_accuracy']:.3f}")


if __name__ == "__main__":
    main()

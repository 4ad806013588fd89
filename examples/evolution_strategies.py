"""Evolution strategies: training without backpropagation (Salimans et al. 2017, arXiv:1703.03864).

    python examples/evolution_strategies.py

Shows a `PeerStrategy`, which inherits launching, checkpoints and restarts. The workers draw the same directions from a
shared seed and try them on their own rows, so they exchange only losses. The loss here is the number of errors, which
has no useful gradient. Its sums are whole numbers, so the weights are the same for any number of workers.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import sparkdl
from sparkdl import nn
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.nn import Array
from sparkdl.strategies import PeerStrategy
from sparkdl.train import StepResult, StepVector, apply_update

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", standardize=True)


@dataclass(frozen=True)
class ErrorCount(nn.Loss):
    """1 for each row whose largest output is not that of its class. The gradient is zero."""

    target = "classes"

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        weights = np.ones(len(y)) if w is None else w
        return float(weights @ (z.argmax(axis=1) != y)), float(weights.sum()), np.zeros_like(z)


def measure_differences(loss: Callable[[Array], float], params: Array, offsets: Array) -> Array:
    """Return loss(params + offset) - loss(params - offset) for each row of offsets (pairs, n)."""
    return np.array([loss(params + offset) - loss(params - offset) for offset in offsets])


@dataclass(frozen=True)
class EvolutionStrategies(PeerStrategy):
    """Estimate the gradient as the mean of (f(w + sigma e) - f(w - sigma e)) e / 2 sigma over random directions e."""

    pairs: int = 32
    sigma: float = 0.3

    def draw_directions(self, seed: int, step: int, params: Array) -> Array:
        """Draw a step's directions (pairs, n), which are the same on every worker and after a restart."""
        return np.random.default_rng((seed, step)).standard_normal((self.pairs, params.size)).astype(params.dtype)

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return EvolutionSteps(self, context)


class EvolutionSteps(WorkerSteps):
    """One worker's part of `EvolutionStrategies`, for networks without buffers such as batch statistics."""

    def __init__(self, options: EvolutionStrategies, context: WorkerContext) -> None:
        super().__init__(context)
        self.options = options

    def step(self, epoch: int, index: int) -> StepResult:
        task = self.context.task
        run = self.context.run
        worker = self.context.worker
        rows = np.concatenate(worker.rows.get_minibatch_indices(epoch, index))
        x, y, w, _ = worker.load_training_batch(rows, epoch)

        def sum_loss(params: Array) -> float:
            return task.model.loss(task.model.predict_raw(params, x), y, w)[0]

        z = task.model.predict_raw(run.params, x)
        metrics = task.metrics.create_accumulator()
        task.metrics.update(metrics, z, y, w)
        loss, weight, _ = task.model.loss(z, y, w)

        directions = self.options.draw_directions(task.training.seed, run.step, run.params)
        differences = measure_differences(sum_loss, run.params, self.options.sigma * directions)
        message = np.array([loss, weight, len(rows), self.context.stop_request is not None, *differences])
        self.allreduce(message)
        loss, weight, count, stop_requests = message[:4]

        sums = StepVector.empty(task.model.layout, run.params.dtype)
        sums.gradient[...] = message[4:] @ directions / (2 * self.options.sigma * self.options.pairs)
        sums.set_totals(loss, weight, int(count))
        stats = apply_update(task, run, sums)
        self.context.stop_if_requested(stop_requests)
        return StepResult(stats, metrics)


def main(epochs: int = 40, workers: int = 3) -> None:
    """Minimize the errors of a linear classifier directly."""
    strategy = EvolutionStrategies()
    model = sparkdl.fit(
        DIGITS / "train.parquet",
        nn.Dense(10),
        SPEC,
        loss=ErrorCount(),
        optimizer={"lr": 0.1},
        training={"epochs": epochs, "batch_size": 256, "dtype": "float64"},
        strategy=strategy,
        workers=workers,
    )
    print(f"test accuracy {model.evaluate(DIGITS / 'test.parquet')['accuracy']:.3f}")
    print(f"each step exchanged {strategy.pairs} loss differences instead of {model.params.size} gradient entries")


if __name__ == "__main__":
    main()

"""Recurrent layers pipelined over threads (Appleyard, Kocisky and Blunsom 2016, arXiv:1604.01946).

    python examples/pipelined_rnn.py

Shows a layer that uses several threads. Each recurrent layer has one, and starts a segment of time steps as soon as the
layer below has finished it. The backward pass is the same pipeline in reverse.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np

import sparkdl
from sparkdl import nn
from sparkdl.nn import Array, Grads, Params, Shape

DIGITS = Path(__file__).resolve().parents[1] / "data" / "digits"
SPEC = sparkdl.DataSpec(("pixels",), "label", shape=(8, 8), scale=1 / 16)  # an image is a sequence of rows


def run_pipeline(stages: Sequence[Callable[[Array], Array]], segments: Sequence[Array]) -> list[Array]:
    """Pass each segment through all stages. A stage has its own thread, and takes the segments in order."""

    def run_when_ready(stage: Callable[[Array], Array], previous: Future[Array]) -> Array:
        return stage(previous.result())

    with ExitStack() as stack:
        first, *others = (stack.enter_context(ThreadPoolExecutor(1)) for _ in stages)
        results = [first.submit(stages[0], segment) for segment in segments]
        for thread, stage in zip(others, stages[1:], strict=True):
            results = [thread.submit(run_when_ready, stage, result) for result in results]
        return [result.result() for result in results]


class Recurrence:
    """One pass of h_t = tanh(x_t W + h_{t-1} U + b) over consecutive segments x (steps, N, D)."""

    def __init__(self, p: Params, rows: int) -> None:
        self.p = p
        self.h = np.zeros((rows, len(p["U"])), p["U"].dtype)
        self.saved: list[tuple[Array, Array]] = []

    def forward(self, x: Array) -> Array:
        states = [self.h]
        for projected in x @ self.p["W"] + self.p["b"]:
            states.append(np.tanh(projected + states[-1] @ self.p["U"]))
        self.h = states[-1]
        h = np.stack(states)
        self.saved.append((x, h))
        return h[1:]

    def start_backward(self, g: Grads) -> Callable[[Array], Array]:
        """Return a stage that maps dy to dx for each segment, from the last to the first."""
        segments = reversed(self.saved)
        dh = np.zeros_like(self.h)

        def backward(dy: Array) -> Array:
            x, h = next(segments)
            da = 1 - h[1:] ** 2
            for t in reversed(range(len(da))):
                da[t] *= dh + dy[t]
                dh[...] = da[t] @ self.p["U"].T
            g["W"] += np.tensordot(x, da, ((0, 1), (0, 1)))
            g["U"] += np.tensordot(h[:-1], da, ((0, 1), (0, 1)))
            g["b"] += da.sum(axis=(0, 1))
            return np.asarray(da @ self.p["W"].T)

        return backward


@dataclass(frozen=True)
class PipelinedRNN(nn.Layer):
    """Equals `SimpleRNN(units, layers, return_sequences=True)`. x (N, T, D) -> y (N, T, units)."""

    units: int
    layers: int
    segment: int  # time steps

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        return nn.SimpleRNN(self.units, self.layers).declare_params(in_shape)

    def split(self, a: Array) -> list[Array]:
        """Split a (N, T, D) into segments (steps, N, D)."""
        return np.split(a.swapaxes(0, 1), range(self.segment, a.shape[1], self.segment))

    def forward(self, p: Params, x: Array, ctx: nn.Ctx) -> tuple[Array, list[Recurrence]]:
        layers = [Recurrence(p[f"l{i}"], len(x)) for i in range(self.layers)]
        y = run_pipeline([layer.forward for layer in layers], self.split(x))
        return np.concatenate(y).swapaxes(0, 1), layers

    def backward(self, p: Params, cache: list[Recurrence], dy: Array, g: Grads, ctx: nn.Ctx) -> Array:
        stages = [layer.start_backward(g[f"l{i}"]) for i, layer in enumerate(cache)]
        dx = run_pipeline(stages[::-1], self.split(dy)[::-1])
        return np.concatenate(dx[::-1]).swapaxes(0, 1)


def main(epochs: int = 10, workers: int = 2) -> None:
    """Train three layers, which read an image two rows at a time."""
    net = nn.Sequential([PipelinedRNN(32, layers=3, segment=2), nn.Flatten(), nn.Dense(10)])
    training = sparkdl.Training(epochs=epochs, batch_size=128)
    model = sparkdl.fit(DIGITS / "train.parquet", net, SPEC, optimizer={"lr": 0.01}, training=training, workers=workers)
    print(f"test accuracy {model.evaluate(DIGITS / 'test.parquet')['accuracy']:.3f}")


if __name__ == "__main__":
    main()

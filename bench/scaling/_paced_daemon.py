"""Spark's Python daemon, whose workers sleep instead of running a transformer. The variable PACE holds their `Pace`."""

from __future__ import annotations

import gc
import itertools
import json
import os
import time
from typing import Any, NamedTuple

import numpy as np

from sparkdl.nn import Ctx
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.train import ShardWorker

WARM_UP_STEPS = 1


class Pace(NamedTuple):
    """The measured seconds of one core, and how the workers reproduce them.

    Attributes:
        pass_s: The fixed cost of a forward and backward pass.
        token_s: Their cost per token.
        paced_steps: The number of steps that sleep, after the warm-up. If 0, all sleeps are only recorded.
        slowdown: The factor by which those steps' sleeps are stretched.
        ledger: The file to which the workers append their records.
    """

    pass_s: float
    token_s: float
    paced_steps: int = 0
    slowdown: float = 1.0
    ledger: str = ""

    def estimate_gradient_s(self, tokens: float, passes: int = 1) -> float:
        """Return the time of a gradient on one core."""
        return passes * self.pass_s + tokens * self.token_s

    def record(self, kind: str, step: int, seconds: float) -> None:
        """Append a line to the ledger."""
        with open(self.ledger, "a") as file:
            file.write(f"{kind},{step},{seconds}\n")


def draw_outputs(layer: PackedTransformer, x: np.ndarray) -> np.ndarray:
    """Return random outputs in place of a transformer's."""
    return np.random.default_rng(np.count_nonzero(x)).random((len(x), *layer.out_shape(x.shape[1:])), np.float32)


def install(pace: Pace) -> None:
    """Replace the transformers of this process. A Spark worker runs one task at a time, so no lock is needed."""
    gradient = ShardWorker.gradient
    passes: list[int] = []  # the token counts of the current step
    steps = itertools.count()

    def forward(layer: PackedTransformer, p: Any, x: np.ndarray, ctx: Ctx) -> tuple[np.ndarray, None]:
        if ctx.train:
            passes.append(np.count_nonzero(x))
        return draw_outputs(layer, x), None

    def pace_gradient(*args: Any, **more: Any) -> Any:
        passes.clear()
        step = next(steps)
        started = time.monotonic()
        pace.record("start", step, started)
        result = gradient(*args, **more)
        seconds = pace.slowdown * pace.estimate_gradient_s(sum(passes), len(passes))
        remaining_s = max(0.0, started + seconds - time.monotonic())
        if not pace.paced_steps:
            pace.record("skipped_step", step, remaining_s)
        elif WARM_UP_STEPS <= step < WARM_UP_STEPS + pace.paced_steps:
            time.sleep(remaining_s)
        return result

    PackedTransformer.forward = forward
    PackedTransformer.backward = lambda layer, p, cache, dy, g, ctx: dy
    ShardWorker.gradient = pace_gradient


if __name__ == "__main__":
    import pandas  # noqa: F401 - with a core each, the workers would import it at the same time
    from pyspark import daemon

    install(Pace(*json.loads(os.environ["PACE"])))
    gc.freeze()
    daemon.manager()

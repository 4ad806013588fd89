"""Spark's Python daemon, whose workers sleep instead of running a transformer. The variable PACE holds their `Pace`."""

from __future__ import annotations

import gc
import json
import os
import time
from typing import Any, NamedTuple

import numpy as np

from sparkdl.nn import Ctx
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.train import ShardWorker


class Pace(NamedTuple):
    """The measured seconds of one core, and how the workers reproduce them.

    Attributes:
        pass_s: The fixed cost of a forward and backward pass.
        token_s: Their cost per token.
        forward_share: The share of the forward pass in both.
        update_s: The rest of a step, which is mostly the optimizer's.
        slowdown: The factor by which training steps are stretched.
        ledger: If set, a file to which the workers append the seconds of each sleep instead of sleeping.
    """

    pass_s: float
    token_s: float
    forward_share: float
    update_s: float
    slowdown: float = 1.0
    ledger: str = ""

    def estimate_gradient_s(self, tokens: float, passes: int = 1) -> float:
        """Return the time of a gradient on one core."""
        return passes * self.pass_s + tokens * self.token_s

    def sleep(self, kind: str, seconds: float) -> None:
        """Sleep, or record the seconds under `kind`."""
        if not self.ledger:
            time.sleep(max(0.0, seconds))
            return
        with open(self.ledger, "a") as file:
            file.write(f"{kind} {max(0.0, seconds)}\n")


def draw_outputs(layer: PackedTransformer, x: np.ndarray) -> np.ndarray:
    """Return random outputs in place of a transformer's."""
    return np.random.default_rng(np.count_nonzero(x)).random((len(x), *layer.out_shape(x.shape[1:])), np.float32)


def install(pace: Pace) -> None:
    """Replace the transformers of this process. A Spark worker runs one task at a time, so no lock is needed."""
    gradient = ShardWorker.gradient
    passes: list[int] = []  # the token counts of the current step

    def forward(layer: PackedTransformer, p: Any, x: np.ndarray, ctx: Ctx) -> tuple[np.ndarray, None]:
        if ctx.train:
            passes.append(np.count_nonzero(x))
        else:
            pace.sleep("inference", pace.forward_share * pace.estimate_gradient_s(np.count_nonzero(x)))
        return draw_outputs(layer, x), None

    def pace_gradient(*args: Any, **more: Any) -> Any:
        passes.clear()
        started = time.perf_counter()
        result = gradient(*args, **more)
        # The real update follows, so only its stretched part is added.
        seconds = pace.slowdown * (pace.estimate_gradient_s(sum(passes), len(passes)) + pace.update_s) - pace.update_s
        pace.sleep("step", seconds - (time.perf_counter() - started))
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

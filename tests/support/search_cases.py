"""Fixtures for hyperparameter search tests: a search space and a network with injectable failures."""

from __future__ import annotations

import math
import os
import signal
from dataclasses import dataclass
from typing import Any

import sparkdl
from sparkdl import nn
from sparkdl.tuning import LogUniform

SPEC = sparkdl.DataSpec(features=("features",), label="label", valid_fraction=0.25)
SPACE: dict[str, Any] = {"optimizer.lr": LogUniform(1e-4, 0.1), "model.hidden": [[4], [8]], "training.batch_size": [16]}


@dataclass(frozen=True)
class Quits(nn.Layer):
    """An identity layer that can terminate its process."""

    how: str

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        if self.how == "cannot be built":
            raise ValueError("there is no such network")
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        if self.how == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        return x * (math.nan if self.how == "diverges" else 1), None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        return dy


def fragile(in_shape: nn.Shape, classes: int, how: str = "well") -> nn.Layer:
    return nn.Sequential((Quits(how), nn.Dense(classes)))

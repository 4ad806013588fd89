"""Errors for custom layers and losses that lack required methods."""

from __future__ import annotations

import copy
import pickle
from dataclasses import dataclass
from typing import Any

import pytest

from sparkdl import nn


@dataclass(frozen=True)
class Double(nn.Layer):
    def backward(self, p: Any, cache: Any, dy: Any, g: Any, ctx: Any) -> Any:
        return 2 * dy


@dataclass(frozen=True)
class Absolute(nn.Loss):
    scale: float = 1.0


def test_missing_methods_are_listed() -> None:
    with pytest.raises(TypeError) as layer:
        Double()  # type: ignore[abstract]
    assert str(layer.value) == (
        "Double lacks def forward(self, p, x, ctx). See help(sparkdl.nn.Layer) for the interface."
    )
    with pytest.raises(TypeError) as loss:
        Absolute(2.0)  # type: ignore[abstract]
    assert str(loss.value) == ("Absolute lacks def forward(self, z, y). See help(sparkdl.nn.Loss) for the interface.")


def test_complete_classes_can_be_copied_and_pickled() -> None:
    for value in (nn.Dense(3), nn.Huber(2.0)):
        assert copy.deepcopy(value) == pickle.loads(pickle.dumps(value)) == value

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
    def forward(self, p: Any, x: Any, ctx: Any) -> Any:
        return 2 * x, None

    def backward(self, p: Any, cache: Any, dy: Any, g: Any, ctx: Any) -> Any:
        return 2 * dy


@dataclass(frozen=True)
class Absolute(nn.Loss):
    scale: float = 1.0

    def __call__(self, z: Any, y: Any, w: Any) -> Any:
        raise NotImplementedError


def test_missing_methods_are_listed() -> None:
    with pytest.raises(TypeError) as layer:
        Double()  # type: ignore[abstract]
    assert str(layer.value) == (
        "Double lacks def out_shape(self, in_shape). See help(sparkdl.nn.Layer) for the interface."
    )
    with pytest.raises(TypeError) as loss:
        Absolute(2.0)  # type: ignore[abstract]
    assert str(loss.value) == (
        "Absolute lacks target = ..., def to_predictions(self, z), "
        "def check_shapes(self, out_shape, classes, target_shape). "
        "See help(sparkdl.nn.Loss) for the interface."
    )


def test_complete_classes_can_be_copied_and_pickled() -> None:
    for value in (nn.Dense(3), nn.Huber(2.0)):
        assert copy.deepcopy(value) == pickle.loads(pickle.dumps(value)) == value

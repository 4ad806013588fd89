"""Finding out what a loss function takes as targets, by calling it on a small batch."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape

ROWS = 11  # a rare size for another axis, so that wrong shapes fail to broadcast


class Targets(NamedTuple):
    """The known properties of the labels, which guide the import of a loss.

    Attributes:
        shape: Shape of one row's targets, or None if it follows from the outputs.
        are_classes: Whether the targets are class labels, or None if the loss decides.
        are_binary: Whether the user has declared the targets to be 0 or 1, with one logit each.
        are_padded: Whether the targets are lists with one value per position of the outputs.
        varying_axes: For each output, the axis of a row whose length varies, or None. It may be left empty.
        are_masks: Whether the targets are masks (H, W), which a loss function may also take as (1, H, W).
    """

    shape: Shape | None = None
    are_classes: bool | None = None
    are_binary: bool = False
    are_padded: bool = False
    varying_axes: Sequence[int | None] = ()
    are_masks: bool = False


def takes_class_indices(evaluate: Callable[[Array], Any]) -> bool:
    """Return whether a loss, as a function of its targets (ROWS,), distinguishes integers but not fractions."""

    def try_target(value: float) -> Array | None:
        try:
            with np.errstate(all="ignore"), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                return np.asarray(evaluate(np.full(ROWS, value)))
        except Exception:  # the user's code may raise anything
            return None

    zero, one, quarter, half = map(try_target, (0, 1, 0.25, 0.75))
    if zero is None or one is None or np.array_equal(zero, one, equal_nan=True):
        return False
    return quarter is None or half is None or np.array_equal(quarter, half, equal_nan=True)


def draw_outputs(shape: tuple[int, ...]) -> Array:
    """Draw a batch of outputs that are valid as logits, as probabilities and as rates."""
    return np.random.default_rng(0).uniform(0.1, 0.9, (ROWS, *shape))

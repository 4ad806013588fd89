"""The measure and the tolerances by which values of an import are compared with PyTorch's."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array

TOLERANCE = 2e-3  # of the error's norm, relative to the norm of PyTorch's value
NARROW_TOLERANCE = 5e-2  # with casts to 16 bits, which PyTorch also applies to gradients
MIN_NORM = 1e-4  # of outputs, losses and buffers; smaller ones count as this large
HUGE = 1e18  # larger values, such as masked logits, are compared by their sign
BLOCK_SIZE = 1 << 16


def measure_error(actual: Any, expected: Any, least_norm: float = MIN_NORM) -> float:
    """Return the relative error of an array. Elements that are NaN in `expected` are left out."""
    actual, expected = (np.asarray(a, np.result_type(a, np.float32)) for a in (actual, expected))
    if actual.shape != expected.shape:
        return math.inf
    norm = np.linalg.norm(expected)
    if not norm < HUGE:
        is_plain = np.abs(expected) < HUGE
        if not (np.isnan(expected) | is_plain | (np.sign(expected) * actual >= HUGE)).all():
            return math.inf
        actual, expected = actual[is_plain], expected[is_plain]
        norm = np.linalg.norm(expected)
    # In blocks, because new memory for a whole embedding table takes longer than the arithmetic.
    blocks = np.nditer((actual, expected), ("external_loop", "buffered", "zerosize_ok"), buffersize=BLOCK_SIZE)
    error = math.hypot(*(np.linalg.norm(a - b) for a, b in blocks)) / max(float(norm), least_norm)
    return math.inf if math.isnan(error) else error


def view_as_array(tensor: Any) -> Array:
    """Return a tensor's values, without a copy if possible."""
    tensor = tensor.to_dense() if tensor.is_sparse else tensor
    array: Array = (tensor.float() if tensor.element_size() == 2 else tensor).numpy(force=True)
    return array

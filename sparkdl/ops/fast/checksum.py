"""Numba kernel for the checksum of an array, which is as fast as reading the array."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import kernel
from sparkdl.compiled.kernels import Byte2
from sparkdl.ops.packed_weights import MULTIPLIER


def compute_checksum(values: Array) -> Any:
    """Compute the checksum of `ops.packed_weights`."""
    return int(_sum_words(np.ascontiguousarray(values).reshape(1, values.size).view(np.uint8)))


@kernel
def _sum_words(memory: Byte2) -> Any:
    words = memory[0].view(np.uint32)
    total = np.uint64(0)
    for i in range(len(words)):
        position = np.uint32(i)
        total += np.uint64(words[i]) * np.uint64(np.uint32(position * position * MULTIPLIER) | np.uint32(1))
    return total

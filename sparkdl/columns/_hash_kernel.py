"""A compiled kernel that hashes category strings, since the NumPy version is slow for very long strings."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl.compiled import Index1, inline
from sparkdl.compiled.kernels import Byte2, kernel_without_fastmath
from sparkdl.data.shards.hashing import GOLDEN


@inline
def _mix_word(z: Any) -> Any:
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


@kernel_without_fastmath
def hash_strings_into(raw: Byte2, ends: Index1, codes: Index1) -> None:
    """Write the hash of each string raw[0, ends[i] : ends[i + 1]] to codes (N,)."""
    key = _mix_word(GOLDEN)
    for i in range(len(codes)):
        code = _mix_word(np.uint64(ends[i + 1] - ends[i]) * GOLDEN)
        for start in range(ends[i], ends[i + 1], 8):
            word = np.uint64(0)
            for k in range(min(8, ends[i + 1] - start)):
                word |= np.uint64(raw[0, start + k]) << np.uint64(8 * k)
            code = _mix_word(code * GOLDEN + _mix_word(_mix_word(word ^ key)))
        codes[i] = code

"""Numba kernel for `sparkdl.ops.filter_layout`, which transposes tiles that fit the L1 cache."""

from __future__ import annotations

from typing import Any

from sparkdl._base.typing import Array
from sparkdl.compiled import Real2, kernel, supports_dtypes
from sparkdl.compiled.kernels import Real3
from sparkdl.compiled.simd import count_lanes, get_pointer, load_vector, prefetch, store_vector
from sparkdl.ops.fast.blocking import copy_transposed
from sparkdl.ops.scratch import get_scratch_buffer

TILE_FILTERS = 64
TILE_WEIGHTS = 96  # of one filter
MIN_ELEMENTS = 1 << 14  # fewer stay in the cache anyway


def copy_filters(source: Array, target: Array, is_to_channels_last: bool) -> Any:
    """Write the three-dimensional `source` to `target` with its axes reversed."""
    is_supported = supports_dtypes(source, target) and source.flags.c_contiguous and target.flags.carray
    if not is_supported or source.size < MIN_ELEMENTS or target.shape != source.shape[::-1]:
        return NotImplemented
    first, last = (source, target) if is_to_channels_last else (target, source)
    tile = get_scratch_buffer("filter_tile", (TILE_WEIGHTS, TILE_FILTERS), source.dtype)
    return _copy_tiles(first, last, int(is_to_channels_last), tile)


@kernel
def _copy_tiles(first: Real3, last: Real3, is_to_last: int, tile: Real2) -> None:
    filters, channels, taps = first.shape
    size = channels * taps
    lanes = count_lanes(first)
    for f in range(0, filters, TILE_FILTERS):
        width = min(TILE_FILTERS, filters - f)
        for start in range(0, size, TILE_WEIGHTS):
            height = min(TILE_WEIGHTS, size - start)
            corner = get_pointer(first) + (f * size + start)
            if is_to_last:
                copy_transposed(corner, size, height, width, get_pointer(tile), TILE_FILTERS)
            for i in range(height):
                weight = start + i
                row = get_pointer(last) + ((weight % taps * channels + weight // taps) * filters + f)
                weight += TILE_WEIGHTS
                upcoming = get_pointer(last) + ((weight % taps * channels + weight // taps) * filters + f)
                staged = get_pointer(tile) + i * TILE_FILTERS
                source, target = (staged, row) if is_to_last else (row, staged)
                for j in range(0, width, lanes):
                    prefetch(upcoming + j)
                    store_vector(target + j, load_vector(source + j, width - j), width - j)
                for j in range(0, TILE_WEIGHTS if i < width else 0, lanes):
                    prefetch(corner + (i * size + TILE_WEIGHTS + j))
            if not is_to_last:
                copy_transposed(get_pointer(tile), TILE_FILTERS, width, height, corner, size)

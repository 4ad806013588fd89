"""Synthetic classification data for benchmarks."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Shape

SYNTHETIC_SHAPE, SYNTHETIC_CLASSES = (28, 28, 1), 10  # defaults for data.synthetic

CENTERS, POINTS = 3, 4  # random stream IDs, used in the seed (seed, stream, batch index)
CHUNK_BYTES = 4 << 20


def synthetic(rows: int, shape: Shape, classes: int, seed: int) -> Iterator[pa.RecordBatch]:
    """Generate classification data with one easily separable, unit-variance Gaussian cluster per class.

    Args:
        rows: Total number of rows.
        shape: Shape of one sample, with D = prod(shape) values.
        classes: Number of classes.
        seed: Random seed.

    Yields:
        Batches with the columns `features` (D float32 values) and `label` (int64 from 0 to classes - 1).
    """
    width = math.prod(shape)
    centers = np.random.default_rng((seed, CENTERS)).standard_normal((classes, width), np.float32)
    chunk = max(1, CHUNK_BYTES // (4 * width))
    for index, start in enumerate(range(0, rows, chunk)):
        n = min(chunk, rows - start)
        rng = np.random.default_rng((seed, POINTS, index))
        label = rng.integers(classes, size=n)
        x = rng.standard_normal((n, width), np.float32) + centers[label]
        lists = pa.ListArray.from_arrays(pa.array(np.arange(n + 1, dtype=np.int32) * width), pa.array(x.ravel()))
        yield pa.RecordBatch.from_arrays([lists, pa.array(label)], ["features", "label"])

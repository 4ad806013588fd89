"""Generate synthetic ad-click data with 26 categorical and 13 numeric features.

Columns c0..c25 are Zipf-distributed 64-bit ids (exponent 1.1), and `ids` is their total cardinality. n0..n12 are
numeric; some are counts and some have missing values. `click` is drawn with the probability in `chance`, which combines
per-feature effects and pairwise id interactions, so the AUC of `chance` is the best achievable. Each file holds a
million rows and depends only on `ids` and `seed`.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

__all__ = ["CATEGORIES", "NUMBERS", "Truth", "write"]

CATEGORIES, NUMBERS = 26, 13
FILE_ROWS, GROUP_ROWS = 1_000_000, 100_000
EXPONENT, PAIRS, FACTORS = 1.1, 8, 4
SCATTER = 0x9E3779B97F4A7C15  # odd, so that distinct indices map to distinct 62-bit ids


def sizes(ids: int) -> list[int]:
    """Return each column's cardinality, ranging from a handful to most of the ids."""
    shares = np.geomspace(1, 1e5, CATEGORIES)
    return [max(3, int(ids * share)) for share in shares / shares.sum()]


class Truth:
    """The ground-truth model that generates the clicks."""

    def __init__(self, ids: int, seed: int) -> None:
        rng = np.random.default_rng((seed, ids))
        self.sizes = sizes(ids)
        self.effects = [0.2 * rng.standard_normal(size) for size in self.sizes]
        self.factors = [0.4 * rng.standard_normal((size, FACTORS)) for size in self.sizes[: 2 * PAIRS]]
        self.slopes = 0.15 * rng.standard_normal(NUMBERS)

    def group(self, rng: np.random.Generator, rows: int) -> pa.Table:
        """Generate a batch of new rows."""
        places = [_zipf(rng, size, rows) for size in self.sizes]
        z = rng.standard_normal((rows, NUMBERS))
        odds = z @ self.slopes - 1.5 + sum(effect[at] for effect, at in zip(self.effects, places, strict=True))
        for i in range(PAIRS):
            first, second = (self.factors[j][places[j]] for j in (i, i + PAIRS))
            odds += (first * second).sum(axis=1)
        chance = 1 / (1 + np.exp(-odds))
        columns = {"click": (rng.random(rows) < chance).astype(np.int8), "chance": chance.astype(np.float32)}
        for i in range(NUMBERS):  # counts in every other column, a tenth missing in every third
            values = np.floor(np.exp(z[:, i] + 1)) if i % 2 else z[:, i]
            columns[f"n{i}"] = pa.array(values.astype(np.float32), mask=rng.random(rows) < 0.1 * (i % 3 == 0))
        for i, at in enumerate(places):
            columns[f"c{i}"] = ((at.astype(np.uint64) + np.uint64(1)) * np.uint64(SCATTER) >> np.uint64(2)).astype("i8")
        return pa.table(columns)


def write(folder: Path, rows: int, ids: int, seed: int) -> None:
    """Write the files, a million rows each, a hundred thousand at a time."""
    folder.mkdir(parents=True, exist_ok=True)
    truth = Truth(ids, seed)
    for start in range(0, rows, FILE_ROWS):
        rng, writer = np.random.default_rng((seed, ids, start)), None
        for at in range(start, min(start + FILE_ROWS, rows), GROUP_ROWS):
            table = truth.group(rng, min(GROUP_ROWS, rows - at))
            writer = writer or pq.ParquetWriter(folder / f"part-{start // FILE_ROWS:05}.parquet", table.schema)
            writer.write_table(table)
        if writer is not None:
            writer.close()


def _zipf(rng: np.random.Generator, size: int, rows: int) -> np.ndarray:
    """Draw i in 0..size-1 with probability roughly proportional to (i + 1)^-EXPONENT, by inverse CDF."""
    power = 1 - EXPONENT
    u = rng.random(rows)
    return np.minimum((((size + 1) ** power - 1) * u + 1) ** (1 / power) - 1, size - 1).astype(np.int64)

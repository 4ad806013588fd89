"""The seeded orders and splits. The published figures depend on each data set's generator and seed."""

from __future__ import annotations

import numpy as np
import pandas as pd


def draw_mask(count: int, share: float) -> np.ndarray:
    """Select each of `count` items with the probability `share`."""
    return np.random.default_rng(0).random(count) < share


def permute(rows: pd.DataFrame, seed: int) -> pd.DataFrame:
    """Reorder rows with NumPy's default generator."""
    return rows.iloc[np.random.default_rng(seed).permutation(len(rows))]


def shuffle(rows: pd.DataFrame) -> pd.DataFrame:
    """Reorder rows with the generator of pandas."""
    return rows.sample(frac=1, random_state=0)


def split_quarter(rows: pd.DataFrame) -> pd.DataFrame:
    """Shuffle rows, and mark every fourth as a test row."""
    return shuffle(rows).assign(_test=np.arange(len(rows)) % 4 == 0)

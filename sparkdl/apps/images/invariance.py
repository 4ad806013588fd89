"""The choice of the augmentations that keep the label, from a sample of the training images.

An augmentation keeps the label if it leaves each class's distribution about the same. The test compares the class
means of coarse colors and edge directions before and after the change. A mirrored cat moves no mean, but a mirrored
digit or arrow does. A detail at a random position moves no mean either, so flips are also tested on counts of
small patterns. Without enough rows for a clear result, the augmentation is not used.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from sparkdl._base.typing import Array
from sparkdl.columns.vision.augment import Augmentation
from sparkdl.data import DataInfo, Flip, RandomCrop

MIN_SIDE = 16
SHIFT_SHARE = 1 / 16  # of the shorter side
GRID = 6  # cells per side, over which the features are averaged
TARGET_BINS = 8  # which stand for the classes of a regression
MAX_FLAT_SHARE = 0.5  # of neighboring pixels that are equal in a photo; drawings and scans have more
MIN_PAIRS = 500
# Limits on how far the class means move, relative to their variance. 1 means that nothing of a class remains.
MAX_FLIP_CHANGE = 0.15
MAX_SHIFT_CHANGE = 0.6
MAX_DETAIL_CHANGE = 1.0  # the same for a class's counts of small patterns, relative to their variance within an image
PATTERN_CONTRAST = 0.05  # in standard deviations of the pixels, by which a light pixel exceeds its window's mean
MIN_PATTERN_STD = 0.1
CLASS_TOLERANCE = 2.0  # a single class may move this much further
CLASS_ERRORS = 4.0  # standard errors that establish such a move


class _Estimate(NamedTuple):
    """The squared norm of a mean, with its standard error and the number of pairs of rows that it rests on."""

    value: float
    error: float
    pairs: int


def choose_augmentations(x: Array, y: Array, info: DataInfo) -> tuple[Augmentation, ...]:
    """Choose among flips and shifts, for images x (N, H, W, C), possibly reduced in size, and their targets y."""
    side = min(info.shape[:2])
    if side < MIN_SIDE or y.size != len(y) or not np.isfinite(x).all():
        return ()
    groups = _group_rows(y.ravel(), has_classes=bool(info.classes))
    if sum(math.comb(len(rows), 2) for rows in groups) < MIN_PAIRS:
        return ()
    x = x.astype(np.float32)
    features = _extract_features(x)
    chosen: list[Augmentation] = []
    is_photo = np.mean(x[:, :, 1:] == x[:, :, :-1]) < MAX_FLAT_SHARE
    may_flip = is_photo and not _has_mirrored_details(x, groups)
    if may_flip and _keeps_classes(features, _extract_features(x[:, :, ::-1]), groups, MAX_FLIP_CHANGE):
        chosen.append(Flip())
    if info.classes:  # a continuous target may be a position
        step = round(SHIFT_SHARE * min(x.shape[1:3]))
        shifted = _extract_features(RandomCrop(step, "reflect")(x, np.zeros((len(x), 2))))
        shifted += features.mean(axis=0) - shifted.mean(axis=0)  # all centered objects move alike
        if _keeps_classes(features, shifted, groups, MAX_SHIFT_CHANGE):
            chosen.append(RandomCrop(round(SHIFT_SHARE * side), "reflect"))
    return tuple(chosen)


def _group_rows(y: Array, has_classes: bool) -> list[Array]:
    """Return the row indices of each class that has at least two rows."""
    if not has_classes:
        y = np.searchsorted(np.quantile(y, np.arange(1, TARGET_BINS) / TARGET_BINS), y)
    groups = (np.flatnonzero(y == value) for value in np.unique(y))
    return [rows for rows in groups if len(rows) > 1]


def _extract_features(x: Array) -> Array:
    """x (N, H, W, C) -> (N, D): the mean color of each cell, and the strength of its edges in four directions."""
    gray = x.mean(axis=3)
    falling = gray[:, 1:, 1:] - gray[:, :-1, :-1]
    rising = gray[:, 1:, :-1] - gray[:, :-1, 1:]
    slopes = falling, rising, (falling + rising) / math.sqrt(2), (falling - rising) / math.sqrt(2)
    edges = np.sqrt(_pool(np.abs(np.stack(slopes, axis=1))))
    strength = edges.mean(axis=1, keepdims=True)
    parts = [part.reshape(len(x), -1) for part in (_pool(np.moveaxis(x, 3, 1)), strength, edges - strength)]
    return np.concatenate([part / (math.sqrt(part.var(axis=0).sum()) or 1.0) for part in parts], axis=1)


def _pool(maps: Array) -> Array:
    """maps (N, K, H, W) -> their means in the cells of a symmetric grid, (N, K, GRID, GRID)."""
    rows, columns = (
        np.eye(size).repeat(GRID, axis=0).reshape(GRID, size, size).mean(axis=1) for size in maps.shape[2:]
    )
    pooled: Array = rows @ maps @ columns.T
    return pooled


def _count_patterns(x: Array) -> Array:
    """x (N, H, W, C) -> (N, 512): how often each pattern of light and dark pixels fills a 3 x 3 window."""
    windows = sliding_window_view(x.mean(axis=3), (3, 3), axis=(1, 2))
    is_light = windows > windows.mean(axis=(3, 4), keepdims=True) + PATTERN_CONTRAST * x.std()
    codes = is_light.reshape(len(x), -1, 9) @ (1 << np.arange(9, dtype=np.int16))
    return np.array([np.bincount(row, minlength=512) for row in codes])


def _has_mirrored_details(x: Array, groups: list[Array]) -> bool:
    """Test whether some class shows small patterns more often than their mirror images, unlike the other classes."""
    excess = np.sqrt(_count_patterns(x)) - np.sqrt(_count_patterns(x[:, :, ::-1]))
    excess = (excess - excess.mean(axis=0)) / np.maximum(excess.std(axis=0), MIN_PATTERN_STD)
    estimates = [_estimate_squared_mean(excess[rows]) for rows in groups]
    return any(each.value - CLASS_ERRORS * each.error > MAX_DETAIL_CHANGE for each in estimates)


def _keeps_classes(before: Array, after: Array, groups: list[Array], limit: float) -> bool:
    """Test whether an augmentation shifts the class means by less than `limit` times the between-class variance."""
    centered = before - before.mean(axis=0)
    spread = _combine([_estimate_squared_mean(centered[rows]) for rows in groups])
    moves = [_estimate_squared_mean((after[rows] - before[rows]) / math.sqrt(2)) for rows in groups]
    move = _combine(moves)
    allowed = limit * (spread.value - 2 * spread.error)
    if any(each.value - CLASS_ERRORS * each.error > CLASS_TOLERANCE * allowed for each in moves):
        return False
    return max(move.value, 0.0) + move.error < allowed


def _estimate_squared_mean(vectors: Array) -> _Estimate:
    """Estimate without bias, as the mean product of two different rows of `vectors` (N, D)."""
    products = (vectors @ vectors.T)[np.triu_indices(len(vectors), 1)]
    return _Estimate(float(products.mean()), math.sqrt(np.square(products).sum()) / len(products), len(products))


def _combine(estimates: list[_Estimate]) -> _Estimate:
    """Average the classes' estimates, with weights in proportion to their rows."""
    values, errors, pairs = np.array(estimates).T
    weights = np.sqrt(pairs) / np.sqrt(pairs).sum()
    return _Estimate(float(weights @ values), float(np.linalg.norm(weights * errors)), int(pairs.sum()))

"""Choosing the columns and combinations whose target statistics a new model reads."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base import limits
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.apps.tabular._statistic_groups import (
    FEW_ROWS,
    MIN_TOTAL_GAIN,
    choose_groups,
)
from sparkdl.backends.base import Backend, Shards
from sparkdl.columns.encoder import TableEncoder, measure_vocabularies
from sparkdl.columns.target_statistics import Targets, TargetStatistics
from sparkdl.columns.time_keys import TimeKey, list_time_keys
from sparkdl.columns.vocabulary import Vocabulary
from sparkdl.data import Category, DataInfo, Time
from sparkdl.data.stats.cell_sums import FOLD_BITS, CellSums, find_runs
from sparkdl.data.stats.quantiles import hide_rare_numbers
from sparkdl.fitting.defaults.columns import is_large_table
from sparkdl.fitting.shards.label_sums import Baseline, sum_labels
from sparkdl.fitting.shards.sample import read_weighted_rows
from sparkdl.fitting.shards.target_statistics import MAX_KEYS, get_value_counts

MANY_VALUES = 100
MAX_VALUE_BYTES = 64  # mean length of a column's strings
MAX_PAIRED_COLUMNS = 8
MAX_INPUTS = 128
MAX_CLASSES = 7  # the most frequent ones
MIN_SHARE = 0.1  # of the rows, which must gain from a column or a pair
PROBED_VALUES = 2000  # of a column
SAMPLE_ROWS = 20_000
SAMPLE_VALUES = 1 << 21
MAX_BASELINE_INPUTS = 256
CLIPPED_SHARE = 0.002  # of the numeric labels, on each side
MIN_CLASS_VARIANCE = 0.01


def choose_statistics(encoder: TableEncoder, shards: Shards, backend: Backend) -> TargetStatistics | None:
    """Fit the statistics of a new model, or return None if they would not help."""
    info = shards.info
    if is_large_table(info):
        chosen = _fit_predictive_groups(encoder, shards, backend)
        if chosen is not None or not info.spec.target_statistics:
            return chosen
    names = _choose_columns(info, encoder, MANY_VALUES + 1)
    return _fit_identifiers(names, shards, backend) if names else None


def _choose_columns(info: DataInfo, encoder: TableEncoder, fewest_values: int) -> list[str]:
    """List the categorical columns that may get statistics, those with the most values first."""
    plain = _list_plain_categories(encoder)
    counts = {name: table for name, table in get_value_counts(info).items() if name in plain}
    counts = {name: table for name, table in counts.items() if len(table) >= fewest_values and _is_short(table)}
    rows = {name: table["count"].to_numpy() for name, table in counts.items()}
    repeated = [
        name for name, n in rows.items() if n[n >= _count_fewest_rows(info)].sum() >= MIN_SHARE * info.train_rows
    ]
    names = sorted(repeated, key=lambda name: -len(rows[name]))
    embedded = sum(measure_vocabularies(encoder.features).values())
    totals = itertools.accumulate(counts[name]["value"][:MAX_KEYS].nbytes for name in names)
    return [name for name, total in zip(names, totals, strict=True) if embedded + total <= limits.MAX_VOCABULARY_BYTES]


def _count_fewest_rows(info: DataInfo) -> int:
    """Return the minimum row count of a value with target statistics. It is at least 2, as a row excludes itself."""
    return max(2, info.spec.min_stored_rows)


def _list_plain_categories(encoder: TableEncoder) -> list[str]:
    """List the inputs that hold one category, whose vocabulary the user has not limited. Dates do not recur."""
    kinds = encoder.column_kinds
    return [
        column.name
        for column in encoder.columns
        if isinstance(column.kind, Category)
        and (column.origin or replace(column.kind, dim=0, amounts="") in (Category(), Category(min_count=1)))
        and not isinstance(kinds.get(column.origin), Time)
    ]


def _is_short(counts: pa.Table) -> bool:
    values = counts["value"]
    return not pa.types.is_string(values.type) or float(pc.mean(pc.binary_length(values)).as_py()) <= MAX_VALUE_BYTES


def _fit_predictive_groups(encoder: TableEncoder, shards: Shards, backend: Backend) -> TargetStatistics | None:
    """Fit the statistics of those categories, times and combinations that predict the label of a large table."""
    info = shards.info
    has_periods = info.spec.period_statistics is not False and info.spec.valid_time is None
    times = tuple(key for feature in encoder.features for key in list_time_keys(feature, info.train_rows, has_periods))
    vocabularies = _fit_vocabularies(info, _choose_columns(info, encoder, 2))
    if not vocabularies and not times:
        return None
    targets = _choose_targets(info, *_read_sample(shards, backend)[1:])
    empty = CellSums.create_empty(len(targets.scales))
    keys = TargetStatistics(vocabularies, (), targets, empty, times, info.spec.min_stored_rows)
    groups = choose_groups(keys, _list_numeric_inputs(info), shards, backend)
    if not groups:
        return None
    statistics = _remove_unused_keys(replace(keys, groups=groups))
    return statistics.with_totals(sum_labels(statistics, shards, backend))


def _remove_unused_keys(statistics: TargetStatistics) -> TargetStatistics:
    used = sorted({0, *itertools.chain(*statistics.groups)})
    keys: list[str | TimeKey] = [*statistics.vocabularies, *statistics.times]
    kept = [keys[i - 1] for i in used[1:]]
    vocabularies = {key: statistics.vocabularies[key] for key in kept if isinstance(key, str)}
    times = tuple(key for key in kept if isinstance(key, TimeKey))
    groups = tuple(tuple(map(used.index, group)) for group in statistics.groups)
    return replace(statistics, vocabularies=vocabularies, times=times, groups=groups)


def _fit_vocabularies(info: DataInfo, names: list[str]) -> dict[str, Vocabulary]:
    counts = get_value_counts(info)
    return {name: Vocabulary.fit(counts[name], info.spec.min_stored_rows, MAX_KEYS) for name in names}


def _read_sample(shards: Shards, backend: Backend) -> tuple[Array, Array, Array]:
    """Return the inputs, labels and weights of the sampled training rows that have a weight."""
    x, y, w = read_weighted_rows(shards, backend, min(SAMPLE_ROWS, 1 + SAMPLE_VALUES // shards.info.shape[0]))
    is_sampled = w > 0 if w.any() else w == 0
    return x[is_sampled], y[is_sampled], w[is_sampled]


def _fit_identifiers(names: list[str], shards: Shards, backend: Backend) -> TargetStatistics | None:
    """Fit the statistics of all columns with many values and of their pairs, if their rare values predict the label."""
    info = shards.info
    counts = get_value_counts(info)
    is_forced = bool(info.spec.target_statistics)
    rare = {name: _select_rare_values(counts[name], _count_fewest_rows(info)) for name in names}
    rare = {name: table for name, table in rare.items() if _count_rows(table) >= MIN_SHARE * info.train_rows}
    if not rare and not is_forced:
        return None
    x, y, w = _read_sample(shards, backend)
    targets = _choose_targets(info, y, w)
    if not is_forced:
        # Numeric columns may describe the values already, as past sales do. Means would then only add later labels.
        baseline = _fit_baseline(info, x, targets.encode(y))
        if _measure_best_gain(rare, targets, baseline, shards, backend) < MIN_TOTAL_GAIN:
            return None
    return _count_groups(names, targets, shards, backend)


def _select_rare_values(counts: pa.Table, fewest_rows: int) -> pa.Table:
    rows = counts["count"].to_numpy()
    return counts.filter((rows >= fewest_rows) & (rows < FEW_ROWS))


def _count_rows(counts: pa.Table) -> int:
    return int(counts["count"].to_numpy().sum())


def _measure_best_gain(
    rare: Mapping[str, pa.Table], targets: Targets, baseline: Baseline, shards: Shards, backend: Backend
) -> float:
    """Return the largest share of the labels' variance that a column's rare values explain beyond `baseline`."""
    vocabularies = {
        name: Vocabulary.fit(counts.take(np.arange(0, len(counts), math.ceil(len(counts) / PROBED_VALUES))))
        for name, counts in rare.items()
    }
    groups = tuple((i, 0) for i in range(1, len(rare) + 1))
    probe = TargetStatistics(vocabularies, groups, targets, CellSums.create_empty(len(targets.scales)))
    gains = probe.with_totals(sum_labels(probe, shards, backend, baseline)).measure_gains()
    return float(np.max(gains * [_count_rows(counts) for counts in rare.values()])) / shards.info.train_rows


def _count_groups(names: list[str], targets: Targets, shards: Shards, backend: Backend) -> TargetStatistics | None:
    """Count the columns and their pairs, and keep those for which enough rows find their values in another fold."""
    most = MAX_INPUTS // (1 + len(targets.scales))
    names = names[:most]
    positions = range(1, len(names) + 1)
    pairs = sorted(itertools.combinations(positions[:MAX_PAIRED_COLUMNS], 2), key=lambda pair: pair[::-1])
    groups = (*((i, 0) for i in positions), *pairs)[:most]
    vocabularies = _fit_vocabularies(shards.info, names)
    empty = CellSums.create_empty(len(targets.scales))
    statistics = TargetStatistics(vocabularies, groups, targets, empty, min_rows=shards.info.spec.min_stored_rows)
    totals = sum_labels(statistics, shards, backend)
    shared = _sum_shared_weights(totals.drop_rare(statistics.min_rows), len(groups))
    is_kept = shared >= MIN_SHARE * _estimate_total_weight(totals)
    if not len(totals.cells) or not is_kept.any():
        return None
    statistics = replace(statistics, groups=tuple(itertools.compress(groups, is_kept)))
    return statistics.with_totals(totals.select_groups(is_kept))


def _sum_shared_weights(totals: CellSums, groups: int) -> Array:
    """Return for each group the weight of the rows whose keys occur in more than one fold."""
    sizes = np.diff(find_runs(totals.cells >> FOLD_BITS), append=len(totals.cells))
    return np.bincount(totals.groups, totals.sums[:, 0] * np.repeat(sizes > 1, sizes), groups)


def _estimate_total_weight(totals: CellSums) -> float:
    return float(np.bincount(totals.groups, totals.sums[:, 0], 1).max())


def _choose_targets(info: DataInfo, y: Array, w: Array) -> Targets:
    """Choose the encoding of the labels from a sample."""
    least = info.spec.min_stored_rows
    unit = float(np.nan_to_num(np.median(hide_rare_numbers(w, least)))) or 1.0
    if info.class_counts is None:
        stored = np.nan_to_num(hide_rare_numbers(y.ravel(), least))
        low, high = np.quantile(stored, [CLIPPED_SHARE, 1 - CLIPPED_SHARE]).tolist()
        if low == high:  # the rare other values are all that there is to learn
            low, high = float(stored.min()), float(stored.max())
        return Targets((), (low, high), (float(y.clip(low, high).std()) or 1.0,), unit)
    shares = np.array(info.class_counts) / sum(info.class_counts)
    classes = np.argsort(-shares, kind="stable")[: 1 if len(shares) == 2 else MAX_CLASSES]
    scales = np.sqrt(np.maximum(shares * (1 - shares), MIN_CLASS_VARIANCE))[classes]
    return Targets(tuple(classes.tolist()), (), tuple(scales.tolist()), unit)


def _list_numeric_inputs(info: DataInfo) -> Array:
    assert isinstance(info.shape, Inputs)
    is_numeric = [not (part.size or part.sparse) for part in info.shape.parts for _ in range(part.width)]
    return np.flatnonzero(is_numeric)[:MAX_BASELINE_INPUTS]


def _fit_baseline(info: DataInfo, x: Array, targets: Array) -> Baseline:
    """Fit a linear model of the targets (N, C) on the numeric inputs of x (N, width)."""
    columns = _list_numeric_inputs(info)
    inputs = np.column_stack([x[:, columns], np.ones(len(x))]).astype(np.float64)
    coefficients = np.linalg.lstsq(inputs, targets, rcond=None)[0]
    return partial(_predict_linearly, columns, coefficients, targets.max(axis=0))


def _predict_linearly(columns: Array, coefficients: Array, highest: Array, x: Array) -> Array:
    return np.asarray((x[:, columns].astype(np.float64) @ coefficients[:-1] + coefficients[-1]).clip(0, highest))

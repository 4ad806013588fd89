"""The time after which rows validate, for `DataSpec.valid_time`.

The cutoff is a quantile of the distinct times with the lowest hashes, so it does not depend on the order of the rows.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.times import DAY, NO_TIME, PLACEHOLDERS, Time
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.data.shards.hashing import mix64
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings, trim_and_mask_missing

SAMPLED_TIMES = 10_000


def check_time_type(name: str, kind: pa.DataType) -> None:
    """Raise DataError unless a column of this type can order the rows."""
    is_time = pa.types.is_timestamp(kind) or pa.types.is_date(kind)
    if pa.types.is_boolean(kind) or not (is_time or is_text(kind) or is_number(kind)):
        raise DataError(
            f"data.valid_time must name a column of dates, timestamps or numbers; column {name!r} has type {kind}. "
            "Cast the column, or name another one."
        )


def read_times(spec: DataSpec, values: pa.Array, problems: InvalidRowCollector) -> Array:
    """Return the column `spec.valid_time` as ascending numbers (N,), with NaN for a missing time or a placeholder."""
    name = spec.valid_time or ""
    values = decode_arrow_encodings(values)
    if pa.types.is_null(values.type) or is_number(values.type):
        return np.asarray(values.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False))
    if pa.types.is_timestamp(values.type):  # an instant, whatever the zone in which it arrives
        values = values.cast(pa.timestamp(values.type.unit))
    declared = spec.columns.get(name)
    kind = declared if isinstance(declared, Time) else Time()
    times = kind.read(TableColumn(name, kind, "time"), values, spec.missing, problems)
    return np.where((times == NO_TIME) | (times >= PLACEHOLDERS), np.nan, times)


def find_gap_start(spec: DataSpec, cutoff: float, kind: pa.DataType) -> float:
    """Return the time after which the label of a row overlaps the validation rows. `kind` is the column's type."""
    return cutoff - (spec.valid_gap or 0) * (1 if is_number(get_logical_type(kind)) else DAY)


def list_counted_columns(spec: DataSpec) -> list[str]:
    """List the time, and the label if rows without a label are skipped, as the latest rows often are."""
    skips_rows = spec.handle_invalid == "skip" or spec.unlabelled is not None
    labels = get_label_kind(spec).list_row_labels(spec)[:1] if skips_rows else ()
    return [spec.valid_time or "", *labels]


def _find_labelled(spec: DataSpec, labels: pa.Array) -> Array:
    """Return a mask (N,) of the labels that are neither missing nor `spec.unlabelled`."""
    if is_text(labels.type):
        markers = spec.missing if spec.unlabelled is None else (*spec.missing, str(spec.unlabelled))
        labels = trim_and_mask_missing(labels, markers)
    is_known = ~labels.is_null(nan_is_null=True).to_numpy(zero_copy_only=False)
    if spec.unlabelled is not None and is_number(labels.type):
        is_known &= labels.to_numpy(zero_copy_only=False) != spec.unlabelled
    return np.asarray(is_known)


def count_times(spec: DataSpec, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the hash, the value and the rows of the sampled times in batches of `list_counted_columns`."""
    table = pa.table(
        {"hash": pa.array([], pa.int64()), "time": pa.array([], pa.float64()), "rows": pa.array([], pa.int64())}
    )
    for batch in batches:
        times = read_times(spec, batch.column(0), InvalidRowCollector(batch.num_rows))
        if batch.num_columns > 1:
            times = times[_find_labelled(spec, decode_arrow_encodings(batch.column(1)))]
        times, rows = np.unique(times[np.isfinite(times)] + 0.0, return_counts=True)
        hashes = mix64(times.view(np.uint64).copy()).view(np.int64)
        found = pa.concat_tables([table, pa.table([hashes, times, rows.astype(np.int64)], schema=table.schema)])
        summed = found.group_by(["hash", "time"]).aggregate([("rows", "sum")]).select(["hash", "time", "rows_sum"])
        table = summed.rename_columns(table.column_names).sort_by("hash").slice(0, SAMPLED_TIMES)
    yield from table.to_batches()


def choose_cutoff(spec: DataSpec, counts: Iterable[tuple[float, int]], kind: pa.DataType) -> float:
    """Return the time with about `spec.valid_fraction` of the rows after it, from pairs of a time and its rows."""
    ordered = np.array(sorted(counts), np.float64).reshape(-1, 2)
    if len(ordered) < 2:
        raise DataError(
            f"data.valid_time needs at least two different times; column {spec.valid_time!r} has {len(ordered)} that "
            "can be read. Convert it to dates, timestamps, ISO 8601 strings or numbers, or remove data.valid_time."
        )
    cutoff = find_cutoff(ordered[:, 0], ordered[:, 1], spec.resolved_valid_fraction)
    if find_gap_start(spec, cutoff, kind) < ordered[0, 0]:
        raise DataError(
            f"data.valid_gap must leave rows to train on; {spec.valid_gap:g} covers all times of {spec.valid_time!r} "
            "before the validation rows. Shorten the gap, or add earlier rows."
        )
    return cutoff


def find_cutoff(times: Array, rows: Array, share: float) -> float:
    """Return the time with about a share of the rows after it, from M > 1 ascending times and their rows (M,)."""
    later_shares = 1 - np.cumsum(rows[:-1]) / rows.sum()
    return float(times[np.argmin(np.abs(later_shares - share))])

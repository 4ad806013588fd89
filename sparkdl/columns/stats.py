"""Mergeable statistics of tabular training rows, from which the encoder is fitted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import join_histories
from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import ColumnStats, EncodedCategories, TableColumn
from sparkdl.columns.kinds.pretrained import PretrainedKind
from sparkdl.columns.text.lengths import RowLengths, count_tokens
from sparkdl.columns.text.values import HASH, SIZE, TRUNCATED, split_row_bytes_by_column
from sparkdl.columns.vocabulary import ValueCounts
from sparkdl.data.shards.hashing import mix64
from sparkdl.data.stats.moments import Moments
from sparkdl.data.stats.quantiles import RowSample


class TableStats:
    """Per-column statistics of tabular training rows.

    Attributes:
        rows: Number of training rows with positive weight.
        moments: Moments of the numeric columns.
        times: Row sample of each time column, in microseconds, and a sample of the events of each history column.
        sample: Row sample of the numeric columns, for quantiles.
        weights: The sample weights of the rows in `sample`, if the statistics are weighted.
        steps: Moments of each sequence column, of each frozen encoder's outputs, and of the lengths of histories.
        counts: Number of rows with each value of each categorical column.
        codes: Corrections to `counts` by hash code, for duplicate rows that moved between training and validation.
        missing: Number of missing values in each column.
        truncated: Number of values in each variable-length column that were too long.
        tokens: Number of rows with each token count, if a transformer in the network reads a column.
        bytes: Stored size of the rows' features.
    """

    def __init__(self, numbers: int = 0) -> None:
        self.rows = 0
        self.moments, self.sample = Moments(numbers), RowSample(numbers)
        self.weights = RowSample(1, rows=self.sample.rows)
        self.steps: dict[str, Moments] = {}
        self.times: dict[str, RowSample] = {}
        self.counts: dict[str, ValueCounts] = {}
        self.codes: dict[str, ValueCounts] = {}
        self.missing = Counter[str]()
        self.truncated = Counter[str]()
        self.tokens = Counter[int]()
        self.bytes = 0

    @classmethod
    def create_empty(cls, columns: Sequence[TableColumn]) -> TableStats:
        """Create empty statistics for the given columns."""
        return cls(sum(column.kind.statistic == "joint" for column in columns))

    def add(
        self,
        columns: Sequence[TableColumn],
        x: Array,
        categories: Mapping[str, EncodedCategories] | None,
        h: Array | None,
        sign: int = 1,
        *,
        w: Array | None = None,
    ) -> None:
        """Update the column statistics with a batch of rows, or subtract the rows if `sign` is -1.

        x (N,) is a structured array of the rows, and w (N,) weights their numbers. `categories` holds the original
        category values. If `categories` is None, the hashes of those values are counted instead. With priorities h
        (N,), the rows are also sampled.
        """
        self.rows += sign * len(x)
        self.bytes += sign * x.nbytes
        if any(column.kind.token_bytes for column in columns):
            (self.tokens.update if sign > 0 else self.tokens.subtract)(count_tokens(columns, x).tolist())
        self.moments.add(_stack_numbers(columns, x), w, sign)
        if h is not None and sign > 0:
            self.add_to_samples(columns, x, h, w)
        for i, column in enumerate(columns):
            kind = column.kind
            stored = x[f"f{i}"]
            is_missing = kind.find_missing(stored)
            if kind.has_vocabulary:
                coded = _dictionary_encode_hashes(stored) if categories is None else categories[column.name]
                counts = self.codes if categories is None else self.counts
                counts.setdefault(column.name, ValueCounts()).add(coded.values, sign * coded.count_rows())
            if kind.statistic == "moments":
                self.steps.setdefault(column.name, Moments(1)).add(stored.reshape(-1, 1), sign=sign)
            if column.is_variable_length:
                self.truncated[column.name] += sign * int(stored[:, TRUNCATED].sum())
                self.bytes += sign * int(stored[:, SIZE].sum())
            empty = is_missing.all(axis=1) if is_missing.ndim > 1 else is_missing
            self.missing[column.name] += sign * int(np.count_nonzero(empty))

    def add_to_samples(self, columns: Sequence[TableColumn], x: Array, priorities: Array, w: Array | None) -> None:
        """Offer the rows of a structured array x (N,) to the samples of the numbers and the times."""
        self.sample.add(priorities, _stack_numbers(columns, x))
        if w is not None:
            self.weights.add(priorities, w[:, None])
        for i, column in enumerate(columns):
            if column.kind.statistic == "sample":
                kept = ~column.kind.find_missing(x[f"f{i}"])
                self.times.setdefault(column.name, RowSample(1)).add(priorities[kept], x[f"f{i}"][kept, None] * 1.0)

    def update_embedding_moments(self, columns: Sequence[TableColumn], x: Array, payloads: Array) -> None:
        """Update the running means and variances of the embeddings from frozen pretrained encoders.

        For a column of events, update the moments of the history lengths and the random sample of events.
        `payloads` holds each row's embeddings and histories as concatenated bytes, and the structured array `x` holds
        their sizes.
        """
        for i, vectors in split_row_bytes_by_column(columns, x, payloads).items():
            if isinstance(kind := columns[i].kind, PretrainedKind) and kind.is_frozen:
                matrix = np.frombuffer(b"".join(vectors), np.float32).reshape(-1, kind.get_encoder().dim)
                self.steps.setdefault(columns[i].name, Moments(matrix.shape[1])).add(matrix)
            elif kind.stored_width:
                events, lengths = join_histories(vectors, kind.stored_width)
                self.steps.setdefault(columns[i].name, Moments(1)).add(lengths[:, None].astype(np.float64))
                # An event's priority follows from its history and its position there, and not from the batch.
                seeds = (x[f"f{i}"][:, HASH] - lengths.cumsum().astype(np.uint64)).repeat(lengths)
                priorities = mix64(seeds + np.arange(len(events), dtype=np.uint64))
                self.times.setdefault(columns[i].name, RowSample(kind.stored_width)).add(priorities, events)

    def get_value_counts(self, name: str) -> pa.Table:
        """Return the (value, count) table of a categorical column, most frequent first."""
        return self.counts[name].to_sorted_table(self.codes.get(name))

    def summarize_lengths(self) -> RowLengths | None:
        """Return the token counts and the mean stored size of the rows, or None if the rows have no tokens."""
        counted = dict(+self.tokens)
        return RowLengths(counted, self.bytes / self.rows) if any(counted) else None

    def _split_by_column(self, columns: Sequence[TableColumn]) -> Iterator[ColumnStats]:
        """Yield the statistics of each column."""
        joint = zip(*(v[:, None] for v in self.moments.mean_std()), self.sample.feature_matrix.T, strict=True)
        for column in columns:
            weights = None
            if column.kind.statistic == "joint":
                mean, std, sample = next(joint)
                weights = self.weights.feature_matrix[:, 0] if len(self.weights.row_hashes) else None
            else:
                mean, std = self.steps.get(column.name, Moments(0)).mean_std()
                sample = self.times.get(column.name, RowSample(1)).feature_matrix.reshape(-1)
            counts = self.get_value_counts(column.name) if column.kind.has_vocabulary else None
            yield ColumnStats(mean, std, sample, counts, self.truncated[column.name], weights=weights)

    def merge(self, other: TableStats) -> None:
        """Add the statistics of `other`, in place."""
        self.rows += other.rows
        self.bytes += other.bytes
        self.tokens.update(other.tokens)
        self.truncated.update(other.truncated)
        self.moments.merge(other.moments)
        self.sample.merge(other.sample)
        self.weights.merge(other.weights)
        for name, moments in other.steps.items():
            self.steps.setdefault(name, Moments(moments.columns)).merge(moments)
        for name, sample in other.times.items():
            self.times.setdefault(name, RowSample(sample.feature_matrix.shape[1])).merge(sample)
        for mine, theirs in ((self.counts, other.counts), (self.codes, other.codes)):
            for name, counts in theirs.items():
                mine.setdefault(name, ValueCounts()).merge(counts)
        self.missing.update(other.missing)

    def to_json(self) -> dict[str, Any]:
        """Return the column statistics as a JSON-serializable dict, to send to the driver."""
        return {
            "rows": self.rows,
            "moments": self.moments.to_json(),
            "sample": self.sample.to_json(),
            "weights": self.weights.to_json(),
            "steps": {name: moments.to_json() for name, moments in self.steps.items()},
            "times": {name: sample.to_json() for name, sample in self.times.items()},
            "counts": {name: counts.to_json() for name, counts in self.counts.items()},
            "codes": {name: counts.to_json() for name, counts in self.codes.items()},
            "missing": self.missing,
            "truncated": self.truncated,
            "tokens": list(self.tokens.items()),
            "bytes": self.bytes,
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TableStats:
        """Rebuild the statistics from the output of `to_json`."""
        new = cls()
        new.truncated = Counter(data["truncated"])
        new.tokens = Counter(dict(data.get("tokens", ())))
        new.bytes = data.get("bytes", 0)
        new.rows, new.missing = data["rows"], Counter(data["missing"])
        new.moments, new.sample = Moments.from_json(data["moments"]), RowSample.from_json(data["sample"])
        new.weights = RowSample.from_json(data["weights"])
        new.steps = {name: Moments.from_json(moments) for name, moments in data["steps"].items()}
        new.times = {name: RowSample.from_json(sample) for name, sample in data["times"].items()}
        new.counts, new.codes = (
            {name: ValueCounts.from_json(counts) for name, counts in data[key].items()} for key in ("counts", "codes")
        )
        return new


def _stack_numbers(columns: Sequence[TableColumn], x: Array) -> Array:
    numbers = [x[f"f{i}"] for i, column in enumerate(columns) if column.kind.statistic == "joint"]
    return np.stack(numbers, axis=1) if numbers else np.empty((len(x), 0))


def _dictionary_encode_hashes(category_hashes: Array) -> EncodedCategories:
    """Split an array of hashed category values into its distinct hashes and an index per value (-1 if missing)."""
    codes, which = np.unique(category_hashes, return_inverse=True)
    has_missing = int(len(codes) > 0 and codes[0] == 0)
    indices = which.reshape(category_hashes.shape) - has_missing
    return EncodedCategories(pa.array(codes[has_missing:].view(np.int64)), indices)

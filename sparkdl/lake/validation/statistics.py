"""What one pass over new rows learns of them, and what a version keeps of that for the nights to come."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from py4j.protocol import Py4JError
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from sparkdl.data import Category, DataSpec
from sparkdl.data.spark.columns import named_column
from sparkdl.data.spark.errors import spooling_error
from sparkdl.data.spark.materialize import freeze_modules
from sparkdl.data.stats.quantiles import Sample
from sparkdl.data.tabular.vocabulary import Counts
from sparkdl.lake.sources.columns import row_hash
from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram, NumberBuckets, edges_of

__all__ = ["Kinds", "Observed", "Statistics", "kinds_of", "merged", "observe"]

RECENT = 30  # partitions whose rows are remembered, and nights whose drift is
MANY = 32  # tasks whose notes are merged by others before the driver gets them
PLACE, HASH = 0, 1  # columns before the others, of a batch that is observed


class Kinds(NamedTuple):
    """Columns by what is learnt of them; of `others`, such as lists, only whether they are missing."""

    numbers: tuple[str, ...]
    categories: tuple[str, ...]
    others: tuple[str, ...]


class Observed:
    """Rows by partition, missing values and extremes by column, counts of categories, and a sample of the numbers.

    NaN and infinities count as missing.

    The sample is exact for some ten thousand rows, see `data.quantiles`. It is drawn by the rows' hashes, so equal rows
    are in it together: that tells how many are copies.
    """

    def __init__(self, kinds: Kinds) -> None:
        self.kinds = kinds
        self.rows, self.missing = Counter[str](), Counter[str]()
        self.sample = Sample(len(kinds.numbers))
        self.low, self.high = (np.full(len(kinds.numbers), np.nan) for _ in range(2))
        self.counts = {name: Counts() for name in kinds.categories}

    def add(self, batch: pa.RecordBatch) -> None:
        """Add rows: the partition's value, the row's hash, numbers, categories as text, and of the others if null."""
        values = batch.columns
        numbers, categories = values[2:][: len(self.kinds.numbers)], values[2 + len(self.kinds.numbers) :]
        for value, count in zip(*(part.to_pylist() for part in values[PLACE].value_counts().flatten()), strict=True):
            self.rows[str(value)] += count
        x = np.empty((batch.num_rows, len(numbers)))
        for j, (name, given) in enumerate(zip(self.kinds.numbers, numbers, strict=True)):
            x[:, j] = given.to_numpy(zero_copy_only=False)  # nulls become NaN
            x[np.isinf(x[:, j]), j] = np.nan
            self.missing[name] += int(np.isnan(x[:, j]).sum())
        if len(x):
            self.low, self.high = np.fmin(self.low, np.fmin.reduce(x)), np.fmax(self.high, np.fmax.reduce(x))
        self.sample.add(values[HASH].to_numpy().view(np.uint64), x)
        for name, given in zip((*self.kinds.categories, *self.kinds.others), categories, strict=True):
            if name in self.counts:
                self.missing[name] += given.null_count
                distinct = given.drop_null().value_counts().flatten()
                self.counts[name].add(distinct[0], distinct[1].to_numpy())
            else:
                self.missing[name] += pc.sum(given).as_py() or 0

    def merge(self, other: Observed) -> None:
        """Add the other's rows, in place."""
        self.rows += other.rows
        self.missing += other.missing
        self.sample.merge(other.sample)
        self.low, self.high = np.fmin(self.low, other.low), np.fmax(self.high, other.high)
        for name, counts in other.counts.items():
            self.counts[name].merge(counts)

    def to_json(self) -> str:
        """Plain values, on their way from a task to the driver."""
        return json.dumps(
            {
                "rows": self.rows,
                "missing": self.missing,
                "sample": self.sample.to_json(),
                "extremes": [self.low.tolist(), self.high.tolist()],
                "counts": {name: counts.to_json() for name, counts in self.counts.items()},
            }
        )

    @classmethod
    def from_json(cls, kinds: Kinds, text: str) -> Observed:
        """What `to_json` gave."""
        data, new = json.loads(text), cls(kinds)
        new.rows, new.missing = Counter(data["rows"]), Counter(data["missing"])
        new.sample = Sample.from_json(data["sample"])
        new.low, new.high = (np.array(values, np.float64) for values in data["extremes"])
        new.counts = {name: Counts.from_json(counts) for name, counts in data["counts"].items()}
        return new

    @property
    def copies(self) -> float:
        """The share of rows that are copies of others."""
        return 1.0 - len(np.unique(self.sample.h)) / max(1, len(self.sample.h))

    def outside(self, name: str, low: float, high: float) -> float:
        """The share of rows whose number lies outside these bounds: at least one row where an extreme does."""
        j, total = self.kinds.numbers.index(name), max(1, self.rows.total())
        x = self.sample.x[:, j]
        share = float(np.mean((x < low) | (x > high))) if len(x) else 0.0
        return max(share, 1 / total) if self.low[j] < low or self.high[j] > high else 0.0

    def distributions(self, before: Mapping[str, ColumnHistogram]) -> dict[str, ColumnHistogram]:
        """How each column's values are spread, over the buckets of an earlier distribution if there is one."""
        total, found = self.rows.total(), dict[str, ColumnHistogram]()
        for j, name in enumerate(self.kinds.numbers):
            x = self.sample.x[:, j]
            x, old, there = x[np.isfinite(x)], before.get(name), total - self.missing[name]
            edges = old.edges if isinstance(old, NumberBuckets) else edges_of(x)
            counts = np.bincount(np.searchsorted(edges, x), minlength=len(edges) + 1) * (there / max(1, len(x)))
            low, high = (None if np.isnan(v[j]) else float(v[j]) for v in (self.low, self.high))
            found[name] = NumberBuckets(edges, tuple(counts.round(1).tolist()), self.missing[name], low, high)
        for name, held in self.counts.items():
            table = held.table()
            values = dict(zip(table["value"].to_pylist(), table["count"].to_pylist(), strict=True))
            found[name] = CategoryCounts({}, self.missing[name], held.forgotten).plus(CategoryCounts(values, 0))
        for name in self.kinds.others:
            found[name] = NumberBuckets((), (float(total - self.missing[name]),), self.missing[name], None, None)
        return found


@dataclass(frozen=True)
class Statistics:
    """What a version knows of the rows that it and its ancestors were trained on.

    columns: how they are spread over all these rows; a partition that came again changed counts twice. partitions: rows
    of recent ones. drift: by column, the population stability indices of recent nights.
    """

    columns: Mapping[str, ColumnHistogram] = field(default_factory=dict)
    partitions: Mapping[str, int] = field(default_factory=dict)
    drift: Mapping[str, Sequence[float]] = field(default_factory=dict)

    def plus(
        self, columns: Mapping[str, ColumnHistogram], partitions: Mapping[str, int], drift: Mapping[str, float]
    ) -> Statistics:
        """These and later ones, whose numbers have the same buckets."""
        together = {name: _plus(self.columns.get(name), now) for name, now in columns.items()}
        recent = list((dict(self.partitions) | dict(partitions)).items())[-RECENT:]
        nights = {name: [*self.drift.get(name, ()), round(index, 4)][-RECENT:] for name, index in drift.items()}
        return Statistics({**self.columns, **together}, dict(recent), {**self.drift, **nights})

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        columns = {name: asdict(distribution) for name, distribution in self.columns.items()}
        return {"columns": columns, "partitions": dict(self.partitions), "drift": dict(self.drift)}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Statistics:
        """What `to_json` gave, or JSON made of it."""
        columns: dict[str, ColumnHistogram] = {}
        for name, d in data["columns"].items():
            if "edges" in d:
                columns[name] = NumberBuckets(**{**d, "edges": tuple(d["edges"]), "counts": tuple(d["counts"])})
            else:
                columns[name] = CategoryCounts(**d)
        return cls(columns, data["partitions"], data["drift"])


def kinds_of(df: DataFrame, spec: DataSpec, target: str) -> Kinds:
    """What is learnt of the features and the label. target: "classes" or "values", as the loss has it."""
    plain = dict(df.dtypes)
    found: dict[str, list[str]] = {"numbers": [], "categories": [], "others": []}
    for name in dict.fromkeys((*spec.features, *((spec.label,) if spec.label else ()))):
        kind, said = plain[name].partition("(")[0], spec.columns.get(name)
        scalar = kind in ("tinyint", "smallint", "int", "bigint", "float", "double", "decimal", "boolean", "string")
        named = type(said) is Category or (said is None and kind in ("string", "boolean"))
        if name == spec.label:
            named = target == "classes" or kind in ("string", "boolean")
        found["others" if not scalar else "categories" if named else "numbers"].append(name)
    return Kinds(*(tuple(names) for names in found.values()))


def observe(df: DataFrame, partition: str, kinds: Kinds, missing: Iterable[str]) -> Observed:
    """Read the rows once. missing: text that stands for no value. Errors: DataError where they cannot be read."""
    texts, empty = {name for name, kind in df.dtypes if kind == "string"}, list(missing)

    def given(name: str) -> Column:
        text = F.trim(named_column(name))
        return F.when(~text.isin(empty), text) if name in texts else named_column(name)

    columns = [
        named_column(partition).cast("string"),
        row_hash(df),
        *(given(name).try_cast("double") for name in kinds.numbers),
        *(given(name).cast("string") for name in kinds.categories),
        *(named_column(name).isNull() for name in kinds.others),
    ]
    sent = df.select(*(c.alias(f"c{i}") for i, c in enumerate(columns)))
    slots = df.sparkSession.sparkContext.defaultParallelism
    notes = sent.coalesce(slots).mapInArrow(partial(_observe, kinds), "note string")
    if slots > MANY:
        notes = notes.repartition(math.isqrt(slots)).mapInArrow(partial(_merge, kinds), "note string")
    try:
        found = notes.collect()
    except (Py4JError, PySparkException) as e:
        raise spooling_error(e) from e
    return merged(kinds, (row["note"] for row in found))


def merged(kinds: Kinds, notes: Iterable[str]) -> Observed:
    """What tasks have observed, together."""
    total = Observed(kinds)
    for note in notes:
        total.merge(Observed.from_json(kinds, note))
    return total


def _observe(kinds: Kinds, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    found = Observed(kinds)
    for batch in batches:
        found.add(batch)
    yield pa.RecordBatch.from_arrays([pa.array([found.to_json()])], ["note"])
    freeze_modules()


def _merge(kinds: Kinds, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    total = merged(kinds, (note for batch in batches for note in batch.column(0).to_pylist()))
    yield pa.RecordBatch.from_arrays([pa.array([total.to_json()])], ["note"])


def _plus(before: ColumnHistogram | None, now: ColumnHistogram) -> ColumnHistogram:
    """Both together; where the column has become another kind, what it is now."""
    if isinstance(before, NumberBuckets) and isinstance(now, NumberBuckets) and before.edges == now.edges:
        return before.plus(now)
    return before.plus(now) if isinstance(before, CategoryCounts) and isinstance(now, CategoryCounts) else now

"""What is learnt of a table's training rows in the one pass over them, and merged over tasks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.stats.moments import Moments
from sparkdl.data.stats.quantiles import Sample
from sparkdl.data.tabular.column_types import Category, Number, Time
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import TableColumn
from sparkdl.data.tabular.records import NO_TIME, Coded
from sparkdl.data.tabular.vocabulary import Counts

__all__ = ["TableStats"]


class TableStats:
    """Of J number columns moments and a sample, of each sequence the moments of its steps, of categories the counts.

    missing: rows without a value, by column; rows: training rows that weigh something. codes: further counts of
    categories, by the codes of values that `counts` names.
    """

    def __init__(self, numbers: int = 0) -> None:
        self.rows = 0
        self.moments, self.sample = Moments(numbers), Sample(numbers)
        self.steps: dict[str, Moments] = {}
        self.counts: dict[str, Counts] = {}
        self.codes: dict[str, Counts] = {}
        self.missing: dict[str, int] = {}

    @classmethod
    def of(cls, columns: Sequence[TableColumn]) -> TableStats:
        """Nothing yet, for these columns."""
        return cls(sum(isinstance(column.kind, Number) for column in columns))

    def add(
        self,
        columns: Sequence[TableColumn],
        x: Array,
        categories: Mapping[str, Coded] | None,
        h: Array,
        times: int = 1,
    ) -> None:
        """Add records x (N,) with their categories, if at hand, and their hashes h (N,); times: -1 takes them away."""
        self.rows += times * len(x)
        numbers = [x[f"f{i}"] for i, column in enumerate(columns) if isinstance(column.kind, Number)]
        table = np.stack(numbers, axis=1) if numbers else np.empty((len(x), 0))
        self.moments.add(table, times=times)
        if times > 0:
            self.sample.add(h, table)  # what is taken away has equals that stay
        for i, column in enumerate(columns):
            if isinstance(column.kind, Category):
                values, which = _by_code(x[f"f{i}"]) if categories is None else categories[column.name]
                gaps = which < 0
                if not column.kind.hash:
                    rows = np.bincount((which + 1).ravel(), minlength=len(values) + 1)[1:]
                    counts = self.codes if categories is None else self.counts
                    counts.setdefault(column.name, Counts()).add(values, times * rows)
            else:
                stored = x[f"f{i}"]
                gaps = stored == NO_TIME if isinstance(column.kind, Time) else np.isnan(stored)
            if isinstance(column.kind, Steps):
                self.steps.setdefault(column.name, Moments(1)).add(stored.reshape(-1, 1), times=times)
            empty = gaps.all(axis=1) if gaps.ndim > 1 else gaps
            self.missing[column.name] = self.missing.get(column.name, 0) + times * int(np.count_nonzero(empty))

    def values(self, name: str) -> pa.Table:
        """(value, count) of a column of categories, the most frequent first."""
        return self.counts[name].table(self.codes.get(name))

    def merge(self, other: TableStats) -> None:
        """Add the other's rows, in place."""
        self.rows += other.rows
        self.moments.merge(other.moments)
        self.sample.merge(other.sample)
        for name, moments in other.steps.items():
            self.steps.setdefault(name, Moments(1)).merge(moments)
        for mine, found in ((self.counts, other.counts), (self.codes, other.codes)):
            for name, counts in found.items():
                mine.setdefault(name, Counts()).merge(counts)
        for name, rows in other.missing.items():
            self.missing[name] = self.missing.get(name, 0) + rows

    def to_json(self) -> dict[str, Any]:
        """Plain values."""
        return {
            "rows": self.rows,
            "moments": self.moments.to_json(),
            "sample": self.sample.to_json(),
            "steps": {name: moments.to_json() for name, moments in self.steps.items()},
            "counts": {name: counts.to_json() for name, counts in self.counts.items()},
            "codes": {name: counts.to_json() for name, counts in self.codes.items()},
            "missing": self.missing,
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TableStats:
        """What `to_json` gave."""
        new = cls()
        new.rows, new.missing = data["rows"], dict(data["missing"])
        new.moments, new.sample = Moments.from_json(data["moments"]), Sample.from_json(data["sample"])
        new.steps = {name: Moments.from_json(moments) for name, moments in data["steps"].items()}
        new.counts, new.codes = (
            {name: Counts.from_json(counts) for name, counts in data[key].items()} for key in ("counts", "codes")
        )
        return new


def _by_code(stored: Array) -> Coded:
    """Categories as a record has them: their codes, as int64, in the place of values."""
    codes, which = np.unique(stored, return_inverse=True)
    none = int(len(codes) > 0 and codes[0] == 0)
    return Coded(pa.array(codes[none:].view(np.int64)), which.reshape(stored.shape) - none)

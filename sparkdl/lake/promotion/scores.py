"""Several models over the same labelled rows in one pass: sums of a metric, from which figures and intervals follow."""

from __future__ import annotations

import functools
import math
import pickle
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl._typing import Array
from sparkdl.api import TrainedModel
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.sources import backend_of
from sparkdl.backends.base import Remote
from sparkdl.backends.spark.errors import readable_errors
from sparkdl.data import DataSpec, LabelMap, resolve
from sparkdl.data.schema import check_columns
from sparkdl.data.shards.hashing import owner
from sparkdl.data.shards.pack import LabelledRows, labelled_rows
from sparkdl.data.spark.columns import Groups, bundled, named_column, restored
from sparkdl.data.spark.materialize import packing_of
from sparkdl.data.spark.session import parallelism
from sparkdl.errors import ConfigError
from sparkdl.train import Metric, MetricSet

__all__ = ["BUCKETS", "Scores", "check_comparable", "scores_of"]

BUCKETS = 100  # parts of the rows, by hash, that a bootstrap draws from
MOST_VALUES = 1000  # of a column that makes slices
PIECE_BYTES = 64 << 20  # of samples as a network takes them, out of batches of 10,000 rows
TABLE = "__table"  # column with the number of the table that a row is of
NEVER = -1e9  # what a model gives, before softmax, to a class that it does not know


class Scores(NamedTuple):
    """Sums of a `MetricSet` of `size` entries, for each of M models.

    buckets (M, BUCKETS, size): by the rows' hashes; rows of one `data.key` share a bucket. slices: (M, size) by column
    and value. unknown: rows that count nowhere, because no model knows their label.
    """

    buckets: Array
    slices: dict[tuple[str, str], Array]
    unknown: int = 0

    def plus(self, other: Scores) -> Scores:
        """The sums over the rows of both. Errors: ConfigError for a slice of too many values."""
        slices = dict(self.slices)
        for key, sums in other.slices.items():
            slices[key] = slices[key] + sums if key in slices else sums
        for name, values in Counter(name for name, _ in slices).items():
            if values > MOST_VALUES:
                raise ConfigError(f"evaluation.slices names {name!r}, which has {values:,} values. Name one of few.")
        return Scores(self.buckets + other.buckets, slices, self.unknown + other.unknown)


def scores_of(
    models: Sequence[TrainedModel], metric: Metric, tables: Sequence[Any], slices: Sequence[str] = ()
) -> tuple[list[Scores], Callable[[int, Array], float | None]]:
    """The sums over each table's labelled rows, and what makes a figure of them: (model, sums (size,)) -> the metric.

    tables: DataFrames, which one job reads, or pyarrow Tables. Label, weight and key are those of the first model. A
    class that a model does not know has probability 0 for it.

    Errors: ConfigError for a metric that does not fit the models; DataError.
    """
    judge = _Judge.of(models, metric, slices)
    if isinstance(tables[0], DataFrame):
        found = _on_spark(judge, tables)
    else:
        found = [judge.scores(table.combine_chunks().to_batches()) for table in tables]

    def figure(model: int, sums: Array) -> float | None:
        chosen = judge.chosen[model]
        return float(chosen.results(sums)[metric.name]) if chosen.tells(sums) else None

    return found, figure


def check_comparable(model: TrainedModel, label: str | None, metric: Metric | None) -> None:
    """Raise ConfigError where no model that learns this label could be held against this one by the metric."""
    if model.data.spec.label != label:
        raise ConfigError(
            f"the version in service predicts {model.data.spec.label!r}, and data.label is {label!r}. Give the new "
            "model a registry.name of its own."
        )
    if metric is not None:
        _Judge.of([model], metric, ())


@dataclass(frozen=True, eq=False)
class _Judge:
    """What a task must know."""

    models: tuple[Scorer, ...]
    chosen: tuple[MetricSet, ...]
    specs: tuple[DataSpec, ...]
    labels: LabelMap | None
    slices: tuple[str, ...]

    @classmethod
    def of(cls, models: Sequence[TrainedModel], metric: Metric, slices: Sequence[str]) -> _Judge:
        given = models[0].data.spec
        if others := {m.data.spec.label for m in models} - {given.label}:
            raise ConfigError(f"models that predict {given.label!r} and {others.pop()!r} cannot be compared.")
        same = {name: getattr(given, name) for name in ("label", "weight", "key", "text", "target")}
        specs = tuple(replace(m.data.evaluation_spec, **same) for m in models)
        classes = tuple(dict.fromkeys(label for m in models for label in m.classes))
        chosen = []
        for m in models:
            shape = m.model.out_shape
            shape = (*shape[:-1], len(classes)) if classes and shape[-1] > 1 else shape
            try:
                chosen.append(MetricSet(m.model.loss, (metric,), shape))
            except ValueError as e:
                raise ConfigError(f"evaluation.metric: {e}") from e
        if len({each.size for each in chosen}) > 1:
            raise ConfigError("the two versions predict targets of different shapes, which cannot be compared.")
        scorers = tuple(Scorer(m.model, m.params, m.data) for m in models)
        return cls(scorers, tuple(chosen), specs, LabelMap(classes) if classes else None, tuple(slices))

    @property
    def columns(self) -> tuple[str, ...]:
        """Every column that is read, once."""
        return tuple(dict.fromkeys([*(name for spec in self.specs for name in spec.read_columns), *self.slices]))

    def nothing(self) -> Scores:
        """The sums over no rows."""
        return Scores(np.zeros((len(self.models), BUCKETS, self.chosen[0].size)), {})

    def scores(self, batches: Iterator[pa.RecordBatch] | Sequence[pa.RecordBatch]) -> Scores:
        """The sums over all batches."""
        found = self.nothing()
        sample = max(math.prod(m.data.shape) * m.params.itemsize for m in self.models)
        step, start = max(1, PIECE_BYTES // sample), 0
        for batch in batches:
            for at in range(0, batch.num_rows, step):
                found = found.plus(self._piece(batch.slice(at, step), start + at))
            start += batch.num_rows
        return found

    def _piece(self, piece: pa.RecordBatch, start: int) -> Scores:
        found = self._stored(piece, start)
        if not found:
            return self.nothing()
        first, usable = found[0], np.logical_and.reduce([rows.usable for rows in found])
        mine = usable[first.usable]
        y, w, bucket = first.rows.y[mine], first.rows.w, owner(first.h[mine], BUCKETS)
        w = np.ones(len(y)) if w is None else w[mine]
        y = y.astype(self.specs[0].dtype) if self.labels is None else self.labels.encode(y, unknown=-1)
        x = (rows.rows.x[usable[rows.usable]] for rows in found)
        z = [self._outputs(scorer, rows) for scorer, rows in zip(self.models, x, strict=True)]
        told = np.ones(len(y), bool) if self.labels is None else y >= 0
        z, y, w, bucket = [part[told] for part in z], y[told], w[told], bucket[told]
        slices: dict[tuple[str, str], Array] = {}
        for name in self.slices:
            values = piece.column(name).filter(pa.array(usable)).filter(pa.array(told)).dictionary_encode("encode")
            sums = self._sums(z, y, w, values.indices.to_numpy(), len(values.dictionary))
            slices |= {(name, _text(value.as_py())): sums[:, i] for i, value in enumerate(values.dictionary)}
        return Scores(self._sums(z, y, w, bucket, BUCKETS), slices, int((~told).sum()))

    def _stored(self, piece: pa.RecordBatch, start: int) -> list[LabelledRows]:
        """The usable rows as each model's training stores them; nothing where one of them can use none."""
        found: list[LabelledRows] = []
        for i, (spec, scorer) in enumerate(zip(self.specs, self.models, strict=True)):
            if spec in self.specs[:i]:
                found.append(found[self.specs.index(spec)])
                continue
            rows = labelled_rows(piece, scorer.data.checked(resolve(spec, piece.schema)), start)
            if rows is None:
                return []
            found.append(rows)
        return found

    def _sums(self, z: Sequence[Array], y: Array, w: Array, part: Array, parts: int) -> Array:
        """The sums (models, parts, size) of the rows of each part (N,)."""
        acc, order = np.zeros((len(z), parts, self.chosen[0].size)), np.argsort(part, kind="stable")
        ends = np.searchsorted(part[order], np.arange(parts + 1))
        for i in np.flatnonzero(np.diff(ends)):
            rows = order[ends[i] : ends[i + 1]]
            weights = w[rows]
            for model, chosen in enumerate(self.chosen):
                chosen.update(acc[model, i], z[model][rows], y[rows], weights, known=(0.0, float(weights.sum())))
        return acc

    def _outputs(self, scorer: Scorer, x: Array) -> Array:
        """Outputs (N, ..., K), K counting the classes of all models."""
        z = scorer.model.outputs(scorer.params, scorer.data.preprocess(x))
        own = scorer.data.labels
        if self.labels is None or own is None or own.classes == self.labels.classes or z.shape[-1] == 1:
            return z
        wide = np.full((*z.shape[:-1], len(self.labels.classes)), NEVER, z.dtype)
        wide[..., [self.labels.classes.index(label) for label in own.classes]] = z
        return wide


def _on_spark(judge: _Judge, tables: Sequence[DataFrame]) -> list[Scores]:
    """One job: each task sums up its rows."""
    for df in tables:
        check_columns(judge.columns, df.columns)
        for spec, scorer in zip(judge.specs, judge.models, strict=True):
            scorer.data.checked(packing_of(df, spec))  # a column that does not fit fails here, not in a task
    wanted = [named_column(name) for name in judge.columns]
    numbered = (df.select(*wanted, F.lit(i).alias(TABLE)) for i, df in enumerate(tables))
    together = functools.reduce(lambda one, other: one.unionByName(other), numbered)
    columns, groups = bundled(together, (*judge.columns, TABLE))
    with readable_errors(), backend_of(together).share(judge) as shared:
        # Each task answers with all sums, so there are no more tasks than can run at once.
        few = columns.coalesce(parallelism(together.sparkSession))
        answers = few.mapInArrow(functools.partial(_task, shared, groups), "scores binary").collect()
    found = {i: judge.nothing() for i in range(len(tables))}
    for answer in answers:
        for i, scores in pickle.loads(zlib.decompress(answer[0])).items():
            found[i] = found[i].plus(scores)
    return [*found.values()]


def _task(shared: Remote[_Judge], groups: Groups, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """The sums by the table's number."""
    judge, found = shared.value, dict[int, Scores]()
    for given in batches:
        batch = restored(given, (*judge.columns, TABLE), groups)
        numbers = batch.column(TABLE)
        for i in pc.unique(numbers).to_pylist():
            scores = judge.scores([batch.filter(pc.equal(numbers, i))])
            found[i] = found[i].plus(scores) if i in found else scores
    packed = zlib.compress(pickle.dumps(found), 1)  # histograms are mostly zeros
    yield pa.RecordBatch.from_arrays([pa.array([packed], pa.binary())], ["scores"])


def _text(value: Any) -> str:
    return "null" if value is None else str(value)

"""Evaluation of several models in one pass over the data.

Metric sums are kept per hash bucket of rows, for the bootstrap, and per value of selected columns, for subgroups.
"""

from __future__ import annotations

import functools
import json
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.scoring import Scorer
from sparkdl.api.model import TrainedModel
from sparkdl.api.sources import create_backend
from sparkdl.backends.base import BroadcastRef
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data import DataInfo
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.shards.hashing import assign_shards
from sparkdl.data.shards.pack import ValidatedLabeledRows
from sparkdl.data.spark.materialize import resolve_dataframe_storage
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, reraise_as
from sparkdl.read.spark.columns import Groups, quote_column, select_columns_as_arrays, split_arrays_into_columns
from sparkdl.spark.session import get_default_parallelism
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from sparkdl.tasks import Task
from sparkdl.train import Metric, MetricSet
from sparkdl.train.metrics.metric_set import UnseenClasses

BUCKETS = 100  # hash buckets that the bootstrap resamples
MAX_SLICE_VALUES = 1000  # distinct values allowed in a slice column
TABLE = "__table"  # column with the index of the dataset that a row came from
RESULT_SCHEMA = "dataset long, sums binary, slices string, unknown long, labels string"


class GroupedMetricSums(NamedTuple):
    """Running sums from which the metric of each of M compared models is computed. A metric needs `size` sums.

    Attributes:
        buckets: Sums (M, BUCKETS, size) for rows grouped by hash. Rows with the same `data.key` share a bucket.
        slices: Sums (M, size) over the rows that have a given value in a column, keyed by (column, value).
        unknown: Number of rows whose label no model knows. They count as errors.
        unseen: The labels of those rows. Empty if a row has several labels.
    """

    buckets: Array
    slices: dict[tuple[str, str], Array]
    unknown: int = 0
    unseen: frozenset[Label] = frozenset()

    def plus(self, other: GroupedMetricSums) -> GroupedMetricSums:
        """Return the combined metric sums of two sets of evaluation rows.

        Raise ConfigError if a column by which the metric is broken down has too many distinct values.
        """
        slices = dict(self.slices)
        for key, sums in other.slices.items():
            slices[key] = slices[key] + sums if key in slices else sums
        for name, values in Counter(name for name, _ in slices).items():
            if values > MAX_SLICE_VALUES:
                raise ConfigError(
                    f"evaluation.slices names {name!r}, which has {values:,} values (limit: {MAX_SLICE_VALUES:,}). "
                    "Use a coarser column."
                )
        return GroupedMetricSums(
            self.buckets + other.buckets, slices, self.unknown + other.unknown, self.unseen | other.unseen
        )


@dataclass(frozen=True, eq=False)
class MultiModelEvaluator:
    """The models and metric settings that are sent to each evaluation task."""

    models: tuple[Scorer, ...]
    metric_sets: tuple[MetricSet, ...]
    specs: tuple[DataSpec, ...]
    task: Task
    targets: DataInfo
    slices: tuple[str, ...] = ()
    contrasts: bool = False
    baseline: Array | None = None
    separates_copies: bool = False  # whether equal rows count as independent, instead of sharing a bucket
    unseen: tuple[Label, ...] = ()  # labels that no model knows. Without them, all such labels count as one class

    @classmethod
    def from_models(
        cls, models: Sequence[TrainedModel], metrics: tuple[Metric, ...], primary: DataSpec, origin: str
    ) -> MultiModelEvaluator:
        """Create the evaluator. `primary` supplies the label, weight and key columns; `origin` prefixes errors."""
        task = models[0].scorer.bound_task
        targets = task.merge_targets([m.data for m in models])
        shared_columns = {name: getattr(primary, name) for name in ("label", "weight", "key", "text")}
        shared_columns |= {"tags": targets.spec.tags, "label_classes": targets.spec.label_classes}
        specs = tuple(replace(m.scorer.data.evaluation_spec, **shared_columns) for m in models)
        specs = tuple(spec.with_target(primary.target) for spec in specs)
        # All models score one class, even if they disagree on which is positive. A threshold names it best.
        ranked = sorted((m.data for m in models), key=lambda data: data.threshold is None)
        positive = next((data.positive for data in ranked if data.classes == targets.classes), 1)
        metric_sets = []
        for m in models:
            shape = m.scorer.bound_task.align_outputs(np.empty((0, *m.model.out_shape)), m.data, targets).shape[1:]
            loss = m.bound_task.align_loss(m.model.loss, targets)
            threshold = m.data.threshold
            if threshold is not None and threshold.positive is not None and shape[-1:] != (1,) and targets.labels:
                index = targets.labels.encode(np.array([m.classes[threshold.positive]]))
                threshold = replace(threshold, positive=int(index[0]))
            with reraise_as(ConfigError, origin, ValueError):
                metric_set = MetricSet(loss, metrics, shape, threshold=threshold, positive=positive)
            metric_sets.append(metric_set.allow_unseen(targets.classes))
        scorers = tuple(Scorer(m.model, m.params, m.data) for m in models)
        return cls(scorers, tuple(metric_sets), specs, task, targets)

    def with_unseen(self, labels: tuple[Label, ...]) -> MultiModelEvaluator:
        """Return a copy that counts each of `labels`, which no model was trained on, as a separate class."""
        unseen = UnseenClasses(len(self.targets.classes), labels)
        return replace(self, unseen=labels, metric_sets=tuple(replace(m, unseen=unseen) for m in self.metric_sets))

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the columns to read: those that the models use, and those that the metric is grouped by."""
        return tuple(dict.fromkeys([*(name for spec in self.specs for name in spec.required_columns), *self.slices]))

    def create_zero_metric_sums(self) -> GroupedMetricSums:
        """Create a metric accumulator for all models, with every sum at zero."""
        return GroupedMetricSums(np.zeros((len(self.metric_sets), BUCKETS, self.metric_sets[0].accumulator_size)), {})

    def evaluate_tables(self, tables: Sequence[Any]) -> list[GroupedMetricSums]:
        """Return the metric sums of each Arrow table or DataFrame of examples. DataFrames share one Spark job."""
        if isinstance(tables[0], DataFrame):
            return _evaluate_on_spark(self, tables)
        return [self.evaluate_batches(table.combine_chunks().to_batches()) for table in tables]

    def evaluate_batches(self, batches: Iterator[pa.RecordBatch] | Sequence[pa.RecordBatch]) -> GroupedMetricSums:
        """Run all compared models on Arrow record batches, and return the running sums of their metric."""
        totals = self.create_zero_metric_sums()
        step = min(scorer.max_rows_per_chunk for scorer in self.models)
        start = 0
        for batch in map(self._divide_examples, batches):
            for at in range(0, batch.num_rows, step):
                chunk = batch.slice(at, step)
                totals = totals.plus(self._evaluate_chunk(chunk, start + at))
                if self.contrasts:
                    totals = totals.plus(self._evaluate_chunk(_shuffle_columns(chunk), start + at, is_shuffled=True))
            start += batch.num_rows
        return totals

    def _divide_examples(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Split the rows that exceed the models' input length, so that all models score the same full rows."""
        return self.task.divide_examples(batch, self.models[0].data, self.targets.target_shape)

    def _evaluate_chunk(self, chunk: pa.RecordBatch, start: int, is_shuffled: bool = False) -> GroupedMetricSums:
        encoded = self._encode_rows(chunk, start)
        if not encoded:
            return self.create_zero_metric_sums()
        first = encoded[0]
        usable = np.logical_and.reduce([rows.usable for rows in encoded])
        keep = usable[first.usable]
        y = first.rows.y[keep]
        w = first.rows.w
        bucket = assign_shards(first.h[keep], BUCKETS)
        if self.separates_copies:  # at random, because an even spread would hide the variance
            hashes, index, counts = np.unique(first.h[keep], return_inverse=True, return_counts=True)
            drawn = np.random.default_rng([start, *hashes[:1].tolist()]).integers(BUCKETS, size=len(y))
            bucket = np.where(counts[index] > 1, drawn, bucket)
        w = np.ones(len(y)) if w is None else w[keep]
        labels = y
        y, is_known = self.task.encode_targets(labels, self.targets)
        unseen = frozenset(labels[~is_known].tolist() if y.ndim == 1 else ())
        if self.unseen:
            y = LabelMap((*self.targets.classes, *self.unseen)).encode(labels, len(self.targets.classes))
        if self.contrasts:  # known anomalies count as shuffled rows do
            y = np.where(y == 1, 1.0, float(is_shuffled))
        x = (rows.rows.x[usable[rows.usable]] for rows in encoded)
        pairs = zip(self.models, x, strict=True)
        z = [scorer.bound_task.align_outputs(scorer.forward(rows), scorer.data, self.targets) for scorer, rows in pairs]
        if self.baseline is not None:
            constant = np.repeat(self.baseline, len(y), axis=0)
            z.append(self.task.align_outputs(constant, self.models[0].data, self.targets))
        slices: dict[tuple[str, str], Array] = {}
        for name in self.slices:
            values = chunk.column(name).filter(pa.array(usable)).dictionary_encode("encode")
            sums = self._sum_metrics_by_group(z, y, w, is_known, values.indices.to_numpy(), len(values.dictionary))
            for i, value in enumerate(values.dictionary):
                slices[name, _format_column_value(value.as_py())] = sums[:, i]
        buckets = self._sum_metrics_by_group(z, y, w, is_known, bucket, BUCKETS)
        return GroupedMetricSums(buckets, slices, int((~is_known).sum()), unseen)

    def _encode_rows(self, chunk: pa.RecordBatch, start: int) -> list[ValidatedLabeledRows]:
        """Convert an Arrow batch to each model's inputs and labels. Return [] if any model has no usable rows."""
        encoded: list[ValidatedLabeledRows] = []
        for i, (spec, scorer) in enumerate(zip(self.specs, self.models, strict=True)):
            if spec in self.specs[:i]:
                encoded.append(encoded[self.specs.index(spec)])
                continue
            rows = scorer.convert_labelled_batch_to_arrays(chunk, spec, start)
            if rows is None:
                return []
            encoded.append(rows)
        return encoded

    def _sum_metrics_by_group(
        self,
        outputs: Sequence[Array],
        y: Array,
        sample_weight: Array,
        is_known: Array,
        group_ids: Array,
        num_groups: int,
    ) -> Array:
        """Sum each model's metric statistics per group of rows, giving an array (models, groups, statistics).

        `group_ids` (N,) holds each row's group index, and `num_groups` is the number of groups.
        """
        acc = np.zeros((len(outputs), num_groups, self.metric_sets[0].accumulator_size))
        order = np.argsort(group_ids, kind="stable")
        ends = np.searchsorted(group_ids[order], np.arange(num_groups + 1))
        for i in np.flatnonzero(np.diff(ends)):
            rows = order[ends[i] : ends[i + 1]]
            weights = sample_weight[rows]
            for model, metric_set in enumerate(self.metric_sets):
                known = 0.0, float(weights[is_known[rows]].sum())
                metric_set.update(acc[model, i], outputs[model][rows], y[rows], weights, known=known)
        return acc


def _evaluate_on_spark(evaluator: MultiModelEvaluator, tables: Sequence[DataFrame]) -> list[GroupedMetricSums]:
    """Evaluate the models on all DataFrames in a single Spark job, and return each DataFrame's metric sums."""
    for df in tables:
        require_columns_exactly_once(evaluator.columns, df.columns)
        for spec, scorer in zip(evaluator.specs, evaluator.models, strict=True):
            # Report mismatched columns before starting the job.
            scorer.data.match_training_column_types(resolve_dataframe_storage(df, spec))
    wanted = [quote_column(name) for name in evaluator.columns]
    numbered = (df.select(*wanted, F.lit(i).alias(TABLE)) for i, df in enumerate(tables))
    union = functools.reduce(lambda one, other: one.unionByName(other), numbered)
    columns, groups = select_columns_as_arrays(union, (*evaluator.columns, TABLE))
    with translate_spark_errors(), create_backend(union).share(evaluator) as shared:
        # Every task returns a full set of sums, so use no more tasks than there are slots.
        coalesced = columns.coalesce(get_default_parallelism(union.sparkSession))
        evaluate = functools.partial(_evaluate_partition, shared, groups)
        task_results = coalesced.mapInArrow(evaluate, RESULT_SCHEMA).collect()
    totals = {i: evaluator.create_zero_metric_sums() for i in range(len(tables))}
    for i, data, keys, unknown, labels in task_results:
        sums = from_safetensors(zlib.decompress(data))
        slices = {(name, value): sums[str(j)] for j, (name, value) in enumerate(json.loads(keys))}
        totals[i] = totals[i].plus(GroupedMetricSums(sums["buckets"], slices, unknown, frozenset(json.loads(labels))))
    return [*totals.values()]


def _evaluate_partition(
    broadcast: BroadcastRef[MultiModelEvaluator], column_groups: Groups, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Evaluate one Spark partition, and yield one row of serialized sums per dataset."""
    evaluator = broadcast.value
    totals = dict[int, GroupedMetricSums]()
    for raw_batch in batches:
        batch = split_arrays_into_columns(raw_batch, (*evaluator.columns, TABLE), column_groups)
        numbers = batch.column(TABLE)
        for i in pc.unique(numbers).to_pylist():
            scores = evaluator.evaluate_batches([batch.filter(pc.equal(numbers, i))])
            totals[i] = totals[i].plus(scores) if i in totals else scores
    for i, scores in totals.items():
        sums = {"buckets": scores.buckets} | {str(j): array for j, array in enumerate(scores.slices.values())}
        data = zlib.compress(to_safetensors(sums), 1)  # histograms are mostly zeros
        keys = json.dumps(list(scores.slices))
        unknown = {"unknown": [scores.unknown], "labels": [json.dumps(list(scores.unseen))]}
        yield pa.record_batch({"dataset": [i], "sums": [data], "slices": [keys], **unknown})


def _shuffle_columns(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Shuffle each column on its own, which keeps its values and destroys the relations between the columns."""
    rng = np.random.default_rng(0)
    columns = [column.take(rng.permutation(rows.num_rows)) for column in rows.columns]
    return pa.RecordBatch.from_arrays(columns, schema=rows.schema)


def _format_column_value(value: Any) -> str:
    return "null" if value is None else str(value)

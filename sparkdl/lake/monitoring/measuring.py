"""The Spark job that measures rows by partition, version and slice.

Each task turns chunks of rows into additive sums per group. A shuffle brings a group's sums together, so that the
driver receives only the finished measurements.

A partition's measurements depend on no other partition, so they can be stored. The driver derives all alerts from them
again in each run.
"""

from __future__ import annotations

import json
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import NumericType

from sparkdl._base.typing import Array
from sparkdl.api.sources import create_backend
from sparkdl.backends.base import BroadcastRef
from sparkdl.lake.monitoring.inputs import ColumnMeasurement, ColumnReference, EncodedColumn
from sparkdl.lake.monitoring.reference import VersionReference
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.serving import VERSION
from sparkdl.lake.validation.statistics import ColumnNamesByType, select_checked_values, select_contents
from sparkdl.lake.validation.summaries import summarize_column
from sparkdl.nn.losses.multitask import list_heads
from sparkdl.read.io.arrow import is_text
from sparkdl.read.spark.columns import quote_column
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from sparkdl.tasks.groups import collect, map_groups
from sparkdl.tasks.label_reader import Targets

# Optional columns of the rows. A label column is LABEL followed by its name in the lake.
VALUES = "__values"  # the prediction, as an array of doubles
AMBIGUOUS = "__ambiguous"  # whether the row's key has several labels
LABEL = "__label_"

CHUNK_ROWS = 1 << 16
CHUNK_BYTES = 32 << 20
QUANTILES = 100  # that describe a distribution of predictions
MAX_SLICES = 50  # the largest ones of each partition and version are kept
MAX_AMBIGUOUS = 0.01  # fraction of the rows
NO_TAG = 0.5  # differs from every integer class and checksum
SUMS = "group string, sums binary"
MEASUREMENTS = pa.schema({"json": pa.string()})

Sums = dict[str, Array]
Key = tuple[str, ...]  # a column of the rows that the executors receive


@dataclass(frozen=True)
class Measurement:
    """Statistics of the rows of one partition, version and slice. They do not depend on other partitions.

    Attributes:
        slice: "column = value", or "" for all rows.
        unscored: Number of rows without a prediction.
        quantiles: Evenly spaced quantiles of each scalar summary of the predictions, concatenated.
        labeled: Number of rows that `realized` is computed from.
        unknown_labels: Number of rows with a class that the version does not have.
        is_ambiguous: Whether so many keys have several labels that the other rows would give a biased metric.
        error: Standard error of `realized`.
        estimates: The expected metric at each temperature.
        losses: The sum of the labeled rows' log losses at each temperature.
        summaries: Number of scalar summaries per prediction. A multitask model has one for each label.
    """

    partition: str
    version: str
    slice: str
    rows: int
    columns: Mapping[str, ColumnMeasurement] = field(default_factory=dict)
    unscored: int = 0
    quantiles: Sequence[float] = ()
    metric: str | None = None
    labeled: int = 0
    unknown_labels: int = 0
    is_ambiguous: bool = False
    realized: float | None = None
    error: float | None = None
    estimates: Sequence[float] = ()
    losses: Sequence[float] = ()
    summaries: int = 1

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Measurement:
        """Restore the result of `dataclasses.asdict`."""
        return cls(**{**data, "columns": {name: ColumnMeasurement(*each) for name, each in data["columns"].items()}})

    def without_labels(self) -> Measurement:
        """Return the measurement without what the labels have contributed."""
        return replace(self, labeled=0, unknown_labels=0, is_ambiguous=False, realized=None, error=None, losses=())


@dataclass(frozen=True)
class _Layout:
    """What the executors need: the versions, and the key of each column that they receive."""

    references: Mapping[str, VersionReference]
    keys: tuple[Key, ...]


def measure_rows(
    rows: DataFrame, references: Mapping[str, VersionReference], slices: Sequence[str], missing: Sequence[str]
) -> list[Measurement]:
    """Measure rows with the columns PARTITION and VERSION. What the other columns do not allow is left out."""
    columns = _select_columns(rows, references, slices, missing)
    selected = rows.select(*(column.alias(f"c{i}") for i, column in enumerate(columns.values())))
    with create_backend(rows).share(_Layout(references, tuple(columns))) as layout:
        sums = selected.sortWithinPartitions("c0", "c1").mapInArrow(partial(_add_up_batches, layout), SUMS)
        finish = partial(_finish_groups, layout)
        table = collect(map_groups(sums, finish, MEASUREMENTS, group="group", order=None, columns=["sums"]))
    groups = defaultdict[tuple[str, str], list[Measurement]](list)
    for text in table["json"].to_pylist():
        measurement = Measurement.from_json(json.loads(text))
        groups[measurement.partition, measurement.version].append(measurement)
    largest = (sorted(group, key=lambda m: (-m.rows, m.slice))[: MAX_SLICES + 1] for group in groups.values())
    return sorted((each for group in largest for each in group), key=lambda m: (m.version, m.slice))


def _select_columns(
    rows: DataFrame, references: Mapping[str, VersionReference], slices: Sequence[str], missing: Sequence[str]
) -> dict[Key, Column]:
    present = rows.columns
    columns: dict[Key, Column] = {(name,): F.col(name) for name in (PARTITION, VERSION)}
    columns |= {(name,): quote_column(name) for name in present if name.startswith((VALUES, AMBIGUOUS, LABEL))}
    columns |= {("slice", name): quote_column(name).cast("string") for name in slices if name in present}
    for reference in references.values():
        columns |= {("content", name): column for name, column in select_contents(rows, reference.contents).items()}
        for name in filter(present.__contains__, reference.columns):
            key = _get_input_key(name, reference.columns[name])
            if key[0] == "presence":  # the values may be large
                (is_missing,) = select_checked_values(rows, ColumnNamesByType((), (), (name,)), missing)
                columns[key] = F.when(~is_missing, True)
            else:
                is_number = isinstance(rows.schema[name].dataType, NumericType)
                columns[key] = quote_column(name) if is_number else quote_column(name).cast("string")
    return columns


def _get_input_key(name: str, column: ColumnReference) -> Key:
    return "presence" if column.reader is None else "input", name


def _add_up_batches(shared: BroadcastRef[_Layout], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    layout = shared.value
    for chunk in _join_batches(batches):
        ends = {end for key in chunk.columns[:2] for end in pc.run_end_encode(key.combine_chunks()).run_ends.tolist()}
        for start, end in pairwise([0, *sorted(ends)]):
            columns = dict(zip(layout.keys, chunk[start:end].columns, strict=True))
            partition, version = (columns[name,][0].as_py() for name in (PARTITION, VERSION))
            rows = _ScoredRows(columns, layout.references[version])
            for name, positions in _list_slices(columns, layout.references[version].columns):
                packed = zlib.compress(to_safetensors(rows.add_up(positions)), 1)
                yield pa.record_batch({"group": [json.dumps([partition, version, name])], "sums": [packed]})


def _join_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.Table]:
    """Join small batches, because each chunk has a fixed cost per slice."""
    pending = list[pa.RecordBatch]()
    for batch in filter(len, batches):
        pending.append(batch)
        if sum(map(len, pending)) >= CHUNK_ROWS or sum(each.nbytes for each in pending) >= CHUNK_BYTES:
            yield pa.Table.from_batches(pending)
            pending = []
    if pending:
        yield pa.Table.from_batches(pending)


def _list_slices(
    columns: Mapping[Key, pa.ChunkedArray], inputs: Mapping[str, ColumnReference]
) -> Iterator[tuple[str, Array]]:
    """Yield the name and the row positions of each slice, after those of all rows."""
    yield "", np.arange(len(columns[VERSION,]))
    for key, texts in columns.items():
        if key[0] == "slice":
            values = texts.combine_chunks()
            own = inputs.get(key[1])
            if own is not None and own.reader is not None and not own.reader.reads_times:
                values = own.name_slices(columns["input", key[1]].combine_chunks())
            coded = values.fill_null("null").dictionary_encode()
            codes = coded.indices.to_numpy()
            parts = np.split(np.argsort(codes, kind="stable"), np.bincount(codes).cumsum()[:-1])
            yield from zip((f"{key[1]} = {value}" for value in coded.dictionary.to_pylist()), parts, strict=True)


class _ScoredRows:
    """Rows of one partition and version, encoded once for all slices."""

    def __init__(self, columns: Mapping[Key, pa.ChunkedArray], reference: VersionReference) -> None:
        count = len(columns[VERSION,])
        self._scorer = reference.scorer
        self._has_classes = reference.has_classes
        self._inputs = {
            name: own.encode(columns[key].combine_chunks())
            for name, own in reference.columns.items()
            if (key := _get_input_key(name, own)) in columns
        }
        self._inputs |= _encode_summaries(columns, reference)
        self._is_ambiguous = columns[AMBIGUOUS,].to_numpy() if (AMBIGUOUS,) in columns else np.zeros(count, bool)
        self._is_unscored = np.zeros(count, bool)
        self._values = np.full((count, 1), np.nan)
        self._has_steps = reference.scorer is not None and not reference.scorer.shape
        if (VALUES,) in columns:
            self._is_unscored = columns[VALUES,].is_null().to_numpy()
            self._values = _to_matrix(columns[VALUES,].combine_chunks(), pads=self._has_steps)
        # A pruned version had other classes, or a decoder changes them.
        if self._values.shape[1] != reference.width and not self._has_steps:
            self._scorer = None
        self._targets = self._read_targets(columns)
        self._rng = np.random.default_rng(zlib.crc32(self._values.tobytes()))

    def add_up(self, positions: Array) -> Sums:
        """Return the additive statistics of the rows at `positions`. "quantiles" is merged by concatenation instead."""
        sums = {f"column {name}": column.add_up(positions) for name, column in self._inputs.items()}
        counts = [len(positions), self._is_unscored[positions].sum(), self._is_ambiguous[positions].sum(), 0]
        positions = positions[np.isfinite(self._values[positions]).all(axis=1)]
        if len(positions) and not self._has_steps:
            sums["quantiles"] = _compute_quantiles(self._summarize(self._values[positions]), np.ones(len(positions)))
        if len(positions) and self._scorer is not None:
            # A single sigmoid output is stored as the probabilities of both classes.
            shape = self._scorer.shape or self._values.shape[1:]
            predictions = self._values[positions, -int(np.prod(shape)) :].reshape(-1, *shape)
            weights = np.ones(len(positions))
            if (targets := self._targets) is not None:
                index = np.minimum(np.searchsorted(targets.positions, positions), len(targets.positions) - 1)
                has_label = targets.positions[index] == positions
                own = Targets(*(values[index[has_label]] for values in targets))
                counts[-1] = (~own.is_known).sum()
                sums |= self._scorer.add_up_realized(predictions[has_label], own, self._rng) if len(own.y) else {}
                weights[has_label] = targets.w[index[has_label]]
            if self._scorer.can_estimate:
                sums["expected"] = self._scorer.add_up_expected(predictions, weights, self._rng)
        return sums | {"counts": np.array(counts, np.float64)}

    def _read_targets(self, columns: Mapping[Key, pa.ChunkedArray]) -> Targets | None:
        if self._scorer is None or any((LABEL + name,) not in columns for name in self._scorer.labels.columns):
            return None
        labels = pa.table({name: columns[LABEL + name,] for name in self._scorer.labels.columns})
        is_empty = all(labels[name].null_count == len(labels) for name in self._scorer.labels.data.spec.label_columns)
        return None if is_empty else self._scorer.labels.read(labels)

    def _summarize(self, values: Array) -> Array:
        """Reduce each prediction to one number per label: the top class, the positive probability or the mean value."""
        heads = list_heads(self._scorer.metrics.loss) if self._scorer else []
        if not (heads or self._has_classes):
            return np.asarray(values.mean(axis=1, keepdims=True))
        parts = [values[:, head.outputs] for head in heads] or [values]
        return np.column_stack([part[:, -1] if part.shape[1] <= 2 else part.argmax(axis=1) for part in parts])


def _encode_summaries(columns: Mapping[Key, pa.ChunkedArray], reference: VersionReference) -> dict[str, EncodedColumn]:
    encoded = {}
    for name, content in reference.contents.items():
        values = columns.get(("content", name))
        if values is None or (content == "image" and _has_placeholders(values)):
            continue
        for summary, numbers in summarize_column(name, content, values.combine_chunks()).items():
            if summary in reference.columns:
                encoded[summary] = reference.columns[summary].encode(numbers)
    return encoded


def _has_placeholders(images: pa.ChunkedArray) -> bool:
    """Return whether a column holds the request log's placeholder "image" instead of images."""
    return is_text(images.type) and pc.all(pc.equal(images, "image")).as_py() is not False


def _to_matrix(lists: pa.ListArray, *, pads: bool) -> Array:
    """Stack lists into a matrix. Shorter lists become NaN rows, or with `pads` are padded with NO_TAG unless empty."""
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy()
    width = max(1, lengths.max())
    matrix = np.full((len(lists), width), np.nan)
    if pads:
        matrix[lengths > 0] = NO_TAG
        matrix[np.arange(width) < lengths[:, None]] = lists.flatten().fill_null(NO_TAG).to_numpy()
        return matrix
    values = lists.filter(lengths == width).flatten().to_numpy(zero_copy_only=False)
    matrix[lengths == width] = values.reshape(-1, width)
    return matrix


def _compute_quantiles(values: Array, weights: Array) -> Array:
    """Compress weighted `values` (N, S) to at most QUANTILES evenly spaced quantiles per column.

    Return an array (Q, S + 1) whose last column is the weight of each row.
    """
    count = min(QUANTILES, round(weights.sum()))
    step = weights.sum() / count
    ranks = (np.arange(count) + 0.5) * step
    chosen = [order[np.searchsorted(weights[order].cumsum(), ranks)] for order in np.argsort(values, axis=0).T]
    return np.column_stack([np.take_along_axis(values, np.transpose(chosen), 0), np.full(count, step)])


def _finish_groups(shared: BroadcastRef[_Layout], rows: pa.Table, starts: Array) -> pa.Table:
    texts = []
    for start, end in pairwise(starts):
        total = Sums()
        quantiles = []
        for packed in rows["sums"][start:end]:
            sums = dict(from_safetensors(zlib.decompress(packed.as_py())))
            quantiles += [sums.pop("quantiles")] if "quantiles" in sums else []
            total |= {name: total.get(name, 0) + values for name, values in sums.items()}
        partition, version, name = json.loads(rows["group"][start].as_py())
        count, unscored, ambiguous, unknown = map(int, total["counts"])
        reference = shared.value.references[version]
        measurement = Measurement(
            partition,
            version,
            name,
            count,
            _measure_columns(reference.columns, total),
            unscored,
            unknown_labels=unknown,
            **({} if reference.scorer is None else reference.scorer.measure(total)),
        )
        if ambiguous > MAX_AMBIGUOUS * count:
            measurement = replace(measurement, is_ambiguous=True, labeled=0, realized=None, error=None, losses=())
        if quantiles:
            points = np.concatenate(quantiles)
            values = _compute_quantiles(points[:, :-1], points[:, -1])[:, :-1].T
            measurement = replace(measurement, quantiles=values.ravel().tolist(), summaries=len(values))
        texts.append(json.dumps(asdict(measurement)))
    return pa.table([texts], schema=MEASUREMENTS)


def _measure_columns(columns: Mapping[str, ColumnReference], total: Sums) -> dict[str, ColumnMeasurement]:
    return {name: own.measure(total[f"column {name}"]) for name, own in columns.items() if f"column {name}" in total}

"""Column statistics of new training rows, and the reference statistics that later runs use to detect drift."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.labels.strings import find_label_unit
from sparkdl.columns.string_columns import LEVELS, choose_unit, is_formatted
from sparkdl.columns.text.detection import detect_text_or_sparse_vector
from sparkdl.columns.vision.values import IMAGE_NAME
from sparkdl.columns.vocabulary import ValueCounts
from sparkdl.data import Audio, Image, Number, Text
from sparkdl.data.spark.handles import exclude_modules_from_gc
from sparkdl.data.spark.statistics import collect_statistics
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.data.stats.quantiles import RowSample
from sparkdl.guesses.events import infer_event_fields
from sparkdl.guesses.reading import guess_columns
from sparkdl.lake.sources.expressions import row_hash, separate_copies
from sparkdl.lake.validation._labels import PartitionLabels, summarize_labels
from sparkdl.lake.validation.distribution import CategoryCounts, ColumnHistogram, NumericHistogram, choose_bucket_edges
from sparkdl.lake.validation.summaries import Content, name_categorical_summaries, name_summaries, summarize_column
from sparkdl.read.source.opening import open_source
from sparkdl.read.source.queries import detect_sparse_vectors
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.sampling import sample_strings
from sparkdl.spark.errors import SPARK_ERRORS, convert_ingest_error
from sparkdl.spark.session import get_default_parallelism
from sparkdl.storage.upgrade import check_format_version

FORMAT_VERSION = 1
MAX_DUPLICATES = 0.01  # share of the rows up to which a sample by row hash is uniform enough
RECENT = 30  # number of partition sizes and drift values to keep
PARTITION, HASH = 0, 1  # positions of the partition value and row hash in a profiled batch


class ColumnNamesByType(NamedTuple):
    """The names of the numeric, categorical and other columns, for computing data statistics.

    For other columns, such as arrays, only missing values are counted.
    """

    numbers: tuple[str, ...]
    categories: tuple[str, ...]
    others: tuple[str, ...]


class DataProfile:
    """A mergeable data profile: row counts, missing values, extremes, category counts and a numeric sample.

    NaN and infinities count as missing. The sample holds all rows of a small dataset. It is drawn by row hash, so
    duplicates are sampled together and their rate can be estimated. `repeats` is a lower bound on the number of
    duplicates. A scalar `label` is also summarized by partition. `contents` gives the content type of each image, list
    or text column, whose summary statistics count as numeric columns.
    """

    def __init__(self, kinds: ColumnNamesByType, *, label: str | None = None) -> None:
        self.kinds = kinds
        self.contents: Mapping[str, Content] = {}
        self.labels = dict[str, PartitionLabels]()
        self._label = label
        self.rows = Counter[str]()
        self.missing = Counter[str]()
        self.sample = RowSample(len(kinds.numbers))
        self.repeats = 0.0
        self.low, self.high = (np.full(len(kinds.numbers), np.nan) for _ in range(2))
        self.counts = {name: ValueCounts() for name in kinds.categories}

    def add(self, batch: pa.RecordBatch) -> None:
        """Update the column statistics with an Arrow record batch.

        Its columns must be, in order: the partition value, the row hash, the numeric columns, the categorical columns,
        and a null flag for each remaining column.
        """
        values = batch.columns
        numbers = values[2:][: len(self.kinds.numbers)]
        categories = values[2 + len(self.kinds.numbers) :]
        for entry in values[PARTITION].value_counts().to_pylist():
            self.rows[str(entry["values"])] += entry["counts"]
        x = np.empty((batch.num_rows, len(numbers)))
        for j, (name, column) in enumerate(zip(self.kinds.numbers, numbers, strict=True)):
            x[:, j] = column.to_numpy(zero_copy_only=False)  # nulls become NaN
            x[np.isinf(x[:, j]), j] = np.nan
            self.missing[name] += int(np.isnan(x[:, j]).sum())
            if name == self._label:
                self._add_labels(summarize_labels(values[PARTITION], pa.array(x[:, j], from_pandas=True)))
        if len(x):
            self.low = np.fmin(self.low, np.fmin.reduce(x))
            self.high = np.fmax(self.high, np.fmax.reduce(x))
        self.repeats += batch.num_rows - len(values[HASH].unique())
        self.sample.add(values[HASH].to_numpy().view(np.uint64), x)
        for name, column in zip((*self.kinds.categories, *self.kinds.others), categories, strict=True):
            if name in self.counts:
                self.missing[name] += column.null_count
                distinct = column.drop_null().value_counts().flatten()
                self.counts[name].add(distinct[0], distinct[1].to_numpy())
                if name == self._label:
                    self._add_labels(summarize_labels(values[PARTITION], column))
            else:
                self.missing[name] += pc.sum(column).as_py() or 0

    def _add_labels(self, labels: Mapping[str, PartitionLabels]) -> None:
        for value, own in labels.items():
            self.labels[value] = own.plus(self.labels.get(value, PartitionLabels()))

    def merge(self, other: DataProfile) -> None:
        """Add the column statistics of another set of rows to these statistics, in place."""
        self.rows += other.rows
        self._add_labels(other.labels)
        self.missing += other.missing
        self.sample.merge(other.sample)
        self.repeats += other.repeats
        self.low = np.fmin(self.low, other.low)
        self.high = np.fmax(self.high, other.high)
        for name, counts in other.counts.items():
            self.counts[name].merge(counts)

    def to_json(self) -> str:
        """Serialize the column statistics, to send them from a Spark task to the driver."""
        return json.dumps(
            {
                "rows": self.rows,
                "labels": self.labels,
                "missing": self.missing,
                "sample": self.sample.to_json(),
                "repeats": self.repeats,
                "extremes": [self.low.tolist(), self.high.tolist()],
                "counts": {name: counts.to_json() for name, counts in self.counts.items()},
            }
        )

    @classmethod
    def from_json(cls, kinds: ColumnNamesByType, text: str) -> DataProfile:
        """Restore column statistics from the output of `to_json`."""
        data = json.loads(text)
        new = cls(kinds)
        new.rows = Counter(data["rows"])
        new.labels = {value: PartitionLabels(*fields) for value, fields in data["labels"].items()}
        new.missing = Counter(data["missing"])
        new.sample = RowSample.from_json(data["sample"])
        new.repeats = data["repeats"]
        new.low, new.high = (np.array(values, np.float64) for values in data["extremes"])
        new.counts = {name: ValueCounts.from_json(counts) for name, counts in data["counts"].items()}
        return new

    @property
    def duplicate_fraction(self) -> float:
        """Estimated fraction of rows that duplicate another row."""
        sampled = 1.0 - len(np.unique(self.sample.row_hashes)) / max(1, len(self.sample.row_hashes))
        return max(sampled, self.repeats / max(1, self.rows.total()))

    def estimate_out_of_range_fraction(self, name: str, low: float, high: float) -> float:
        """Estimate from the sample the fraction of a column's values outside [low, high].

        At least one row is counted if the column's minimum or maximum is out of range.
        """
        j = self.kinds.numbers.index(name)
        total = max(1, self.rows.total())
        x = self.sample.feature_matrix[:, j]
        share = float(np.mean((x < low) | (x > high))) if len(x) else 0.0
        return max(share, 1 / total) if self.low[j] < low or self.high[j] > high else 0.0

    def build_histograms(self, before: Mapping[str, ColumnHistogram]) -> dict[str, ColumnHistogram]:
        """Build a histogram for each column. If `before` has an earlier histogram of it, reuse the bucket edges."""
        total = self.rows.total()
        histograms = dict[str, ColumnHistogram]()
        for j, name in enumerate(self.kinds.numbers):
            x = self.sample.feature_matrix[:, j]
            x = x[np.isfinite(x)]
            old = before.get(name)
            present = total - self.missing[name]
            edges = old.edges if isinstance(old, NumericHistogram) else choose_bucket_edges(x)
            counts = np.bincount(np.searchsorted(edges, x), minlength=len(edges) + 1) * (present / max(1, len(x)))
            low, high = (None if np.isnan(v[j]) else float(v[j]) for v in (self.low, self.high))
            histograms[name] = NumericHistogram(edges, tuple(counts.round(1).tolist()), self.missing[name], low, high)
        for name, counter in self.counts.items():
            table = counter.to_sorted_table()
            values = dict(zip(table["value"].to_pylist(), table["count"].to_pylist(), strict=True))
            histograms[name] = CategoryCounts({}, self.missing[name], counter.forgotten).plus(CategoryCounts(values, 0))
        for name in self.kinds.others:
            histograms[name] = NumericHistogram(
                (), (float(total - self.missing[name]),), self.missing[name], None, None
            )
        return histograms


@dataclass(frozen=True)
class ReferenceStatistics:
    """Statistics of all data that a model has been trained on, against which new data is checked for drift.

    Attributes:
        columns: Histogram of each column. A partition that changed and was trained on again counts twice.
        partitions: Row counts of recent partitions.
        drift: Each column's population stability index in recent runs.
        uniform_labels: Labels that have filled a whole partition, such as the sales of 0 on a holiday.
        contents: The content type of each image, list or text column whose summary statistics are in `columns`.
    """

    columns: Mapping[str, ColumnHistogram] = field(default_factory=dict)
    partitions: Mapping[str, int] = field(default_factory=dict)
    drift: Mapping[str, Sequence[float]] = field(default_factory=dict)
    uniform_labels: Sequence[Any] = field(default=(), kw_only=True)
    contents: Mapping[str, Content] = field(default_factory=dict, kw_only=True)

    def with_new_run(
        self, columns: Mapping[str, ColumnHistogram], partitions: Mapping[str, int], drift: Mapping[str, float]
    ) -> ReferenceStatistics:
        """Return these statistics updated with a new run's histograms, row counts and drift."""
        combined = {name: _add_histograms(self.columns.get(name), now) for name, now in columns.items()}
        recent = list((dict(self.partitions) | dict(partitions)).items())[-RECENT:]
        history = {name: [*self.drift.get(name, ()), round(index, 4)][-RECENT:] for name, index in drift.items()}
        all_columns = {**self.columns, **combined}
        return replace(self, columns=all_columns, partitions=dict(recent), drift={**self.drift, **history})

    def to_json(self) -> dict[str, Any]:
        """Convert the statistics to a JSON-compatible dict."""
        columns = {name: asdict(distribution) for name, distribution in self.columns.items()}
        return {
            "format_version": FORMAT_VERSION,
            "columns": columns,
            "partitions": dict(self.partitions),
            "drift": dict(self.drift),
            **({"uniform_labels": list(self.uniform_labels)} if self.uniform_labels else {}),
            **({"contents": dict(self.contents)} if self.contents else {}),
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> ReferenceStatistics:
        """Restore statistics from `to_json` output, raising ModelFormatError if their format is too new."""
        check_format_version(data, FORMAT_VERSION, "statistics.json")
        columns: dict[str, ColumnHistogram] = {}
        for name, d in data["columns"].items():
            if "edges" in d:
                columns[name] = NumericHistogram(**{**d, "edges": tuple(d["edges"]), "counts": tuple(d["counts"])})
            else:
                columns[name] = CategoryCounts(**d)
        optional = {name: data[name] for name in ("uniform_labels", "contents") if name in data}
        return cls(columns, data["partitions"], data["drift"], **optional)


def classify_columns(
    df: DataFrame, spec: DataSpec, target: str, *, has_tags: bool
) -> tuple[ColumnNamesByType, dict[str, Content]]:
    """Group the columns by how they are profiled. Also return the content type of each image, list or text feature."""
    types = dict(df.dtypes)
    undeclared = [name for name in spec.features if name not in spec.columns]
    sample = sample_strings(df, [name for name in undeclared if types[name] == "string"])
    detected = {name: detect_text_or_sparse_vector(pa.chunked_array([sample[name]]), spec.missing) for name in sample}
    detected |= detect_sparse_vectors(open_source(df), undeclared)
    # Spark cannot cast formatted numbers or times, and as categories nearly all of their values would be unseen.
    numbers = {name: kind for name, kind in spec.columns.items() if isinstance(kind, Number)}
    formatted = {name for name, kind in numbers.items() if kind.format or kind.unit or kind.decimal == ","}
    for name in sample.keys() - set(spec.text):
        has_format = is_formatted(name, sample[name], spec.missing)
        if has_format or choose_unit(name, sample[name], spec.missing) not in ("", LEVELS):
            formatted.add(name)
    if target == "values" and not has_tags and types.get(spec.label_name) == "string":
        labels = sample_strings(df, [spec.label_name])[spec.label_name]
        formatted |= {spec.label_name} if spec.label_unit or find_label_unit(labels, spec.missing) else set()
    groups: dict[str, list[str]] = {"numbers": [], "categories": [], "others": []}
    contents = dict[str, Content]()
    for name in dict.fromkeys((*spec.features, *spec.label_columns)):
        kind = types[name].partition("(")[0]
        declared = spec.columns.get(name) or detected.get(name)
        scalar = kind in ("tinyint", "smallint", "int", "bigint", "float", "double", "decimal", "boolean", "string")
        scalar &= declared is None or declared.drift_group != "others"
        scalar &= not (kind == "string" and name in formatted)
        if name in spec.features and (content := _find_content(name, kind, declared, spec, sample.get(name))):
            contents[name] = content
            scalar = False
        categorical = kind in ("string", "boolean") if declared is None else declared.drift_group == "categories"
        if name in spec.label_columns:
            categorical = target == "classes" or kind == "boolean" or (kind == "string" and has_tags)
            if spec.task_name == MULTITASK or len({types[each] for each in spec.label_columns}) > 1:
                own = spec.label_tasks.get(name)
                categorical = own == "classification" if own else kind in ("boolean", "string")
        groups["others" if not scalar else "categories" if categorical else "numbers"].append(name)
    inferred = infer_event_fields(spec, open_source(df), guess_columns).columns
    contents |= {name: asdict(kind) for name, kind in inferred.items() if kind.fields}
    return ColumnNamesByType(*(tuple(names) for names in groups.values())), contents


def select_contents(df: DataFrame, contents: Mapping[str, Content]) -> dict[str, Column]:
    """Return the Spark column that `summarize_column` needs for each name in `contents`, if `df` has its sources."""
    columns = {}
    for name, content in contents.items():
        needed = [name] if isinstance(content, str) else [name, *filter(None, [content["time"]])]
        if {*needed} <= {*df.columns}:
            columns[name] = quote_column(name) if isinstance(content, str) else F.struct(*map(quote_column, needed))
    return columns


def _find_content(
    name: str, spark_type: str, kind: Kind | None, spec: DataSpec, sample: pa.Array | None
) -> Content | None:
    """Return the content type of a summarized feature, or else None. `sample` holds its first strings."""
    if isinstance(kind, Audio):  # whose bytes would be measured as pixels
        return None
    strings = [] if sample is None else sample.drop_null().to_pylist()
    is_named = spec.features == (name,) and bool(strings) and all(map(IMAGE_NAME.fullmatch, strings))
    is_file = spark_type == "binary" or spark_type.startswith(("struct<bytes:", "struct<origin:", "struct<path:"))
    if is_named or is_file or isinstance(kind, Image) or (spec.image != "none" and spark_type == "string"):
        return "image"
    if spark_type.startswith("array<"):
        return "strings" if spark_type == "array<string>" else "list"
    return "text" if isinstance(kind, Text) and spark_type == "string" else None


def profile_rows(
    df: DataFrame,
    partition: str,
    kinds: ColumnNamesByType,
    missing: Iterable[str],
    *,
    label: str | None = None,
    contents: Mapping[str, Content] | None = None,
) -> DataProfile:
    """Compute a DataFrame's column statistics, including the summary statistics of the columns in `contents`.

    `missing` lists the strings to treat as null. One pass suffices, unless duplicates would bias the sample of a large
    table.
    """
    contents = contents or {}
    columns = [quote_column(partition).cast("string"), row_hash(df), *select_checked_values(df, kinds, missing)]
    columns += select_contents(df, contents).values()
    selected = df.select(*(c.alias(f"c{i}") for i, c in enumerate(columns)))
    elements = name_categorical_summaries(contents)
    numbers = (name for name in name_summaries(contents) if name not in elements)
    kinds = kinds._replace(numbers=(*kinds.numbers, *numbers), categories=(*elements, *kinds.categories))
    profile = _profile_columns(selected, kinds, label, contents)
    profile.contents = contents
    if kinds.numbers and profile.rows.total() > profile.sample.rows and profile.duplicate_fraction > MAX_DUPLICATES:
        profile.repeats = profile.duplicate_fraction * profile.rows.total()
        separated = selected.withColumn(f"c{HASH}", separate_copies(F.col(f"c{HASH}")))
        profile.sample = _profile_columns(separated, kinds, None, contents).sample
    return profile


def _profile_columns(
    selected: DataFrame, kinds: ColumnNamesByType, label: str | None, contents: Mapping[str, Content]
) -> DataProfile:
    slots = get_default_parallelism(selected.sparkSession)
    compute = partial(_profile_partition, kinds, label=label, contents=contents)
    try:
        profiles = collect_statistics(selected, slots, compute, partial(_merge_json, kinds))
    except SPARK_ERRORS as e:
        raise convert_ingest_error(e) from e
    return merge_profiles(kinds, profiles)


def select_checked_values(df: DataFrame, kinds: ColumnNamesByType, missing: Iterable[str]) -> list[Column]:
    """Select the numbers as doubles, the categories as strings, and a null flag for each other column."""
    texts = {name for name, kind in df.dtypes if kind == "string"}
    empty = list(missing)

    def trim_and_nullify_missing(name: str) -> Column:
        text = F.trim(quote_column(name))
        return F.when(~text.isin(empty), text) if name in texts else quote_column(name)

    return [
        *(trim_and_nullify_missing(name).try_cast("double") for name in kinds.numbers),
        *(trim_and_nullify_missing(name).cast("string") for name in kinds.categories),
        *(trim_and_nullify_missing(name).isNull() for name in kinds.others),
    ]


def merge_profiles(kinds: ColumnNamesByType, profiles: Iterable[str]) -> DataProfile:
    """Merge the column statistics that several Spark tasks computed and serialized as JSON."""
    total = DataProfile(kinds)
    for serialized in profiles:
        total.merge(DataProfile.from_json(kinds, serialized))
    return total


def _profile_partition(
    kinds: ColumnNamesByType, batches: Iterator[pa.RecordBatch], label: str | None, contents: Mapping[str, Content]
) -> str:
    """Profile batches that end with the columns of `contents`, whose summaries follow the numeric columns."""
    profile = DataProfile(kinds, label=label)
    position = 2 + len(kinds.numbers) - len(name_summaries(contents)) + len(name_categorical_summaries(contents))
    for batch in filter(len, batches):
        columns = batch.columns[: batch.num_columns - len(contents)]
        summaries = map(summarize_column, contents, contents.values(), batch.columns[len(columns) :])
        added = (column for each in summaries for column in each.values())
        columns[position:position] = sorted(added, key=lambda column: pa.types.is_string(column.type))
        profile.add(pa.record_batch(columns, names=list(map(str, range(len(columns))))))
    exclude_modules_from_gc()
    return profile.to_json()


def _merge_json(kinds: ColumnNamesByType, profiles: Iterable[str]) -> str:
    return merge_profiles(kinds, profiles).to_json()


def _add_histograms(before: ColumnHistogram | None, now: ColumnHistogram) -> ColumnHistogram:
    """Add two histograms of a column, or return the new one if they are incompatible."""
    if isinstance(before, NumericHistogram) and isinstance(now, NumericHistogram) and before.edges == now.edges:
        return before.plus(now)
    return before.plus(now) if isinstance(before, CategoryCounts) and isinstance(now, CategoryCounts) else now

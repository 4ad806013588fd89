"""Data sources of the Python API: Spark DataFrames, Arrow tables, pandas DataFrames and paths."""

from __future__ import annotations

import itertools
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, TypeGuard

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._counting import RowCounter
from sparkdl._stopping import StopRequest, use_stop_request
from sparkdl.api.frames import is_instance
from sparkdl.backends import Backend, LocalBackend, ProcessBackend, Shards
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.data import DataInfo, DataSpec, LabelMap, LocalShards, Placement, Preparation, write_local_shards
from sparkdl.data.io.arrow import get_logical_type, is_list, is_ml_vector_type, is_number
from sparkdl.data.io.files import FileDataset, find_format, open_file_dataset
from sparkdl.data.io.in_memory import to_arrow_table
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.io.options import SavedReaderSettings
from sparkdl.data.io.spark_intervals import list_duration_features, restore_intervals
from sparkdl.data.label_formats import get_label_format
from sparkdl.data.label_kinds.selection import get_label_kind
from sparkdl.data.ml_attributes import add_entries, check_ml_attributes, count_declared_entries, record_ml_attributes
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.memory_limit import name_memory_limit
from sparkdl.data.stats.grouped_split import write_with_nonempty_splits
from sparkdl.data.stats.time_split import count_times, list_counted_columns
from sparkdl.data.tabular.column_types import Kind
from sparkdl.data.tabular.kinds.pretrained import select_pretrained
from sparkdl.data.tabular.string_columns import Findings, examine_batches
from sparkdl.data.text.detection import SAMPLE_ROWS, detect_text_or_sparse_vector, may_be_text_or_sparse_vector
from sparkdl.data.text.encoders import drop_unread_weights, load_encoders
from sparkdl.errors import DataError
from sparkdl.limits import MAX_WORKERS, check_limit
from sparkdl.resources import available_cpus, is_cluster_driver, list_local_dirs

if TYPE_CHECKING:
    from pyspark.sql import DataFrame


LENGTH_ROWS = 1000  # from which a fit decides whether lists vary in length

Master = Literal["threads", "processes"]
Detect = Callable[[Sequence[str], Sequence[str]], dict[str, Kind]]  # (columns, missing markers) -> detected kinds
Refine = Callable[[DataSpec, Detect], DataSpec]


def is_spark_frame(data: object) -> TypeGuard[DataFrame]:
    """Return whether `data` is a Spark DataFrame, without importing PySpark."""
    return is_instance(data, "pyspark.sql", "DataFrame")


@contextmanager
def supervise(data: object) -> Iterator[StopRequest]:
    """Run the block as one operation on `data`, which stops if its Spark jobs are cancelled or Spark fails."""
    if not is_spark_frame(data):
        with use_stop_request() as request:
            yield request
        return
    require_batch(data)
    from sparkdl.spark.supervision import supervise_session

    with supervise_session(data.sparkSession) as request, name_memory_limit(data.sparkSession):
        yield request


def require_batch(data: object) -> None:
    """Raise DataError for a streaming DataFrame, or one whose session has stopped."""
    if not is_spark_frame(data):
        return
    from sparkdl.spark.jobs import require_running_session

    require_running_session(data.sparkSession)
    if data.isStreaming:
        raise DataError(
            "Training and evaluation need a batch DataFrame; got a streaming one. Read the data with spark.read, or "
            "write the stream to a partitioned table and retrain on that table. See docs/retraining.md#streams."
        )


def create_backend(data: object, workers: int = 0, master: Master | Backend = "threads") -> Backend:
    """Create a Spark backend for a Spark DataFrame, and a local backend for any other data.

    `master` selects the type of local backend. `workers=0` uses all CPUs.
    """
    check_limit("workers", workers or 0, MAX_WORKERS, lowest=0)
    if is_spark_frame(data):
        # Imported lazily: Spark Connect needs no JVM gateway, classic Spark no gRPC, and local training neither.
        from sparkdl.spark.jobs import is_connect_session

        if is_connect_session(data.sparkSession):
            from sparkdl.backends.spark.connect.backend import ConnectBackend

            return ConnectBackend(data.sparkSession)
        from sparkdl.backends.spark.classic.backend import SparkBackend

        return SparkBackend(data.sparkSession)
    if not isinstance(master, str):
        return master
    return (ProcessBackend if master == "processes" else LocalBackend)(workers or available_cpus())


def expand_vector_features_in_spec(data: object, spec: DataSpec) -> DataSpec:
    """Return a `DataSpec` in which each element of a vector or array column is a separate tabular feature.

    Without ML attributes, the first row gives the length.
    """
    if spec.shape is not None or spec.image != "none":
        return spec
    try:
        if isinstance(data, str | os.PathLike) and find_format(data) == "csv":  # slow to open, and without arrays
            return spec
        source = _open_source(data, None, spec, info=None, labels=None, preprocess=None)
    except DataError:  # reported when the rows are read, after the other arguments are validated
        return spec
    sizes = {}
    for field in source.get_fields([name for name in spec.features if name not in spec.columns]):
        kind = get_logical_type(field.type)
        has_numbers = is_list(kind) and is_number(kind.value_type) and not pa.types.is_boolean(kind.value_type)
        if has_numbers and not is_spark_frame(data):  # lists of several lengths need a declared kind
            has_numbers = len(set(map(tuple, source.sample_lengths([field.name])))) == 1
        if has_numbers or is_ml_vector_type(kind):
            size = count_declared_entries(source.rows, field.name)
            sizes[field.name] = size or _count_entries(source.read_first_row([field.name]).get(field.name, ()))
    return add_entries(source.rows, spec, sizes)


def _count_entries(vector: Any) -> int:
    """Return the length of a list, a Spark ML vector or the struct that stores one, which has no size if dense."""
    return (vector["size"] or len(vector["values"])) if isinstance(vector, dict) else len(vector)


@contextmanager
def materialize_shards(
    data: Any,
    spec: DataSpec,
    *,
    valid: Any = None,
    labels: LabelMap | None = None,
    preprocess: Preparation | None = None,
    workers: int = 0,
    master: Master | Backend = "threads",
    placement: Callable[[int], Placement] = Placement.from_rank_count,
    info: DataInfo | None = None,
    refine: Refine | None = None,
    infer: Callable[[DataSpec, Any], DataSpec] | None = None,
) -> Iterator[tuple[Backend, Shards]]:
    """Write the data to temporary files, one shard per worker, for the duration of a `with` block.

    The context manager yields the execution backend and the shards.

    Args:
        data: Spark DataFrame, Arrow table, pandas DataFrame or path.
        spec: The feature and label columns and their preprocessing.
        valid: Separate validation data.
        labels: Classes of an existing model. By default they are learned from the data.
        preprocess: Preprocessing of an existing model. By default it is fitted to the data.
        workers: Number of shards. 0 means one per task slot or CPU.
        master: Backend for data that is not a Spark DataFrame.
        placement: Function from the number of workers to the assignment of rows to ranks.
        info: Data description of an existing model. Files are parsed with that model's CSV options and column types.
        refine: Adapts the spec, given a function that detects free text and sparse vectors in the first rows.
        infer: Adapts the spec before `refine`, given the opened data source.

    Raises:
        DataError: If the data is unusable.
        ConfigError: If `placement` rejects the number of workers.
    """
    spec = load_encoders(spec)
    backend = create_backend(data, workers, master)
    source = _open_source(data, valid, spec, info=info, labels=labels, preprocess=preprocess)
    ranks = placement(workers or source.count_slots())
    spec = get_label_kind(spec).add_names(spec, labels, source.read_schema)
    spec = spec if infer is None else infer(spec, source)
    spec = spec if refine is None else refine(spec, source.detect_column_kinds)
    shares_cores = len(ranks.parts) > 1 and not is_spark_frame(data)  # BLAS threads would compete with the workers
    with source.write_shards(spec, ranks) as shards, single_threaded_blas() if shares_cores else nullcontext():
        yield backend, shards


def _open_source(
    data: Any,
    valid: Any,
    spec: DataSpec,
    *,
    info: DataInfo | None,
    labels: LabelMap | None,
    preprocess: Preparation | None,
    value_counts: Mapping[str, pa.Table] | None = None,
) -> Source:
    """Open training data without reading its rows. The arguments are those of `materialize_shards`."""
    fitted = {"labels": labels, "preprocess": preprocess, "value_counts": value_counts}
    if is_spark_frame(data):
        return _SparkSource(data, valid, spec, info, fitted)
    if info is None and preprocess is not None:  # the column types of the model still apply
        info = DataInfo(spec, (), (), (), (), preprocess, labels)
    return _LocalSource(data, valid, spec, info, fitted)


class _SparkSource:
    """Training and validation rows in Spark DataFrames. Methods import lazily, since local fits need no PySpark."""

    def __init__(
        self, data: DataFrame, valid: Any, spec: DataSpec, info: DataInfo | None, fitted: dict[str, Any]
    ) -> None:
        require_batch(data)
        require_batch(valid)
        if info is not None:
            check_ml_attributes(data, info, spec.required_columns)
        self.rows = data
        self._info = info
        self._valid = valid
        self._fitted = fitted
        self._sample: dict[str, pa.Array] = {}

    @property
    def column_names(self) -> list[str]:
        """The names of all columns."""
        return self.rows.columns

    def read_first_row(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the first value of each named column that is not null, as a Python object."""
        from sparkdl.data.spark.sampling import read_first_row

        return read_first_row(self.rows, names)

    def sample_rows(self, names: Sequence[str], count: int) -> list[Sequence[Any]]:
        """Return the values of the named columns in the first rows in which none of them is null."""
        from sparkdl.data.spark.sampling import sample_rows

        return sample_rows(self.rows, names, count)

    def sample_lengths(self, names: Sequence[str]) -> list[list[int]]:
        """Return the lengths of the named list columns in the first rows in which none of them is null."""
        from sparkdl.data.spark.sampling import sample_lengths

        return sample_lengths(self.rows, names, LENGTH_ROWS)

    def measure_lengths(self, spec: DataSpec, name: str) -> tuple[int, int]:
        """Return the least and the greatest length of a column's lists in the training and validation rows, or 0."""
        from sparkdl.data.spark.sampling import measure_lengths

        lengths = [n for df in (self.rows, self._valid) if is_spark_frame(df) for n in measure_lengths(df, name)]
        return min(lengths, default=0), max(lengths, default=0)

    def count_rows(self) -> int:
        """Count the rows, valid or not."""
        from sparkdl.data.spark.sampling import count_rows

        return count_rows(self.rows)

    def create_counter(self, title: str, spec: DataSpec, encoders: int) -> RowCounter:
        """Create a progress counter for embedding the training and validation rows."""
        from sparkdl.data.spark.sampling import count_rows
        from sparkdl.spark.jobs import is_connect_session

        spark = self.rows.sparkSession
        counter = RowCounter(title, sum(count_rows(df) for df in (self.rows, self._valid) if is_spark_frame(df)))
        return counter if is_connect_session(spark) else replace(counter, tally=spark.sparkContext.accumulator(0))

    def sample_times(self, spec: DataSpec) -> list[tuple[float, int]]:
        """Return a sample of the distinct values of `spec.valid_time`, each with its number of rows."""
        from sparkdl.data.spark.sampling import sample_times

        return sample_times(self.rows, spec)

    def count_slots(self) -> int:
        """Return how many tasks can read or train at once."""
        from sparkdl.spark.session import get_default_parallelism

        return get_default_parallelism(self.rows.sparkSession)

    def guess_shard_count(self, spec: DataSpec, slots: int) -> int:
        """Return the number of shards to write while the worker count is unknown."""
        from sparkdl.data.spark.parallelism import count_reading_tasks

        return count_reading_tasks(self.rows, spec, slots)

    def detect_column_kinds(self, names: Sequence[str], missing_markers: Sequence[str]) -> dict[str, Kind]:
        """Find free text and wide sparse vectors among the named columns, from the first rows."""
        from sparkdl.data.spark.sampling import detect_text_and_sparse_columns

        return detect_text_and_sparse_columns(self.rows, names, missing_markers, sample=self.sample)

    def get_fields(self, names: Sequence[str]) -> list[pa.Field]:
        """Return the Arrow fields of those named columns that occur exactly once."""
        from sparkdl.data.spark.materialize import to_arrow_field

        counts = Counter(self.rows.columns)
        return [to_arrow_field(self.rows.schema[name], "UTC") for name in names if counts[name] == 1]

    def sample(self, names: Sequence[str]) -> dict[str, pa.Array]:
        """Return the first rows of scalar columns, possibly as strings. Each column is read only once."""
        from sparkdl.data.spark.sampling import sample_strings

        self._sample |= sample_strings(self.rows, [name for name in names if name not in self._sample])
        return {name: self._sample[name] for name in names}

    def read_schema(self, name: str) -> pa.Schema:
        """Return the schema, with its metadata, of the Parquet file that a column comes from."""
        from sparkdl.data.spark.parquet_types import read_footer_schema

        return read_footer_schema(self.rows, name)

    def examine_strings(
        self, names: Sequence[str], missing_markers: Sequence[str], units: Mapping[str, str] | None = None
    ) -> dict[str, Findings]:
        """Find out which number and time formats fit all rows of string columns, some of which have `units`."""
        from sparkdl.data.spark.sampling import examine_strings

        return examine_strings(self.rows, names, missing_markers, units=units)

    @contextmanager
    def write_shards(self, spec: DataSpec, placement: Placement) -> Iterator[Shards]:
        """Write the rows to the executors' disks for the duration of a `with` block."""
        from sparkdl.backends.spark.broadcast import broadcast_cached
        from sparkdl.data.spark.files import get_saved_reader_settings
        from sparkdl.data.spark.materialize import write_shards

        if spec.pads_labels:
            spec = spec.pad_labels(max(1, *self.measure_lengths(spec, spec.label_name)))

        def share_encoders(packings: Sequence[RowStorageSpec]) -> Any:
            return broadcast_cached(self.rows.sparkSession, list(map(drop_unread_weights, packings)))

        share = share_encoders if select_pretrained(spec.columns) else None
        write = partial(write_shards, self.rows, shards=placement, valid_df=self._valid, share=share, **self._fitted)
        known = _find_label_format(spec, get_saved_reader_settings(self.rows), self._info)
        with write_with_nonempty_splits(write, spec, _label_format=known) as shards:
            shards.info = record_ml_attributes(self.rows, shards.info)
            if self._valid is not None:
                check_ml_attributes(self._valid, shards.info, spec.required_columns)
            yield shards


class _LocalSource:
    """Training and validation rows in files or in memory. The methods are those of `_SparkSource`."""

    def __init__(self, data: Any, valid: Any, spec: DataSpec, info: DataInfo | None, fitted: dict[str, Any]) -> None:
        self.rows = _open_local_data(data, spec, info)
        if info is not None:
            check_ml_attributes(self.rows, info, spec.required_columns)
        self._valid = valid
        self._held_out: FileDataset | pa.Table | None = None
        self._info = info
        self._fitted = fitted

    @property
    def column_names(self) -> list[str]:
        return list(self.rows.schema.names)

    def read_first_row(self, names: Sequence[str]) -> dict[str, Any]:
        row: dict[str, Any] = {}
        for batch in _iterate_batches(self.rows):
            for name in set(names) - row.keys():
                if (value := next((v for v in decode_arrow_encodings(batch[name]) if v.is_valid), None)) is not None:
                    row[name] = value.as_py()
            if len(row) == len(names):
                break
        return row

    def sample_rows(self, names: Sequence[str], count: int) -> list[Sequence[Any]]:
        batches = (batch.slice(0, count) for batch in _iterate_batches(self.rows))
        parts = ([decode_arrow_encodings(batch[name]).to_pylist() for name in names] for batch in batches)
        rows = (row for columns in parts for row in zip(*columns, strict=True) if None not in row)
        return list(itertools.islice(rows, count))

    def sample_lengths(self, names: Sequence[str]) -> list[list[int]]:
        rows: list[list[int]] = []
        for batch in _iterate_batches(self.rows):
            columns = [_measure_lists(batch.slice(0, LENGTH_ROWS), name).to_pylist() for name in names]
            rows += [list(row) for row in zip(*columns, strict=True) if None not in row]
            if len(rows) >= LENGTH_ROWS:
                break
        return rows[:LENGTH_ROWS]

    def measure_lengths(self, spec: DataSpec, name: str) -> tuple[int, int]:
        tables = (data for data in (self.rows, self._open_valid(spec)) if data is not None)
        extremes = (pc.min_max(_measure_lists(batch, name)) for data in tables for batch in _iterate_batches(data))
        lengths = [n for each in extremes for n in each.as_py().values() if n is not None]
        return min(lengths, default=0), max(lengths, default=0)

    def _open_valid(self, spec: DataSpec) -> FileDataset | pa.Table | None:
        files = self.rows if isinstance(self.rows, FileDataset) else None
        if self._held_out is None and self._valid is not None:  # a stream can be read only once
            self._held_out = _open_local_data(self._valid, spec, self._info, files)
        return self._held_out

    def count_rows(self) -> int:
        return sum(batch.num_rows for batch in _iterate_batches(self.rows))

    def create_counter(self, title: str, spec: DataSpec, encoders: int) -> RowCounter:
        tables = (data for data in (self.rows, self._open_valid(spec)) if data is not None)
        return RowCounter(title, sum(batch.num_rows for data in tables for batch in _iterate_batches(data)), encoders)

    def sample_times(self, spec: DataSpec) -> list[tuple[float, int]]:
        batches = (batch.select(list_counted_columns(spec)) for batch in _iterate_batches(self.rows))
        return [(row["time"], row["rows"]) for found in count_times(spec, batches) for row in found.to_pylist()]

    def count_slots(self) -> int:
        return available_cpus()

    def guess_shard_count(self, spec: DataSpec, slots: int) -> int:
        return 1  # this process reads all rows

    def detect_column_kinds(self, names: Sequence[str], missing_markers: Sequence[str]) -> dict[str, Kind]:
        sample = self.sample([f.name for f in self.get_fields(names) if may_be_text_or_sparse_vector(f.type)])
        kinds = {
            name: detect_text_or_sparse_vector(pa.chunked_array([values]), missing_markers)
            for name, values in sample.items()
        }
        return {name: kind for name, kind in kinds.items() if kind is not None}

    def get_fields(self, names: Sequence[str]) -> list[pa.Field]:
        schema = self.rows.schema
        counts = Counter(schema.names)
        return [schema.field(name) for name in names if counts[name] == 1]

    def sample(self, names: Sequence[str]) -> dict[str, pa.Array]:
        batches = []
        remaining = SAMPLE_ROWS
        for batch in _iterate_batches(self.rows) if names else ():
            batches.append(batch.select(names).slice(0, remaining))
            if not (remaining := remaining - batches[-1].num_rows):
                break
        return {
            name: pa.concat_arrays([decode_arrow_encodings(batch[name]) for batch in batches] or [pa.nulls(0)])
            for name in names
        }

    def read_schema(self, name: str) -> pa.Schema:
        return self.rows.schema

    def examine_strings(
        self, names: Sequence[str], missing_markers: Sequence[str], units: Mapping[str, str] | None = None
    ) -> dict[str, Findings]:
        batches = (batch.select(names) for batch in _iterate_batches(self.rows))
        return examine_batches(batches, missing_markers, units=units)

    @contextmanager
    def write_shards(self, spec: DataSpec, placement: Placement) -> Iterator[Shards]:
        files = self.rows if isinstance(self.rows, FileDataset) else None
        held_out = self._open_valid(spec)
        if spec.pads_labels:
            spec = spec.pad_labels(max(1, *self.measure_lengths(spec, spec.label_name)))
        disk = list_local_dirs()[0] if is_cluster_driver() else None  # a node's /tmp is small
        with tempfile.TemporaryDirectory(prefix="sparkdl-", dir=disk) as folder:

            def write(split: DataSpec, **options: Any) -> LocalShards:
                valid = None if held_out is None else _iterate_batches(held_out)
                return write_local_shards(
                    _iterate_batches(self.rows), split, placement, folder, valid=valid, **self._fitted, **options
                )

            known = _find_label_format(spec, None if files is None else files.choices, self._info)
            with write_with_nonempty_splits(write, spec, _label_format=known) as shards:
                if files is not None and files.choices.detected:
                    shards.info = replace(shards.info, csv=files.choices.options, detected=files.choices.detected)
                shards.info = record_ml_attributes(self.rows, shards.info)
                if held_out is not None:
                    check_ml_attributes(held_out, shards.info, spec.required_columns)
                yield shards


Source = _SparkSource | _LocalSource


def _measure_lists(batch: pa.RecordBatch, name: str) -> pa.Array:
    """Return the length of each list in a column. It is null for a missing list, and for any other value."""
    values = decode_arrow_encodings(batch[name]) if batch.schema.names.count(name) == 1 else pa.nulls(0)
    return pc.list_value_length(values) if is_list(values.type) else pa.nulls(len(values), pa.int64())


def get_file_formats(rows: Any) -> Mapping[str, str]:
    """Return the detected value format of each column in file order, or {} unless the rows come from text files."""
    if is_spark_frame(rows):
        from sparkdl.data.spark.files import get_saved_reader_settings

        files = get_saved_reader_settings(rows)
    else:
        files = getattr(rows, "choices", None)
    return {} if files is None else files.detected.get("columns", {})


def _find_label_format(spec: DataSpec, files: SavedReaderSettings | None, info: DataInfo | None) -> str:
    """Return the number format of the label in the files that are read, or else in the model's training data."""
    in_files = get_label_format(files.detected, spec.label_name) if files else ""
    return in_files or (get_label_format(info.detected, info.spec.label_name) if info else "")


def read_rows(data: object, info: DataInfo, labelled: bool = False) -> Iterator[pa.RecordBatch]:
    """Read a path, pandas DataFrame or Arrow table as batches for the model that `info` describes.

    Text files are read with the model's column types and CSV options. `labelled` also reads the label and weight.
    """
    return _iterate_batches(_open_local_data(data, info.evaluation_spec if labelled else info.scoring_spec, info))


def _open_local_data(
    data: object, spec: DataSpec, info: DataInfo | None, like: FileDataset | None = None
) -> FileDataset | pa.Table:
    if isinstance(data, pa.Table) and data.schema.metadata:
        data = restore_intervals(data, list_duration_features(spec, info))
    if not isinstance(data, str | os.PathLike):
        return to_arrow_table(data, spec.required_columns)
    files = open_file_dataset(data, spec=spec, info=info, like=like, columns=spec.required_columns)
    files.require_columns(spec.required_columns, data)
    return files


def _iterate_batches(table: FileDataset | pa.Table) -> Iterator[pa.RecordBatch]:
    return table.batches() if isinstance(table, FileDataset) else iter(table.to_batches())

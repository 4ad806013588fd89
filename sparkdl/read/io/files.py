"""Streaming reader for Parquet, Feather, CSV, JSON and Excel files and for Delta and Iceberg tables, without Spark."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from sparkdl._base.credentials import redact
from sparkdl._base.limits import explain_memory_error
from sparkdl._base.text import format_suggestion
from sparkdl.columns.conventions.tag_names import add_tag_names
from sparkdl.columns.conventions.word_rows import list_sentence_names
from sparkdl.columns.vision.values import IMAGE_NAME
from sparkdl.data.info import DataInfo
from sparkdl.data.ml_attributes import METADATA_KEY, add_footer_metadata, compare_ml_attributes
from sparkdl.data.schema import advise_on_header, require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io import decoding, image_files
from sparkdl.read.io import options as reader_options
from sparkdl.read.io._excel import CellTypes, convert_workbook_to_csv
from sparkdl.read.io._signatures import guess_text_format
from sparkdl.read.io.arrow import find_common_type, get_logical_type, is_text
from sparkdl.read.io.copies import ORIGINAL, CopyTarget
from sparkdl.read.io.decoding import decode_document
from sparkdl.read.io.hive_partitions import infer_partition_types, parse_partitions
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.io.periods import PERIOD_KEY, get_period
from sparkdl.read.io.scored_inputs import ONE_FILE, LenientColumns, require_features_in_files
from sparkdl.read.io.sentences import TagRequest
from sparkdl.read.io.spark_intervals import list_duration_features, restore_intervals
from sparkdl.read.io.stored_metadata import is_row_number, list_index_levels, merge_metadata
from sparkdl.read.io.text_table import CsvJsonReader, FileSplit, SchemaScanResult
from sparkdl.read.io.unpacking import NOT_ON_SPARK, UNPACKING_ERRORS, Content, unpack
from sparkdl.read.layouts import contents
from sparkdl.read.layouts.examples import Examples, list_examples, list_telling_columns
from sparkdl.read.layouts.matching import Listing
from sparkdl.read.layouts.named_files import SAMPLE_NAMES, may_have_files
from sparkdl.read.names import (
    ListUnused,
    match_batch,
    match_column_name_case,
    resolve_names,
    select_fields,
    select_sources,
    unify_spellings,
)
from sparkdl.read.tables import opening
from sparkdl.read.tables.options import check_unknown_options
from sparkdl.read.tables.scans import TableSource, run_scan, sum_file_row_counts
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import arrow_filesystem, is_remote, open_filesystem
from sparkdl.storage.location import EMPTY_MARKER, Location, find_nested_table

FOLDER_FORMAT = "folder of examples"  # one file per row
BATCH_ROWS = 10_000
IMAGE_BATCH_ROWS = 256  # paths, which grow when they are decoded
BATCH_BYTES = 16 << 20  # bounds batches of wide rows, such as images
KEPT_BYTES = 16 << 20  # text files whose parsed rows fit in this are parsed only once
READ_BYTES = 64 << 10  # read buffer per column; without one, PyArrow loads whole row groups
REMOTE_READ_BYTES = 4 << 20  # larger, because each read is a request
# Options of Spark's parsers that matter only if a file contains their value.
MARKER_OPTIONS = ("nanvalue", "positiveinf", "negativeinf", "chartoescapequoteescaping")
# Those that change no value of a file that the strict parser accepts.
LENIENT_OPTIONS = re.compile(r"(?i)max\w+|allow\w+|samplingRatio|columnNameOfCorruptRecord|unescapedQuoteHandling")


@dataclass(frozen=True)
class DataFile:
    """A data file's display name and location, and the column values from its Hive-style `key=value` folders."""

    name: str
    filesystem: fs.FileSystem
    path: str
    partitions: dict[str, str | None]
    sheet: str | None = None
    relative_path: str = ""  # from the folder that was listed

    @property
    def extension(self) -> str:
        return self.path.lower().rpartition(".")[2]

    @contextmanager
    def open(self) -> Iterator[Content]:
        with (
            _convert_io_errors_to_data_error(self.name),
            self.filesystem.open_input_file(self.path) as file,
            unpack(file, self.name) as content,
        ):
            yield content

    @contextmanager
    def open_seekable(self) -> Iterator[Any]:
        """Open the data for random access. Packed data is unpacked into memory."""
        with self.open() as content:
            yield content.stream if content.packing is None else pa.BufferReader(content.stream.read())

    @contextmanager
    def open_text(self) -> Iterator[FileSplit]:
        """Open the file as text. A workbook gives CSV."""
        with self.open() as content:
            stream = content.stream
            cells = CellTypes()
            if content.format == "excel":
                text, cells = self._sheet_as_csv
                stream = pa.BufferReader(text)
            yield FileSplit(self.name, self._read_chunks(stream), cells=cells)

    def _read_chunks(self, stream: Any) -> Iterator[bytes]:
        with _convert_io_errors_to_data_error(self.name):
            yield from iter(partial(stream.read, decoding.BLOCK_BYTES), b"")

    @cached_property
    def _sheet_as_csv(self) -> tuple[bytes, CellTypes]:
        with self.open() as content:
            return convert_workbook_to_csv(content.stream.read(), self.name, self.sheet)


@dataclass(frozen=True)
class FileDataset:
    """A set of data files that can be streamed as Arrow batches with one common schema.

    Attributes:
        schema: The selected columns.
        all_names: Names of all columns in the files, selected or not.
        choices: Reader options and detected formats. Empty for Parquet.
    """

    schema: pa.Schema
    all_names: Sequence[str]
    choices: reader_options.SavedReaderSettings
    data_files: Sequence[DataFile]
    _read: Callable[[DataFile, Sequence[str]], Iterator[pa.RecordBatch]]
    # The columns to which `read_files` gives another type on Spark.
    spark_types: Mapping[str, pa.DataType] = dataclasses.field(default_factory=dict)
    _columns: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)  # the names in each file
    _lenient: LenientColumns = LenientColumns()  # of the model that scores the files

    def require_columns(self, names: Collection[str], path: str | os.PathLike[str]) -> None:
        """Raise DataError, naming `path`, unless the files have all of the named columns."""
        found = resolve_names(names, self.schema)
        try:
            require_columns_exactly_once([name for name in names if name not in found], self.all_names)
        except DataError as error:
            no_header = self.choices.detected.get("format") == "csv" and set(names).isdisjoint(self.all_names)
            hint = advise_on_header(names, self.all_names, is_suspected=no_header)
            raise DataError(f"{redact(os.fspath(path))}: {str(error).removesuffix(hint)}{hint}") from None

    def select(self, names: Collection[str]) -> FileDataset:
        """Return the dataset with only the named columns, so that the others are not read."""
        return replace(self, schema=pa.schema([field for field in self.schema if field.name in names]))

    def batches(self) -> Iterator[pa.RecordBatch]:
        """Read all files in order, a few MiB at a time."""
        scope = ONE_FILE if len(self.data_files) > 1 else None
        batches = chain.from_iterable(self._lenient.check(self._read_file(f), f.name, scope) for f in self.data_files)
        return self._lenient.check(batches, "the files") if scope else batches

    def _read_file(self, file: DataFile) -> Iterator[pa.RecordBatch]:
        with _convert_io_errors_to_data_error(file.name):
            for batch in self._read(file, [name for name in self.schema.names if name not in file.partitions]):
                yield cast_batch_to_schema(batch, self.schema, file.partitions, file.name)


def read_path(
    path: str | os.PathLike[str], columns: Sequence[str] | None = None, text: Sequence[str] = ()
) -> Iterator[pa.RecordBatch]:
    """Read Parquet, Feather, CSV, JSON or Excel files as a stream of Arrow batches.

    Columns are matched by name and widened to a type that holds the values of all files. A column is null for the rows
    of a file that lacks it. Folders named `key=value` become columns, as in Spark. A folder of images gives their
    paths as `image`, and their class folders as `label` or their masks as `mask`. Documents give `text` and `label`.

    Args:
        path: File, folder or object-store URL. Use `DataFiles` to add reader options.
        columns: Columns to read. Defaults to all.
        text: Columns of text files or folders that stay strings even if they look like numbers, such as "04".

    Yields:
        Batches of a few MiB, all with the same schema.

    Raises:
        DataError: If a file is missing, malformed or ambiguous, or a column is absent or has incompatible types.
        ConfigError: If the format or a reader option is invalid or needs Spark.
    """
    table = open_file_dataset(path, columns=columns, text_columns=text)
    table.require_columns(columns or (), path)
    yield from table.batches()


def open_file_dataset(
    path: str | os.PathLike[str],
    *,
    spec: DataSpec | None = None,
    info: DataInfo | None = None,
    like: FileDataset | reader_options.SavedReaderSettings | None = None,
    columns: Collection[str] | None = None,
    expected_columns: Collection[str] = (),
    text_columns: Collection[str] = (),
    _copies: CopyTarget | None = None,
    _tags: TagRequest | None = None,
    _unused: ListUnused | None = None,
) -> FileDataset:
    """List the data files at a path and determine their schema. Text files are scanned completely.

    Args:
        path: File, folder, object-store URL or `DataFiles`.
        spec: Data spec for training. It restricts the types of the columns that it describes.
        info: Data description of a trained model, whose column types and reader options apply.
        like: Training files whose reader options and detected formats are reused when opening validation or test files.
        columns: Columns to keep. Absent ones are ignored. Defaults to all.
        expected_columns: Further column names that help to find a CSV header.
        text_columns: Further columns that stay strings.

    Returns:
        The files with their common schema. Call `batches()` on the result to read the rows.

    Raises:
        DataError: If a file is missing, malformed or ambiguous.
        ConfigError: If the format or a reader option is invalid or needs Spark.
    """
    source = path if isinstance(path, reader_options.DataFiles) else reader_options.DataFiles(path)
    scored_by = info if info is not None and spec in (None, info.scoring_spec, info.evaluation_spec) else None
    if table := _find_table(source):
        return replace(_open_table_dataset(table, columns), _lenient=LenientColumns.of(scored_by))
    sheet, options = reader_options.split_sheet_option(source.options)
    files = [replace(file, sheet=sheet) for file in list_data_files(os.fspath(source), source.format)]
    requested = list_telling_columns(spec, info, [*expected_columns, *(columns or ())])
    listing = None if source.format else _make_listing(os.fspath(source), files, requested)
    choices = like.choices if isinstance(like, FileDataset) else like
    # Options that describe a table, also those of the training files, settle what text files are.
    inherited = choices.options if choices else getattr(info, "csv", {})
    if listing and (listing.contents != contents.TEXTS or {*source.options, *inherited} <= {"encoding"}):
        examples = list_examples(listing, open_filesystem(listing.root), spec, info, expected_columns)
        if isinstance(examples, Examples):
            return _open_examples(examples, listing.contents, source.options, columns, inherited)
        source = replace(source, path=examples)
        files = [replace(file, sheet=sheet) for file in list_data_files(examples, None)]
    file_format = _choose_table_format(files, source.format)
    reader = CsvJsonReader(
        file_format,
        options,
        spec=spec,
        info=info,
        like=choices,
        columns=columns,
        expected_columns=expected_columns,
        text_columns=text_columns,
        _copies=_copies,
        _tags=_tags,
        _unused=_unused,
    )
    _check_readable_without_spark(reader, options, files)
    name = redact(os.fspath(source))
    backups = {file.name for file in files if file.name != name and reader_options.is_backup_file(file.path)}
    reader_options.report_skipped_backups(name, backups, len(files))
    files = [_respell_partitions(file, columns or ()) for file in files if file.name not in backups]
    folders = [file.partitions for file in files]
    partitions = infer_partition_types(folders, reader._list_text_partitions(folders))
    if file_format == "parquet":
        durations = list_duration_features(spec, info)
        read_schema = partial(_read_parquet_schema, durations=durations)
        read_file = partial(_read_parquet_file, durations=durations)
        dataset = _open_columnar_files(files, columns, partitions, read_schema, read_file, _unused)
    elif file_format == "feather":
        dataset = _open_columnar_files(files, columns, partitions, _read_feather_schema, _read_feather_file, _unused)
    else:
        dataset = _open_text_files(files, reader, partitions, name)
    if _copies is not None and _copies.replaces_input and file_format not in reader_options.TEXT_FORMATS:
        _copies.require_column_types(file_format)
        dataset = _add_stored_columns(dataset)
    if scored_by is not None:
        require_features_in_files(dataset._columns, scored_by, omits_nulls=file_format == "json")
    return _resolve_file_columns(replace(dataset, _lenient=LenientColumns.of(scored_by)), os.fspath(source), spec, info)


def _add_stored_columns(dataset: FileDataset) -> FileDataset:
    """Add a copy of each column in its stored type, such as a categorical, and keep the index and the metadata."""

    def read_batches(file: DataFile, wanted: Sequence[str]) -> Iterator[pa.RecordBatch]:
        sources = list(dict.fromkeys(name.removeprefix(ORIGINAL) for name in wanted))
        start = 0
        for batch in dataset._read(file, sources):
            read = match_batch(batch, sources)
            columns = {n: c.cast(widen(c.type)) for n, c in zip(read.schema.names, read.columns, strict=True)}
            for name, level in levels[file.name].items():
                if level and name in index:  # pandas stores only the ends of a range
                    columns[name] = pa.array(level["start"] + level["step"] * np.arange(start, start + len(batch)))
            start += len(batch)
            yield pa.record_batch(columns | {ORIGINAL + name: column for name, column in columns.items()})

    def widen(kind: pa.DataType) -> pa.DataType:
        is_shared = pa.types.is_dictionary(kind) and len(dataset.data_files) > 1
        return pa.dictionary(pa.int32(), kind.value_type, kind.ordered) if is_shared else kind

    def list_levels(file: DataFile, schema: pa.Schema) -> dict[str, dict[str, Any] | None]:
        return list_index_levels(schema, lambda: sum(map(len, dataset._read(file, schema.names[:1]))))

    names = [name for name in dataset.schema.names if name not in dataset.data_files[0].partitions]
    heads = (next(dataset._read(file, names), pa.record_batch([])) for file in dataset.data_files)
    schemas = [batch.schema for batch in heads]
    levels = {file.name: list_levels(file, schema) for file, schema in zip(dataset.data_files, schemas, strict=True)}
    index = list({name: None for each in levels.values() for name, level in each.items() if not is_row_number(level)})
    fields = [*dataset.schema, *(pa.field(name, pa.int64()) for name in index if name not in dataset.schema.names)]
    retyped = []
    for field in map(dataset.schema.field, names):
        stored = [schema.field(field.name) for schema in schemas if field.name in schema.names]
        kinds = [widen(each.type) for each in stored]
        is_same = kinds and all(kind == kinds[0] and get_logical_type(kind) == field.type for kind in kinds)
        fields.append((stored[0].with_type(kinds[0]) if is_same else field).with_name(ORIGINAL + field.name))
        if not is_same:
            retyped.append(field.name)
    return replace(dataset, schema=pa.schema(fields, merge_metadata(schemas, index, retyped)), _read=read_batches)


def _resolve_file_columns(dataset: FileDataset, path: str, spec: DataSpec | None, info: DataInfo | None) -> FileDataset:
    """Return a dataset in which the file names in the image and mask columns are replaced by full paths."""
    declared = image_files.list_file_columns(spec, info)
    fields = [field for field in dataset.schema if field.name in declared]
    names = [field.name for field in fields if is_text(field.type) or pa.types.is_integer(field.type)]
    if not names or not may_have_files(path) or (first := next(dataset.batches(), None)) is None:
        return dataset
    samples = {name: first[name].drop_null()[:SAMPLE_NAMES].to_pylist() for name in names}
    found = {name: image_files.locate_column(path, name, sample, spec, info) for name, sample in samples.items()}
    located = {name: files for name, files in found.items() if files}
    resolve = partial(image_files.resolve_paths, located)
    return replace(
        dataset,
        schema=resolve(first.slice(0, 0)).schema,
        data_files=[replace(dataset.data_files[0], partitions={})],  # stands for all, since `_read` gives every row
        _read=lambda *_: map(resolve, dataset.batches()),
        spark_types={name: kind for name, kind in dataset.spark_types.items() if name not in located},
    )


def _respell_partitions(file: DataFile, names: Collection[str]) -> DataFile:
    keys = match_column_name_case(list(file.partitions), names, False) if file.partitions else []
    return replace(file, partitions=dict(zip(keys, file.partitions.values(), strict=True)))


def find_format(path: str | os.PathLike[str]) -> str:
    """Detect the format of the data at a path, such as "csv", from its declared format, content or extensions."""
    source = path if isinstance(path, reader_options.DataFiles) else reader_options.DataFiles(path)
    if table := _find_table(source):
        return table.format
    return choose_format(list_data_files(os.fspath(source), source.format), source.format)


def choose_format(files: Sequence[DataFile], declared: str | None) -> str:
    """Return the declared format, or that of a folder's extensions, or that of the first file's content."""
    if declared is None and _detect_contents(files):
        return FOLDER_FORMAT
    return _choose_table_format(files, declared)


def _choose_table_format(files: Sequence[DataFile], declared: str | None) -> str:
    named = reader_options.detect_format([file.path for file in files], declared)
    if declared is not None:
        named = NOT_ON_SPARK.get(declared.lower(), named)
    if named is None or (declared is None and len(files) == 1):
        first = next((file for file in files if not reader_options.is_backup_file(file.path)), files[0])
        with first.open() as content:
            known = content.format or named or reader_options.detect_format([content.name])
            named = known or guess_text_format(content.head, first.name)
    return "csv" if named == "excel" else named or "parquet"


def lists_image_folder(files: Sequence[DataFile]) -> bool:
    """Return whether the files form a folder of images or recordings."""
    return _detect_contents(files) in contents.MEDIA


def list_local_folder(path: str, columns: Collection[str] = ()) -> Listing | None:
    """List a folder of images or documents without Spark. Return None if it holds tables or cannot be listed."""
    try:
        return _make_listing(path, list_data_files(path, None), columns)
    except DataError:
        return None


def _make_listing(path: str, files: Sequence[DataFile], columns: Collection[str]) -> Listing | None:
    """Build the `Listing` of `files`, or return None for table files. A single file is listed under its parent."""
    if (found := _detect_contents(files, columns)) is None:
        return None
    root = path.rstrip("/") if is_remote(path) else os.path.abspath(to_local_path(path))
    if not files[0].relative_path:
        root, _, name = root.rpartition("/")
        return Listing(root, [name], found, sample_table)
    return Listing(root, [file.relative_path for file in files], found, sample_table)


def sample_table(path: str) -> dict[str, list[str]]:
    """Return the first values of each column of a table file as strings, or {} if the file cannot be read."""
    # Latin-1 decodes any bytes. The sample only shows a folder's layout, and the rows are read with the user's options.
    for options in ({}, {"encoding": "latin-1"}):
        with suppress(DataError, ConfigError, StopIteration):
            first = next(open_file_dataset(reader_options.DataFiles(path, options=options)).batches())[:SAMPLE_NAMES]
            return {name: list(map(str, values)) for name, values in first.to_pydict().items()}
    return {}


def _detect_contents(files: Sequence[DataFile], columns: Collection[str] = ()) -> str | None:
    def read_head(path: str) -> bytes:
        file = by_path[path]
        with _convert_io_errors_to_data_error(file.name), file.filesystem.open_input_file(file.path) as stream:
            return bytes(stream.read(contents.HEAD_BYTES))

    by_path = {file.relative_path or file.path: file for file in files}
    return contents.detect_contents(list(by_path), read_head, columns)


def find_format_that_spark_lacks(files: Sequence[DataFile]) -> str | None:
    """Return the format or packing, such as "excel" or "zip", if Spark cannot read the files.

    Of a folder, only the first file is opened.
    """
    if _detect_contents(files):
        return FOLDER_FORMAT
    files = [file for file in files if not reader_options.is_backup_file(file.path)] or files
    file = next((file for file in files if file.extension in NOT_ON_SPARK), files[0])
    with file.open() as content:
        if content.format in ("excel", "feather"):
            return content.format
        # Hadoop chooses the codec by the extension, and decompresses only text.
        is_decompressed = content.packing == reader_options.COMPRESSIONS.get(file.path.rpartition(".")[2])
        return None if is_decompressed and content.format is None else content.packing


def _find_table(source: reader_options.DataFiles) -> TableSource | None:
    path = os.fspath(source)
    name = getattr(path, "as_written", path)
    if source.format == "iceberg" and opening.is_table_name(name) and not os.path.exists(path):
        return TableSource("iceberg", None, name, source.options)
    files = opening.open_storage_from_options(path, source.options) or open_filesystem(path)
    return opening.find_table_source(Location(files, path), source.format, source.options)


def _open_table_dataset(source: TableSource, columns: Collection[str] | None) -> FileDataset:
    def read_batches(_: DataFile, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        wanted = pa.schema(map(schema.field, select_sources(schema.names, names)))
        for scan, files in reader.plan_scans(reader.files, slots=1):
            yield from run_scan(str(source), scan, sum_file_row_counts(files), wanted)

    reader = opening.open_table(source)
    selected = reader.schema.names if columns is None else select_sources(reader.schema.names, columns)
    schema = pa.schema([(n, get_logical_type(opening.to_plain_type(reader.schema.field(n).type))) for n in selected])
    whole_table = DataFile(str(source), fs.LocalFileSystem(), "", {})
    choices = reader_options.SavedReaderSettings()
    return FileDataset(select_fields(schema, columns), reader.schema.names, choices, [whole_table], read_batches)


def _open_examples(
    examples: Examples,
    kind: str,
    options: Mapping[str, Any],
    columns: Collection[str] | None,
    inherited: Mapping[str, Any],
) -> FileDataset:
    """Open a folder's images or documents as a dataset with one row per file. The image column holds paths."""

    def read_batches(_: DataFile, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        batches: list[pa.RecordBatch] = table.to_batches(IMAGE_BATCH_ROWS)
        if kind == contents.TEXTS and examples.feature in names:
            return _read_documents(examples.root, batches, encoding, inherited.get("encoding"))
        return iter(batches)

    if options and kind in contents.MEDIA:
        raise ConfigError(f"A folder of {kind} has no reader options; got {', '.join(options)}. Remove them.")
    encoding = reader_options.ReaderOptions.parse(options).encoding
    table = pa.table({examples.feature: [f"{examples.root}/{path}" for path in examples.labels]})
    if examples.label:
        prefix = f"{examples.root}/" if examples.labels_are_paths else ""
        labels = [label and prefix + label for label in examples.labels.values()]
        table = table.append_column(examples.label, pa.array(labels, pa.string()))
    if kind == contents.TEXTS and "path" not in table.column_names and columns is None and not examples.label:
        table = table.append_column("path", table[0])
    schema = pa.schema([field for field in table.schema if columns is None or field.name in columns])
    choices = reader_options.SavedReaderSettings({"encoding": encoding} if encoding else {})
    folder = DataFile(str(redact(examples.root)), fs.LocalFileSystem(), "", {})
    return FileDataset(schema, table.column_names, choices, [folder], read_batches)


def _read_documents(
    root: str, batches: Sequence[pa.RecordBatch], encoding: str | None, fallback: str | None
) -> Iterator[pa.RecordBatch]:
    """Replace each path in the batches' first column by the text of its file."""
    storage = open_filesystem(root)
    for batch in batches:
        texts = [
            decode_document(storage.read_bytes(path), redact(path), encoding, fallback) for path in batch[0].to_pylist()
        ]
        yield batch.set_column(0, batch.field(0), pa.array(texts, pa.string()))


def _check_readable_without_spark(reader: CsvJsonReader, options: Mapping[str, object], files: list[DataFile]) -> None:
    """Raise ConfigError for a format or option that only Spark implements."""
    advice = "Pass a Spark DataFrame, or remove training.backend from the configuration."
    if reader.format not in ("parquet", "feather", *reader_options.TEXT_FORMATS):
        raise ConfigError(
            "Without Spark, the format must be parquet, feather, csv, json, excel, delta or iceberg; got "
            f"{reader.format!r}. {advice}"
        )
    if reader.format not in reader_options.TEXT_FORMATS:
        unknown = ", ".join(reader_options.ReaderOptions.parse(options).unsupported)
        if unknown and reader.format == "feather":
            raise ConfigError(f"Feather files have no reader options; got {unknown}. Remove them.")
        if unknown:
            raise ConfigError(f"Reader options for Parquet files require Spark; got {unknown}. {advice}")
        check_unknown_options(options, f"The {reader.format} reader")
    for name in reader.options.unsupported:
        if name in reader_options.OPTION_FIELDS:
            raise ConfigError(
                f"The reader option {name}={reader.all_options[name]!r} is invalid or requires Spark. Correct or "
                "remove the option, or read the files with Spark."
            )
        if name in options:
            hint = format_suggestion(name, reader_options.OPTION_FIELDS, noun="options")
            raise ConfigError(f"The reader option {name!r} is unknown or requires Spark. {hint}")
        value = str(reader.all_options[name])
        marker = {"comment": f"\n{value}", **dict.fromkeys(MARKER_OPTIONS, value)}.get(name.lower())
        if not LENIENT_OPTIONS.fullmatch(name) and (marker is None or any(_has_text(f, marker) for f in files)):
            raise ConfigError(
                f"The model's training files were read with the option {name}={value!r}, which requires Spark. Call "
                "model.transform(read_files(spark, path, info=model.data)), or pass the rows as a pandas DataFrame."
            )


def _has_text(file: DataFile, text: str) -> bool:
    """Return whether a file contains `text`. The file is searched as if it began with a line break."""
    with file.open_text() as split:
        pairs = pairwise(chain([b"\n"], split.chunks))
        return any(text.encode() in previous[-len(text.encode()) :] + chunk for previous, chunk in pairs)


def _open_text_files(
    files: list[DataFile], reader: CsvJsonReader, partitions: Mapping[str, pa.DataType], path: str
) -> FileDataset:
    kept: dict[str, list[pa.RecordBatch]] = {}
    scanned: dict[str, decoding.TextFileLayout] = {}
    parsed_bytes = 0

    def keep(name: str, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        nonlocal parsed_bytes
        kept[name] = []
        for batch in batches:
            parsed_bytes += batch.get_total_buffer_size()
            kept.setdefault(name, []).append(batch)
            if parsed_bytes > KEPT_BYTES:
                kept.clear()
            yield batch

    def scan_column_formats(layouts: Mapping[str, decoding.TextFileLayout] | None) -> Iterator[SchemaScanResult]:
        for file in files:
            if layouts is None or file.name in layouts:
                with file.open_text() as split:
                    layout = None if layouts is None else layouts[file.name]
                    result = reader.scan_column_types(split, layout, partial(keep, file.name))
                scanned[file.name] = replace(result.layout, totals=())
                yield result

    def read_file_batches(file: DataFile, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        is_current = scanned[file.name] == table.layouts[file.name]  # totals and respelled names change the rows
        parsed = kept.get(file.name, []) if is_current else []
        with file.open_text() as split:
            yield from table.read(split, select_sources(table.types, names), parsed)

    table = reader.infer_schema(scan_column_formats, path)
    types = {field.name: pa.int64() if field.type == pa.int32() else field.type for field in table.schema}
    types |= partitions
    schema = select_fields(pa.schema(types), reader.columns)
    spark_types = {field.name: field.type for field in table.schema if field.type == pa.int32()}
    return FileDataset(schema, list(types), table.choices, files, read_file_batches, spark_types, table.columns)


def _open_columnar_files(
    files: list[DataFile],
    columns: Collection[str] | None,
    partitions: Mapping[str, pa.DataType],
    read_schema: Callable[[DataFile], pa.Schema],
    read_batches: Callable[[DataFile, Sequence[str]], Iterator[pa.RecordBatch]],
    list_unused: ListUnused | None,
) -> FileDataset:
    """Merge the schemas of the files. Unused columns get the null type, so their types may differ between files."""

    def read_file_batches(file: DataFile, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
        return read_batches(file, select_sources(schemas[file.name].names, names))

    schemas = {file.name: read_schema(file) for file in files}
    # Thousands of files usually share a few schemas. Comparing them as objects would ignore their metadata.
    examples = {schema.serialize().to_pybytes(): path for path, schema in reversed(schemas.items())}
    distinct = {path: schemas[path] for path in sorted(examples.values(), key=list(schemas).index)}
    spellings = unify_spellings([*(schema.names for schema in distinct.values()), list(partitions)]).values()
    names = list(dict.fromkeys(spellings))
    positions = {name.lower(): i for i, name in enumerate(names)}
    wanted = sorted(dict.fromkeys(names if columns is None else columns), key=lambda n: positions.get(n.lower(), -1))
    unused = {*list_unused(names)} - {*list_sentence_names(names)} if list_unused else ()
    known = {**dict.fromkeys(unused, pa.null()), **partitions}
    fields = _merge_fields(distinct, [name for name in wanted if name not in known], columns is not None)
    fields |= {name: pa.field(name, kind) for name, kind in known.items()}
    schema = pa.schema([fields[name] for name in wanted if name in fields])
    headers = {path: tuple(each.names) for path, each in schemas.items()}
    return FileDataset(schema, names, reader_options.SavedReaderSettings(), files, read_file_batches, {}, headers)


def _open_arrow_reader(stream: Any) -> Any:
    """Open Arrow's file format, which is Feather, or its stream format."""
    is_file = stream.read(6) == b"ARROW1"
    stream.seek(0)
    return pa.ipc.open_file(stream) if is_file else pa.ipc.open_stream(stream)


def _read_feather_schema(file: DataFile) -> pa.Schema:
    with file.open_seekable() as stream:
        schema = _open_arrow_reader(stream).schema
        return pa.schema(add_tag_names(map(_to_logical_field, schema), schema.metadata))


def _to_logical_field(field: pa.Field) -> pa.Field:
    """Return a nullable field of the logical type, which keeps the frequency of periods and Spark's metadata."""
    kept = {PERIOD_KEY: get_period(field), METADATA_KEY: (field.metadata or {}).get(METADATA_KEY)}
    return pa.field(field.name, get_logical_type(field.type), metadata={k: v for k, v in kept.items() if v} or None)


def _read_feather_file(file: DataFile, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
    with file.open_seekable() as stream:
        reader = _open_arrow_reader(stream)
        is_file = isinstance(reader, pa.ipc.RecordBatchFileReader)
        for batch in map(reader.get_batch, range(reader.num_record_batches)) if is_file else reader:
            for start in range(0, batch.num_rows, BATCH_ROWS):
                yield batch.select(names).slice(start, BATCH_ROWS)


def _read_parquet_file(
    file: DataFile, names: Sequence[str], durations: Collection[str] = ()
) -> Iterator[pa.RecordBatch]:
    with file.open_seekable() as stream:
        for batch in read_parquet_batches(stream, names, filesystem=file.filesystem):
            yield restore_intervals(batch, durations)


def _read_parquet_schema(file: DataFile, durations: Collection[str] = ()) -> pa.Schema:
    """Read a file's schema. Spark's INT96 timestamps are UTC instants, although PyArrow reports no zone for them."""
    with file.open_seekable() as stream, pq.ParquetFile(stream) as parquet:
        instants = {column.path for column in parquet.schema if column.physical_type == "INT96"}
        utc = pa.timestamp("us", "UTC")
        schema = restore_intervals(pa.Table.from_batches([], parquet.schema_arrow), durations).schema
        footer = parquet.metadata.metadata
        fields = add_tag_names(add_footer_metadata(map(_to_logical_field, schema), footer), footer)
        return pa.schema([field.with_type(utc) if field.name in instants else field for field in fields])


def _merge_fields(
    schemas: Mapping[str, pa.Schema], names: Collection[str], checks_attributes: bool
) -> dict[str, pa.Field]:
    """Find, for each named column, an Arrow type that holds its values in all files. It keeps its first metadata.

    `schemas` has each distinct schema by the path of an example file, for error messages.
    """
    merged: dict[str, tuple[pa.Field, str]] = {}
    for path, schema in schemas.items():
        require_columns_exactly_once(set(names).intersection(schema.names), schema.names)
        for field in select_fields(schema, names):
            known, first = merged.get(field.name, (field, path))
            common = find_common_type(known.type, field.type)
            if common is None and pa.float64() in (known.type, field.type):
                # pandas gives this type to a column without values. Any value is refused when it is read.
                common = field.type if known.type == pa.float64() else known.type
            if common is None:
                raise DataError(
                    f"column {field.name!r} is {known.type} in {first}, but {field.type} in {path}, and no type holds "
                    "both. Rewrite one of the files with the other type."
                )
            if len({get_period(known), get_period(field)} - {""}) > 1:
                raise DataError(
                    f"column {field.name!r} has periods of {get_period(known)!r} in {first}, but of "
                    f"{get_period(field)!r} in {path}. Rewrite one of the files with the other frequency."
                )
            if checks_attributes and known.metadata != field.metadata:
                compare_ml_attributes(known, field, f"{path} differs from {first}, which counts as the training data.")
            merged[field.name] = (known.with_type(common), first)
    return {name: field for name, (field, _) in merged.items()}


def require_local_path(path: str | os.PathLike[str]) -> Path:
    """Return a local path as a Path, raising DataError if it does not exist."""
    if not os.path.exists(path):
        raise DataError(f"{path} does not exist. Check the data path.")
    return Path(path)


def list_data_files(path: str, declared_format: str | None) -> list[DataFile]:
    """List the files at a path in sorted order, without those that Spark ignores, such as `_SUCCESS`."""
    name = redact(path).rstrip("/")
    filesystem, root = arrow_filesystem(path)
    with reraise_as(DataError, f"Cannot list the files at {name}", OSError):
        entry_type = filesystem.get_file_info(root).type
        if entry_type == fs.FileType.NotFound:
            raise DataError(f"{name} does not exist. Check the data path.")
        if entry_type != fs.FileType.Directory:
            return [DataFile(name, filesystem, root, {})]
        entries = filesystem.get_file_info(fs.FileSelector(root, recursive=True))
    entries = [entry for entry in entries if entry.size or not EMPTY_MARKER.fullmatch(entry.base_name)]
    split_paths = ((entry.path[len(root) :].lstrip("/").split("/"), entry.path) for entry in entries if entry.is_file)
    relative = sorted(split_paths)
    listed = [
        DataFile("/".join([name, *parts]), filesystem, full_path, parse_partitions(parts[:-1]), None, "/".join(parts))
        for parts, full_path in relative
    ]
    files = [file for file in listed if contents.may_be_table(file.relative_path)]
    if len(files) < len(listed):
        # Classes have names such as _background, and cameras write _DSC0001.JPG.
        shown = {file.path for file in files}
        others = [file for file in listed if file.path not in shown and not contents.is_litter(file.relative_path)]
        has_images = not files or any(IMAGE_NAME.fullmatch(file.path) for file in files)
        if others and (kind := contents.IMAGES if has_images else _detect_contents(files)):
            files += [file for file in others if contents.FILE_NAMES[kind].fullmatch(file.relative_path)]
    nested = find_nested_table(name, ("/".join(parts) for parts, _ in relative))
    if nested is not None and nested.path != name:
        opening.reject_table_files(name, nested, declared_format)
    if not files:
        raise DataError(f"{name} is a folder without files to read. Check the data path.")
    return files


@contextmanager
def _convert_io_errors_to_data_error(path: str) -> Iterator[None]:
    try:
        with explain_memory_error(f"read {path}"):
            yield
    except (OSError, pa.ArrowException, *UNPACKING_ERRORS) as error:
        raise DataError(
            f"{path} cannot be read. It may be damaged, incomplete or in another format. ({error})"
        ) from error


def read_parquet_batches(
    path: str | pa.NativeFile,
    names: Sequence[str],
    byte_range: tuple[int, int] | None = None,
    rows: int = BATCH_ROWS,
    *,
    filesystem: fs.FileSystem | None = None,
) -> Iterator[pa.RecordBatch]:
    """Read the named columns of a Parquet file, at most `rows` rows at a time.

    If a `byte_range` (start, stop) is given, only the row groups whose midpoint is in the range are read.
    `path` may also be a stream that was opened on `filesystem`.
    """
    is_local = filesystem is None or filesystem.type_name == "local"
    with pq.ParquetFile(
        path,
        filesystem=None if isinstance(path, pa.NativeFile) else filesystem,
        buffer_size=READ_BYTES if is_local else REMOTE_READ_BYTES,
        pre_buffer=False,
        page_checksum_verification=True,
        coerce_int96_timestamp_unit="us",  # nanoseconds overflow on dates such as 9999-12-31
    ) as file:
        groups = {i: file.metadata.row_group(i) for i in range(file.metadata.num_row_groups)}
        if byte_range is not None:
            start, stop = byte_range
            groups = {i: group for i, group in groups.items() if start <= find_row_group_midpoint(group) < stop}
        row_bytes = max((_estimate_decoded_bytes(g) / g.num_rows for g in groups.values() if g.num_rows), default=1)
        batch_rows = int(max(1, min(rows, BATCH_BYTES / max(1, row_bytes))))
        yield from file.iter_batches(batch_rows, row_groups=list(groups), columns=list(names))


def _estimate_decoded_bytes(row_group: pq.RowGroupMetaData) -> int:
    """Estimate a row group's size in memory. Run-length encoding can make its stored size far smaller."""
    values = sum(row_group.column(i).num_values for i in range(row_group.num_columns))
    return int(max(row_group.total_byte_size, 8 * values))


def find_row_group_midpoint(group: pq.RowGroupMetaData) -> int:
    """Return the byte offset of a row group's midpoint, by which Spark assigns the group to a file split."""
    columns = [group.column(i) for i in range(group.num_columns)]
    starts = (columns[0].data_page_offset, columns[0].dictionary_page_offset)
    middle: int = min(at for at in starts if at is not None) + sum(c.total_compressed_size for c in columns) // 2
    return middle


def cast_batch_to_schema(
    batch: pa.RecordBatch, schema: pa.Schema, partitions: Mapping[str, str | None], path: str
) -> pa.RecordBatch:
    """Cast a batch from the file `path` to `schema`, adding partition values, and nulls for absent columns."""
    batch = match_batch(batch, [name for name in schema.names if name not in partitions])
    columns, present = [], set(batch.schema.names)
    for field in schema:
        if field.name in partitions:
            columns.append(pa.repeat(pa.scalar(partitions[field.name], pa.string()).cast(field.type), batch.num_rows))
        elif field.name in present and batch.schema.field(field.name).type == field.type:
            columns.append(batch.column(field.name))
        elif field.name in present:
            columns.append(_cast_column(decode_arrow_encodings(batch.column(field.name)), field, path))
        else:
            columns.append(pa.nulls(batch.num_rows, field.type))
    return pa.RecordBatch.from_arrays(columns, schema=schema)


def _cast_column(values: pa.Array, field: pa.Field, path: str) -> pa.Array:
    if values.null_count == len(values):
        return pa.nulls(len(values), field.type)
    if values.type == pa.float64() and find_common_type(values.type, field.type) is None:
        raise DataError(
            f"column {field.name!r} is double in {path}, but {field.type} in other files, and no type holds both. "
            "Rewrite one of the files with the other type."
        )
    try:
        return values if values.type == field.type else values.cast(field.type)
    except pa.ArrowInvalid as e:
        raise DataError(
            f"column {field.name!r} is {values.type} in {path} and must be cast to {field.type} to match the other "
            f"files, but not every value fits: {e}. Rewrite the files with one type."
        ) from e

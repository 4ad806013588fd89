"""Reading of data files into Spark DataFrames.

For CSV and JSON, Spark only lists, decompresses and splits the files. Tasks pass the raw lines to the parser that also
runs without Spark (`sparkdl.read.io.text_table`), so both give the same rows and the same errors.
"""

from __future__ import annotations

import codecs
import json
import os
import posixpath
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from itertools import chain, groupby
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.credentials import redact
from sparkdl._base.logs import question
from sparkdl._base.versions import from_arrow_schema, to_arrow_schema
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.copies import ORIGINAL, CopyTarget, build_loss_error
from sparkdl.read.io.decoding import BLOCK_BYTES, TextFileLayout, TextParserState
from sparkdl.read.io.files import cast_batch_to_schema, open_file_dataset
from sparkdl.read.io.hive_partitions import infer_partition_types, parse_partitions
from sparkdl.read.io.image_files import list_file_columns
from sparkdl.read.io.inference import ColumnTypeCandidates
from sparkdl.read.io.options import (
    NEVER_DATA,
    OPTION_FIELDS,
    TEXT_FORMATS,
    DataFiles,
    SavedReaderSettings,
    detect_format,
    is_backup_file,
    is_file_listing_option,
    merge_options,
    report_skipped_backups,
    select_options_saved_with_model,
    split_sheet_option,
)
from sparkdl.read.io.scored_inputs import ONE_FILE, SPARK_PART, LenientColumns, require_features_in_files
from sparkdl.read.io.sentences import TagRequest
from sparkdl.read.io.text_table import (
    CsvJsonReader,
    FileSplit,
    SchemaScanResult,
    TextFileDataset,
    merge_type_candidates,
)
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.read.names import ListUnused, resolve_names
from sparkdl.read.spark._driver_files import create_dataframe_on_driver, has_byte_order_mark, inspect_files
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.file_options import check_file_options
from sparkdl.read.spark.hadoop_fs import anchor_local_path
from sparkdl.read.spark.image_files import read_folder, resolve_path_columns
from sparkdl.read.spark.input_plan import InputPlan, name_reader
from sparkdl.read.spark.location import (
    escape_glob,
    find_catalog_table,
    is_in_catalog_namespace,
    locate,
    to_display_path,
)
from sparkdl.read.spark.native_csv import read_with_spark_parser
from sparkdl.read.spark.parquet_types import check_integer_units, is_rejected_type_error, require_stored_values
from sparkdl.read.spark.schema_merge import is_merge_error, read_merged
from sparkdl.read.spark.scored_files import require_features_in_query
from sparkdl.read.spark.tables import get_provider, read_catalog_table, read_table
from sparkdl.read.tables.opening import COLUMNAR_FORMATS, find_table_source, is_table_name, reject_table_files
from sparkdl.read.tables.scans import TableSource
from sparkdl.spark.errors import SPARK_ERRORS, summarize_error
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import use_driver_python
from sparkdl.spark.waits import watch_jobs

log = get_reader_logger(__name__)

CHOICES_KEY = "sparkdl.reader"  # column metadata that carries reader settings from `read_files` to the model
MAX_CHECKED_FOLDERS = 64  # on an object store, each check for a table costs several requests
MAX_FILES_BESIDE_EXAMPLES = 32  # a folder with more CSV or JSON files at its top is not searched for images
LINE = "_sparkdl_line"  # Spark's default name, "value", could clash with a partition column


def read_files(
    spark: SparkSession,
    path: str | os.PathLike[str] | Sequence[str],
    format: str | None = None,
    options: Mapping[str, Any] | None = None,
    *,
    spec: DataSpec | None = None,
    info: DataInfo | None = None,
    like: DataFrame | None = None,
    columns: Collection[str] | None = None,
    expected_columns: Collection[str] = (),
    text_columns: Collection[str] = (),
    _copies: CopyTarget | None = None,
    _tags: TagRequest | None = None,
    _unused: ListUnused | None = None,
) -> DataFrame:
    """Read data files, or a Delta, Iceberg or catalog table, as a Spark DataFrame.

    CSV and JSON files are scanned completely during this call, to validate them and infer their column types.

    Args:
        spark: Spark session.
        path: File, folder or glob pattern, or a list of them. Also the root folder or catalog name of a table.
        format: Any Spark format. By default a table is recognized by its log. Otherwise the content of a local
            file decides, or else the extensions, of which unknown ones mean Parquet.
        options: Reader options.
        spec: Data spec for training. It restricts the types of the columns that it describes.
        info: Data description of a trained model (`model.data`), whose column types and reader options apply.
        like: A DataFrame that this function returned for the training files. Its reader options and detected formats
            are reused.
        columns: Columns to keep from text files. If any is absent, all are kept. Defaults to all.
        expected_columns: Further column names that help to find a CSV header.
        text_columns: Further columns of text files or folders that stay strings.

    Raises:
        DataError: If a file is missing, malformed or ambiguous.
        ConfigError: If a reader option is invalid.
    """
    paths = [os.fspath(path)] if isinstance(path, str | os.PathLike) else list(path)
    name, options = redact(paths[0]) + (", ..." if len(paths) > 1 else ""), options or {}
    table = _read_if_table(spark, paths[0], format, options) if len(paths) == 1 else None
    if table is not None:
        return table
    paths = [anchor_local_path(each, spark) for each in paths]
    listing = {key: value for key, value in options.items() if is_file_listing_option(key)}
    choices = None if like is None else get_saved_reader_settings(like)
    file_format, needs_driver = inspect_files(spark, paths, format, bool(listing))
    replaces_input = _copies is not None and _copies.replaces_input
    # A CSV file that is scored in place is written with the settings that were detected.
    is_scored = spec is None and info is not None and not (replaces_input and _copies and _copies.format == "csv")
    # A lake lists its files. Unless predictions are written for them, its own checks report their problems.
    scored_by = info if spec is None and (_copies or isinstance(path, str | os.PathLike)) else None
    label = None if spec is None else spec.label_name
    request: dict[str, Any] = {
        "spec": spec,
        "info": info,
        "like": choices,
        "columns": columns,
        "expected_columns": expected_columns,
        "text_columns": text_columns,
        "_copies": _copies,
        "_tags": _tags,
        "_unused": _unused,
    }
    if needs_driver:
        files = open_file_dataset(DataFiles(paths[0], format, options), **request)
        files.require_columns(columns or (), paths[0])
        if replaces_input and not files.choices.detected:
            raise build_loss_error(f"the format of {name}, which Spark cannot write")
        rows = create_dataframe_on_driver(spark, files, name)
        return rows if is_scored else _store_reader_options_in_metadata(rows, files.choices, label)
    _, options = split_sheet_option(options)
    try:
        may_hold_examples = (file_format or "").lower() == "binaryfile"
        if file_format is None:
            top = [unquote(uri) for uri in _load_raw_lines(spark, paths, listing).inputFiles()]
            file_format = detect_format(top)
            has_few_texts = (
                file_format in TEXT_FORMATS and len(top) <= MAX_FILES_BESIDE_EXAMPLES and not detect_format(paths)
            )
            may_hold_examples = file_format is None or (has_few_texts and not any("=" in uri for uri in top))
        if len(paths) == 1 and may_hold_examples and options.keys() - {"encoding"} == listing.keys():
            found = read_folder(spark, paths[0], options, spec, info, expected_columns, file_format=file_format)
            if isinstance(found, str):
                paths = [found]
                file_format = detect_format(paths)
            elif found is not None:
                has_texts = "binary" not in dict(found.dtypes).values()
                if is_scored or not (has_texts and "encoding" in options):
                    return found
                settings = SavedReaderSettings({"encoding": options["encoding"]})
                return _store_reader_options_in_metadata(found, settings, label)
        file_format = file_format or "parquet"
        own = [name.lower() for name in OPTION_FIELDS if file_format in TEXT_FORMATS]  # which sparkdl's parser applies
        spark_options = {key: options[key] for key in options if key.lower() not in own}
        ignored = check_file_options(spark, file_format, spark_options)
        options = {key: options[key] for key in options if key not in ignored}
        content = {key: options[key] for key in options if key not in listing and file_format in TEXT_FORMATS}
        reader = CsvJsonReader(file_format, content, **request)
        if file_format not in TEXT_FORMATS:
            rows = _read_self_describing_format(spark, paths, reader, options, format)
            if file_format == "parquet":
                _check_integer_units(rows, spec, info)
                if scored_by is not None:
                    require_features_in_query(rows, scored_by, reads_all=True)
            if _copies is not None and replaces_input:
                _copies.require_column_types(file_format)
                if file_format == "parquet":
                    require_stored_values(rows)
                names = set(list_file_columns(spec, info)).intersection(rows.columns)
                rows = rows.withColumns({ORIGINAL + each: quote_column(each) for each in names})
            return resolve_path_columns(rows, paths[0], spec, info)
        lines = _load_raw_lines(spark, paths, listing)
        uris = lines.inputFiles()
        backups = _find_backup_files(uris, paths)
        if unsupported := ", ".join(reader.options.unsupported):
            if replaces_input:
                raise build_loss_error(f"whatever Spark's own parser skips or converts with the option {unsupported}")
            _reject_backup_files(backups, f"own parser (needed for {unsupported})")
            question(
                log, "%s is read by Spark's own parser, without format detection, because of: %s", name, unsupported
            )
            rows = read_with_spark_parser(spark, paths, reader, listing)
            choices = SavedReaderSettings(select_options_saved_with_model(reader.all_options), {"format": file_format})
        else:
            report_skipped_backups(name, [to_display_path(uri) for uri in backups], len(uris))
            rows, choices = _parse_csv_or_json_lines(lines, reader, name, uris, backups, scored_by)
            if "writer" in choices.detected and has_byte_order_mark(to_display_path(min(uris))):
                choices.detected["writer"]["byteOrderMark"] = True
    except SPARK_ERRORS as error:
        if file_format == "avro" and "Failed to find" in str(error):
            raise ConfigError(
                f"{name} is in the Avro format, which needs a package that Spark does not include. Pass --packages "
                f"org.apache.spark:spark-avro_{'2.12' if spark.version < '4' else '2.13'}:{spark.version} to "
                "`sparkdl submit` or spark-submit, or set spark.jars.packages."
            ) from error
        raise DataError(f"{name} cannot be read as {file_format or 'parquet'}: {summarize_error(error)}") from error
    rows = resolve_path_columns(rows, paths[0], spec, info)
    return rows if is_scored else _store_reader_options_in_metadata(rows, choices, label)


def get_saved_reader_settings(df: DataFrame) -> SavedReaderSettings | None:
    """Return the reader options and detected formats that `read_files` attached to a DataFrame, if any."""
    stored = next((field.metadata[CHOICES_KEY] for field in df.schema if CHOICES_KEY in field.metadata), None)
    return None if stored is None else SavedReaderSettings(*json.loads(stored))


def _store_reader_options_in_metadata(
    df: DataFrame, settings: SavedReaderSettings, label_column: str | None
) -> DataFrame:
    carrier = label_column if label_column in df.columns else df.columns[-1]
    metadata = {CHOICES_KEY: json.dumps(settings)}
    return df.select(*(quote_column(n).alias(n, metadata=metadata if n == carrier else {}) for n in df.columns))


def _read_if_table(
    spark: SparkSession, path: str, file_format: str | None, options: Mapping[str, Any]
) -> DataFrame | None:
    """Read the table that a path or a catalog name refers to. Return None for plain files."""
    name = getattr(path, "as_written", path)
    if find_catalog_table(spark, path):
        provider = file_format and get_provider(spark, name)
        if provider != file_format:
            raise ConfigError(f"The table {name} has the format {provider!r}; got {file_format!r}. Remove the format.")
        return read_catalog_table(spark, name, options)
    location = locate(spark, path, options)
    if file_format == "iceberg" and is_table_name(name) and not location.files.exists(path):
        return read_table(spark, TableSource("iceberg", None, name, options))
    if is_in_catalog_namespace(spark, path):
        return read_catalog_table(spark, name, {})  # raises the error for a missing table
    source = find_table_source(location, file_format, options)
    return None if source is None else read_table(spark, source)


def _reject_tables_below(spark: SparkSession, paths: list[str], uris: Sequence[str], file_format: str | None) -> None:
    """Raise DataError if a pattern, a list of paths or a parent folder selected the data files of a table."""
    if not uris:
        return
    folders = [unquote(uri.rpartition("/")[0]) for uri in (min(uris), max(uris), *uris)]
    without_partitions = sorted({re.sub(r"(/[^/]+=[^/]*)+$", "", folder) for folder in folders})
    sample = without_partitions[:: 1 + len(without_partitions) // MAX_CHECKED_FOLDERS]
    for folder in dict.fromkeys([*folders[:2], *sample]):
        if (table := locate(spark, folder).table) is not None:
            if len(paths) > 1 or locate(spark, paths[0]).table is None:  # else the user has been warned
                reject_table_files(str(redact(paths[0])), table, file_format)
            return


def _read_self_describing_format(
    spark: SparkSession,
    paths: list[str],
    reader: CsvJsonReader,
    options: Mapping[str, Any],
    declared_format: str | None,
) -> DataFrame:
    """Read Parquet, ORC or another self-describing format with Spark.

    Partition columns that are declared as text stay strings, so that a folder `zip=01067` keeps its leading zero.
    """
    merging = {"mergeSchema": True} if reader.format in ("parquet", "orc") else {}  # else one file gives the columns
    source = spark.read.format(reader.format).options(**merge_options(merging, options))
    load = partial(source.load, paths[0] if len(paths) == 1 else paths)
    if reader.format not in COLUMNAR_FORMATS:
        return load()
    try:
        rows = load()
        uris = rows.inputFiles()
        pattern = _build_data_file_glob(uris, options)
    except SPARK_ERRORS as error:
        if is_rejected_type_error(error) or is_merge_error(error):
            return _read_differing_files(spark, paths, reader, options, declared_format)
        # Spark may have looked for the schema in a README.
        if not (pattern := _build_data_file_glob(_load_raw_lines(spark, paths, options).inputFiles(), options)):
            raise
    if pattern:
        filtered = {**options, "pathGlobFilter": pattern}
        return _read_self_describing_format(spark, paths, reader, filtered, declared_format)
    _reject_tables_below(spark, paths, uris, declared_format)
    _reject_backup_files(_find_backup_files(uris, paths), f"{reader.format} reader")
    text_columns = reader._list_text_partitions(parse_partitions(unquote(uri).split("/")[:-1]) for uri in uris)
    text = {f.name for f in rows.schema if f.name in text_columns and f.dataType != T.StringType()}
    if not text:
        return rows
    text &= set(_load_raw_lines(spark, paths, options).columns)
    fields = [T.StructField(f.name, T.StringType()) if f.name in text else f for f in rows.schema]
    return source.schema(T.StructType(fields)).load(paths)


def _check_integer_units(rows: DataFrame, spec: DataSpec | None, info: DataInfo | None) -> None:
    """Check the features that may be durations or periods from pandas. Over Spark Connect, footers are expensive."""
    spec = spec if info is None else info.scoring_spec
    kinds = spec.columns if spec else {}
    integers = [field.name for field in rows.schema if isinstance(field.dataType, T.LongType)]
    names = resolve_names(spec.features if spec else (), dict.fromkeys(integers))
    units = {name: getattr(kinds.get(name), "unit", "") or getattr(kinds.get(name), "period", "") for name in names}
    if units and (any(units.values()) or not is_connect_session(rows.sparkSession)):
        files = sorted(escape_glob(unquote(uri)) for uri in rows.inputFiles())
        check_integer_units(rows.sparkSession, files, units)


def _read_differing_files(
    spark: SparkSession,
    paths: list[str],
    reader: CsvJsonReader,
    options: Mapping[str, Any],
    declared_format: str | None,
) -> DataFrame:
    """Read files whose schema Spark cannot infer, because their types differ or include nanosecond timestamps."""
    lines = _load_raw_lines(spark, paths, options)
    uris = sorted(uri for uri in lines.inputFiles() if not re.fullmatch(NEVER_DATA, unquote(uri.rpartition("/")[2])))
    _reject_tables_below(spark, paths, uris, declared_format)
    _reject_backup_files(_find_backup_files(uris, paths), f"{reader.format} reader")
    text = reader._list_text_partitions(parse_partitions(unquote(uri).split("/")[:-1]) for uri in uris)
    folders = [T.StructField(f.name, T.StringType()) if f.name in text else f for f in lines.schema if f.name != LINE]
    base = {"basePath": unquote(uris[0]).rsplit("/", len(folders) + 1)[0]} if folders else {}
    files = [escape_glob(unquote(uri)) for uri in uris]
    copies = reader._copies
    # Without a model or a spec, any column may become a feature.
    needs_all = copies.replaces_input or copies.kept is None if copies else reader.inference.default_role == "any"
    required = reader.select_columns if needs_all else [*reader._expected, *((copies and copies.kept) or ())]
    return read_merged(spark, reader.format, files, {**base, **options}, folders, required, {})


def _build_data_file_glob(uris: Sequence[str], options: Mapping[str, Any]) -> str | None:
    """Return a filter of extensions that leaves out files such as a README, if one is needed and exists."""
    names = {unquote(uri.rpartition("/")[2]) for uri in uris}
    others = {name for name in names if re.fullmatch(NEVER_DATA, name)}
    if not others or others == names or "pathglobfilter" in map(str.lower, options):
        return None
    extensions = {posixpath.splitext(name)[1] for name in names - others}
    is_distinct = all(each[1:].isalnum() for each in extensions) and not any(n.endswith((*extensions,)) for n in others)
    return f"*{{{','.join(sorted(extensions))}}}" if is_distinct else None


def _load_raw_lines(spark: SparkSession, paths: list[str], options: Mapping[str, Any]) -> DataFrame:
    """Load text files as a DataFrame with one raw line per row, plus partition columns. Carriage returns are kept."""
    return spark.read.format("text").schema(f"{LINE} string").options(**options, lineSep="\n").load(paths)


def _reject_backup_files(backup_uris: Sequence[str], reader_name: str) -> None:
    """Raise DataError if there are backup files, because Spark's built-in readers cannot skip them."""
    if backup_uris:
        raise DataError(
            f"{to_display_path(min(backup_uris))} is a backup or temporary file, which Spark's {reader_name} would "
            "read as data. Remove the file, or set the reader option pathGlobFilter."
        )


def _find_backup_files(uris: Sequence[str], requested_paths: Sequence[str]) -> list[str]:
    """Return the URIs of backup and temporary files, except for those that the user requested by name."""
    requested = {path.rpartition("/")[2] for path in requested_paths}
    return [uri for uri in uris if is_backup_file(name := unquote(uri.rpartition("/")[2])) and name not in requested]


def _parse_csv_or_json_lines(
    source: DataFrame,
    reader: CsvJsonReader,
    display_path: str,
    file_uris: Sequence[str],
    backup_uris: Sequence[str],
    scored_by: DataInfo | None,
) -> tuple[DataFrame, SavedReaderSettings]:
    use_driver_python(source.sparkSession)
    start, length, size = (F.col(f"_metadata.file_{key}") for key in ("block_start", "block_length", "size"))
    lines = source.select(
        F.col("_metadata.file_path").alias("uri"),
        (2 * start + (start + length >= size).cast("long")).alias("split"),  # the lowest bit marks the last split
        F.col(LINE).cast("binary").alias("line"),
    )
    file_names = {uri.rpartition("/")[2] for uri in file_uris}
    accompanying = [file for file in file_names if len(file_names) > 1 and re.fullmatch(NEVER_DATA, unquote(file))]
    if skipped := accompanying + [uri.rpartition("/")[2] for uri in backup_uris]:
        lines = lines.where(~F.substring_index("uri", "/", -1).isin(skipped))
    uris: dict[str, str] = {}
    is_small = len(file_uris) > 1 and InputPlan(source, [LINE]).work < 2  # Spark would start a task per file

    def scan_column_formats(layouts: Mapping[str, TextFileLayout] | None) -> Iterator[SchemaScanResult]:
        selected = lines.where("split < 2") if layouts is None else _filter_lines_by_file(lines, layouts, uris)
        selected = selected.coalesce(1) if is_small else selected
        task = partial(_infer_types_of_file_splits, reader, layouts or {})
        for uri, result in selected.mapInArrow(task, "uri string, result string").collect():
            uris[to_display_path(uri)] = uri
            yield _scan_result_from_json(result)

    with watch_jobs(source.sparkSession, "scan the files"):
        table = reader.infer_schema(scan_column_formats, display_path)
    if scored_by is not None:
        require_features_in_files(table.columns, scored_by, omits_nulls=reader.format == "json")
    keys = [key for key in source.columns if key != LINE]
    folders = {path: parse_partitions(unquote(uri).split("/")[:-1]) for path, uri in uris.items()}
    partitions = {path: {key: values.get(key) for key in keys} for path, values in folders.items()}
    types = {field.name: field.type for field in table.schema}
    types |= infer_partition_types(list(partitions.values()), reader._list_text_partitions(partitions.values()))
    if reader.columns is not None and types.keys() >= set(reader.columns):  # else later errors list all columns
        types = {key: value for key, value in types.items() if key in reader.columns}
    schema = from_arrow_schema(pa.schema(list(types.items())))
    lenient = LenientColumns.of(scored_by)
    task = name_reader(partial(_parse_file_splits, table, to_arrow_schema(schema), partitions, lenient))
    return _filter_lines_by_file(lines, table.layouts, uris).mapInArrow(task, schema), table.choices


def _filter_lines_by_file(
    lines: DataFrame, layouts: Mapping[str, TextFileLayout], uris: Mapping[str, str]
) -> DataFrame:
    """Filter a DataFrame of text lines to the files named in `layouts`.

    A file that must be parsed sequentially, such as CSV with multiline fields, is moved to one partition in line order.
    """
    parts = []
    for splittable in (True, False):
        if chosen := [uris[path] for path, layout in layouts.items() if layout.splittable == splittable]:
            part = lines if len(chosen) == len(uris) else lines.where(F.col("uri").isin(chosen))
            if not splittable:
                part = part.withColumn("position", F.monotonically_increasing_id()).repartition(len(chosen), "uri")
                part = part.sortWithinPartitions("uri", "split", "position")
                part = part.select("uri", F.lit(1).cast("long").alias("split"), "line")
            parts.append(part)
    return parts[0] if len(parts) == 1 else parts[0].unionAll(parts[1])


def _group_lines_by_file_split(batches: Iterator[pa.RecordBatch]) -> Iterator[tuple[str, FileSplit]]:
    """Group a Spark task's text lines by input split (a byte range of a file), yielding (URI, split)."""
    for (uri, code), runs in groupby(_join_lines_per_file_split(batches), key=lambda run: run[:2]):
        blocks = _regroup_into_fixed_size_blocks(run[2] for run in runs)
        yield uri, FileSplit(to_display_path(uri), blocks, at_start=code < 2, at_end=bool(code % 2))


def _join_lines_per_file_split(batches: Iterator[pa.RecordBatch]) -> Iterator[tuple[str, int, bytes]]:
    """Concatenate consecutive lines of the same file split, yielding (file URI, split identifier, text)."""
    for batch in batches:
        uris, codes, lines = batch.columns
        start = 0
        for stop in sorted({end for keys in (uris, codes) for end in pc.run_end_encode(keys).run_ends.to_pylist()}):
            text = pc.binary_join(pa.ListArray.from_arrays([start, stop], lines), pa.scalar(b"\n", lines.type))
            yield uris[start].as_py(), codes[start].as_py(), text[0].as_py() + b"\n"
            start = stop


def _regroup_into_fixed_size_blocks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Regroup byte strings into blocks of BLOCK_BYTES, the same blocks that the parser receives without Spark."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= BLOCK_BYTES:
            yield bytes(buffer[:BLOCK_BYTES])
            del buffer[:BLOCK_BYTES]
    yield bytes(buffer)


def _infer_types_of_file_splits(
    reader: CsvJsonReader, layouts: Mapping[str, TextFileLayout], batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Validate the CSV or JSON lines of one Spark task, and yield each input split's candidate column types.

    The results for complete files are merged in the task, to limit memory use on the driver.
    """
    results, merged = [], None
    for uri, split in _group_lines_by_file_split(batches):
        if split.at_start and reader.options.encoding and has_byte_order_mark(split.path):  # Hadoop skips the mark
            split = split._replace(chunks=chain([codecs.BOM_UTF8 + next(split.chunks)], split.chunks))
        result = reader.scan_column_types(split, layouts.get(split.path))
        if split.at_start and split.at_end and not result.rescan:
            if merged is None:
                merged = result.profiles
            else:
                merge_type_candidates(merged, result.profiles)
                result.profiles = {}
        results.append((uri, result))
    for uri, result in results:
        yield pa.record_batch({"uri": [uri], "result": [_scan_result_to_json(result)]})


def _parse_file_splits(
    dataset: TextFileDataset,
    schema: pa.Schema,
    partition_values: Mapping[str, Mapping[str, str | None]],
    lenient: LenientColumns,
    batches: Iterator[pa.RecordBatch],
) -> Iterator[pa.RecordBatch]:
    for _, split in _group_lines_by_file_split(batches):
        scope = ONE_FILE if split.at_start and split.at_end else SPARK_PART
        for batch in lenient.check(dataset.read(split, schema.names), split.path, scope):
            yield cast_batch_to_schema(batch, schema, partition_values[split.path], split.path)


def _scan_result_to_json(result: SchemaScanResult) -> str:
    """Serialize a task's type-inference result as JSON, so that the driver does not have to unpickle task output."""
    profiles = {name: _profile_to_json(profile) for name, profile in result.profiles.items()}
    fields = [asdict(result.state), asdict(result.layout), profiles, result.error, result.rescan]
    return json.dumps(fields, default=list)


def _scan_result_from_json(text: str) -> SchemaScanResult:
    state, layout, profiles, error, rescan = json.loads(text)
    profiles = {name: _profile_from_json(profile) for name, profile in profiles.items()}
    state["warnings"], layout["names"] = set(state["warnings"]), tuple(map(sys.intern, layout["names"]))
    layout["header"] = tuple(layout["header"])
    state["long_numbers"] = set(state["long_numbers"])
    return SchemaScanResult(TextParserState(**state), TextFileLayout(**layout), profiles, error, rescan)


def _profile_to_json(profile: ColumnTypeCandidates) -> dict[str, Any]:
    types = profile.candidates
    return vars(profile) | {
        "candidates": None if types is None else pa.schema(list(types.items())).serialize().to_pybytes().hex(),
        "ambiguous": list(profile.ambiguous.items()),
        "_numbers": profile._numbers and _profile_to_json(profile._numbers),
    }


def _profile_from_json(data: dict[str, Any]) -> ColumnTypeCandidates:
    if encoded := data["candidates"]:
        data["candidates"] = {f.name: f.type for f in pa.ipc.read_schema(pa.py_buffer(bytes.fromhex(encoded)))}
    data["ambiguous"] = {(a, b): value for (a, b), value in data["ambiguous"]}
    data["_numbers"] = data["_numbers"] and _profile_from_json(data["_numbers"])
    data |= {name: frozenset(data[name]) for name in ("_examples", "_signs", "_spellings")}
    return ColumnTypeCandidates(**data)

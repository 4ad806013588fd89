"""Scoring of local files without Spark. The output has the layout and the schema that Spark's writers give it."""

from __future__ import annotations

import os
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from sparkdl.api.filesystem import identify
from sparkdl.api.inference.scoring import Scorer
from sparkdl.cli._engine import has_url, may_name_table
from sparkdl.cli._local_scoring import score_files
from sparkdl.cli._output import PredictionOutputOptions, select_output_columns, write_single_file
from sparkdl.cli._text_output import format_csv, format_json_lines
from sparkdl.errors import DataError
from sparkdl.lake.output.folders import list_marker_columns, require_earlier_predictions
from sparkdl.lake.output.pins import Pins
from sparkdl.lake.output.progress import ScoringJob
from sparkdl.read.io.arrow import to_spark_compatible_type
from sparkdl.read.io.copies import ORIGINAL, map_copied_columns
from sparkdl.read.io.files import FileDataset
from sparkdl.read.io.options import detect_format
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.outputs import replace_rows

PART_SUFFIXES = {"parquet": "snappy.parquet", "csv": "csv", "json": "json"}


def needs_spark_to_write(output: PredictionOutputOptions) -> bool:
    """Return whether the output is a table or a URL, or uses a format or an option of Spark's writers."""
    if output.format.lower() not in PART_SUFFIXES or output.partition_by or has_url([output.path]):
        return True
    if any(name.lower() != "escapeformulas" for name in output.options):
        return True
    if "." in output.path and not os.path.exists(output.path) and may_name_table(output.path):
        return True
    return identify(output.path).table is not None


def is_parquet_folder(path: str) -> bool:
    """Return whether a path is a folder of Parquet files, and not a table."""
    location = identify(path)
    return location.table is None and detect_format(location.contents) == "parquet"


def write_local_predictions(
    scorer: Scorer, files: FileDataset, output: PredictionOutputOptions, pins: Pins, *, job: ScoringJob | None = None
) -> dict[str, float]:
    """Score the files and write the predictions. Existing output is replaced only after the new output is complete.

    If `job` is given and the model is expensive, the scoring resumes after an interruption.

    Returns:
        For each categorical feature, the fraction of rows with a category that was not seen in training.
    """
    copies = map_copied_columns(files.schema.names)
    inputs = list(copies)
    added = {key: scorer.outputs.get_column_name(key) for key in scorer.arrow_schema.names if key != "unseen"}
    taken = {name.lower() for name in inputs}
    for name in added.values():
        if name.lower() in taken:
            raise DataError(f"Output column {name!r} already exists. Drop it, or choose another output column name.")
        taken.add(name.lower())
    read_types = _choose_copied_types(files, output.format.lower())
    types = {name: read_types[source] for name, source in copies.items()}
    types |= {name: to_spark_compatible_type(scorer.arrow_schema.field(key).type) for key, name in added.items()}
    names = select_output_columns(list(types), inputs, output)
    header = files.choices.detected.get("header", {})
    stored = {field.name.removeprefix(ORIGINAL): field.metadata for field in files.schema if ORIGINAL in field.name}
    fields = [pa.field(header.get(name, name), types[name], metadata=stored.get(name)) for name in names]
    schema = pa.schema(fields, files.schema.metadata)
    uris = [Path(file.path).absolute().as_uri() for file in files.data_files]
    markers = list_marker_columns(list(types), inputs)
    require_earlier_predictions(identify(output.path), uris, markers, (), keeps_input={*inputs} <= {*names})
    unseen = Counter[str]()
    sizes = []

    def build_batches(results: Iterable[tuple[pa.RecordBatch, pa.StructArray]]) -> Iterator[pa.RecordBatch]:
        for batch, scored in results:
            read = dict(zip(batch.schema.names, batch.columns, strict=True))
            columns = {name: read[source] for name, source in copies.items()}
            columns |= {name: scored.field(key) for key, name in added.items()}
            unseen.update(scored.field("unseen").flatten().to_pylist())
            sizes.append(len(scored))
            yield pa.record_batch([_cast(columns[name], types[name]) for name in names], schema=schema)

    with score_files(scorer, files, job, output.path) as results:
        _replace_output(schema, build_batches(results), output, pins)
    return {name: count / sum(sizes) for name, count in unseen.items()}


def _choose_copied_types(files: FileDataset, file_format: str) -> dict[str, pa.DataType]:
    """Choose the output types of copied input columns: Spark's, except for original values and nanosecond times."""
    types = {f.name: f.type if f.name.startswith(ORIGINAL) else to_spark_compatible_type(f.type) for f in files.schema}
    for name in map_copied_columns(files.schema.names).values():
        kind = files.schema.field(name).type
        if not pa.types.is_timestamp(kind) or kind.unit != "ns" or name.startswith(ORIGINAL):
            continue
        if any(pc.max(pc.nanosecond(batch[name])).as_py() for batch in files.select([name]).batches()):
            types[name] = kind if file_format == "parquet" else pa.string()
    return types | dict(files.spark_types)


def write_local_table(
    table: pa.Table, inputs: Sequence[str], sources: Sequence[FileDataset], output: PredictionOutputOptions, pins: Pins
) -> None:
    """Write predictions that were computed from the columns `inputs` of `sources`, and that have rows of their own."""
    uris = [Path(file.path).absolute().as_uri() for files in sources for file in files.data_files]
    require_earlier_predictions(identify(output.path), uris, list_marker_columns(table.column_names, inputs), ())
    schema = pa.schema([(f.name, to_spark_compatible_type(f.type)) for f in table.schema])
    batches = (
        pa.record_batch(list(map(_cast, batch.columns, schema.types)), schema=schema) for batch in table.to_batches()
    )
    _replace_output(schema, batches, output, pins)


def _replace_output(
    schema: pa.Schema, batches: Iterable[pa.RecordBatch], output: PredictionOutputOptions, pins: Pins
) -> None:
    def write(folder: str) -> None:
        _write_part_file(Path(folder), schema, batches, output)
        pins.verify_input()

    if output.single_file:
        write_single_file(write, LocalFiles(), output.path, pins.files)
    else:
        with replace_rows(LocalFiles(), output.path, pins.files) as draft:
            write(draft)


def _cast(column: pa.Array, kind: pa.DataType) -> pa.Array:
    if pa.types.is_timestamp(column.type) and pa.types.is_string(kind):
        return pc.replace_substring(column.cast(kind), " ", "T")
    return column.cast(kind, safe=False)


def _write_part_file(
    folder: Path, schema: pa.Schema, batches: Iterable[pa.RecordBatch], output: PredictionOutputOptions
) -> None:
    file_format = output.format.lower()
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"part-00000-{uuid.uuid4()}-c000.{PART_SUFFIXES[file_format]}"
    if file_format == "parquet":
        with pq.ParquetWriter(path, schema) as writer:
            for batch in batches:
                writer.write_batch(batch)
    else:
        options = {name.lower(): str(value) for name, value in output.options.items()}
        disabled = {name for name, value in options.items() if value.lower() == "false"}
        if file_format == "csv":
            syntax = (options.get("sep", ","), options.get("quote", '"'), options.get("linesep", "\n"))
            lines = format_csv(schema, batches, disabled, *syntax)
        else:
            lines = format_json_lines(batches, "ignorenullfields" not in disabled)
        with path.open("w", encoding="utf-8-sig" if "byteordermark" in options else "utf-8", newline="") as file:
            file.writelines(lines)
    (folder / "_SUCCESS").touch()

"""The destination of predictions, and the steps of writing them that are the same with and without Spark."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from sparkdl.api.filesystem import get_active_session, identify, resolve_filesystem
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import ConfigError
from sparkdl.lake.output.pins import Pins, pin_input, report_conflicts, require_no_staged_rows
from sparkdl.read.io.options import COMPRESSIONS, EXTENSIONS, TEXT_FORMATS
from sparkdl.read.names import match_column_name_case
from sparkdl.storage.files import FileInfo, Files
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.outputs import replace_rows
from sparkdl.storage.pinning import build_conflict, pin_replaced_files, require_unchanged
from sparkdl.storage.staging import recover, remove_leftovers

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

    from sparkdl.lake.output.tables import TableOutput

FILES = ("parquet", "csv", "json", "orc", "avro", "text", "xml")  # other formats are tables with a transaction log
SEPARATORS = {"tsv": "\t", "tab": "\t", "psv": "|"}
MISSING_TABLE_FILE = re.compile(r"(?<=DataError: )Cannot read .*(not found|FileNotFoundError).*")


@dataclass(frozen=True)
class PredictionOutputOptions:
    """Destination and format of predictions.

    Columns that are copied from Parquet files and tables keep their types, and so do the columns of an existing table
    or partitioned folder. Values that are copied from a text file keep their original text in CSV output. In other
    outputs, a value such as "007" or "1.10" stays a string, because a number would lose some of its text. Spark
    truncates nanoseconds to microseconds, and an empty CSV field becomes null.

    Args:
        path: Output folder, table, or file if `single_file` is set.
        format: Format of Spark's writer. With "parquet", an existing Delta or Iceberg table keeps its own format.
        options: Options of Spark's writer. In CSV output, text that a spreadsheet would evaluate gets a leading
            apostrophe unless `escapeFormulas` is false or the output replaces the input.
        keep: Input columns to copy to the output. Defaults to all.
        partition_by: Columns that partition the output into folders.
        overwrite: Replace existing output. With `partition_by`, only the partitions of the new rows are replaced.
        single_file: Write one file, from a single task, instead of a folder of part files.
    """

    path: str
    format: str = "parquet"
    options: Mapping[str, Any] = field(default_factory=dict)
    keep: Sequence[str] | None = None
    partition_by: Sequence[str] = ()
    overwrite: bool = False
    single_file: bool = field(default=False, kw_only=True)

    def check_can_write(self) -> None:
        """Check that predictions can be written to `path`, after recovering a stopped job's commit there.

        Raises:
            ConfigError: If `single_file` is combined with `partition_by` or a table format such as Delta, if the path
                is inside a table or is a table that cannot be written, or if it exists and `overwrite` is not set.
        """
        self._find_table(get_active_session())

    def _find_table(self, spark: SparkSession | None) -> TableOutput | None:
        """Make the checks of `check_can_write`, and return the table to write to, if the output is a table."""
        file_format = self.format.lower()
        if self.single_file and (self.partition_by or file_format not in FILES):
            raise ConfigError(f"Partitioned output and table formats need a folder, but {self.path} names a file.")
        table = None
        if spark is not None:
            from sparkdl.lake.output.tables import find_table_output

            table = find_table_output(spark, self.path, file_format, self.options)
        if table is None:
            recover(resolve_filesystem(self.path), self.path)
        if not self.overwrite and (
            resolve_filesystem(self.path).exists(self.path) if table is None else table.exists()
        ):
            raise ConfigError(f"{self.path} exists. Choose another output path, or pass --overwrite.")
        return table


@contextmanager
def pin_job(
    output: PredictionOutputOptions,
    table: TableOutput | None,
    sources: Sequence[str] = (),
    options: Mapping[str, Any] | None = None,
    *,
    in_place: bool = False,
) -> Iterator[Pins]:
    """Context manager that records the state of a scoring job's inputs and output, to detect concurrent changes.

    It yields the recorded state as `Pins`, and reports a conflicting change as ConflictError. `table` is the output as
    a table, if it is one. `sources` are the input paths, and `options` are the reader options.
    """
    pins = Pins()
    if table is None:
        remove_leftovers(resolve_filesystem(output.path), output.path)
    if output.overwrite and table is not None:
        pins = table.pin(in_place=in_place)
    elif output.overwrite and output.format.lower() in FILES:
        pins = Pins(pin_replaced_files(resolve_filesystem(output.path), output.path))
    if in_place:
        require_no_staged_rows(output.path, pins.files)
    checks = [_pin_source(path, options or {}) for path in sources]

    def verify_input() -> None:
        for check in checks:
            check()

    def find_cause(failure: str) -> None:
        verify_input()
        if missing := MISSING_TABLE_FILE.search(failure):
            raise build_conflict(", ".join(sources), f"a data file is gone, as after a vacuum ({missing[0]})")
        if in_place and table is None and output.overwrite:  # a late file looks like other data than the input
            require_unchanged(output.path, pins.files, pin_replaced_files(resolve_filesystem(output.path), output.path))

    with report_conflicts(output.path, find_cause):
        yield replace(pins, verify_input=verify_input)


def _pin_source(path: str, options: Mapping[str, Any]) -> Callable[[], None]:
    """Fix the list of an input's files. Spark Connect's server lists them, as its client may lack credentials."""
    if is_remote(path) and (spark := get_active_session()) is not None:
        from sparkdl.read.spark.server_files import pin_input_on_server
        from sparkdl.spark.jobs import is_connect_session

        if is_connect_session(spark):
            return pin_input_on_server(spark, path, options)
    return pin_input(identify(path, options), options)


def parse_output_suffix(path: str) -> tuple[str, dict[str, str]] | None:
    """Return the format and the writer options that a name such as "a.tsv.gz" implies, or None for a folder's name."""
    stem, suffix = posixpath.splitext(path.lower())
    options = {}
    if codec := COMPRESSIONS.get(suffix[1:]):
        options["compression"] = "bzip2" if codec == "bz2" else codec
        suffix = posixpath.splitext(stem)[1]
    file_format = "csv" if suffix == ".txt" else EXTENSIONS.get(suffix[1:])
    if file_format is None or (codec and file_format not in TEXT_FORMATS):
        return None
    if suffix[1:] in SEPARATORS:
        options["sep"] = SEPARATORS[suffix[1:]]
    return file_format, options


def select_output_columns(columns: Sequence[str], inputs: Sequence[str], output: PredictionOutputOptions) -> list[str]:
    """Return the input columns that are kept, followed by the `columns` that scoring has added."""
    kept = inputs if output.keep is None else match_column_name_case(output.keep, inputs, False)
    require_columns_exactly_once(kept, inputs)
    names = [*kept, *(name for name in columns if name not in inputs)]
    for name in output.partition_by:
        if name not in names:
            raise ConfigError(f"--partition-by must name one of the output columns {', '.join(names)}; got {name!r}.")
    return names


def write_single_file(
    write_folder: Callable[[str], None], files: Files, path: str, pinned: Mapping[str, FileInfo]
) -> None:
    """Write to a temporary folder, then move its only part file to `path`.

    `pinned` is the state of `path` that was recorded earlier. The move fails if `path` has changed since then.
    """
    with replace_rows(files, path, pinned) as draft:
        parts = f"{draft}-parts"
        write_folder(parts)
        (part,) = (name for name in files.listdir(parts) if name.startswith("part-"))
        files.rename(f"{parts}/{part}", draft)

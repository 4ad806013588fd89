"""The reader configuration that training and scoring share, with and without Spark."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.values import date_pattern_to_regex
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.storage.markers import SYSTEM_FILE

log = get_reader_logger(__name__)

TEXT_FORMATS = ("csv", "json")
FORMAT_NAMES = {"csv": "csv", "tsv": "csv", "json": "json", "jsonl": "json", "ndjson": "json"}
EXTENSIONS = {**FORMAT_NAMES, "tab": "csv", "psv": "csv", "parquet": "parquet", "orc": "orc", "avro": "avro"}
EXTENSIONS |= dict.fromkeys(("conll", "conllu", "iob", "iob2", "bio"), "csv")  # with one word per line
COMPRESSIONS = {"gz": "gzip", "bz2": "bz2", "zst": "zstd"}
# Names of files that accompany data.
NEVER_DATA = rf"(?i:(readme|licen[cs]e|notice)(\.(txt|rst|html))?|{SYSTEM_FILE}|.*\.(md|crc))"
# Names of files that editors, merge tools and unfinished copies leave behind.
BACKUP_NAME = re.compile(
    r"(?i)(.*~|#.*#|~\$.*|.*\.(bak|backup|bkp|old|orig|rej|save|sw[op]|te?mp)([._-]?\d[\d._-]*)?"
    r"|.*\.(part|partial|crdownload|_copying_))(\.(gz|bz2|zst))?"
)
OPTION_HELP = "Set reader options in DataFiles(path, options={...}), data.options or --option."

# Option name, as in Spark where Spark has the option -> field of ReaderOptions.
OPTION_FIELDS = {
    "sep": "sep",
    "delimiter": "sep",
    "encoding": "encoding",
    "charset": "encoding",
    "header": "header",
    "skipRows": "skip_rows",
    "quote": "quote",
    "escape": "escape",
    "nullValue": "null_value",
    "decimal": "decimal",
    "dateFormat": "date_format",
    "timestampFormat": "timestamp_format",
    "inferSchema": "infer_schema",
    "ignoreLeadingWhiteSpace": "trim_left",
    "ignoreTrailingWhiteSpace": "trim_right",
    "multiLine": "multiline",
    "mode": "mode",
    "field": "rows_key",
}
_FIELDS_BY_LOWER_NAME = {name.lower(): target for name, target in OPTION_FIELDS.items()}


@dataclass(frozen=True)
class DataFiles:
    """A data path with reader options. `fit`, `evaluate` and `predict` accept it wherever they accept a path.

    In a folder, a column is null in the files that lack it. Names that start with "_" or ".", READMEs and system files
    are ignored.

    In text files, empty rows are skipped. However, in a file that has only feature columns, a row of bare separators is
    a sample. A file that is truncated inside its last field is not noticed. Integers beyond 64 bits and JSON strings
    stay text. Without a header, the columns are named `_c0`, `_c1` and so on. Excel's `sep=` line sets the separator.
    The model does not store the option `sheet`.

    The format of an ambiguous value, such as 01/02/2024 or 1,234, is decided by these sources in order: the other
    values of the column, the options, the model's training files, and the other columns. If none decides, an error
    names the option to set. Only the dot in 1.490 has a default: it is a decimal point unless the separator is ";" or
    the column also has values such as 900. A column in the format "yyyyMMdd" also needs the kind "time".

    Reading on Spark differs in these ways:

    - Spark cannot split a text file across tasks if the file is gzip-compressed, is UTF-16 or UTF-32, is a JSON array,
      has one word per line, or contains a quoted line break.
    - Nanosecond timestamps are truncated to microseconds.
    - Parquet columns that Spark cannot read, such as float16, must be unused.
    - Spark reads the durations and periods in a Parquet file from pandas as plain integers. The commands check their
      unit against the model's unit, but `spark.read` and retraining from a lake do not.
    - Small CSV integers have 32 bits instead of 64, so a purely numeric table can get a different validation split.
    - Options that select files, such as `pathGlobFilter`, work. Over Spark Connect, a misspelled option is ignored
      without a warning.

    Args:
        path: File, folder or object-store URL.
        format: "parquet", "feather", "csv", "json", "excel", "delta" or "iceberg". By default a table is recognized by
            its log, and a file by its content and extension.
        options: Reader options such as `sep`, `encoding`, `decimal` and `dateFormat`. Text is UTF-8, unless a
            byte-order mark or `encoding` says otherwise. Other omitted options are detected.

    Example:
        >>> from pathlib import Path
        >>> from sparkdl.data import read_path
        >>> _ = Path("sales.csv").write_text("day;amount\\n01/02/2024;1.250,5\\n")
        >>> next(read_path(DataFiles("sales.csv", options={"dateFormat": "dd/MM/yyyy"}))).to_pylist()
        [{'day': datetime.date(2024, 2, 1), 'amount': 1250.5}]
    """

    path: str | os.PathLike[str]
    format: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict, hash=False, repr=False)

    def __fspath__(self) -> str:
        return os.fspath(self.path)

    def __str__(self) -> str:
        return os.fspath(self.path)


class SavedReaderSettings(NamedTuple):
    """How a set of text files was read. A model stores this in order to read later files in the same way.

    Attributes:
        options: Reader options that the user set.
        detected: The file "format", the separator "sep", and the value format of each of the "columns".
    """

    options: Mapping[str, Any] = {}
    detected: Mapping[str, Any] = {}


@dataclass(frozen=True)
class ReaderOptions:
    """Validated options of the CSV and JSON readers. None means that the setting is detected.

    `unsupported` names the options that only Spark's own readers implement.
    """

    sep: str | None = None
    encoding: str | None = None
    header: bool = True
    skip_rows: int | None = None
    quote: str = '"'
    escape: str | None = None
    null_value: str = ""
    decimal: str | None = None
    date_format: str | None = None
    timestamp_format: str | None = None
    infer_schema: bool = True
    trim_left: bool = False
    trim_right: bool = False
    multiline: bool = False
    mode: str = "FAILFAST"
    unsupported: tuple[str, ...] = ()
    rows_key: str | None = field(default=None, kw_only=True)

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> ReaderOptions:
        """Validate options, whose names are case-insensitive. Raises ConfigError for an invalid value."""
        settings, unsupported = {}, []
        for name, value in options.items():
            target = _FIELDS_BY_LOWER_NAME.get(name.lower())
            setting = None if target is None else _parse_option(name, target, str(value))
            if target is not None and setting is not None:
                settings[target] = setting
            elif name.lower() != "enforceschema":  # columns are always matched by name
                unsupported.append(name)
        return cls(**settings, unsupported=tuple(unsupported))


def _parse_option(name: str, field_name: str, value: str) -> Any:
    """Validate and convert a CSV or JSON reader option. Return None if only Spark's parser supports the value."""
    if isinstance(getattr(ReaderOptions, field_name), bool):
        if value.lower() not in ("true", "false"):
            raise ConfigError(f"The reader option {name} must be true or false; got {value!r}.")
        return value.lower() == "true"
    if field_name == "skip_rows":
        if not value.isdecimal():
            raise ConfigError(f"The reader option {name} must be a non-negative integer; got {value!r}.")
        return int(value)
    if field_name == "decimal" and value not in (".", ","):
        raise ConfigError(f'The reader option {name} must be "." or ","; got {value!r}.')
    if field_name == "encoding":
        try:
            "".encode(value)
        except LookupError:
            return None
        return codecs.lookup(value).name
    if field_name in ("sep", "quote", "escape"):
        value = value.replace("\\t", "\t").replace("\0", "")
        if value in ("\n", "\r") or (field_name == "sep" and not value):
            raise ConfigError(f"The reader option {name} must be a character other than a line break; got {value!r}.")
        return value if len(value) <= 1 and value.isascii() else None
    if field_name == "mode":
        return value.upper() if value.upper() in ("FAILFAST", "DROPMALFORMED") else None
    return None if field_name.endswith("_format") and date_pattern_to_regex(value) is None else value


def merge_options(defaults: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Override default reader options with `options`, matching aliases (sep, delimiter) and ignoring letter case."""

    def normalize_option_name(name: str) -> str:
        return _FIELDS_BY_LOWER_NAME.get(name.lower(), name.lower())

    overridden = set(map(normalize_option_name, options))
    kept = {name: value for name, value in defaults.items() if normalize_option_name(name) not in overridden}
    return kept | dict(options)


def split_sheet_option(options: Mapping[str, Any]) -> tuple[str | None, dict[str, Any]]:
    """Return the option `sheet` and all others. It selects data as the path does, so a model does not store it."""
    sheet = next((str(value) for name, value in options.items() if name.lower() == "sheet"), None)
    return sheet, {name: value for name, value in options.items() if name.lower() != "sheet"}


def is_file_listing_option(name: str) -> bool:
    """Return whether a Spark option selects files or configures their storage, rather than describing their content."""
    listing = ("basepath", "pathglobfilter", "recursivefilelookup", "modifiedbefore", "modifiedafter")
    return "." in name or name.lower() in (*listing, "ignoremissingfiles", "mergeschema")


def select_options_saved_with_model(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a model may store: those that describe file content and are not credentials."""
    masked = redact({"options": dict(options)})["options"]
    return {
        name: value for name, value in options.items() if not is_file_listing_option(name) and masked[name] == value
    }


def is_data_file(path: str) -> bool:
    """Return whether readers take a file for data, unlike a README or a backup."""
    return not (re.fullmatch(NEVER_DATA, path.rpartition("/")[2]) or is_backup_file(path))


def is_backup_file(path: str) -> bool:
    """Return whether a file is named like a backup or temporary file, such as `a.csv.bak` or `a.csv~`."""
    return BACKUP_NAME.fullmatch(path.rpartition("/")[2]) is not None


def report_skipped_backups(path: str, backups: Collection[str], total_files: int) -> None:
    """Warn that a folder's backup and temporary files are skipped. Raise DataError if it has no other files."""
    if not backups:
        return
    if len(backups) == total_files:
        raise DataError(
            f"{path} has only backup or temporary files, such as {min(backups)}. Rename them if they are data."
        )
    inform(
        log,
        "skipping %d backup or temporary file(s), such as %s. Rename them if they are data",
        len(backups),
        min(backups),
    )


def detect_format(paths: Iterable[str], requested: str | None = None) -> str | None:
    """Return Spark's name for the requested format, or else for the file extensions. None if they are unknown."""
    if requested is not None:
        return FORMAT_NAMES.get(requested.lower(), requested)
    extensions = set()
    for path in paths:
        if is_backup_file(path):
            continue
        stem, _, extension = path.lower().rstrip("/").rpartition(".")
        extensions.add(stem.rpartition(".")[2] if extension in COMPRESSIONS else extension)
    formats = {EXTENSIONS.get(extension) for extension in extensions}
    known = next((name for name in ("parquet", "orc", "avro", *TEXT_FORMATS) if name in formats), None)
    return known or ("csv" if extensions == {"txt"} else None)

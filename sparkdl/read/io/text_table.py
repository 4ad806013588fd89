"""The reader for CSV and JSON files, used in the local process and on Spark executors alike.

Reading takes two passes. `CsvJsonReader.infer_schema` validates all rows and infers column types.
`TextFileDataset.read` then converts any part of a file, or the batches that the caller has kept from the first pass.
The caller supplies the bytes, so this module needs no file system and no Spark.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.logs import inform, question
from sparkdl.columns.conventions.word_rows import find_sentence_column, group_words
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.base import Role
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io._excel import CellTypes
from sparkdl.read.io._signatures import build_format_error, is_binary, recognize_format
from sparkdl.read.io._totals import split_off_totals
from sparkdl.read.io.arrow import find_common_type, map_leaf_types
from sparkdl.read.io.copies import ORIGINAL, CopyTarget, build_loss_error, find_spellings
from sparkdl.read.io.csv import BackslashQuoteError, CsvParser, _LiteralQuoteError, detect_separator_and_header
from sparkdl.read.io.decoding import (
    TextFileLayout,
    TextParserState,
    build_encoding_error,
    count_lines,
    decode_to_utf8_blocks,
    find_encoding,
)
from sparkdl.read.io.in_place import describe_dialect, has_long_integers, iter_numbers, require_complete_text
from sparkdl.read.io.inference import ColumnType, ColumnTypeCandidates, TypeInference, derive_column_type_hints
from sparkdl.read.io.jsonl import MIXED, JsonParser, is_document
from sparkdl.read.io.options import ReaderOptions, SavedReaderSettings, merge_options, select_options_saved_with_model
from sparkdl.read.io.sentences import TagRequest, detect_sentences, parse_sentences
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT, NUMBER_FORMATS, PLAIN, TEXT
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.read.names import ListUnused, select_sources, unify_spellings

log = get_reader_logger(__name__)

Batches = Iterator[pa.RecordBatch]


class FileSplit(NamedTuple):
    """Consecutive lines of a file as chunks of bytes, and whether they include the file's start and end."""

    path: str
    chunks: Iterator[bytes]
    at_start: bool = True
    at_end: bool = True
    cells: CellTypes = CellTypes()


@dataclass
class SchemaScanResult:
    """The errors, warnings and candidate column types from the type-inference pass over part of a CSV or JSON file.

    If `rescan` is true, the whole file must be scanned again with the parser settings in `layout`.
    """

    state: TextParserState
    layout: TextFileLayout
    profiles: dict[str, ColumnTypeCandidates] = field(default_factory=dict)
    error: str | None = None
    rescan: bool = False


def merge_type_candidates(into: dict[str, ColumnTypeCandidates], other: Mapping[str, ColumnTypeCandidates]) -> None:
    """Merge the type-inference results of two blocks by column name, updating `into` in place."""
    for name, profile in other.items():
        into.setdefault(name, ColumnTypeCandidates()).merge(profile)


# Scans all splits of the given files. Given None, it scans the first split of every file.
Scanner = Callable[[Mapping[str, TextFileLayout] | None], Iterable[SchemaScanResult]]


class CsvJsonReader:
    """Detects the separator, header and column types of CSV or JSON files.

    See `sparkdl.read.io.files.open_file_dataset` for the arguments.
    """

    def __init__(
        self,
        file_format: str,
        options: Mapping[str, Any],
        *,
        spec: DataSpec | None = None,
        info: DataInfo | None = None,
        like: SavedReaderSettings | None = None,
        columns: Collection[str] | None = None,
        expected_columns: Collection[str] = (),
        text_columns: Collection[str] = (),
        _copies: CopyTarget | None = None,
        _tags: TagRequest | None = None,
        _unused: ListUnused | None = None,
    ) -> None:
        self._copies = _copies
        known = like or (SavedReaderSettings() if info is None else SavedReaderSettings(info.csv, info.detected))
        scoring = spec is None
        spec = spec or (None if info is None else info.spec)
        inherited = known.options if known.detected.get("format", "csv") == file_format else {}
        self.format, self.columns, self.all_options = file_format, columns, merge_options(inherited, options)
        self._unused = _unused
        self._cleans = spec is None or spec.reading.cleans_tables
        self._skips_summaries = self._cleans and not (_copies and _copies.replaces_input)  # units and totals
        # These settings of the training files are only hints, so that a model still reads a standard file.
        own, self._hints = ReaderOptions.parse(options), ReaderOptions.parse(self.all_options)
        self.options = replace(
            self._hints, sep=own.sep, encoding=own.encoding, skip_rows=own.skip_rows, decimal=own.decimal, mode=own.mode
        )
        if not self.options.header:  # without names, nothing shows where the data starts
            self.options = replace(self.options, skip_rows=self._hints.skip_rows)
        self._known_sep: str = known.detected.get("sep") or self._hints.sep or ","
        self._known_formats: Mapping[str, str] = known.detected.get("columns", {})
        roles: dict[str, Role] = {} if spec is None else derive_column_type_hints(spec, info)
        if scoring:  # keys are only copied to the output, so they keep their leading zeros
            roles = {name: role for name, role in roles.items() if role != "unused"}
        was_text = [name for name, each in self._known_formats.items() if each == TEXT]
        as_text = [*text_columns, *(name for name in was_text if roles.get(name) in ("any", "code"))]
        roles |= dict.fromkeys(as_text, "text")
        answers = () if spec is None or get_label_kind(spec).choose_role(spec) != "verbatim" else spec.label_columns
        self.text_columns = tuple(name for name, role in roles.items() if role == "text" or name in answers)
        self._expected = tuple(dict.fromkeys((*roles, *(columns or ()), *expected_columns)))
        self._tag_request = _tags or (None if self._expected else TagRequest())
        if spec is not None:
            self._tag_request = get_label_kind(spec).request_sentences(spec if info is None else info.spec)
        self._features = frozenset(() if spec is None else spec.features)
        encoder = info.preprocess if info is not None and isinstance(info.preprocess, TableEncoder) else None
        self._timestamps = set() if encoder is None else {c.name for c in encoder.columns if c.source == "time"}
        self.inference = TypeInference(self.options, roles)
        if spec is not None:
            label = spec.label_name or None
            self.inference = TypeInference(
                self.options, roles, "unused", label, spec.missing, not answers, self._cleans
            )

    def scan_column_types(
        self, split: FileSplit, layout: TextFileLayout | None, observe: Callable[[Batches], Batches] = iter
    ) -> SchemaScanResult:
        """Validate part of a text file, and find the number, date and boolean formats that match each column.

        `layout` describes the file's encoding, separator and header. If `layout` is None, these are detected, and the
        part must begin at the start of the file. The parsed batches pass through `observe`.
        """
        result = SchemaScanResult(TextParserState(split.path), layout or TextFileLayout())
        complete = split.at_start and split.at_end
        try:
            if layout is None:
                result.layout, blocks = self._detect_encoding_and_dialect(split.chunks, result.state)
            else:
                blocks = decode_to_utf8_blocks(split.chunks, layout, result.state)
        except DataError as error:
            return replace(result, error=str(error))
        if layout is None and not complete:
            return replace(result, rescan=True)
        try:
            batches = self.parse(blocks, result.layout, result.state, split.at_start)
            totals: list[str] = []
            has_sentences = result.layout.word_sep or result.layout.sentence_column
            if self.format == "csv" and self._skips_summaries and split.at_end and not has_sentences:
                batches = split_off_totals(batches, totals, split.at_start)
            self._find_candidate_column_types(observe(batches), result, split.cells)
            result.state.keys = list(result.profiles)
            if totals and not (result.state.multiline and not complete):  # else the file is scanned again
                result.layout = replace(result.layout, totals=totals)
                result.state.warnings.add(f"has {len(totals)} totals row(s) and footnote(s), which were skipped.")
        except DataError as error:
            result.error = str(error)
            if isinstance(error, _LiteralQuoteError) and complete:
                return replace(result, layout=replace(result.layout, escape="", is_unquoted=True), rescan=True)
            undecided = split.at_start and not result.layout.escape and self.options.escape is None
            if isinstance(error, BackslashQuoteError) and undecided and (complete or not result.state.multiline):
                return replace(result, layout=replace(result.layout, escape="\\"), rescan=True)
        except (pa.ArrowException, UnicodeError) as error:
            result.error = f"{split.path} cannot be read as {self.format}: {error}"
        if result.error or result.state.multiline:
            # The split with the first quoted line break always notices it. Later splits may have started inside quotes,
            # and none knows its line numbers, so only a sequential scan can be trusted.
            return replace(result, layout=replace(result.layout, splittable=False), rescan=not complete)
        return result

    def infer_schema(self, scan: Scanner, path: str) -> TextFileDataset:
        """Scan all files and choose the column types. Raises DataError for malformed or ambiguous files."""
        finished: list[SchemaScanResult] = []
        pending: dict[str, TextFileLayout] | None = None
        warnings: dict[str, set[str]] = {}
        while pending is None or pending:
            results = sorted(scan(pending), key=lambda result: (result.state.path, result.layout.escape))
            for result in results:  # only a file's first scan detects its layout and warns about it
                result.state.warnings |= warnings.setdefault(result.state.path, result.state.warnings)
            pending = {result.state.path: result.layout for result in results if result.rescan}
            finished += [result for result in results if result.state.path not in pending]
            if message := next((result.error for result in finished if result.error), None):
                raise DataError(message)
        finished.sort(key=lambda result: (result.state.path, bool(result.layout.totals)))
        _unify_column_names(finished)
        layouts = {result.state.path: result.layout for result in finished}
        profiles = self._merge_candidate_column_types(finished)
        if not profiles:
            raise DataError(f"{path} is empty: it has no rows and no columns. Check the program that wrote it.")
        self._log_warnings(finished, profiles)
        sep = next((layout.sep for layout in layouts.values() if layout.names), ",")
        # Another separator means another exporting program, so the training files say nothing about its numbers.
        known = {n: f for n, f in self._known_formats.items() if sep == self._known_sep or f not in NUMBER_FORMATS}
        types = self.inference.choose_types(profiles, known, path, sep, sep == self._hints.sep)
        for name, column in types.items():
            arrow_type = map_leaf_types(column.arrow_type, self._normalize_scalar_type)
            if name in self._timestamps and pa.types.is_date(arrow_type):  # pandas omits times that are all midnight
                inform(log, "%s: column %r has no time of day, unlike the training data; assuming midnight", path, name)
                arrow_type = pa.timestamp("us")
            types[name] = column._replace(arrow_type=arrow_type)
        formats = {
            name: DECIMAL_POINT if column == (pa.float64(), PLAIN) else column.value_format
            for name, column in types.items()
            if name in self.inference.roles or self.inference.default_role == "any"
        }
        # In the order of the file, which the two texts of a pair follow.
        formats = {name: formats[name] for result in finished for name in result.profiles if name in formats} | formats
        detected = {"format": self.format, "sep": sep, "columns": formats}
        if self._copies is not None and self._copies.replaces_input:
            states = [result.state for result in finished]
            for result in finished:
                require_complete_text(result.layout, result.state, self.options)
            if self.format == "json":
                self._require_json_types(types, profiles, {path for state in states for path in state.long_numbers})
            if self.format == self._copies.format == "csv":
                detected |= describe_dialect(layouts.values(), states, self.options, types)
        originals = [name for name, column in types.items() if self._needs_original(name, column, profiles[name])]
        types |= {ORIGINAL + name: ColumnType(pa.string()) for name in originals}
        saved = SavedReaderSettings(select_options_saved_with_model(self.all_options), detected)
        columns = {path: layout.names for path, layout in layouts.items()}
        for state in (result.state for result in finished if not result.layout.names):
            columns[state.path] = tuple(sorted({*columns[state.path], *state.keys}))
        return TextFileDataset(self, layouts, types, saved, columns)

    def parse(
        self, blocks: Iterable[bytes], layout: TextFileLayout, state: TextParserState, at_start: bool
    ) -> Iterator[pa.RecordBatch]:
        """Parse blocks of CSV or JSON text into Arrow batches, without yet casting columns to their inferred types."""
        if layout.word_sep:
            return parse_sentences(blocks, layout, state, self.options.mode == "DROPMALFORMED")
        if self.format != "csv":
            parser = JsonParser(layout, self.options, state, self._expected)
            return map(self._respell_keys, parser.parse(blocks, at_start))
        batches = CsvParser(layout, self.options, state).parse(blocks, at_start)
        if layout.sentence_column:
            return group_words(batches, layout.sentence_column, sorted({*layout.names} - {layout.sentence_column}))
        return batches

    def _respell_keys(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        """Spell the keys of JSON objects like the expected columns, as the names of a CSV header are."""
        expected = set(self._expected)
        spellings = {name.lower(): name for name in expected}
        for key in [key for key in batch.schema.names if key not in expected and key.lower() in spellings]:
            name = spellings[key.lower()]
            position = batch.schema.get_field_index(name if name in batch.schema.names else key)
            field = batch.schema.field(position).with_name(name)
            if name not in batch.schema.names:
                batch = batch.set_column(position, field, batch[key])
            elif not pc.and_(batch[name].is_valid(), batch[key].is_valid()).true_count:  # else they are two columns
                kind = find_common_type(field.type, batch[key].type) or pa.string()
                values = pc.coalesce(batch[name].cast(kind), batch[key].cast(kind))
                batch = batch.set_column(position, field.with_type(kind), values).drop_columns([key])
        return batch

    def _list_text_partitions(self, folders: Iterable[Mapping[str, str | None]]) -> list[str]:
        """Return the columns that stay strings if they come from the names of `key=value` folders."""
        copied = [] if self._copies is None else self._copies.list_text_folders(folders, self.inference.roles)
        return [*self.text_columns, *copied]

    def _require_json_types(
        self,
        types: Mapping[str, ColumnType],
        profiles: Mapping[str, ColumnTypeCandidates],
        long_numbers: Collection[str],
    ) -> None:
        """Raise ConfigError if writing the rows back would change the JSON type or the digits of a column's values."""
        assert self._copies is not None
        if self._copies.format == "csv":
            self._copies.require_column_types(self.format)
        for name, profile in profiles.items():
            if not profile.all_quoted and (profile.has_text or pa.types.is_string(types[name].arrow_type)):
                raise build_loss_error(f"the JSON types of the values in column {name!r}")
            for path, numbers in iter_numbers(pa.nulls(0, types[name].arrow_type), name):
                if path in long_numbers and pa.types.is_floating(numbers.type):
                    raise build_loss_error(f"digits of the large integers in column {path!r}, which also has floats")

    def _needs_original(self, name: str, column: ColumnType, profile: ColumnTypeCandidates) -> bool:
        if self._copies is None or pa.types.is_nested(column.arrow_type):
            return False
        role = self.inference.roles.get(name)
        if role is None and column == ColumnType(pa.string()):
            return False
        if self.format == "json" and not profile.all_quoted:  # JSON numbers and booleans are values already
            is_mixed = bool(profile._spellings)
            return name.lower() in self._copies.text_columns or (is_mixed and role is None)
        is_requested = column.value_format in (self.options.date_format, self.options.timestamp_format)
        is_requested |= column.value_format == DECIMAL_COMMA and "decimal comma" in profile._spellings
        return self._copies.needs_original(
            name,
            column.arrow_type,
            profile._spellings,
            is_parsed_on_purpose=is_requested or role not in (None, "code"),
            is_json=self.format == "json",
        )

    def _restore_text(self, values: pa.Array, position: int, cells: CellTypes) -> pa.Array:
        """Return a parsed block's column as the file has it, trimmed only if the options say so."""
        texts = cells.remove_padding(position, values.cast(pa.string()))
        if self.options.trim_left:
            texts = pc.utf8_ltrim_whitespace(texts)
        if self.options.trim_right:
            texts = pc.utf8_rtrim_whitespace(texts)
        return texts

    def _normalize_scalar_type(self, arrow_type: pa.DataType) -> pa.DataType:
        if pa.types.is_null(arrow_type):  # the elements of lists that are all empty
            return pa.string()
        return pa.int64() if self.format == "json" and pa.types.is_integer(arrow_type) else arrow_type

    def _detect_encoding_and_dialect(
        self, chunks: Iterator[bytes], state: TextParserState
    ) -> tuple[TextFileLayout, Iterator[bytes]]:
        """Detect a file's byte-order mark, separator and header from its first block of bytes.

        Return the detected settings and an iterator over all blocks as UTF-8, including the first block.
        """
        options, first = self.options, next(chunks, b"")
        if actual := recognize_format(first, state.path):
            raise DataError(
                f"{state.path} is in the {actual} format, not {self.format} text. Correct its extension or the format "
                "option, and keep files of different formats in different folders."
            )
        encoding = find_encoding(first, options.encoding)
        if is_binary(first) and "\n".encode(encoding or self._hints.encoding or "utf-8").count(0) == 0:  # not UTF-16
            raise build_format_error(state.path)
        if encoding is None and b"\0" in first[:2]:  # UTF-16 without a mark may be valid UTF-8
            encoding = self._hints.encoding
            if encoding is None:
                raise build_encoding_error(state.path, None)
        escape = "" if options.escape in (None, options.quote) else str(options.escape)
        splittable = not (encoding or "").startswith(("utf-16", "utf-32"))
        layout = TextFileLayout(encoding, self._hints.encoding, self._known_sep, escape, splittable=splittable)
        layout = replace(layout, has_byte_order_mark=first.startswith(codecs.BOM_UTF8))
        blocks = decode_to_utf8_blocks(chain([first], chunks), layout, state)
        head = next(blocks, b"")
        while head.isspace() and (block := next(blocks, b"")):
            head += block
        if self.format == "csv":
            return self._detect_table_layout(head, layout, state), chain([head], blocks)
        second = [] if count_lines(head.strip()) else list(islice(blocks, 1))
        if options.multiline or is_document(head, is_whole_file=not second):
            layout = replace(layout, is_document=True, splittable=False)
        return layout, chain([head, *second], blocks)

    def _detect_table_layout(self, head: bytes, layout: TextFileLayout, state: TextParserState) -> TextFileLayout:
        request = self._tag_request
        if request is not None and (sentences := detect_sentences(head, layout, request, state)):
            return sentences
        layout = detect_separator_and_header(head, layout, self.options, self._expected, state, self._skips_summaries)
        # In a file of nothing but features, an empty row is a sample whose values are all missing.
        layout = replace(layout, keep_empty_rows=self._features.issuperset(layout.names))
        if request is None or not request.is_tagger:
            return layout
        with suppress(DataError, StopIteration):  # which the scan reports
            first = next(self.parse([head], layout, TextParserState(state.path), at_start=True))
            if column := find_sentence_column(pa.table(first), request.words or ""):
                return replace(layout, sentence_column=column, splittable=False)
        return layout

    def select_columns(self, names: Sequence[str]) -> set[str]:
        """Return the columns among `names` that the caller uses. Only these columns need an unambiguous type."""
        selected = set(names if self.columns is None else select_sources(names, self.columns))
        return selected.difference(self._unused(names)) if self._unused else selected

    def _find_candidate_column_types(
        self, batches: Iterable[pa.RecordBatch], result: SchemaScanResult, cells: CellTypes
    ) -> None:
        """Record in `result` which number, date and boolean formats parse all values of each selected column."""
        for batch in batches:
            selected = self.select_columns(batch.schema.names)
            for position, (column, values) in enumerate(zip(batch.schema, batch.columns, strict=True)):
                profile = result.profiles.setdefault(column.name, ColumnTypeCandidates())
                is_undecided = profile.candidates != {} or column.name == self.inference.label
                role = self.inference.roles.get(column.name, self.inference.default_role)
                if column.name in selected and role != "unused" and position in cells.uncalculated:
                    raise DataError(
                        f"{result.state.path}: column {column.name!r} has formulas that were never calculated. Save "
                        f'the workbook in a spreadsheet program, or train with exclude=["{column.name}"].'
                    )
                if position in cells.text and role in ("any", "code") and self._has_codes(column.name, values):
                    profile.merge(ColumnTypeCandidates({}, has_text=True))
                elif column.name in selected and is_undecided:
                    quoted = self.format == "json" and column.metadata != MIXED
                    profile.merge(self.inference.find_candidate_types(column.name, values, quoted))
                if self._copies is not None and profile.candidates != {} and pa.types.is_string(values.type):
                    profile._spellings |= find_spellings(self._restore_text(values, position, cells))
                    if position in cells.text:
                        profile._spellings |= {"text cell"}
                if self._copies is not None and self._copies.replaces_input:
                    numbers = iter_numbers(values, column.name)
                    result.state.long_numbers |= {path for path, each in numbers if has_long_integers(each)}

    def _has_codes(self, name: str, texts: pa.Array) -> bool:
        """Return whether a column has codes such as "007" or "12E3", and had no number format in training."""
        is_open = self._cleans and name not in self._known_formats
        return is_open and bool(pc.match_substring_regex(texts, r"^(0\d+|\d+[eE]\d+)$").true_count)

    def _merge_candidate_column_types(self, results: Sequence[SchemaScanResult]) -> dict[str, ColumnTypeCandidates]:
        profiles = {name: ColumnTypeCandidates() for name in dict.fromkeys(n for r in results for n in r.layout.names)}
        for result in results:
            merge_type_candidates(profiles, result.profiles)
        if self.format == "json":  # key order has no meaning; Spark sorts too
            return dict(sorted(profiles.items()))
        # A trailing separator leaves a column without a name and without values.
        blank = {name for name, profile in profiles.items() if re.fullmatch(r"_c\d+", name) and not profile.has_text}
        kept = profiles.keys() - (blank.difference(self._expected) if self.options.header else set())
        return {name: profile for name, profile in profiles.items() if name in kept}

    def _log_warnings(self, results: Sequence[SchemaScanResult], column_names: Collection[str]) -> None:
        """Log each distinct warning once, naming the first file that it applies to."""
        paths: dict[str, set[str]] = {}
        for result in results:
            names = set(result.layout.names)
            absent = [name for name in self._expected if names and name in column_names and name not in names]
            lacks = [f"has no column {name!r}, so its rows get missing values there." for name in absent]
            for warning in (*result.state.warnings, *lacks):
                paths.setdefault(warning, set()).add(result.state.path)
        for warning, files in sorted(paths.items()):
            inform(log, "%s%s %s", min(files), f" (and {len(files) - 1} more)" if len(files) > 1 else "", warning)
        if damaged := [result.state for result in results if result.state.dropped]:
            dropped = sum(s.dropped for s in damaged)
            question(log, "skipped %d malformed row(s), the first in %s", dropped, damaged[0].path)


def _unify_column_names(results: Sequence[SchemaScanResult]) -> None:
    """Give the headers of all files one letter case, in place."""
    spellings = unify_spellings(dict.fromkeys(result.layout.names for result in results))
    for result in results:
        result.layout = replace(result.layout, names=tuple(map(spellings.__getitem__, result.layout.names)))
        for name in [name for name in result.profiles if spellings.get(name, name) != name]:
            merge_type_candidates(result.profiles, {spellings[name]: result.profiles.pop(name)})


@dataclass(frozen=True)
class TextFileDataset:
    """CSV or JSON files that are ready to read, with each file's detected syntax and each column's inferred type."""

    reader: CsvJsonReader
    layouts: Mapping[str, TextFileLayout]
    types: Mapping[str, ColumnType]
    choices: SavedReaderSettings
    columns: Mapping[str, tuple[str, ...]]  # the names in each file

    @property
    def schema(self) -> pa.Schema:
        """All columns of the files. Columns that the reader did not select are reported as strings."""
        return pa.schema([(name, column.arrow_type) for name, column in self.types.items()])

    def read(self, split: FileSplit, names: Sequence[str], parsed: Iterable[pa.RecordBatch] = ()) -> Batches:
        """Parse part of a text file, and yield batches of the named columns in their inferred types.

        Columns that are absent from this part of the file are omitted. `parsed` has any batches kept from the scan.
        """
        layout, state = self.layouts[split.path], TextParserState(split.path)
        blocks = decode_to_utf8_blocks(split.chunks, layout, state)
        for batch in parsed or self.reader.parse(blocks, layout, state, split.at_start):
            present = set(batch.schema.names)
            columns = {n: self.reader.inference.cast_column(n, batch[n], self.types[n]) for n in names if n in present}
            for name in names:
                if name.startswith(ORIGINAL) and (source := name.removeprefix(ORIGINAL)) in present:
                    position = batch.schema.get_field_index(source)
                    columns[name] = self.reader._restore_text(batch[source], position, split.cells)
            if any(column is None for column in columns.values()):
                raise DataError(f"{split.path} changed while it was being read. Run again once it is complete.")
            yield pa.record_batch(columns) if columns else batch.select([])

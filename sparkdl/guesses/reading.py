"""Reading the samples from which feature columns are inferred, and running the inference. Each read may be a job."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from functools import cache, partial

import pyarrow as pa

from sparkdl.api.registries import IMAGE_RULES
from sparkdl.columns.column_types import infer_column_kind
from sparkdl.columns.decided import Columns
from sparkdl.columns.identifiers import declare_integer_categories
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.columns.labels.strings import find_label_unit
from sparkdl.columns.text.detection import SAMPLE_ROWS, detect_text_or_sparse_vector
from sparkdl.data import DataInfo, Number
from sparkdl.data.ml_attributes import MAX_ENTRIES, get_attributes_by_type
from sparkdl.data.spec import DataSpec
from sparkdl.guesses import encodings
from sparkdl.guesses.allowed import DEFAULT_NETWORK, Guesses
from sparkdl.guesses.arrays import describe_lists
from sparkdl.guesses.events import infer_event_fields
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.guesses.profiling import may_hold_codes, profile_column
from sparkdl.guesses.vectors import DENSITY_ROWS, list_word_counts, measure_word_vectors
from sparkdl.nn.zoo.families import get_image_side
from sparkdl.read.io.arrow import get_logical_type, is_text
from sparkdl.read.io.values import DECIMAL_COMMA
from sparkdl.read.source.base import Source
from sparkdl.read.source.opening import open_source
from sparkdl.read.source.queries import complete_samples, examine_columns, list_vectors, read_vectors

FEW_ROWS = 32
SAMPLE_BYTES = 32 << 20


def infer_columns(spec: DataSpec, source: Source, allowed: Guesses, possible_codes: Collection[str]) -> Columns:
    """Decide the column kinds of a new model, with the `allowed` guesses."""
    described = infer_event_fields(spec, source, guess_columns if "event fields" in allowed else None)
    events = {name: kind for name, kind in described.columns.items() if kind is not spec.columns.get(name)}
    columns = encodings.decide(described, describe(source, described, allowed, possible_codes), allowed)
    return replace(columns, kinds={**events, **columns.kinds})


def guess_columns(rows: pa.Table, spec: DataSpec) -> DataSpec:
    """Return the spec of the default network for the scalar columns `rows`, with the kind of every one declared.

    This gives values outside a table's features, such as the fields of events, the guesses of ordinary columns. `spec`
    supplies the declared kinds and the markers of missing values.
    """
    names = rows.column_names
    declared = {name: kind for name, kind in spec.columns.items() if name in names}
    ambiguous = tuple(name for name in spec.ambiguous if name in names)
    own = DataSpec(tuple(names), columns=declared, numbers=Number(), missing=spec.missing, ambiguous=ambiguous)
    own = replace(own, min_category_count=spec.min_category_count)
    codes = [name for name in names if may_hold_codes(name, rows[name])]
    own = infer_columns(own, open_source(rows), DEFAULT_NETWORK, codes).complete(own)
    own = declare_integer_categories(own, rows.schema)
    kinds = {
        name: own.columns.get(name) or infer_column_kind(name, get_logical_type(rows[name].type)) for name in names
    }
    return replace(own, columns=kinds)


def describe(source: Source, spec: DataSpec, allowed: Guesses, codes: Collection[str]) -> list[ColumnProfile]:
    """Collect the evidence for the kinds of the features: a sample, and the formats of strings in all rows.

    `codes` names the numeric columns that look like codes.
    """
    fields = source.get_fields(spec.features)
    undeclared = [field for field in fields if field.name not in spec.columns]
    open_fields = undeclared if encodings.takes_guesses(spec, fields) else []
    names = [field.name for field in open_fields if _needs_sample(field, spec, allowed)]
    values = source.sample_values(names)
    values = complete_samples(source, values, spec.missing) if "late values" in allowed else values
    sampled = (field for field in open_fields if field.name in values)
    chosen = {each.name: encodings.choose_examined_unit(each, values[each.name], spec, allowed) for each in sampled}
    units = {name: unit for name, unit in chosen.items() if unit is not None}
    findings = examine_columns(source, units, spec) if units else {}
    vectors = list_vectors(source, [*list_word_counts(spec)]) if "text" in allowed else []
    if "text" in allowed and not spec.shape:
        vectors += list_vectors(source, [field.name for field in undeclared], MAX_ENTRIES + 1)
    values |= {name: _sample_vectors(source, name, is_declared=name in spec.columns) for name in vectors}
    formats = source.get_file_formats()
    has_decimal_commas = DECIMAL_COMMA in formats.values()
    return [
        ColumnProfile(
            field.name,
            get_logical_type(field.type),
            may_hold_codes=field.name in codes,
            field=field,
            values=values.get(field.name),
            file_format=formats.get(field.name, ""),
            has_decimal_commas=has_decimal_commas,
            unit=units.get(field.name),
            findings=findings.get(field.name),
            attributes=get_attributes_by_type(source.rows, field.name) if field.name in vectors else None,
        )
        for field in fields
    ]


def _needs_sample(field: pa.Field, spec: DataSpec, allowed: Guesses) -> bool:
    if encodings.holds_plain_strings(field, spec) and ("kinds" in allowed or "units" in allowed):
        return True
    if is_text(get_logical_type(field.type)):
        return "text" in allowed
    return "kinds" in allowed and (encodings.may_hold_float_ids(field) or encodings.may_hold_serial_dates(field))


def _sample_vectors(source: Source, name: str, *, is_declared: bool) -> pa.Array:
    """Sample a few vectors of a column, or up to SAMPLE_BYTES of them if they may be sparse word counts.

    The larger sample serves to find the entries that hold ordinary numbers instead of counts.
    """
    first = read_vectors(source, name, DENSITY_ROWS)
    if not (is_declared or measure_word_vectors(first) or detect_text_or_sparse_vector(pa.chunked_array([first]))):
        return first
    return read_vectors(source, name, min(SAMPLE_ROWS, 1 + SAMPLE_BYTES // max(first[:1].nbytes, 1)))


def infer_label_unit(spec: DataSpec, source: Source) -> DataSpec:
    """Return the spec with the unit that most of the first labels have, if a regression target is text."""
    if spec.label_unit or get_label_kind(spec).choose_role(spec) != "number" or not isinstance(spec.label, str):
        return spec
    if not any(is_text(get_logical_type(field.type)) for field in source.get_fields([spec.label])):
        return spec
    labels = complete_samples(source, source.sample_values([spec.label]), spec.missing)[spec.label]
    return replace(spec, label_unit=find_label_unit(labels, spec.missing))


def describe_arrays(
    spec: DataSpec, source: Source, known: DataInfo | None, network: str | None, reads_tokens: bool
) -> DataSpec:
    """Return `spec` with the input shape, image decoding and padding inferred for its single feature column.

    See `describe_lists` for the other arguments.
    """
    fields = source.get_fields(spec.features)
    if len(spec.features) != 1 or not fields or spec.columns or spec.numbers:
        return spec
    (field,) = fields
    profile = cache(partial(sample_and_profile, source, field.name))
    measure = partial(source.measure_lengths, spec, field.name)
    described = describe_lists(spec, field.type, profile, measure, known, network, reads_tokens)
    return described or IMAGE_RULES["files"](spec, source, get_logical_type(field.type), known, get_image_side(network))


def sample_and_profile(source: Source, name: str) -> ColumnProfile:
    """Return the `ColumnProfile` of one column, from a few rows or, if needed, a sample of up to SAMPLE_BYTES."""
    sample = source.read_sample([name], FEW_ROWS)[name]
    column = profile_column(name, sample, source.rows)
    count = min(SAMPLE_ROWS, FEW_ROWS * SAMPLE_BYTES // max(sample.nbytes, 1))
    may_be_pixels = len(column.shape) == 1 and column.shape[0] > MAX_ENTRIES
    needs_more = may_be_pixels or column.holds in ("values", "recording", "tokens")
    if not needs_more or min(count, len(sample) + 1) <= FEW_ROWS:
        return column
    return profile_column(name, source.read_sample([name], count)[name], source.rows)

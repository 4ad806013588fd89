"""The targets and the covariates of a forecaster, which are guessed and parsed like the columns of a table."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.apps.forecasting.spec import TimeSeries
from sparkdl.columns.column_types import describe_parsing, kind_from_json
from sparkdl.columns.events.fields import Field
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.string_columns import INTEGER
from sparkdl.data import Category, DataSpec, Number, Time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.guesses.reading import guess_columns
from sparkdl.read.io.arrow import is_number, is_text
from sparkdl.read.io.quantities import is_time_span
from sparkdl.tasks.groups import Frame, count_values, get_schema, map_column

SAMPLED_VALUES = 2000  # the most frequent ones, which do not depend on the order of the rows
MAX_REPEATS = 20
NUMBER = {"kind": "number"}

Kinds = Mapping[str, Mapping[str, Any]]  # the result of `describe_parsing` by column


def guess_kinds(data: Frame, spec: TimeSeries) -> Kinds:
    """Return the kinds of the columns whose type misleads, such as amounts in strings and ids in numbers.

    A category with `amounts` may also be a quantity, and is read in both ways.
    """
    kinds: dict[str, Mapping[str, Any]] = {}
    for name in (*spec.targets, *spec.static, *spec.future):
        dtype = get_schema(data).field(name).type
        if pa.types.is_timestamp(dtype) or pa.types.is_date(dtype) or is_time_span(dtype):
            kinds[name] = NUMBER if name in spec.targets or is_time_span(dtype) else {"kind": "time"}
        if not (is_text(dtype) or (is_number(dtype) and name not in spec.targets and IDENTIFIER_NAME.search(name))):
            continue
        counted = count_values(data, name, SAMPLED_VALUES)
        values = counted["value"].take(np.arange(len(counted)).repeat(np.minimum(counted["count"], MAX_REPEATS)))
        found = guess_columns(pa.table({name: values}), DataSpec((name,), min_category_count=spec.min_category_count))
        kind = found.columns[name]
        may_be_codes = is_text(dtype) and name in found.ambiguous and not isinstance(kind, Time)
        if name in spec.targets:
            kind = kind if isinstance(kind, Number) else Number()
        elif may_be_codes and (isinstance(kind, Category) or pc.all(pc.match_substring_regex(values, INTEGER)).as_py()):
            kind = Category(amounts=getattr(kind, "amounts", "") or "decimal-point")
        options = describe_parsing(kind)
        if type(kind) in (Number, Time, Category) and options != {"kind": "category" if is_text(dtype) else "number"}:
            kinds[name] = options
    return kinds


def decode_categoricals(rows: Frame, data: Any, spec: TimeSeries) -> Frame:
    """Convert the covariates in `rows` to strings that are unordered categoricals in the original table `data`."""
    types = data.schema.types if isinstance(data, pa.Table) else getattr(data, "dtypes", ())
    names = data.column_names if isinstance(data, pa.Table) else getattr(data, "columns", ())
    found = {str(name).lower() for name, dtype in zip(names, types, strict=False) if not getattr(dtype, "ordered", 1)}
    kinds = {name: {"kind": "category"} for name in (*spec.static, *spec.future) if name.lower() in found}
    return parse_inputs(rows, spec, kinds)


def parse_inputs(data: Frame, spec: TimeSeries, kinds: Kinds) -> Frame:
    """Convert the categories among `kinds` to strings, and the others to numbers. Times and durations count days."""
    for field in get_schema(data):
        options = kinds.get(field.name)
        is_category = options is not None and options["kind"] == "category"
        if options is None or (is_text if is_category else is_number)(field.type):
            continue
        # As in a table, only a guessed format forgives a few values. An unreadable target would become a gap.
        is_lenient = len(options) > 1 and field.name not in spec.targets
        parser = Field(field.name, kind_from_json(options), DataSpec.missing, is_lenient=is_lenient)
        data = map_column(data, field.name, partial(_parse, parser), pa.string() if is_category else pa.float64())
    return data


def _parse(parser: Field, values: pa.Array) -> pa.Array:
    if isinstance(parser.kind, Category):
        return pc.if_else(values.is_null(nan_is_null=True), None, values.cast(pa.string()))
    problems = InvalidRowCollector(len(values))
    is_time = isinstance(parser.kind, Time)
    x = parser.read_days(values, problems) if is_time else parser.read_numbers(values, problems)
    for (_, reason), problem in problems.found.items():
        raise DataError(
            f"column {parser.name!r} must hold {'times' if is_time else 'numbers'}; got {problem.text!r}, which is "
            f"{reason}. Convert it, with nulls for missing values."
        )
    return pa.array(x, from_pandas=True)

"""Detection of integer columns that hold categories instead of quantities."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from dataclasses import replace

import pyarrow as pa

from sparkdl._base.logs import question
from sparkdl.columns.kinds.categories import Category
from sparkdl.data.spec import DataSpec
from sparkdl.read.io.arrow import get_logical_type, is_integral_type

log = logging.getLogger(__name__)

IDENTIFIER_NAME = re.compile(r"((^|[_ .-])(?i:id)|[a-z]I[dD])$")  # id, shop_id, shopId, ShopID; not paid or GRID
ROW_NAME = re.compile(r"(?i)(row|record|serial)[_ ]?(id|no\.?|num(ber)?|index)|idx")
MAX_REPEATS = 2  # of a row id. A model stores no category of so few rows.


def declare_integer_categories(spec: DataSpec, schema: pa.Schema) -> DataSpec:
    """Declare integer features as categories if they are unordered pandas categoricals or named like identifiers."""
    if not spec.reading.embeds_identifiers:
        return spec
    fields = (schema.field(name) for name in spec.features if name not in spec.columns)
    categories = {field.name: Category() for field in fields if holds_integer_categories(field)}
    return replace(spec, columns={**categories, **spec.columns}) if categories else spec


def warn_of_identifiers_in_array(names: Sequence[str], dtypes: Sequence[str]) -> None:
    """Warn about the integer identifiers among columns that form one numeric array."""
    for name, dtype in zip(names, dtypes, strict=True):
        if dtype.startswith("int") and IDENTIFIER_NAME.search(name):
            question(
                log,
                'column %r is named like an identifier, but is treated as a number. Set its kind to "category" in '
                "data.columns, or remove it from data.features.",
                name,
            )


def holds_integer_categories(field: pa.Field) -> bool:
    """Return whether an integer column's type or name marks it as categorical."""
    categorical = pa.types.is_dictionary(field.type) and not field.type.ordered
    return is_integral_type(get_logical_type(field.type)) and bool(categorical or IDENTIFIER_NAME.search(field.name))

"""The registry of column kinds, which describe how a tabular column is encoded for a network."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

import pyarrow as pa

from sparkdl._base.omissions import resolve_field
from sparkdl.columns.events.kind import Events, holds_events
from sparkdl.columns.kinds.audio import Audio
from sparkdl.columns.kinds.base import Kind, TableColumn
from sparkdl.columns.kinds.categories import Categories, Category, Words
from sparkdl.columns.kinds.chat import Chat, ChatPart
from sparkdl.columns.kinds.numeric import Number, Sequence
from sparkdl.columns.kinds.pretrained import Image, Text
from sparkdl.columns.kinds.sparse_vectors import SparseVector
from sparkdl.columns.kinds.speech import Speech
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.columns.kinds.tensors import PaddedTensor, RawString, Tensor
from sparkdl.columns.kinds.times import Time
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io.arrow import fits_int64, get_logical_type, is_list, is_ml_vector_type, is_number, is_text
from sparkdl.read.io.quantities import is_time_span

# Kind names in configuration files and saved models.
KINDS: dict[str, type[Kind]] = {
    "number": Number,
    "category": Category,
    "categories": Categories,
    "words": Words,
    "sequence": Sequence,
    "events": Events,
    "time": Time,
    "text": Text,
    "tagged_text": TaggedText,
    "chat": Chat,
    "chat_part": ChatPart,
    "image": Image,
    "audio": Audio,
    "speech": Speech,
    "sparse_vector": SparseVector,
    "tensor": Tensor,
    "padded_tensor": PaddedTensor,
    "raw_string": RawString,
}
# The settings that `kind_to_json` omits if they are empty.
OPTIONAL_KEYS = (
    "format", "markers", "unit", "needs_unit", "period", "amounts", "numbers", "head", "joined", "lora_rank",
    "allow_nan", "keeps_last", "kinds", "lenient", "caseless", "_reads_whole_text", "_default_words",
    "_reads_one_window",
)  # fmt: skip
PARSING_KEYS = ("kind", "format", "decimal", "markers", "unit", "needs_unit", "period", "amounts")


def pins_default_count(kind: Kind) -> bool:
    """Return whether the user has explicitly set a column kind's `min_count` to its default value."""
    return isinstance(kind, Category) and kind.min_count == type(kind).resolved_min_count


def kind_to_json(kind: Kind) -> dict[str, Any]:
    """Convert a column's encoding settings, such as a `Number` or `Category`, to a JSON-serializable dict."""
    name = next(name for name, cls in KINDS.items() if cls is type(kind))
    values = {f.name: resolve_field(kind, f.name) for f in fields(kind)}
    for key in OPTIONAL_KEYS:
        if key in values and not values[key]:
            del values[key]
    if isinstance(kind, SparseVector) and kind.scale == "log":
        del values["scale"]
    for key in ("prompt", "padding"):
        if values.get(key, "") is None:
            del values[key]
    if pins_default_count(kind):
        values["has_min_count"] = True
    return {"kind": name, **{key: _to_lists(value) for key, value in values.items()}}


def _to_lists(value: Any) -> Any:
    return list(map(_to_lists, value)) if isinstance(value, tuple) else value


def describe_parsing(kind: Kind) -> dict[str, Any]:
    """Return the part of `kind_to_json` that decides how values are parsed, and not how they are encoded."""
    return {key: value for key, value in kind_to_json(kind).items() if key in PARSING_KEYS and value != "."}


def kind_from_json(data: Mapping[str, Any]) -> Kind:
    """Rebuild a column's encoding settings, such as a `Number` or `Category`, from the output of `kind_to_json`."""
    arguments = data if data.get("has_min_count") else drop_default_count(data)
    return KINDS[data["kind"]](**{k: value for k, value in arguments.items() if k not in ("kind", "has_min_count")})


def drop_default_count(stored: Any) -> Any:
    """Return a serialized column kind without its `min_count` if that equals the default, so it counts as omitted."""
    if not isinstance(stored, Mapping):
        return stored
    default = getattr(KINDS.get(stored.get("kind", "")), "resolved_min_count", None)
    return {key: value for key, value in stored.items() if (key, value) != ("min_count", default)}


def parse_column_kind(name: str, given: Any) -> Kind:
    """Build a column's encoding settings, such as `Category()`, from a name like "category" or a dict of arguments.

    A settings object is returned unchanged. Raise ConfigError for an unknown name or invalid arguments.
    """
    if isinstance(given, Kind):
        return given
    arguments = {"kind": given} if isinstance(given, str) else given
    if not isinstance(arguments, Mapping) or arguments.get("kind") not in KINDS:
        raise ConfigError(f"data.columns: the kind of {name!r} must be one of {', '.join(KINDS)}; got {given!r}.")
    with reraise_as(ConfigError, f"data.columns has invalid settings for column {name!r}", TypeError, ValueError):
        return KINDS[arguments["kind"]](**{key: value for key, value in arguments.items() if key != "kind"})


def has_same_encoding(a: Kind, b: Kind) -> bool:
    """Return whether two column configurations, such as two `Category` objects, encode values identically.

    `min_count` and `size` of a vocabulary are ignored, because they only matter during fitting. If `a` has no time
    zone, the time zone of `b` is ignored.
    """
    return type(a) is type(b) and a.inherit(b) == b


def resolve_column_encoding(
    name: str, arrow_type: pa.DataType, declared: Kind | None, default_number_encoding: Number | None
) -> TableColumn:
    """Determine a feature column's encoding from the user's declaration, or else from its Arrow type.

    Raise DataError if the declared encoding does not support the Arrow type.
    """
    arrow_type = get_logical_type(arrow_type)
    chosen = declared or infer_column_kind(name, arrow_type)
    if declared is None and default_number_encoding is not None and isinstance(chosen, Number):
        chosen = default_number_encoding
    return chosen.resolve_column(name, arrow_type)


def infer_column_kind(name: str, arrow_type: pa.DataType) -> Kind:
    """Infer a column's encoding, such as Number or Category, from its Arrow type.

    Raise DataError for lists and unsupported types.
    """
    if is_number(arrow_type) or is_time_span(arrow_type):
        return Number()
    if is_text(arrow_type):
        return Category()
    if pa.types.is_date(arrow_type):
        return Time(("weekday", "yearday"))
    if pa.types.is_timestamp(arrow_type):
        return Time()
    if holds_events(arrow_type):
        return Events()
    if is_list(arrow_type):
        element = arrow_type.value_type
        if is_list(element):
            raise DataError(
                f"column {name!r} holds lists of lists ({arrow_type}), which tabular models do not support. "
                "Flatten them."
            )
        suggested = "sequence" if is_number(element) and not fits_int64(element) else "categories"
        raise DataError(
            f"column {name!r} holds lists ({arrow_type}), so data.columns must give its kind and maximum length, for "
            f'example kind="{suggested}" and length=50. Longer lists are truncated.'
        )
    if is_ml_vector_type(arrow_type):
        raise DataError(
            f"column {name!r} holds vectors, which are not supported as a feature beside other columns by default. In "
            'data.columns, set its kind to "sparse_vector" and give its size.'
        )
    raise DataError(
        f"column {name!r} has type {arrow_type}, which is not supported as a feature. Remove it from data.features, or "
        "convert it to numbers, strings, dates or lists."
    )

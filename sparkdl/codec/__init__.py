"""Conversion between dataclasses and plain data, shared by configurations, saved models and Spark ML params."""

from sparkdl.codec.annotations import ConfigKey, Inline, describe_type, list_keys, split_annotated, split_union
from sparkdl.codec.location import Overridden, Where, format_value, resolve_path
from sparkdl.codec.schema import Codec, Named, NotSerializableError, Schema

__all__ = [
    "Codec",
    "ConfigKey",
    "Inline",
    "Named",
    "NotSerializableError",
    "Overridden",
    "Schema",
    "Where",
    "describe_type",
    "format_value",
    "list_keys",
    "resolve_path",
    "split_annotated",
    "split_union",
]

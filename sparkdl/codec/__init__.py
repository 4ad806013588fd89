"""Conversion between dataclasses and plain data, shared by configurations, saved models and Spark ML params."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.codec.annotations import (
        ConfigKey,
        FlattenKeysMarker,
        describe_type,
        list_config_keys,
        split_annotated,
        split_union,
    )
    from sparkdl.codec.location import ConfigLocation, OverriddenConfigSection, format_value, resolve_path
    from sparkdl.codec.schema import ClassRegistry, Codec, NotSerializableError, Schema

export_lazily(__name__)

__all__ = [
    "ClassRegistry",
    "Codec",
    "ConfigKey",
    "ConfigLocation",
    "FlattenKeysMarker",
    "NotSerializableError",
    "OverriddenConfigSection",
    "Schema",
    "describe_type",
    "format_value",
    "list_config_keys",
    "resolve_path",
    "split_annotated",
    "split_union",
]

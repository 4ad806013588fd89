"""Reading the names of tag IDs, which Hugging Face's `datasets` stores in Parquet and Arrow metadata."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

import pyarrow as pa

KEY = b"huggingface"


def add_tag_names(fields: Iterable[pa.Field], metadata: Mapping[bytes, bytes] | None) -> Iterator[pa.Field]:
    """Copy a file's Hugging Face metadata to each field with tag names, because readers keep only field metadata."""
    for field in fields:
        has_names = metadata and read_tag_names(pa.schema([field], metadata), field.name)
        yield field.with_metadata({KEY: metadata[KEY]}) if metadata and has_names else field


def read_tag_names(schema: pa.Schema, name: str) -> tuple[str, ...]:
    """Return the tag names of the list column `name` from Hugging Face's metadata, in ID order, or () without any."""
    with suppress(LookupError, TypeError, ValueError):
        metadata = (schema.metadata or {}) | (schema.field(name).metadata or {})
        column = json.loads(metadata[KEY])["info"]["features"][name]
        return tuple(map(str, (column[0] if isinstance(column, list) else column["feature"])["names"]))
    return ()

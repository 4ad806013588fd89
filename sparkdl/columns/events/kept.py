"""The events of raw histories that a model reads, with their original values, for explanations and data checks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.inputs import join_histories
from sparkdl._base.typing import Array
from sparkdl.columns.events.fields import flatten_events, match_fields
from sparkdl.columns.events.kind import Events
from sparkdl.columns.kinds.base import Kind, Markers
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.io.arrow import is_list
from sparkdl.read.io.normalize import decode_arrow_encodings

POSITION = "__position"  # a field that follows each event through the sorting and the truncation


class KeptEvents(NamedTuple):
    """The M events that a model reads from a batch of histories, oldest first within each row.

    Attributes:
        fields: The original values (M,) of each event field.
        row: The row index (M,) of each event.
        ages: The age (M,) of each event, or NaN if it is unknown.
    """

    fields: dict[str, pa.Array]
    row: Array
    ages: Array


def select_events(kind: Kind, name: str, rows: pa.RecordBatch, missing: Markers = ()) -> KeptEvents:
    """Select the events that the model reads from the column `name`. `rows` must also have the column `kind.time`."""
    assert isinstance(kind, Events)
    lists = decode_arrow_encodings(rows.column(name))
    fields, row = flatten_events(lists) if is_list(lists.type) else ({}, np.empty(0, int))
    fields = match_fields(fields, kind.fields)
    starts = np.searchsorted(row, np.arange(len(rows) + 1))
    ordering = replace(kind, numbers=(POSITION,), categories=(), matches=())
    numbered = fields | {POSITION: pa.array(np.arange(len(row)) - starts[row])}
    x, lengths = join_histories(store_events(ordering, name, numbered, starts, rows, missing), ordering.stored_width)
    kept = starts[:-1].repeat(lengths) + x[:, len(kind.age_fields)].astype(int)
    ages = x[:, 0] if kind.age_fields else np.full(len(x), np.nan)
    return KeptEvents({key: values.take(kept) for key, values in fields.items()}, row[kept], ages)


def store_events(
    kind: Kind, name: str, fields: Mapping[str, pa.Array], starts: Array, rows: pa.RecordBatch, missing: Markers
) -> Array:
    """Serialize a history (N,) for each of `rows` from the given events, instead of those in the column `name`.

    `fields` holds the flattened event fields, and `starts` (N + 1,) the offset of each row's events. A field that it
    lacks is null.
    """
    assert isinstance(kind, Events)
    fields = dict.fromkeys(kind.fields, pa.nulls(starts[-1])) | dict(fields)
    lists = pa.LargeListArray.from_arrays(starts, pa.StructArray.from_arrays(list(fields.values()), list(fields)))
    others = [decode_arrow_encodings(rows.column(each)) for each in kind.row_columns]
    values = pa.StructArray.from_arrays([lists, *others], [name, *kind.row_columns])
    return np.array(
        kind.serialize_examples(name, values, rows, missing, InvalidRowCollector(len(rows))).payloads, object
    )

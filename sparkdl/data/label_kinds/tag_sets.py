"""Labels that are a set of tags per row."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.arrow import (
    fits_int64,
    get_logical_type,
    is_list,
    is_text,
)
from sparkdl.data.io.columns import get_decoded_column
from sparkdl.data.io.normalize import normalize_string, normalize_string_array, null_mask
from sparkdl.data.label_kinds.base import LabelBatch, LabelKind, to_fixed_binary
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.data.tabular.kinds.base import Role
from sparkdl.data.text_labels import SEPARATORS, find_rows_with, is_missing_tag_list, measure_multi_hot, split_tags
from sparkdl.errors import ConfigError

log = logging.getLogger(__name__)


class TagSets(LabelKind):
    """Lists of tags, or such lists as text. Each is stored as a multi-hot vector over `spec.tags`."""

    def choose_role(self, spec: DataSpec) -> Role | None:
        return "text"

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        name = spec.label_name
        kind = get_logical_type(schema.field(name).type)
        accepts, noun = (is_text, "strings") if isinstance(spec.tags[0], str) else (fits_int64, "integers")
        has_lists = is_list(kind) and (accepts(kind.value_type) or kind.value_type == pa.null())
        if not (has_lists or is_text(kind)):
            raise build_type_error(name, schema, f"data.tags needs lists of {noun}", "Split or cast the column.")
        return StorageField((name,), "tags", "uint8", (len(spec.tags),))

    def read(self, batch: LabelBatch) -> pa.Array:
        """Ignore unknown tags. A null list makes its row invalid, and so does a missing marker among strings."""
        spec = batch.spec
        lists = get_decoded_column(batch.rows, spec.label_name)
        known = pa.array(spec.tags)
        batch.problems.add(spec.label_name, "null", np.flatnonzero(null_mask(lists)), "null")
        if is_text(lists.type):
            lists = _parse_tag_lists(spec, lists, batch.problems)
        values = lists.flatten().cast(known.type)
        if isinstance(spec.tags[0], str):
            values, known = normalize_string_array(values), normalize_string_array(known)
        index = pc.index_in(values, known).fill_null(-1).to_numpy()
        rows = np.repeat(np.arange(len(lists)), pc.list_value_length(lists).fill_null(0).to_numpy())
        y = np.zeros((len(lists), len(spec.tags)), np.uint8)
        y[rows[index >= 0], index[index >= 0]] = 1
        return to_fixed_binary(y)

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        """Keep the trained model's tags in their order. That model also decides whether spaces separate tags."""
        if not trained.tags:
            return spec
        if spec.spaced_tags and any(" " in str(tag) for tag in trained.tags):
            return replace(spec, tags=trained.tags, spaced_tags=trained.spaced_tags)
        tags = spec.tags
        if trained.spaced_tags and spec.spaced_tags is None:  # the new rows may be too few to show it
            spec = replace(spec, spaced_tags=True)
            tags = tuple(dict.fromkeys(word for tag in tags for word in str(tag).split()))
        known = set(map(str, trained.tags))
        new = [tag for tag in tags if str(tag) not in known]
        if len(new) == len(tags):
            raise ConfigError(
                "Fine-tuning cannot add multi-label classes, and the initial model predicts none of the tags in the "
                f"new data, such as {new[0]!r}. Train from scratch."
            )
        if new:
            log.warning(
                "fine-tuning ignores %d new tag(s), such as %r. Train from scratch to add them", len(new), new[0]
            )
        return replace(spec, tags=trained.tags)

    def format_label(self, spec: DataSpec, row: Mapping[str, Any], stored: Array) -> list[Any]:
        return [spec.tags[k] for k in np.flatnonzero(stored)]


def _parse_tag_lists(spec: DataSpec, texts: pa.Array, problems: InvalidRowCollector) -> pa.Array:
    """Convert strings to lists of the known tags. A string that is a known tag is not split, whatever it contains."""
    known = {normalize_string(str(tag)): tag for tag in spec.tags}
    separators = f"{SEPARATORS} " if spec.spaced_tags else SEPARATORS
    coded = texts.dictionary_encode()
    lists = []
    invalid = []
    for text in coded.dictionary.to_pylist():
        whole = normalize_string(text)
        parts = [whole] if whole in known else None
        if parts is None and not (whole and is_missing_tag_list(whole, spec.missing)):
            parts = split_tags(whole, separators)
        if spec.tags == tuple(range(len(spec.tags))) and measure_multi_hot([whole]) == len(spec.tags) > 2:
            parts = [str(k) for k, value in enumerate(split_tags(whole, ", ") or ()) if value in ("1", "1.0", "True")]
        lists.append([known[part] for part in parts or () if part in known])
        if parts is None:
            invalid.append(text)
    if invalid:
        problems.add(spec.label_name, "not a list of tags", find_rows_with(texts, invalid), invalid[0])
    return pa.array(lists, pa.list_(pa.array(spec.tags).type)).take(coded.indices)

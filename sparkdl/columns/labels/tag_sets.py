"""The label kind of multi-label classification, with a set of tags per row."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import Role
from sparkdl.columns.labels.base import LabelBatch, LabelKind, to_fixed_binary
from sparkdl.columns.labels.tags import encode_multi_hot_labels, list_separators, reuse_multilabel_classes
from sparkdl.data.spec import DataSpec
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.read.io.arrow import fits_int64, get_logical_type, is_list, is_text


class TagSets(LabelKind):
    """Multi-label targets, given as lists or strings of tags and stored as multi-hot vectors over `spec.tags`."""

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
        spec = batch.spec
        options: dict[str, Any] = {"missing": spec.missing, "separators": list_separators(spec)}
        multi_hot = encode_multi_hot_labels(batch.rows, spec.label_name, spec.tags, batch.problems, **options)
        return to_fixed_binary(multi_hot)

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        return reuse_multilabel_classes(spec, trained)

    def format_label(self, spec: DataSpec, row: Mapping[str, Any], stored: Array) -> list[Any]:
        return [spec.tags[k] for k in np.flatnonzero(stored)]

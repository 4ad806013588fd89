"""The label kind of a multitask model: several label columns, each with classes or numbers, which may be null."""

from __future__ import annotations

import re
from dataclasses import replace

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label
from sparkdl.data.io.arrow import get_logical_type, is_number, is_text
from sparkdl.data.io.columns import get_decoded_column
from sparkdl.data.io.normalize import null_mask, parse_floats_recording_invalid, to_numpy_vector, trim_and_mask_missing
from sparkdl.data.label_kinds.base import LabelBatch, LabelKind, to_fixed_binary
from sparkdl.data.spec import DataSpec
from sparkdl.data.storage_fields import StorageField, build_type_error, get_max_float


class Mixed(LabelKind):
    """Stores one number per label: its value, or its index in `label_classes`, or NaN if it is missing.

    An unseen class gets the index after the last class. A row without any label is invalid.
    """

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        names = spec.label_columns
        for name in names:
            kind = get_logical_type(schema.field(name).type)
            if not (is_number(kind) or is_text(kind) or pa.types.is_null(kind)):
                raise build_type_error(name, schema, "each of several labels must be a number, a boolean or a string")
        return StorageField(names, "scalars", "float64", (len(names),), largest=get_max_float(spec.dtype))

    def read(self, batch: LabelBatch) -> pa.Array:
        y = np.column_stack([_read_column(batch, name) for name in batch.spec.label_columns])
        batch.problems.add(batch.spec.label_name, "null", np.flatnonzero(np.isnan(y).all(axis=1)), "null")
        return to_fixed_binary(y)

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        known = trained.label_classes
        classes = {name: merge_classes(known.get(name, ()), own) for name, own in spec.label_classes.items()}
        return replace(super().inherit(spec, trained), label_classes=classes)


def count_outputs(classes: tuple[Label, ...]) -> int:
    """Return the number of a label's outputs: one per class, except that a number or two classes have one."""
    return len(classes) if len(classes) > 2 else 1


def list_output_widths(spec: DataSpec) -> list[int]:
    """Return the number of outputs of each label."""
    return [count_outputs(spec.label_classes.get(name, ())) for name in spec.label_columns]


def merge_classes(known: tuple[Label, ...], found: tuple[Label, ...]) -> tuple[Label, ...]:
    """Return the `known` classes, followed by the new ones in `found`. Letter case and type are ignored."""
    classes: dict[str, Label] = {}
    for label in (*known, *found):
        classes.setdefault(fold_class(label), label)
    return tuple(classes.values())


def fold_class(label: Label) -> str:
    """Return a key that ignores a class's letter case and type, which differs between files and libraries."""
    text = str(int(label) if isinstance(label, float) and label.is_integer() else label).strip().casefold()
    text = re.sub(r"^(-?\d+)\.0*$", r"\1", text)
    return {"false": "0", "true": "1"}.get(text, text)


def _read_column(batch: LabelBatch, name: str) -> Array:
    values = get_decoded_column(batch.rows, name)
    is_string = is_text(values.type) or pa.types.is_null(values.type)
    classes = batch.spec.label_classes.get(name, ())
    if is_string:
        values = trim_and_mask_missing(values, ["", *batch.spec.missing])
    if classes:
        index = {fold_class(label): i for i, label in enumerate(classes)} | {"nan": np.nan}
        encoded = values.dictionary_encode()
        codes = [index.get(fold_class(label), len(classes)) for label in encoded.dictionary.to_pylist()]
        return np.asarray(np.take([*codes, np.nan], encoded.indices.fill_null(-1).to_numpy()))
    numbers = parse_floats_recording_invalid(name, batch.standardize(values), batch.problems) if is_string else values
    y = to_numpy_vector(numbers, np.float64) + 0.0  # -0.0 equals 0.0
    y[null_mask(values) | np.isnan(y)] = np.nan  # one bit pattern, for the row's hash
    huge = np.flatnonzero(np.abs(y) > batch.storage.largest)
    batch.problems.add(name, f"not finite in {batch.spec.dtype}", huge, y[huge[:1]].tolist())
    return y

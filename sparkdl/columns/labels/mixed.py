"""The label kind of a multitask model: several label columns, each with classes or numbers, which may be null."""

from __future__ import annotations

import itertools
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Label
from sparkdl.columns.labels.base import LabelBatch, LabelKind, to_fixed_binary
from sparkdl.columns.labels.indices import match_spellings
from sparkdl.columns.labels.numbers import parse_amounts
from sparkdl.columns.labels.strings import find_missing_labels
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data.spec import DataSpec
from sparkdl.data.storage_fields import StorageField, build_type_error, get_max_float
from sparkdl.read.io.arrow import get_logical_type, is_number, is_text
from sparkdl.read.io.normalize import null_mask, to_numpy_vector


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

    def list_row_labels(self, spec: DataSpec) -> tuple[str, ...]:
        return ()

    def inherit(self, spec: DataSpec, trained: DataSpec) -> DataSpec:
        known = trained.label_classes
        classes: Any = {name: merge_classes(known.get(name, ()), own) for name, own in spec.label_classes.items()}
        return replace(spec, label_classes=classes, label_unit=trained.label_unit or spec.label_unit)


def count_outputs(classes: tuple[Label, ...]) -> int:
    """Return the number of a label's outputs: one per class, except that a number or two classes have one."""
    return len(classes) if len(classes) > 2 else 1


def list_output_widths(spec: DataSpec) -> list[int]:
    """Return the number of outputs of each label."""
    return [count_outputs(spec.label_classes.get(name, ())) for name in spec.label_columns]


def merge_classes(known: tuple[Label, ...], found: tuple[Label, ...]) -> tuple[Label, ...]:
    """Return the `known` classes, followed by the new ones in `found`."""
    return (*known, *itertools.compress(found, find_classes(known, found) < 0))


def find_classes(classes: Sequence[Label], labels: Sequence[Label]) -> Array:
    """Return each label's class index, or -1. Spellings match as for a single label, and types are ignored."""
    return match_spellings(pa.array(map(_spell, classes), pa.string()), pa.array(map(_spell, labels), pa.string()))


def _spell(label: Label) -> str:
    """Write a class as text that does not depend on its type, which differs between files and libraries."""
    text = str(int(label) if isinstance(label, float) and label.is_integer() else label)
    text = re.sub(r"^\s*(-?\d+)\.0*\s*$", r"\1", text)
    return {"false": "0", "true": "1"}.get(text.strip().casefold(), text)


def list_missing_classes(spec: DataSpec, name: str, labels: Collection[Any], classes: Collection[Label]) -> set[Any]:
    """Return those distinct values of the label `name` that mark a missing class. `classes` are known to be real."""
    texts = [label for label in labels if isinstance(label, str)]
    marks = {"", "nan", str(spec.unlabelled)} if spec.unlabelled is not None else {"", "nan"}
    found = {label for label in labels if _spell(label).strip() in marks}
    return found if name in spec.text else found.union(find_missing_labels(texts, spec, classes))


def _read_column(batch: LabelBatch, name: str) -> Array:
    spec = batch.spec
    values = get_decoded_column(batch.rows, name)
    if pa.types.is_null(values.type):
        return np.full(len(values), np.nan)
    if classes := spec.label_classes.get(name):
        encoded = values.dictionary_encode()
        labels = encoded.dictionary.to_pylist()
        missing = list_missing_classes(spec, name, labels, classes)
        others = [np.nan if label in missing else len(classes) for label in labels]
        index = find_classes(classes, labels)
        return np.asarray(np.r_[np.where(index < 0, others, index), np.nan][encoded.indices.fill_null(-1).to_numpy()])
    numbers = parse_amounts(batch, name, values) if is_text(values.type) else values
    y = to_numpy_vector(numbers, np.float64) + 0.0  # -0.0 equals 0.0
    y[null_mask(numbers) | np.isnan(y) | (y == spec.unlabelled)] = np.nan  # one bit pattern, for the row's hash
    huge = np.flatnonzero(np.abs(y) > batch.storage.largest)
    batch.problems.add(name, f"not finite in {spec.dtype}", huge, y[huge[:1]].tolist())
    return y

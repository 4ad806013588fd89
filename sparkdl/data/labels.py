"""Class labels and their indices."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._text import find_closest
from sparkdl._typing import Array, Label
from sparkdl.data.io.normalize import normalize_text
from sparkdl.errors import DataError

__all__ = ["Label", "LabelMap", "slips"]

CLOSE = 0.7  # of two labels, by `difflib`, that one may be meant by the other
NAMES = {bool: "boolean", int: "integer", float: "float", str: "string"}
MAX_NAMED = 5  # labels that a message lists
MOST_SLIPS, RARE = 10, 100  # rows of a label that may be a misspelling; times as many has the one that was meant
MAX_COMPARED = 100  # classes


def slips(rows: Mapping[Any, int]) -> Iterator[str]:
    """Sentences about labels that may be written wrongly. rows: of each label, all of one type."""
    texts = {label: count for label, count in rows.items() if isinstance(label, str)}
    if padded := [label for label in texts if label != label.strip()]:
        yield f"some labels begin or end with whitespace, such as {min(padded)!r}. Trim them if that is unintended."
    spellings: dict[str, str] = {}
    for label, count in sorted(texts.items(), key=lambda item: (-item[1], item[0])):
        folded = unicodedata.normalize("NFKC", label).casefold().strip(" .")
        similar = spellings.setdefault(folded, label) if len(folded) > 1 else label
        if similar == label and count <= MOST_SLIPS and len(texts) <= MAX_COMPARED:
            frequent = [other for other, more in texts.items() if more >= RARE * count and other != label]
            similar = find_closest(label, frequent, cutoff=CLOSE) or label
        if similar != label:
            yield (
                f"class {label!r} ({count:,} row{'s' * (count != 1)}) looks like a misspelling of {similar!r} "
                f"({texts[similar]:,} rows). Unless you correct it, the model learns two separate classes."
            )


@dataclass(frozen=True)
class LabelMap:
    """The distinct labels of a classification, all of one type; a label's place is its class index.

    The order is made once, sorted, and stays with the model: it does not follow the frequencies of later data. Where a
    model is trained further (`grows`), new labels come after the old ones.
    """

    classes: tuple[Label, ...]
    grows: bool = False

    def __post_init__(self) -> None:
        types = {type(c) for c in self.classes}
        if len(types) > 1 or not types <= NAMES.keys():
            raise DataError(f"class labels are of one type: boolean, integer, float or string; got {self.listed}.")
        if len(set(self.classes)) < len(self.classes):
            raise DataError(f"class labels are distinct; got {self.listed}.")
        if len(self.classes) < 2:
            raise DataError(
                f"a classification needs at least two classes; the label column holds {self.listed or 'none'} only. "
                "Check the filter and the label column."
            )

    @classmethod
    def fit(cls, labels: Iterable[Label]) -> LabelMap:
        """The sorted distinct labels."""
        return cls(tuple(sorted(set(labels))))

    @property
    def type(self) -> type[Label]:
        """bool, int, float or str."""
        return type(self.classes[0])

    def encode(self, raw: Array, unknown: int | None = None, rows: Array | None = None) -> Array:
        """Labels (N,) -> indices (N,) int64.

        Whole floats stand for integers and integers for floats (3.0 is 3); strings never stand for numbers. A label
        that is not a class becomes `unknown`; where that is None, DataError names it. rows: that each label stands for.
        """
        raw = np.asarray(raw)
        index = self._text_index(raw) if raw.dtype.kind in "OU" else self._number_index(raw)
        missing = index < 0
        if missing.any():
            if unknown is None:
                values = sorted(set(raw[missing].tolist()))
                each = np.ones(len(raw), np.int64) if rows is None else rows
                unknown_rows, total = int(each[missing].sum()), int(each.sum())
                remedy = "Train on data that contain it, or leave such rows out."
                if unknown_rows == total:
                    remedy = "None of the labels is: they must be written as in the training data."
                raise DataError(
                    f"label {values[0]!r} is not one of the {len(self.classes)} classes {self.listed} "
                    f"({unknown_rows:,} of {total:,} rows have unknown labels). {self._nearest(values[0])}{remedy}"
                )
            index[missing] = unknown
        return index

    def taking(self, labels: Mapping[Any, int]) -> LabelMap:
        """The map for data with these labels (all of one type) and so many rows of each.

        It is this one, with the new labels at the end where it grows.

        Errors: DataError for a new label where it does not, and for labels of another type.
        """
        found = np.array(sorted(labels))
        new = found[self.encode(found, unknown=-1) < 0].tolist()
        if not self.grows or any(self.type(label) != label for label in new):
            self.encode(found, rows=np.array([labels[label] for label in found.tolist()]))  # names what is unknown
            return self
        return LabelMap((*self.classes, *(self.type(label) for label in new)))

    def decode(self, index: Array) -> Array:
        """Indices (N,) -> labels (N,): int64, float64, bool, or object for strings."""
        table = np.array(self.classes, object if self.type is str else self.type)
        labels: Array = table[np.asarray(index)]
        return labels

    def to_json(self) -> dict[str, Any]:
        """Type and labels; integers exactly, however large."""
        return {"type": self.type.__name__, "classes": list(self.classes)}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> LabelMap:
        make = {kind.__name__: kind for kind in NAMES}[data["type"]]
        return cls(tuple(make(c) for c in data["classes"]))

    def _text_index(self, raw: Array) -> Array:
        if self.type is not str:
            raise self._wrong_type("strings")
        labels, classes = pa.array(raw, pa.string()), pa.array(self.classes, pa.string())
        place = pc.index_in(labels, classes)
        if place.null_count:  # labels from text files are normalized, but those from other sources are not
            place = pc.coalesce(place, pc.index_in(normalize_text(labels), normalize_text(classes)))
        return np.array(place.fill_null(-1).to_numpy(zero_copy_only=False), np.int64)

    def _number_index(self, raw: Array) -> Array:
        if self.type is str:
            raise self._wrong_type(f"numbers of type {raw.dtype}")
        known = np.array(self.classes)
        known = known.astype(np.int64) if known.dtype.kind == "b" else known
        raw = raw.astype(np.int64) if raw.dtype.kind in "biu" else raw.astype(np.float64)
        if raw.dtype.kind == "f" and known.dtype.kind == "i":
            return self._float_index(raw)
        order = np.argsort(known)
        place = np.searchsorted(known, raw, sorter=order).clip(max=len(known) - 1)
        index = order[place]
        return np.where(known[index] == raw, index, -1)

    def _float_index(self, raw: Array) -> Array:
        """Floats among integer classes, compared exactly: 2^53 + 1 equals no float."""
        whole = (np.rint(raw) == raw) & (np.abs(raw) < 2.0**63)
        index = self._number_index(np.where(whole, raw, 0.0).astype(np.int64))
        return np.where(whole, index, -1)

    def _wrong_type(self, what: str) -> DataError:
        return DataError(
            f"the label column holds {what}, but the classes are {NAMES[self.type]}s: {self.listed}. "
            "Convert the column to the type the model was trained with."
        )

    def _nearest(self, label: Label) -> str:
        """A question, where a class is written almost like this label."""
        known = [c for c in self.classes if isinstance(c, str)]
        closest = find_closest(label, known, cutoff=CLOSE) if isinstance(label, str) else None
        return f"Did you mean {closest!r}? " if closest else ""

    @property
    def listed(self) -> str:
        """The first labels, for messages."""
        shown = ", ".join(map(repr, self.classes[:MAX_NAMED]))
        return shown + (f", ... ({len(self.classes)} in all)" if len(self.classes) > MAX_NAMED else "")

"""Class labels and their indices."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.text import find_closest_choice
from sparkdl._base.typing import Array, Label
from sparkdl.errors import DataError
from sparkdl.read.io.normalize import normalize_string

MIN_SIMILARITY = 0.7  # difflib ratio above which a label may be a typo of another
TYPE_NAMES = {bool: "boolean", int: "integer", float: "float", str: "string"}
MAX_NAMED = 5  # labels shown in a message
MAX_TYPO_ROWS = 10
MIN_FREQUENCY_RATIO = 100  # how many times more frequent the intended label is than its typo
MAX_COMPARED = 100  # with more classes, the pairwise search for typos is skipped
CODE = re.compile(r"..?|((\w)\2)+|\S{1,5}\d+")
# Among codes, the case has a meaning in the element Co, the chord Cm7, a letter, or the genotype AaBb.
CASED = re.compile(r"(?!(?:No|Ok|Up|Hi|Lo|On)$)[A-Z][#b]?[a-z](?:\d+)?|(?i:.|((\w)\2)+)")
INITIALS = {*"ynmft"}  # of yes and no, male and female, or true and false


def _fold_spellings(labels: Iterable[str], deciding: int | None = None) -> list[str]:
    """Return a key for each label, under which spellings such as "Yes", "yes " and "yes." are equal.

    Case is ignored, except in short codes such as "Aa" if most distinct labels are codes. Only the first `deciding`
    labels count for that majority.
    """
    texts = [re.sub(r"(?<=\w)\.$", "", normalize_string(label)) for label in labels]
    folded = {text.casefold() for text in texts[:deciding]}
    are_codes = 2 * sum(bool(CODE.fullmatch(text)) for text in folded) > len(folded) and not folded <= INITIALS
    return [text if are_codes and CASED.fullmatch(text) else text.casefold() for text in texts]


def match_spellings(classes: pa.Array, labels: pa.Array) -> Array:
    """Return the index (N,) of each string among `classes`, or else that of another spelling of it, or else -1."""
    position = pc.index_in(labels, classes)
    if position.null_count:
        others = labels.filter(position.is_null()).drop_null().unique()
        keys = pa.array(_fold_spellings([*classes.to_pylist(), *others.to_pylist()], len(classes)), pa.string())
        twins = pc.index_in(keys[len(classes) :], keys[: len(classes)])
        position = pc.coalesce(position, twins.take(pc.index_in(labels, others)))
    return np.array(position.fill_null(-1).to_numpy(zero_copy_only=False), np.int64)


def merge_spellings(rows_per_label: Mapping[Any, int]) -> dict[Any, int]:
    """Add up the rows of labels such as "Yes" and "yes ", under their most frequent spelling without outer spaces."""
    if not all(isinstance(label, str) for label in rows_per_label):
        return dict(rows_per_label)
    labels = sorted(rows_per_label, key=lambda label: (label != label.strip(), -rows_per_label[label], label))
    names: dict[str, str] = {}
    merged = Counter[str]()
    for label, key in zip(labels, _fold_spellings(labels), strict=True):
        merged[names.setdefault(key, label)] += rows_per_label[label]
    return dict(merged)


def drop_spellings(labels: Iterable[Any]) -> tuple[Any, ...]:
    """Return the distinct labels in their order. Of variant spellings, such as "Yes" and "yes ", keep the first."""
    labels = list(labels)
    keys = _fold_spellings(labels) if all(isinstance(label, str) for label in labels) else labels
    first: dict[Any, Any] = {}
    return tuple(dict.fromkeys(first.setdefault(key, label) for key, label in zip(keys, labels, strict=True)))


def find_label_typos(rows_per_label: Mapping[Any, int]) -> Iterator[str]:
    """Yield a warning for each label that looks misspelled. `rows_per_label` maps each label to its row count."""
    texts = {label: count for label, count in rows_per_label.items() if isinstance(label, str)}
    for label, count in sorted(texts.items(), key=lambda item: (-item[1], item[0])):
        similar = label
        if count <= MAX_TYPO_ROWS and len(texts) <= MAX_COMPARED:
            common = [other for other, more in texts.items() if more >= MIN_FREQUENCY_RATIO * count]
            frequent = [other for other in common if other != label and not _differ_in_meaning(label, other)]
            similar = find_closest_choice(label, frequent, cutoff=MIN_SIMILARITY) or label
        if similar != label:
            yield (
                f"class {label!r} ({count:,} row{'s' * (count != 1)}) looks like a misspelling of {similar!r} "
                f"({texts[similar]:,} rows). Unless you correct it, the model learns two separate classes."
            )


def _differ_in_meaning(a: str, b: str) -> bool:
    """Return whether labels differ in a number, grade or prefix, as "tier 1" and "tier 2" or "paid" and "unpaid"."""
    short, long = sorted((a.casefold().strip(), b.casefold().strip()), key=len)
    if long.endswith(short) and len(long) > len(short) + 1:
        return True
    first, second = (re.sub(r"\d+|[<>]|(?<=[ _-])(?:[a-z]|[ivx]+)$", "#", label) for label in (short, long))
    return short != long and first == second


@dataclass(frozen=True)
class LabelMap:
    """The mapping between class labels and class indices.

    Labels are sorted when the map is first fitted, and their indices never change afterwards.

    Args:
        classes: Distinct labels of one type, in index order.
        grows: Append unknown labels as new classes instead of rejecting them, as in fine-tuning.

    Raises:
        DataError: If there are fewer than two labels, duplicates or mixed types.
    """

    classes: tuple[Label, ...]
    grows: bool = False

    def __post_init__(self) -> None:
        types = {type(c) for c in self.classes}
        if len(types) > 1 or not types <= TYPE_NAMES.keys():
            raise DataError(
                f"class labels must be of one type: boolean, integer, float or string; got {self.label_preview}."
            )
        if len(set(self.classes)) < len(self.classes):
            raise DataError(f"class labels must be distinct; got {self.label_preview}.")
        if len(self.classes) < 2:
            raise DataError(
                f"a classification needs at least two classes; "
                f"the label column holds {self.label_preview or 'none'} only. "
                "Check the filter and the label column."
            )

    @classmethod
    def fit(cls, labels: Iterable[Label]) -> LabelMap:
        """Assign class indices to the distinct labels, in sorted order.

        Args:
            labels: Label values of one type. They may repeat.

        Returns:
            The mapping between labels and class indices.

        Raises:
            DataError: If there are fewer than two distinct labels.
        """
        return cls(tuple(sorted(set(labels))))

    @property
    def type(self) -> type[Label]:
        """The Python type of the labels: bool, int, float or str."""
        return type(self.classes[0])

    def encode(self, raw: Array, unknown: int | None = None, rows: Array | None = None) -> Array:
        """Convert labels to class indices. 3.0 matches the class 3, but the string "3" does not.

        Args:
            raw: Labels, shape (N,).
            unknown: Index to use for unknown labels. If None, they raise an error.
            rows: Number of rows that each label represents, for the error message.

        Returns:
            Class indices, int64 of shape (N,).

        Raises:
            DataError: If a label is unknown or has the wrong type.
        """
        raw = np.asarray(raw)
        index = self._encode_string_labels(raw) if raw.dtype.kind in "OU" else self._encode_numeric_labels(raw)
        missing = index < 0
        if missing.any():
            if unknown is None:
                values = sorted(set(raw[missing].tolist()))
                counts = np.ones(len(raw), np.int64) if rows is None else rows
                unknown_rows, total = int(counts[missing].sum()), int(counts.sum())
                remedy = "Train on data that contains it, or remove these rows."
                if unknown_rows == total:
                    remedy = "Labels must be spelled as in the training data."
                raise DataError(
                    f"label {values[0]!r} is not one of the {len(self.classes)} classes {self.label_preview} "
                    f"({unknown_rows:,} of {total:,} rows have unknown labels). "
                    f"{self._suggest_similar_class(values[0])}{remedy}"
                )
            index[missing] = unknown
        return index

    def extend(self, labels: Mapping[Any, int]) -> LabelMap:
        """Check the labels of new data, and append unknown labels as new classes if `grows` is true.

        Args:
            labels: Row count of each label in the new data.

        Returns:
            A label map that covers the new data. Existing classes keep their indices.

        Raises:
            DataError: If a label has the wrong type, or is new and `grows` is false.
        """
        distinct = np.array(sorted(labels))
        new = distinct[self.encode(distinct, unknown=-1) < 0].tolist()
        if not self.grows or any(self.type(label) != label for label in new):
            self.encode(distinct, rows=np.array([labels[label] for label in distinct.tolist()]))  # raises if unknown
            return self
        if len(new) == len(distinct):
            self._check_new_spellings(new)
        new = sorted(merge_spellings({label: labels[label] for label in new}))
        return LabelMap((*self.classes, *(self.type(label) for label in new)))

    def _check_new_spellings(self, new: list[Any]) -> None:
        """Raise DataError if a `new` label is the index of a known class, or differs from its name only in case."""
        known = {str(label).strip().casefold(): label for label in self.classes}
        if not any(map(str.isdigit, known)):
            known |= {str(index): label for index, label in enumerate(self.classes)}
        twins = {label: known[key] for label in new if (key := str(label).strip().casefold()) in known}
        if not twins:
            return
        renaming = ", ".join(f"{label!r} to {twin!r}" for label, twin in list(twins.items())[:MAX_NAMED])
        raise DataError(
            f"The labels must be spelled as in the training data, {self.label_preview}; got other spellings. Rename "
            f"them, such as {renaming}. A fit without weights trains a new head."
        )

    def decode(self, index: Array) -> Array:
        """Convert class indices to the original labels.

        Args:
            index: Class indices, shape (N,).

        Returns:
            Labels (N,) of dtype int64, float64 or bool, or of dtype object for strings.
        """
        table = np.array(self.classes, object if self.type is str else self.type)
        labels: Array = table[np.asarray(index)]
        return labels

    def to_json(self) -> dict[str, Any]:
        """Return the label type and the labels as a JSON-serializable dict."""
        return {"type": self.type.__name__, "classes": list(self.classes)}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> LabelMap:
        """Rebuild the label map from its saved form.

        Args:
            data: A dict that `to_json` returned.

        Returns:
            The restored label map.
        """
        make = {kind.__name__: kind for kind in TYPE_NAMES}[data["type"]]
        return cls(tuple(make(c) for c in data["classes"]))

    def _encode_string_labels(self, raw_labels: Array) -> Array:
        if self.type is not str:
            raise self._build_type_error("strings")
        return match_spellings(pa.array(self.classes, pa.string()), pa.array(raw_labels, pa.string()))

    def _encode_numeric_labels(self, raw_labels: Array) -> Array:
        if self.type is str:
            raise self._build_type_error(f"numbers of type {raw_labels.dtype}")
        known = np.array(self.classes)
        known = known.astype(np.int64) if known.dtype.kind == "b" else known
        raw_labels = raw_labels.astype(np.int64) if raw_labels.dtype.kind in "biu" else raw_labels.astype(np.float64)
        if raw_labels.dtype.kind == "f" and known.dtype.kind == "i":
            return self._encode_float_labels(raw_labels)
        order = np.argsort(known)
        position = np.searchsorted(known, raw_labels, sorter=order).clip(max=len(known) - 1)
        index = order[position]
        return np.where(known[index] == raw_labels, index, -1)

    def _encode_float_labels(self, raw_labels: Array) -> Array:
        """Return the class index of each float label when the classes are integers, or -1 if there is no match.

        Values are compared as integers, so that rounding cannot cause a false match above 2**53.
        """
        whole = (np.rint(raw_labels) == raw_labels) & (np.abs(raw_labels) < 2.0**63)
        index = self._encode_numeric_labels(np.where(whole, raw_labels, 0.0).astype(np.int64))
        return np.where(whole, index, -1)

    def _build_type_error(self, actual_type: str) -> DataError:
        return DataError(
            f"the label column holds {actual_type}, but the classes are {TYPE_NAMES[self.type]}s: "
            f"{self.label_preview}. Convert the column to the type the model was trained with."
        )

    def _suggest_similar_class(self, label: Label) -> str:
        """Return a "Did you mean" hint if a class is similar to `label`, else an empty string."""
        known = [c for c in self.classes if isinstance(c, str)]
        closest = find_closest_choice(label, known, cutoff=MIN_SIMILARITY) if isinstance(label, str) else None
        return f"Did you mean {closest!r}? " if closest else ""

    @property
    def label_preview(self) -> str:
        """The first few labels, formatted for a message."""
        shown = ", ".join(map(repr, self.classes[:MAX_NAMED]))
        return shown + (f", ... ({len(self.classes)} in total)" if len(self.classes) > MAX_NAMED else "")

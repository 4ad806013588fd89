"""Mergeable, order-independent statistics of labels."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.limits import MAX_CLASSES
from sparkdl._base.typing import Array
from sparkdl.columns.labels.formats import FormatEvidence
from sparkdl.data.corrections import Corrections
from sparkdl.data.shards.hashing import hash_for_validation_split

# Weights are rounded to MANTISSA_BITS and added as integers, so that their sums do not depend on the order.
MANTISSA_BITS = 24
MIN_EXPONENT = -128


class ClassExtent(NamedTuple):
    """A class's rows of positive weight in both splits, and their lowest and highest `hash_for_validation_split`."""

    rows: int
    low: int
    high: int


@dataclass(frozen=True)
class LabelSummary:
    """What planning a fit needs to know about the labels. It is not saved with the model.

    Attributes:
        weighted_rows: Training rows per class, weighted by sample weights of mean 1. Empty without sample weights.
        tag_rows: Number of training rows with each tag.
        can_select_epoch: Whether the validation rows have enough of the classes for early stopping.
    """

    weighted_rows: tuple[float, ...] = ()
    tag_rows: tuple[int, ...] = ()
    can_select_epoch: bool = True


class LabelStats:
    """The extent and training weight of each class, and the extent and training rows of each tag, by its index.

    `formats` describes the numbers stored as text, in the data and in separate validation data.
    """

    def __init__(self) -> None:
        self.extents: dict[Any, ClassExtent] = {}
        self.tag_rows: Counter[int] = Counter()
        self.formats = [FormatEvidence(), FormatEvidence()]
        self._weights: Counter[Any] = Counter()

    def add_rows(self, y: pa.Array, h: Array) -> None:
        """Add rows of either split, given their labels (N,) and hashes (N,)."""
        coded = y.dictionary_encode()
        index = coded.indices.to_numpy()
        positions = hash_for_validation_split(h)
        low = np.full(len(coded.dictionary), 2**64 - 1, np.uint64)
        high = np.zeros_like(low)
        np.minimum.at(low, index, positions)
        np.maximum.at(high, index, positions)
        extents = map(ClassExtent, np.bincount(index).tolist(), low.tolist(), high.tolist())
        self._merge_extents(zip(coded.dictionary.to_pylist(), extents, strict=True))

    def add_weights(self, y: pa.Array, w: Array, sign: int) -> None:
        """Add the sample weights (N,) of training rows with labels (N,), or subtract them if `sign` is -1."""
        if len(self._weights) > MAX_CLASSES:  # the fit is going to fail
            return
        coded = y.dictionary_encode()
        labels = coded.dictionary.to_pylist()
        index = coded.indices.to_numpy()
        mantissas, exponents = np.frexp(np.maximum(w, 2.0**MIN_EXPONENT))
        for exponent in np.unique(exponents).tolist():
            rows = exponents == exponent
            sums = np.bincount(index[rows], np.rint(mantissas[rows] * 2**MANTISSA_BITS))
            for k in np.flatnonzero(sums):
                self._weights[labels[k]] += sign * (int(sums[k]) << (exponent - MIN_EXPONENT))

    def add_tags(self, y: Array, sign: int) -> None:
        """Add the multi-hot labels (N, tags) of training rows, or subtract them if `sign` is -1."""
        self.tag_rows.update(dict(enumerate((sign * y.sum(axis=0, dtype=np.int64)).tolist())))

    def compute_weight_shares(self) -> dict[Any, float]:
        """Return each class's share of the total training weight. Empty without sample weights."""
        total = sum(self._weights.values())
        return {label: weight / total for label, weight in self._weights.items() if weight}

    def choose_formats(self, known: str) -> tuple[str, ...]:
        """Return the number format of each data set, or "" if neither its labels nor the training data show one."""
        train, valid = self.formats
        chosen = train.choose_format(known)
        return chosen, valid.choose_format(known or chosen)

    def correct_formats(self, used: Corrections) -> Corrections | None:
        """Return new corrections if `used` has misread ambiguous labels."""
        new = replace(used, label_formats=self.choose_formats(used.known_label_format))
        sides = [side for side in (False, True) if self.formats[side].ambiguous]
        return new if any(new.get_label_format(side) != used.get_label_format(side) for side in sides) else None

    def merge(self, other: LabelStats) -> None:
        """Add the statistics of `other`, in place."""
        self._merge_extents(other.extents.items())
        self.tag_rows.update(other.tag_rows)
        self._weights.update(other._weights)
        for own, others in zip(self.formats, other.formats, strict=True):
            own.merge(others)

    def to_json(self) -> list[Any]:
        formats = [(sorted(each.rows.items()), each.ambiguous, each.has_hundreds) for each in self.formats]
        return [*(sorted(each.items()) for each in (self.extents, self.tag_rows, self._weights)), formats]

    @classmethod
    def from_json(cls, data: list[Any]) -> LabelStats:
        extents, tag_rows, weights, formats = data
        new = cls()
        new.formats = [FormatEvidence(Counter(dict(rows)), *signs) for rows, *signs in formats]
        new.extents = {label: ClassExtent(*extent) for label, extent in extents}
        new.tag_rows.update(dict(tag_rows))
        new._weights.update(dict(weights))
        return new

    def _merge_extents(self, extents: Iterable[tuple[Any, ClassExtent]]) -> None:
        for label, new in extents:
            if (old := self.extents.get(label)) is not None:
                self.extents[label] = ClassExtent(old.rows + new.rows, min(old.low, new.low), max(old.high, new.high))
            elif len(self.extents) <= MAX_CLASSES:
                self.extents[label] = new

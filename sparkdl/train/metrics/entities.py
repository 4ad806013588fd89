"""Entities in sequences of tags such as B-PER, I-PER and O, and their F1 score."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.train.metrics.base import Metric, divide_or_zero

OUTSIDE = "O"
PREFIXED = re.compile(r"([BIESLU])(?:[-_](.+))?")  # begin, inside, end or last, and single or unit


class Entity(NamedTuple):
    """The positions from `start` up to but not including `stop`, with their type."""

    type: str
    start: int
    stop: int


def split_tag(tag: str) -> tuple[str, ...]:
    """Return the prefix and the type of a tag."""
    return match.groups("") if (match := PREFIXED.fullmatch(tag)) else ("I", tag)


def find_entities(tags: Sequence[str]) -> list[Entity]:
    """List the entities of one sequence by the rules of CoNLL's evaluation. A tag without a prefix counts as I-tag."""
    entities = list[Entity]()
    is_open = False
    for position, tag in enumerate(tags):
        prefix, kind = split_tag(tag)
        if is_open and prefix in "IEL" and kind == entities[-1].type:
            entities[-1] = entities[-1]._replace(stop=position + 1)
        elif tag != OUTSIDE:
            entities.append(Entity(kind, position, position + 1))
        is_open = tag != OUTSIDE and prefix in "BI"
    return entities


@dataclass(frozen=True)
class EntityF1(Metric):
    """F1 score of whole entities, whose type and both ends must be right. It equals seqeval's default `f1_score`.

    The tags follow IOB, IOBES or BILOU, as in B-PER, I-PER and O. Of other tags, each run of one tag is an entity.
    """

    name = "entity_f1"
    target = "classes"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        """Do nothing, because single positions do not show entities. `MetricSet` calls `add_sequences`."""

    def add_sequences(self, acc: Array, tags: Sequence[str], chosen: Array, y: Array, w: Array) -> None:
        """Add the predicted classes (N, T) and the true ones, in place. Steps with a negative label are left out.

        :meta private:
        """
        for row, labels, weight in zip(chosen, y[:, : chosen.shape[1]], w, strict=True):
            steps = np.flatnonzero(labels >= 0)
            predicted, actual = (set(find_entities([tags[k] for k in each[steps]])) for each in (row, labels))
            acc += weight * np.array([len(predicted & actual), len(predicted) + len(actual)])

    def result(self, acc: Array) -> float:
        return divide_or_zero(2 * acc[0], acc[1])

"""The threshold that turns a model's scores into decisions, and the class that a decision is about."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Label

POSITIVE_NAME = re.compile(
    r"(?i)1|pos|positive|t|true|y|yes|bad|broken|dead|died|late|lost|sick|(abnormal|anomal|attack|attrit|bankrupt|cancel"
    r"|cancer|churn|default|defect|delay|disease|error|fail|fake|fault|fraud|high.risk|malicious|malignant|malware|phish"
    r"|spam|toxic).*"
)
NEGATIVE_NAME = re.compile(
    r"(?i)benign|clean|control|genuine|healthy|legit(imate)?|no|none|normal|ok|retained|safe|stayed|no[nt]?[ _-].+"
)


@dataclass(frozen=True)
class DecisionThreshold:
    """A threshold from `TrainedModel.with_threshold`, and the goal that it was chosen for, if any.

    Attributes:
        value: The lowest probability of a positive prediction, or the highest normal anomaly score.
        positive: Index of the class that the threshold applies to. None for tags and anomalies.
        precision: The lowest acceptable precision.
        recall: The lowest acceptable recall.
        costs: The costs of a false positive and of a false negative.
    """

    value: float
    positive: int | None = None
    precision: float | None = None
    recall: float | None = None
    costs: tuple[float, ...] | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "costs", None if self.costs is None else tuple(self.costs))

    @property
    def has_goal(self) -> bool:
        return (self.precision, self.recall, self.costs) != (None, None, None)

    def decide(self, p: Array) -> Array:
        """Convert probabilities of tags or classes (N, K), or of class 1 (N, 1), to decisions of 0 or 1."""
        if self.positive is None:
            return np.where(np.isnan(p), p, p.astype(np.float64) >= self.value)
        is_single = p.shape[1:] in ((), (1,))
        scores = (np.column_stack([1 - p, p]) if is_single else p).astype(np.float64)
        # Below the threshold, the most probable of the other classes wins.
        scores[:, self.positive] = np.where(scores[:, self.positive] >= self.value, np.inf, -np.inf)
        chosen = scores.argmax(axis=1)[:, None] == np.arange(scores.shape[1])
        decisions = (chosen[:, 1].reshape(p.shape) if is_single else chosen).astype(p.dtype)
        return np.where(np.isnan(p), p, decisions)


def find_evident_positive(classes: Sequence[Label]) -> int | None:
    """Return the index of the positive one of two classes, or None if their names and their order do not tell.

    The second class is positive if it is a number or a Boolean, or if the user has ordered the classes. Otherwise a
    name such as "yes" or "fraud" is, or the opposite of one such as "normal". Class counts play no part,
    because they change from one sample to the next.
    """
    if len(classes) != 2:
        return None
    first, second = classes
    if not (isinstance(second, str) and str(first) < second):
        return 1
    signs = [bool(POSITIVE_NAME.fullmatch(name)) - bool(NEGATIVE_NAME.fullmatch(name)) for name in map(str, classes)]
    return int(np.argmax(signs)) if signs[0] != signs[1] else None

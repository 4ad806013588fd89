"""The recall of new classes: those that the production version lacks, or has not yet learned."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.api.model import TrainedModel
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.lake.promotion.scores import compute_metric_sums_for_models
from sparkdl.tasks.groups import Frame
from sparkdl.train import Metric

MIN_ROWS = 10  # of a class, from which its recall counts as evidence
LEARNED_SHARE = 0.5  # of the accuracy on the other classes
MAX_LISTED = 20


class ClassRecall(NamedTuple):
    """A model's recall of one class.

    Attributes:
        label: The class.
        rows: Number of rows of the class, or of pixels for masks.
        recall: The fraction of those rows or pixels for which the model predicts the class.
        others: The accuracy on the other classes.
        source: "held-out rows" or, if too few are held out, "training rows", which overestimate the recall. For masks,
            "pixels" replaces "rows".
    """

    label: Label
    rows: int
    recall: float
    others: float
    source: str

    @property
    def is_missed(self) -> bool:
        """Whether enough rows show that the class is not learned."""
        return self.rows >= MIN_ROWS and self.recall < LEARNED_SHARE * self.others

    @property
    def is_learned(self) -> bool:
        """Whether enough held-out rows show that the class is learned."""
        return self.rows >= MIN_ROWS and self.source.startswith("held-out") and not self.is_missed

    def __str__(self) -> str:
        found = f"a recall of {self.recall:.0%} on {self.rows:,} {self.source}"
        if not self.is_missed:
            return f"the new class {self.label!r} has {found}."
        return (
            f"the new class {self.label!r} is not learned yet: it has {found}, and the others {self.others:.0%}. Check "
            "its labels, or add rows of it."
        )


@dataclass(frozen=True)
class _Hits(Metric):
    """A metric that counts the correct rows and all rows of each class, without weights."""

    name = "hits"
    target = "classes"

    def accumulator_size(self, out_shape: Shape) -> int:
        return 2 * out_shape[-1]

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        hits, rows = acc.reshape(2, -1)
        hits += np.bincount(y, pred.argmax(axis=1) == y, len(hits))
        rows += np.bincount(y, minlength=len(rows))

    def result(self, acc: Array) -> float:
        return float(acc.reshape(2, -1)[0].sum())


def read_recalls(evaluation: Mapping[str, Any] | None) -> list[ClassRecall]:
    """Return the recalls in the stored evaluation of a version or a run."""
    return [ClassRecall(**entry) for entry in (evaluation or {}).get("new_classes", ())]


def list_new_classes(model: TrainedModel, earlier: TrainedModel, recalls: Sequence[ClassRecall] = ()) -> list[Label]:
    """List the classes of `model` that an `earlier` version lacks, or has not learned according to its `recalls`."""
    if not earlier.data.classes:  # a model of histories has no scorer either
        return []
    known = {*earlier.data.classes} - {each.label for each in recalls if not each.is_learned}
    has_probabilities = model.scorer.predicts_probabilities or len(model.model.out_shape) > 1  # per position
    is_measurable = has_probabilities and model.model.out_shape != (1,)
    return [label for label in model.data.classes if label not in known] if is_measurable else []


def measure_recalls(
    model: TrainedModel, labels: Sequence[Label], held_out: Frame, trained: Frame | None = None
) -> tuple[ClassRecall, ...]:
    """Measure the recall of up to MAX_LISTED `labels`, on `trained` rows for classes with too few `held_out` rows."""
    if not labels:
        return ()
    recalls = _measure(model, labels, held_out, "held-out")
    rare = [label for label in labels if label not in recalls or recalls[label].rows < MIN_ROWS]
    if rare and trained is not None:
        for label, own in _measure(model, rare, trained, "training").items():
            recalls[label] = max(recalls.get(label, own), own, key=lambda each: each.rows)
    return tuple(sorted(recalls.values(), key=lambda each: -each.rows)[:MAX_LISTED])


def _measure(model: TrainedModel, labels: Sequence[Label], table: Frame, kind: str) -> dict[Label, ClassRecall]:
    (sums,), _ = compute_metric_sums_for_models([model], _Hits(), [table])
    classes = model.data.classes
    hits, rows = sums.buckets[0].sum(axis=0)[-2 * len(classes) :].reshape(2, -1)
    source = f"{kind} {get_label_kind(model.data.spec).unit}s"
    recalls = {}
    for i in np.flatnonzero(rows):
        if classes[i] in labels:
            others = (hits.sum() - hits[i]) / max(rows.sum() - rows[i], 1)
            recalls[classes[i]] = ClassRecall(classes[i], int(rows[i]), float(hits[i] / rows[i]), float(others), source)
    return recalls

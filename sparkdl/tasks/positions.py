"""The base of the tasks with one class per position: segmentation (pixels) and tagging (steps)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Label, Shape
from sparkdl.data import DataInfo
from sparkdl.nn import Loss
from sparkdl.tasks.classification import Classification


class PositionClasses(Classification):
    """Base class of the tasks that predict class probabilities (..., K) for every position of their input."""

    @property
    def family(self) -> str:
        return self.name

    def check_output_shape(self, loss: Loss, out_shape: Shape, data: DataInfo) -> None:
        loss.check_shapes(out_shape, len(data.classes), data.target_shape)

    def describe_declared_targets(self, classes: Sequence[Label], rows: int, is_synthetic: bool) -> dict[str, Any]:
        return {}

    def describe_prediction(self, loss: Loss, data: DataInfo) -> str:
        return f"{super().describe_prediction(loss, data)} per {data.spec.label_position}"

    def collects_tags(self, loss: Loss | None) -> bool:
        return False

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        """Return the class frequencies (K,), which the baseline predicts at every position."""
        counts = np.array(data.class_counts)
        return np.asarray(counts / counts.sum())

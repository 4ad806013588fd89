"""The constant prediction, such as the mean label, with which model versions are compared."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.fitting.run.baseline import find_constant_outputs


def describe_baseline(model: TrainedModel) -> list[float] | None:
    """Return the flat constant prediction for the training labels of a model that was just fitted, if it has one."""
    return None if model.verdict is None else list(model.verdict._prediction) or None


def find_baseline_outputs(model: TrainedModel, prediction: Sequence[float] | None) -> Array | None:
    """Return the network outputs (1, ...) that give a result of `describe_baseline`, or None if there are none."""
    with np.errstate(all="ignore"):
        return None if prediction is None else find_constant_outputs(model.model, np.array(prediction, np.float64))

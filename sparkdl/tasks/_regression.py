"""Regression: each row has one or several real-valued targets."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data import DataInfo
from sparkdl.nn import MAE, MSE, Loss
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks._quantile import compute_weighted_quantiles
from sparkdl.tasks.base import Task
from sparkdl.train.metrics import MeanSquaredError


class Regression(Task):
    """Predicts a number, a vector or an array."""

    name = "regression"
    default_loss = MSE()
    primary_metric = MeanSquaredError()

    def predict_baseline(self, loss: Loss, data: DataInfo, y: Array, w: Array) -> Array:
        if not isinstance(unwrap_loss(loss), MAE):
            return super().predict_baseline(loss, data, y, w)
        return np.concatenate([compute_weighted_quantiles(column, w, (0.5,)) for column in y.reshape(len(y), -1).T])

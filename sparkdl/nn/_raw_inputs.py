"""The warning for a program that passes raw features to a network that has trained on standardized ones."""

from __future__ import annotations

import logging
import sys
from dataclasses import dataclass
from types import FrameType

import numpy as np

from sparkdl._base.logs import question
from sparkdl._base.typing import Array

log = logging.getLogger(__name__)

CHECKED_ROWS = 64
MAX_DEVIATION = 50.0  # a rare value may lie thousands of standard deviations from its feature's mean
SPARSE_SHARE = 0.1
MIN_LOG_RATIO = 5.0  # of the likelihoods


@dataclass
class RawInputCheck:
    """Warns once if a network's inputs look unstandardized, judging by the raw features' `mean` and `std`."""

    mean: Array
    std: Array
    has_warned: bool = False

    def __call__(self, x: Array) -> None:
        if self.has_warned or not x.size or _is_called_by_package() or not self._looks_raw(x[:CHECKED_ROWS]):
            return
        self.has_warned = True
        question(
            log,
            "model.model takes standardized inputs, because its fit has scaled the features; got values that look raw, "
            "so the outputs will be wrong. Call model.predict(x), or pass model.data.preprocess(x). To train on raw "
            "values, set data.scale = 1",
        )

    def _looks_raw(self, x: Array) -> bool:
        """Compare the likelihoods of x under Laplace distributions of the raw and of the standardized features."""
        x = x.astype(np.float64)
        # Sparse features lie near their mean in both forms, but their standardized zeros have one exact value.
        zeros = (x != 0) & np.isclose(x, -self.mean / self.std, rtol=1e-5, atol=0)
        if zeros.mean() > SPARSE_SHARE:
            return False
        # Standardized features with heavy tails are narrow too, so a small scale counts for less.
        log_std = np.log(self.std)
        log_std = np.maximum(log_std, np.minimum(log_std + 1, 0))
        as_raw = np.minimum(np.abs(x - self.mean) / self.std, MAX_DEVIATION) + log_std
        as_standardized = np.minimum(np.abs(x), MAX_DEVIATION)
        return bool(np.nansum(as_standardized - as_raw) > MIN_LOG_RATIO)


def _is_called_by_package() -> bool:
    """Return whether the model's caller is sparkdl itself, whose inputs are always standardized."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_globals.get("__name__") in (__name__, "sparkdl.nn.model"):
        frame = frame.f_back
    return frame is not None and str(frame.f_globals.get("__name__")).startswith("sparkdl.")

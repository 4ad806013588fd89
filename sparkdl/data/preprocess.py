"""Scaling and standardization of numeric array features."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.stats.moments import Moments

MAX_FLOAT32_MEAN = 16  # in standard deviations; up to this mean, float32 keeps six digits after centering


@dataclass(frozen=True, eq=False)
class Preprocess:
    """Scales and standardizes numeric features as `(x * scale - mean) / std`.

    The computation uses float64 if the result dtype would lose precision.

    Args:
        dtype: Dtype of the result.
        scale: Factor applied first.
        mean: Mean per feature (the sample shape) or per channel (C,). None skips standardization.
        std: Standard deviation, with the same shape as `mean`.
        keeps_padding: Whether the all-zero steps at the start of a sequence (T, D) stay zeros.
    """

    dtype: str
    scale: float = 1.0
    mean: Array | None = None
    std: Array | None = None
    keeps_padding: bool = field(default=False, kw_only=True)

    @classmethod
    def fit(cls, dtype: str, scale: float, moments: Moments, shape: tuple[int, ...]) -> Preprocess:
        """Create a standardizing transform. Constant features are divided by 1.

        Args:
            dtype: Dtype of the result.
            scale: Factor applied before standardization.
            moments: Accumulated sums and sums of squares of the unscaled training rows.
            shape: Shape of one sample.

        Returns:
            A transform that holds the mean and standard deviation of the scaled training rows.
        """
        mean, std = moments.mean_std()
        std = abs(scale) * std
        return cls(dtype, scale, (scale * mean).reshape(shape), np.where(std > 0, std, 1.0).reshape(shape))

    @cached_property
    def _needs_float64(self) -> bool:
        """Whether a mean is so large that subtracting it in float32 would lose precision."""
        if self.mean is None or self.std is None:
            return False
        return bool((np.abs(self.mean) > MAX_FLOAT32_MEAN * self.std).any())

    def __call__(self, x: Array) -> Array:
        """Scale and standardize a batch of features.

        Args:
            x: Features (N, *shape). The array is never modified.

        Returns:
            An array of the same shape in the configured dtype. This may be `x` itself if nothing needs to change.
        """
        work_dtype = np.result_type(x.dtype, np.float64 if self._needs_float64 else self.dtype)
        if self.scale != 1.0:
            x = np.multiply(x, work_dtype.type(self.scale), dtype=work_dtype)
        if self.mean is not None and self.std is not None:
            is_used = np.logical_or.accumulate(x.any(axis=-1, keepdims=True), axis=1) if self.keeps_padding else None
            mean, std = (values.astype(work_dtype, copy=False) for values in (self.mean, self.std))
            if x.ndim == 4 and mean.shape == x.shape[3:]:  # NumPy is slow if its inner loop runs over a few channels
                mean, std = (np.tile(values, (x.shape[2], 1)) for values in (mean, std))
            x = np.subtract(x, mean, dtype=work_dtype, out=x if self.scale != 1.0 else None)
            x /= std
            if is_used is not None:
                x *= is_used
        return x.astype(self.dtype, copy=False)

    def to_json(self) -> dict[str, Any]:
        """Return the dtype, scale, mean and standard deviation as a JSON-serializable dict, at full precision."""
        arrays = {"mean": self.mean, "std": self.std}
        shape = None if self.mean is None else list(self.mean.shape)
        padding = {"keeps_padding": True} if self.keeps_padding else {}
        statistics = {name: None if a is None else a.ravel().tolist() for name, a in arrays.items()}
        return {"dtype": self.dtype, "scale": self.scale, "shape": shape, **padding} | statistics

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Preprocess:
        """Rebuild the transform from its saved form.

        Args:
            data: A dict that `to_json` returned.

        Returns:
            The restored transform.
        """
        mean, std = (
            None if data[name] is None else np.array(data[name], np.float64).reshape(data["shape"])
            for name in ("mean", "std")
        )
        return cls(data["dtype"], data["scale"], mean, std, keeps_padding=bool(data.get("keeps_padding")))

"""The padding of sequences: steps whose features all equal a layer's `mask_value`."""

from __future__ import annotations

from torch import Tensor


def find_unmasked_steps(x: Tensor, mask_value: float | None) -> Tensor | None:
    """x (N, T, D) -> keep (N, T), or None without masking."""
    return None if mask_value is None else (x != mask_value).any(2)


def fill_masked_steps(y: Tensor, keep: Tensor | None, mask_value: float | None) -> Tensor:
    """Restore the padding in y (N, T, D), in a type that does not round `mask_value`."""
    if keep is None:
        return y
    return (y.float() if mask_value and y.dtype.itemsize == 2 else y).where(keep[..., None], mask_value)

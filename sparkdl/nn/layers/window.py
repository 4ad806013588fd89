"""Helpers shared by image and sequence layers: shape checks, sliding windows and padding masks."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.ops.pad import compute_padding_indices
from sparkdl.ops.window import Padding, Pads, Pair, Window, resolve_padding, to_height_width

PairLike = int | Pair
SidePadding = str | int | Pair
NO_PADDING: Pads = ((0, 0), (0, 0))


def check_axes(layer: str, in_shape: Shape, axes: str) -> None:
    """Raise ValueError unless a sample has one axis for each letter of `axes`, such as "HWC"."""
    if len(in_shape) != len(axes):
        raise InvalidValueError(
            f"{layer} expects samples of shape ({', '.join(axes)}); got {tuple(in_shape)}. Add a Reshape layer before "
            "this layer."
        )


def check_image_shape(layer: str, in_shape: Shape) -> None:
    """Raise ValueError unless a sample is an image (H, W, C)."""
    check_axes(layer, in_shape, "HWC")


def check_sequence_shape(layer: str, in_shape: Shape) -> None:
    """Raise ValueError unless a sample is a sequence (T, C)."""
    check_axes(layer, in_shape, "TC")


def sequence_to_image_shape(layer: str, in_shape: Shape) -> Shape:
    """Convert a sequence shape (T, C) to the image shape (1, T, C), so that 1D layers can reuse 2D layers."""
    check_sequence_shape(layer, in_shape)
    return (1, *in_shape)


def to_2d_padding(padding: SidePadding) -> Padding:
    """Convert a 1D layer's padding option to 2D padding, treating the sequence as an image of height 1."""
    if isinstance(padding, str):
        return padding
    left, right = padding if isinstance(padding, tuple | list) else (padding, padding)
    return (0, 0), (left, right)


def check_padding_fits(layer: str, in_shape: Shape, pads: Pads, mode: str) -> None:
    """Raise ValueError if images (H, W, C) are too small for reflect, replicate or circular padding."""
    try:
        for size, sides in zip(in_shape, pads, strict=False):
            compute_padding_indices(size, sides, mode)
    except ValueError as e:
        raise InvalidValueError(f"{layer}: {e}.") from None


def build_sliding_window(
    layer: str, in_shape: Shape, kernel: PairLike, stride: PairLike, padding: Padding, dilation: PairLike = 1
) -> Window:
    """Validate the kernel size, stride, padding and dilation of a convolution or pooling layer.

    Return them as a `Window`, with the padding resolved to pixel counts for images of shape `in_shape` (H, W, C).
    """
    try:
        return _build_cached_sliding_window(layer, in_shape, kernel, stride, padding, dilation)
    except TypeError:  # lists cannot be cache keys
        return _build_cached_sliding_window(layer, *map(_make_hashable, (in_shape, kernel, stride, padding, dilation)))


def _make_hashable(option: Any) -> Any:
    """Convert nested lists to tuples, so that the option can be a cache key."""
    return tuple(map(_make_hashable, option)) if isinstance(option, list | tuple) else option


@functools.lru_cache(maxsize=1024)  # called in every pass
def _build_cached_sliding_window(
    layer: str, in_shape: Shape, kernel: Any, stride: Any, padding: Any, dilation: Any
) -> Window:
    check_image_shape(layer, in_shape)
    options = {"kernel": kernel, "stride": stride, "dilation": dilation}
    k, s, d = (to_height_width(f"{layer}: {name}", value) for name, value in options.items())
    try:
        pads = resolve_padding(padding, (in_shape[0], in_shape[1]), k, s, d)
    except ValueError as e:
        raise InvalidValueError(f"{layer}: {e}") from None
    return Window(k, s, d, pads)


def compute_output_size(layer: str, in_shape: Shape, win: Window) -> Pair:
    """Return the output height and width of a convolution or pooling layer.

    Raise ValueError if the kernel is larger than the padded image.
    """
    size = win.out_size((in_shape[0], in_shape[1]))
    if min(size) < 1:
        raise InvalidValueError(
            f"{layer}: a window of {win.dilated_kernel_size} (height, width) does not fit samples of shape "
            f"{tuple(in_shape)} with padding {win.pads}. Use a smaller kernel or dilation, or more padding."
        )
    return size


def find_unmasked_steps(x: Array, mask_value: float | None) -> Array | None:
    """Return a mask (N, T) that is False at the padding steps of x (N, T, D).

    A time step is padding if all its features equal `mask_value`. Without a `mask_value`, nothing is masked.
    """
    keep: Array | None = None if mask_value is None else (x != mask_value).any(axis=2)
    return keep


def fill_masked_steps(y: Array, keep: Array | None, mask_value: Any) -> Array:
    """Return the sequences y (N, T, D) with their padding time steps set to `mask_value`.

    The mask `keep` is False at padding.
    """
    return y if keep is None else np.where(keep[:, :, None], y, y.dtype.type(mask_value))


def check_filter_groups(layer: str, filters: int, groups: int) -> None:
    """Raise ValueError unless a convolution's filters can be divided into its groups."""
    check_positive(layer, "filters", filters)
    check_positive(layer, "groups", groups)
    if filters % groups:
        raise InvalidValueError(f"{layer}(filters={filters}, groups={groups}): filters must be a multiple of groups.")


def check_channel_groups(layer: str, in_shape: Shape, groups: int) -> None:
    """Raise ValueError unless the channels of samples (..., C) can be divided into this many groups."""
    if in_shape[-1] % groups:
        raise InvalidValueError(
            f"{layer}(groups={groups}): the number of channels must be a multiple of groups; got input shape "
            f"{in_shape}."
        )


def check_input_fits_weights(layer: str, x: Array, W: Array, filters: int, groups: int) -> None:
    """Raise ValueError unless a batch of images or volumes has the channels that a convolution's weights W read."""
    channels = W.shape[-2] * groups
    if x.ndim != len(W.shape) or x.shape[-1] != channels:
        axes = "D, H, W" if len(W.shape) == 5 else "H, W"
        raise InvalidValueError(
            f"{layer}(filters={filters}, groups={groups}) expects x of shape (N, {axes}, {channels}) to match its "
            f"weights {W.shape}; got {x.shape}. Channels must be the last axis."
        )

"""1D convolution and pooling, implemented by the 2D layers on images with one row."""

from __future__ import annotations

from dataclasses import dataclass

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.initializers import HeNormal
from sparkdl.nn.layer import Initializer, Params, ParamSpec
from sparkdl.nn.layers.base import Layer1D
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.pooling import AvgPool2D, MaxPool2D
from sparkdl.nn.layers.window import SidePadding, to_2d_padding
from sparkdl.ops.pad import PaddingMode
from sparkdl.ops.window import Padding, Pair


class _Convolution1D(Layer1D):
    """Base class for 1D convolutions, whose weights lack the height axis of the 2D layer's."""

    def __post_init__(self) -> None:
        for name in ("kernel", "stride", "dilation"):
            check_positive(type(self).__name__, name, getattr(self, name))
        try:
            _ = self.equivalent_2d_layer
        except ValueError as e:
            raise InvalidValueError(str(e).replace("Conv2D", "Conv1D")) from None

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = self.equivalent_2d_layer.declare_params(self._to_image_shape(in_shape))
        return specs | {"W": specs["W"]._replace(shape=specs["W"].shape[1:])}

    def _to_2d_params(self, params: Params) -> Params:
        return {**params, "W": params["W"][None]}


@dataclass(frozen=True)
class Conv1D(_Convolution1D):
    """1D convolution over channels-last sequences.

    `y[n, t, f] = b[f] + sum_ic x[n, t*stride - left + i*dilation, c] W[i, c, f]`

    Shapes: input (N, T, C); output (N, OT, filters); parameters W (kernel, C / groups, filters), b (filters,).

    Args:
        filters: Number of output channels.
        kernel: Kernel length.
        stride: Step between windows.
        padding: "valid" (none), "same", an integer, (left, right), or "causal", which pads only on the left so that no
            output depends on later inputs.
        dilation: Spacing between kernel elements.
        groups: Number of channel groups that are convolved separately. It must divide C and `filters`; `groups=C` is a
            depthwise convolution.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
        padding_mode: "zeros", "reflect", "replicate" or "circular", as in PyTorch.
    """

    filters: int
    kernel: int
    stride: int = 1
    padding: SidePadding = "same"
    dilation: int = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()
    padding_mode: PaddingMode = "zeros"

    @property
    def equivalent_2d_layer(self) -> Conv2D:
        padding: Padding = (0, 0), (self.dilation * (self.kernel - 1), 0)
        if self.padding != "causal":
            padding = to_2d_padding(self.padding)
        return Conv2D(
            self.filters,
            (1, self.kernel),
            (1, self.stride),
            padding,
            (1, self.dilation),
            self.groups,
            self.bias,
            self.init,
            self.padding_mode,
        )


@dataclass(frozen=True)
class Conv1DTranspose(_Convolution1D):
    """Transposed 1D convolution, the adjoint of `Conv1D`, for learned upsampling.

    `y[n, t*stride - left + i*dilation, f] += sum_c x[n, t, c] W[i, c, f]`, plus the bias.

    Shapes: input (N, T, C); output (N, OT, filters); parameters W (kernel, C / groups, filters), b (filters,).

    Args:
        filters: Number of output channels.
        kernel: Kernel length.
        stride: Upsampling factor.
        padding: "same" gives OT = T * stride. "valid" keeps the full output; an integer or (left, right) crops it.
        output_padding: Extra size added at the end of each output axis. It must be less than the stride, and 0 with
            "same" padding.
        dilation: Spacing between kernel elements.
        groups: Number of channel groups that are convolved separately. It must divide C and `filters`; `groups=C` is a
            depthwise convolution.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    filters: int
    kernel: int
    stride: int = 1
    padding: SidePadding = "same"
    output_padding: int = 0
    dilation: int = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()

    @property
    def equivalent_2d_layer(self) -> Conv2DTranspose:
        return Conv2DTranspose(
            self.filters,
            (1, self.kernel),
            (1, self.stride),
            to_2d_padding(self.padding),
            (0, self.output_padding),
            (1, self.dilation),
            self.groups,
            self.bias,
            self.init,
        )


@dataclass(frozen=True)
class MaxPool1D(Layer1D):
    """1D max pooling.

    Shapes: input (N, T, C); output (N, OT, C).

    Args:
        size: Window length.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", an integer or (left, right).
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        dilation: Spacing between kernel elements.
    """

    size: int = 2
    stride: int | None = None
    padding: SidePadding = "valid"
    ceil_mode: bool = False
    dilation: int = 1

    def __post_init__(self) -> None:
        check_positive("MaxPool1D", "dilation", self.dilation)
        _check_pool_options(self)

    @property
    def equivalent_2d_layer(self) -> MaxPool2D:
        return MaxPool2D(*_to_2d_pool_options(self), self.ceil_mode, (1, self.dilation))


@dataclass(frozen=True)
class AvgPool1D(Layer1D):
    """1D average pooling.

    Shapes: input (N, T, C); output (N, OT, C).

    Args:
        size: Window length.
        stride: Step between windows. Defaults to `size`.
        padding: "valid" (none), "same", an integer or (left, right).
        ceil_mode: Whether to round the output size up, keeping a partial last window if it starts inside the input.
        count_include_pad: Whether padding zeros count toward the mean. Padding added by `ceil_mode` never does.
    """

    size: int = 2
    stride: int | None = None
    padding: SidePadding = "valid"
    ceil_mode: bool = False
    count_include_pad: bool = False

    def __post_init__(self) -> None:
        _check_pool_options(self)

    @property
    def equivalent_2d_layer(self) -> AvgPool2D:
        return AvgPool2D(*_to_2d_pool_options(self), self.ceil_mode, self.count_include_pad)


def _to_2d_pool_options(layer: MaxPool1D | AvgPool1D) -> tuple[Pair, Pair, Padding]:
    """Return the size, stride and padding of the equivalent 2D pooling layer."""
    return (1, layer.size), (1, layer.size if layer.stride is None else layer.stride), to_2d_padding(layer.padding)


def _check_pool_options(layer: MaxPool1D | AvgPool1D) -> None:
    name = type(layer).__name__
    check_positive(name, "size", layer.size)
    check_positive(name, "stride", layer.size if layer.stride is None else layer.stride)
    try:
        _ = layer.equivalent_2d_layer
    except ValueError as e:
        raise InvalidValueError(str(e).replace("Pool2D", "Pool1D")) from None

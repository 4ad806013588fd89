"""2D convolution and transposed convolution."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.blas import is_batch_invariant
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth
from sparkdl.nn.gradients import (
    Grads,
    add_gradient,
    add_product_to_gradient,
    get_accumulator,
    get_unwritten_array,
    needs_gradient,
)
from sparkdl.nn.initializers import HeNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers import window
from sparkdl.nn.layers.base import declare_linear_params, estimate_linear_cost
from sparkdl.ops import algorithms
from sparkdl.ops.conv_pool import direct_conv2d_and_max_pool
from sparkdl.ops.conv_transpose import conv2d_transpose, conv2d_transpose_grad_data, conv2d_transpose_grad_weights
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.int8_conv import conv2d_int8, is_faster_in_int8
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.pad import MODES, PaddingMode, pad2d, pad2d_grad
from sparkdl.ops.window import Padding, Pair, Window, to_height_width

TYPICAL_BATCH = 32  # selects the algorithm where a row must not depend on the size of its batch
POINTWISE = Window((1, 1))  # without stride or padding, so that the convolution is one matrix product


@dataclass(frozen=True)
class Conv2D(Layer):
    """2D convolution over channels-last images.

    `y[n, h, w, f] = b[f] + sum_ijc x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] W[i, j, c, f]`

    Here (sh, sw) is the stride, (dh, dw) the dilation, (kh, kw) the kernel size and (top, left) the padding.

    Shapes: input (N, H, W, C); output (N, OH, OW, filters); parameters W (kh, kw, C / groups, filters), b (filters,).

    Args:
        filters: Number of output channels.
        kernel: Kernel size, as an integer or (height, width).
        stride: Step between windows, as an integer or one per spatial axis.
        padding: "valid" (none), "same", p, (ph, pw) or ((top, bottom), (left, right)). "same" gives OH = ceil(H /
            stride) and puts any odd pixel at the bottom and right, like ONNX's SAME_UPPER.
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.
        groups: Number of channel groups that are convolved separately. It must divide C and `filters`; `groups=C` is a
            depthwise convolution.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
        padding_mode: "zeros", "reflect", "replicate" or "circular", as in PyTorch.
        algorithm: The implementation. "auto" chooses by shape and "tuned" by timing the candidates once. The candidates
            are "im2row", "direct" and "unpadded" (no groups), "fft", "amx" (stride 1), and "winograd2" and
            "winograd4" (3x3, stride 1).

    Example:
        >>> Conv2D(16, 3, stride=2).out_shape((32, 32, 3))
        (16, 16, 16)
    """

    filters: int
    kernel: window.PairLike
    stride: window.PairLike = 1
    padding: Padding = "same"
    dilation: window.PairLike = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()
    padding_mode: PaddingMode = "zeros"
    algorithm: str = "auto"

    def __post_init__(self) -> None:
        window.check_filter_groups("Conv2D", self.filters, self.groups)
        check_choice("Conv2D", "padding_mode", self.padding_mode, MODES)
        check_choice("Conv2D", "algorithm", self.algorithm, algorithms.ALGORITHM_CHOICES)
        self._build_sliding_window((1, 1, self.groups))

    def out_shape(self, in_shape: Shape) -> Shape:
        win = self._build_sliding_window(in_shape)
        if self.padding_mode != "zeros":
            window.check_padding_fits("Conv2D", in_shape, win.pads, self.padding_mode)
        return (*window.compute_output_size("Conv2D", in_shape, win), self.filters)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        kernel, c = self._build_sliding_window(in_shape).kernel, in_shape[2]
        weights = ParamSpec((*kernel, c // self.groups, self.filters), self.init)
        return declare_linear_params(weights, (self.filters,), self.bias)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, Pair]]:
        padded, win = self._check_and_pad_input(p["W"], x)
        bias = p["b"] if self.bias else None
        if isinstance(p["W"], Int8Matrix):
            y = conv2d_int8(padded, p["W"], win, bias)
        else:
            y = self._choose_algorithm(padded, win).forward(padded, p["W"], win, self.groups, bias)
        return y, (padded, (x.shape[1], x.shape[2]))

    def gains_from_int8(self, in_shape: Shape) -> bool:
        """Return whether the layer is faster with int8 filters.

        :meta private:
        """
        return self.groups == 1 and is_faster_in_int8(in_shape, self.filters, self._build_sliding_window(in_shape))

    def convolve_and_max_pool(self, p: Params, x: Array) -> Array | None:
        """Run inference through this layer and 2x2 max pooling in one kernel.

        Args:
            p: The layer's parameter arrays, by name.
            x: Images (N, H, W, C).

        Returns:
            The pooled output (N, OH // 2, OW // 2, filters), or None unless the layer uses the "direct" algorithm.
        """
        x, win = self._check_and_pad_input(p["W"], x)
        if isinstance(p["W"], Int8Matrix) or self._choose_algorithm(x, win) is not algorithms.ALGORITHMS["direct"]:
            return None
        return direct_conv2d_and_max_pool(x, p["W"], win, p["b"] if self.bias else None)

    def _check_and_pad_input(self, W: Array, x: Array) -> tuple[Array, Window]:
        """Return x in the dtype of the weights and its sliding window. Padding with zeros is left to the window."""
        win = self._build_sliding_window(x.shape[1:])
        window.check_input_fits_weights("Conv2D", x, W, self.filters, self.groups)
        self.out_shape(x.shape[1:])
        x = np.ascontiguousarray(x, W.dtype)
        if self.padding_mode == "zeros":
            return x, win
        return pad2d(x, win.pads, self.padding_mode), win._replace(pads=window.NO_PADDING)

    def backward(self, p: Params, cache: tuple[Array, Pair], dy: Array, g: Grads, ctx: Ctx) -> Array:
        (x, size), dy = cache, np.ascontiguousarray(dy)
        win = image = self._build_sliding_window((*size, x.shape[3]))
        if self.padding_mode != "zeros":
            win = win._replace(pads=window.NO_PADDING)
        algorithm = self._choose_algorithm(x, win)
        if win == POINTWISE and self.groups == 1:
            add_product_to_gradient(get_accumulator(g, "W"), x.reshape(-1, x.shape[3]).T, dy.reshape(-1, self.filters))
        elif needs_gradient(g, "W"):
            total = get_accumulator(g, "W")
            add_gradient(total, algorithm.grad_weights(x, dy, win, self.groups, buffer=get_unwritten_array(total)))
        if self.bias:
            add_gradient(get_accumulator(g, "b"), channel_sum(dy))
        if not ctx.dx:
            return dy
        dx = algorithm.grad_data(dy, np.asarray(p["W"]), (x.shape[1], x.shape[2]), win, self.groups)
        return dx if win is image else pad2d_grad(dx, size, image.pads, self.padding_mode)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        taps = math.prod(self._build_sliding_window(in_shape).kernel) * in_shape[2] // self.groups
        return estimate_linear_cost(self, in_shape, taps, self.bias)

    def with_fixed_algorithm(self, shape: Shape, dtype: str) -> Conv2D:
        """Choose the convolution algorithm once, so that it no longer depends on the batch size.

        Args:
            shape: Shape (N, H, W, C) of the input batch to choose the algorithm for.
            dtype: Name of the floating-point type, such as "float32".

        Returns:
            A copy of the layer that always uses the chosen algorithm.
        """
        win = self._build_sliding_window(shape[1:])
        problem = algorithms.ConvProblem(tuple(shape), self.filters, win, self.groups, dtype)
        return replace(self, algorithm=algorithms.choose_algorithm_name(self.algorithm, problem))

    def _choose_algorithm(self, x: Array, win: Window) -> algorithms.ConvAlgorithm:
        shape = (TYPICAL_BATCH, *x.shape[1:]) if is_batch_invariant() else x.shape
        problem = algorithms.ConvProblem(shape, self.filters, win, self.groups, x.dtype.str)
        return algorithms.choose_conv_algorithm(self.algorithm, problem)

    def _build_sliding_window(self, in_shape: Shape) -> Window:
        win = window.build_sliding_window("Conv2D", in_shape, self.kernel, self.stride, self.padding, self.dilation)
        window.check_channel_groups("Conv2D", in_shape, self.groups)
        return win


@dataclass(frozen=True)
class Conv2DTranspose(Layer):
    """Transposed 2D convolution, the adjoint of `Conv2D`, for learned upsampling (Zeiler et al. 2010).

    `y[n, h*sh - top + i*dh, w*sw - left + j*dw, f] += sum_c x[n, h, w, c] W[i, j, c, f]`, plus the bias.

    Here (sh, sw) is the stride, (dh, dw) the dilation, (kh, kw) the kernel size and (top, left) the padding.

    Shapes: input (N, H, W, C); output (N, OH, OW, filters); parameters W (kh, kw, C / groups, filters), b (filters,).

    Args:
        filters: Number of output channels.
        kernel: Kernel size, as an integer or (height, width).
        stride: Upsampling factor, as an integer or (height, width).
        padding: "same" gives OH = H * sh. "valid", p, (ph, pw) or ((top, bottom), (left, right)) crop the output to `OH
            = (H - 1) * sh - top - bottom + (kh - 1) * dh + 1 + output_padding`.
        output_padding: Extra size added at the end of each output axis. It must be less than the stride, and 0 with
            "same" padding.
        dilation: Spacing between kernel elements, as an integer or one per spatial axis.
        groups: Number of channel groups that are convolved separately. It must divide C and `filters`; `groups=C` is a
            depthwise convolution.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    filters: int
    kernel: window.PairLike
    stride: window.PairLike = 1
    padding: Padding = "same"
    output_padding: window.PairLike = 0
    dilation: window.PairLike = 1
    groups: int = 1
    bias: bool = True
    init: Initializer = HeNormal()

    def __post_init__(self) -> None:
        window.check_filter_groups("Conv2DTranspose", self.filters, self.groups)
        win, extra = self._build_forward_conv_window((1, 1)), self._resolve_output_padding()
        if any(e >= s for e, s in zip(extra, win.stride, strict=True)):
            raise InvalidValueError(
                f"Conv2DTranspose(output_padding={self.output_padding}) must be less than the stride {win.stride}."
            )
        if self.padding == "same" and extra != (0, 0):
            raise InvalidValueError(
                'Conv2DTranspose: output_padding must be 0 with padding="same", which already fixes the output size.'
            )

    def out_shape(self, in_shape: Shape) -> Shape:
        self._check_input(in_shape)
        size = self._compute_output_size((in_shape[0], in_shape[1]))
        if min(size) < 1:
            raise InvalidValueError(
                f"Conv2DTranspose: padding {self.padding} crops all of the output for input shape {in_shape}. "
                "Reduce the padding."
            )
        return (*size, self.filters)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self._check_input(in_shape)
        kernel = self._build_forward_conv_window((1, 1)).kernel
        weights = ParamSpec((*kernel, in_shape[2] // self.groups, self.filters), self.init)
        return declare_linear_params(weights, (self.filters,), self.bias)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        W, (oh, ow, _) = p["W"], self.out_shape(x.shape[1:])
        window.check_input_fits_weights("Conv2DTranspose", x, W, self.filters, self.groups)
        x = np.ascontiguousarray(x, W.dtype)
        bias = p["b"] if self.bias else None
        return conv2d_transpose(x, W, (oh, ow), self._build_forward_conv_window((oh, ow)), self.groups, bias), x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        dy = np.ascontiguousarray(dy)
        win = self._build_forward_conv_window((dy.shape[1], dy.shape[2]))
        g["W"] += conv2d_transpose_grad_weights(cache, dy, win, self.groups)
        if self.bias:
            g["b"] += channel_sum(dy)
        return conv2d_transpose_grad_data(dy, p["W"], win, self.groups) if ctx.dx else dy

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: one multiply-add for each pair of input value and weight.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        win = self._build_forward_conv_window((1, 1))
        madds = math.prod(in_shape) * math.prod(win.kernel) * self.filters // self.groups
        # The elements of a window that meet in one output lie stride / gcd(stride, dilation) apart.
        axes = zip(in_shape, win.kernel, win.stride, win.dilation, strict=False)
        overlapping = math.prod(min(n, -(-k * math.gcd(s, d) // s)) for n, k, s, d in axes) * in_shape[2] // self.groups
        return add_memory_cost(self, in_shape, Cost(madds, 2 * madds, 1 + compute_reduction_depth(overlapping + 1)))

    def _check_input(self, in_shape: Shape) -> None:
        window.check_image_shape("Conv2DTranspose", in_shape)
        window.check_channel_groups("Conv2DTranspose", in_shape, self.groups)

    def _resolve_output_padding(self) -> Pair:
        return to_height_width("Conv2DTranspose: output_padding", self.output_padding, 0)

    def _build_forward_conv_window(self, out_size: Pair) -> Window:
        """Return the kernel size, stride, dilation and padding of the convolution that this layer transposes."""
        return window.build_sliding_window(
            "Conv2DTranspose", (*out_size, 1), self.kernel, self.stride, self.padding, self.dilation
        )

    def _compute_output_size(self, size: Pair) -> Pair:
        win = self._build_forward_conv_window((1, 1))
        if self.padding == "same":
            return size[0] * win.stride[0], size[1] * win.stride[1]
        axes = zip(size, win.stride, win.pads, win.dilated_kernel_size, self._resolve_output_padding(), strict=True)
        oh, ow = ((n - 1) * s - sum(pads) + e + extra for n, s, pads, e, extra in axes)
        return oh, ow

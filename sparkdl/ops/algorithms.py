"""Selection of the convolution algorithm for a layer.

All algorithms agree up to rounding: `im2row` and `fft` (general), `direct` and `unpadded` (no groups), `amx` (stride
1), and `winograd2` and `winograd4` (3x3 at stride 1).

The default, "rule", is a cost heuristic that depends only on the shapes, the CPU type and whether kernels are compiled,
so runs are bitwise reproducible. "tuned" benchmarks the candidates once per shape and process, and is not reproducible.
Choose per layer with `Conv2D(algorithm=...)`, or globally with SPARKDL_CONV. SPARKDL_CONV_STRICT=1 excludes the less
accurate `winograd4` and `fft` from automatic selection.

In bfloat16, `amx`, `im2row`, `unpadded` and wide `winograd2` layers round their operands. The others stay in float32,
and are still chosen where they are cheaper.
"""

from __future__ import annotations

import functools
import math
import os
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.compiled.emitter import has_avx512
from sparkdl.compiled.precision import use_precision, uses_amx, uses_bfloat16
from sparkdl.errors import InvalidValueError
from sparkdl.ops import amx_conv, conv, direct, fft, small_images, winograd
from sparkdl.ops.window import Pair, Window

REPEATS = 5  # timings per candidate; only one if it is SLOW_FACTOR times slower than the best so far
SLOW_FACTOR = 2.0
LARGE_KERNEL = 100  # FFT is faster from this many filter taps
MIN_WINOGRAD_CHANNELS = 16  # with fewer channels, Winograd's transforms cost more than they save
MAX_DIRECT_WEIGHTS = 160_000  # the filters must fit the L2 cache for the compiled `direct` kernel
MAX_UNPADDED_PIXELS, MIN_UNPADDED_CHANNELS = 16, 128  # beyond these limits, `unpadded` copies more than it saves
LANES = 16  # the compiled `direct` kernel rounds the filter count up to a multiple of this
TRANSFORM_COST = {2: 16, 4: 18}  # cost of Winograd-transforming one element, in multiply-adds, by tile size
TRANSFORM_COST_AVX2 = {2: 14, 4: 16}  # without AVX-512, multiply-adds are relatively more expensive
TRANSFORM_COST_NUMPY = 60
GATHER_COST, GATHER_COST_NUMPY = 16.0, 4.0  # cost of gathering one element for im2row, in multiply-adds
BFLOAT16_COST = 0.55  # of a multiply-add; also assumed where it is emulated, so that all ranks choose alike
AMX_COST = 0.17  # of a multiply-add on tiles: 880 GFLOP/s, against 145 in float32
AMX_COPY_COST = 16  # of copying and packing one input or output value, in multiply-adds
AMX_CHANNELS = 32  # `amx` rounds the channels and the filters up to a multiple of this
MAX_AMX_WEIGHTS = 600_000  # the filters must fit the L2 cache in bfloat16


class ConvProblem(NamedTuple):
    """A convolution to choose an algorithm for: input shape (N, H, W, C), filter count, window, groups, dtype."""

    x: Shape
    filters: int
    win: Window
    groups: int
    dtype: str

    @property
    def output_pixel_count(self) -> int:
        """The number of output pixels, N * OH * OW."""
        return self.x[0] * math.prod(self.win.out_size((self.x[1], self.x[2])))


class ConvAlgorithm(NamedTuple):
    """The forward and gradient functions of one convolution algorithm.

    `applies(window, groups)` checks whether a convolution is supported. `coarse` marks algorithms with larger rounding
    errors than direct summation. `grad_weights(x, dy, window, groups, buffer=None)` may return its result in `buffer`,
    a contiguous array with the shape of the filters.
    """

    applies: Callable[[Window, int], bool]
    forward: Callable[[Array, Array, Window, int, Array | None], Array]
    grad_weights: Callable[..., Array]
    grad_data: Callable[[Array, Array, Pair, Window, int], Array]
    coarse: bool = False


def _build_winograd_algorithm(tile_size: int, coarse: bool) -> ConvAlgorithm:
    def compute_weight_gradient(x: Array, dy: Array, win: Window, groups: int, buffer: Array | None = None) -> Array:
        return winograd.winograd_grad_weights(x, dy, win, tile_size, buffer=buffer)

    passes: list[Callable[..., Array]] = [
        lambda x, W, win, groups, b: winograd.winograd_conv2d(x, W, win, b, tile_size),
        compute_weight_gradient,
        lambda dy, W, size, win, groups: winograd.winograd_grad_data(dy, W, size, win, tile_size),
    ]
    if coarse:  # the larger transform would amplify the rounding of bfloat16 tenfold
        passes = [functools.partial(_run_in_float32, function) for function in passes]
    forward, grad_weights, grad_data = passes
    return ConvAlgorithm(winograd.supports_convolution, forward, grad_weights, grad_data, coarse)


def _run_in_float32(function: Callable[..., Array], *args: Any, **kwargs: Any) -> Array:
    with use_precision("float32"):
        return function(*args, **kwargs)


ALGORITHMS = {
    "im2row": ConvAlgorithm(lambda win, groups: True, conv.conv2d, conv.conv2d_grad_weights, conv.conv2d_grad_data),
    "direct": ConvAlgorithm(
        direct.supports_convolution,
        lambda x, W, win, groups, b: direct.direct_conv2d(x, W, win, b),
        lambda x, dy, win, groups, buffer=None: direct.direct_grad_weights(x, dy, win),
        lambda dy, W, size, win, groups: direct.direct_grad_data(dy, W, size, win),
    ),
    "fft": ConvAlgorithm(
        fft.supports_convolution,
        fft.fft_conv2d,
        lambda x, dy, win, groups, buffer=None: fft.fft_grad_weights(x, dy, win, groups),
        fft.fft_grad_data,
        coarse=True,
    ),
    "winograd2": _build_winograd_algorithm(2, coarse=False),
    "winograd4": _build_winograd_algorithm(4, coarse=True),
    "unpadded": ConvAlgorithm(
        direct.supports_convolution,
        lambda x, W, win, groups, b: small_images.conv2d_skip_padding(x, W, win, b),
        lambda x, dy, win, groups, buffer=None: small_images.conv2d_skip_padding_grad_weights(x, dy, win, buffer),
        lambda dy, W, size, win, groups: small_images.conv2d_skip_padding_grad_data(dy, W, size, win),
    ),
    "amx": ConvAlgorithm(
        amx_conv.supports_convolution,
        lambda x, W, win, groups, b: amx_conv.amx_conv2d(x, W, win, b),
        lambda x, dy, win, groups, buffer=None: amx_conv.amx_grad_weights(x, dy, win),
        lambda dy, W, size, win, groups: amx_conv.amx_grad_data(dy, W, win),
    ),
}
ALGORITHM_CHOICES = ("auto", "rule", "tuned", *ALGORITHMS)

_preferred = os.environ.get("SPARKDL_CONV", "rule")
_strict = os.environ.get("SPARKDL_CONV_STRICT", "0") == "1"


def choose_conv_algorithm(wish: str, problem: ConvProblem) -> ConvAlgorithm:
    """Select the convolution algorithm. `wish` is "auto", "rule", "tuned" or an algorithm's name.

    Raises:
        ValueError: If the named algorithm does not support this convolution.
    """
    return ALGORITHMS[choose_algorithm_name(wish, problem)]


def choose_algorithm_name(wish: str, problem: ConvProblem) -> str:
    """Select the convolution algorithm for the given shapes, and return its name."""
    name = _preferred if wish == "auto" else wish
    if name == "tuned":
        is_bfloat16 = uses_bfloat16(np.dtype(problem.dtype))
        name = find_fastest_algorithm(problem, _strict, are_kernels_enabled(problem.dtype), is_bfloat16=is_bfloat16)
    elif name in ("rule", "auto"):
        name = choose_by_heuristic(problem, _strict)
    elif name not in ALGORITHMS:
        source = " in SPARKDL_CONV" if wish == "auto" else ""
        raise InvalidValueError(
            f"Unknown convolution algorithm {name!r}{source}. {format_suggestion(name, ALGORITHM_CHOICES)}"
        )
    if not ALGORITHMS[name].applies(problem.win, problem.groups):
        if wish != "auto":
            raise InvalidValueError(
                f"The algorithm {wish!r} does not apply to groups={problem.groups} and {problem.win}. "
                'Use algorithm="auto".'
            )
        name = choose_by_heuristic(problem, _strict)
    return name


def choose_by_heuristic(problem: ConvProblem, strict: bool = False) -> str:
    """Return the name of the convolution algorithm with the lowest estimated cost."""
    dtype = np.dtype(problem.dtype)
    product_cost = BFLOAT16_COST if uses_bfloat16(dtype) else 1.0
    return _choose_cheapest_algorithm(problem, strict, are_kernels_enabled(dtype), product_cost, uses_amx(dtype))


@functools.lru_cache(maxsize=1024)
def _choose_cheapest_algorithm(
    problem: ConvProblem, strict: bool, compiled: bool, product_cost: float, has_amx: bool
) -> str:
    win, c, f = problem.win, problem.x[3], problem.filters
    taps = math.prod(win.kernel)
    if (
        not strict
        and taps >= LARGE_KERNEL
        and problem.groups == 1
        and min(c, f) >= 4
        and fft.supports_convolution(win, 1)
    ):
        return "fft"
    work = {"im2row": taps * c * (product_cost * f + (GATHER_COST if compiled else GATHER_COST_NUMPY))}
    if compiled and _is_direct_efficient(problem):
        work["direct"] = taps * c * -(-f // LANES) * LANES
    if (
        winograd.supports_convolution(win, problem.groups)
        and min(c, f) >= MIN_WINOGRAD_CHANNELS
        and problem.output_pixel_count > 0
    ):
        is_fused = compiled and c * f <= winograd.MAX_FUSED_WEIGHTS
        work["winograd2"] = estimate_winograd_cost(problem, 2, compiled, 1.0 if is_fused else product_cost)
        if not strict:
            work["winograd4"] = estimate_winograd_cost(problem, 4, compiled)
    pixels = math.prod(win.out_size((problem.x[1], problem.x[2])))
    if problem.groups == 1 and 0 < pixels <= MAX_UNPADDED_PIXELS and min(c, f) >= MIN_UNPADDED_CHANNELS:
        products = small_images.count_non_padding_kernel_reads((problem.x[1], problem.x[2]), win)
        work["unpadded"] = products / pixels * (product_cost * c * f + 2 * GATHER_COST * (c + f))
    fits_tiles = taps > 1 and pixels > 0 and taps * c * f <= MAX_AMX_WEIGHTS
    if has_amx and fits_tiles and amx_conv.supports_convolution(win, problem.groups):
        grid = math.prod(amx_conv.measure_grid((problem.x[1], problem.x[2]), win))
        padded = [-(-count // AMX_CHANNELS) * AMX_CHANNELS for count in (c, f)]
        work["amx"] = grid / pixels * (AMX_COST * taps * math.prod(padded) + AMX_COPY_COST * sum(padded))
    return min(work, key=lambda name: work[name])


def _is_direct_efficient(problem: ConvProblem) -> bool:
    """Return whether the compiled direct kernel is efficient: filters larger than 1x1 that fit the cache."""
    win = problem.win
    taps = math.prod(win.kernel)
    fits_cache = taps * problem.x[3] * problem.filters <= MAX_DIRECT_WEIGHTS
    return direct.supports_convolution(win, problem.groups) and taps > 1 and win.dilation[1] == 1 and fits_cache


def estimate_winograd_cost(problem: ConvProblem, tile_size: int, compiled: bool, product_cost: float = 1.0) -> float:
    """Estimate the cost of Winograd convolution per output pixel in multiply-adds, including transforms."""
    c, f, a = problem.x[3], problem.filters, tile_size + 2
    oh, ow = problem.win.out_size((problem.x[1], problem.x[2]))
    tiles = problem.x[0] * -(-oh // tile_size) * -(-ow // tile_size)
    transform_cost = (
        (TRANSFORM_COST if has_avx512() else TRANSFORM_COST_AVX2)[tile_size] if compiled else TRANSFORM_COST_NUMPY
    )
    tile_cost = product_cost * c * f + transform_cost * (c + f)
    return (tiles * tile_cost + 30 * c * f) * a * a / problem.output_pixel_count


@functools.cache
def find_fastest_algorithm(problem: ConvProblem, strict: bool, compiled: bool, *, is_bfloat16: bool = False) -> str:
    """Benchmark a forward and backward pass with each applicable algorithm, and return the fastest one's name.

    `compiled` and `is_bfloat16` describe the caller's mode, so that each mode has its own cached result.
    """
    rng = np.random.default_rng(0)
    names = [
        name for name, a in ALGORITHMS.items() if a.applies(problem.win, problem.groups) and not (strict and a.coarse)
    ]
    if "amx" in names and not uses_amx(np.dtype(problem.dtype)):
        names.remove("amx")
    if len(names) < 2 or problem.output_pixel_count < 1:
        return "im2row"
    win, kernel = problem.win, (*problem.win.kernel, problem.x[3] // problem.groups, problem.filters)
    out = (problem.x[0], *win.out_size((problem.x[1], problem.x[2])), problem.filters)
    x, W, dy = (rng.standard_normal(shape).astype(problem.dtype) for shape in (problem.x, kernel, out))
    best, fastest = math.inf, names[0]
    for name in names:
        run = functools.partial(_run_forward_backward, ALGORITHMS[name], x, W, dy, problem)
        _time_call(run)  # compiles, and warms the caches
        times = [_time_call(run)]
        while len(times) < REPEATS and times[0] < SLOW_FACTOR * best:
            times.append(_time_call(run))
        if (median := statistics.median(times)) < best:
            best, fastest = median, name
    return fastest


def _run_forward_backward(algorithm: ConvAlgorithm, x: Array, W: Array, dy: Array, problem: ConvProblem) -> None:
    algorithm.forward(x, W, problem.win, problem.groups, None)
    algorithm.grad_weights(x, dy, problem.win, problem.groups)
    algorithm.grad_data(dy, W, (x.shape[1], x.shape[2]), problem.win, problem.groups)


def _time_call(run: Callable[[], Any]) -> float:
    started = time.perf_counter()
    run()
    return time.perf_counter() - started

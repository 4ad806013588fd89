"""Test cases for every public layer, loss, optimizer, schedule, strategy, metric, compressor and topology.

The contract tests run over these rows, and a public class without a row fails test_catalogue.py. After an intended
change to parameter names or shapes, regenerate the golden file with `python -m tests.catalogue`.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from sparkdl import nn, optim
from sparkdl._base.inputs import Input, Inputs
from sparkdl.comm import compress, gossip
from sparkdl.errors import ConfigError
from sparkdl.nn import zoo
from sparkdl.nn.operators.program import Argument, Step, Variable
from sparkdl.optim import DiLoCo
from sparkdl.strategies import (
    LBFGS,
    AllReduce,
    Auto,
    DistBelief,
    Gossip,
    Hogwild,
    ModelAveraging,
    ModelParallel,
    MultiSite,
    ParameterServer,
    Strategy,
    TreeAggregate,
)
from sparkdl.train import metrics

__all__ = [
    "COLLECTIVES",
    "COMPRESSORS",
    "FREE",
    "GOLDEN",
    "LAYERS",
    "LOSSES",
    "METRICS",
    "NETWORKS",
    "OPTIMIZERS",
    "OUTER",
    "SCHEDULES",
    "STRATEGIES",
    "TOPOLOGIES",
    "CompressorCase",
    "LayerCase",
    "LossCase",
    "MetricCase",
    "NetworkCase",
    "OptimizerCase",
    "OuterCase",
    "ScheduleCase",
    "StrategyCase",
    "TopologyCase",
    "golden_layers",
    "workers_of",
]

GOLDEN = Path(__file__).parent / "golden"


@dataclass(frozen=True)
class LayerCase:
    """A layer, its input shape and an optional input generator `(rng, shape) -> x`.

    `discrete` inputs, such as indices, have no gradient. Values equal to `mark` are padding.
    """

    id: str
    layer: nn.Layer
    in_shape: nn.Shape
    make_x: Callable[[np.random.Generator, nn.Shape], nn.Array] = np.random.Generator.standard_normal
    discrete: bool = False
    mark: float | None = None


@dataclass(frozen=True)
class NetworkCase:
    """A zoo model and its expected number of trainable parameters for an input shape and class count."""

    id: str
    in_shape: nn.Shape
    classes: int
    parameters: int


@dataclass(frozen=True)
class LossCase:
    """A loss, its output shape and a target generator `(rng, rows) -> y`. The last `constant` outputs are fixed."""

    id: str
    loss: nn.Loss
    out_shape: nn.Shape
    make_targets: Callable[[np.random.Generator, int], nn.Array]
    constant: int = 0


@dataclass(frozen=True)
class OptimizerCase:
    """An optimizer."""

    id: str
    optimizer: optim.Optimizer


@dataclass(frozen=True)
class OuterCase:
    """An outer optimizer, and whether it is plain averaging under another name."""

    id: str
    optimizer: optim.OuterOptimizer
    averages: bool = False


@dataclass(frozen=True)
class ScheduleCase:
    """A learning rate schedule."""

    id: str
    schedule: optim.Schedule


@dataclass(frozen=True)
class StrategyCase:
    """A strategy that gives the same weights as one worker does."""

    id: str
    strategy: Strategy

    def workers(self, readers: int) -> int:
        """Return the number of workers needed for the given number of data readers."""
        return workers_of(self.strategy, readers)


def workers_of(strategy: Strategy, readers: int) -> int:
    """Return the fewest workers that give the requested number of data readers, besides servers and later stages."""
    for workers in range(readers, 100):
        with suppress(ConfigError):
            if len(strategy.placement(workers).rank_by_partition) >= readers:
                return workers
    raise AssertionError(strategy)


@dataclass(frozen=True)
class CompressorCase:
    """A compressor, and whether it is unbiased."""

    id: str
    compressor: compress.Compressor
    unbiased: bool = False


@dataclass(frozen=True)
class TopologyCase:
    """A topology, and whether Metropolis weights are doubly stochastic on it; if not, it needs push-sum."""

    id: str
    topology: gossip.Topology
    balanced: bool = True


@dataclass(frozen=True)
class MetricCase:
    """A metric with a compatible loss, an output shape and a target generator `(rng, rows) -> y`."""

    id: str
    metric: metrics.Metric
    loss: nn.Loss
    out_shape: nn.Shape
    make_targets: Callable[[np.random.Generator, int], nn.Array]


def _log_cosh(z: nn.Array, y: nn.Array) -> nn.Array:
    return np.log(np.cosh(z - y))


def _labels(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.integers(0, 4, rows)


def _masks(rng, n):
    return rng.integers(-1, 4, (n, 2, 3))


def _tags(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.integers(-1, 4, (rows, 3))


def _labels_or_ignored(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.integers(-1, 4, rows)


def _counts(*shape: int) -> Callable[[np.random.Generator, int], nn.Array]:
    return lambda rng, rows: rng.poisson(1.5, (rows, *shape)).astype(float)


def _binary(*shape: int) -> Callable[[np.random.Generator, int], nn.Array]:
    return lambda rng, rows: rng.integers(0, 2, (rows, *shape))


def _values(*shape: int) -> Callable[[np.random.Generator, int], nn.Array]:
    return lambda rng, rows: 2 * rng.standard_normal((rows, *shape))


def _text_ids(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.integers((1, 1, 0), 12, (rows, 3)).astype(float)


def _token_counts(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.integers(1, 4, (rows, 2)).astype(float)


def _chats(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.integers(1, 5, shape) * [1, 1, -1, -1, 0]


def _prompts_and_answers(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    signs = np.array([[1, 1, 1, -1, -1, -1], [1, -1, -1, -1, 0, 0], [1, 1, 1, 1, -1, 0], [1, 1, 0, 0, 0, 0]])
    return rng.integers(1, 5, shape) * signs[np.arange(shape[0]) % len(signs)]


def _spectrograms(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Return sounds of 1 to 3 tokens, followed by padding."""
    return rng.normal(size=shape) * (np.arange(shape[1]) < 2 + 2 * (np.arange(shape[0]) % 3)[:, None])[..., None]


def _spoken_answers(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return np.column_stack([rng.normal(size=(shape[0], 8)), _prompts_and_answers(rng, (shape[0], 6))])


def _distributions(rng: np.random.Generator, rows: int) -> nn.Array:
    return rng.dirichlet(np.ones(4), rows)


def _label_and_values(rng: np.random.Generator, rows: int) -> nn.Array:
    return np.column_stack([_labels(rng, rows), _values(2)(rng, rows)])


def _mixed(rng: np.random.Generator, rows: int) -> nn.Array:
    return np.column_stack([_labels(rng, rows), _values(5)(rng, rows)])


def _positive(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.uniform(0.5, 2, shape)


def _within_one(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.uniform(-0.9, 0.9, shape)


def _above_one(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.uniform(1.1, 2, shape)


def _indices(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.integers(0, 5, shape)


def _histories(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    lengths = (shape[1] - 2 * np.arange(shape[0])) % (shape[1] + 1)
    return rng.integers(1, 10, shape) * (np.arange(shape[1]) < lengths[:, None])


def _tokens(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    return rng.integers(1, 5, shape)


def _pairs(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Generate two padded texts of at least two tokens per row."""
    texts = (shape[0], 2, shape[1] // 2)
    lengths = rng.integers(2, texts[2] + 1, (*texts[:2], 1))
    return (rng.integers(1, 5, texts) * (np.arange(texts[2]) < lengths)).reshape(shape)


def _parts(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Generate samples for _PARTS: binned numbers with missing values, category indices and plain numbers."""
    n = shape[0]
    places = [np.where(rng.random(n) < 0.3, -1, rng.uniform(0, bins, n)) for bins in (4, 3)]
    (age, gain), z = places, rng.standard_normal((4, n))
    return np.stack([age, z[0], rng.integers(0, 5, n), gain, z[1], *rng.integers(0, 5, (3, n)), z[2], z[3]], axis=1)


def _with_gaps(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Generate sequences in which some steps hold the padding value 9."""
    return np.where(rng.random((*shape[:-1], 1)) < 0.4, 9, rng.standard_normal(shape))


def _rows(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Generate rows for _COLUMNS. Binned numbers are [position, value], or [-1, 0] if missing."""
    n = shape[0]
    income = np.stack([rng.uniform(0, 4, n), rng.standard_normal(n)], axis=1)
    income[::3] = -1, 0
    ages, jobs, towns = rng.standard_normal((n, 1)), rng.integers(0, 5, (n, 1)), rng.integers(0, 3, (n, 1))
    return np.concatenate([ages, jobs, income, rng.standard_normal((n, 2)), towns], axis=1)


def _steps(rng: np.random.Generator, shape: nn.Shape) -> nn.Array:
    """Rows of _PAST, [value, 1] for each of up to 4 steps."""
    there = np.arange(4) >= rng.integers(0, 5, (shape[0], 1))
    return (np.stack([rng.standard_normal(there.shape), np.ones(there.shape)], axis=2) * there[..., None]).reshape(
        shape
    )


_FUNCTIONS = {
    **dict.fromkeys(
        ["abs", "asinh", "cos", "cosh", "erf", "exp", "floor", "sin", "sinh"], np.random.Generator.standard_normal
    ),
    **dict.fromkeys(["acos", "asin", "tan"], _within_one),
    "acosh": _above_one,
    "sqrt": _positive,
}
_PARTS = (
    Input("age", (2,), bins=4),
    Input("country", (1,), size=5),
    Input("gain", (2,), bins=3),
    Input("words/basket", (3,), size=5, dim=2),
    Input("hour", (2,)),
)
_IMAGE = (6, 5, 4)
_SEQUENCE = (6, 4)
_VOLUME = (5, 4, 6, 2)
_COLUMNS = (
    nn.Input("age", (1,)),
    nn.Input("job", (1,), size=5),
    nn.Input("income", (2,), bins=4),
    nn.Input("asked_at", (2,)),
    nn.Input("town", (1,), size=3, dim=2),
)
_BASKET, _PAST = nn.Input("basket", (4,), size=5), nn.Input("past", (4, 2))
_TABLE = Inputs(_COLUMNS)
_TWINS = nn.Graph(
    [
        nn.Node("left_code", "left", nn.Sequential([nn.Dense(3), nn.BatchNorm(), nn.Tanh()])),
        nn.Node("right_code", "right", shares="left_code"),
        nn.Node("difference", ("left_code", "right_code"), merge="subtract"),
        nn.Node("square", ("difference", "difference"), merge="multiply"),
        nn.Node("same", ("square", "left_code"), nn.Dense(2)),
    ],
    outputs=("same", "right_code"),
    inputs=[nn.Input("left", (4,)), nn.Input("right", (4,))],
)
_DIAMOND = nn.Graph(
    [
        nn.Node("stem", "input", nn.Conv2D(4, 3)),
        nn.Node("a", "stem", nn.Conv2D(3, 1)),
        nn.Node("b", ("stem", "input"), nn.Conv2D(3, 3), merge="add"),
        nn.Node("joined", ("a", "b", "a")),
    ],
    outputs="joined",
)
_SCORES = nn.Graph(
    [
        nn.Node("q", "input", nn.Dense(3)),
        nn.Node("k", "input", nn.Permute((1, 0))),
        nn.Node("v", "input", nn.Sequential([nn.Dense(6), nn.Elementwise("cosh")])),
        nn.Node("floor", "v", nn.Elementwise("floor")),
        nn.Node("scores", ("v", "floor"), merge="add"),
        nn.Node("scaled", ("input", "k"), nn.Softmax(), merge="matmul"),
        nn.Node("shares", ("scaled", "v"), merge="divide"),
        nn.Node("chosen", ("floor", "shares", "v"), merge="select"),
        nn.Node("y", ("chosen", "q"), merge="matmul"),
    ],
    outputs=("y", "scores"),
)
_BOTTLENECK = nn.Sequential([nn.Conv2D(3, 1), nn.Tanh(), nn.Conv2D(4, 3)])

_ENCODER = {"width": 4, "depth": 1, "heads": 2, "hidden": 5, "eps": 1e-3}
_TOKEN_ENCODER = nn.TextEncoder(vocabulary=4, positions=6, pooling="none", **_ENCODER)
_DECODER = nn.TextDecoder(vocabulary=4, key_heads=1, head_size=2, **_ENCODER)
_CROSS = {"vocabulary": 4, "key_heads": 2, "head_size": 3, "rotary_base": 0.0} | _ENCODER
_T5 = nn.EncoderDecoder(
    encoder=replace(_TOKEN_ENCODER, relative_bias=True, pre_norm=True),
    **_CROSS | {"depth": 2, "relative_bias": True, "attention_scale": 1.0, "tied": False},
)
_BART = nn.EncoderDecoder(
    encoder=replace(_TOKEN_ENCODER, dropout=0.2, position_scale=0.5),
    position_scale=0.5,
    **_CROSS | {"positions": 6, "first_position": 2, "learned_positions": True, "start_token": 1},
    pre_norm=False,
    gated=False,
    bias=True,
    lora_rank=1,
    dropout=0.2,
)
_POOLER = nn.EncoderDecoderPooler(encoder=_TOKEN_ENCODER, positions=4, causal=True, pooling="lasttoken", **_CROSS)
_AUDIO = nn.AudioEncoder(bands=2, positions=66, **_ENCODER)
_WHISPER = nn.SpeechDecoder(
    encoder=replace(_AUDIO, positions=2, pooling="none", padding_stride=1), positions=6, **_CROSS
)
_BLOCK_OPTIONS = {
    "modernbert": {"pre_norm": True, "embedding_norm": True, "norm": "layer_without_bias", "bias": False, "gated": True}
    | {"learned_positions": False, "windows": (0, 2), "rotary_bases": (100.0, 10.0)},
    "deberta": {"distance_buckets": 4, "max_distance": 5, "attention_scale": 0.4, "embedding_width": 3},
    "causal": {
        "causal": True,
        "key_heads": 1,
        "head_size": 4,
        "head_norms": True,
        "norm": "rms",
        "pooling": "lasttoken",
    }
    | {"rotary_base": 10.0, "rotary_factors": (2.0,), "rotary_gain": 1.2, "embedding_scale": 2.0},
}
_EXTRA_NORMS = {"pre_norm": True, "embedding_norm": True, "output_norms": True, "head_norms": True, "norm": "rms"}
_EXTRA_NORMS |= {"bias": False, "qkv_bias": True, "has_outliers": True}
_DECODER_NORMS = _EXTRA_NORMS | {"has_outliers": False}
_POST_NORM = {"pre_norm": False, "relative_bias": True}
_GATED_HEAD = {"gated": True, "normalize": True, "head": nn.Dense(3)}
_SEGMENT_ENCODER = replace(_TOKEN_ENCODER, pooling="cls", token_types=2, segments=True)
_HYPOTHESES = nn.HypothesisScorer(_SEGMENT_ENCODER, 6, ((2, -3, -2), (2, -1, -4, -2)))
_OPERATORS = nn.OperatorGraph(
    [Argument("x", (3,))],
    [Argument("y", (3,))],
    [Variable("W", (2, 3))],
    [
        Step("h", "linear", ("%x", "%W", None)),
        Step("a", "tanh", ("%h",)),
        Step("y", "matmul", ("%a", "%W")),
    ],
    cost=(12, 26, 6),
)
# Unlike a matrix product, this rounds a row alike in any batch.
_SCALING = {"variables": [Variable("s", (3,))], "steps": [Step("y", "mul", ("%x", "%s"))], "cost": (0, 3, 6)}
LAYERS = [
    LayerCase("operator_graph", _OPERATORS, (3,)),
    LayerCase("operator_graph-alone", replace(_OPERATORS, **_SCALING, scores_alone=True), (3,)),
    LayerCase("operator_graph-grouped", replace(_OPERATORS, groups_by_length=True), (3,)),
    LayerCase("dense", nn.Dense(4), (3,)),
    LayerCase("dense-no-bias", nn.Dense(4, bias=False), (3,)),
    LayerCase("dense-sequence", nn.Dense(2), _SEQUENCE),
    LayerCase("dense-orthogonal", nn.Dense(2, init=nn.Orthogonal(2.0)), (5,)),
    LayerCase("conv2d", nn.Conv2D(3, 3), _IMAGE),
    LayerCase("conv2d-no-bias", nn.Conv2D(3, 3, bias=False), _IMAGE),
    LayerCase("conv2d-valid", nn.Conv2D(3, 3, padding="valid"), _IMAGE),
    LayerCase("conv2d-stride", nn.Conv2D(3, 3, stride=2), _IMAGE),
    LayerCase("conv2d-1x1", nn.Conv2D(3, 1), _IMAGE),
    LayerCase("conv2d-1x1-stride", nn.Conv2D(3, 1, stride=2), _IMAGE),
    LayerCase("conv2d-rectangular", nn.Conv2D(3, (3, 2), stride=(1, 2), padding=1), _IMAGE),
    LayerCase("conv2d-explicit-padding", nn.Conv2D(3, 3, padding=((2, 0), (1, 1))), _IMAGE),
    LayerCase("conv2d-dilation", nn.Conv2D(3, 2, dilation=(2, 3), padding="valid"), _IMAGE),
    LayerCase("conv2d-groups", nn.Conv2D(6, 3, groups=2), _IMAGE),
    LayerCase("conv2d-depthwise", nn.Conv2D(8, 3, groups=4), _IMAGE),
    LayerCase("conv2d-symmetric-padding", nn.Conv2D(3, 3, padding=(2, 1)), _IMAGE),
    LayerCase("conv2d-stride-dilation", nn.Conv2D(3, 2, stride=(2, 3), dilation=(3, 2), padding=2), _IMAGE),
    LayerCase("conv2d-groups-stride", nn.Conv2D(6, 3, stride=2, groups=2, bias=False), _IMAGE),
    LayerCase("conv2d-depthwise-wide", nn.Conv2D(16, 3, stride=(2, 1), groups=16), (6, 5, 16)),
    LayerCase("conv2d-depthwise-5x5", nn.Conv2D(18, 5, groups=18), (3, 6, 18)),
    LayerCase("conv2d-reflect", nn.Conv2D(3, 3, stride=(2, 1), padding_mode="reflect"), _IMAGE),
    LayerCase(
        "conv2d-replicate", nn.Conv2D(4, 3, padding=((2, 0), (3, 1)), groups=2, padding_mode="replicate"), _IMAGE
    ),
    LayerCase("conv2d-circular", nn.Conv2D(3, 3, dilation=2, padding_mode="circular"), _IMAGE),
    LayerCase("conv2d-direct", nn.Conv2D(3, (3, 2), dilation=(1, 2), algorithm="direct"), _IMAGE),
    LayerCase("conv2d-fft", nn.Conv2D(4, 3, stride=(2, 1), groups=2, algorithm="fft"), _IMAGE),
    LayerCase("conv2d-unpadded", nn.Conv2D(3, 3, stride=(2, 1), algorithm="unpadded"), _IMAGE),
    LayerCase("conv2d-winograd2", nn.Conv2D(3, 3, algorithm="winograd2"), _IMAGE),
    LayerCase("conv2d-winograd4", nn.Conv2D(3, 3, padding="valid", algorithm="winograd4"), _IMAGE),
    LayerCase("conv2d_transpose", nn.Conv2DTranspose(3, 3), _IMAGE),
    LayerCase("conv2d_transpose-same-stride", nn.Conv2DTranspose(3, 3, stride=(2, 3)), _IMAGE),
    LayerCase("conv2d_transpose-gaps", nn.Conv2DTranspose(3, 2, stride=3, bias=False), _IMAGE),
    LayerCase("conv2d_transpose-valid", nn.Conv2DTranspose(3, (3, 2), stride=2, padding="valid"), _IMAGE),
    LayerCase(
        "conv2d_transpose-output-padding",
        nn.Conv2DTranspose(4, 3, stride=(2, 3), padding=((1, 0), (1, 2)), output_padding=(1, 2), groups=2),
        _IMAGE,
    ),
    LayerCase("conv2d_transpose-dilation", nn.Conv2DTranspose(4, 2, 2, 1, dilation=(2, 3), groups=4), _IMAGE),
    LayerCase("locally_connected2d", nn.LocallyConnected2D(3, 3), _IMAGE),
    LayerCase(
        "locally_connected2d-options", nn.LocallyConnected2D(2, (3, 2), (2, 1), "same", (1, 2), bias=False), _IMAGE
    ),
    LayerCase("conv1d", nn.Conv1D(3, 3), _SEQUENCE),
    LayerCase("conv1d-valid-stride", nn.Conv1D(3, 2, stride=2, padding="valid", bias=False), _SEQUENCE),
    LayerCase("conv1d-causal", nn.Conv1D(4, 3, padding="causal", dilation=2, groups=2), _SEQUENCE),
    LayerCase("conv1d-reflect", nn.Conv1D(3, 3, padding=(2, 1), padding_mode="reflect"), _SEQUENCE),
    LayerCase("conv1d_transpose", nn.Conv1DTranspose(3, 3, stride=2), _SEQUENCE),
    LayerCase("conv1d_transpose-options", nn.Conv1DTranspose(4, 2, 3, (1, 0), 2, 2, groups=2, bias=False), _SEQUENCE),
    LayerCase("max_pool1d", nn.MaxPool1D(), _SEQUENCE),
    LayerCase("max_pool1d-padding-ceil", nn.MaxPool1D(3, stride=2, padding=(1, 0), ceil_mode=True), _SEQUENCE),
    LayerCase("max_pool1d-dilation", nn.MaxPool1D(2, 1, dilation=3), _SEQUENCE),
    LayerCase("avg_pool1d", nn.AvgPool1D(), _SEQUENCE),
    LayerCase("avg_pool1d-same", nn.AvgPool1D(3, stride=2, padding="same"), _SEQUENCE),
    LayerCase("avg_pool1d-ceil-count", nn.AvgPool1D(3, 2, 1, ceil_mode=True, count_include_pad=True), (5, 4)),
    LayerCase("max_pool2d", nn.MaxPool2D(), _IMAGE),
    LayerCase("max_pool2d-overlap-same", nn.MaxPool2D(3, stride=2, padding="same"), _IMAGE),
    LayerCase("max_pool2d-ceil", nn.MaxPool2D((2, 3), ceil_mode=True), _IMAGE),
    LayerCase("max_pool2d-padding-ceil", nn.MaxPool2D((2, 3), (2, 1), padding=(1, 1), ceil_mode=True), _IMAGE),
    LayerCase("max_pool2d-gaps", nn.MaxPool2D(2, stride=3), _IMAGE),
    LayerCase("max_pool2d-wide", nn.MaxPool2D(), (4, 12, 6)),
    LayerCase("max_pool2d-halves", nn.MaxPool2D(), (5, 9, 11)),
    LayerCase("max_pool2d-wide-overlap", nn.MaxPool2D(3, 2, 1), (5, 9, 8)),
    LayerCase("max_pool2d-wide-stride-1", nn.MaxPool2D(3, 1, "same"), (4, 13, 5)),
    LayerCase("max_pool2d-dilation", nn.MaxPool2D(2, (1, 2), 1, dilation=(2, 1)), _IMAGE),
    LayerCase("avg_pool2d", nn.AvgPool2D(), _IMAGE),
    LayerCase("avg_pool2d-overlap-same", nn.AvgPool2D(3, stride=2, padding="same"), _IMAGE),
    LayerCase("avg_pool2d-ceil-count", nn.AvgPool2D(3, 2, 1, ceil_mode=True, count_include_pad=True), _IMAGE),
    LayerCase("avg_pool2d-padding-ceil", nn.AvgPool2D(3, 2, padding=((1, 0), (0, 1)), ceil_mode=True), _IMAGE),
    LayerCase("avg_pool2d-wide", nn.AvgPool2D(ceil_mode=True), (5, 13, 6)),
    LayerCase("avg_pool2d-wide-overlap", nn.AvgPool2D(3, 2, 1, count_include_pad=True), (5, 9, 8)),
    LayerCase("conv3d", nn.Conv3D(3, 3), _VOLUME),
    LayerCase(
        "conv3d-options", nn.Conv3D(4, (3, 2, 1), (1, 2, 1), ((2, 0), (0, 1), (0, 0)), 2, groups=2, bias=False), _VOLUME
    ),
    LayerCase("max_pool3d", nn.MaxPool3D(), _VOLUME),
    LayerCase("max_pool3d-options", nn.MaxPool3D((2, 3, 2), 1, (0, 1, 1), True, (3, 1, 1)), _VOLUME),
    LayerCase("avg_pool3d", nn.AvgPool3D(), _VOLUME),
    LayerCase("avg_pool3d-options", nn.AvgPool3D(3, 2, 1, ceil_mode=True, count_include_pad=True), _VOLUME),
    LayerCase("adaptive_avg_pool2d", nn.AdaptiveAvgPool2D((4, 2)), _IMAGE),
    LayerCase("adaptive_max_pool2d", nn.AdaptiveMaxPool2D((4, 2)), _IMAGE),
    LayerCase("adaptive_avg_pool1d", nn.AdaptiveAvgPool1D(4), _SEQUENCE),
    LayerCase("adaptive_max_pool1d", nn.AdaptiveMaxPool1D(4), _SEQUENCE),
    LayerCase("global_avg_pool", nn.GlobalAvgPool(), _IMAGE),
    LayerCase("global_avg_pool-sequence", nn.GlobalAvgPool(), _SEQUENCE),
    LayerCase("global_avg_pool-masked", nn.GlobalAvgPool(9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase("embedding", nn.Embedding(5, 3), (4,), _indices, discrete=True),
    LayerCase("embedding-padding", nn.Embedding(5, 3, padding_idx=2), (2, 3), _indices, discrete=True),
    LayerCase("embedding_bag", nn.EmbeddingBag(5, 3, init=nn.RandomNormal(1.0)), (1,), _indices, discrete=True),
    LayerCase("event_pooling", nn.EventPooling(2, (5,), dim=3), (1,), _indices, discrete=True),
    LayerCase("event_pooling-ages", nn.EventPooling(1, has_age=True, matches=1, dim=2), (1,), _indices, discrete=True),
    LayerCase("embedding-leading", nn.Embedding(5, 3, padding_idx=2, leading_only=True), (4,), _indices, discrete=True),
    LayerCase("embedding-one", nn.Embedding(5, 3, init=nn.Ones()), (1,), _indices, discrete=True),
    LayerCase("feature_tokens", nn.FeatureTokens(_COLUMNS, 3), _TABLE, _rows, discrete=True),
    LayerCase("feature_tokens-numbers", nn.FeatureTokens(_COLUMNS[:1], 3), (1,), discrete=True),
    LayerCase(
        "feature_tokens-categories", nn.FeatureTokens(_COLUMNS[1:2], 3, nn.Ones()), (1,), _indices, discrete=True
    ),
    LayerCase("list_tokens", nn.ListTokens(_BASKET, 3), (4,), _indices, discrete=True),
    LayerCase("mark_steps", nn.MarkSteps(), _SEQUENCE),
    LayerCase("list_tokens-steps", nn.ListTokens(_PAST, 3), (8,), _steps, discrete=True),
    LayerCase("simple_rnn", nn.SimpleRNN(3), _SEQUENCE),
    LayerCase("simple_rnn-sequences", nn.SimpleRNN(3, return_sequences=True, bias=False), _SEQUENCE),
    LayerCase("simple_rnn-stacked", nn.SimpleRNN(3, layers=2, memory_mb=0.02), _SEQUENCE),
    LayerCase("simple_rnn-bidirectional", nn.SimpleRNN(3, 2, True, True, recompute=True), _SEQUENCE),
    LayerCase("simple_rnn-bidirectional-last", nn.SimpleRNN(3, 2, True, truncate=6), _SEQUENCE),
    LayerCase("simple_rnn-masked", nn.SimpleRNN(3, 2, True, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase(
        "simple_rnn-masked-sequences",
        nn.SimpleRNN(3, 2, False, True, 9.0, recompute=True),
        _SEQUENCE,
        _with_gaps,
        mark=9.0,
    ),
    LayerCase("gru", nn.GRU(3), _SEQUENCE),
    LayerCase("gru-sequences", nn.GRU(3, return_sequences=True, bias=False), _SEQUENCE),
    LayerCase("gru-stacked", nn.GRU(3, layers=2, memory_mb=0.02), _SEQUENCE),
    LayerCase("gru-bidirectional", nn.GRU(3, 2, True, True, recompute=True), _SEQUENCE),
    LayerCase("gru-bidirectional-last", nn.GRU(3, 2, True, truncate=6), _SEQUENCE),
    LayerCase("gru-masked", nn.GRU(3, 2, True, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase("gru-masked-sequences", nn.GRU(3, 2, False, True, 9.0, recompute=True), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase("lstm", nn.LSTM(3), _SEQUENCE),
    LayerCase("lstm-sequences", nn.LSTM(3, return_sequences=True, bias=False), _SEQUENCE),
    LayerCase("lstm-stacked", nn.LSTM(3, layers=2, memory_mb=0.02), _SEQUENCE),
    LayerCase("lstm-bidirectional", nn.LSTM(3, 2, True, True, recompute=True), _SEQUENCE),
    LayerCase("lstm-bidirectional-last", nn.LSTM(3, 2, True, truncate=6), _SEQUENCE),
    LayerCase("lstm-dropout", nn.LSTM(3, 3, recompute=True, dropout=0.4), _SEQUENCE),
    LayerCase("lstm-dropout-bidirectional", nn.LSTM(3, 2, True, True, dropout=0.4), _SEQUENCE),
    LayerCase("lstm-masked", nn.LSTM(3, 2, True, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase(
        "lstm-masked-sequences", nn.LSTM(3, 2, False, True, 9.0, recompute=True), _SEQUENCE, _with_gaps, mark=9.0
    ),
    LayerCase("multi_head_attention", nn.MultiHeadAttention(2), _SEQUENCE),
    LayerCase("multi_head_attention-causal", nn.MultiHeadAttention(1, causal=True, bias=False), _SEQUENCE),
    LayerCase("multi_head_attention-masked", nn.MultiHeadAttention(4, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase(
        "multi_head_attention-masked-causal", nn.MultiHeadAttention(2, True, 9.0), _SEQUENCE, _with_gaps, mark=9.0
    ),
    LayerCase("cross_attention", nn.CrossAttention(2, 2), _SEQUENCE),
    LayerCase("cross_attention-no-bias", nn.CrossAttention(1, 4, bias=False), _SEQUENCE),
    LayerCase("cross_attention-masked", nn.CrossAttention(2, 2, 9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase("positional_encoding", nn.PositionalEncoding(), (5, 3)),
    LayerCase("positional_encoding-learned", nn.PositionalEncoding(learned=True), _SEQUENCE),
    LayerCase(
        "positional_encoding-masked", nn.PositionalEncoding(True, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0
    ),
    LayerCase("next_item", nn.NextItem(items=9, width=4, negatives=6), (7,), _histories, discrete=True),
    LayerCase(
        "next_item-set", nn.NextItem(items=9, width=4, ordered=False, repeats=True), (7,), _histories, discrete=True
    ),
    LayerCase("text_encoder", nn.TextEncoder(vocabulary=4, positions=4, **_ENCODER), (4,), _indices, discrete=True),
    LayerCase(
        "text_encoder-lora",
        nn.TextEncoder(
            vocabulary=4,
            positions=6,
            first_position=2,
            token_types=1,
            pooling="max",
            normalize=True,
            lora_rank=2,
            dropout=0.2,
            **_ENCODER,
        ),
        (4,),
        _indices,
        discrete=True,
    ),
    LayerCase(
        "text_encoder-head",
        nn.TextEncoder(
            vocabulary=4,
            positions=4,
            relative_bias=True,
            pooling="cls+max+weightedmean+mean_sqrt_len_tokens+lasttoken",
            prompt_tokens=1,
            head=nn.Sequential([nn.Dense(5), nn.Tanh()]),
            normalize=True,
            output_dim=3,
            **_ENCODER,
        ),
        (4,),
        _indices,
        discrete=True,
    ),
    LayerCase("text_encoder-tokens", _TOKEN_ENCODER, (4,), _indices, discrete=True),
    LayerCase("text_encoder-after-cls", replace(_TOKEN_ENCODER, pooling="mean_after_cls"), (4,), _indices, True),
    LayerCase("text_decoder", _DECODER, (5,), _chats, discrete=True),
    LayerCase("encoder_decoder-t5", _T5, (6,), _prompts_and_answers, discrete=True),
    LayerCase("encoder_decoder-bart", _BART, (6,), _prompts_and_answers, discrete=True),
    LayerCase("audio_encoder", _AUDIO, (12, 2), _spectrograms, discrete=True),
    LayerCase("audio_encoder-stride", replace(_AUDIO, padding_stride=2), (132, 2), _spectrograms, discrete=True),
    LayerCase("speech_decoder", _WHISPER, (14,), _spoken_answers, discrete=True),
    LayerCase("encoder_decoder_pooler", _POOLER, (4,), _indices, discrete=True),
    LayerCase("encoder_decoder-norms", replace(_T5, **_DECODER_NORMS), (6,), _prompts_and_answers, discrete=True),
    LayerCase("speech_decoder-norms", replace(_WHISPER, **_DECODER_NORMS), (14,), _spoken_answers, discrete=True),
    LayerCase(
        "speech_decoder-post",
        replace(_WHISPER, **_POST_NORM, gated=False, bias=True, tied=False, learned_positions=True),
        (14,),
        _spoken_answers,
        discrete=True,
    ),
    LayerCase("audio_encoder-norms", replace(_AUDIO, **_EXTRA_NORMS, causal=True), (12, 2), _spectrograms, True),
    LayerCase("audio_encoder-post", replace(_AUDIO, **_POST_NORM, **_GATED_HEAD), (12, 2), _spectrograms, True),
    LayerCase("encoder_decoder_pooler-norms", replace(_POOLER, **_EXTRA_NORMS, **_GATED_HEAD), (4,), _indices, True),
    LayerCase(
        "encoder_decoder_pooler-post",
        replace(_POOLER, **_POST_NORM, causal=False, learned_positions=False, token_types=2, segments=True),
        (4,),
        _indices,
        discrete=True,
    ),
    LayerCase(
        "text_decoder-qwen",
        replace(_DECODER, qkv_bias=True, head_norms=True, tied=False, lora_rank=1),
        (5,),
        _chats,
        True,
    ),
    *(
        LayerCase(
            f"text_encoder-{name}", replace(_TOKEN_ENCODER, depth=2, lora_rank=1, **options), (6,), _indices, True
        )
        for name, options in _BLOCK_OPTIONS.items()
    ),
    LayerCase(
        "text_decoder-gemma",
        replace(_DECODER, activation="gelu_tanh", output_norms=True, windows=(2,), logit_scale=0.5, residual_scale=0.7),
        (5,),
        _chats,
        True,
    ),
    LayerCase("text_decoder-post", replace(_DECODER, pre_norm=False, gated=False, bias=True), (5,), _chats, True),
    LayerCase("text_decoder-plain", replace(_DECODER, embedding_norm=True, has_outliers=False), (5,), _chats, True),
    LayerCase("text_encoder-norms", replace(_TOKEN_ENCODER, **_EXTRA_NORMS), (4,), _indices, discrete=True),
    LayerCase("vision_transformer-norms", nn.VisionTransformer(patch=1, **_EXTRA_NORMS, **_ENCODER), (2, 2, 1)),
    LayerCase(
        "vision_transformer-post",
        nn.VisionTransformer(patch=1, pre_norm=False, gated=True, causal=True, **_ENCODER),
        (2, 2, 1),
    ),
    LayerCase("layer_norm-scale", nn.LayerNorm(bias=False), (5,)),
    LayerCase("pair_encoder", nn.PairEncoder(_SEGMENT_ENCODER, 6), (10,), _pairs, discrete=True),
    LayerCase("pair_encoder-separators", nn.PairEncoder(_TOKEN_ENCODER, 6, 2), (10,), _pairs, discrete=True),
    LayerCase("hypothesis_scorer", _HYPOTHESES, (5,), _indices, discrete=True),
    LayerCase("hypothesis_scorer-end", replace(_HYPOTHESES, keeps_end=True), (5,), _indices, discrete=True),
    LayerCase("word_encoder", nn.WordEncoder(_TOKEN_ENCODER, 6), (1,), _tokens, discrete=True),
    LayerCase(
        "vision_transformer-scaled",
        nn.VisionTransformer(patch=2, layer_scale=True, relative_bias=True, head=nn.Dense(3), **_ENCODER),
        (2, 2, 3),
    ),
    LayerCase("vision_transformer", nn.VisionTransformer(patch=2, pooling="cls", **_ENCODER), (4, 2, 3)),
    LayerCase(
        "vision_transformer-lora", nn.VisionTransformer(patch=1, normalize=True, lora_rank=1, **_ENCODER), (2, 2, 1)
    ),
    LayerCase("image_encoder", nn.ImageEncoder(nn.Conv2D(2, 1), 2, (0.1, 0.2, 0.3), (1.0, 2.0, 3.0)), (12,)),
    LayerCase("transformer_block", nn.TransformerBlock(2), _SEQUENCE),
    LayerCase("transformer_block-post", nn.TransformerBlock(2, 5, pre_norm=False, activation=nn.Tanh()), _SEQUENCE),
    LayerCase("transformer_block-causal-dropout", nn.TransformerBlock(2, 3, 0.3, causal=True), _SEQUENCE),
    LayerCase("transformer_block-masked", nn.TransformerBlock(2, mask_value=9.0), _SEQUENCE, _with_gaps, mark=9.0),
    LayerCase(
        "transformer_block-masked-post",
        nn.TransformerBlock(1, pre_norm=False, causal=True, mask_value=9.0),
        _SEQUENCE,
        _with_gaps,
        mark=9.0,
    ),
    LayerCase("batch_norm", nn.BatchNorm(), (3,)),
    LayerCase("batch_norm-image", nn.BatchNorm(momentum=0.5, eps=0.1), _IMAGE),
    LayerCase("batch_norm-plain", nn.BatchNorm(affine=False), _IMAGE),
    LayerCase("batch_norm-zeros", nn.BatchNorm(init=nn.Zeros()), _IMAGE),
    LayerCase("layer_norm", nn.LayerNorm(), (3,)),
    LayerCase("layer_norm-image", nn.LayerNorm(eps=0.1), _IMAGE),
    LayerCase("layer_norm-plain", nn.LayerNorm(affine=False), _SEQUENCE),
    LayerCase("rms_norm", nn.RMSNorm(), (3,)),
    LayerCase("rms_norm-plain", nn.RMSNorm(0.1, affine=False), _SEQUENCE),
    LayerCase("group_norm", nn.GroupNorm(2), _IMAGE),
    LayerCase("group_norm-whole", nn.GroupNorm(1, eps=0.1), _SEQUENCE),
    LayerCase("group_norm-plain", nn.GroupNorm(4, affine=False), _IMAGE),
    LayerCase("relu", nn.ReLU(), _IMAGE),
    LayerCase("tanh", nn.Tanh(), (3,)),
    LayerCase("sigmoid", nn.Sigmoid(), (3,)),
    LayerCase("leaky_relu", nn.LeakyReLU(), _IMAGE),
    LayerCase("elu", nn.ELU(0.5), _IMAGE),
    LayerCase("gelu", nn.GELU(), _IMAGE),
    LayerCase("gelu-tanh", nn.GELU(tanh=True), _IMAGE),
    LayerCase("silu", nn.SiLU(), (3,)),
    LayerCase("softplus", nn.Softplus(), (3,)),
    LayerCase("log_sigmoid", nn.LogSigmoid(), (3,)),
    LayerCase("log", nn.Log(), (3,), _positive),
    LayerCase("arctan", nn.Arctan(), (3,)),
    LayerCase("arctanh", nn.Arctanh(), (3,), _within_one),
    LayerCase("clip", nn.Clip(-0.5, 1), _IMAGE),
    LayerCase("clip-below", nn.Clip(low=0.2), (3,)),
    LayerCase("clip-above", nn.Clip(high=0.3), (3,)),
    LayerCase("hard_swish", nn.HardSwish(), _IMAGE, lambda rng, shape: 4 * rng.standard_normal(shape)),
    LayerCase("prelu", nn.PReLU(), _IMAGE),
    LayerCase("prelu-shared", nn.PReLU(shared=True), (3,)),
    LayerCase("affine", nn.Affine(-2.0, 0.5), _IMAGE),
    LayerCase("power", nn.Power(-0.5), (3,), _positive),
    LayerCase("power-square", nn.Power(2), (3,)),
    *(LayerCase(f"elementwise-{name}", nn.Elementwise(name), (4,), make) for name, make in _FUNCTIONS.items()),
    LayerCase("expand", nn.Expand((2, 3, 4)), (3, 1)),
    LayerCase("parameter", nn.Parameter((2, 3)), (4,)),
    LayerCase("parameter-buffer", nn.Parameter((3,), learned=False), (2, 2)),
    LayerCase("slice", nn.Slice(1, 3, None, -2), _IMAGE),
    LayerCase("slice-first", nn.Slice(0, stop=2), _SEQUENCE),
    LayerCase("take", nn.Take(0, (2, 0, 2)), _SEQUENCE),
    LayerCase("pad", nn.Pad(1, 2, 1, 0.5), _SEQUENCE),
    LayerCase("reduce-mean", nn.Reduce("mean", (0, 2)), _IMAGE),
    LayerCase("reduce-sum", nn.Reduce("sum", 1), _SEQUENCE),
    LayerCase("reduce-max", nn.Reduce("max", (0, 2)), _IMAGE),
    LayerCase("reduce-min", nn.Reduce("min", 0), _SEQUENCE),
    LayerCase("softmax", nn.Softmax(), (3,)),
    LayerCase("softmax-image", nn.Softmax(), _IMAGE),
    LayerCase("log_softmax", nn.LogSoftmax(), (3,)),
    LayerCase("flatten", nn.Flatten(), _IMAGE),
    LayerCase("flatten-vector", nn.Flatten(), (3,)),
    LayerCase("reshape", nn.Reshape((4, -1, 5)), _IMAGE),
    LayerCase("permute", nn.Permute((2, 0, 1)), _IMAGE),
    LayerCase("zero_pad2d", nn.ZeroPad2D(), _IMAGE),
    LayerCase("zero_pad2d-sides", nn.ZeroPad2D(((0, 2), (1, 0))), _IMAGE),
    LayerCase("crop2d", nn.Crop2D(), _IMAGE),
    LayerCase("crop2d-sides", nn.Crop2D(((0, 2), (1, 0))), _IMAGE),
    LayerCase("pad_channels", nn.PadChannels(2, 1), _IMAGE),
    LayerCase("pad_channels-none", nn.PadChannels(), (3,)),
    LayerCase("up_sample2d", nn.UpSample2D((2, 3)), _IMAGE),
    LayerCase("up_sample2d-bilinear", nn.UpSample2D((2, 3), "bilinear"), _IMAGE),
    LayerCase("dropout", nn.Dropout(), (7,)),
    LayerCase("dropout-none", nn.Dropout(0), (7,)),
    LayerCase("dropout-all", nn.Dropout(1), (7,)),
    LayerCase("sequential", nn.Sequential([nn.Dense(4), nn.Tanh(), nn.Dense(2)]), (3,)),
    *(
        LayerCase(f"sequential-norm-{name}", nn.Sequential([nn.BatchNorm(init=nn.Constant(4.0)), layer]), (3, 19))
        for name, layer in (("silu", nn.SiLU()), ("hard_swish", nn.HardSwish()), ("relu6", nn.Clip(0, 6)))
    ),
    LayerCase("sequential-norm-relu", nn.Sequential([nn.Conv2D(4, 3), nn.BatchNorm(), nn.ReLU()]), _IMAGE),
    LayerCase("sequential-relu-in-place", nn.Sequential([nn.Dense(6), nn.ReLU(), nn.Dense(5), nn.ReLU()]), (3,)),
    LayerCase("sequential-empty", nn.Sequential([]), (3,)),
    LayerCase("residual", nn.Residual(_BOTTLENECK), _IMAGE),
    LayerCase("residual-shortcut", nn.Residual(nn.Conv2D(3, 3, stride=2), nn.Conv2D(3, 1, stride=2)), _IMAGE),
    LayerCase(
        "residual-then-relu",
        nn.Sequential([nn.Residual(nn.Sequential([nn.Conv2D(4, 3), nn.BatchNorm()])), nn.ReLU()]),
        _IMAGE,
    ),
    LayerCase("residual-of-identity", nn.Residual(nn.Dropout(0)), (3,)),
    LayerCase("checkpointed", nn.Checkpointed(nn.Sequential([nn.Dense(4), nn.Dropout(0.3), nn.Dense(2)])), (3,)),
    LayerCase("checkpointed-norm", nn.Checkpointed(nn.BatchNorm()), _IMAGE),
    LayerCase("graph", _DIAMOND, _IMAGE),
    LayerCase("graph-shared", _TWINS, (8,)),
    LayerCase("graph-attention", _SCORES, _SEQUENCE),
    LayerCase(
        "graph-unread-input",
        nn.Graph([nn.Node("y", "b", nn.Dense(2))], "y", [nn.Input("a", (2, 2)), nn.Input("b", (3,))]),
        (7,),
    ),
    LayerCase("concat", nn.Concat([nn.Sequential([]), nn.Conv2D(3, 1), _BOTTLENECK]), _IMAGE),
    LayerCase("concat-single", nn.Concat([nn.Dense(2)]), (3,)),
    LayerCase(
        "nested",
        nn.Sequential([nn.Residual(nn.Concat([nn.Dense(2), nn.Residual(nn.Dense(3))]), nn.Dense(5)), nn.BatchNorm()]),
        (3,),
    ),
    LayerCase("mlp", zoo.mlp((4, 4, 1), 3, hidden=(8, 6), dropout=0.25), (4, 4, 1)),
    LayerCase("cnn", zoo.cnn((8, 8, 1), 3, filters=(2, 3), hidden=5), (8, 8, 1)),
    LayerCase("cnn-batch_norm-dropout", zoo.cnn((8, 8, 1), 3, (2, 3), 5, batch_norm=True, dropout=0.5), (8, 8, 1)),
    LayerCase("lenet5", zoo.lenet5((28, 28, 1), 10), (28, 28, 1)),
    LayerCase("lstm_classifier", zoo.lstm_classifier(_SEQUENCE, 3, 5, dropout=0.2), _SEQUENCE),
    LayerCase(
        "lstm_classifier-tokens", zoo.lstm_classifier((6,), 3, 4, 1, True, 0, 5, 4, padding=True), (6,), _indices, True
    ),
    LayerCase("transformer_classifier", zoo.transformer_classifier(_SEQUENCE, 3, 8, 2, dropout=0.2), _SEQUENCE),
    LayerCase(
        "transformer_classifier-tokens",
        zoo.transformer_classifier((6,), 3, 4, 2, 1, 0, 5, padding=True),
        (6,),
        _indices,
        True,
    ),
    LayerCase("table_embedding", nn.TableEmbedding(_PARTS, 3), tuple(Inputs(_PARTS)), _parts, discrete=True),
    LayerCase(
        "table_embedding-periodic",
        nn.TableEmbedding(_PARTS, 3, frequency_scale=0.5),
        tuple(Inputs(_PARTS)),
        _parts,
        discrete=True,
    ),
    LayerCase("table_embedding-plain", nn.TableEmbedding(_PARTS[4:]), (2,), discrete=True),
    LayerCase("members", nn.Members(3), (4,)),
    LayerCase("members-ones", nn.Members(2, nn.Ones()), (4,)),
    LayerCase("member_dense", nn.MemberDense(2), (3, 4)),
]

# Sources: torchvision's tables for what has 1000 classes (GoogLeNet without its auxiliary classifiers, as there; that
# of Inception v3 is taken off); Keras' summary for MobileNet; the figures of He et al. 2016 for small images, which are
# in millions, are summed exactly in test_zoo.py; for the others the layers, written out.
_LARGE, _CIFAR, _DIGITS = (224, 224, 3), (32, 32, 3), (28, 28, 1)
_CLICKS = Inputs([nn.Input(f"n{i}", (1,)) for i in range(13)] + [nn.Input(f"c{i}", (1,), 100) for i in range(26)])
_LISTS = Inputs([nn.Input("price", (1,)), nn.Input("basket", (50,), 100), nn.Input("days", (28, 2))])


def _perceptron(inputs: int, *units: int) -> int:
    """Count the weights and biases of an MLP."""
    return sum((a + 1) * b for a, b in zip((inputs, *units), units, strict=False))


_ONE_HOT = (26 * 100 + 2 * 13) * 2  # a weight for each category, and two for each number, for each of two classes
NETWORKS = [
    NetworkCase("alexnet", _LARGE, 1000, 61_100_840),
    NetworkCase("cnn", _DIGITS, 10, 320 + 18_496 + (7 * 7 * 64 + 1) * 128 + 1_290),
    NetworkCase("dcn_v2", _CLICKS, 2, 26 * 100 * 16 + 3 * 429 * 430 + _perceptron(26 * 16 + 13, 256, 128, 2)),
    NetworkCase(
        "deepfm", _CLICKS, 2, _ONE_HOT + (2600 + 2 * 13) * 16 + _perceptron(16, 2) + _perceptron(39 * 16, 256, 128, 2)
    ),
    NetworkCase("densenet121", _LARGE, 1000, 7_978_856),
    NetworkCase("densenet169", _LARGE, 1000, 14_149_480),
    NetworkCase("densenet201", _LARGE, 1000, 20_013_928),
    NetworkCase("dlrm", _CLICKS, 2, 2600 * 16 + _perceptron(13, 64, 16) + _perceptron(16 + 27 * 26 // 2, 256, 128, 2)),
    NetworkCase(
        "ft_transformer",
        _CLICKS,
        2,
        (2600 + 2 * 13 + 1) * 64
        + 3 * (4 * 64 + 4 * 64 * 65 + _perceptron(64, 170) + _perceptron(85, 64))
        + 2 * 64
        + _perceptron(64, 2),
    ),
    NetworkCase("googlenet", _LARGE, 1000, 6_624_904),
    NetworkCase("inception_v3", _LARGE, 1000, 27_161_264 - 3_326_696),
    NetworkCase("fast_cnn", _DIGITS, 10, 288_170),
    NetworkCase("lenet5", _DIGITS, 10, 61_706),
    NetworkCase("list_gru", _LISTS, 2, 102 * 16 + 2 * (16 * 3 + 64 * 3 + 4) * 64 + _perceptron(1 + 2 * 64, 128, 2)),
    NetworkCase("list_lstm", _LISTS, 2, 102 * 16 + 2 * (16 + 64 + 1) * 4 * 64 + _perceptron(1 + 2 * 64, 128, 2)),
    NetworkCase("list_transformer", _LISTS, 2, 102 * 64 + 4 * (12 * 64**2 + 13 * 64) + _perceptron(1 + 2 * 64, 128, 2)),
    NetworkCase("lstm_classifier", (50, 32), 10, (32 + 128 + 1) * 4 * 128 + (128 + 128 + 1) * 4 * 128 + (128 + 1) * 10),
    NetworkCase("mlp", _DIGITS, 10, 785 * 128 + 1_290),
    NetworkCase("mobilenet_v1", _LARGE, 1000, 4_231_976),
    NetworkCase("resnet18", _LARGE, 1000, 11_689_512),
    NetworkCase("resnet20", _CIFAR, 10, 269_722),
    NetworkCase("resnet32", _CIFAR, 10, 464_154),
    NetworkCase("resnet34", _LARGE, 1000, 21_797_672),
    NetworkCase("resnet44", _CIFAR, 10, 658_586),
    NetworkCase("resnet50", _LARGE, 1000, 25_557_032),
    NetworkCase("resnet56", _CIFAR, 10, 853_018),
    NetworkCase("resnet101", _LARGE, 1000, 44_549_160),
    NetworkCase("resnet110", _CIFAR, 10, 1_727_962),
    NetworkCase("resnet152", _LARGE, 1000, 60_192_808),
    NetworkCase(
        "transformer_classifier", (64, 128), 10, 129 * 128 + 2 * (12 * 128**2 + 13 * 128) + 2 * 128 + (128 + 1) * 10
    ),
    NetworkCase(
        "tabular",
        Inputs(_PARTS[:2]),
        3,
        (5 + 1 + 1 + 5) * 16 + 4 * 32 + (32 + 1 + 128 + 1) * 128 + 4 * (128 + 1) * 3,
    ),
    NetworkCase("unet", (96, 128, 3), 11, 450_651),
    NetworkCase("vgg11", _LARGE, 1000, 132_863_336),
    NetworkCase("vgg11_bn", _LARGE, 1000, 132_868_840),
    NetworkCase("vgg13", _LARGE, 1000, 133_047_848),
    NetworkCase("vgg13_bn", _LARGE, 1000, 133_053_736),
    NetworkCase("vgg16", _LARGE, 1000, 138_357_544),
    NetworkCase("vgg16_bn", _LARGE, 1000, 138_365_992),
    NetworkCase("vgg19", _LARGE, 1000, 143_667_240),
    NetworkCase("vgg19_bn", _LARGE, 1000, 143_678_248),
    NetworkCase("wide_deep", _CLICKS, 2, _ONE_HOT + 26 * 100 * 16 + _perceptron(26 * 16 + 13, 256, 128, 2)),
]

_CLASS_WEIGHTS = (0.5, 2.0, 1.0, 3.0)
_TAGS = ("O", "B-A", "I-A", "B-B")
_SQUARED_ERROR = nn.OperatorGraph(
    [Argument("z", ()), Argument("y", ())],
    [Argument("loss", ()), Argument("weight", ())],
    [],
    [Step("r", "sub", ("%z", "%y", 1)), Step("loss", "mul", ("%r", "%r")), Step("weight", "ones_like", ("%r", None))],
)
LOSSES = [
    LossCase("softmax_cross_entropy", nn.SoftmaxCrossEntropy(), (4,), _labels),
    LossCase("softmax_cross_entropy-ignore", nn.SoftmaxCrossEntropy(ignore_index=-1), (4,), _labels_or_ignored),
    LossCase("softmax_cross_entropy-weights", nn.SoftmaxCrossEntropy(class_weights=_CLASS_WEIGHTS), (4,), _labels),
    LossCase("softmax_cross_entropy-smoothing", nn.SoftmaxCrossEntropy(label_smoothing=0.1), (4,), _labels),
    LossCase("softmax_cross_entropy-all", nn.SoftmaxCrossEntropy(-1, _CLASS_WEIGHTS, 0.2), (4,), _labels_or_ignored),
    LossCase("function", nn.FunctionLoss.from_function(_log_cosh), (3,), _values(3)),
    LossCase("graph", nn.GraphLoss(_SQUARED_ERROR, (1,)), (1,), _values(1)),
    LossCase("per_pixel", nn.PerPixel(), (2, 3, 4), _masks),
    LossCase("per_pixel-first", nn.PerPixel(nn.Focal(), channels_first=True), (4, 2, 3), _masks),
    LossCase("per_step", nn.PerStep(), (3, 4), _tags),
    LossCase("per_step-focal", nn.PerStep(nn.Focal(0.5, _CLASS_WEIGHTS), tags=_TAGS), (5, 4), _tags),
    LossCase("focal", nn.Focal(), (4,), _labels),
    LossCase("focal-weights", nn.Focal(0.5, _CLASS_WEIGHTS), (4,), _labels),
    LossCase("binary_cross_entropy", nn.BinaryCrossEntropy(), (1,), _binary()),
    LossCase("binary_cross_entropy-multi-label", nn.BinaryCrossEntropy(), (3,), _binary(3)),
    LossCase("mse", nn.MSE(), (1,), _values()),
    LossCase("mse-column", nn.MSE(), (1,), _values(1)),
    LossCase("mse-image", nn.MSE(), (2, 3), _values(2, 3)),
    LossCase("mae", nn.MAE(), (3,), _values(3)),
    LossCase("huber", nn.Huber(), (3,), _values(3)),
    LossCase("huber-delta", nn.Huber(delta=0.3), (1,), _values()),
    LossCase("quantile", nn.Quantile(), (3,), _values()),
    LossCase("quantile-scaled", nn.Quantile(0.9, mean=1.0, std=2.0, offsets=(0.5,)), (1,), _values(1)),
    LossCase("poisson", nn.Poisson(), (1,), _counts()),
    LossCase("tweedie", nn.Tweedie(1.3, scale=(2.0, 0.5)), (2,), _counts(2)),
    LossCase("hinge", nn.Hinge(), (4,), _labels),
    LossCase("hinge-squared", nn.Hinge(margin=0.5, squared=True), (4,), _labels),
    LossCase("binary_hinge", nn.BinaryHinge(), (1,), _binary()),
    LossCase("binary_hinge-squared", nn.BinaryHinge(2.0, squared=True), (3,), _binary(3)),
    LossCase("triplet", nn.Triplet(), (6,), _values()),
    LossCase("triplet-squared", nn.Triplet(0.5, squared=True), (3, 2), _values()),
    LossCase("token_mean", nn.TokenMean(), (4,), _token_counts),
    LossCase("in_batch_contrastive", nn.InBatchContrastive(5.0), (3, 4), _text_ids),
    LossCase("sampled_softmax", nn.SampledSoftmax(), (3,), _values()),
    LossCase("cosine_distance", nn.CosineDistance(), (3,), _values(3)),
    LossCase("cosine_distance-image", nn.CosineDistance(eps=1e-3), (2, 3), _values(2, 3)),
    LossCase("reconstruction", nn.Reconstruction(), (6,), _values(), constant=3),
    LossCase("reconstruction-huber", nn.Reconstruction(nn.Huber(0.5)), (4,), _labels, constant=2),
    LossCase("member_mean", nn.MemberMean(nn.SoftmaxCrossEntropy(class_weights=_CLASS_WEIGHTS)), (3, 4), _labels),
    LossCase("member_mean-values", nn.MemberMean(nn.Huber()), (3, 2), _values(2)),
    LossCase("kl_divergence", nn.KLDivergence(), (4,), _distributions),
    LossCase(
        "joint", nn.Joint((nn.SoftmaxCrossEntropy(), nn.MSE(), nn.Triplet()), ((4,), (2, 2), (6,))), (14,), _mixed
    ),
    LossCase("standardized", nn.Standardized(nn.MSE(), (1000.0,), (50.0,)), (1,), _values()),
    LossCase("standardized-huber", nn.Standardized(nn.Huber(0.5), (1.0, -2.0, 0.0), (3.0, 0.1, 1.0)), (3,), _values(3)),
    LossCase(
        "asinh",
        nn.AsinhScaled(nn.Standardized(nn.MAE(), (0.5, 0.0), (2.0, 1.0)), (1.0, -2.0), (3.0, 0.1)),
        (2,),
        _values(2),
    ),
    LossCase("standardized-members", nn.MemberMean(nn.Standardized(nn.MAE(), (5.0,), (2.0,))), (4, 1), _values()),
    LossCase("joint-weights", nn.Joint((nn.Hinge(), nn.MAE()), ((4,), (2,)), (0.5, 2.0)), (6,), _label_and_values),
    LossCase(
        "multi_task",
        nn.MultiTask(
            (nn.SoftmaxCrossEntropy(), nn.MSE(), nn.Huber()),
            (1.0, 2.0, 0.5),
            names=("plan", "age", "price"),
            widths=(4, 1, 1),
            units=(1.0, 1.0, 3.0),
        ),
        (6,),
        _label_and_values,
    ),
]

OPTIMIZERS = [
    OptimizerCase("sgd", optim.SGD()),
    OptimizerCase("sgd-momentum", optim.SGD(momentum=0.9)),
    OptimizerCase("sgd-nesterov", optim.SGD(momentum=0.9, nesterov=True)),
    OptimizerCase("sgd-decay", optim.SGD(weight_decay=0.01)),
    OptimizerCase("sgd-decoupled", optim.SGD(momentum=0.9, weight_decay=0.01, decoupled=True)),
    OptimizerCase("adadelta", optim.Adadelta(eps=1e-2)),
    OptimizerCase("adagrad", optim.AdaGrad()),
    OptimizerCase("adagrad-decoupled", optim.AdaGrad(weight_decay=1e-4, decoupled=True)),
    OptimizerCase("rmsprop", optim.RMSProp()),
    OptimizerCase("rmsprop-centered", optim.RMSProp(centered=True)),
    OptimizerCase("rmsprop-momentum", optim.RMSProp(momentum=0.9, weight_decay=0.01, decoupled=True)),
    OptimizerCase("adam", optim.Adam()),
    OptimizerCase("adam-decay-all", optim.Adam(weight_decay=0.01, exclude_vectors=False)),
    OptimizerCase("adamw", optim.AdamW()),
    OptimizerCase("adamw-exclude", optim.AdamW(exclude=("*/W",))),
    OptimizerCase("adamw-rates", optim.AdamW(rates={"*W": 1.0, "*": 0.5})),
    OptimizerCase("nadam", optim.Nadam()),
    OptimizerCase("nadam-decoupled", optim.Nadam(weight_decay=0.01, decoupled=True)),
    OptimizerCase("lars", optim.LARS()),
    OptimizerCase("lars-no-decay", optim.LARS(weight_decay=0.0)),
    OptimizerCase("lamb", optim.LAMB()),
    OptimizerCase("lamb-no-decay", optim.LAMB(weight_decay=0.0)),
    OptimizerCase("muon", optim.Muon()),
    OptimizerCase("muon-3_iterations", optim.Muon(iterations=3)),
]

OUTER = [
    OuterCase("average", optim.Average(), averages=True),
    OuterCase("slowmo", optim.SlowMo()),
    OuterCase("slowmo-plain", optim.SlowMo(beta=0.0, alpha=1.0), averages=True),
    OuterCase("bmuf", optim.BMUF()),
    OuterCase("bmuf-momentum", optim.BMUF(momentum=0.3, zeta=0.8)),
    OuterCase("bmuf-plain", optim.BMUF(momentum=0.0), averages=True),
    OuterCase("diloco", optim.DiLoCo()),
    OuterCase("diloco-plain", optim.DiLoCo(lr=1.0, momentum=0.0), averages=True),
]

SCHEDULES = [
    ScheduleCase("constant", optim.ConstantRate()),
    ScheduleCase("step", optim.StepDecay(every=2, gamma=0.5)),
    ScheduleCase("multi_step", optim.MultiStep(milestones=(1, 3))),
    ScheduleCase("cosine", optim.Cosine()),
    ScheduleCase("cosine-floor", optim.Cosine(min_factor=0.1)),
    ScheduleCase("polynomial", optim.Polynomial()),
    ScheduleCase("polynomial-square", optim.Polynomial(power=2.0, end_factor=0.1)),
    ScheduleCase("one_cycle", optim.OneCycle()),
    ScheduleCase("on_plateau", optim.OnPlateau(patience=2)),
    ScheduleCase("on_plateau-max", optim.OnPlateau(patience=1, mode="max", min_delta=0.1)),
    ScheduleCase("warm_up", optim.WarmUp(steps=5)),
    ScheduleCase("warm_up-none", optim.WarmUp()),
    ScheduleCase("warm_up-cosine", optim.WarmUp(epochs=1, then=optim.Cosine())),
]

STRATEGIES = [
    StrategyCase("auto", Auto()),
    StrategyCase("tree_aggregate", TreeAggregate()),
    StrategyCase("tree_aggregate-depth1", TreeAggregate(depth=1)),
    StrategyCase("tree_aggregate-depth2", TreeAggregate(depth=2)),
    StrategyCase("allreduce", AllReduce()),
    StrategyCase("allreduce-ring", AllReduce("ring", bucket_mb=0)),
    StrategyCase("allreduce-buckets", AllReduce(bucket_mb=1e-4)),
    StrategyCase("allreduce-sharded", AllReduce(shard_optimizer=True)),
    StrategyCase("model_averaging", ModelAveraging(period=1, optimizer_state="average")),
    StrategyCase("model_averaging-diloco", ModelAveraging(1, DiLoCo(1.0, 0.0), optimizer_state="average")),
    StrategyCase("model_averaging-driver", ModelAveraging(1, optimizer_state="average", through="driver")),
    StrategyCase("model_averaging-together", ModelAveraging(7, start_step=10**6)),
    StrategyCase("model_parallel", ModelParallel()),
    StrategyCase("model_parallel-grid", ModelParallel(2, 2)),
    StrategyCase("model_parallel-buckets", ModelParallel(1, 2, bucket_mb=1e-4)),
    StrategyCase("parameter_server-bsp", ParameterServer("bsp")),
    StrategyCase("parameter_server-products", ParameterServer("bsp", factors=False)),
    StrategyCase("parameter_server-bsp-1", ParameterServer("bsp", servers=1)),
    StrategyCase("distbelief-bsp", DistBelief(consistency="bsp")),
    StrategyCase("parameter_server-ssp-0", ParameterServer("ssp", staleness=0)),
    StrategyCase("parameter_server-group", ParameterServer("bsp", group=2)),
    StrategyCase("parameter_server-dedicated", ParameterServer("bsp", servers=1, dedicated=True)),
]

# Modes whose workers have weights of their own: no plain loop gives their bits.
RELAXED = [
    StrategyCase("model_averaging-4", ModelAveraging(4)),
    StrategyCase("model_averaging-quantized", ModelAveraging(4, optimizer_state="average", bits=4)),
    StrategyCase("model_parallel-asynchronous", ModelParallel(2, asynchronous=True)),
    StrategyCase("gossip", Gossip()),
    StrategyCase("gossip-bfloat16", Gossip(bits=16)),
    StrategyCase("multi_site", MultiSite()),
    StrategyCase("gossip-combine", Gossip(gossip.Ring(), order="combine_then_adapt")),
    StrategyCase("gossip-push_sum", Gossip(gossip.RandomOut(), push_sum=True)),
    StrategyCase("gossip-compressed", Gossip(gossip.Ring(), compressor=compress.TopK(0.2), rate=0.4)),
    StrategyCase("parameter_server-window", ParameterServer("bsp", update_on="workers", window=4)),
]

# Modes whose workers do not wait for one another: two runs differ.
FREE = [
    StrategyCase("gossip-asynchronous", Gossip(asynchronous=True)),
    StrategyCase("hogwild", Hogwild()),
    StrategyCase("distbelief-async", DistBelief(pipeline=1)),
    StrategyCase("parameter_server-ssp", ParameterServer("ssp", staleness=1)),
    StrategyCase("parameter_server-async", ParameterServer("async")),
    StrategyCase("parameter_server-group-async", ParameterServer("async", group=2)),
    StrategyCase("parameter_server-dedicated-async", ParameterServer("async", servers=1, dedicated=True)),
    StrategyCase("parameter_server-downpour", ParameterServer("async", update_on="workers", window=3)),
    StrategyCase("parameter_server-top_k", ParameterServer("async", servers=1, compressor=compress.TopK(0.3))),
]

# Strategies that take one step per epoch and use no optimizer.
FULL_BATCH = [StrategyCase("lbfgs", LBFGS()), StrategyCase("lbfgs-driver", LBFGS(through="driver"))]

# Allreduce algorithms by name.
COLLECTIVES = ["star", "tree", "recursive_doubling", "ring", "segmented_ring", "chain", "rabenseifner", "shared"]

COMPRESSORS = [
    CompressorCase("none", compress.Uncompressed()),
    CompressorCase("fp16", compress.Float16()),
    CompressorCase("fp16-feedback", compress.Float16(feedback=True)),
    CompressorCase("bf16", compress.BFloat16()),
    CompressorCase("bf16-feedback", compress.BFloat16(feedback=True)),
    CompressorCase("int8", compress.Int8()),
    CompressorCase("int8-no-feedback", compress.Int8(block=64, feedback=False)),
    CompressorCase("qsgd", compress.QSGD(), unbiased=True),
    CompressorCase("qsgd-l2", compress.QSGD(levels=127, block=100, norm="l2"), unbiased=True),
    CompressorCase("qsgd-1", compress.QSGD(levels=1), unbiased=True),
    CompressorCase("terngrad", compress.TernGrad()),
    CompressorCase("terngrad-no-clip", compress.TernGrad(clip=0, block=64), unbiased=True),
    CompressorCase("one_bit", compress.OneBit()),
    CompressorCase("one_bit-mean_abs", compress.OneBit("mean_abs", block=64)),
    CompressorCase("power_sgd", compress.PowerSGD()),
    CompressorCase("power_sgd-4", compress.PowerSGD(4)),
    CompressorCase("top_k", compress.TopK(0.1)),
    CompressorCase("top_k-no-feedback", compress.TopK(0.5, feedback=False)),
    CompressorCase("random_k", compress.RandomK(0.1)),
    CompressorCase("random_k-no-feedback", compress.RandomK(0.5, feedback=False), unbiased=True),
    CompressorCase("dgc", compress.DGC(0.05, warm_up=3)),
    CompressorCase("dgc-no-momentum", compress.DGC(0.05, momentum=0.0)),
    CompressorCase("threshold", compress.Threshold(0.5, ratio=0.1)),
    CompressorCase("threshold-fixed", compress.Threshold(0.5, ratio=0)),
]

TOPOLOGIES = [
    TopologyCase("ring", gossip.Ring()),
    TopologyCase("ring-left", gossip.Ring("left")),
    TopologyCase("ring-right", gossip.Ring("right")),
    TopologyCase("torus", gossip.Torus()),
    TopologyCase("star", gossip.Star()),
    TopologyCase("full", gossip.Full()),
    TopologyCase("exponential", gossip.Exponential()),
    TopologyCase("one_peer_exponential", gossip.OnePeerExponential()),
    TopologyCase("random_pairs", gossip.RandomPairs(seed=3)),
    TopologyCase("random_out", gossip.RandomOut(), balanced=False),
    TopologyCase("random_out-2", gossip.RandomOut(2, seed=1), balanced=False),
    TopologyCase("hierarchical", gossip.Hierarchical()),
    TopologyCase("hierarchical-inner", gossip.Hierarchical(group=3, inner=2)),
]

_SOFTMAX, _LOGIT, _MSE = nn.SoftmaxCrossEntropy(), nn.BinaryCrossEntropy(), nn.MSE()
METRICS = [
    MetricCase("accuracy", metrics.Accuracy(), _SOFTMAX, (4,), _labels),
    MetricCase("accuracy-ignore", metrics.Accuracy(), nn.SoftmaxCrossEntropy(-1), (4,), _labels_or_ignored),
    MetricCase("accuracy-logit", metrics.Accuracy(), _LOGIT, (1,), _binary()),
    MetricCase("accuracy-multi-label", metrics.Accuracy(), _LOGIT, (3,), _binary(3)),
    MetricCase("log_loss", metrics.LogLoss(), _SOFTMAX, (4,), _labels),
    MetricCase("log_loss-logit", metrics.LogLoss(), _LOGIT, (1,), _binary()),
    MetricCase("top_k", metrics.TopKAccuracy(2), _SOFTMAX, (4,), _labels),
    MetricCase("top_1-logit", metrics.TopKAccuracy(1), _LOGIT, (1,), _binary(1)),
    MetricCase("precision", metrics.Precision(), _SOFTMAX, (4,), _labels),
    MetricCase("precision-micro", metrics.Precision("micro"), _SOFTMAX, (4,), _labels),
    MetricCase("precision-binary", metrics.Precision("binary"), _LOGIT, (1,), _binary()),
    MetricCase("recall", metrics.Recall(), _SOFTMAX, (4,), _labels),
    MetricCase("recall-micro-ignore", metrics.Recall("micro"), nn.SoftmaxCrossEntropy(-1), (4,), _labels_or_ignored),
    MetricCase("recall-binary", metrics.Recall("binary"), _LOGIT, (1,), _binary()),
    MetricCase("mean_iou", metrics.MeanIoU(), _SOFTMAX, (4,), _labels),
    MetricCase("entity_f1", metrics.EntityF1(), nn.PerStep(tags=_TAGS), (3, 4), _tags),
    MetricCase("accuracy-steps", metrics.Accuracy(), nn.PerStep(), (3, 4), _tags),
    MetricCase("mean_iou-masks", metrics.MeanIoU(), nn.PerPixel(), (2, 3, 4), _masks),
    MetricCase("f1", metrics.F1(), _SOFTMAX, (4,), _labels),
    MetricCase("f1-micro", metrics.F1("micro"), _SOFTMAX, (4,), _labels),
    MetricCase("f1-binary", metrics.F1("binary"), _SOFTMAX, (2,), _binary()),
    MetricCase("confusion_matrix", metrics.ConfusionMatrix(), _SOFTMAX, (4,), _labels),
    MetricCase("confusion_matrix-logit", metrics.ConfusionMatrix(), _LOGIT, (1,), _binary()),
    MetricCase("auc", metrics.AUC(), _SOFTMAX, (2,), _binary()),
    MetricCase("auc-logit", metrics.AUC(bins=64), _LOGIT, (1,), _binary()),
    MetricCase("recall_at_k", metrics.RecallAtK(2), _SOFTMAX, (4,), _labels),
    MetricCase("perplexity", metrics.Perplexity(), nn.TokenMean(), (4,), _token_counts),
    MetricCase("match_accuracy", metrics.MatchAccuracy(), nn.InBatchContrastive(), (3, 4), _text_ids),
    MetricCase("rmse", metrics.RootMeanSquaredError(), _MSE, (2,), _values(2)),
    MetricCase("pinball", metrics.Pinball(), nn.Quantile(0.9), (1,), _values()),
    MetricCase("coverage", metrics.Coverage(), nn.Quantile(0.9), (1,), _counts()),
    MetricCase("deviance", metrics.Deviance(), _MSE, (1,), _counts()),
    MetricCase("mse", metrics.MeanSquaredError(), _MSE, (1,), _values()),
    MetricCase("mse-image", metrics.MeanSquaredError(), nn.Huber(), (2, 3), _values(2, 3)),
    MetricCase("mse-logit", metrics.MeanSquaredError(), _LOGIT, (1,), _binary()),
    MetricCase("mae", metrics.MeanAbsoluteError(), _MSE, (3,), _values(3)),
    MetricCase("r2", metrics.R2(), _MSE, (1,), _values()),
    MetricCase("r2-vector", metrics.R2(), nn.MAE(), (3,), _values(3)),
]


def golden_layers() -> dict[str, dict[str, list[int]]]:
    """Return the parameter names and shapes of each layer case, as stored in golden/layers.json."""
    layouts = {case.id: nn.Layout(case.layer.declare_params(case.in_shape)) for case in LAYERS}
    return {name: {key: list(shape) for key, shape in layout.shapes().items()} for name, layout in layouts.items()}


def _write_golden() -> None:
    rows = (f'  "{name}": {json.dumps(shapes)}' for name, shapes in golden_layers().items())
    (GOLDEN / "layers.json").write_text("{\n" + ",\n".join(rows) + "\n}\n", encoding="utf-8")


if __name__ == "__main__":
    _write_golden()

"""The layers' forward passes on a device, against NumPy's outputs, gradients and buffers."""

import importlib
import inspect
import pkgutil
import queue
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import sparkdl.nn  # noqa: E402
from sparkdl import nn  # noqa: E402
from sparkdl._base.inputs import Inputs  # noqa: E402
from sparkdl.device.lowering import find_lowering, lowers, run_layer  # noqa: E402
from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import HostRows, Pass, to_numpy, upload  # noqa: E402
from sparkdl.nn import zoo  # noqa: E402
from sparkdl.nn.layer import CommunicationHooks  # noqa: E402
from sparkdl.nn.transforms.transfer import freeze  # noqa: E402
from tests.catalogue import LAYERS, LayerCase  # noqa: E402
from tests.support.devices import (  # noqa: E402
    DEVICE,
    assert_matches_numpy,
    create_context,
    relative_error,
    run_on_device,
)

pytestmark = pytest.mark.long

ROWS = 5


def padded(mark, share=0.4):
    """Return a generator of sequences with gaps. The first row is all padding, and the last has none."""

    def generate(rng, shape):
        is_gap = rng.random((*shape[:-1], 1)) < np.linspace(1, 0, shape[0])[:, None, None] ** (1 / share - 1)
        return np.where(is_gap, mark, rng.standard_normal(shape))

    return generate


def tokens(rng, shape):
    return rng.integers(1, 5, shape) * (np.arange(shape[1]) < rng.integers(0, shape[1], (shape[0], 1)))


def chain(*layers):
    return nn.Sequential(list(layers))


_NORMALIZED = chain(nn.Dense(4, bias=False), nn.BatchNorm(), nn.Tanh())
EDGES = [
    LayerCase("lstm-segments", nn.LSTM(3, 2, True, True, -999.0, 4, True), (9, 2), padded(-999.0)),
    LayerCase("gru-masked-recomputed", nn.GRU(3, 2, True, mask_value=0.0, recompute=True), (7, 2), padded(0.0)),
    LayerCase("rnn-truncated", nn.SimpleRNN(3, 2, return_sequences=True, truncate=5, memory_mb=1.0), (11, 2)),
    LayerCase("cross_attention-no-keys", nn.CrossAttention(2, 4, 0.1), (5, 4), padded(0.1, 0.6)),
    LayerCase(
        "mask-between-layers",
        chain(nn.MultiHeadAttention(2, True, -999.0), nn.GlobalAvgPool(-999.0)),
        (5, 4),
        padded(-999.0),
    ),
    LayerCase(
        "trimmed", replace(zoo.lstm_classifier((40,), 3, 4, 1, False, 0, 5, 4, True), trim="both"), (40,), tokens, True
    ),
    LayerCase("clip-at-limits", nn.Clip(-1, 1), (9,), lambda rng, shape: rng.integers(-2, 3, shape)),
    LayerCase("reduce-ties", nn.Reduce("max", 0), (4, 3), lambda rng, shape: rng.integers(0, 2, shape)),
    LayerCase("max_pool-ties", nn.MaxPool2D(3, 2, "same"), (6, 8, 2), lambda rng, shape: rng.integers(0, 2, shape)),
    LayerCase("max_pool-dilated-padding", nn.MaxPool2D(2, 2, 2, True, 3), (7, 8, 2)),
    LayerCase("max_pool-ceil-large", nn.MaxPool2D(4, 3, ceil_mode=True), (3, 8, 2)),
    LayerCase("conv2d_transpose-only-bias", nn.Conv2DTranspose(2, 1, 3, ((2, 0), (0, 0)), (2, 0)), (1, 2, 2)),
    LayerCase("conv2d-one-channel", nn.Conv2D(8, 3, stride=2), (6, 6, 1)),
    LayerCase("batch_norm-volume", nn.BatchNorm(), (2, 3, 2, 4)),
    LayerCase("checkpointed-nested", nn.Checkpointed(chain(nn.Checkpointed(_NORMALIZED), nn.Dense(2))), (3,)),
    LayerCase("group_norm-vector", nn.GroupNorm(2), (6,)),
    *(
        LayerCase(name, nn.Elementwise(name), (4,))
        for name in ("bfloat16", "float16", "ceil", "round", "sign", "trunc")
    ),
]


def build_case(case, rows=ROWS, has_input_gradient=True):
    """Return a model around a layer, random parameters and a batch. Zeros added to x receive the input gradient."""
    rng = np.random.default_rng(7)
    x = case.make_x(rng, (rows, *case.in_shape)).astype(np.float64)
    probe = [nn.Residual(nn.Parameter(case.in_shape))] if has_input_gradient and not case.discrete else []
    model = nn.Model(chain(*probe, case.layer, nn.Flatten()), nn.MSE(), case.in_shape)
    params = model.init(rng).astype(np.float64) + 0.1 * rng.standard_normal(model.layout.size)
    params[model.layout.num_trainable :] = 0.5 + rng.random(model.layout.size - model.layout.num_trainable)
    params[: x[0].size * len(probe)] = 0
    return model, params, x, rng.standard_normal(model.predict_raw(params, x).shape)


def draws_noise(model, params, x):
    ctx = create_context()
    model.net.forward(model.layout.view_by_layer(params), x, ctx)
    return ctx.rng.random() != create_context().rng.random()


def compute_in_numpy(model, params, x, y, ctx):
    grad = np.zeros(model.layout.size)
    return grad, model.accumulate_gradients(params, grad, x.copy(), y, None, ctx, first=True)[1]


def assert_same_gradient(model, params, x, y, train=True, **options):
    """Compare one eager pass in float64 with NumPy's, and return its `Pass`."""
    expected, outputs = compute_in_numpy(model, params, x, y, create_context(train))
    grad, _, z, c = run_on_device(model, params, x, y, ctx=create_context(train), **options)
    assert relative_error(to_numpy(z), outputs) < 1e-9
    assert relative_error(to_numpy(grad), expected) < 1e-9
    return c


def by_id(cases):
    return pytest.mark.parametrize("case", cases, ids=lambda case: case.id)


CASES = [*LAYERS, *EDGES]
SAMPLE = {"conv2d-reflect", "graph-shared", "checkpointed-nested", "transformer_block-masked-post", "cnn", "embedding"}


def check_contract(case):
    model, params, x, y = build_case(case)
    train = not draws_noise(model, params, x)
    assert_matches_numpy(model, params, x, y, create_ctx=lambda: create_context(train))


@by_id(CASES)
def test_a_layer_matches_numpy(case):
    model, params, x, y = build_case(case)
    assert not assert_same_gradient(model, params, x, y, not draws_noise(model, params, x)).on_host


@by_id([case for case in CASES if case.id in SAMPLE])
def test_some_layers_run_in_graphs_and_in_each_precision(case):
    check_contract(case)


@by_id([case for case in CASES if case.id not in SAMPLE])
def test_the_other_layers_run_in_graphs_and_in_each_precision(case):
    check_contract(case)


@by_id([case for case in CASES if not case.discrete and not case.layer.is_imported])
def test_a_layer_accepts_a_rank_without_rows(case):
    model, params, x, y = build_case(case)
    grad, _, z, _ = run_on_device(model, params, x[:0], y[:0])
    assert z.shape == y[:0].shape
    assert not grad.any()


def build_network_case(name, shape, **options):
    return build_case(LayerCase(name, getattr(zoo, name)(shape, 3, **options), shape), 3, False)


@pytest.mark.parametrize("name", ["resnet20", "fast_cnn", "unet"])
def test_a_small_image_network_matches_numpy(name):
    assert not assert_same_gradient(*build_network_case(name, (16, 16, 3))).on_host


@pytest.mark.parametrize("name", ["resnet18", "mobilenet_v1", "densenet121", "googlenet"])
def test_a_large_image_network_matches_numpy(name):
    model, _, x, y = build_network_case(name, (64, 64, 3))
    params = model.init(np.random.default_rng(0)).astype(np.float64)
    assert not assert_same_gradient(model, params, x, y, not draws_noise(model, params, x)).on_host


def test_convolutional_networks_keep_bfloat16_and_channels_last():
    net = chain(nn.Conv2D(8, 3, 2), nn.BatchNorm(), nn.ReLU(), nn.MaxPool2D(3, 2, "same"), nn.Residual(nn.Conv2D(8, 3)))
    model, params, x, _ = build_case(LayerCase("", net, (16, 16, 3)), has_input_gradient=False)
    network = DeviceNetwork(model, DEVICE, is_bfloat16=True)
    p, _ = network.bind(upload(params.astype(np.float32), DEVICE))
    with torch.autocast(DEVICE.type, torch.bfloat16):
        y = run_layer(net, p["sequential_0"], upload(x, DEVICE), network.start_pass(create_context()))
    assert y.dtype == torch.bfloat16
    assert y.is_contiguous()


def test_every_layer_class_has_a_lowering():
    for package in (sparkdl.nn, importlib.import_module("sparkdl.apps.anomalies")):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if module.name.startswith(("sparkdl.nn.layers", "sparkdl.nn.containers")) or module.name.endswith(
                "network"
            ):
                importlib.import_module(module.name)
    kinds = [nn.Layer]
    for kind in kinds:
        kinds += kind.__subclasses__()
    # NumPy builds these for its own kernels, or for strategies that exchange activations on the host.
    for_host = ("sparkdl.nn.containers.fusion", "sparkdl.nn.transforms.prepare", "sparkdl.strategies.", "sparkdl.api.")
    own = [
        kind for kind in kinds if kind.__module__.startswith("sparkdl.") and not kind.__module__.startswith(for_host)
    ]
    concrete = [kind for kind in own if not inspect.isabstract(kind) and not kind.__name__.startswith("_")]
    assert len(concrete) > 90
    assert not [kind for kind in concrete if find_lowering(kind) is None]


# Noise


def run_alone(layer, x, train=True):
    return to_numpy(run_layer(layer, {}, upload(x, DEVICE), Pass(DEVICE, torch.float64, create_context(train))))


def test_dropout_zeroes_its_share_and_keeps_the_mean():
    x = np.ones((200, 500))
    y = run_alone(nn.Dropout(0.25), x)
    np.testing.assert_allclose(np.unique(y), [0, 4 / 3], rtol=1e-6)
    assert abs((y == 0).mean() - 0.25) < 0.01
    assert (y != run_alone(nn.Dropout(0.25), x)).any()
    assert not run_alone(nn.Dropout(1), x).any()
    assert (run_alone(nn.Dropout(0.25), x, train=False) == x).all()


@pytest.mark.parametrize(
    "layer", [nn.GRU(4, 2, dropout=0.5), nn.TransformerBlock(2, dropout=0.5)], ids=["gru", "block"]
)
def test_inner_dropout_applies_in_training(layer):
    batch = build_case(LayerCase("", layer, (3, 4)))
    noisy, plain = (to_numpy(run_on_device(*batch, has_noise=has_noise)[2]) for has_noise in (True, False))
    assert relative_error(noisy, plain) > 0.01
    assert relative_error(plain, batch[0].predict_raw(*batch[1:3])) < 1e-9


def test_a_checkpoint_recomputes_its_block_with_the_same_noise():
    block = chain(nn.Dense(30), nn.Dropout(0.5), Noise(), nn.Tanh(), nn.Dense(2))
    gradients, sizes = [], []
    for layer in (block, nn.Checkpointed(block)):
        torch.manual_seed(0)
        sizes.append([])
        with torch.autograd.graph.saved_tensors_hooks(lambda x: sizes[-1].append(x.numel()) or x, lambda x: x):
            gradients.append(to_numpy(run_on_device(*build_case(LayerCase("", layer, (3,))))[0]))
    assert relative_error(*gradients) < 1e-12
    assert max(sizes[1]) < ROWS * 30 <= max(sizes[0])


def test_a_checkpoint_with_dropout_is_not_captured():
    batch = build_case(LayerCase("", nn.Checkpointed(nn.Dropout(0.5)), (3,)))
    assert not run_on_device(*batch)[3].is_capturable


# Batch normalization


@pytest.mark.parametrize("train", [True, False])
@pytest.mark.parametrize("shape", [(3,), (1, 1, 3), (2, 3)])
def test_batch_norm_of_one_row(shape, train):
    assert_same_gradient(*build_case(LayerCase("", nn.BatchNorm(), shape), rows=1), train)


def test_frozen_statistics_apply_in_training():
    model, params, x, y = build_case(LayerCase("", _NORMALIZED, (3,)))
    assert_matches_numpy(*freeze(model, params, ["*/mean", "*/var"]), x, y)


@pytest.mark.parametrize("layer", [nn.BatchNorm(), nn.Checkpointed(nn.BatchNorm(affine=False))], ids=["plain", "again"])
def test_synchronized_statistics_cover_all_ranks(layer):
    net = chain(nn.Conv2D(3, 2), layer, nn.Tanh(), nn.GlobalAvgPool(), nn.BatchNorm())
    model, params, x, y = build_case(LayerCase("", net, (3, 3, 2)))
    shards = [slice(0, 4), slice(4, 4), slice(4, 5)]
    links = [[queue.SimpleQueue() for _ in shards] for _ in shards]

    def run_rank(rank):
        def allreduce(values):
            for link in links[rank]:
                link.put(values.copy())
            values[:] = sum(sender[rank].get(timeout=60) for sender in links)

        ctx = create_context(exchange=CommunicationHooks(allreduce=allreduce))
        grad, _, _, c = run_on_device(model, params, x[shards[rank]], y[shards[rank]], ctx=ctx)
        assert not c.is_capturable
        return to_numpy(grad)

    with ThreadPoolExecutor(len(shards)) as pool:
        total = sum(pool.map(run_rank, range(len(shards))))
    assert relative_error(total, compute_in_numpy(model, params, x, y, create_context())[0]) < 1e-9


# Rows on the host


@dataclass(frozen=True)
class Remainder(nn.Layer):
    """Reads integers that float32 cannot hold, in the host's part of a pass."""

    def forward(self, p, x, ctx):
        return nn.stop_gradient(x) % 7


lowers(Remainder, takes_rows=True)(lambda layer, p, x, c: c.tensor(c.stage(lambda rows: (rows % 7,), x)[0]))

_INPUTS = [nn.Input("a", (2,)), nn.Input("b", (2,))]
_READER = chain(Remainder(), nn.Dense(2), nn.Tanh(), nn.Dense(2))
_SELECTED = chain(nn.Reshape((2, 2)), nn.Permute((1, 0)), chain(nn.Flatten(), nn.Slice(0, 1)), nn.Take(0, (2, 0)))


@pytest.mark.parametrize(
    "net",
    [
        chain(_SELECTED, _READER),
        chain(nn.Concat([nn.Slice(0, 3), nn.Slice(0, 0, 1)]), nn.Checkpointed(_READER)),
        nn.Residual(_READER, nn.Concat([_READER])),
        nn.Graph([nn.Node("y", ("b", "a"), _READER)], "y", _INPUTS),
    ],
    ids=["sequential", "concat", "residual", "graph"],
)
def test_containers_leave_selected_columns_on_the_host(net):
    model = nn.Model(net, nn.MSE(), Inputs(_INPUTS))
    rng = np.random.default_rng(0)
    x = rng.integers(2**40, 2**41, (ROWS, 4)).astype(np.float64)
    assert_matches_numpy(model, model.init(rng).astype(np.float64), x, rng.standard_normal((ROWS, 2)))


def test_an_invalid_index_fails_its_check():
    model, params, x, y = build_case(LayerCase("", nn.Embedding(5, 2), (4,), tokens, True))
    x[0, 0] = 5
    assert [bool(holds) for holds, _ in run_on_device(model, params, x, y)[3].checks] == [False]


def test_an_embedding_refuses_rounded_indices():
    c = Pass(DEVICE, torch.float32, create_context())
    with pytest.raises(ValueError, match=r"size=16777217.*16777216"):
        run_layer(nn.Embedding(2**24 + 1, 1), {}, HostRows.from_batch(np.zeros((1, 1), np.float32)), c)


# Users' layers


@dataclass(frozen=True)
class Noise(nn.Layer):
    def forward(self, p, x, ctx):
        return x * ctx.rng.random(x.shape) if ctx.train else x


@dataclass(frozen=True)
class Gate(nn.Layer):
    """Has automatic gradients, and a built-in sublayer with buffers."""

    def declare_params(self, in_shape):
        norm = {f"norm/{name}": spec for name, spec in nn.BatchNorm().declare_params(in_shape).items()}
        return {"W": nn.ParamSpec(in_shape * 2, nn.GlorotUniform()), "b": nn.ParamSpec(in_shape, nn.Zeros())} | norm

    def forward(self, p, x, ctx):
        return nn.apply_layer(nn.BatchNorm(), p["norm"], x, ctx) * np.tanh(x @ p["W"] + p["b"])


@dataclass(frozen=True)
class Centered(nn.Layer):
    """Has its own gradients and a buffer."""

    def declare_params(self, in_shape):
        return {"scale": nn.ParamSpec(in_shape, nn.Ones()), "center": nn.ParamSpec(in_shape, nn.Zeros(), False)}

    def forward(self, p, x, ctx):
        return (x - p["center"]) * p["scale"], x

    def backward(self, p, x, dy, g, ctx):
        g["scale"] += ((x - p["center"]) * dy).sum(axis=0)
        g["center"] += x.sum(axis=0)
        return dy * p["scale"]


@dataclass(frozen=True)
class DoubledDense(nn.Dense):
    def forward(self, p, x, ctx):
        y, cache = super().forward(p, x, ctx)
        return 2 * y, cache

    def backward(self, p, cache, dy, g, ctx):
        return super().backward(p, cache, 2 * dy, g, ctx)


@dataclass(frozen=True)
class NamedDense(nn.Dense):
    label: str = ""


_SHARED = nn.Graph([nn.Node("a", "input", Centered()), nn.Node("b", "a", shares="a")], "b")


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    "layer", [Gate(), Centered(), DoubledDense(3), Noise(), _SHARED], ids=lambda x: type(x).__name__
)
def test_a_users_layer_runs_on_the_host(layer, is_first):
    batch = build_case(LayerCase("", chain(layer, nn.Dense(2)), (3,)), has_input_gradient=not is_first)
    c = assert_same_gradient(*batch)
    assert set(c.on_host) == {"Centered" if layer is _SHARED else type(layer).__name__}
    assert not c.is_capturable
    grad, _, z, _ = run_on_device(batch[0], batch[1].astype(np.float32), *batch[2:], is_bfloat16=True)
    expected = compute_in_numpy(*batch, create_context())
    assert relative_error(to_numpy(z), expected[1]) < 0.1
    assert relative_error(to_numpy(grad), expected[0]) < 0.1


@pytest.mark.parametrize(
    ("layer", "pattern"),
    [(Gate(), "*/W"), (Gate(), "*/norm/*"), (Centered(), "*/scale"), (DoubledDense(2), "*/b")],
)
def test_a_users_layer_follows_frozen_parameters(layer, pattern):
    model, params, x, y = build_case(LayerCase("", layer, (3,)))
    assert_same_gradient(*freeze(model, params, [pattern]), x, y)


def test_a_subclass_that_keeps_the_arithmetic_runs_on_the_device():
    assert not assert_same_gradient(*build_case(LayerCase("", NamedDense(2), (3,)))).on_host

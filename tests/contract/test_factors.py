"""Sending dense-layer gradients as factors gives the same result with less traffic."""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
import pytest
from test_averaging_contract import train

from sparkdl import Callback, nn
from sparkdl.nn.layout import Layout
from sparkdl.optim import LAMB, SGD, Adam, Clip
from sparkdl.strategies import AllReduce, ParameterServer
from sparkdl.strategies.research.parameter_server.factors import (
    GradientFactorCollector,
    LowRankGradientCodec,
    align_bounds_to_rows,
)
from tests.catalogue import LAYERS
from tests.contract.rotation import in_rotation
from tests.support.case_groups import within
from tests.support.reference import blobs, mlp

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

# Matrices of 24 x 40 and 40 x 3: with 2 or 3 rows a worker the first goes as factors, the second does not.
WIDE = mlp(40)


class Norms(Callback):
    def __init__(self) -> None:
        self.seen: list[float] = []

    def step_end(self, run: Any, logs: Any) -> None:
        self.seen.append(logs["grad_norm"])


def trained(strategy: Any, workers: int = 3, net: nn.Layer = WIDE, **settings: Any) -> Any:
    settings["training"] = {"batch_size": 6} | settings.get("training", {})
    return train(blobs(60, 24), strategy, workers, net=net, **settings)


@in_rotation(
    rounds=2,
    optimizer=[SGD(0.1, 0.9), Adam(0.01), LAMB(0.01)],
    servers=[1, 2, 3],
    clip=[pytest.param(Clip(), id="free"), pytest.param(Clip(norm=0.2), id="clipped")],
)
def test_factored_and_dense_pushes_give_the_same_weights(servers: int, optimizer: Any, clip: Clip) -> None:
    given: dict[str, Any] = {"optimizer": optimizer, "training": {"clip": clip}}
    norms = [Norms(), Norms()]
    strategies = [ParameterServer("bsp", servers=servers, factors=factors) for factors in (True, False)]
    short, full = (trained(s, callbacks=[n], **given) for s, n in zip(strategies, norms, strict=True))
    np.testing.assert_allclose(short.params, full.params, rtol=0, atol=1e-12)
    np.testing.assert_allclose(norms[0].seen, norms[1].seen, rtol=1e-10)
    assert max(norms[0].seen) > 0.2
    assert short.history["sent_mb"][-1] < full.history["sent_mb"][-1]


def test_factors_reduce_the_traffic_of_a_square_layer() -> None:
    """With 8 rows, Dense 512 -> 512 sends 8 (512 + 512) values instead of 512^2. 512 -> 3 is not factored."""
    net = nn.Sequential((nn.Dense(512, bias=False), nn.Dense(3, bias=False)))
    training = {"batch_size": 8, "epochs": 1, "dtype": "float32"}
    short, full = (
        train(blobs(32, 512), ParameterServer("bsp", servers=1, factors=f), 1, net=net, training=training)
        for f in (True, False)
    )
    steps, word, request, tail, table = 4, 4, 7 * 8, 3, 2 * 8
    both = 2 * request + (512 * 3 + tail) * word  # a pull and a push
    assert full.history["sent_mb"][0] * 1e6 == pytest.approx(steps * (both + 512**2 * word))
    assert short.history["sent_mb"][0] * 1e6 == pytest.approx(steps * (both + 8 * (512 + 512) * word + table))
    np.testing.assert_allclose(short.params, full.params, rtol=0, atol=1e-6)


def test_a_matrix_on_several_servers_is_cut_at_its_rows() -> None:
    layout = nn.Model(WIDE, nn.SoftmaxCrossEntropy(), (24,)).layout
    n = layout.num_trainable
    for servers in (2, 3, 5):
        bounds = align_bounds_to_rows([n * r // servers for r in range(servers + 1)], layout)
        assert (bounds[0], bounds[-1]) == (0, n)
        for at in bounds:
            inside = [s for s in layout.trainable_segments if s.start < at < s.stop]
            assert all(len(s.shape) == 1 or (at - s.start) % s.shape[1] == 0 for s in inside)
        assert max(abs(a - n * r // servers) for r, a in enumerate(bounds)) <= 40 / 2


def test_workers_without_rows_push_empty_factors() -> None:
    """With one row and two workers, one sends 64 values for the 24 x 40 matrix and the other sends none."""
    given: dict[str, Any] = {"training": {"batch_size": 1, "epochs": 1}}
    short, full = (trained(ParameterServer("bsp", servers=1, factors=f), 2, **given) for f in (True, False))
    np.testing.assert_allclose(short.params, full.params, rtol=0, atol=1e-12)
    rows, steps, word, table = short.data.train_counts[0], 60, 8, 4 * 8
    factors = rows * (24 + 40 + 40 + 3)
    saved = steps * ((24 * 40 + 40 * 3) * word - table) - factors * word
    assert (full.history["sent_mb"][0] - short.history["sent_mb"][0]) * 1e6 == pytest.approx(saved)


@pytest.mark.parametrize(
    "settings",
    [
        {"consistency": "bsp", "backup": 1},
        {"consistency": "ssp"},
        {"consistency": "async"},
        {"consistency": "async", "servers": 2, "dedicated": True},
    ],
    ids=["backup", "ssp", "async", "dedicated"],
)
def test_every_consistency_model_converges_with_factors(settings: dict[str, Any]) -> None:
    given: dict[str, Any] = {"optimizer": Adam(0.01), "training": {"epochs": 4}}
    short, full = (trained(ParameterServer(factors=f, **settings), **given) for f in (True, False))
    assert short.history["loss"][-1] < 0.7 * short.history["loss"][0]
    assert sum(short.history["sent_mb"]) < 0.7 * sum(full.history["sent_mb"])


@pytest.mark.parametrize(
    ("settings", "training"),
    [
        ({"group": 2}, {}),
        ({"update_on": "workers"}, {}),
        ({}, {"accumulate": 2}),
        ({"consistency": "ssp"}, {"clip": Clip(value=0.01)}),  # worker-side clipping needs the full gradient
    ],
)
def test_factors_are_ignored_with_unsupported_options(settings: dict[str, Any], training: dict[str, Any]) -> None:
    settings = {"consistency": "bsp"} | settings
    workers = 1 if settings["consistency"] == "ssp" else 3  # for a deterministic result
    training = {"epochs": 1} | training
    models = [trained(ParameterServer(factors=f, **settings), workers, training=training) for f in (True, False)]
    assert models[0].params.tobytes() == models[1].params.tobytes()
    assert models[0].history["sent_mb"] == models[1].history["sent_mb"]


@pytest.mark.parametrize("clip", [Clip(value=0.01), Clip(norm=0.1)], ids=repr)
def test_factored_gradients_are_clipped(clip: Clip) -> None:
    for consistency, workers in (("bsp", 3), ("ssp", 1)):
        strategies = [ParameterServer(consistency, factors=f) for f in (True, False)]  # type: ignore[arg-type]
        short, full = (trained(strategy, workers, training={"clip": clip}) for strategy in strategies)
        np.testing.assert_allclose(short.params, full.params, rtol=0, atol=1e-12)


@pytest.mark.parametrize("batch", [3, 6, 12, 24, 48])
def test_shared_layers_accumulate_factors(batch: int) -> None:
    """A layer used twice may stay factored, or be multiplied out at its second or first use."""
    nodes = [
        nn.Node("one", "a", nn.Dense(12)),
        nn.Node("two", "b", shares="one"),
        nn.Node("end", ["one", "two"], nn.Dense(3)),
    ]
    net = nn.Graph(nodes, "end", [nn.Input("a", (12,)), nn.Input("b", (12,))])
    given: dict[str, Any] = {"net": net, "training": {"batch_size": batch, "epochs": 1}}
    served = trained(ParameterServer("bsp", servers=1), **given)
    reduced = trained(AllReduce(), **given)
    np.testing.assert_allclose(served.params, reduced.params, rtol=0, atol=1e-12)


def test_nonfinite_factors_are_skipped() -> None:
    class Breaks(nn.Layer):
        def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
            return in_shape

        def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
            return x, None

        def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
            return dy * np.nan

    net = nn.Sequential((nn.Dense(40, bias=False), Breaks(), nn.Dense(3)))
    given: dict[str, Any] = {"net": net, "training": {"on_nonfinite": "skip"}}
    model = trained(ParameterServer("bsp"), **given)
    first = trained(ParameterServer("bsp"), **given | {"training": {"epochs": 1, "on_nonfinite": "skip"}})
    assert np.isfinite(model.params).all()
    assert np.array_equal(model.params, first.params)


# ---- the codec by itself


def taken(rows: int, cuts: tuple[int, ...] = ()) -> tuple[GradientFactorCollector, np.ndarray, np.ndarray, np.ndarray]:
    """Set up factoring for dense layers 20 -> 30 -> 3, with the given server shard boundaries."""
    layout = nn.Model(mlp(30, 3), nn.SoftmaxCrossEntropy(), (20,)).layout
    n = layout.num_trainable
    factors = GradientFactorCollector(layout, (0, *cuts, n))
    rng, vec = np.random.default_rng(1), np.zeros(n)
    vec[600:] = rng.standard_normal(n - 600)
    factors.start_collecting(vec)
    x, dy = rng.standard_normal((rows, 20)), rng.standard_normal((rows, 30))
    if not factors.try_store_factors(layout.view_by_layer(vec)["dense_0"]["W"], x, dy):
        layout.view_by_layer(vec)["dense_0"]["W"][...] += x.T @ dy
    return factors, vec, x, dy


@pytest.mark.parametrize(("cuts", "most"), [((), 11), ((300,), 7), ((30, 660), 7), ((600, 600), 11), ((30, 60), 5)])
@within("rows", [1, 5, 6, 7, 8, 11, 12])
def test_codec_round_trip(rows: int, cuts: tuple[int, ...], most: int) -> None:
    """On p servers, factors of a 20 x 30 matrix are smaller while rows (20 + 30 p) < 600."""
    factors, vec, x, dy = taken(rows, cuts)
    expected = vec.copy()
    expected[:600] = (x.T @ dy).reshape(-1)
    assert (not vec[:600].any()) == (rows <= most)
    results = []
    for k, (start, stop) in enumerate(itertools.pairwise((0, *cuts, len(vec)))):
        factors.codecs[k].decode_and_add(out := np.zeros(stop - start), factors.encode_for_server(k, vec[start:stop]))
        results.append(out)
    np.testing.assert_allclose(np.concatenate(results), expected, rtol=0, atol=1e-13)
    total = np.sqrt(float(vec @ vec) + factors.compute_squared_norm())
    np.testing.assert_allclose(total, np.linalg.norm(expected), rtol=1e-13)
    factors.scale(0.5)
    assert factors.compute_squared_norm() == pytest.approx(0.25 * np.sum(expected[:600] ** 2) * (not vec[:600].any()))


@pytest.mark.parametrize("spoil", [lambda m: m[:-8], lambda m: np.append(m, np.zeros(8, np.uint8)), None])
def test_malformed_messages_are_rejected(spoil: Any) -> None:
    factors, vec, *_ = taken(3)
    message = factors.encode_for_server(0, vec)
    if spoil is None:
        message[:8] = np.array([-2]).view(np.uint8)
    else:
        message = spoil(message)
    with pytest.raises(ValueError, match=r"low-rank gradient .* must contain"):
        factors.codecs[0].decode_and_add(np.zeros_like(vec), message)


def test_only_weight_matrices_are_factored() -> None:
    factors, vec, x, dy = taken(3)
    assert not factors.try_store_factors(np.zeros((20, 30)), x, dy)
    assert LowRankGradientCodec(()).encode(vec[:0], {}).size == 0


@pytest.mark.parametrize("case", [c for c in LAYERS if c.id.startswith("dense")], ids=lambda c: c.id)
def test_layer_forms_the_product_if_the_hook_declines(case: Any) -> None:
    """The gradient is the same whether the hook declines, adds the product or is absent."""
    rng = np.random.default_rng(2)
    layout = Layout(case.layer.declare_params(case.in_shape))
    params = layout.init(rng, np.float64)
    x = rng.standard_normal((3, *case.in_shape))
    asked = []

    def outer(g: np.ndarray, x: np.ndarray, dy: np.ndarray) -> bool:
        asked.append(g.shape)
        g += x.T @ dy
        return True

    grads = []
    for hook in (None, outer, lambda g, x, dy: False):
        ctx = nn.Ctx(train=True, rng=np.random.default_rng(0), exchange=nn.CommunicationHooks(outer=hook))
        y, cache = case.layer.forward(layout.view_by_layer(params), x, ctx)
        grad = np.zeros(layout.size)
        case.layer.backward(layout.view_by_layer(params), cache, np.ones_like(y), layout.view_by_layer(grad), ctx)
        grads.append(grad)
    assert asked
    np.testing.assert_array_equal(grads[1], grads[0])
    np.testing.assert_array_equal(grads[2], grads[0])

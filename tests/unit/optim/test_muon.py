"""Muon's update against independent formulas, and its choice of matrices."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.errors import ConfigError
from sparkdl.nn.layout import ParameterSegment
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import AdamW, Muon
from sparkdl.optim.muon import _orthogonalize
from sparkdl.train.matrices import bind_to_model
from tests.support.case_groups import within

SHAPES = [(24, 24), (40, 7), (7, 40), (1, 5), (5, 1)]
COLUMNS = Inputs((Input("shop", (), size=9), Input("x", (1,))))


def newton_schulz_by_svd(matrix):
    u, s, vt = np.linalg.svd(matrix, full_matrices=False)
    s = s / np.linalg.norm(s)
    for _ in range(5):
        s = 3.4445 * s - 4.7750 * s**3 + 2.0315 * s**5
    return (u * s) @ vt


def train(optimizer, params, grads, segments):
    params = params.copy()
    state = optimizer.init(params)
    for g in grads:
        optimizer.step(params, g.copy(), state, optimizer.lr, segments)
    return params, state


def list_orthogonalized(net, in_shape, **options):
    """List the parameters whose update differs from AdamW's."""
    model = nn.Model(net, nn.MSE(), in_shape)
    layout = model.layout
    optimizer = pickle.loads(pickle.dumps(bind_to_model(Muon(0.1, **options), model)))
    params, *grads = np.random.default_rng(0).normal(size=(3, layout.num_trainable))
    muon, adamw = (train(o, params, grads, layout.trainable_segments)[0] for o in (optimizer, AdamW(0.1)))
    return [s.name for s in layout.trainable_segments if (muon != adamw)[s.start : s.stop].any()]


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@within("scale", [1e-6, 1.0, 1e30])
@pytest.mark.parametrize("exact", [True, False])
def test_orthogonalization_matches_the_svd(shape, scale, exact):
    matrix = np.random.default_rng(0).normal(size=shape).astype(np.float32) * np.float32(scale)
    np.testing.assert_allclose(
        _orthogonalize(matrix, 1e-8, exact), newton_schulz_by_svd(matrix.astype(float)), atol=1e-5
    )


@pytest.mark.parametrize("rank", [1, 3, 70])
def test_orthogonalization_does_not_depend_on_the_order_of_additions(rank):
    """Permuting a matrix reorders the sums of every product, as another BLAS would. Integers keep the norm exact."""
    rng = np.random.default_rng(0)
    matrix = (rng.integers(-9, 10, (70, rank)) @ rng.integers(-9, 10, (rank, 300))).astype(float)
    order = np.ix_(rng.permutation(70), rng.permutation(300))
    expected = _orthogonalize(matrix, 1e-8)[order]
    assert _orthogonalize(matrix[order], 1e-8).tobytes() == expected.tobytes()
    assert _orthogonalize(matrix[order].T, 1e-8).T.tobytes() == expected.tobytes()


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    ("layer", "in_shape", "stack"),
    [
        (nn.Dense(5), (7,), (1, 7, 5)),
        (nn.MemberDense(5), (3, 4), (3, 4, 5)),
        (nn.Conv1D(5, 3), (6, 4), (1, 12, 5)),
        (nn.Conv2D(5, 3), (4, 4, 2), (1, 18, 5)),
        (nn.LocallyConnected2D(5, 3), (4, 4, 2), (4, 18, 5)),
    ],
    ids=["dense", "members", "conv1d", "conv2d", "local"],
)
def test_update_matches_the_formula(layer, in_shape, stack, dtype):
    model = nn.Model(nn.Sequential((layer, nn.Flatten(), nn.Dense(2))), nn.MSE(), in_shape)
    segments = model.layout.trainable_segments
    size = segments[0].stop
    options = {"beta1": 0.8, "beta2": 0.9, "weight_decay": 0.3, "rates": {segments[0].name: 2.0, "*/b": 3.0}}
    params, *grads = np.random.default_rng(0).normal(size=(5, model.layout.size)).astype(dtype)
    actual, state = train(bind_to_model(Muon(0.05, momentum=0.7, **options), model), params, grads, segments)
    w = params[:size].reshape(stack).astype(float)
    m = np.zeros(stack)
    for g in (g[:size].reshape(stack) for g in grads):
        m = 0.7 * m + g
        directions = np.stack([newton_schulz_by_svd(matrix) for matrix in g + 0.7 * m])
        w = w - 0.1 * (0.2 * max(stack[1:]) ** 0.5 * directions + 0.3 * w)
    np.testing.assert_allclose(actual[:size], w.reshape(-1), atol=5e-6)
    adamw, adamw_state = train(AdamW(0.05, **options), params, grads, segments)
    np.testing.assert_array_equal(actual[size:], adamw[size:])
    np.testing.assert_array_equal(state["v"], adamw_state["v"])


def test_excluded_matrix_does_not_decay():
    segments = [ParameterSegment("a/W", 0, 4, (2, 2), True), ParameterSegment("b/W", 4, 8, (2, 2), True)]
    params, _ = train(Muon(0.5, weight_decay=0.5, exclude=("a/*",)), np.ones(8), [np.zeros(8)], segments)
    assert params.tolist() == [1.0] * 4 + [0.75] * 4


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES[:3], ids=str)
def test_update_matches_pytorch(shape):
    torch = pytest.importorskip("torch")
    params, *grads = np.random.default_rng(0).normal(size=(6, *shape)).astype(np.float32)
    weight = torch.tensor(params, requires_grad=True)
    reference = torch.optim.Muon([weight], lr=0.1, weight_decay=0.2, adjust_lr_fn="match_rms_adamw")
    for g in grads:
        weight.grad = torch.tensor(g)
        reference.step()
    segments = [ParameterSegment("W", 0, params.size, shape, True)]
    actual, _ = train(Muon(0.1, weight_decay=0.2), params.reshape(-1), [g.reshape(-1) for g in grads], segments)
    np.testing.assert_allclose(actual.reshape(shape), weight.detach().numpy(), atol=4e-3)  # PyTorch uses bfloat16


@pytest.mark.parametrize(
    ("net", "in_shape", "expected"),
    [
        (nn.Dense(3), (4,), []),
        (ZOO["tabular"](COLUMNS, 3, hidden=4), COLUMNS, ["dense_2/W", "dense_5/W"]),
        (ZOO["deepfm"](COLUMNS, 3, hidden=(4,)), COLUMNS, ["deep/dense_1/W"]),
        (nn.Sequential((nn.Embedding(9, 4), nn.GRU(4), nn.Dense(2))), (5,), ["gru_1/l0/W", "gru_1/l0/U"]),
        (nn.Sequential((nn.Dense(4), nn.Concat((nn.Dense(2), nn.Dense(2))), nn.BatchNorm())), (3,), ["dense_0/W"]),
    ],
    ids=["linear", "tabular", "two-heads", "recurrent", "parallel-heads"],
)
def test_only_hidden_matrices_are_orthogonalized(net, in_shape, expected):
    assert list_orthogonalized(net, in_shape) == expected


def test_attention_matrices_are_orthogonalized():
    names = list_orthogonalized(ZOO["ft_transformer"](COLUMNS, 3, dim=8, heads=2, blocks=1), COLUMNS)
    assert [name.rpartition("/")[2] for name in names] == ["W", "Wo", "W", "W"]
    assert all("transformer_block" in name for name in names)


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        (["dense_4/*"], ["dense_4/W"]),
        (["!dense_2/*"], ["dense_3/W"]),
        (["!dense_2/*", "dense_4/W"], ["dense_3/W", "dense_4/W"]),
        (["*", "!dense_3/*"], ["dense_2/W", "dense_4/W"]),
        (["!*"], []),
    ],
    ids=str,
)
def test_patterns_choose_the_matrices(patterns, expected):
    net = nn.Sequential((nn.Embedding(9, 4), nn.Flatten(), nn.Dense(4), nn.Dense(4), nn.Dense(2)))
    assert list_orthogonalized(net, (2,), matrices=patterns) == expected


def test_invalid_patterns_are_rejected():
    with pytest.raises(ValueError, match=r"matrices='\*/W'"):
        Muon(matrices="*/W")
    with pytest.raises(ConfigError, match=r"optimizer.matrices.*'dense_7/W'.*dense_0/W"):
        list_orthogonalized(nn.Sequential((nn.Dense(2),)), (2,), matrices=["dense_7/W"])


@pytest.mark.parametrize("iterations", [1, 3, 5])
def test_each_iteration_applies_the_quintic_to_the_singular_values(iterations):
    expected = np.array([0.6, 0.8])
    for _ in range(iterations):
        expected = 3.4445 * expected - 4.7750 * expected**3 + 2.0315 * expected**5
    optimizer = Muon(1.0, weight_decay=0.0, iterations=iterations)
    params = np.zeros(4)
    segments = nn.Layout(nn.Dense(2, bias=False).declare_params((2,))).trainable_segments
    optimizer.step(params, np.array([3.0, 0, 0, 4]), optimizer.init(params), 1.0, segments)
    np.testing.assert_allclose(params[[0, 3]], -0.2 * np.sqrt(2) * expected, rtol=1e-4)

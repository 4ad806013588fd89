"""Freezing parameters, replacing the head and loading pretrained weights."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np
import pytest

from sparkdl import nn, optim
from sparkdl._base.typing import Array
from sparkdl.nn import Ctx, Model
from sparkdl.nn.gradients import Gradients
from sparkdl.nn.summary import format_parameter_table
from sparkdl.nn.transforms.transfer import match_parameters
from sparkdl.nn.zoo import ZOO
from tests.catalogue import LAYERS, NETWORKS, LayerCase, NetworkCase
from tests.support.case_groups import within

RNG = np.random.default_rng(7)
NET = nn.Sequential(
    [
        *[nn.Conv2D(3, 3), nn.BatchNorm(), nn.ReLU(), nn.Conv2D(4, 3, bias=False), nn.BatchNorm(), nn.ReLU()],
        *[nn.Flatten(), nn.Dense(6), nn.Tanh(), nn.Dense(3)],
    ]
)
NAMES = list(nn.Layout(NET.declare_params((4, 4, 2))).shapes())


def model_of(net: nn.Layer = NET, in_shape: nn.Shape = (4, 4, 2)) -> tuple[Model, Array]:
    model = Model(net, nn.SoftmaxCrossEntropy(), in_shape)
    params = model.init(RNG)
    params[model.layout.num_trainable :] = 0.5 + RNG.random(model.layout.size - model.layout.num_trainable)
    return model, params


def gradient(model: Model, params: Array, first: bool = True) -> dict[str, Array]:
    rng = np.random.default_rng(1)
    grad = np.full(model.layout.size, np.nan if first else 0, params.dtype)
    x, y = rng.standard_normal((5, *model.in_shape)), rng.integers(0, 3, 5)
    model.accumulate_gradients(params, grad, x, y, None, Ctx(train=True, rng=rng), first=first)
    return model.layout.view_by_name(grad)


@pytest.mark.parametrize(
    ("patterns", "chosen"),
    [
        ([], set()),
        (["conv*"], {"conv2d_0/W", "conv2d_0/b", "conv2d_3/W"}),
        (["conv2d_0"], {"conv2d_0/W", "conv2d_0/b"}),
        (["conv*", "!*/b"], {"conv2d_0/W", "conv2d_3/W"}),
        (["*", "!dense_*", "dense_7/b"], {n for n in NAMES if not n.startswith("dense")} | {"dense_7/b"}),
        (["*/mean", "*/var"], {n for n in NAMES if n.endswith(("/mean", "/var"))}),
    ],
)
def test_patterns_choose_parameters_and_layers(patterns: list[str], chosen: set[str]) -> None:
    assert match_parameters(NAMES, patterns) == [name for name in NAMES if name in chosen]


def test_nested_layer_pattern_selects_all_its_parameters() -> None:
    names = ["residual_3/body/conv2d_0/W", "residual_3/shortcut/conv2d_0/W", "residual_30/body/conv2d_0/W"]
    assert match_parameters(names, ["residual_3"]) == names[:2]
    assert match_parameters(names, ["*/body"]) == [names[0], names[2]]
    assert match_parameters(names, ["*", "!shortcut"]) == [names[0], names[2]]
    assert match_parameters([*names, "conv2d_0/W"], ["conv2d_0"]) == ["conv2d_0/W"]


def test_pattern_that_matches_nothing_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"'cnov\*' matches no parameter. Layers with parameters: conv2d_0, "):
        match_parameters(NAMES, ["cnov*"])


@pytest.mark.parametrize("first", [True, False])
@pytest.mark.parametrize("patterns", [["conv*"], ["dense_7"], ["*/b", "*/gamma"], ["conv2d_3/W"]], ids=str)
def test_freezing_does_not_change_other_gradients(patterns: list[str], first: bool) -> None:
    model, params = model_of()
    frozen, vec = nn.freeze(model, params, patterns)
    whole, part = gradient(model, params, first), gradient(frozen, vec, first)
    assert set(part) == set(whole) - set(match_parameters(NAMES, patterns))
    for name, value in part.items():
        np.testing.assert_allclose(value, whole[name], rtol=1e-5, atol=1e-6, err_msg=name)


def test_frozen_parameters_are_excluded_from_flat_vector() -> None:
    model, params = model_of()
    frozen, vec = nn.freeze(model, params, ["*", "!dense_9"])
    assert vec.size == frozen.layout.size == frozen.layout.num_trainable == 6 * 3 + 3
    assert [s.name for s in frozen.layout.segments] == ["dense_9/W", "dense_9/b"]
    x = RNG.standard_normal((3, 4, 4, 2)).astype(np.float32)
    np.testing.assert_array_equal(frozen.predict(vec, x), model.predict(params, x))
    assert "21 trainable parameters, " in nn.summary(frozen)
    assert " frozen" in nn.summary(frozen)
    assert format_parameter_table(frozen).count("frozen") == len(NAMES) - 2


def test_frozen_parameters_survive_training_and_thawing() -> None:
    model, params = model_of()
    frozen, vec = nn.freeze(model, params, ["conv*", "batch_norm_1"])
    frozen = pickle.loads(pickle.dumps(frozen))  # as it goes to the workers
    optimizer, n = optim.Adam(lr=0.1), frozen.layout.num_trainable
    state = optimizer.init(vec[:n])
    for _ in range(3):
        grad = np.concatenate([g.ravel() for g in gradient(frozen, vec).values()])
        optimizer.step(vec[:n], grad[:n], state, 0.1, frozen.layout.trainable_segments)
        vec[n:] = grad[n:] / 5
    after_model, after = nn.unfreeze(frozen, vec)
    assert after_model == model
    was, now = model.layout.view_by_name(params), model.layout.view_by_name(after)
    same = {name for name in NAMES if was[name].tobytes() == now[name].tobytes()}
    assert same == {name for name in NAMES if name.startswith(("conv", "batch_norm_1"))}
    assert nn.unfreeze(model, params) == (model, params)
    assert nn.freeze(frozen, vec, ["dense_7"])[0].constants.keys() == {"dense_7/W", "dense_7/b"}


@pytest.mark.parametrize("relu", [True, False])
def test_frozen_batch_norm_uses_running_statistics_in_training(relu: bool) -> None:
    """gamma and beta remain trainable."""
    net = nn.Sequential([nn.Dense(4), nn.BatchNorm(), *([nn.ReLU()] if relu else []), nn.Dense(3)])
    model, params = model_of(net, (5,))
    frozen, vec = nn.freeze(model, params.astype(np.float64), ["*/mean", "*/var"])
    x, y = RNG.standard_normal((6, 5)), RNG.integers(0, 3, 6)
    grad, v = np.zeros_like(vec), RNG.standard_normal(vec.size)

    def loss(vec: Array) -> float:
        return frozen.loss(frozen.predict_raw(vec, x), y, None)[0]

    frozen.accumulate_gradients(vec, grad, x, y, None, Ctx(train=True))
    assert (loss(vec + 1e-6 * v) - loss(vec - 1e-6 * v)) / 2e-6 == pytest.approx(grad @ v, rel=1e-5)


def test_backward_stops_at_first_trainable_layer(monkeypatch: pytest.MonkeyPatch) -> None:
    model, params = model_of()
    frozen, vec = nn.freeze(model, params, ["conv*", "batch_norm*"])
    monkeypatch.setattr(nn.Conv2D, "backward", lambda *_: pytest.fail("nobody asked for this gradient"))
    gradient(frozen, vec)


def test_custom_layer_can_be_frozen() -> None:
    from tests.unit.nn.test_custom_layer import Projection

    model, params = model_of(nn.Sequential([nn.Dense(4), Projection(5), nn.Dense(3)]), (2,))
    frozen, vec = nn.freeze(model, params, ["projection_1"])
    whole, part = gradient(model, params), gradient(frozen, vec)
    for name, value in part.items():
        np.testing.assert_array_equal(value, whole[name])


# Evaluation, with which frozen statistics are compared, would leave out the dropout of one of them.
@within("case", [c for c in LAYERS if c.id != "cnn-batch_norm-dropout"])
def test_every_layer_may_be_frozen(case: LayerCase) -> None:
    """Frozen values stay bitwise unchanged. dx matches training mode, or evaluation mode for frozen statistics."""
    specs = case.layer.declare_params(case.in_shape)
    if not specs:
        return
    vec = nn.Layout(specs).init(RNG, np.float64)
    constants = nn.layout.FrozenParameters(nn.Layout(specs).view_by_name(vec))
    frozen, x = nn.Layout(specs, constants), case.make_x(RNG, (4, *case.in_shape))
    train = not any(not spec.trainable for spec in specs.values())
    dxs = []
    for layout, own, way in ((frozen, np.zeros(0), True), (nn.Layout(specs), vec, train)):
        y, cache = case.layer.forward(layout.view_by_layer(own), x, Ctx(way, np.random.default_rng(3)))
        g = Gradients(layout.view_by_layer(np.zeros_like(own)), fresh=False)
        dxs.append(case.layer.backward(layout.view_by_layer(own), cache, np.ones_like(y), g, Ctx(way)))
    views = nn.Layout(specs).view_by_name(vec)
    assert all(np.array_equal(value, views[name]) for name, value in constants.items())
    np.testing.assert_allclose(*dxs, rtol=1e-10, atol=1e-12)


def test_freezing_everything_is_rejected() -> None:
    with pytest.raises(ValueError, match=r"\['\*'\] freezes all parameters"):
        nn.freeze(*model_of(), ["*"])


def test_inference_formats_take_frozen_models() -> None:
    model, params = model_of()
    frozen, vec = nn.freeze(model, params, ["conv*"])
    ours, theirs = nn.fuse_for_inference(frozen, vec), nn.fuse_for_inference(model, params)
    assert ours[0] == theirs[0]
    np.testing.assert_array_equal(ours[1], theirs[1])


SEVERAL_HEADS = ("deepfm", "wide_deep")  # whose logits are added


@within("case", NETWORKS)
def test_zoo_heads_can_be_replaced(case: NetworkCase) -> None:
    net, other = ZOO[case.id](case.in_shape, case.classes), ZOO[case.id](case.in_shape, 7)
    if case.id in SEVERAL_HEADS:
        with pytest.raises(ValueError, match="Build the network with the new head"):
            nn.replace_head(net, 7)
    else:
        assert nn.replace_head(net, 7) == other


@pytest.mark.parametrize(
    ("net", "expected"),
    [
        (nn.Dense(3, bias=False), nn.Dense(5, bias=False)),
        (nn.Sequential([nn.Dense(3), nn.ReLU(), nn.Dense(3), nn.Tanh()]), None),
        (
            nn.Graph([nn.Node("a", "input", nn.Dense(3)), nn.Node("y", "a", nn.Tanh())], "y"),
            nn.Graph([nn.Node("a", "input", nn.Dense(5)), nn.Node("y", "a", nn.Tanh())], "y"),
        ),
    ],
    ids=["dense", "sequential", "graph"],
)
def test_head_is_found_before_parameterless_layers(net: nn.Layer, expected: nn.Layer | None) -> None:
    expected = expected or nn.Sequential([nn.Dense(3), nn.ReLU(), nn.Dense(5), nn.Tanh()])
    assert nn.replace_head(net, 5) == expected


def test_head_may_be_any_layer() -> None:
    head = nn.Sequential([nn.Dense(8), nn.ReLU(), nn.Dense(2)])
    assert nn.replace_head(nn.Sequential([nn.Flatten(), nn.Dense(3)]), head) == nn.Sequential([nn.Flatten(), head])


@pytest.mark.parametrize(
    "net",
    [
        nn.Sequential([nn.Dense(3), nn.BatchNorm()]),
        nn.Sequential([nn.ReLU()]),
        nn.Graph([nn.Node("a", "input", nn.Dense(3)), nn.Node("y", ("a", "a"), merge="add")], "y"),
    ],
    ids=["norm", "nothing", "merged"],
)
def test_nets_without_a_dense_end_are_rejected(net: nn.Layer) -> None:
    with pytest.raises(ValueError, match=r"last layer .* Dense"):
        nn.replace_head(net, 5)


def test_matching_weights_are_loaded() -> None:
    model, params = model_of()
    tensors: dict[str, Any] = {name: np.full(a.shape, 9.0) for name, a in model.layout.view_by_name(params).items()}
    tensors["dense_9/W"], tensors["old"] = np.zeros((6, 10)), np.zeros(2)
    del tensors["conv2d_0/b"]
    before = params.copy()
    with pytest.raises(ValueError, match=r"its output layer dense_9 is ignored: .*missing: conv2d_0/b"):
        nn.copy_matching_weights(model.layout, params, tensors, skip_patterns=["dense_7/b"])
    assert np.array_equal(params, before)
    report = nn.copy_matching_weights(model.layout, params, tensors, skip_patterns=["dense_7/b"], partial=True)
    assert report.reshaped == (("dense_9/W", (6, 3), (6, 10)),)
    assert (report.missing, report.unused) == (("conv2d_0/b", "dense_7/b"), ("old",))
    assert set(report.taken) | set(report.unloaded_names) == set(NAMES)
    for name, value in model.layout.view_by_name(params).items():
        kept = model.layout.view_by_name(before)[name]
        assert np.array_equal(value, kept if name in report.unloaded_names else np.full_like(kept, 9))
    assert str(report) == (
        f"{len(NAMES) - 3} of {len(NAMES)} parameters taken; of another shape: dense_9/W (6, 10), here (6, 3); "
        f"missing: conv2d_0/b, dense_7/b; unused: old"
    )


def test_head_may_be_for_other_classes() -> None:
    model, params = model_of()
    other, theirs = model_of(nn.replace_head(NET, 8))
    report = nn.copy_matching_weights(model.layout, params, other.layout.view_by_name(theirs))
    assert report.unloaded_names == ("dense_9/W", "dense_9/b")
    n = len(params) - 6 * 3 - 3 - 14  # all but the head and the statistics
    assert np.array_equal(params[:n], theirs[:n])


@pytest.mark.parametrize("partial", [True, False])
def test_unrelated_weights_are_rejected(partial: bool) -> None:
    model, params = model_of()
    with pytest.raises(ValueError, match=r"do not fit the network, .*: 0 of .* parameters taken; missing: conv2d_0/W"):
        nn.copy_matching_weights(model.layout, params, {"x": np.zeros(3)}, partial=partial)


def test_torchvision_weights_load_for_other_classes() -> None:
    from tests.unit.nn.transforms.test_torchvision_weights import resnet_shapes

    state = {name: RNG.random(s, np.float32) for name, s in resnet_shapes((2, 2, 2, 2), 2, classes=1000).items()}
    net = ZOO["resnet18"]((224, 224, 3), 5)
    for own, left in ((net, 2), (nn.replace_head(net, nn.Sequential([nn.Dense(8), nn.ReLU(), nn.Dense(5)])), 4)):
        layout = nn.Layout(own.declare_params((224, 224, 3)))
        params = np.zeros(layout.size, np.float32)
        report = nn.copy_matching_weights(layout, params, state)
        assert report.unloaded_names == tuple(s.name for s in layout.trainable_segments[-left:])
        stem = state["conv1.weight"].transpose(2, 3, 1, 0)
        np.testing.assert_allclose(layout.view_by_name(params)["conv2d_0/W"], stem, rtol=1e-6)

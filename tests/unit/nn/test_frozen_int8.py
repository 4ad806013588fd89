"""Int8 products with frozen weights, and the work that a transformer skips."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.backends.spark.serialization import from_file, to_bytes
from sparkdl.nn.layers import transformer_pass
from sparkdl.nn.transforms.features import remove_head
from sparkdl.nn.transforms.frozen_int8 import quantize_frozen_weights
from sparkdl.nn.transforms.quantize import quantize_model
from sparkdl.nn.transforms.transfer import refreeze
from sparkdl.ops.int8 import Int8Matrix

SIZES = {"depth": 3, "heads": 2, "lora_rank": 2}
TOKENS = np.array([[1, 2, 3, 4, 0], [5, 0, 0, 0, 0], [0, 0, 0, 0, 0], [2, 6, 1, 3, 5], [4, 4, 1, 2, 0]])


def build(kind, width=8, **options):
    """Return a model with random nonzero parameters, and its inputs."""
    rng = np.random.default_rng(0)
    sizes = SIZES | {"width": width, "hidden": 2 * width} | options
    body = (
        nn.TextEncoder(vocabulary=6, positions=5, **sizes) if kind == "text" else nn.VisionTransformer(patch=2, **sizes)
    )
    x = TOKENS if kind == "text" else rng.normal(size=(5, 4, 4, 3))
    model = nn.Model(nn.Sequential([body, nn.Dense(2)]), nn.MSE(), x.shape[1:])
    params = model.init(rng, np.float64)
    return model, params + rng.normal(0, 0.05, params.size), x


def compute_gradient(model, params, x):
    grad = np.full_like(params, np.nan)
    model.accumulate_gradients(params, grad, x, np.ones((len(x), 2)), None, nn.Ctx(), first=True)
    return model.layout.view_by_name(grad)


@pytest.mark.parametrize("kind", ["text", "image"])
@pytest.mark.parametrize("pooling", ["cls", "lasttoken"])
def test_the_last_block_may_skip_the_tokens_that_are_not_pooled(kind, pooling, monkeypatch):
    model, params, x = build(kind, pooling=pooling, prompt_tokens=1)
    short = compute_gradient(model, params, x)
    monkeypatch.setattr(transformer_pass, "SINGLE_TOKEN_POOLINGS", ())
    for name, expected in compute_gradient(model, params, x).items():
        np.testing.assert_allclose(short[name], expected, atol=1e-12)


@pytest.mark.parametrize("kind", ["text", "image"])
@pytest.mark.parametrize("trained", ["*block_1/*", "*block_1/norm1/*", "*block_2/up/lora_?", "*_0/norm/*", "dense_1/W"])
def test_a_backward_pass_that_stops_early_gives_the_same_gradients(kind, trained):
    model, params, x = build(kind, pooling="cls")
    whole = compute_gradient(model, params, x)
    for name, value in compute_gradient(*nn.freeze(model, params, ["*", f"!{trained}"]), x).items():
        np.testing.assert_allclose(value, whole[name], atol=1e-12)


def test_the_backward_pass_does_not_read_the_weights_below_the_lowest_trained_block():
    model, params, x = build("text")
    model, params = nn.freeze(model, params, ["*", "!*block_1/*"])
    z, cache = model.forward(params, x, nn.Ctx())
    unread = {name: value for name, value in model.constants.items() if "block_0" not in name or "/W" not in name}
    missing = {name: np.empty((0, 0)) for name in model.constants.keys() - unread.keys()}
    grad = np.zeros_like(params)
    replace(model, constants=type(model.constants)(unread | missing)).backward(params, cache, z, grad, nn.Ctx(dx=False))
    assert grad.any()


@pytest.mark.parametrize("kind", ["text", "image"])
def test_int8_base_weights_give_nearly_the_gradient_of_the_adapters(kind):
    model, params, x = build(kind, width=64)
    model, params = nn.freeze(model, params, ["*", "!*lora_?"])
    quantized = quantize_frozen_weights(model)
    exact, rounded = (
        np.hstack([*map(np.ravel, compute_gradient(each, params, x).values())]) for each in (model, quantized)
    )
    assert sum(isinstance(value, Int8Matrix) for value in quantized.constants.values()) == 12
    assert 0 < np.linalg.norm(rounded - exact) < 0.1 * np.linalg.norm(exact)


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate", "model_averaging", "gossip"])
def test_an_int8_fit_keeps_its_float_weights_and_resumes_bitwise(strategy, tmp_path):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(96, 64))
    rows = pd.DataFrame({"x": x.tolist(), "y": x[:, 0] > 0})

    def fit(epochs, int8=True, **options):
        net = [nn.Dense(64), nn.Tanh(), nn.Dense(64), nn.Tanh(), nn.Dense(2)]
        training = {"epochs": epochs, "int8": int8, "dashboard": False}
        spec = sparkdl.DataSpec(["x"], "y")
        return sparkdl.fit(
            rows, net, spec, freeze=["dense_2"], training=training, strategy=strategy, workers=2, **options
        )

    whole, exact = fit(3), fit(3, int8=None)
    frozen, expected = (each.model.layout.view_by_name(each.params)["dense_2/W"] for each in (whole, exact))
    np.testing.assert_array_equal(frozen, expected)
    assert not np.array_equal(whole.params, exact.params)
    if strategy in ("allreduce", "tree_aggregate"):
        fit(1, checkpoints=tmp_path)
        np.testing.assert_array_equal(fit(3, checkpoints=tmp_path).params, whole.params)


def test_workers_map_both_int8_copies_from_the_file_of_their_executor(tmp_path):
    model, params, _ = build("text", width=64)
    frozen, _ = nn.freeze(model, params, ["*/W"])
    (tmp_path / "broadcast").write_bytes(to_bytes(quantize_frozen_weights(frozen), lead=0))
    values = from_file(str(tmp_path / "broadcast")).layout.constants.values()
    strips = [each.strips for W in values if isinstance(W, Int8Matrix) for each in (W, W.T)]
    assert all(each.any() for each in strips)
    with open(tmp_path / "broadcast", "r+b") as file:  # which only a mapping notices
        file.write(bytes((tmp_path / "broadcast").stat().st_size))
    assert len(strips) == 2 * 4 * SIZES["depth"]
    assert not any(each.any() for each in strips)


@pytest.mark.parametrize("kind", ["text", "image"])
def test_scoring_merges_the_adapters_so_that_no_float_product_lies_between_int8_ones(kind):
    model, params, x = build(kind, width=64)
    fused, merged = nn.fuse_for_inference(model, params)
    np.testing.assert_allclose(fused.predict_raw(merged, x), model.predict_raw(params, x), atol=1e-10)
    small, _ = quantize_model(model, params)
    assert not any("lora" in name for name in small.net.declare_params(small.in_shape))


def test_derived_models_share_the_frozen_arrays_that_have_not_changed():
    model, params, x = build("text", width=64)
    frozen, rest = nn.freeze(model, params, ["*", "!*lora_?"])
    model.layout.view_by_name(params)["dense_1/b"] += 1
    again, own = refreeze(model, params, frozen.constants)
    assert frozen.constants.keys() - again.constants.keys() == {"dense_1/b"}
    np.testing.assert_allclose(again.predict_raw(own, x), model.predict_raw(params, x), atol=1e-12)
    (table,) = (value for name, value in frozen.constants.items() if name.endswith("tokens/E"))
    for derived in (again, quantize_frozen_weights(frozen), remove_head(frozen, rest)[0]):
        assert any(value.base is table.base for value in derived.constants.values() if isinstance(value, np.ndarray))


def test_quantized_weights_unfreeze_exactly_and_refreeze_in_int8():
    model, params, _ = build("text", width=64)
    frozen, rest = nn.freeze(model, params, ["*/W"])
    quantized = quantize_frozen_weights(frozen)
    assert quantize_frozen_weights(quantized) is quantized
    np.testing.assert_array_equal(nn.unfreeze(quantized, rest)[1], params)
    matrices = {name: W for name, W in quantized.constants.items() if isinstance(W, Int8Matrix)}
    again, _ = refreeze(model, params, quantized.constants)
    assert matrices
    assert all(again.constants[name] is W for name, W in matrices.items())

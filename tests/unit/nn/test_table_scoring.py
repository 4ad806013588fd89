"""Large batches of a `tabular` network get the outputs of its layers, with less work."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.compiled import use_compiled_kernels
from sparkdl.nn import table_scoring
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.zoo.tabular import tabular

ROWS = table_scoring.MIN_ROWS + 5
RNG = np.random.default_rng(0)
AGES = RNG.integers(-1, 6, (ROWS, 1))
COLUMNS = {
    "shop": (Input("shop", (1,), size=5), RNG.integers(5, size=(ROWS, 1))),
    "price": (Input("price", (2,), bins=9), RNG.uniform(0, 9, (ROWS, 2))),
    "plain": (Input("plain", (3,)), RNG.standard_normal((ROWS, 3))),
    "age": (Input("age", (2,), bins=5), np.hstack([AGES, AGES / 3])),
    "user": (Input("user", (1,), size=900, dim=3), RNG.integers(900, size=(ROWS, 1))),
    "tags": (Input("tags", (2,), size=4), RNG.integers(4, size=(ROWS, 2))),
}


def build(names, **options):
    shape = Inputs(tuple(COLUMNS[name][0] for name in names))
    net = tabular(shape, **{"classes": 3, "members": 2, "hidden": 64, "dim": 4} | options)
    model = nn.Model(net, nn.MemberMean(nn.MSE()), shape)
    params = model.init(np.random.default_rng(1))
    params += np.random.default_rng(2).normal(0, 0.05, len(params)).astype(np.float32)  # the biases start at 0
    return model, params, np.hstack([COLUMNS[name][1] for name in names]).astype(np.float64)


@pytest.mark.parametrize("is_compiled", [True, False])
@pytest.mark.parametrize(
    ("names", "options"),
    [
        (COLUMNS, {"bags": 3, "frequency_scale": 0.5}),
        (COLUMNS, {"members": 1, "dropout": 0.0, "hidden": 128, "classes": 1}),
        (COLUMNS, {"hidden": 96}),
        (COLUMNS, {"classes": 40}),
        (["shop", "age"], {"bags": 2}),
        (["age", "user"], {"frequency_scale": 0.5}),
        (["price"], {}),
        (["plain"], {}),
    ],
)
def test_outputs_equal_those_of_the_layers(names, options, is_compiled):
    model, params, x = build(names, **options)
    with use_compiled_kernels(is_compiled):
        np.testing.assert_allclose(model.predict_raw(params, x, prepare=True), model.predict_raw(params, x), atol=2e-5)


def test_chunks_are_joined_in_order(monkeypatch):
    monkeypatch.setattr(table_scoring, "MAX_VALUES", 3000)
    model, params, x = build(COLUMNS, bags=2)
    np.testing.assert_allclose(model.predict_raw(params, x, prepare=True), model.predict_raw(params, x), atol=2e-5)


@pytest.mark.parametrize("is_compiled", [True, False])
def test_a_fused_network_has_the_same_outputs(is_compiled):
    model, params, x = build(COLUMNS, bags=2)
    model, params = nn.fuse_for_inference(model, params)
    params += np.random.default_rng(3).normal(0, 0.02, len(params)).astype(np.float32)  # the members' biases differ
    with use_compiled_kernels(is_compiled):
        np.testing.assert_allclose(model.predict_raw(params, x, prepare=True), model.predict_raw(params, x), atol=2e-5)


@pytest.mark.parametrize("is_fused", [False, True])
def test_repeated_values_and_rows_are_embedded_once(monkeypatch, is_fused):
    model, params, x = build(["shop", "price", "age"])
    if is_fused:  # as on Spark
        model, params = nn.fuse_for_inference(model, params)
    shapes, forward = [], TableEmbedding.forward
    monkeypatch.setattr(TableEmbedding, "forward", lambda *args: shapes.append(args[2].shape) or forward(*args))
    model.predict(params, np.tile(x, (2, 1)))
    assert shapes == [(7, 5), (ROWS, 2)]  # the 7 ages beside the 5 shops, and the prices


def test_bfloat16_and_float64_keep_their_arithmetic():
    model, params, x = build(COLUMNS)
    for each, values in (replace(model, precision="bfloat16"), params), (model, params.astype(np.float64)):
        np.testing.assert_allclose(each.predict_raw(values, x, prepare=True), each.predict_raw(values, x), atol=1e-12)


def test_an_index_beyond_the_table_is_refused():
    model, params, x = build(["shop", "price"])
    x[3, 0] = 5
    with pytest.raises(IndexError):
        model.predict(params, x)


def test_a_nan_input_gives_nan_for_its_row_only():
    model, params, x = build(["shop", "plain"])
    x[3, 2] = np.nan
    assert np.isnan(model.predict(params, x)).any(axis=1).nonzero()[0].tolist() == [3]

"""Networks that skip their padding compute what the whole padded batch does."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.nn import zoo
from sparkdl.nn.layer import CommunicationHooks
from sparkdl.nn.onnx import to_onnx
from sparkdl.nn.zoo.sequence import trim_padding
from tests.support.onnx_foreign import onnx_outputs

STEPS = 80
LENGTHS = np.array([3, 80, 0, 20, 35, 1, 70])
WORDS = Inputs([Input("words", (STEPS,), 9)])
LSTM = {"units": 3, "dim": 4, "bidirectional": True}
TRANSFORMER = {"dim": 4, "heads": 2}
INPUTS = {
    "recordings": ((STEPS, 2), {"padding": "leading"}),
    "masked_recordings": ((STEPS, 2), {"padding": True}),
    "tokens": ((STEPS,), {"padding": "leading", "vocabulary": 9}),
    "words": (WORDS, {}),
}
NETWORKS = {
    f"{build.__name__}-{name}": (build(shape, 3, **sizes, **options), shape)
    for build, sizes in ((zoo.lstm_classifier, LSTM), (zoo.transformer_classifier, TRANSFORMER))
    for name, (shape, options) in INPUTS.items()
}
NETWORKS["forward_lstm"] = zoo.lstm_classifier(WORDS, 3, units=3, dim=4), WORDS
NETWORKS["forward_lstm-tokens"] = zoo.lstm_classifier((STEPS,), 3, 3, vocabulary=9, dim=4, padding="leading"), (STEPS,)


def make_batch(shape):
    """Return rows of LENGTHS, with zeros inside and at the end of some."""
    x = np.random.default_rng(0).integers(1, 9, (len(LENGTHS), *shape)).astype(float)
    x[:, [-10, -1]] = 0
    x[np.arange(STEPS)[::-1] >= LENGTHS[:, None]] = 0
    return x[:, ::-1] if shape is WORDS else x


def differentiate(net, shape, **hooks):
    model = nn.Model(net, nn.SoftmaxCrossEntropy(), shape)
    params = np.random.default_rng(1).normal(0, 0.5, model.layout.size)
    grad = np.full_like(params, np.nan)
    ctx = nn.Ctx(train=True, exchange=CommunicationHooks(**hooks))
    _, z = model.accumulate_gradients(params, grad, make_batch(shape), LENGTHS % 3, None, ctx, first=True)
    alone = [model.predict_raw(params, row[None])[0] for row in make_batch(shape)]
    return np.concatenate([grad, z.ravel(), np.ravel(alone)])


@pytest.mark.parametrize("name", NETWORKS)
def test_trimming_changes_neither_outputs_nor_gradients(name):
    net, shape = NETWORKS[name]
    assert trim_padding(net) != net
    np.testing.assert_allclose(differentiate(trim_padding(net), shape), differentiate(net, shape), atol=1e-10)


def test_rows_of_similar_length_run_together_and_gradients_are_ready_once():
    net, shape = NETWORKS["lstm_classifier-recordings"]
    model = nn.Model(trim_padding(net), nn.SoftmaxCrossEntropy(), shape)
    _, (_, *groups) = model.forward(model.init(np.random.default_rng(0)), make_batch(shape), nn.Ctx())
    assert [(rows.tolist(), STEPS - steps.start) for rows, steps, _ in groups] == [
        ([1, 6], 80),
        ([3, 4], 35),
        ([0, 2, 5], 3),
    ]
    ready = []
    differentiate(model.net, shape, ready=ready.append)
    assert ready == ["dense_2", "lstm_1"]


@pytest.mark.parametrize("name", [name for name, (net, _) in NETWORKS.items() if trim_padding(net).trim == "start"])
def test_zeros_after_the_first_step_are_data(name):
    net, shape = NETWORKS[name]
    model = nn.Model(trim_padding(net), nn.SoftmaxCrossEntropy(), shape)
    x = np.zeros((2, *shape))
    x[0, -1] = x[1, -3] = 1
    z = model.predict_raw(model.init(np.random.default_rng(0)), x)
    assert np.abs(z[0] - z[1]).max() > 1e-3


@pytest.mark.parametrize("name", NETWORKS)
def test_onnx_masks_the_same_steps(name):
    net, shape = NETWORKS[name]
    model = nn.Model(trim_padding(net), nn.SoftmaxCrossEntropy(), shape)
    params = np.random.default_rng(1).normal(0, 0.5, model.layout.size).astype(np.float32)
    x = make_batch(shape).astype(np.float32)
    found = onnx_outputs(to_onnx(model, params), {"words": x.astype(np.int64)} if shape is WORDS else x)
    np.testing.assert_allclose(found, model.predict_raw(params, x), atol=1e-4)

"""A few rows run through a fused copy of a small network, and labels need only a chunk of the probabilities."""

from __future__ import annotations

import pickle
import tracemalloc

import numpy as np
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.api.inference import scoring
from sparkdl.api.inference.small_network import SmallNetwork
from sparkdl.nn.operators.program import Argument, Step
from sparkdl.nn.transforms import prepare

pytestmark = pytest.mark.usefixtures("one_core")

NETWORKS = {
    "mlp": ((nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dropout(0.5), nn.Dense(3)), (4,)),
    "residual": ((nn.Residual(nn.Dense(4)), nn.GELU(), nn.Flatten(), nn.Dense(3)), (2, 4)),
    "convolution": ((nn.Conv2D(2, 3), nn.BatchNorm(), nn.Flatten(), nn.Dense(3), nn.SiLU()), (4, 4, 1)),
}


@pytest.mark.parametrize("name", NETWORKS)
def test_the_copy_is_prepared_once_and_follows_the_weights(name, monkeypatch):
    layers, shape = NETWORKS[name]
    model = nn.Model(nn.Sequential(layers), nn.SoftmaxCrossEntropy(), shape)
    rng = np.random.default_rng(0)
    params = rng.uniform(0.1, 1, model.layout.size).astype(np.float32)
    x = rng.normal(size=(3, *shape))
    calls, original = [], prepare.prepare_network
    monkeypatch.setattr(prepare, "prepare_network", lambda *a, **k: calls.append(1) or original(*a, **k))
    network = SmallNetwork(model, params)
    assert network.max_rows >= len(x)
    for factor in (1, 1, 0.5):
        params *= factor
        np.testing.assert_allclose(network(x), model.predict_raw(params, x), rtol=1e-4, atol=1e-5)
    assert len(calls) == 2
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(network))(x), network(x))


@pytest.mark.long
@pytest.mark.parametrize("shape", [(4,), (4, 4)])
def test_batch_norm_after_a_linear_module_keeps_its_axis(shape):
    torch = pytest.importorskip("torch")
    norm = torch.nn.BatchNorm1d(4)
    norm.running_mean += torch.arange(4)
    module = torch.nn.Sequential(torch.nn.Linear(4, 4), norm, torch.nn.ReLU(), torch.nn.Flatten()).eval()
    x = np.random.default_rng(0).normal(size=(3, *shape)).astype(np.float32)
    model = sparkdl.from_pretrained(module, "x", example={"x": x.tolist()})
    assert model.scorer._small_network.max_rows >= len(x)
    np.testing.assert_allclose(model.predict(x), module(torch.tensor(x)).detach(), atol=1e-5)


def test_labels_keep_one_chunk_of_probabilities(monkeypatch):
    monkeypatch.setattr(scoring, "CHUNK_BYTES", 1 << 18)
    x = np.random.default_rng(0).normal(size=(4000, 1))
    model = sparkdl.fit(x[:800], np.arange(800) % 200, nn.Dense(200), task="classification", epochs=1, workers=1)
    y = model.predict(x)
    tracemalloc.start()
    try:
        labels = model.predict_labels(x)
        _, best = model.predict_top_k(x, 1)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < y.nbytes / 2
    np.testing.assert_array_equal(labels, y.argmax(axis=1))
    np.testing.assert_array_equal(best[:, 0], y.max(axis=1))


@pytest.mark.parametrize(
    ("length", "has_pairs", "sizes"), [(8, True, [10]), (512, False, [10]), (512, True, [3, 3, 3, 1])]
)
def test_long_lists_run_in_small_passes(length, has_pairs, sizes):
    operator = Step("y", "matmul", ("%x", "%t")) if has_pairs else Step("y", "relu", ("%x",))
    steps = [Step("t", "permute", ("%x", (0, 2, 1))), operator, Step("z", "sum", ("%y", (1, 2), False))]
    graph = nn.OperatorGraph([Argument("x", (8, 1), varying_axis=0)], [Argument("z", ())], [], steps, cost=(0, 0, 100))
    x = np.array([[np.full(length, float(i)).tobytes()] for i in range(10)], object)
    assert list(map(len, graph.group_for_inference(x))) == sizes
    z, _ = graph.forward({}, x, nn.Ctx(keep=False))
    np.testing.assert_allclose(z[:, 0], (length * np.arange(10)) ** (1 + has_pairs), rtol=1e-4)

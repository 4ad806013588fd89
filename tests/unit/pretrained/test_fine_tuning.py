"""Which weights fine-tuning changes, and how the output layer is fitted first."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.apps.text.linear_probe import fit_linear_probe
from sparkdl.errors import ConfigError
from sparkdl.train.sparse import embedding_tables, working_set
from tests.support.pretrained import GOLDEN, WORDS, make_images

pytestmark = pytest.mark.usefixtures("one_core")

pytest.importorskip("tokenizers")

TEXTS = [f"{word} is {label}" for word in WORDS[:9] for label in ("good", "bad")]
ROWS = pa.table({"text [en]": TEXTS, "photo": make_images() * 6, "label": ["good", "bad"] * 9})


def fit(tune, photo=False, workers=1, **options):
    columns = {"text [en]": {"kind": "text", "encoder": str(GOLDEN / "bert"), "tune": tune}}
    if photo:
        columns["photo"] = {"kind": "image", "encoder": str(GOLDEN / "resnet"), "tune": "full"}
    spec = {"features": sorted(columns), "label": "label", "columns": columns}
    return sparkdl.fit(ROWS, "tabular", spec, training={"batch_size": 9}, workers=workers, **options)


def list_changed(encoder):
    original = pretrained.load(encoder.name).weights
    return {name for name, value in encoder.weights.items() if not np.array_equal(value, original[name])}


def test_lora_trains_only_adapters_and_exports_them(tmp_path):
    tasks = []
    model = fit("lora", on_start=tasks.append)
    assert [name for name in tasks[0].model.layout.shapes() if "lora_" not in name] == ["dense_1/W", "dense_1/b"]
    encoder = model.get_encoder()
    assert list_changed(encoder) == {f"{prefix}/W" for prefix in encoder.net.dense_weight_shapes}
    encoder.export(tmp_path / "export")
    np.testing.assert_allclose(pretrained.load(tmp_path / "export").encode(TEXTS), model.embed(ROWS), atol=1e-5)


def test_full_tuning_changes_everything_but_batch_norm_statistics():
    model = fit("full", photo=True)
    image, text = model.get_encoder("photo"), model.get_encoder("text [en]")
    assert list_changed(text) == set(text.weights)
    assert list_changed(image) == {name for name in image.weights if not name.endswith(("/mean", "/var"))}
    expected = np.hstack([image.encode(ROWS["photo"].to_pylist()), text.encode(TEXTS)])
    np.testing.assert_allclose(model.embed(ROWS), expected, atol=1e-5)
    with pytest.raises(ConfigError, match="one of the columns with an encoder"):
        model.get_encoder()


def test_the_output_layer_is_fitted_first_on_the_rows_of_all_workers():
    one, two = (fit("full", workers=workers, optimizer={"lr": 1e-12}) for workers in (1, 2))
    assert one.predict_labels(ROWS).tolist() == ROWS["label"].to_pylist()
    np.testing.assert_allclose(one.predict(ROWS), two.predict(ROWS), atol=1e-3)


def test_sparse_updates_in_place_equal_gathered_ones(monkeypatch):
    monkeypatch.setattr(embedding_tables, "LEAST", 1)
    tasks, options = [], {"workers": 2, "strategy": "allreduce", "optimizer": {"weight_decay": 0.5}}
    gathered = fit("full", on_start=tasks.append, **options)
    assert tasks[0].sparse_embeddings is not None
    monkeypatch.setattr(working_set, "MAX_GATHERED", 0)
    np.testing.assert_array_equal(fit("full", **options).params, gathered.params)


def test_the_linear_probe_recovers_a_regression_and_respects_weights():
    x = np.random.default_rng(0).normal(5, [1, 2, 3], (400, 3))
    y, w = x @ [[1.0], [-2.0], [0.5]] + 7, np.ones(400)
    y[:50], w[:50] = 1000, 0
    W, b = fit_linear_probe(nn.MSE(), x, y, w, 1)
    np.testing.assert_allclose([*W[:, 0], *b], [1, -2, 0.5, 7], rtol=0.01)


FIRST = GOLDEN / "bert"
TWO_TEXTS = pa.table({"a": TEXTS, "b": TEXTS[::-1], "label": ROWS["label"]})


@pytest.fixture
def second(tmp_path):
    """The folder of an encoder with the architecture of FIRST and other weights."""
    first = pretrained.load(FIRST)
    first.with_weights({name: value[::-1] for name, value in first.weights.items()}).export(tmp_path / "second")
    return tmp_path / "second"


def fit_graph(second, inputs="ab", tune="full", depth=2, features=("a", "b"), **options):
    """Fit a Graph whose nodes are in the reverse order of the features, without changing the weights."""
    first = pretrained.load(FIRST)
    nodes = [nn.Node(f"encoder_{name}", name, replace(first.to_finetuning_layer(tune), depth=depth)) for name in "ba"]
    graph = nn.Graph(nodes, [f"encoder_{name}" for name in inputs], [nn.Input(name, first.in_shape) for name in inputs])
    folders = {"a": FIRST, "b": second}
    columns = {name: {"kind": "text", "encoder": str(folder), "tune": tune} for name, folder in folders.items()}
    spec = sparkdl.DataSpec(features, "label", columns=columns)
    net = nn.Sequential([graph, nn.Dense(2)])
    return sparkdl.fit(TWO_TEXTS, net, spec, optimizer={"lr": 1e-12}, schedule="constant", workers=1, **options)


def embed_columns(a, b):
    return np.hstack([a.encode(TEXTS), b.encode(TEXTS[::-1])])


@pytest.mark.long
def test_each_column_of_a_graph_gets_its_own_encoder(second):
    model = fit_graph(second)
    expected = embed_columns(pretrained.load(FIRST), pretrained.load(second))
    np.testing.assert_allclose(model.embed(TWO_TEXTS), expected, atol=1e-4)
    np.testing.assert_allclose(embed_columns(*map(model.get_encoder, "ab")), expected, atol=1e-4)


def test_a_graph_with_its_inputs_in_another_order_is_rejected(second):
    with pytest.raises(ConfigError, match=r'data.features = \["b", "a"\]'):
        fit_graph(second, "ba")
    assert fit_graph(second, "ba", features=["b", "a"], epochs=1).data.spec.features == ("b", "a")


def test_an_encoder_layer_of_another_architecture_is_rejected(second):
    with pytest.raises(ConfigError, match="must have the architecture of"):
        fit_graph(second, depth=1)


@pytest.mark.long
@pytest.mark.parametrize("is_recorded", [True, False])
def test_a_checkpoint_keeps_the_frozen_weights_of_each_layer(second, tmp_path, is_recorded, caplog, monkeypatch):
    options = {"tune": "lora", "checkpoints": tmp_path / "checkpoints"}
    with monkeypatch.context() as earlier:
        if not is_recorded:  # as in earlier releases, which then pair columns and layers by position
            earlier.setattr("sparkdl.apps.text.finetune.match_columns_to_encoders", lambda net, info: [])
        expected = fit_graph(second, training={"epochs": 1}, **options).embed(TWO_TEXTS)
    for epochs in (2, 3):
        resumed = fit_graph(second, training={"epochs": epochs}, **options)
        np.testing.assert_allclose(resumed.embed(TWO_TEXTS), expected, atol=1e-4)
    assert ("weights of another column" in caplog.text) != is_recorded

"""Which weights fine-tuning changes, and how the output layer is fitted first."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.api.training.linear_probe import fit_linear_probe
from sparkdl.errors import ConfigError
from sparkdl.train.sparse import embedding_tables, working_set
from tests.support.pretrained import GOLDEN, WORDS, make_images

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


@pytest.mark.long
def test_each_column_of_a_graph_gets_its_own_encoder(tmp_path):
    first = pretrained.load(GOLDEN / "bert")
    second = first.with_weights({name: value[::-1] for name, value in first.weights.items()})
    second.export(tmp_path / "second")
    rows = pa.table({"a": TEXTS, "b": TEXTS, "label": ROWS["label"]})
    folders = {"a": GOLDEN / "bert", "b": tmp_path / "second"}
    columns = {name: {"kind": "text", "encoder": str(folder), "tune": "full"} for name, folder in folders.items()}

    def fit_graph(inputs, layer=first.net):
        nodes = [nn.Node(f"encoder_{name}", name, layer) for name in "ba"]
        graph = nn.Graph(nodes, ["encoder_a", "encoder_b"], [nn.Input(name, first.in_shape) for name in inputs])
        spec = sparkdl.DataSpec(["a", "b"], "label", columns=columns)
        return sparkdl.fit(rows, nn.Sequential([graph, nn.Dense(2)]), spec, optimizer={"lr": 1e-12}, workers=1)

    model = fit_graph("ab")
    expected = np.hstack([first.encode(TEXTS), second.encode(TEXTS)])
    np.testing.assert_allclose(model.embed(rows), expected, atol=1e-4)
    np.testing.assert_allclose(np.hstack([model.get_encoder(name).encode(TEXTS) for name in "ab"]), expected, atol=1e-4)
    with pytest.raises(ConfigError, match="in the order of the features, a, b"):
        fit_graph("ba")
    with pytest.raises(ConfigError, match="must have the architecture of"):
        fit_graph("ab", replace(first.net, depth=1))

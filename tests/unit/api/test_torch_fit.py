"""Fitting, storing and tuning PyTorch modules."""

from __future__ import annotations

import copy
import gc
import io
import os
import pickle
import subprocess
import sys

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn as tnn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl import DataSpec, nn, optim  # noqa: E402
from sparkdl.config import from_dict  # noqa: E402
from sparkdl.data import Tensor  # noqa: E402
from sparkdl.errors import ConfigError, DataError  # noqa: E402
from sparkdl.fitting.from_config import fit_from_config  # noqa: E402
from sparkdl.lake.registry.store import Registry  # noqa: E402
from sparkdl.nn.containers.operator_graph import OperatorGraph  # noqa: E402
from sparkdl.storage.files import LocalFiles  # noqa: E402
from sparkdl.train.matrices import bind_to_model  # noqa: E402
from sparkdl.tuning import fit_ensemble, search  # noqa: E402
from tests.support.lakes import TABLES, Tables, day, run_night  # noqa: E402

N = 24
RNG = np.random.default_rng(0)
X = RNG.normal(3, 2, (N, 2)).astype(np.float32)
ROWS = pd.DataFrame(
    {
        "history": list(RNG.integers(0, 9, (N, 3))),
        "item": RNG.integers(1, 9, N),
        "a": X[:, 0],
        "b": X[:, 1],
        "clicked": np.arange(N) % 2,
        "value": 100 + X[:, 0],
    }
)
CLICKS = DataSpec(["history", "item"], "clicked")
NUMBERS = DataSpec(["a", "b"], "clicked")
BCE = tnn.BCEWithLogitsLoss()


class Clicks(tnn.Module):
    def __init__(self, size=9):
        super().__init__()
        self.items = tnn.Embedding(size, 4, padding_idx=0)
        self.scale = tnn.Parameter(torch.tensor(1.0))

    def forward(self, history, item):
        return self.scale * (self.items(history).mean(1) * self.items(item)).sum(1)


class Net(tnn.Module):
    def __init__(self, hidden: int = 4, outputs: int = 2):
        super().__init__()
        self.encoder = tnn.Sequential(tnn.Linear(2, hidden), tnn.Tanh())
        self.head = tnn.Linear(hidden, outputs)

    def forward(self, x):
        return self.head(self.encoder(x))


class Heads(Net):
    def forward(self, x):
        z = super().forward(x)
        return z, z.sum(1)


def fit(module, spec=NUMBERS, rows=ROWS, **options):
    return sparkdl.fit(rows, module, spec, **{"training": {"epochs": 2}, "workers": 1, **options})


def column(name):
    return torch.tensor(np.stack(ROWS[name]))


def assert_same_state(actual, expected, atol=0.0):
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=atol)


def train_with_torch(module, compute_loss):
    module = copy.deepcopy(module)
    optimizer = torch.optim.SGD(module.parameters(), 0.01)
    for _ in range(2):
        optimizer.zero_grad()
        compute_loss(module).backward()
        optimizer.step()
    return module.state_dict()


@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate"])
def test_two_steps_match_pytorch_and_leave_the_module_unchanged(strategy):
    module = Clicks()
    before = copy.deepcopy(module.state_dict())
    model = fit(module, CLICKS, loss=BCE, optimizer=optim.SGD(0.01), workers=2, strategy=strategy)
    inputs = column("history"), column("item")
    expected = train_with_torch(module, lambda m: BCE(m(*inputs), column("clicked").float()))
    assert_same_state(model.to_torch().state_dict(), expected, 1e-6)
    assert_same_state(module.state_dict(), before)
    np.testing.assert_allclose(model.predict(ROWS)[:, 0], model.to_torch()(*inputs).sigmoid().detach(), atol=1e-6)
    assert "auc" in model.evaluate(ROWS)
    assert not vars(model.model.net)["_initial_values"]


def test_training_holds_no_further_copy_of_the_weights():
    module = Net(hidden=1237)
    module.encoder[0].bias.requires_grad_(False)
    copies = []

    class CountCopies(sparkdl.Callback):
        def step_end(self, run, logs):
            graphs = [each for each in gc.get_objects() if type(each) is OperatorGraph]
            initial = [value for graph in graphs for value in vars(graph).get("_initial_values", {}).values()]
            copies.append(sum(1237 in value.shape for value in initial))

    model = fit(module, callbacks=[CountCopies()], training={"epochs": 1})
    assert set(copies) == {0}
    assert model._module.head.weight.untyped_storage().nbytes() == 4
    trained = model.to_torch()
    assert all(p.is_contiguous() for p in trained.parameters())
    assert [p.requires_grad for p in trained.parameters()] == [p.requires_grad for p in module.parameters()]
    np.testing.assert_allclose(model.predict(ROWS), trained(torch.tensor(X)).softmax(1).detach(), atol=1e-5)


@pytest.mark.parametrize("strategy", ["model_averaging", "gossip", "parameter_server", "hogwild", "lbfgs"])
def test_other_strategies_lower_the_loss(strategy):
    torch.manual_seed(0)
    module = Clicks()
    model = fit(module, CLICKS, loss=BCE, workers=2, strategy=strategy)
    before = BCE(module(column("history"), column("item")), column("clicked").float()).item()
    assert model.evaluate(ROWS)["loss"] < before


def test_regression_targets_and_stacked_features_are_not_scaled():
    module = Net(outputs=1)
    model = fit(module, DataSpec(["a", "b"], "value"), loss=tnn.MSELoss(), optimizer=optim.SGD(0.01))
    expected = train_with_torch(module, lambda m: F.mse_loss(m(torch.tensor(X))[:, 0], column("value")))
    assert_same_state(model.state_dict(), expected, 1e-4)


def test_labels_are_class_indices_or_sorted_strings():
    assert fit(Net(outputs=4), rows=ROWS.assign(clicked=ROWS.clicked * 2 + 1)).classes == (0, 1, 2, 3)
    words = ROWS.assign(clicked=np.where(ROWS.clicked, "no", "yes"))
    model = fit(Net(outputs=1), rows=words, loss=BCE)
    assert model.classes == ("no", "yes")
    assert set(model.predict_labels(words)) <= {"no", "yes"}
    with pytest.raises(DataError, match="label 2 is not one of the 2 classes"):
        fit(Net(), rows=ROWS.assign(clicked=ROWS.clicked + 1))


def test_each_argument_gets_the_type_and_the_rank_that_it_needs():
    class Mixed(tnn.Module):
        def __init__(self):
            super().__init__()
            self.table = tnn.Embedding(9, 2)
            self.linear = tnn.Linear(1, 2)

        def forward(self, code, count, flag, wide):
            return torch.where(flag[:, None], self.table(code), self.linear(count)) + (wide % 2)[:, None]

    rows = ROWS.assign(code=ROWS.item * 1.0, flag=ROWS.a > 3, wide=2**53 - ROWS.item)
    model = fit(Mixed(), DataSpec(["code", "item", "flag", "wide"], "clicked"), rows)
    z = model.to_torch()(column("item"), column("item")[:, None].float(), column("a") > 3, 2**53 - column("item"))
    np.testing.assert_allclose(model.predict(rows), z.softmax(1).detach(), atol=1e-6)
    for name, value, reason in [
        ("wide", 2**53 + 1, r"beyond 2\*\*53"),
        ("code", 0.5, "not an integer"),
        ("item", None, "null"),
        ("flag", "yes", "has type"),
    ]:
        with pytest.raises(DataError, match=f"column '{name}'.*{reason}"):
            model.predict([{**rows.iloc[0].to_dict(), name: value}] * 2)


def test_nested_arrays_keep_their_shape_as_features_and_labels():
    pixels = RNG.normal(size=(N, 2, 3, 4)).astype(np.float32)
    masks = RNG.integers(0, 3, (N, 3, 4))
    module = tnn.Conv2d(2, 3, 1)
    rows = pd.DataFrame({"pixels": list(pixels), "mask": list(masks)})
    model = fit(module, DataSpec("pixels", "mask"), rows, loss=F.cross_entropy, optimizer=optim.SGD(0.01))
    expected = train_with_torch(module, lambda m: F.cross_entropy(m(torch.tensor(pixels)), torch.tensor(masks)))
    assert_same_state(model.state_dict(), expected, 1e-6)
    np.testing.assert_allclose(model.predict(pixels).sum(axis=1), np.ones((N, 3, 4)), atol=1e-6)


def test_images_arrive_channels_first():
    pixels = RNG.integers(0, 256, (N, 4, 5, 3), np.uint8)
    files = [io.BytesIO() for _ in pixels]
    for image, file in zip(pixels, files, strict=True):
        Image.fromarray(image).save(file, "png")
    rows = ROWS.assign(image=[file.getvalue() for file in files])
    module = tnn.Sequential(tnn.Conv2d(3, 2, (4, 5)), tnn.Flatten())
    model = fit(module, DataSpec("image", "clicked", image="encoded", shape=(4, 5, 3), scale=1 / 255), rows)
    z = model.to_torch()(torch.tensor(pixels).permute(0, 3, 1, 2) / 255)
    np.testing.assert_allclose(model.predict(rows), z.softmax(1).detach(), atol=1e-5)


def test_requested_preprocessing_is_applied():
    for spec in (
        DataSpec(["a", "b"], "clicked", standardize=True),
        DataSpec(["a", "b"], "clicked", numbers="standard"),
    ):
        model = fit(Net(), spec)
        z = model.to_torch()(torch.tensor((X - X.mean(0)) / X.std(0)))
        np.testing.assert_allclose(model.predict(ROWS), z.softmax(1).detach(), atol=1e-5)


@pytest.mark.parametrize(
    ("changes", "rows", "message"),
    [
        ({"standardize": True}, ROWS, "apply to a single input of floats"),
        ({"columns": {"item": "category"}}, ROWS, "'item' has Category"),
        ({"features": ["history", "item", "a"]}, ROWS, r"one column per argument of Clicks.forward\(history, item\)"),
        ({}, ROWS.assign(item="pen"), "column 'item' has type .*string"),
        ({"columns": {"history": Tensor((2,), "int64")}}, ROWS.assign(history=[[1, 2], [1]] * 12), "wrong length"),
        ({"columns": {"history": Tensor((4,), "int64")}}, ROWS, "3 elements, expected 4"),
    ],
)
def test_unsuitable_columns_and_options_are_refused(changes, rows, message):
    with pytest.raises((ConfigError, DataError), match=message):
        fit(Clicks(), {"features": ["history", "item"], "label": "clicked", **changes}, rows, loss=BCE)


def test_several_outputs_take_a_list_or_a_function():
    module = Heads()
    spec = DataSpec(["a", "b"], ["clicked", "value"])

    def with_torch(outputs, y):
        return F.cross_entropy(outputs[0], y[:, 0].long()) + F.l1_loss(outputs[1], y[:, 1])

    def with_numpy(outputs, y):
        z, value = outputs
        return np.log(np.exp(z).sum(axis=1)) - np.where(y[:, 0], z[:, 1], z[:, 0]) + np.abs(value - y[:, 1])

    y = torch.stack([column("clicked"), column("value")], 1)
    expected = train_with_torch(module, lambda m: with_torch(m(torch.tensor(X)), y))
    for loss in ([tnn.CrossEntropyLoss(), "mae"], with_torch, with_numpy):
        assert_same_state(fit(module, spec, loss=loss, optimizer=optim.SGD(0.01)).state_dict(), expected, 1e-6)


def test_large_embeddings_get_sparse_updates():
    tasks = []
    module = Clicks(300_000)
    model = fit(module, CLICKS, loss=BCE, optimizer=optim.AdamW(weight_decay=0.5), workers=2, on_start=tasks.append)
    assert tasks[0].sparse_embeddings is not None
    assert len(pickle.dumps(tasks[0])) < 100_000
    changed = (model.state_dict()["items.weight"] != module.items.weight).any(1)
    assert changed[1:9].all()
    assert not changed[9:].any()


def test_resuming_ignores_the_new_random_weights_even_of_frozen_layers(tmp_path):
    module = Net()
    module.head.bias.requires_grad_(False)
    whole = fit(module, freeze=["encoder"], training={"epochs": 3})
    fit(module, freeze=["encoder"], checkpoints=tmp_path)
    other = Net()
    other.head.bias.requires_grad_(False)
    resumed = fit(other, freeze=["encoder"], training={"epochs": 3}, checkpoints=tmp_path)
    assert resumed.updates == 1
    assert_same_state(resumed.state_dict(), whole.state_dict())
    changed = [name for name, value in module.state_dict().items() if not value.equal(whole.state_dict()[name])]
    assert changed == ["head.weight"]
    with pytest.raises(ConfigError, match=r"model\.checksum was"):
        fit(Net(5), freeze=["encoder"], checkpoints=tmp_path, training={"epochs": 3})


def test_a_saved_model_needs_no_torch_and_can_be_fine_tuned(tmp_path):
    loss = tnn.BCEWithLogitsLoss(pos_weight=torch.tensor(2.0))
    pq.write_table(pa.Table.from_pandas(ROWS), tmp_path / "rows.parquet")
    (tmp_path / "torch.py").write_text("raise ImportError('PyTorch is not installed')")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
        model = fit(Clicks(), CLICKS, tmp_path / "rows.parquet", loss=loss, workers=2, backend="processes")
        model.save(tmp_path / "model")
        code = "import sparkdl; m = sparkdl.load('model'); print(m.evaluate('rows.parquet')['loss'], *m.state_dict())"
        printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True).split()
    assert float(printed[0]) == pytest.approx(model.evaluate(ROWS)["loss"])
    assert printed[1:] == ["scale", "items.weight"]
    assert b"torch" not in pickle.dumps(model)
    loaded = sparkdl.load(tmp_path / "model")
    assert_same_state(loaded.to_torch(Clicks()).state_dict(), model.state_dict())
    with pytest.raises(ConfigError, match="needs an instance"):
        loaded.to_torch()
    with pytest.raises(ConfigError, match="architecture"):
        loaded.to_torch(Net())
    tuned = fit(Clicks(), CLICKS, loss=loss, weights=tmp_path / "model", optimizer=optim.SGD(1e-9))
    assert_same_state(tuned.state_dict(), model.state_dict(), 1e-6)


def test_inspection_works_and_unsupported_features_say_so(tmp_path):
    model = fit(Clicks(), CLICKS, loss=BCE)
    assert len(model.summary(cost=True)) < 1000
    model.report(ROWS).save(tmp_path / "report.html")
    assert "%input" not in (tmp_path / "report.html").read_text()
    assert model.explain(ROWS[:2]).values.shape == (2, 2)
    for call in (lambda: model.embed(ROWS), lambda: model.save_onnx(tmp_path / "m.onnx")):
        with pytest.raises(ValueError, match="to_torch"):
            call()
    with pytest.raises(ConfigError, match="Sequential"):
        fit(Net(), strategy="model_parallel", workers=2)
    with pytest.raises(ConfigError, match="dropout or batch normalization"):
        fit(tnn.Sequential(tnn.Dropout(), Net()), strategy="lbfgs")


def test_muon_orthogonalizes_hidden_kernels_by_output_channel():
    module = tnn.Sequential(tnn.Conv1d(2, 3, 4), tnn.Flatten(), tnn.Linear(3, 2))
    net = nn.from_torch(module, torch.zeros(2, 2, 4))
    model = nn.Model(net, nn.MSE(), net.in_shape)
    muon = bind_to_model(optim.Muon(1.0, weight_decay=0.0), model)
    assert muon._depths == {"0.weight": 1}
    params = np.zeros(model.layout.size)
    muon.step(params, RNG.normal(size=params.size), muon.init(params), 1.0, model.layout.segments)
    update = model.layout.view_by_name(params)["0.weight"].reshape(3, 8) / (0.2 * 8**0.5)
    np.testing.assert_allclose(np.linalg.svd(update, compute_uv=False), 1, atol=0.35)


def test_a_configuration_names_a_module_class():
    table = {
        "data": {"train": "rows", "features": ["a", "b"], "label": "clicked"},
        "model": {"function": f"{__name__}:Net", "hidden": 3},
    }
    config = from_dict(table | {"training": {"epochs": 1, "workers": 1}}, allow_code=[__name__])
    first, second = (fit_from_config(config, ROWS) for _ in range(2))
    assert first.to_torch().head.in_features == 3
    assert_same_state(first.state_dict(), second.state_dict())


def test_retraining_fine_tunes_the_production_module(tmp_path):
    tables = TABLES | {"model": {"function": f"{__name__}:Net"}}
    config = from_dict(tables, folder=str(tmp_path), allow_code=[__name__])
    registry = Registry(LocalFiles(), config.registry.path, config.registry.name)
    lake = Tables({number: day(number) for number in range(1, 5)})
    run_night(config, registry, lake, 3)
    first = sparkdl.load(registry.get_production_version().model_path).state_dict()
    slow = from_dict(tables | {"optimizer": {"name": "adam", "lr": 1e-9}}, folder=str(tmp_path), allow_code=[__name__])
    run_night(slow, registry, lake, 4)
    (_, newest) = sorted(tmp_path.rglob("versions/*/**/model.json"))
    assert_same_state(sparkdl.load(newest.parent).state_dict(), first, 1e-6)


def test_small_worker_batches_synchronize_batch_normalization():
    module = tnn.Sequential(tnn.BatchNorm1d(2), Net())
    model = fit(module, optimizer=optim.SGD(0.01), workers=4)
    expected = train_with_torch(module, lambda m: F.cross_entropy(m(torch.tensor(X)), column("clicked")))
    assert_same_state(model.state_dict(), expected, 1e-5)


def test_native_layers_take_only_the_torch_losses_that_are_built_in():
    assert fit(nn.Dense(1), loss=BCE).model.loss == nn.BinaryCrossEntropy()
    for loss in (tnn.NLLLoss(), lambda z, y: 2 * F.cross_entropy(z, y)):
        with pytest.raises(ConfigError, match="the network must be a PyTorch module"):
            fit(nn.Dense(2), loss=loss)


def test_a_lazy_module_is_refused():
    with pytest.raises(ValueError, match="has lazy layers"):
        fit(tnn.LazyLinear(2))


def test_tags_are_targets_of_a_binary_loss():
    rows = ROWS.assign(tags=[[], [7], [3, 7]] * (N // 3))
    model = fit(Net(), DataSpec(["a", "b"], "tags", tags=[3, 7]), rows, loss=tnn.BCEWithLogitsLoss(torch.ones(2)))
    assert model.targets == (3, 7)


def test_a_search_varies_the_arguments_of_a_module_class():
    options = {"sampler": "grid", "loss": F.cross_entropy, "training": {"epochs": 1}, "valid": ROWS}
    result = search(ROWS, Net, NUMBERS, {"model.hidden": [3, 5]}, **options)
    assert [record.error for record in result.records] == [None, None]
    assert result.model.to_torch().head.in_features == result.records[0].trial.values["model.hidden"]


def test_an_ensemble_of_modules_predicts():
    model = fit_ensemble(ROWS, Clicks, CLICKS, 2, loss=BCE, training={"epochs": 1})
    assert model.predict(ROWS).shape == (N, 1)


def test_an_estimator_takes_vectors_and_is_saved_without_the_module(spark, tmp_path):
    from pyspark.ml.linalg import Vectors

    from sparkdl.ml import NeuralNetworkClassificationModel, NeuralNetworkClassifier

    vectors = [Vectors.dense([1, 2, 3]), Vectors.sparse(3, {1: 5})]
    df = spark.createDataFrame([(vectors[i % 2], i % 9, i % 2 * 1.0) for i in range(N)], ["history", "item", "label"])
    estimator = NeuralNetworkClassifier(
        network=Clicks(), loss=BCE, featuresCol=["history", "item"], maxIter=1, numWorkers=2
    )
    stage = estimator.fit(df)
    stage.save(str(tmp_path / "stage"))
    scored = NeuralNetworkClassificationModel.load(str(tmp_path / "stage")).transform(df).collect()
    history = torch.tensor(np.array([row.history.toArray() for row in scored])).long()
    z = stage.trained.to_torch()(history, torch.tensor([row.item for row in scored]))
    np.testing.assert_allclose([row.probability[1] for row in scored], z.sigmoid().detach(), atol=1e-6)


def test_a_wrong_number_of_outputs_is_explained_without_native_layers():
    with pytest.raises(ConfigError, match=r"gives \(3,\)\. Make it return the shape \(N, 2\)\. The 2 classes"):
        fit(Net(outputs=3), rows=ROWS.assign(clicked=np.where(ROWS.clicked, "no", "yes")))


def test_the_baseline_of_balanced_classes_is_a_log_probability(caplog):
    fit(tnn.Sequential(Net(), tnn.LogSoftmax(1)), rows=ROWS.assign(a=0.0, b=0.0), loss=tnn.NLLLoss())
    assert "against 0.6931" in caplog.text


def test_a_module_may_hold_the_activations_of_an_earlier_call():
    module = Net()
    module.activations = [module.encoder(torch.tensor(X))]
    assert fit(module).to_torch().activations[0].shape == (N, 4)


class SharesOneMatrix(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(2, 64)
        self.shared = torch.nn.Linear(64, 64)
        self.wide = torch.nn.Linear(64, 96)
        self.last = torch.nn.Linear(96, 2)

    def forward(self, x):
        h = self.shared(self.first(x).relu()) @ self.shared.weight
        return self.last(self.wide(h.reshape(-1, 1, 64)).relu()).flatten(1)


def test_linear_weights_are_quantized_and_keep_their_shape_in_the_state(tmp_path):
    x = np.random.default_rng(0).normal(size=(64, 2)).astype(np.float32)
    rows = {"a": x[:, 0], "b": x[:, 1], "y": (x[:, 0] > 0) * 1}
    model = sparkdl.fit(pa.table(rows), SharesOneMatrix(), sparkdl.DataSpec(["a", "b"], "y"), workers=1)
    model.quantized().quantized().save(tmp_path / "int8")
    small = sparkdl.load(tmp_path / "int8")
    assert list(small.model.constants) == ["wide.weight"]
    np.testing.assert_allclose(small.predict(rows), model.predict(rows), atol=0.02)
    for name, value in model.state_dict().items():
        np.testing.assert_allclose(small.state_dict()[name], value, atol=0.005)

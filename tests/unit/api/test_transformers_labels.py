"""Imported transformers modules keep their label names and their own loss."""

import enum
from functools import partial

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.config import settings
from sparkdl.config.choices import ModelConfig
from sparkdl.nn.losses.standardized import unwrap_loss
from tests.support.commands import require_success
from tests.support.defaults import patch_options
from tests.support.earlier_checkpoints import forget_inference

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

NAMES = ("refund", "card", "fee")
PLACEHOLDERS = ("LABEL_0", "LABEL_1", "LABEL_2")
X = np.random.default_rng(0).normal(size=(24, 2)).tolist()


class Named(torch.nn.Linear):
    def __init__(self, names=NAMES):
        super().__init__(2, len(names))
        self.config = pytest.importorskip("transformers").BertConfig(id2label=dict(enumerate(names)))


class OwnLoss(torch.nn.Linear):
    def __init__(self, power):
        super().__init__(2, 1)
        self.power = power

    def forward(self, x, labels=None):
        z = super().forward(x)
        return z if labels is None else (((z[:, 0] - labels).abs() ** self.power).mean(), z)


def fit(rows, *arguments, **options):
    return sparkdl.fit(pd.DataFrame(rows), *arguments, epochs=1, workers=1, **options)


@pytest.mark.parametrize(
    ("names", "labels", "expected", "warns"),
    [
        (NAMES, NAMES, NAMES, False),
        (NAMES, NAMES[:2], NAMES, False),
        (PLACEHOLDERS, NAMES, tuple(sorted(NAMES)), False),
        (("c", "b", "a"), NAMES, tuple(sorted(NAMES)), True),
    ],
)
def test_classes_and_the_copy_agree(names, labels, expected, warns, caplog):
    module = Named(names)
    model = fit({"x": X, "y": list(labels) * (24 // len(labels))}, module, label="y")
    config = model.to_torch().config
    assert model.classes == tuple(config.id2label.values()) == tuple(config.label2id) == expected
    assert tuple(module.config.id2label.values()) == names
    assert ("id2label" in caplog.text) == warns


def test_labels_match_in_any_case_and_never_move_to_another_output():
    rows = {"x": X, "y": list(NAMES) * 8}
    assert fit(rows, Named(tuple(map(str.upper, NAMES))), label="y").classes == NAMES
    module = Named(("c", "b", min(NAMES)))
    order = [*sorted(NAMES)[1:], min(NAMES)]
    with pytest.raises(sparkdl.errors.ConfigError) as error:
        fit(rows, module, label="y")
    assert f"classes={order}" in str(error.value)
    assert list(fit(rows, module, label="y", classes=order).classes) == order


@pytest.mark.parametrize("call", [{"label": "y"}, {"spec": DataSpec("x", "y")}])
def test_tags_follow_the_names(call):
    model = fit({"x": X, "y": [["card", "refund"], ["card"], []] * 8}, Named(), **call)
    assert model.targets == NAMES


def test_a_checkpoint_with_sorted_classes_resumes(tmp_path):
    rows = pd.DataFrame({"x": X, "y": NAMES * 8})
    for epochs, names in enumerate((PLACEHOLDERS, NAMES), 1):
        model = sparkdl.fit(rows, Named(names), DataSpec("x", "y"), epochs=epochs, checkpoints=tmp_path, workers=1)
    assert model.classes == tuple(sorted(NAMES))


@pytest.mark.parametrize(
    ("module", "labels"),
    [(Named, [["card", "refund"], ["fee"], []] * 8), (partial(OwnLoss, 3), np.linspace(0, 1, 24))],
    ids=["tags", "loss"],
)
def test_a_released_run_keeps_its_tags_and_its_loss(module, labels, tmp_path, monkeypatch):
    rows = pd.DataFrame({"x": X, "y": labels})
    options = {"label": "y", "checkpoints": tmp_path, "workers": 1}
    with monkeypatch.context() as patch:
        patch_options(patch, settings.RunOptions, imports_training_step=False)
        patch.setattr("sparkdl.fitting.arguments.torch.modules.follow_label_names", lambda _, spec, *rest: (spec, None))
        patch.setattr("sparkdl.api.importing.torch_arguments.is_fallback_loss", lambda loss: False)
        first = sparkdl.fit(rows, module(), epochs=1, **options)
    forget_inference(tmp_path)
    for epochs in (2, 3):
        model = sparkdl.fit(rows, module(), epochs=epochs, **options)
        assert (model.targets, model.model.loss) == (first.targets, first.model.loss)
        assert model.history[0] == first.history[0]


def test_a_configured_function_follows_the_names():
    net = ModelConfig(function=f"{__name__}:Named")
    assert fit({"x": X, "y": NAMES * 8}, net, label="y").classes == NAMES


def test_a_search_follows_the_names():
    from sparkdl.tuning import GridSearch, search

    rows = pd.DataFrame({"x": X, "y": NAMES * 8})
    spec = DataSpec("x", "y")
    result = search(rows, Named(), spec, {"optimizer.lr": [0.1]}, valid=rows, sampler=GridSearch())
    assert result.model.classes == NAMES


@pytest.mark.parametrize(
    ("power", "loss", "expected"), [(3, None, nn.GraphLoss), (2, None, nn.MSE), (3, "mse", nn.MSE)]
)
def test_the_short_call_prefers_the_own_loss(power, loss, expected):
    model = fit({"x": X, "y": np.linspace(0, 1, 24)}, OwnLoss(power), label="y", loss=loss)
    assert type(unwrap_loss(model.model.loss)) is expected


def test_sample_weights_rule_out_an_own_loss_of_the_whole_batch():
    rows = {"x": X, "y": np.linspace(0, 1, 24), "w": [1.0, 2.0] * 12}
    with pytest.raises(sparkdl.errors.ConfigError, match="one value per row"):
        fit(rows, OwnLoss(3), {"weight": "w"}, label="y")
    assert fit(rows, OwnLoss(3), {"weight": "w"}, label="y", loss="mse").model.loss == nn.MSE()


@pytest.mark.parametrize(("more", "expected"), [([], nn.GraphLoss), (["loss.name=mse"], nn.MSE)])
def test_the_command_prefers_the_own_loss(more, expected, tmp_path):
    pd.DataFrame({"x": X, "y": np.linspace(0, 1, 24)}).to_parquet(tmp_path / "rows.parquet")
    keys = [f"model.function={__name__}:OwnLoss", "model.power=3", "training.epochs=1", *more]
    paths = ["--data", tmp_path / "rows.parquet", "--output", tmp_path / "model"]
    require_success("train", *paths, "--label=y", f"--allow-code={__name__}", *(f"--set={key}" for key in keys))
    assert type(sparkdl.load(tmp_path / "model").model.loss) is expected


def test_the_estimators_keep_the_loss_and_the_names(spark):
    from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor

    df = spark.createDataFrame([(x, x[0], NAMES[i % 3]) for i, x in enumerate(X)], ["features", "label", "topic"])
    options = {"training": {"epochs": 1}, "numWorkers": 1}
    regressor = NeuralNetworkRegressor(network=OwnLoss(3), **options).fit(df)
    assert isinstance(regressor.trained.model.loss, nn.GraphLoss)
    assert len(regressor.transform(df).collect()) == 24
    assert NeuralNetworkClassifier(network=Named(), labelCol="topic", **options).fit(df).trained.classes == NAMES


def test_a_token_classifier_gives_a_name_per_position(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=9, id2label=dict(enumerate(NAMES)), **sizes)
    ids = [list(range(1, 4 + i % 5)) for i in range(24)]
    masks = [[1] * len(row) for row in ids]
    rows = {"input_ids": ids, "attention_mask": masks, "labels": [[k % 3 for k in row] for row in ids]}
    fit(rows, transformers.BertForTokenClassification(config), label="labels").save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    best = model.predict(rows).argmax(-1)
    expected = [[NAMES[k] for k in each[: len(row)]] for each, row in zip(best, ids, strict=True)]
    assert model.predict_labels(rows).tolist() == expected


def test_a_mode_in_an_enum_is_no_lost_state(caplog):
    modes = enum.Enum("Mode", ["EVAL", "TRAIN"])

    class Switching(torch.nn.Linear):
        def train(self, mode=True):
            self.mode = modes(1 + mode)
            return super().train(mode)

    fit({"x": X, "y": NAMES * 8}, Switching(2, 3).train(), label="y")
    assert "may not train" not in caplog.text

"""A model lists each setting with its source, and gives the arguments and the configuration that repeat its fit."""

import importlib
import json
import tomllib

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn, optim, plan, tuning
from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.config.choices import ModelConfig
from sparkdl.errors import ConfigError
from sparkdl.fitting.defaults import large_batch
from sparkdl.strategies import ModelAveraging
from tests.support.task_cases import CASES

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = CASES["classification"].make_rows(600, 0)
FEW = ROWS.slice(0, 36)
SPEC = {"features": ["x", "z", "side"], "label": "y"}
SHORT = {"epochs": 2}
TABULAR = ("the tabular network, by rows and columns", "sparkdl.apps.tabular.defaults")


def reload(model, folder):
    model.save(folder / "model")
    return sparkdl.load(folder / "model")


def run_toml(model, data, folder):
    (folder / "repeat.toml").write_text(model.settings.to_toml())
    assert main(["train", str(folder / "repeat.toml"), "--data", str(data), "--output", str(folder / "again")]) == 0
    return sparkdl.load(folder / "again")


def assert_repeats(model, rows, folder):
    loaded = reload(model, folder)
    assert loaded.settings == model.settings
    np.testing.assert_array_equal(sparkdl.fit(rows, **loaded.settings.to_arguments()).params, model.params)
    pq.write_table(rows, folder / "rows.parquet")
    np.testing.assert_array_equal(run_toml(loaded, folder / "rows.parquet", folder).params, model.params)


@pytest.fixture(scope="module")
def model():
    return sparkdl.fit(ROWS, {"name": "tabular", "hidden": 16}, SPEC, training=SHORT, optimizer={"lr": 0.02})


def test_each_value_names_the_source_that_chose_it(model):
    settings = model.settings
    assert settings["training.batch_size"] == (32, *TABULAR)  # although 32 is also the plain default
    assert settings["data.valid_fraction"] == (0.15, *TABULAR)
    assert settings["model.members"] == (4, *TABULAR)
    assert settings["optimizer.name"] == ("muon", "bagging on small tables", "sparkdl.apps.tabular.bagging")
    assert settings["model.bags"][:2] == (1, "no bagging, because training.epochs limits the work")
    assert settings["training.seed"] == (0, "default", "")
    given = {key for key, setting in settings.items() if setting.source == "user"}
    assert given == {"data.features", "data.label", "model.name", "model.hidden", "training.epochs", "optimizer.lr"}
    for module in {setting.module for setting in settings.values()} - {""}:
        importlib.import_module(module)


def test_the_printed_table_and_the_report_show_the_sources(model, tmp_path):
    assert ["optimizer.lr", "0.02", "user"] in [line.split() for line in str(model.settings).splitlines()]
    assert "training.seed" not in str(model.settings)
    assert TABULAR[0] in reload(model, tmp_path).report().html


def test_large_data_names_the_rule_of_large_batches(monkeypatch):
    monkeypatch.setattr(large_batch, "MANY_ROWS", 100)
    setting = sparkdl.fit(ROWS, "tabular", SPEC, training=SHORT).settings["training.batch_size"]
    assert setting == (1024, "large batches above 100,000 rows", TABULAR[1])


def test_fine_tuning_credits_the_stored_model(model, tmp_path):
    model.save(tmp_path / "first")
    tuned = sparkdl.fit(FEW, "tabular", SPEC, training=SHORT, weights=tmp_path / "first")
    assert tuned.settings["model.hidden"][:2] == (16, "stored model")
    assert_repeats(tuned, FEW, tmp_path)


def test_a_derived_period_is_the_one_that_the_workers_used():
    trained = sparkdl.fit(FEW, "mlp", SPEC, training=SHORT, strategy="model_averaging", workers=2)
    period = trained.settings["strategy.period"]
    assert (period.value, period.module) == (trained.history["period"][-1], "sparkdl.train.local_steps")
    rates = {"table_embedding_0/side/E": pytest.approx(2 * 2**0.5), "*/E": 2}
    assert trained.settings["optimizer.rates"] == (rates, *period[1:])


@pytest.mark.long
def test_the_planner_lists_the_settings_of_the_fit(model):
    sections = {"model": {"hidden": 16}, "training": SHORT | {"backend": "threads"}, "optimizer": {"lr": 0.02}}
    planned = plan(from_dict({"data": SPEC | {"train": "unused"}, **sections}), ROWS, workers=[1])
    assert planned.settings == model.settings
    assert str(model.settings) in str(planned)
    assert json.loads(json.dumps(planned.to_json()))["settings"]["training.batch_size"]["source"] == TABULAR[0]


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_the_fit_of_each_task_repeats(name, tmp_path):
    rows = CASES[name].make_rows(520 if name == "classification" else 160, 0)
    training = SHORT if name in ("anomaly", "autoencoder") else {}  # these would take 300 epochs
    assert_repeats(CASES[name].fit(rows, training=training), rows, tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        {"net": [nn.Dense(8), nn.BatchNorm(), nn.Dense(3)], "workers": 3, "optimizer": "sgd", "scale_lr": True},
        {"strategy": ModelAveraging(8, optim.DiLoCo()), "workers": 2, "schedule": "cosine"},
        {"net": {"name": "mlp", "hidden": [4]}, "strategy": "lbfgs"},
        {"training": {"epochs": 2, "batch_size": 32, "clip_norm": 0.1, "seed": 3}, "classes": ["mid", "low", "high"]},
        {"callbacks": [sparkdl.BestModel("val_f1"), sparkdl.train.TimeBudget(1e6)], "metrics": ["f1"]},
    ],
)
@pytest.mark.quick_sample
def test_a_fit_with_settings_repeats(arguments, tmp_path):
    trained = sparkdl.fit(FEW, spec=SPEC, **{"net": {"name": "tabular", "hidden": 8}, "training": SHORT} | arguments)
    assert_repeats(trained, FEW, tmp_path)


@pytest.mark.long
def test_a_command_that_guessed_codes_repeats(tmp_path):
    rows = ROWS.append_column("zip", pa.array(10_000 + 37 * (np.arange(600) % 40)))
    pyarrow.csv.write_csv(rows, tmp_path / "rows.csv")
    paths = ["--data", str(tmp_path / "rows.csv"), "--output", str(tmp_path / "model")]
    assert main(["train", *paths, "--label", "y", "--set", "training.epochs=2"]) == 0
    trained = sparkdl.load(tmp_path / "model")
    assert "zip" in trained.data.spec.ambiguous
    np.testing.assert_array_equal(run_toml(trained, tmp_path / "rows.csv", tmp_path).params, trained.params)


def test_code_and_rows_must_be_passed_again():
    class Observer(sparkdl.Callback):
        pass

    own = {"net": lambda shape, outputs: nn.Dense(outputs), "callbacks": [Observer()], "valid": FEW}
    trained = sparkdl.fit(FEW, spec=SPEC, training=SHORT, **own)
    with pytest.raises(ConfigError, match="net, callbacks, valid"):
        trained.settings.to_arguments()
    with pytest.raises(ConfigError, match=r"fit: net\."):
        trained.settings.to_toml()
    np.testing.assert_array_equal(sparkdl.fit(FEW, **trained.settings.to_arguments(**own)).params, trained.params)


def test_retraining_accepts_the_configuration_of_a_fit_with_a_callback_and_validation_rows():
    class Observer(sparkdl.Callback):
        pass

    callbacks = [Observer(), sparkdl.EarlyStopping(patience=7)]
    text = sparkdl.fit(FEW, "mlp", SPEC, training=SHORT, callbacks=callbacks, valid=FEW).settings.to_toml()
    assert text.startswith("# The fit also had custom callbacks")
    sections = {"lake": {"path": "/lake", "partition": "day"}, "registry": {"path": "/registry", "name": "m"}}
    config = from_dict(tomllib.loads(text) | sections)
    assert [callback.patience for callback in config.training.callbacks] == [7]
    assert config.data.valid is None


def test_the_winner_of_a_search_has_sources_but_no_arguments():
    result = tuning.search(FEW, "tabular", SPEC, {"optimizer.lr": [0.03]}, sampler="grid", training=SHORT)
    settings = result.model.settings
    assert settings["training.batch_size"][1:] == TABULAR
    with pytest.raises(ConfigError, match="single call of fit"):
        settings.to_arguments()


def test_the_other_arguments_of_fit_are_listed():
    classes = ["mid", "low", "high"]
    training = SHORT | {"clip_norm": 1.0}
    trained = sparkdl.fit(FEW, "mlp", SPEC, training=training, classes=classes, freeze="*/b", metrics=["f1"])
    given = {"data.classes": classes, "model.freeze": ["*/b"], "training.metrics": ["f1"], "training.clip_norm": 1.0}
    for key, value in given.items():
        assert trained.settings[key][:2] == (value, "user")
    assert trained.settings["model.hidden"].source == "default"


def test_a_forecaster_lists_its_series_instead_of_its_examples():
    case = CASES["forecasting"]
    settings = case.fit(case.make_rows(80, 0), training={"epochs": 1}).settings
    assert settings["timeseries.horizon"][:2] == (4, "user")
    assert not [key for key in settings if key.startswith("data.")]


def build_with_login(classes, width, hf_token, url, login):
    return nn.Sequential([nn.Dense(width), nn.Dense(classes)])


def test_no_file_holds_the_credentials_of_a_builder_function(tmp_path):
    secrets = {"hf_token": "made-up-1", "url": "https://me:made-up-2@example.invalid/x", "login": {"me": "made-up-3"}}
    net = ModelConfig(function=f"{__name__}:build_with_login", args={"width": 4, **secrets})
    trained = sparkdl.fit(FEW, net, SPEC, training=SHORT, checkpoints=tmp_path / "checkpoints")
    reload(trained, tmp_path).report().save(tmp_path / "report.html")
    assert [path.name for path in tmp_path.rglob("*.*") if b"made-up" in path.read_bytes()] == []
    assert trained.settings["model.width"].value == 4
    with pytest.raises(ConfigError, match="net="):
        trained.settings.to_arguments()

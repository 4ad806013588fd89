"""Settings that train differently compare and print differently, and copies train alike or warn."""

import json
import pickle
from dataclasses import asdict, replace

import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, Interactions, TimeSeries, Training
from sparkdl.config import from_dict, to_dict
from sparkdl.data import Category, Flip, RandomCrop
from sparkdl.optim import Clip, DiLoCo, SlowMo
from sparkdl.strategies import Gossip, ModelAveraging

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = DataSpec(["x"], "y")
MLP = {"name": "mlp", "hidden": [2]}
ROWS = pa.table({"x": [-2.0, -1.0, 1.0, 2.0], "y": [0, 0, 1, 1]})


def through_json(value):
    return json.loads(json.dumps(value))


@pytest.mark.parametrize(
    ("omitted", "explicit"),
    [
        (Training(), Training(10)),
        (Training(), replace(Training(), batch_size=32)),
        (SPEC, replace(SPEC, statistics_budget_mb=256.0)),
        (SPEC, replace(SPEC, valid_fraction=0.0)),
        (SPEC, replace(SPEC, task="quantile")),
        (ModelAveraging(), ModelAveraging(8)),
        (ModelAveraging(outer=DiLoCo()), ModelAveraging(outer=DiLoCo(0.7))),
        (Gossip(), Gossip(period=1)),
        (SlowMo(), SlowMo(0.5)),
    ],
)
def test_an_omitted_setting_differs_from_its_plain_default(omitted, explicit):
    assert omitted != explicit
    assert repr(omitted) != repr(explicit)
    for each in (omitted, explicit):
        assert each == replace(each) == pickle.loads(pickle.dumps(each))
        assert hash(each) == hash(replace(each))


def test_printed_settings_evaluate_to_equal_ones():
    assert "statistics_budget_mb" not in repr(SPEC)
    for each in (SPEC, replace(SPEC, task="quantile", statistics_budget_mb=256.0), Training(), Training(10)):
        assert eval(repr(each), {"DataSpec": DataSpec, "Training": Training, "Clip": Clip}) == each


def test_a_configuration_without_an_optimizer_differs_from_one_with_adam():
    table = {"data": {"train": "rows.csv", "features": ["x"], "label": "y"}}
    configs = [from_dict(table | more) for more in ({}, {"optimizer": "adam"}, {"optimizer": {"lr": 0.001}})]
    assert [configs.count(config) for config in configs] == [1, 1, 1]
    assert len(set(map(repr, configs))) == 3
    assert [from_dict(through_json(to_dict(config))) for config in configs] == configs


@pytest.mark.parametrize(
    "settings",
    [
        SPEC,
        DataSpec(["a", "b"], ["y", "z"], task="regression", valid_fraction=0.0, numbers="quantile"),
        DataSpec({"ids": ["a"]}, "y", task="quantile", columns={"a": Category(hash=50)}, missing=(), key="k"),
        Training(),
        Training(10, 32, clip=Clip(norm=1.0), augment=(Flip(), RandomCrop(2)), ema_decay=0.0),
        TimeSeries("store", "day", "sales", horizon=7),
        TimeSeries(None, "day", ["a", "b"], horizon=2),
        Interactions(time="t"),
    ],
)
def test_the_dict_form_round_trips_through_json(settings):
    assert type(settings).from_dict(through_json(settings.to_dict())) == settings


@pytest.mark.parametrize("as_object", [True, False])
@pytest.mark.parametrize(
    ("argument", "original", "lost"),
    [
        ("spec", SPEC, "valid_fraction=0.0"),
        ("training", Training(epochs=1), "set: batch_size=32."),
    ],
)
def test_a_copy_through_asdict_and_json_warns(argument, original, lost, as_object, caplog):
    copy = through_json(asdict(original))
    given = replace(type(original)(**copy)) if as_object else copy
    sparkdl.fit(ROWS, MLP, **{"spec": SPEC, argument: given}, workers=1)
    assert lost in caplog.text


def test_faithful_copies_and_explicit_defaults_do_not_warn(caplog, tmp_path):
    assert DataSpec(**asdict(SPEC)) == SPEC
    assert Training(**asdict(Training())) == Training()
    training = replace(Training(), epochs=10, batch_size=32)
    model = sparkdl.fit(ROWS, MLP, replace(SPEC, valid_fraction=0.0), training=training, workers=1)
    model.save(tmp_path / "model")
    stored = sparkdl.load(tmp_path / "model").data.spec
    assert stored == model.data.spec
    sparkdl.fit(ROWS, MLP, stored, training=through_json(asdict(training)), workers=1)
    assert "asdict" not in caplog.text


def test_a_copied_outer_optimizer_warns(caplog):
    strategy = {"name": "model_averaging", "outer": {"name": "diloco", **through_json(asdict(DiLoCo()))}}
    sparkdl.fit(ROWS, MLP, SPEC, strategy=strategy, workers=1)
    assert "lr=0.7, momentum=0.9" in caplog.text


def test_asdict_of_explicit_options_is_plain_data_that_a_configuration_accepts():
    table = asdict(Training(2, 32))
    assert b"sparkdl" not in pickle.dumps(table)
    section = {key: value for key, value in table.items() if key != "clip" and value is not None}
    config = from_dict({"data": {"train": "rows.csv", "features": ["x"], "label": "y"}, "training": section})
    assert config.training.settings == Training(2, 32)

"""Settings that train differently compare and print differently, and copies train alike."""

import json
import pickle
from dataclasses import asdict, replace

import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, Interactions, TimeSeries, Training
from sparkdl.config import from_dict, to_dict
from sparkdl.config.load import to_full_dict
from sparkdl.data import Category, Chat, Flip, RandomCrop, Words
from sparkdl.data.spec import set_default_category_count, spec_from_json, spec_to_json
from sparkdl.nn import Dense, InBatchContrastive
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
        (Training(), Training(augment=())),
        (Training(), Training(precision="float32")),
        (SPEC, replace(SPEC, standardize=False)),
        (Category(), Category(min_count=1)),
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
def test_a_copy_through_asdict_and_json_trains_the_same_model(as_object):
    originals = {"spec": SPEC, "training": Training(epochs=2)}
    copies = {name: through_json(asdict(original)) for name, original in originals.items()}
    if as_object:
        copies = {name: type(originals[name])(**copy) for name, copy in copies.items()}
        assert copies == originals
    model, repeated = (sparkdl.fit(ROWS, MLP, **arguments, workers=1) for arguments in (originals, copies))
    assert dict(repeated.settings) == dict(model.settings)
    assert (repeated.params == model.params).all()


@pytest.mark.parametrize("original", [DiLoCo(), SlowMo(), Category(), Words(), InBatchContrastive(), Chat("model")])
def test_a_component_survives_asdict_and_json(original):
    assert type(original)(**through_json(asdict(original))) == original


def test_plain_defaults_that_the_user_sets_are_kept(tmp_path):
    options = {"valid_fraction": 0.0, "min_category_count": 1, "category_dropout": 0.0}
    training = replace(Training(), epochs=10, batch_size=32)
    model = sparkdl.fit(ROWS, "tabular", replace(SPEC, **options), training=training, workers=1)
    expected = {f"data.{name}": value for name, value in options.items()}
    expected |= {"training.epochs": 10, "training.batch_size": 32}
    assert {key: model.settings[key][:2] for key in expected} == {key: (v, "user") for key, v in expected.items()}
    model.save(tmp_path / "model")
    assert sparkdl.load(tmp_path / "model").data.spec == model.data.spec


def test_a_fit_has_a_value_for_each_omitted_option():
    seen = []
    model = sparkdl.fit(ROWS, Dense(2), SPEC, workers=1, on_start=lambda fit_spec: seen.append(fit_spec.training))
    assert [(t.epochs, t.batch_size, t.augment, t.precision) for t in seen] == [(10, 32, (), "float32")]
    assert model.settings["training.augment"][:2] == ([], "default")
    assert model.settings["training.precision"][:2] == ("float32", "default")
    assert model.settings["data.scale"][:2] == (1.0, "default")


@pytest.mark.parametrize(
    ("strategy", "key", "value"), [("model_averaging", "optimizer_state", "keep"), ("gossip", "period", 1)]
)
def test_no_rule_is_credited_with_the_plain_default_of_a_strategy(strategy, key, value):
    model = sparkdl.fit(ROWS, MLP, SPEC, strategy=strategy, optimizer="sgd", epochs=1, workers=2)
    assert model.settings[f"strategy.{key}"][:2] == (value, "default")


@pytest.mark.parametrize(("given", "expected"), [({}, (20, 3.0)), ({"min_category_count": 10}, (10, 3.0))])
def test_a_stored_model_replaces_the_category_options_of_the_recipe_but_not_the_users(given, expected):
    spec = replace(SPEC, min_category_count=20, category_dropout=3.0)
    parent = sparkdl.fit(ROWS, "tabular", spec, epochs=1, workers=1)
    child = sparkdl.fit(ROWS, "tabular", replace(SPEC, **given), weights=parent, epochs=1, workers=1).data.spec
    assert (child.min_category_count, child.category_dropout) == expected


def test_a_recipes_low_category_count_stores_no_rare_values():
    spec = set_default_category_count(SPEC, 2)
    for each in (spec, spec_from_json(through_json(spec_to_json(spec)))):
        assert (each.resolved_min_category_count, each.min_stored_rows) == (2, 3)
        assert replace(each, min_category_count=2).min_stored_rows == 2


@pytest.mark.parametrize("options", [{}, {"scale": 2.0}, {"standardize": False}, {"standardize": True}])
def test_the_full_form_of_a_configuration_keeps_its_omissions(options):
    data = {"train": "rows.csv", "features": ["x"], "label": "y", "columns": {"x": "category"}, **options}
    config = from_dict({"data": data, "training": {"batch_size": 32}, "strategy": "gossip"})
    table = through_json(to_full_dict(config))
    assert (table["training"]["epochs"], table["data"]["columns"]["x"]["min_count"]) == (10, 1)
    assert from_dict(table) == config


def test_asdict_of_explicit_options_is_plain_data_that_a_configuration_accepts():
    table = asdict(Training(2, 32))
    assert b"sparkdl" not in pickle.dumps(table)
    section = {key: value for key, value in table.items() if key != "clip" and value is not None}
    config = from_dict({"data": {"train": "rows.csv", "features": ["x"], "label": "y"}, "training": section})
    assert config.training.settings == Training(2, 32)

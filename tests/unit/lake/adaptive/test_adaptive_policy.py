"""The adaptive policy on an in-memory lake, judged by the production model's error on later rows."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.config.retraining import TrainingWindowConfig
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.lake.adaptive import categories, update
from sparkdl.lake.adaptive.state import read_state
from sparkdl.lake.run.policy import choose_policy
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.records import encode_checksummed_json
from tests.support.lakes import Nights, line

pytestmark = pytest.mark.usefixtures("one_core")

# Setting the epochs would turn off the mixture of three networks, so large minibatches shorten these fits instead.
SMALL = {"model": {"members": 1, "hidden": 16}, "training": {"batch_size": 1024}}
FEW_EPOCHS = {"epochs": 6}


@pytest.fixture
def short_updates(monkeypatch):
    monkeypatch.setattr(update, "STEPS", 6)


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_a_run_of_several_fits_shows_one_verdict_and_each_warning_once(tmp_path, capsys, caplog):
    days = {day: line(day).append_column("leak", line(day)["y"]) for day in range(1, 5)}
    nights = Nights(tmp_path, days, data={"features": ["x", "z", "leak"]}, **SMALL)
    for day, verdicts in [(3, 1), (4, 0)]:
        caplog.clear()
        nights.run(day)
        output = capsys.readouterr().err
        assert "updating the model" in output
        assert output.count("the baseline on") == verdicts  # that of the fit from scratch
        assert caplog.text.count("suggests a leak") == 1


@pytest.mark.long
def test_the_newest_partition_is_learned_and_a_sudden_change_is_followed(tmp_path):
    nights = Nights(tmp_path, {day: line(day, offset=10 if day < 9 else 14) for day in range(1, 12)})
    nights.run(8)
    assert nights.measure(line(99, offset=14)) > 14
    results = [nights.run(day) for day in (9, 10, 11)]
    assert [result.decision for result in results] == ["kept", "promoted", "promoted"]
    assert results[0].record["window"]["plan"] == "train on partition 9, replay 8 earlier, check on held-out rows"
    assert [result.record["training"]["mixture"]["fast"] for result in results[1:]] == [1, 1]
    assert nights.measure(line(99, offset=14)) < 3  # a fit on all days would be off by 2.9 squared


@pytest.mark.long
def test_steady_noisy_data_is_left_to_the_long_memory(tmp_path):
    nights = Nights(tmp_path, {day: line(day, noise=2.0) for day in range(1, 17)})
    shares = [nights.run(day).record["training"]["mixture"]["fast"] for day in range(11, 17)]
    assert max(shares[-2:]) < 0.5
    assert nights.measure(line(99, noise=0.0)) < 0.25


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_a_routine_run_reads_a_bounded_number_of_partitions(tmp_path):
    nights = Nights(tmp_path, {day: line(day, rows=30) for day in range(1, 43)}, **SMALL)
    nights.run(40)
    read = []
    for day in (41, 42):
        nights.lake.read.clear()
        nights.run(day)
        read.append({*map(int, nights.lake.read)})
    assert [len(days) for days in read] == [16, 16]
    assert {*range(35, 43)} <= read[1]
    assert {day for day in read[0] if day < 34} != {day for day in read[1] if day < 34}


@pytest.mark.long
def test_a_feature_that_leaves_its_range_is_encoded_anew(tmp_path):
    def day(number):
        x = np.random.default_rng(number).uniform(0, 1, 600) + (10 if number > 3 else 0)
        return pa.table({"x": x, "z": np.zeros(600), "y": np.sin(12 * x)})

    nights = Nights(
        tmp_path, {number: day(number) for number in range(1, 7)}, checks={"quarantine": False}, training=FEW_EPOCHS
    )
    nights.run(3)
    assert nights.run(4).record["training"]["refit"].startswith("x has left its range of 0.00")
    assert nights.run(5).decision == "promoted"
    assert nights.measure(day(9)) < 0.1
    assert nights.run(6).record["training"]["refit"] is None


@pytest.mark.parametrize("kind", ["number", "category"])
@pytest.mark.long
def test_a_column_that_was_empty_is_learned(tmp_path, kind):
    def day(number):
        rows = line(number)
        z = rows["z"].to_numpy()
        values = pa.array(z if kind == "number" else np.where(z > 0, "up", "down"))
        return rows.set_column(1, "z", values if number > 2 else pa.nulls(len(z), values.type))

    nights = Nights(tmp_path, {number: day(number) for number in range(1, 4)}, training=FEW_EPOCHS)
    nights.run(2)
    assert nights.run(3).record["training"]["refit"] == "z is no longer empty"
    assert nights.measure(day(9)) < 0.6  # z explains a variance of 1, and its sign one of 0.64


@pytest.mark.parametrize(
    "sections",
    [{"loss": {"name": "quantile", "quantiles": [0.1, 0.5, 0.9]}}, {"data": {"text": ["z"]}}],
    ids=["loss", "text"],
)
@pytest.mark.long
def test_another_loss_or_encoding_costs_one_fit_from_scratch(tmp_path, sections):
    tables = {day: line(day, rows=100).set_column(1, "z", pa.array(["a b", "c d"] * 50)) for day in range(1, 6)}
    nights = Nights(tmp_path, tables, training={"epochs": 1}, evaluation={"margin": 100.0})
    nights.run(3)
    reasons = [nights.run(day, **sections).record["training"]["refit"] for day in (4, 5)]
    assert reasons == ["the features, the network or the loss have changed", None]


@pytest.mark.long
def test_quantiles_can_be_replaced_by_a_mean(tmp_path):
    nights = Nights(tmp_path, {day: line(day, rows=100) for day in range(1, 5)}, training={"epochs": 3})
    nights.run(3, loss={"name": "quantile", "quantiles": [0.1, 0.5, 0.9]})
    assert nights.run(4).decision == "promoted"
    assert nights.production.predict(line(9)).shape == (300, 1)


@pytest.mark.long
def test_features_can_be_added_and_dropped(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 7)}, training=FEW_EPOCHS)
    errors = []
    for day, features in ((3, ["x"]), (4, ["x", "z"]), (6, ["z"])):
        if day == 6:
            assert nights.run(5, data={"features": features}).decision == "kept"
        margin = 10.0 if day == 6 else 0.0
        assert nights.run(day, data={"features": features}, evaluation={"margin": margin}).decision == "promoted"
        assert nights.production.data.spec.features == tuple(features)
        errors.append(nights.measure(line(99, rows=2000)))
    assert errors == pytest.approx([1, 0, 4], abs=0.5)
    assert nights.registry.rollback().name == "000002"


@pytest.mark.long
def test_a_category_with_one_row_a_day_is_learned_from_its_carried_count(tmp_path):
    effects = np.random.default_rng(0).normal(size=240)

    def day(number):
        shops = np.arange(120).repeat(60) if number == 1 else np.arange(240)
        return pa.table({"x": [f"s{shop}" for shop in shops], "z": np.zeros(len(shops)), "y": effects[shops]})

    nights = Nights(tmp_path, {number: day(number) for number in range(1, 15)}, model={"members": 1, "hidden": 32})
    for number in (1, 5, 9):
        nights.run(number)
    assert nights.production.measure_unseen_categories(day(2)[120:])["x"] == 1
    assert nights.run(14).record["training"]["refit"] is None
    assert nights.production.measure_unseen_categories(day(2)[120:])["x"] < 0.05
    assert nights.measure(day(2)[120:]) < 0.4


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_the_vocabulary_stays_bounded_when_categories_come_and_go(tmp_path, monkeypatch):
    monkeypatch.setattr(categories, "LIFETIME", 2)
    monkeypatch.setattr(categories, "SMALL_VOCABULARY", 30)

    def day(number):
        rows = line(number)
        return rows.set_column(1, "z", pa.array([f"order-{number}-{i % 20}" for i in range(len(rows))]))

    nights = Nights(
        tmp_path, {number: day(number) for number in range(1, 12)}, data={"columns": {"z": "category"}}, **SMALL
    )
    sizes = []
    for number in range(5, 12):
        nights.run(number)
        sizes.append(len(nights.production.data.preprocess.features[1].vocabulary.values))
    assert max(sizes) <= 2 * 3 * 20 + 20 < 11 * 20
    assert min(sizes[2:]) <= 3 * 20
    assert nights.production.measure_unseen_categories(day(11))["z"] == 0


@pytest.mark.long
def test_a_new_class_is_added_to_every_network(tmp_path):
    def day(number):
        rows = line(number)
        x = rows["x"].to_numpy()
        return rows.set_column(2, "y", pa.array(np.where((x > 0.5) & (number > 6), "c", np.where(x > -0.5, "b", "a"))))

    nights = Nights(
        tmp_path,
        {number: day(number) for number in range(1, 11)},
        data={"task": "classification"},
        model=SMALL["model"],
    )
    assert "quarantined" not in [nights.run(number).decision for number in range(6, 11)]
    assert nights.production.classes == ("a", "b", "c")
    assert nights.production.evaluate(day(99))["accuracy"] > 0.85


@pytest.mark.long
def test_a_diverged_update_fails_the_safety_check(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 8)})
    nights.run(6)
    result = nights.run(7, optimizer={"lr": 1.0})
    assert result.decision == "kept"
    assert nights.registry.get_production_version().name == "000001"


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_a_rollback_and_a_forced_run_reproduce_the_same_model(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 9)}, **SMALL)
    for day in (6, 7, 8):
        nights.run(day)
    expected = nights.production.params
    nights.run(8, force=True)
    np.testing.assert_array_equal(nights.production.params, expected)
    nights.registry.rollback("2")
    nights.run(8, force=True)
    np.testing.assert_array_equal(nights.production.params, expected)


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_with_a_label_delay_the_mixtures_of_the_version_in_production_then_are_scored(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 13)}, lake={"label_delay": 2}, **SMALL)
    has_scores = []
    for day in range(8, 12):
        nights.run(day)
        has_scores.append(read_state(nights.registry.files, nights.registry.latest()).scores.any())
    assert has_scores == [False, False, False, True]  # partition 9 is the first that arrived after a version


@pytest.mark.parametrize("name", ["adaptation.json", "networks.safetensors", "categories.arrow"])
@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_a_damaged_state_costs_one_fit_from_scratch(tmp_path, name):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 5)}, **SMALL)
    nights.run(3)
    path = Path(nights.registry.latest().folder, name)
    path.write_bytes(path.read_bytes()[:-5])
    assert nights.run(4).record["training"]["refit"] == "the previous version has no adaptive state"


def test_a_state_of_format_1_is_read_whole():
    folder = Path(__file__).parents[3] / "golden" / "adaptation-1"
    state = read_state(LocalFiles(), SimpleNamespace(about={"policy": "adaptive"}, folder=str(folder), name="1"))
    assert state.networks.shape == (3, 103)
    assert state.scores.any()
    assert (state.refit.rows, state.refit.batch_size, list(state.refit.ranges)) == (300, 32, ["x", "y"])
    assert sorted(state.categories.get_counts()["z"]["value"].to_pylist()) == ["a", "b"]


def test_a_newer_state_is_refused(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 3)}, training={"epochs": 1})
    nights.run(1)
    path = Path(nights.registry.latest().folder, "adaptation.json")
    assert json.loads(path.read_text())["format_version"] == 1
    path.write_bytes(encode_checksummed_json({"format_version": 2}))
    with pytest.raises(ModelFormatError, match="adaptation"):
        nights.run(2)


@pytest.mark.long
def test_a_registry_keeps_the_holdout_policy_until_it_is_told_to_adapt(tmp_path):
    nights = Nights(tmp_path, {day: line(day) for day in range(1, 7)}, training={"epochs": 3})
    windows = [{"policy": "holdout"}, {}, {"policy": "adaptive"}, {}]
    records = [nights.run(day, window=window).record for day, window in enumerate(windows, 3)]
    assert [record["policy"] for record in records] == ["holdout", "holdout", "adaptive", "adaptive"]
    assert records[1]["window"]["plan"].endswith("evaluate on partition 4")
    assert len(nights.production.history) == 3


@pytest.mark.parametrize(
    "sections",
    [
        {"window": {"replay": 0.1}},
        {"window": {"lookback": 2}},
        {"evaluation": {"holdout": 1}},
        {"evaluation": {"holdout_fraction": 0.0}},
        {"registry": {"optimizer_state": True}},
        {"data": {"label": None, "task": "anomaly"}},
    ],
)
def test_settings_of_the_holdout_policy_select_it(tmp_path, sections):
    nights = Nights(tmp_path, {})
    assert choose_policy(nights.configure(), None) == "adaptive"
    config = nights.configure(**sections)
    assert choose_policy(config, None) == "holdout"
    object.__setattr__(config, "window", replace(config.window, policy="adaptive"))
    with pytest.raises(ConfigError, match='"adaptive" cannot be used with'):
        choose_policy(config, None)


def test_a_configuration_built_in_python_selects_the_holdout_policy_too(tmp_path):
    config = replace(Nights(tmp_path, {}).configure(), window=TrainingWindowConfig(replay=0.5))
    assert choose_policy(config, None) == "holdout"


@pytest.mark.long
def test_quantiles_stay_calibrated_with_a_single_network(tmp_path):
    nights = Nights(tmp_path, {day: line(day, noise=1.0) for day in range(1, 9)}, data={"task": "quantile"})
    for day in (6, 7, 8):
        assert nights.run(day).record["training"]["mixture"] is None
    later = line(99, rows=3000, noise=1.0)
    below = (later["y"].to_numpy()[:, None] < nights.production.predict(later)).mean(axis=0)
    assert below == pytest.approx([0.1, 0.5, 0.9], abs=0.07)


@pytest.mark.long
def test_a_text_model_learns_new_words(tmp_path):
    def day(number):
        rng = np.random.default_rng(number)
        words = ["great", "awful"] if number < 4 else ["stellar", "dire"]
        y = rng.integers(0, 2, 300)
        return pa.table({"x": [f"this film number {rng.integers(99)} was just {words[i]}" for i in y], "y": y == 1})

    data = {"features": ["x"], "task": "classification", "columns": {"x": {"kind": "text", "hash": 4096}}}
    tables = {number: day(number) for number in range(1, 5)}
    nights = Nights(tmp_path, tables, data=data, checks={"quarantine": False}, training=FEW_EPOCHS)
    nights.run(3)
    assert nights.run(4).decision == "promoted"
    assert [nights.production.evaluate(day(number))["accuracy"] > 0.95 for number in (0, 9)] == [True, True]


@pytest.mark.long
@pytest.mark.usefixtures("short_updates")
def test_skipping_invalid_rows_can_be_turned_on_for_an_existing_registry(tmp_path):
    labels = np.where(np.arange(300) % 3, line(4)["y"], np.nan)
    tables = {day: line(day) for day in (1, 2, 3)} | {4: line(4).set_column(2, "y", pa.array(labels))}
    nights = Nights(tmp_path, tables, **SMALL)
    nights.run(3)
    assert nights.run(4, data={"handle_invalid": "skip"}).record["version"] == "000002"

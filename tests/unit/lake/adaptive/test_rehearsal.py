"""Retraining on images, sequences and texts, and the arrival of a new class, on a lake in memory."""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.columns.vision.masks import decode_mask
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import DataError
from sparkdl.lake.adaptive import rehearsal
from sparkdl.lake.erasure.quotes import remove_messages
from sparkdl.lake.promotion.gate import check_safety, evaluate_candidate
from sparkdl.storage.records import encode_checksummed_json
from tests.support.lakes import Nights
from tests.support.pictures import draw_squares, encode, to_files

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

DATA = {"features": ["x"], "task": "classification"}
LSTM = {"name": "lstm_classifier", "bags": None, "units": 8, "layers": 1}
CNN = {"name": "cnn", "bags": None, "filters": [4], "hidden": 8}
NAMES = np.array(["a", "b", "c", "<new>"])


def draw_labels(rng, rows, has_new_class):
    return rng.choice(4, rows, p=[0.3, 0.3, 0.3, 0.1] if has_new_class else [0.34, 0.33, 0.33, 0])


def draw_sequences(seed, has_new_class=False, lengths=(6,), rows=200):
    rng = np.random.default_rng(seed)
    y = draw_labels(rng, rows, has_new_class)
    x = [(rng.normal(size=(rng.choice(lengths), 4)) + 1.5 * np.eye(4)[k]).tolist() for k in y]
    return pa.table({"x": x, "y": NAMES[y]})


def draw_texts(seed, has_new_class=False, rows=200):
    rng = np.random.default_rng(seed)
    y = draw_labels(rng, rows, has_new_class)
    x = [
        " ".join([*(f"w{i}" for i in rng.integers(200, size=6)), *(f"k{k}n{i}" for i in rng.integers(8, size=2))])
        for k in y
    ]
    return pa.table({"x": x, "y": NAMES[y]})


def draw_table(seed, has_new_class=False, rows=200):
    rng = np.random.default_rng(seed)
    y = draw_labels(rng, rows, has_new_class)
    return pa.table({"x": rng.normal(np.array([0, 1, 3, 2])[y], 0.2), "y": NAMES[y]})


def draw_images(seed, side=8, rows=80):
    rng = np.random.default_rng(seed)
    y = rng.integers(0, 2, rows)
    pixels = rng.integers(0, 200, (rows, side, side, 3)) + 40 * y[:, None, None, None]
    return pa.table({"x": [encode(each.astype(np.uint8)) for each in pixels], "y": y})


def measure_recall(model, rows):
    new = rows.filter(np.array(rows["y"]) == "<new>")
    return np.mean(model.predict_labels(new) == "<new>")


@pytest.mark.parametrize(
    ("draw", "sections"),
    [
        (draw_sequences, {"model": LSTM, "data": DATA}),
        (draw_texts, {"data": DATA | {"columns": {"x": {"kind": "text", "hash": 4096}}}}),
        (draw_table, {"model": {"members": 1, "hidden": 32}, "data": DATA}),
    ],
    ids=["sequences", "texts", "table"],
)
def test_a_new_class_is_learned_in_its_first_run_and_its_recall_is_shown(tmp_path, draw, sections):
    nights = Nights(tmp_path, {day: draw(day, has_new_class=day > 5) for day in range(1, 7)}, **sections)
    nights.run(5)
    result = nights.run(6)
    assert (result.decision, result.record["training"]) == ("promoted", {"refit": None, "mixture": None})
    assert measure_recall(nights.production, draw(99, has_new_class=True, rows=1000)) > 0.7
    (entry,) = result.record["evaluation"]["new_classes"]
    trained = nights.lake.select(("6",), held_out=False)
    expected = ["<new>", np.sum(np.array(trained["y"]) == "<new>"), measure_recall(nights.production, trained)]
    assert [entry["label"], entry["rows"], entry["recall"]] == expected
    assert f"the new class '<new>' has a recall of {entry['recall']:.0%} on {entry['rows']} training rows" in str(
        result
    )
    page = Path(nights.registry.root, "index.html").read_text()
    assert "&lt;new&gt;" in page.partition("<h2>New classes</h2>")[2]
    assert "<new>" not in json.dumps(remove_messages(result.record))


def test_a_class_is_watched_until_held_out_rows_show_that_it_is_learned(tmp_path):
    tables = {day: draw_sequences(day, has_new_class=day > 5) for day in range(1, 10)}
    nights = Nights(tmp_path, tables, model=LSTM, data=DATA, evaluation={"holdout_fraction": 0.3})
    nights.run(5)
    entries = [nights.run(day).record["evaluation"]["new_classes"] for day in range(6, 10)]
    sources = [entry["source"] for each in entries for entry in each]
    assert sources == ["training rows"] * (len(sources) - 1) + ["held-out rows"]
    assert entries[-1] == []


def test_a_fit_from_scratch_replaces_an_update_that_misses_a_new_class(tmp_path, monkeypatch):
    monkeypatch.setattr(rehearsal, "RECIPE_RATE_SHARE", 1e-4)
    tables = {day: draw_sequences(day, has_new_class=day > 3) for day in range(1, 5)}
    nights = Nights(tmp_path, tables, model=LSTM, data=DATA)
    nights.run(3)
    assert nights.run(4).record["training"]["refit"] == "an update has not learned a new class"
    assert measure_recall(nights.production, draw_sequences(99, has_new_class=True, rows=1000)) > 0.5


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_runs_and_the_page_say_that_a_class_is_still_not_learned(tmp_path, policy):
    def draw(day):  # the new class looks like the others
        rows = draw_table(day, rows=600)
        return rows.set_column(1, "y", pa.array(np.where((np.arange(600) < 40) & (day > 3), "<new>", rows["y"])))

    sections = {"model": {"members": 1, "hidden": 16}, "training": {"epochs": 4}, "window": {"policy": policy}}
    nights = Nights(
        tmp_path, {day: draw(day) for day in range(1, 7)}, data=DATA, evaluation={"margin": 9.0}, **sections
    )
    nights.run(3)
    for day in (5, 6):
        assert "warning: the new class '<new>' is not learned yet" in str(nights.run(day))
    assert "A new class is not learned" in Path(nights.registry.root, "index.html").read_text()


@pytest.mark.parametrize("as_text", [False, True])
def test_a_new_tag_costs_one_fit_from_scratch(tmp_path, as_text):
    def draw(day):
        rows = draw_table(day, has_new_class=day > 3)
        tags = [[name, "any"] for name in rows["y"].to_pylist()]
        return rows.set_column(1, "y", pa.array(list(map(", ".join, tags)) if as_text else tags))

    sections = {"data": DATA | {"task": "multilabel"}, "model": {"members": 1}, "training": {"epochs": 10}}
    nights = Nights(tmp_path, {day: draw(day) for day in range(1, 6)}, **sections)
    nights.run(3)
    assert [nights.run(day).record["training"]["refit"] for day in (4, 5)] == ["y has a new tag", None]
    assert "<new>" in nights.production.data.spec.tags


def test_a_first_version_is_the_plain_fit_and_an_update_keeps_its_recipe(tmp_path):
    nights = Nights(tmp_path, {day: draw_images(day, side=16) for day in range(1, 5)}, model=CNN, data=DATA)
    nights.run(3)
    first = nights.production
    network = {key: value for key, value in CNN.items() if value is not None}
    rows = nights.lake.select(("1", "2", "3"), held_out=False)
    plain = sparkdl.fit(rows, network, sparkdl.DataSpec(["x"], "y"), workers=1)
    np.testing.assert_array_equal(first.params, plain.params)
    assert first.settings["training.augment"].value
    nights.run(4)
    updated = sparkdl.load(nights.registry.latest().model_path).settings
    for key in ("optimizer.name", "optimizer.weight_decay", "schedule.name", "training.augment"):
        assert updated[key].value == first.settings[key].value
    assert updated["optimizer.lr"].value == first.settings["optimizer.lr"].value / 2


def test_a_state_without_a_recipe_continues_with_three_networks(tmp_path):
    nights = Nights(tmp_path, {day: draw_sequences(day) for day in range(1, 5)}, model=LSTM, data=DATA)
    nights.run(3)
    path = Path(nights.registry.latest().folder, "adaptation.json")
    record = json.loads(path.read_text())
    del record["crc32"], record["refit"]["epochs"], record["refit"]["recipe"]
    path.write_bytes(encode_checksummed_json(record))
    training = nights.run(4).record["training"]
    assert training["refit"] is None
    assert training["mixture"]


@pytest.mark.parametrize("lengths", [(3, 4, 5), (9,)])
@pytest.mark.parametrize("pads", [False, True])
def test_sequences_of_other_lengths_cost_one_fit_from_scratch(tmp_path, lengths, pads):
    tables = {day: draw_sequences(day, lengths=lengths if day > 3 else (6,)) for day in range(1, 6)}
    nights = Nights(tmp_path, tables, model=LSTM, data=DATA, training={"epochs": 5})
    nights.run(3)
    results = [nights.run(day, data={"pad": pads}) for day in (4, 5)]
    reason = "the features, the network or the loss have changed" if pads else "the size of x has changed"
    assert [result.record["training"]["refit"] for result in results] == [reason, None]
    assert "cannot read the held-out rows" in str(results[0])
    assert nights.production.evaluate(draw_sequences(99, lengths=lengths))["accuracy"] > 0.8


@pytest.mark.parametrize("policy", ["adaptive", "holdout"])
def test_the_advice_for_images_of_another_size_works(tmp_path, policy):
    tables = {day: draw_images(day, side=12 if day > 3 else 8) for day in range(1, 6)}
    data = DATA | {"image": "encoded", "shape": [8, 8, 3]}
    nights = Nights(tmp_path, tables, model=CNN, data=data, training={"epochs": 8}, window={"policy": policy})
    nights.run(3)
    with pytest.raises(DataError, match=r'data\.resize = "crop"'):
        nights.run(5)
    assert nights.run(5, data={"resize": "crop"}).decision == "promoted"
    assert nights.production.predict(tables[5]).shape == (80, 2)


def test_masks_of_another_shape_cost_one_fit_from_scratch(tmp_path):
    tables = {day: pa.table(to_files(*draw_squares(60, day, (16, 16)))) for day in range(1, 5)}
    features, label = tables[1].column_names
    data = {"features": [features], "label": label, "task": "segmentation", "shape": [16, 16, 3]}
    model = {"name": "unet", "bags": None, "filters": [4, 8]}
    nights = Nights(tmp_path, tables, model=model, data=data, training={"epochs": 3})
    nights.run(2)
    assert nights.run(3).record["training"] == {"refit": None, "mixture": None}
    assert nights.run(4, data={"shape": [8, 8, 3]}).record["training"]["refit"]
    assert sparkdl.load(nights.registry.latest().model_path).data.target_shape == (8, 8)


def test_a_new_class_of_pixels_is_measured(tmp_path):
    def draw(day):
        pixels, masks = draw_squares(100, day, (16, 16))
        return to_files(pixels, masks if day > 2 else masks % 2)

    data = {"features": ["x"], "task": "segmentation", "shape": [16, 16, 3]}
    model = {"name": "unet", "bags": None, "filters": [4, 8]}
    nights = Nights(tmp_path, {day: draw(day) for day in (1, 2, 3)}, model=model, data=data, training={"epochs": 3})
    nights.run(2)
    (entry,) = nights.run(3).record["evaluation"]["new_classes"]
    held_out = nights.lake.select(("3",), held_out=True)
    is_new = np.stack([decode_mask(content).classes for content in held_out["y"].to_pylist()]) == 2
    found = sparkdl.load(nights.registry.latest().model_path).predict(held_out).argmax(axis=3)[is_new] == 2
    assert (entry["label"], entry["source"], entry["rows"]) == (2, "held-out pixels", is_new.sum())
    assert entry["recall"] == pytest.approx(found.mean(), abs=0.02)


@pytest.mark.parametrize("check", [evaluate_candidate, check_safety])
def test_an_older_row_that_neither_version_reads_does_not_switch_off_the_gate(check):
    rows = draw_sequences(0)
    network = {key: value for key, value in LSTM.items() if value is not None}
    model = sparkdl.fit(rows, network, sparkdl.DataSpec(["x"], "y"), epochs=1, workers=1)
    with pytest.raises(DataError, match="wrong length"):
        check(model, model, holdout=rows, older=draw_sequences(1, lengths=(5,)), config=PromotionRulesConfig())

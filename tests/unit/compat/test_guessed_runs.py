"""Searches and fits of release 0.10.0 resume, although today's rules would read their columns in another way."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import Text
from sparkdl.storage.records import encode_checksummed_json
from sparkdl.storage.upgrade import upgrade
from sparkdl.tuning import search
from tests.support.guessed_runs import SPECS, make_rows, predict, run
from tests.support.releases import GOLDEN

FOLDER = GOLDEN.parent / "guessed-0.10.0"


def copy_run(case, tmp_path):
    return shutil.copytree(FOLDER / case, tmp_path / "run")


@pytest.mark.long
@pytest.mark.parametrize("case", SPECS)
def test_resuming_gives_the_predictions_of_the_release(case, tmp_path):
    folder, trials = copy_run(case, tmp_path), []
    expected = json.loads((FOLDER / "predictions.json").read_text())[case]
    for _ in range(2):  # the second time from today's files
        np.testing.assert_allclose(predict(case, run(case, folder, 2, trials.append)), expected, rtol=1e-6)
    assert len(trials) == case.startswith("search")


@pytest.mark.long
def test_a_resumed_model_scores_and_fine_tunes_on_any_letter_case_of_its_unit(tmp_path):
    model = run("fit/units", copy_run("fit/units", tmp_path), 2)
    for count in (1, 100):
        other, usual = (model.predict([{"x": 0.5, "weight": f"3.5 {unit}"}] * count) for unit in ("Kg", "kg"))
        np.testing.assert_array_equal(other, usual)
    assert sparkdl.fit(make_rows("fit/units"), weights=model, training={"epochs": 1}).data.spec.reading.folds_units


@pytest.mark.long
def test_a_new_search_skips_no_guess(tmp_path):
    columns = run("search/strings", tmp_path / "run", 1).data.spec.columns
    assert (type(columns["title"]), type(columns["late"]), columns["weight"].unit) == (Text, Text, "kg")


@pytest.mark.long
def test_a_search_of_the_first_releases_keeps_a_class_that_looks_missing(tmp_path):
    about = {"data.defaults_version": 2, "data.kind": "data_spec", "model.kind": "model_config"}
    about |= {"model.name": "mlp", "strategy.name": "auto", "tune.sampler.name": "grid"}
    (tmp_path / "search.json").write_bytes(encode_checksummed_json({"about": about, "records": []}))
    rows = pa.table({"x": range(90), "y": ["a", "b", "NA"] * 30})
    spec = {"features": ["x"], "label": "y", "valid_fraction": 0.2}
    options = {"sampler": "grid", "slots": 1, "training": {"epochs": 1}}
    model = search(rows, "mlp", spec, {"optimizer.lr": [0.01]}, folder=tmp_path, **options).model
    assert set(model.data.classes) == {"a", "b", "NA"}
    assert "doubts_classes" not in model.data.to_json()["reading"]


@pytest.mark.parametrize(
    ("journal", "earlier"),
    [
        ({}, ["text", "amounts", "vector numbers"]),
        ({"data.defaults_version": 7}, ["amounts", "vector numbers"]),
        ({"data.defaults_version": 8}, []),
        ({"run": {}, "data.reading": {"splits_amounts": False}}, ["amounts"]),
        ({"run": {}, "data.reads_units": False, "tune.follows_fit": False}, ["units", "holdout"]),
    ],
)
def test_a_journal_skips_the_guesses_that_its_release_lacked(journal, earlier):
    switches = ("data.infers_kinds", "data.marks_ambiguous", "data.reads_units", "data.adds_statistics")
    settings = upgrade("journal", dict.fromkeys((*switches, "tune.follows_fit"), True) | journal)
    assert settings.keys().isdisjoint(switches)
    assert settings["data.skipped_guesses"] == [*earlier, "event fields", "late values", "titles"]
    assert not settings["data.reading"]["recognizes_copies"]
    assert upgrade("journal", settings) == settings

"""A doubtful reading gets a warning or an error that leads to a working call, and a stored run keeps its reading."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.data import DataFiles
from sparkdl.errors import DataError, SparkdlError
from tests.support.earlier_checkpoints import forget_inference
from tests.support.guesses.choices import StartedError, describe_choices, enter_scratch_folder, stop
from tests.support.guesses.rules import INPUTS, texts
from tests.support.layouts import write_photos_and_masks

pytestmark = pytest.mark.usefixtures("one_core")

QUIET = {"workers": 1, "epochs": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
CNN = {"name": "cnn", "filters": [2]}


def texts_and_topics():
    return pd.DataFrame({"text": texts(np.random.default_rng(0))[:100], "topic": ["a", "b"] * 50})


def start(*arguments, **options):
    """Return the `DataInfo` with which a fit would take its first step."""
    with pytest.raises(StartedError) as started:
        sparkdl.fit(*arguments, **QUIET | options, on_start=stop)
    return started.value.args[0].info


@pytest.fixture(scope="module")
def classifier():
    return sparkdl.fit(texts_and_topics(), label="topic", **QUIET)


@pytest.mark.parametrize(
    "path",
    [
        "exports/Customer feedback March 2024.csv",
        "Customer feedback March 2024.JSONL.gz",
        "exports/Customer feedback March 2024/",
        "exports/Customer feedback March 2024/*",
        "../Customer feedback March 2024",
        r"C:\Customer feedback March 2024",
        "present/Customer feedback March 2024",
    ],
)
def test_a_missing_path_of_many_words_is_no_text(classifier, path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("present").mkdir()
    with pytest.raises(DataError, match="Customer feedback"):
        classifier.predict(path)


def test_a_text_that_resembles_a_path_is_refused_only_if_it_starts_or_ends_like_one(
    classifier, caplog, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "exports").mkdir()
    for text in ("is 1/2 of the fee wrong?", "where is my card", "I cannot open data.csv.", "I want a refund/exchange"):
        np.testing.assert_array_equal(classifier.predict(text), classifier.predict([text]))
    assert not caplog.text
    for path in ("exports/old/Customer feedback March 2024", "Customer feedback March 2024.cvs"):
        with pytest.raises(DataError, match=r"pass \['.*Customer"):
            classifier.predict(path)
        assert len(classifier.predict([path])) == 1


def test_a_list_of_two_strings_for_a_model_of_pairs_is_one_pair():
    rows = texts_and_topics()
    model = sparkdl.fit(rows.assign(title=rows["text"][::-1].to_numpy()), label="topic", **QUIET)
    expected = model.predict(("my card", "the fee"))
    np.testing.assert_array_equal(model.predict(["my card", "the fee"]), expected)


@pytest.mark.parametrize(
    ("name", "setting"),
    [
        ("pairs of texts: a survey", "list the features"),
    ],
)
def test_a_warning_names_the_setting(name, setting, caplog):
    describe_choices(name)
    assert setting in caplog.text


def test_masks_beside_their_photos_stay_examples_until_they_are_renamed(tmp_path, caplog):
    write_photos_and_masks(tmp_path, "{crack,dent}/#.jpg", "{crack,dent}/#.png")
    with pytest.raises(DataError, match=r'label="mask".*label="label"'):
        start(tmp_path, CNN)
    info = start(tmp_path, CNN, label="label")
    assert info.train_rows + info.valid_rows == 12
    assert caplog.text.count("1_mask.png") == 1
    for mask in list(tmp_path.rglob("*.png")):
        mask.rename(mask.with_stem(f"{mask.stem}_mask"))
    info = start(tmp_path, CNN, label="label")
    assert info.train_rows + info.valid_rows == 6
    assert start(tmp_path, label="mask").spec.has_masks


@pytest.mark.quick_sample
@pytest.mark.parametrize(
    ("name", "earlier_reading"),
    [
        ("prices: rents in dirhams", {"task": "classification"}),
        ("tagging: addresses", {"loss": "binary_cross_entropy"}),
        ("pairs of texts: a survey", {"features": ["question", "response"]}),
        ("sentences between blank lines: statuses", {"task": "tagging"}),
    ],
)
def test_a_checkpoint_keeps_its_reading(name, earlier_reading):
    with enter_scratch_folder():
        data, options = INPUTS[name].make(np.random.default_rng(0))
        options |= {"checkpoints": "steps", "effort": "fast"}
        model = sparkdl.fit(data, **options, **earlier_reading, **QUIET)
        forget_inference("steps")
        info = start(data, **options)
    assert (info.classes, info.spec.tags) == (model.data.classes, model.data.spec.tags)
    assert (info.spec.features, info.spec.task_name) == (model.data.spec.features, model.data.spec.task_name)


def test_a_model_and_its_checkpoint_skip_the_look_alikes_that_they_did_not_learn(tmp_path):
    folder = write_photos_and_masks(tmp_path / "data", "box/b#.png dent/d#.png")
    options = {"label": "label", "checkpoints": tmp_path / "steps"}
    model = sparkdl.fit(folder, CNN, **options, **QUIET)
    metrics = model.evaluate(folder)
    write_photos_and_masks(Path(folder), "", "shipping_label/s#.png")
    assert model.evaluate(folder) == metrics
    assert len(model.predict(folder)) == 6
    assert len(model.predict(f"{folder}/shipping_label")) == 3
    assert start(folder, CNN, **options).classes == model.classes
    shutil.rmtree(tmp_path / "steps")
    assert len(sparkdl.fit(folder, CNN, **options, **QUIET).predict(folder)) == 9


@pytest.mark.parametrize("columns", [{"label": "y"}, {"label": "_c1"}, {"spec": sparkdl.DataSpec("x", "y")}, {}])
@pytest.mark.parametrize("value", ["0.5", "where is my new card"])
def test_the_advice_for_a_file_without_a_header_leads_to_a_fit(tmp_path, columns, value):
    (tmp_path / "rows.csv").write_text(f"{value},a\n{value}1,b\n" * 20)
    with pytest.raises(SparkdlError, match=r'DataFiles\(path, options={"header": False}\).*_c0') as error:
        sparkdl.fit(tmp_path / "rows.csv", "tabular", **columns)
    assert str(error.value).count("DataFiles") == 1
    assert start(DataFiles(tmp_path / "rows.csv", options={"header": False}), label="_c1").classes == ("a", "b")


def test_the_advice_for_a_file_without_a_header_is_not_repeated(tmp_path, classifier):
    pd.Series(["my card", "the fee"]).to_csv(tmp_path / "rows.csv", header=False, index=False)
    with pytest.raises(DataError, match="add a header row: no option renames them") as error:
        classifier.predict(DataFiles(tmp_path / "rows.csv", options={"header": False}))
    assert "header to false" not in str(error.value)

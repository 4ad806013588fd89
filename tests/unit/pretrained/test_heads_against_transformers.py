"""Classifiers, rerankers and taggers come from transformers and return to it with the same answers."""

import json
import logging
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import pretrained
from sparkdl.columns.text.encoders import restore_encoders
from sparkdl.errors import ConfigError
from tests.support.pretrained import TEXT_KINDS, TEXTS, make_images, run_pipeline, write_classifier, write_model

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

IMAGE_KINDS = ["vit", "dinov2", "resnet"]
TOPICS = ["refund", "card", "fee"]
TAGS = ["O", "B-X", "I-X"]
QUIET = {"workers": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}


def tag_with_transformers(folder, text):
    """Return the probabilities of each word's first token."""
    import transformers

    batch = transformers.AutoTokenizer.from_pretrained(folder)(text, return_tensors="pt")
    logits = transformers.AutoModelForTokenClassification.from_pretrained(folder)(**batch).logits[0]
    words = batch.word_ids()
    return logits.softmax(-1)[[words.index(word) for word in sorted(set(words) - {None})]].detach().numpy()


def make_rows(kind, labels):
    values = make_images() if kind in IMAGE_KINDS else TEXTS[:3]
    return pd.DataFrame({"x": values * 4, "y": labels * 4})


def name_task(kind):
    return "image" if kind in IMAGE_KINDS else "text"


@pytest.mark.parametrize("kind", [*TEXT_KINDS, *IMAGE_KINDS])
def test_a_finished_classifier_gives_the_probabilities_of_the_pipeline(kind, tmp_path):
    write_classifier(kind, "Image" if kind in IMAGE_KINDS else "Sequence", TOPICS, tmp_path / "in")
    values = make_images() if kind in IMAGE_KINDS else [*TEXTS, "NA", "", "my card " * 30]
    model = sparkdl.from_pretrained(tmp_path / "in", "x", max_length=32 * (kind in TEXT_KINDS))
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    loaded.save_pretrained(tmp_path / "out")
    assert loaded.classes == tuple(TOPICS)
    for folder in ("in", "out"):
        expected = run_pipeline(tmp_path / folder, name_task(kind), values, TOPICS)
        np.testing.assert_allclose(loaded.predict({"x": values}), expected, atol=1e-4)


@pytest.mark.parametrize("kind", TEXT_KINDS)
def test_a_reranker_joins_and_truncates_pairs_as_the_tokenizer_does(kind, tmp_path):
    write_classifier(kind, "Sequence", ["LABEL_0"], tmp_path)
    lengths = [(1, 2), (3, 27), (27, 3), (20, 21), (21, 20), (20, 20), (14, 16), (5, 60), (0, 3)]
    step = "a" if kind == "roberta" else "my "
    pairs = [{"text": (step * a).strip(), "text_pair": (step * b).strip()} for a, b in lengths]
    model = sparkdl.from_pretrained(tmp_path, ["text", "text_pair"], max_length=32)
    model.save_pretrained(tmp_path / "out")
    for folder in (tmp_path, tmp_path / "out"):
        np.testing.assert_allclose(model.predict(pairs), run_pipeline(folder, "text", pairs, ["LABEL_0"]), atol=1e-5)


@pytest.mark.parametrize("kind", TEXT_KINDS)
def test_a_finished_tagger_gives_the_probabilities_of_first_tokens(kind, tmp_path, caplog):
    write_classifier(kind, "Token", TAGS, tmp_path / "in")
    model = sparkdl.from_pretrained(tmp_path / "in", "text")
    model.save_pretrained(tmp_path / "out")
    text = "my card is xyz wrong"
    for folder in ("in", "out"):
        expected = tag_with_transformers(tmp_path / folder, text)
        np.testing.assert_allclose(model.predict([text])[0], expected, atol=1e-4)
        np.testing.assert_allclose(model.predict([text.split()])[0], expected, atol=1e-4)
    assert ("add_prefix_space" in caplog.text) == (kind == "roberta")


def test_a_fit_of_a_timm_model_crops_as_its_export_will(tmp_path, caplog):
    write_classifier("resnet", "Image", list(TOPICS), tmp_path / "base")
    path = tmp_path / "base" / "preprocessor_config.json"
    settings = {"sparkdl_round_crop_offset": True, "size": {"shortest_edge": 16}, "crop_pct": 0.84}  # 16 of 19 pixels
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))
    rows = make_rows("resnet", TOPICS)
    model = sparkdl.fit(rows, str(tmp_path / "base"), label="y", epochs=1, **QUIET)
    model.save_pretrained(tmp_path / "out")
    expected = run_pipeline(tmp_path / "out", "image", rows["x"].tolist(), model.classes)
    np.testing.assert_allclose(model.predict(rows), expected, atol=1e-4)
    np.testing.assert_allclose(sparkdl.from_pretrained(tmp_path / "out", "x").predict(rows), expected, atol=1e-4)
    assert "one pixel" not in caplog.text
    sparkdl.from_pretrained(tmp_path / "base", "x").save_pretrained(tmp_path / "finished")
    assert "one pixel" in caplog.text


def test_a_fit_keeps_a_head_that_knows_its_classes_and_reports_any_other(tmp_path, caplog):
    write_classifier("bert", "Sequence", TOPICS, tmp_path)
    rows = make_rows("bert", ["FEE", "refund", "FEE"])
    known = sparkdl.from_pretrained(tmp_path, "x").predict(rows)[:, [2, 0]]
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = sparkdl.fit(rows, tmp_path, label="y", epochs=1, lr=1e-12, **QUIET)
    np.testing.assert_allclose(model.predict(rows), known / known.sum(axis=1, keepdims=True), atol=1e-4)
    assert "head" not in caplog.text
    sparkdl.fit(make_rows("bert", ["a", "b", "a"]), tmp_path, label="y", epochs=1, **QUIET)
    assert "a new head is trained for 'y'" in caplog.text
    pretrained.load(tmp_path)
    assert "is loaded without its head" in caplog.text


def test_numbered_classes_do_not_select_a_part_of_another_head(tmp_path, caplog):
    write_classifier("resnet", "Image", [f"LABEL_{k}" for k in range(5)], tmp_path)
    sparkdl.fit(make_rows("resnet", [0, 1, 2]), tmp_path, label="y", epochs=1, **QUIET)
    assert "a new head is trained" in caplog.text


def test_a_finished_model_trains_further_and_gains_a_class(tmp_path):
    write_classifier("distilbert", "Sequence", TOPICS, tmp_path)
    rows = make_rows("bert", ["card", "new", "fee"])
    start = sparkdl.from_pretrained(tmp_path, "x")
    model = sparkdl.fit(rows, weights=start, label="y", epochs=30, lr=3e-3, **QUIET)
    assert model.classes == (*TOPICS, "new")
    assert model.evaluate(rows)["accuracy"] == 1


def test_repeated_class_names_are_told_apart_and_restored(tmp_path):
    write_classifier("vit", "Image", ["crane", "cat", "crane"], tmp_path / "in")
    model = sparkdl.from_pretrained(tmp_path / "in", "x")
    model.save_pretrained(tmp_path / "out")
    assert model.classes == ("crane (0)", "cat", "crane (2)")
    assert [*json.loads((tmp_path / "out/config.json").read_text())["id2label"].values()] == ["crane", "cat", "crane"]


def test_a_masked_language_model_gives_embeddings_and_another_head_is_refused(tmp_path):
    write_model("roberta", tmp_path)
    actual = sparkdl.from_pretrained(tmp_path, "x").predict(["my card"])
    np.testing.assert_allclose(actual, sparkdl.pretrained.load(tmp_path).encode(["my card"]), atol=1e-5)
    config = tmp_path / "config.json"
    config.write_text(config.read_text().replace("ForMaskedLM", "ForQuestionAnswering"))
    with pytest.raises(ConfigError, match=r"RobertaForQuestionAnswering.*sparkdl\.fit.*pretrained\.load"):
        sparkdl.from_pretrained(tmp_path, "x")


@pytest.mark.parametrize("version", [2, 3])
def test_a_checkpoint_of_a_roberta_tagger_keeps_its_tokenizer(version, tmp_path):
    write_model("roberta", tmp_path)
    rows = pa.table({"x": [["my", "card"]] * 4, "y": [["O", "B-A"]] * 4})
    info = sparkdl.fit(rows, str(tmp_path), label="y", epochs=1, workers=1).data
    feature = replace(info.preprocess.features[0], tokenizer_version=version)
    restored = restore_encoders(replace(info, preprocess=replace(info.preprocess, features=(feature,))), None)
    assert len(restored.encoders["x"].processor.split_words(["my"]).ids) == 4 + (version == 3)

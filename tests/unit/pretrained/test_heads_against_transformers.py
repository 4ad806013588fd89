"""Classifiers, rerankers and taggers come from transformers and return to it with the same answers."""

import io
import json
import logging

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl import pretrained
from sparkdl.errors import ConfigError
from tests.support.pretrained import TEXT_KINDS, TEXTS, make_images, write_classifier, write_model

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

IMAGE_KINDS = ["vit", "dinov2", "resnet"]
TOPICS = ["refund", "card", "fee"]
TAGS = ["O", "B-X", "I-X"]
QUIET = {"workers": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}


def run_pipeline(folder, task, values, labels, **options):
    """Return the scores (N, labels) of transformers' pipeline, which must find every weight in the folder."""
    import transformers

    kind = {"text": "Sequence", "image": "Image"}[task]
    _, report = getattr(transformers, f"AutoModelFor{kind}Classification").from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values())
    pillow = {}
    if task == "image":
        values = [Image.open(io.BytesIO(value)) for value in values]
        options["top_k"] = len(labels)
        pillow["image_processor"] = transformers.AutoImageProcessor.from_pretrained(folder, backend="pil")
    else:
        options |= {"top_k": None, "truncation": True, "max_length": 32}
    answers = transformers.pipeline(f"{task}-classification", str(folder), **pillow)(values, **options)
    return np.array([[{each["label"]: each["score"] for each in row}[str(k)] for k in labels] for row in answers])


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
def test_a_finished_tagger_gives_the_probabilities_of_first_tokens(kind, tmp_path):
    write_classifier(kind, "Token", TAGS, tmp_path / "in")
    model = sparkdl.from_pretrained(tmp_path / "in", "text")
    model.save_pretrained(tmp_path / "out")
    text = "my card is xyz wrong"
    for folder in ("in", "out"):
        expected = tag_with_transformers(tmp_path / folder, text)
        np.testing.assert_allclose(model.predict([text])[0], expected, atol=1e-4)
        np.testing.assert_allclose(model.predict([text.split()])[0], expected, atol=1e-4)


@pytest.mark.parametrize("kind", [*TEXT_KINDS, *IMAGE_KINDS])
def test_a_fine_tuned_classifier_leaves_with_its_head(kind, tmp_path):
    write_model(kind, tmp_path / "base")
    rows = make_rows(kind, TOPICS)
    net = {"name": str(tmp_path / "base"), "tune": "full" if kind in ("resnet", "bert") else "lora"}
    model = sparkdl.fit(rows, net, label="y", epochs=2, lr=1e-3, **QUIET)
    model.save_pretrained(tmp_path / "out")
    expected = run_pipeline(tmp_path / "out", name_task(kind), rows["x"].tolist(), model.classes)
    np.testing.assert_allclose(model.predict(rows), expected, atol=1e-4)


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


@pytest.mark.parametrize(
    ("kind", "labels", "names"),
    [
        ("bert", [100.5, 230.0, 171.5], ["y"]),
        ("resnet", [100.5, 230.0, 171.5], ["y"]),
        ("bert", [["a"], ["a", "b"], ["c"]], ["a", "b", "c"]),
    ],
    ids=["regression", "uncropped", "tags"],
)
def test_other_heads_export_their_scaling_and_activation(kind, labels, names, tmp_path):
    write_model(kind, tmp_path / "base")
    rows = make_rows(kind, labels)
    model = sparkdl.fit(rows, tmp_path / "base", label="y", epochs=1, **QUIET)
    model.save_pretrained(tmp_path / "out")
    options = {"function_to_apply": "none"} if kind == "resnet" else {}
    expected = run_pipeline(tmp_path / "out", name_task(kind), rows["x"].tolist(), names, **options)
    np.testing.assert_allclose(model.predict(rows), expected, rtol=1e-4)
    np.testing.assert_allclose(sparkdl.from_pretrained(tmp_path / "out", "x").predict(rows), expected, rtol=1e-4)


def test_a_fit_keeps_a_head_that_knows_its_classes_and_reports_any_other(tmp_path, caplog):
    write_classifier("bert", "Sequence", TOPICS, tmp_path)
    rows = make_rows("bert", ["fee", "refund", "fee"])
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


def test_a_model_without_a_head_is_refused_with_the_alternatives(tmp_path):
    write_model("roberta", tmp_path)
    with pytest.raises(ConfigError, match=r"RobertaForMaskedLM.*sparkdl\.fit.*pretrained\.load"):
        sparkdl.from_pretrained(tmp_path, "x")

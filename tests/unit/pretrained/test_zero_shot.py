"""Classifiers that need only the names of their classes."""

import json

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import pretrained, tuning
from sparkdl.errors import ConfigError
from tests.support.pretrained import GOLDEN, TEXTS, write_classifier

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
BLANKS = ["", " ", "\t\n\x1f\xa0\u3000", None]
CLASSES = ["fee", "card", "not good"]
NLI = ["contradiction", "neutral", "entailment"]
QUIET = {"workers": 1, "callbacks": [sparkdl.Progress(quiet=True)]}
ROWS = pd.DataFrame({"review": TEXTS, "label": ["card", "fee", "fee", "not good", "card"]})


@pytest.fixture(scope="module")
def nli(tmp_path_factory):
    folder = tmp_path_factory.mktemp("nli") / "model"
    pairs = pd.DataFrame({"a": TEXTS[:3], "b": TEXTS[2:], "y": NLI})
    sparkdl.fit(pairs, BERT, label="y", epochs=1, **QUIET).save_pretrained(folder)
    return str(folder)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "labels", "side", "options"),
    [
        ("bert", NLI, "right", {}),
        ("bert", ["ENTAILMENT", "not_entailment"], "left", {"multi_label": True}),
        ("roberta", NLI[::-1], "right", {"template": " it is {}"}),
        ("distilbert", NLI, "right", {"multi_label": True}),
    ],
)
def test_an_nli_model_equals_the_pipeline(kind, labels, side, options, tmp_path):
    import transformers

    write_classifier(kind, "Sequence", labels, tmp_path)
    path = tmp_path / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"model_max_length": 32, "truncation_side": side}))
    pipeline = transformers.pipeline("zero-shot-classification", str(tmp_path))
    theirs = {key.replace("template", "hypothesis_template"): value for key, value in options.items()}
    texts = [*TEXTS, "my card is bad " * 20 + "why", "NA"]
    for classes in (CLASSES, CLASSES[:1]):
        answers = [
            dict(zip(each["labels"], each["scores"], strict=True)) for each in pipeline(texts, classes, **theirs)
        ]
        expected = [[each[name] for name in classes] for each in answers]
        model = sparkdl.from_pretrained(tmp_path, classes=classes, **options)
        np.testing.assert_allclose(model.predict(texts), expected, atol=1e-5)


def test_an_embedding_model_ranks_the_classes_by_cosine():
    model = sparkdl.from_pretrained(BERT, classes=dict(zip([7, 3, 5], CLASSES, strict=True)), template="the {} is bad")
    encoder = pretrained.load(BERT)
    texts, classes = encoder.encode(TEXTS), encoder.encode([f"the {name} is bad" for name in CLASSES])
    cosines = texts @ classes.T / np.outer(np.linalg.norm(texts, axis=1), np.linalg.norm(classes, axis=1))
    assert model.classes == (7, 3, 5)
    np.testing.assert_array_equal(model.predict(TEXTS).argsort(), cosines.argsort())


@pytest.mark.parametrize("kind", ["nli", "embeddings"])
def test_a_blank_text_gets_no_class(kind, nli):
    model = sparkdl.from_pretrained(nli if kind == "nli" else BERT, classes=CLASSES)
    assert model.predict_labels([*BLANKS, *TEXTS]).tolist() == [None] * len(BLANKS) + [*model.predict_labels(TEXTS)]
    assert np.isnan(model.predict(BLANKS)).all()
    rows = pd.concat([ROWS, pd.DataFrame({"review": BLANKS, "label": "fee"})])
    assert model.evaluate(rows) == pytest.approx(model.evaluate(ROWS))


@pytest.mark.parametrize("kind", ["nli", "embeddings"])
def test_the_result_is_an_ordinary_classifier(kind, nli, tmp_path):
    model = sparkdl.from_pretrained(nli if kind == "nli" else BERT, classes=CLASSES)
    expected = model.predict(TEXTS)
    labels = np.array(CLASSES)[expected.argmax(axis=1)]
    assert model.evaluate(ROWS)["accuracy"] == pytest.approx(np.mean(labels == ROWS["label"]))
    model.with_threshold(float(expected[:, 1].min() / 2), positive="card").save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_allclose(loaded.predict({"text": TEXTS, "text_pair": TEXTS[::-1]}), expected, atol=1e-5)
    assert loaded.predict_labels([*TEXTS, None]).tolist() == ["card"] * len(TEXTS) + [None]
    student = tuning.distill(model, ROWS[["review"]], "tabular", training={"epochs": 1}, **QUIET).model
    assert (student.classes, student.data.spec.features) == (tuple(CLASSES), ("review",))
    unchanged = sparkdl.fit(ROWS, weights=model, epochs=1, lr=1e-12, **QUIET)
    np.testing.assert_allclose(unchanged.predict(ROWS), expected, atol=1e-4)


def test_windows_leave_room_for_the_other_text(nli):
    rows = pd.DataFrame({"body": ["my card " * 40]})
    # 32 tokens, less three special ones and the longer hypothesis. Each text of a pair gets half.
    for options, words in [({"classes": CLASSES, "template": "the {}"}, 26), ({}, 14)]:
        assert len(sparkdl.from_pretrained(nli, **options).chunk(rows, "body")["chunk"].iloc[0].split()) == words


def test_unsuitable_arguments_are_refused(nli):
    for name, options, problem in [
        (BERT, {"classes": "fee, card"}, "must list"),
        (BERT, {"classes": []}, "at least one"),
        (BERT, {"classes": [0, 1]}, "needs words"),
        (BERT, {"classes": ["fee", "fee"]}, "'fee' twice"),
        (BERT, {"classes": CLASSES, "template": "about {topic}"}, "template must"),
        (BERT, {"classes": CLASSES, "multi_label": True}, "Use an NLI model"),
        (BERT, {"template": "{}"}, "Pass classes"),
        (GOLDEN / "llama", {"classes": CLASSES}, "needs an NLI model"),
        (nli, {"classes": CLASSES, "template": "why " * 30 + "{}"}, "leave room"),
        (nli, {"classes": CLASSES, "features": ["a", "b"]}, "one column"),
    ]:
        with pytest.raises(ConfigError, match=problem):
            sparkdl.from_pretrained(name, **options)


def test_a_student_learns_the_probabilities_of_tags(nli):
    teacher = sparkdl.from_pretrained(nli, classes=CLASSES, multi_label=True)
    rows = pd.DataFrame({"review": [f"my card {i}" for i in range(40)]})
    student = tuning.distill(teacher, rows, "tabular", training={"epochs": 30}, **QUIET).model
    expected = teacher.predict(rows)[:, [teacher.targets.index(tag) for tag in student.targets]]
    assert sorted(student.targets) == sorted(CLASSES)
    np.testing.assert_allclose(student.predict(rows).mean(axis=0), expected.mean(axis=0), atol=0.1)

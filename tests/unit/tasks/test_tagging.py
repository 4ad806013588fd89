"""One class per word or time step: labels, entities, windows and every way of scoring."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn, tuning
from sparkdl.__main__ import main
from sparkdl._base.inputs import SparseVectorBatch
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.promotion.gate import evaluate_candidate
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from sparkdl.train import MetricSet
from sparkdl.train.metrics import Accuracy, EntityF1
from sparkdl.train.metrics.entities import find_entities
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
QUIET = {"workers": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
TAGS = {"card": "B-THING", "fee": "I-THING", "xyz": "B-CODE"}


def make_words(count=64):
    rng = np.random.default_rng(0)
    words = [rng.choice(["my", "the", "is", *TAGS], rng.integers(2, 9)).tolist() for _ in range(count)]
    return pd.DataFrame({"words": words, "tags": [[TAGS.get(word, "O") for word in row] for row in words]})


def make_recordings(count=96):
    rng = np.random.default_rng(0)
    x = [rng.choice([-1.0, 1.0], (rng.integers(3, 9), 2)) for _ in range(count)]
    return pd.DataFrame({"x": [row.tolist() for row in x], "y": [(row[:, 0] > 0).astype(int).tolist() for row in x]})


@pytest.fixture(scope="module")
def tagger():
    return sparkdl.fit(make_words(), BERT, label="tags", epochs=12, lr=1e-2, **QUIET)


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ("B-A I-A O B-A B-A", [("A", 0, 2), ("A", 3, 4), ("A", 4, 5)]),
        ("I-A I-A I-B O I-B", [("A", 0, 2), ("B", 2, 3), ("B", 4, 5)]),
        ("S-A B-A E-A E-A U-B B-B L-B", [("A", 0, 1), ("A", 1, 3), ("A", 3, 4), ("B", 4, 5), ("B", 5, 7)]),
        ("walk walk O Sit", [("walk", 0, 2), ("Sit", 3, 4)]),
    ],
)
def test_entities_follow_the_prefixes(tags, expected):
    assert find_entities(tags.split()) == expected


def test_a_long_text_does_not_divide_the_other_rows_of_its_batch(tagger, monkeypatch):
    short = ["my card fee"] * 40
    texts = [*short, "my xyz " * 100, *short]
    expected = tagger.predict_labels(texts)
    sizes = []
    forward = nn.WordEncoder.forward

    def record(layer, p, x, ctx):
        sizes.append(len(x))
        return forward(layer, p, x, ctx)

    monkeypatch.setattr("sparkdl.apps.tagging.task.MAX_PADDED_LENGTH", 500)
    monkeypatch.setattr(nn.WordEncoder, "forward", record)
    actual = tagger.predict_labels(texts)
    assert sizes == [40, 1, 40]
    assert [[span["text"] for span in row] for row in actual] == [[span["text"] for span in row] for row in expected]


def score_entities(tags, chosen, y):
    metrics = MetricSet(nn.PerStep(tags=tags), (EntityF1(),), (chosen.shape[1], len(tags)))
    sums = metrics.create_accumulator()
    metrics.update(sums, np.eye(len(tags))[chosen], y, None)
    return metrics.results(sums)["entity_f1"]


def test_an_entity_ends_with_its_row_and_skips_ignored_steps():
    y = np.array([[0, 1, -1, 2], [2, 0, 1, -1]])
    chosen = np.array([[0, 1, 0, 2], [2, 1, 1, 2]])
    assert score_entities(("O", "B-A", "I-A"), chosen, y) == pytest.approx(2 * 3 / (4 + 3))


@pytest.mark.long
@pytest.mark.parametrize("prefixes", ["BI", "BIES"])
def test_entity_f1_equals_seqeval(prefixes):
    from seqeval.metrics import f1_score

    rng = np.random.default_rng(0)
    tags = ("O", *(f"{prefix}-{kind}" for prefix in prefixes for kind in ("PER", "GEO-LOC")))
    y, noise = rng.integers(len(tags), size=(2, 300, 12))
    chosen = np.where(rng.random(y.shape) < 0.2, noise, y)
    expected = f1_score(*(np.array(tags)[each].tolist() for each in (y, chosen)))
    assert score_entities(tags, chosen, y) == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("count", [6, 7, 10, 23])
def test_each_word_of_a_long_text_is_read_with_context_on_both_sides(count):
    body = nn.TextEncoder(vocabulary=30, positions=8, width=4, depth=1, heads=1, hidden=4, pooling="none")
    model = nn.Model(nn.WordEncoder(body, 8), nn.MSE(), (1,))
    params = model.init(np.random.default_rng(0), np.float64)
    tokens = np.array([1, *range(3, 3 + count), 2])
    cell = SparseVectorBatch(np.array([0, len(tokens)]), tokens, tokens > 2).serialize_vectors()
    (states,) = model.net.forward(model.layout.view_by_layer(params), cell[:, None], nn.Ctx())[0]
    windows = np.array([[1, *tokens[start : start + 6], 2] for start in range(1, count - 4)])
    candidates = body.forward(model.layout.view_by_layer(params)["body"], windows, nn.Ctx())[0]
    assert len(states) == count
    for token, state in zip(tokens[1:-1], states, strict=True):
        (window,), (position,) = np.nonzero(np.isclose(candidates, state, rtol=0, atol=1e-12).all(axis=2))
        assert windows[window, position] == token
        assert 1 < position < 6 or token in tokens[[1, -2]]


def test_the_gradient_flows_through_windows_and_shared_tokens():
    body = nn.TextEncoder(vocabulary=30, positions=6, width=4, depth=1, heads=1, hidden=4, pooling="none")
    model = nn.Model(nn.WordEncoder(body, 6), nn.MSE(), (1,))
    rng = np.random.default_rng(0)
    params, direction = rng.normal(0, 0.3, (2, model.layout.size))
    words = np.array([0, 1, 0, 2, 1, 1, 0, 1, 1, 1, 1, 0, 0, 1, 0])
    x = SparseVectorBatch(np.array([0, 12, 12, 15]), rng.integers(1, 30, 15), words).serialize_vectors()[:, None]
    view = model.layout.view_by_layer
    y, cache = model.net.forward(view(params), x, nn.Ctx())
    dy = rng.normal(size=y.shape)
    gradient = np.zeros_like(params)
    model.net.backward(view(params), cache, dy, view(gradient), nn.Ctx())
    up, down = (model.net.forward(view(params + step * direction), x, nn.Ctx())[0] for step in (1e-6, -1e-6))
    assert gradient @ direction == pytest.approx(np.vdot(dy, up - down) / 2e-6, rel=1e-5)


def test_operations_on_whole_rows_are_refused(tagger):
    rows = make_words()
    operations = {
        "ensembles": lambda: tuning.ensemble([tagger, tagger]),
        "support ensembles": lambda: tuning.fit_ensemble(rows, BERT, DataSpec("words", "tags"), 2),
        "distillation": lambda: tuning.distill(tagger, rows, "lstm_classifier"),
        "one per word": lambda: tagger.embed(rows),
        "one per step": lambda: tagger.explain(rows),
    }
    for message, operation in operations.items():
        with pytest.raises(ConfigError, match=message):
            operation()
    assert tagger.get_encoder().encode(["my card", "fee"]).ndim == 2


def test_words_get_tags_and_text_gets_spans(tagger):
    words = ["my", "xyz", "the", "card", "fee"]
    assert tagger.predict_labels([words, [], ["my"]]).tolist() == [
        ["O", "B-CODE", "O", "B-THING", "I-THING"],
        [],
        ["O"],
    ]
    spans, blank = tagger.predict_labels(["  My xyz\nthe card  fee", None])
    assert [(s["label"], s["start"], s["end"], s["text"]) for s in spans] == [
        ("CODE", 5, 8, "xyz"),
        ("THING", 13, 22, "card  fee"),
    ]
    assert blank == []
    assert tagger.evaluate(make_words())["entity_f1"] == 1
    assert tagger.verdict.beats_baseline
    rows = pd.DataFrame({"words": [["my", "xyz", "the"]], "tags": [["O", TAGS["xyz"], "O"]]})
    rows = pd.concat([rows, rows.assign(tags=[["B-NEW", TAGS["xyz"], "O"]])])  # two of three entities are found
    assert tagger.evaluate(rows)["entity_f1"] == pytest.approx(0.8)
    assert sparkdl.compare([tagger, tagger], rows).metrics["model 1"]["entity_f1"] == pytest.approx(0.8)


def test_every_word_gets_a_tag_beyond_the_length_of_the_model_and_without_tokens(tagger):
    words = ["my", "card", "\u200b", "", None] * 40
    assert len(tagger.predict_labels([words])[0]) == len(words)
    assert tagger.evaluate(pd.DataFrame({"words": [["my"] * 99], "tags": [["O"] * 98 + ["B-CODE"]]}))["accuracy"] < 1


def test_the_server_answers_with_tags_or_spans(tagger):
    served = load_version("1", tagger)
    served.warm_up()
    assert served.predict(Query([{"words": ["my", "card"]}], {})).tolist() == [["O", "B-THING"]]
    answer, logged = served.predict_for_log(Query([{"words": "my card"}], {}))
    assert answer[0][0]["text"] == "card"
    assert "THING" in served.tabulate_logged([logged])["prediction"][0].as_py()


def test_tags_must_be_as_many_as_the_words():
    rows = make_words()
    rows.at[3, "tags"] = [*rows.tags[3], "O"]
    with pytest.raises(DataError, match="another length than 'words'"):
        sparkdl.fit(rows, BERT, label="tags", **QUIET)


def test_a_string_is_split_at_its_spaces_and_not_by_the_tokenizer(tagger):
    rows = make_words()
    texts = rows.assign(words=rows.words.map(" ".join))
    assert tagger.evaluate(texts) == tagger.evaluate(rows)
    with pytest.raises(DataError, match="another length than 'words'"):
        tagger.evaluate(rows.assign(words=rows.words.map(",".join)))
    with pytest.raises(DataError, match="need a list of words"):
        sparkdl.fit(texts, "lstm_classifier", label="tags", task="tagging", **QUIET)


@pytest.mark.parametrize(("net", "options"), [(BERT, {}), ("lstm_classifier", {"task": "tagging"})])
def test_tags_need_not_repeat_and_may_be_missing(net, options):
    rows = pd.DataFrame({"words": [["my", "card", "is"], ["the", "fee"], ["my"]] * 8})
    rows = rows.assign(tags=[["O", "B_X", "I_X"], ["O", "B_X"], None] * 8, text=rows.words.map(" ".join))
    model = sparkdl.fit(rows, net, {"handle_invalid": "skip"}, label="tags", epochs=1, **options, **QUIET)
    assert model.data.spec.features == ("words",)
    assert "entity_f1" in model.evaluate(rows.dropna())


@pytest.mark.parametrize("net", [None, "mlp", [nn.Dense(3)]])
def test_one_hot_labels_of_vectors_are_no_steps(net):
    rows = pd.DataFrame({"x": np.random.default_rng(0).normal(size=(30, 3)).tolist()})
    rows["y"] = np.eye(3, dtype=int).tolist() * 10
    with pytest.raises(sparkdl.errors.SparkdlError, match="one-hot"):
        sparkdl.fit(rows, net, DataSpec(["x"], "y"), loss="cross_entropy", **QUIET)


def test_entity_tags_are_a_set_only_on_request():
    spec = DataSpec(["words"], "tags", columns={"words": {"kind": "categories", "length": 8}})
    with pytest.raises(sparkdl.errors.DataError, match=r'task="tagging".*task="multilabel"'):
        sparkdl.fit(make_words(), "mlp", spec, epochs=1, **QUIET)
    assert "B-THING" in sparkdl.fit(make_words(), "mlp", spec, task="multilabel", epochs=1, **QUIET).targets


@pytest.mark.long
def test_a_tagger_is_stored_reported_and_trained_further(tagger, tmp_path):
    rows = make_words()
    tagger.save(tmp_path / "model")
    assert "B-THING" in tagger.report(rows).html
    rows["tags"] = [[tag.replace("CODE", "NEW") for tag in tags] for tags in rows.tags]
    model = sparkdl.fit(rows, weights=tmp_path / "model", epochs=12, lr=1e-2, **QUIET)
    assert model.classes == (*tagger.classes, "B-NEW")
    assert model.evaluate(rows)["entity_f1"] == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("make_rows", "net", "options"),
    [
        (make_recordings, None, {}),
        (make_recordings, {"name": "transformer_classifier", "dim": 16}, {}),
        (make_recordings, [nn.LSTM(8, return_sequences=True), nn.Dense(2)], {"loss": "cross_entropy"}),
        (make_words, {"name": "lstm_classifier", "units": 16, "layers": 1}, {}),
    ],
    ids=["default", "transformer", "layers", "words"],
)
def test_sequence_networks_learn_a_class_per_step(make_rows, net, options):
    rows = make_rows()
    label = rows.columns[1]
    model = sparkdl.fit(rows, net, label=label, epochs=25, lr=0.02, **options, **QUIET)
    assert model.predict_labels(rows).tolist() == rows[label].tolist()
    assert model.evaluate(rows)["accuracy"] == 1


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["parquet", "jsonl"])
def test_the_commands_train_and_score_a_tagger(suffix, tmp_path):
    rows = make_words()
    path = tmp_path / f"rows.{suffix}"
    rows.to_parquet(path) if suffix == "parquet" else rows.to_json(path, orient="records", lines=True)
    model, new, out = (str(tmp_path / name) for name in ("model", "new.csv", "out"))
    settings = [f"--set={each}" for each in (f"model.name={BERT}", "training.epochs=12", "optimizer.lr=0.01")]
    assert main(["train", f"--data={path}", f"--test={path}", "--label=tags", f"--output={model}", *settings]) == 0
    pd.DataFrame({"words": ["my card fee", "the xyz"]}).to_csv(new, index=False)
    assert main(["predict", model, new, out]) == 0
    assert sorted(row[0]["text"] for row in pd.read_parquet(tmp_path / "out")["spans"]) == ["card fee", "xyz"]


def test_a_tagger_trains_and_scores_on_spark(spark):
    rows = make_words()
    df = spark.createDataFrame(rows)
    model = sparkdl.fit(df, BERT, label="tags", epochs=12, lr=1e-2, **QUIET | {"workers": 2}, strategy="allreduce")
    assert model.transform(df).where("prediction != tags").count() == 0
    texts = spark.createDataFrame([("my card fee",), (None,)], "words string")
    found = texts.select(model.predict_udf("spans")("words").alias("spans")).selectExpr("spans.text")
    assert [row[0] for row in found.collect()] == [["card fee"], []]


def test_predict_and_evaluate_read_every_step_of_a_long_row(caplog):
    lists = [np.random.default_rng(i).integers(0, 5, 3 + i % 2) + 0.5 for i in range(60)]
    rows = pa.table({"x": lists, "y": [["high" if n > 2 else "low" for n in each] for each in lists]})
    model = sparkdl.fit(rows, "lstm_classifier", label="y", task="tagging", epochs=2, workers=1)
    long = {"x": [np.concatenate(lists[:3]).tolist()]}
    (tags,) = model.predict_labels(long)
    assert np.array(model.classes)[model.predict(long)[0].argmax(axis=1)].tolist() == tags
    labels = [*tags[:5], *({"high": "low", "low": "high"}[tag] for tag in tags[5:8]), *tags[8:]]
    assert model.evaluate(pa.table(long | {"y": [labels]}))["accuracy"] == pytest.approx(0.7)
    assert "truncated" not in caplog.text


def make_steps(lengths, as_tokens=False):
    lists = [np.random.default_rng(i).integers(0, 5, length) for i, length in enumerate(lengths)]
    x = [[f"t{n}" if as_tokens else n + 0.5 for n in each] for each in lists]
    return pa.table({"x": x, "y": [["high" if n > 2 else "low" for n in each] for each in lists]})


def fit_steps(rows, spec=None, **options):
    spec = {"features": ["x"], "label": "y", "task": "tagging", **(spec or {})}
    return sparkdl.fit(rows, "lstm_classifier", spec, epochs=1, **QUIET, **options)


@pytest.mark.parametrize("as_tokens", [False, True])
def test_compare_and_the_gate_read_every_step_of_long_rows(as_tokens):
    narrow, wide = (fit_steps(make_steps([3, width] * 10, as_tokens)) for width in (4, 6))
    rows = make_steps([2, 5, 11, 14] * 5, as_tokens)
    expected = narrow.evaluate(rows)["accuracy"]
    for models in ({"narrow": narrow, "wide": wide}, {"wide": wide, "narrow": narrow}):
        assert sparkdl.compare(models, rows).metrics["narrow"]["accuracy"] == pytest.approx(expected)
    verdict = evaluate_candidate(wide, narrow, rows, None, PromotionRulesConfig(metric=Accuracy()))
    assert verdict.score.champion == pytest.approx(expected)


@pytest.mark.parametrize("is_stored", [False, True], ids=["declared", "stored"])
def test_a_fit_reads_every_step_of_rows_beyond_a_fixed_length(is_stored, caplog):
    rows = make_steps([2, 5, 11, 14] * 5, as_tokens=is_stored)
    if is_stored:
        model = fit_steps(rows, valid=rows, weights=fit_steps(make_steps([3, 4] * 10, as_tokens=True)))
    else:
        model = fit_steps(rows, {"shape": (4, 1), "pad": True}, valid=rows)
    assert model.data.train_rows == model.data.valid_rows == 5 * (1 + 2 + 3 + 4)
    assert model.history["val_accuracy"][-1] == pytest.approx(model.evaluate(rows)["accuracy"])
    assert "truncated" not in caplog.text

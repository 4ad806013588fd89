"""Chats in the forms that data sets use give a language model the same tokens as lists of role and content."""

import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.api.inference.single_row import RawColumnValueEncoder
from sparkdl.columns.conventions.chats import join_chat, parse_chat
from sparkdl.errors import ConfigError, DataError
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

LLAMA = str(GOLDEN / "llama")
FEATURES = ["system", "instruction", "input", "history"]


def say(role, content):
    return {"role": role, "content": content}


CHATS = [[say("user", f"my {i}?"), say("assistant", "ab" * i)] for i in range(1, 5)]
ALPACA = pd.DataFrame(
    {
        "system": ["be good", None, "", "be bad"],
        "instruction": ["why", "how", "my fee", "the card"],
        "input": ["007", "", None, "is wrong"],
        "history": [[], [["a", "b"]], None, [["c", "d"], ["e", "f"]]],
        "output": ["one", "two", "three", "four"],
    }
)
JOINED = [
    [say("system", "be good"), say("user", "why\n\n007"), say("assistant", "one")],
    [say("user", "a"), say("assistant", "b"), say("user", "how"), say("assistant", "two")],
    [say("user", "my fee"), say("assistant", "three")],
    [
        say("system", "be bad"),
        *map(say, ["user", "assistant"] * 3, ["c", "d", "e", "f", "the card\n\nis wrong", "four"]),
    ],
]


def fit(rows, **options):
    training = {"epochs": 1, "int8": False}
    net = {"name": LLAMA, "max_new_tokens": 6}
    return sparkdl.fit(rows, net, {"valid_fraction": 0.0}, **{"workers": 1, "training": training} | options)


def rewrite(convert):
    return [list(map(convert, chat)) for chat in CHATS]


@pytest.fixture(scope="module")
def untuned():
    return sparkdl.from_pretrained(LLAMA, "messages").with_generation(max_new_tokens=6)


@pytest.fixture(scope="module")
def joined():
    return fit(ALPACA, label="output", features=FEATURES, lr=1e-9)


@pytest.fixture(scope="module")
def answers(untuned):
    return untuned.predict_labels(JOINED).tolist()


FORMS = {
    "sharegpt": rewrite(lambda m: {"from": {"user": "human", "assistant": "gpt"}[m["role"]], "value": m["content"]}),
    "parts": rewrite(lambda m: say(m["role"], [{"type": "text", "text": text} for text in m["content"]])),
    "parts beside strings": [[say("user", [{"type": "text", "text": q["content"]}]), a] for q, a in CHATS],
    "json": list(map(json.dumps, CHATS)),
    "python": list(map(str, CHATS)),
    "numpy": [str(np.array(chat)) for chat in CHATS],
}


@pytest.mark.parametrize("form", FORMS)
def test_each_form_of_a_chat_has_the_same_loss_and_answers(untuned, form, tmp_path):
    rows = pd.DataFrame({"messages": FORMS[form]})
    rows.to_csv(tmp_path / "rows.csv", index=False)
    rows.to_json(tmp_path / "rows.jsonl", orient="records", lines=True)
    expected = untuned.evaluate(pa.table({"messages": CHATS}), 1)
    for source in (rows, tmp_path / "rows.csv", tmp_path / "rows.jsonl"):
        assert untuned.evaluate(source, 1) == pytest.approx(expected), source
    assert untuned.predict_labels(rows).tolist() == untuned.predict_labels(CHATS).tolist()


def test_a_fit_reads_chats_from_a_csv_file(untuned, tmp_path):
    pd.DataFrame({"conversations": FORMS["sharegpt"]}).to_csv(tmp_path / "rows.csv", index=False)
    loss = untuned.evaluate(pa.table({"messages": CHATS}), 1)["loss"]
    assert fit(tmp_path / "rows.csv").history[0]["loss"] == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("write", [list, json.dumps, str])
@pytest.mark.parametrize("first", [0, 1], ids=["whole chat", "answer"])
def test_a_label_may_hold_messages(write, first):
    assert join_chat("my 1?", [write(CHATS[0][first:])]) == CHATS[0]


@pytest.mark.parametrize(("context", "question"), [(["a", None, "b"], "why\n\na\n\nb"), ([], "why"), (0, "why\n\n0")])
def test_each_passage_follows_the_question(context, question):
    assert join_chat({"question": "why", "context": context}, []) == [say("user", question)]


def test_a_text_that_only_resembles_a_chat_stays_a_text():
    assert parse_chat('[{"from": "ann@example.org", "content": "hi"}]') is None
    dialogue = json.dumps(CHATS[0])
    assert join_chat("write one", [dialogue]) == [say("user", "write one"), say("assistant", dialogue)]


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([{"from": "function_call", "value": "{}"}], "tool calls"),
        ([say("user", [{"type": "image_url", "image_url": "a.png"}])], "must be text"),
        ({"instruction": "why", "history": ["a", "b"]}, "pairs"),
        ({"instruction": None, "input": "why"}, "prompt is missing"),
    ],
)
def test_what_cannot_be_learned_is_refused(value, message):
    with pytest.raises(DataError, match=message):
        join_chat(value, ["because"])


def test_several_columns_are_learned_and_evaluated_as_one_chat(joined, untuned, tmp_path):
    loss = pytest.approx(untuned.evaluate(pa.table({"messages": JOINED}), 1)["loss"], rel=1e-5)
    assert joined.history[0]["loss"] == loss
    ALPACA.to_csv(tmp_path / "rows.csv", index=False)
    ALPACA.to_json(tmp_path / "rows.jsonl", orient="records", lines=True)
    for source in (ALPACA, tmp_path / "rows.csv", tmp_path / "rows.jsonl"):
        assert joined.evaluate(source, 1)["loss"] == loss, source
    assert joined.report(ALPACA).fits[0]["answers"][0]["Prompt"] == "why\n\n007"


def test_a_saved_model_joins_the_columns_of_each_kind_of_input(joined, untuned, answers, tmp_path):
    joined.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    prompts = ALPACA["instruction"].tolist()
    alone = untuned.predict_labels(prompts).tolist()
    assert model.predict_labels(prompts).tolist() == alone != answers
    assert model.predict_labels(ALPACA["instruction"]).tolist() == alone
    assert model.predict_labels(ALPACA).tolist() == answers
    for row, answer in zip(json.loads(ALPACA[FEATURES].to_json(orient="records")), answers, strict=True):
        assert model.predict_labels(row).tolist() == [answer]
    assert model.predict_labels(dict.fromkeys(FEATURES) | {"input": "why"}).tolist() == [None]


@pytest.mark.long
def test_a_joined_model_trains_further_and_exports(joined, tmp_path):
    further = sparkdl.fit(ALPACA, weights=joined, valid=ALPACA, workers=1, training={"int8": False, "epochs": 1})
    assert further.history[0]["loss"] == pytest.approx(joined.history[0]["loss"], rel=1e-4)
    joined.save_pretrained(tmp_path / "export")
    exported = sparkdl.from_pretrained(tmp_path / "export", "messages")
    assert exported.evaluate(pa.table({"messages": JOINED}), 1)["loss"] == pytest.approx(
        joined.history[0]["loss"], rel=1e-2
    )


def test_a_served_row_is_never_encoded_column_by_column(joined, answers, monkeypatch):
    monkeypatch.setattr(RawColumnValueEncoder, "__init__", lambda *_, **__: pytest.fail("one column was read alone"))
    served = load_version("1", joined.with_generation(max_new_tokens=6))
    served.warm_up()
    for row, answer in zip(json.loads(ALPACA[FEATURES].to_json(orient="records")), answers, strict=True):
        assert served.predict_for_log(Query([row], {}))[0].tolist() == [answer]
    with pytest.raises(ConfigError, match="predict_labels"):
        joined.explain(ALPACA)


def test_spark_joins_the_columns(spark, joined, answers):
    schema = "system string, instruction string, input string, history array<array<string>>, output string"
    df = spark.createDataFrame(json.loads(ALPACA.to_json(orient="records")), schema)
    model = fit(df, label="output", features=FEATURES, lr=1e-9, workers=2)
    assert model.history[0]["loss"] == pytest.approx(joined.history[0]["loss"], rel=1e-5)
    assert [row.prediction for row in model.transform(df).collect()] == answers

"""Which columns of a file a pretrained model reads, in which order, and what their labels mean."""

import ast
import json
import re

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import DataSpec
from sparkdl.data import DataFiles
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.files import open_file_dataset
from tests.support.guesses.choices import StartedError, stop
from tests.support.pretrained import GOLDEN, WORDS

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
LLAMA = str(GOLDEN / "llama")
QUIET = {"workers": 1, "epochs": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
RNG = np.random.default_rng(0)
TEXTS = [" ".join(RNG.choice(WORDS, 7)) for _ in range(48)]
REPEATED = np.repeat(TEXTS[:6], 8)
LABELS = [0, 1] * 24
SHAREGPT = [[{"from": "human", "value": text}, {"from": "gpt", "value": "yes"}] for text in TEXTS]
MESSAGES = [[{"role": "user", "content": text}, {"role": "assistant", "content": "yes"}] for text in TEXTS]


def start(*arguments, **options):
    with pytest.raises(StartedError) as started:
        sparkdl.fit(*arguments, on_start=stop, **QUIET, **options)
    return started.value.args[0].info


def write_json(folder, **columns):
    pd.DataFrame(columns).to_json(folder / "rows.jsonl", orient="records", lines=True)
    return str(folder / "rows.jsonl")


@pytest.fixture(scope="module")
def reranker(tmp_path_factory):
    """A finished model with one output."""
    folder = tmp_path_factory.mktemp("reranker")
    rows = pd.DataFrame({"a": TEXTS, "b": TEXTS, "y": LABELS})
    sparkdl.fit(rows, BERT, label="y", task="regression", **QUIET).save_pretrained(folder / "model")
    return str(folder / "model")


def test_a_pair_keeps_the_order_of_its_json_file(tmp_path):
    assert start(write_json(tmp_path, z=TEXTS, a=TEXTS[::-1], y=LABELS), BERT, label="y").spec.features == ("z", "a")


def test_a_table_keeps_the_sorted_columns_of_its_json_file(tmp_path):
    assert start(write_json(tmp_path, z=TEXTS, a=TEXTS[::-1], y=LABELS), label="y").spec.features == ("a", "z")


def test_roles_order_sorted_columns_for_a_finished_model(reranker):
    rows = pd.DataFrame({"passage": TEXTS, "query": TEXTS[::-1], "y": LABELS})
    assert start(rows, reranker, label="y").spec.features == ("query", "passage")
    assert start(rows, BERT, label="y").spec.features == ("passage", "query")


def test_a_checkpoint_keeps_its_order(tmp_path):
    path = write_json(tmp_path, z=TEXTS, a=TEXTS[::-1], y=LABELS)
    sparkdl.fit(path, BERT, label="y", features=["a", "z"], checkpoints=tmp_path / "run", **QUIET)
    assert sparkdl.fit(path, BERT, label="y", checkpoints=tmp_path / "run", **QUIET).data.spec.features == ("a", "z")


@pytest.mark.parametrize(
    ("name", "is_finished", "is_read"),
    [("query", False, True), ("qtext", False, True), ("topic", True, True), ("product", False, False)],
)
def test_a_text_that_repeats_is_half_of_a_pair(reranker, name, is_finished, is_read):
    rows = pd.DataFrame({name: REPEATED, "body": TEXTS, "y": LABELS})
    assert start(rows, reranker if is_finished else BERT, label="y").spec.features == (name, "body")[not is_read :]


@pytest.mark.parametrize(
    ("columns", "label", "expected"),
    [
        ({"input": TEXTS, "instruction": TEXTS, "text": TEXTS}, "y", ("instruction", "input")),
        ({"instruction": TEXTS, "context": "", "category": "qa"}, "y", ("instruction", "context")),
        ({"system_prompt": "be good", "question": TEXTS}, "y", ("question", "system_prompt")),
        ({"instruction": TEXTS, "input": "", "history": [[]] * 48}, "y", ("instruction", "input", "history")),
        ({"conversations": SHAREGPT, "system": "be good", "source": "web"}, None, ("conversations", "system")),
        ({"messages": list(map(json.dumps, MESSAGES)), "source": "web"}, None, ("messages",)),
        ({"messages": MESSAGES, "prompt": TEXTS}, None, ("messages",)),
    ],
)
def test_a_language_model_finds_its_prompt_by_the_usual_names(columns, label, expected, tmp_path):
    path = write_json(tmp_path, **columns, **{"y": "yes"} if label else {})
    assert start(path, {"name": LLAMA}, label=label).spec.features == expected


@pytest.mark.parametrize(
    ("columns", "label", "message"),
    [
        ({"prompt": TEXTS, "chosen": "a", "rejected": "b"}, "chosen", "Preference pairs"),
        ({"chosen": MESSAGES, "rejected": MESSAGES}, None, "Preference pairs"),
        (
            {"conversations": SHAREGPT, "chosen": [SHAREGPT[0][1]] * 48, "rejected": [SHAREGPT[0][1]] * 48},
            None,
            "Preference",
        ),
        ({"chosen_messages": MESSAGES, "rejected_messages": MESSAGES}, None, "Preference pairs"),
        ({"title": TEXTS, "body": TEXTS, "y": "yes"}, "y", "features="),
        ({"instruction": TEXTS, "output": "yes"}, None, "Name the answers as the label"),
    ],
)
def test_a_language_model_refuses_to_guess(columns, label, message):
    with pytest.raises(ConfigError, match=message):
        sparkdl.fit(pd.DataFrame(columns), LLAMA, label=label, **QUIET)


@pytest.mark.parametrize(
    "columns",
    [
        {"system": "be good", "question": TEXTS, "chosen": "a", "rejected": "b"},
        {"prompt": TEXTS, "chosen": MESSAGES, "rejected": MESSAGES, "chosen_rating": 5, "rejected_rating": 1},
        {"conversations": [chat[:1] for chat in SHAREGPT], "chosen": [SHAREGPT[0][1]] * 48, "rejected": "b"},
        {"chosen": MESSAGES, "rejected": MESSAGES},
    ],
)
def test_the_advice_for_preference_pairs_is_a_working_call(columns):
    rows = pd.DataFrame(columns)
    with pytest.raises(ConfigError, match="Preference pairs") as error:
        start(rows, LLAMA)
    *_, call = re.findall(r"pass (label='[\w.]+' and features=\[.*\]|features='\w+')", str(error.value))
    options = {key: ast.literal_eval(value) for key, value in (each.split("=") for each in call.split(" and "))}
    assert start(rows, LLAMA, **options).train_rows


@pytest.mark.parametrize("answer", ["  my card ", "1.50", "NA"])
def test_an_answer_in_a_file_is_read_as_it_is_written(answer, tmp_path):
    rows = pd.DataFrame({"prompt": TEXTS[:4], "answer": answer})
    rows.to_csv(tmp_path / "rows.csv", index=False)
    model = sparkdl.from_pretrained(LLAMA, "prompt", label="answer")
    for path in (tmp_path / "rows.csv", write_json(tmp_path, **rows)):
        assert model.evaluate(path) == model.evaluate(rows)


@pytest.mark.parametrize("indent", [None, 2])
def test_rows_under_one_key_are_read(indent, tmp_path):
    rows = [{"text": text, "y": y} for text, y in zip(TEXTS, LABELS, strict=True)]
    (tmp_path / "rows.json").write_text(json.dumps({"version": "1", "data": rows}, indent=indent))
    info = start(tmp_path / "rows.json", BERT, label="y")
    assert (info.spec.features, info.train_rows + info.valid_rows) == (("text",), 48)


def test_rows_under_several_keys_need_the_name_of_one(tmp_path):
    path = tmp_path / "rows.json"
    path.write_text(json.dumps({"train": [{"y": 1}, {"y": 2}], "test": [{"y": 3}]}, indent=2))
    with pytest.raises(DataError, match="under one key; got 'train', 'test'"):
        open_file_dataset(path)
    assert next(open_file_dataset(DataFiles(str(path), options={"field": "test"})).batches()).to_pylist() == [{"y": 3}]


@pytest.mark.parametrize("write", [list, str], ids=["lists", "strings"])
@pytest.mark.parametrize("columns", [{"label": "y"}, {"spec": DataSpec(["text"], "y")}], ids=["short", "spec"])
def test_multi_hot_lists_give_a_probability_per_position(write, columns):
    rows = pd.DataFrame({"text": TEXTS, "y": [write([1, i % 2, 0, 0]) for i in range(48)]})
    model = sparkdl.fit(rows, BERT, **columns, **QUIET | {"epochs": 8, "lr": 0.02})
    assert (model.predict(rows)[:, [0, 2, 3]].round() == [1, 0, 0]).all()
    assert type(model.model.loss).__name__ == "BinaryCrossEntropy"


def test_class_numbers_are_refused_and_another_case_keeps_the_classes(tmp_path):
    model = sparkdl.fit(pd.DataFrame({"text": TEXTS, "y": ["NEGATIVE", "POSITIVE"] * 24}), BERT, label="y", **QUIET)
    pd.DataFrame({"text": TEXTS, "y": [0, 1] * 24}).to_csv(tmp_path / "rows.csv", index=False)
    with pytest.raises(DataError, match="to 'NEGATIVE'"):
        sparkdl.fit(tmp_path / "rows.csv", weights=model, **QUIET)
    lower = pd.DataFrame({"text": TEXTS, "y": ["negative", "positive"] * 24})
    tuned = sparkdl.fit(lower, weights=model, **QUIET)
    assert tuned.classes == ("NEGATIVE", "POSITIVE")
    assert tuned.evaluate(lower) == pytest.approx(tuned.evaluate(lower.assign(y=lower.y.str.upper())), rel=1e-5)

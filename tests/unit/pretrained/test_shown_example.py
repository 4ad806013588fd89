"""A fit of a pretrained text or language model shows one row as the model reads it."""

import io
import logging
import sys
from types import SimpleNamespace

import pyarrow as pa
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.dashboard.card import MAX_TEXT_CHARS
from tests.support.pretrained import GOLDEN, make_images

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
LLAMA = str(GOLDEN / "llama")
TITLE = "example ([[learned]]): "
ANSWERS = {"prompt": ["my secret?"] * 4, "y": ["fee"] * 4}
SHOWN_ANSWER = "<|system|>be kind<|user|>my secret?<|end|><|assistant|>[[fee<|end|>]]"


def fit(columns, net, spec=None, **options):
    training = {"epochs": 1, "int8": False, "dashboard": False}
    spec = {"valid_fraction": 0.0} | (spec or {})
    return sparkdl.fit(pa.table(columns), net, spec, **{"workers": 1, "label": "y", "training": training} | options)


def show(columns, net, spec=None, **options):
    """Return the example of a fit, which is stopped before its first step."""

    def stop(_):
        raise InterruptedError

    stream = io.StringIO()
    with pytest.raises(InterruptedError):
        fit(columns, net, spec, callbacks=sparkdl.Progress(stream), on_start=stop, **options)
    lines = [line.removeprefix(TITLE) for line in stream.getvalue().splitlines() if line.startswith(TITLE)]
    return lines[0] if lines else None


def test_a_chat_has_each_answer_marked():
    chat = [{"role": role, "content": text} for role, text in zip(["user", "assistant"] * 2, "abcd", strict=True)]
    turns = "<|user|>a<|end|><|assistant|>[[b<|end|>]]<|user|>c<|end|><|assistant|>[[d<|end|>]]"
    assert show({"messages": [chat] * 4}, LLAMA, label=None) == f"<|system|>be kind{turns}"


def test_a_chat_that_is_too_long_is_passed_over():
    rows = {"prompt": [*(f"{i}" * 99 for i in range(9)), "my secret?"], "y": ["fee"] * 10}
    assert show(rows, {"name": LLAMA, "max_length": 96}, workers=2) == SHOWN_ANSWER


@pytest.mark.parametrize(
    ("labels", "task", "shown"),
    [
        (["a", "b\x1b[2J\n"], "classification", ["a", r"b\x1b[2J\n"]),
        ([1500.5, -2.0], "regression", ["1500.5", "-2"]),
        ([["a", "c"], ["b"]], "multilabel", ["a, c", "b"]),
    ],
    ids=["class", "number", "tags"],
)
def test_a_text_has_its_special_tokens_and_its_label(labels, task, shown):
    line = show({"text": ["My CARD 東", "the fee"] * 2, "y": labels * 2}, BERT, features="text", task=task)
    assert line in (f"[CLS] my card [UNK] [SEP] [[{shown[0]}]]", f"[CLS] the fee [SEP] [[{shown[1]}]]")


def test_a_pair_is_one_sequence_that_is_cut_as_in_training():
    rows = {"a": ["why not"] * 4, "b": ["the fee is wrong"] * 4, "y": [1.0] * 4}
    line = show(rows, {"name": BERT, "max_length": 8}, features=["a", "b"], task="regression")
    assert line == "[CLS] why not [SEP] the fee is [SEP] [[1]]"


def test_each_word_has_its_tag():
    rows = {"words": [["my", "abc", "is", "bad"], ["why"]] * 2, "y": [["O", "B-X", None, "O"], ["O"]] * 2}
    line = show(rows, BERT, workers=2)
    assert line in ("[CLS] my[[O]] abc[[B-X]] is bad[[O]] [SEP]", "[CLS] why[[O]] [SEP]")
    rows = {"words": rows["words"][:1] * 4, "y": [["O", None, "B-X", None]] * 4}
    assert show(rows, BERT) == "[CLS] my[[O]] abc is[[B-X]] bad [SEP]"


def test_a_long_row_loses_its_middle():
    line = show({"words": [["my", *["fee"] * 500, "card"]] * 4, "y": [["B-X", *["O"] * 500, "B-Y"]] * 4}, BERT)
    assert line.startswith("[CLS] my[[B-X]] fee[[O]]")
    assert line.endswith("fee[[O]] card[[B-Y]] [SEP]")
    assert line.count("[[") == line.count("]]")
    assert len(TITLE + line) <= MAX_TEXT_CHARS
    line = show({"text": ["why"] * 4, "y": [f"a{'-' * 999}z", f"a{'-' * 998}z"] * 2}, BERT, features="text")
    assert line == f"[CLS] why [SEP] [[a{'-' * 149} ... {'-' * 149}z]]"


def test_no_row_is_read_for_a_quiet_fit_or_for_images(monkeypatch):
    monkeypatch.setattr("sparkdl.apps.text._shown_example.read_first_rows", lambda *_: pytest.fail("a row was read"))
    fit(ANSWERS, LLAMA, callbacks=sparkdl.Progress(quiet=True))
    assert show({"image": make_images()[:2] * 2, "y": [0, 1] * 2}, str(GOLDEN / "resnet")) is None


def test_a_notebook_shows_the_row_as_text_and_nothing_stores_it(monkeypatch, caplog, tmp_path):
    bundles = []
    publisher = SimpleNamespace(publish=lambda bundle, **_: bundles.append(bundle))
    shell = SimpleNamespace(config={"IPKernelApp": {}}, display_pub=publisher)
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    with caplog.at_level(logging.DEBUG, "sparkdl"):
        fit(ANSWERS, LLAMA, checkpoints=tmp_path / "checkpoints").save(tmp_path / "model")
    assert TITLE + SHOWN_ANSWER in bundles[-1]["text/plain"].splitlines()
    assert "&lt;|user|&gt;my secret?" in bundles[-1]["text/html"]
    assert "my secret" not in caplog.text
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"my secret" in path.read_bytes()]


@pytest.mark.long
def test_the_command_shows_the_row(tmp_path, capsys):
    pa.table(ANSWERS).to_pandas().to_csv(tmp_path / "rows.csv", index=False)
    options = [
        "--label=y",
        f'--set=model.name="{LLAMA}"',
        "--set=data.valid_fraction=0.0",
        f"--output={tmp_path / 'm'}",
    ]
    assert main(["train", f"--data={tmp_path / 'rows.csv'}", *options]) == 0
    assert TITLE + SHOWN_ANSWER in capsys.readouterr().err

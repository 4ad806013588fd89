"""Whether a language model reads a string as text or as a chat, in new fits and in the files of earlier releases."""

import io
import json

import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.apps.text.generation import get_chat_kind
from sparkdl.errors import ConfigError, DataError
from sparkdl.storage.records import encode_checksummed_json
from tests.support import releases
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

LLAMA = str(GOLDEN / "llama")


def write_chat(*roles):
    return json.dumps([{"role": role, "content": "a"} for role in roles], separators=(",", ":"))


OPEN = write_chat("user")
FINISHED = write_chat("user", "assistant")
WITH_AGENT = write_chat("agent", "user")


def fit(rows, net=(), **options):
    options = {"label": "y", "epochs": 1, "training": {"int8": False}} | options
    return sparkdl.fit(rows, {"name": LLAMA, **dict(net)}, {"valid_fraction": 0.0}, workers=1, **options)


def load_released(commit, kind):
    return sparkdl.load(releases.GOLDEN / commit / "retraining/registries" / kind / "versions/000001/model")


def reads_as_text(model, prompt):
    """Return whether a string has the loss and the answer of one user message that holds it."""
    name = model.data.spec.features[0]
    forms = [prompt, [{"role": "user", "content": prompt}]]
    tables = [pa.table({name: [form], model.data.spec.label: ["b"]}) for form in forms]
    losses = [model.evaluate(table, 1)["loss"] for table in tables]
    if is_text := losses[0] == pytest.approx(losses[1]):
        generate = model.with_generation(max_new_tokens=4).predict_labels
        assert generate(tables[0]).tolist() == generate(tables[1]).tolist()
    return is_text


@pytest.mark.parametrize(
    ("prompts", "net", "expected"),
    [
        ([FINISHED, "why"], {}, "text"),
        ([OPEN, OPEN], {}, "chat"),
        ([OPEN, FINISHED], {"prompt_format": "text"}, "text"),
        ([OPEN, "why"], {"prompt_format": "chat"}, "chat"),
    ],
)
def test_a_fit_chooses_one_reading_and_names_its_setting(prompts, net, expected, caplog, tmp_path):
    stream = io.StringIO()
    rows = pd.DataFrame({"messages": prompts, "y": ["a", "b"]})
    fit(rows, net, callbacks=[sparkdl.Progress(stream)]).save(tmp_path / "model")
    assert "prompt_format" not in caplog.text
    assert expected == "text" or "prompt_format" in stream.getvalue()
    assert reads_as_text(sparkdl.load(tmp_path / "model"), OPEN) == (expected == "text")


@pytest.mark.parametrize(
    ("prompt_format", "prompt", "is_text"),
    [
        (None, FINISHED, True),
        (None, WITH_AGENT, True),
        (None, OPEN, False),
        ("text", OPEN, True),
        ("chat", FINISHED, False),
    ],
)
def test_an_untuned_model_keeps_a_quoted_transcript_as_text(prompt_format, prompt, is_text):
    assert reads_as_text(sparkdl.from_pretrained(LLAMA, label="y", prompt_format=prompt_format), prompt) == is_text


def test_only_a_language_model_has_a_prompt_format():
    with pytest.raises(ConfigError, match="prompt_format"):
        sparkdl.from_pretrained(GOLDEN / "bert", prompt_format="text")


@pytest.mark.parametrize("prompts", [[FINISHED, OPEN], [WITH_AGENT, WITH_AGENT]])
def test_strings_that_may_be_chats_or_transcripts_need_a_format(prompts):
    with pytest.raises(ConfigError, match='prompt_format = "text"'):
        fit(pd.DataFrame({"messages": prompts, "y": ["a", "b"]}))


def test_a_rating_beside_finished_chats_is_rejected():
    rows = pd.DataFrame({"messages": [json.loads(FINISHED)] * 2, "y": [True, False]})
    with pytest.raises(DataError, match=r"second answer.*omit label=.*exclude="):
        fit(rows)
    assert fit(rows, label=None, exclude=["y"]).data.train_rows == 2


@pytest.mark.parametrize(("commit", "is_text"), [("58cd9250", True), ("bdf1e486", False)])
def test_a_stored_language_model_keeps_the_reading_of_its_release(commit, is_text, tmp_path):
    model = load_released(commit, "generation")
    model.save(tmp_path / "model")
    for each in (model, sparkdl.load(tmp_path / "model")):
        assert [reads_as_text(each, prompt) for prompt in (OPEN, FINISHED)] == [is_text] * 2


@pytest.mark.parametrize(("commit", "words"), [("58cd9250", 1), ("bdf1e486", 3)])
def test_a_stored_tagger_splits_a_text_as_its_release_did(commit, words):
    kind = load_released(commit, "tagging").data.spec.columns["words"]
    (split,) = kind.split_texts(["my\N{GRINNING FACE}card"])
    assert len(split.offsets) == words


@pytest.mark.parametrize("release", ["0.7.0", "0.8.0"])
def test_a_checkpoint_reads_its_answers_as_its_release_did(release, tmp_path, monkeypatch):
    def train(answer, epochs):
        rows = pd.DataFrame({"prompt": ["why", "how"], "y": [answer, "b"]})
        rows.to_json(tmp_path / "rows.jsonl", orient="records", lines=True)
        return fit(tmp_path / "rows.jsonl", checkpoints=tmp_path / "steps", epochs=epochs)

    with monkeypatch.context() as patch:
        patch.setattr(sparkdl, "__version__", release)
        train("a" if release == "0.7.0" else "a\n", 1)  # 0.7.0 trimmed the answers
    for path in tmp_path.glob("steps/step-*/state.json"):
        state = json.loads(path.read_text())
        del state["crc32"], state["about"]["settings"]["run"], state["about"]["inferred"]
        state["about"]["settings"]["data.revision"] = 3 if release == "0.7.0" else 4
        path.write_bytes(encode_checksummed_json(state, allow_nan=True))
    assert [len(train("a\n", epochs).history) for epochs in (2, 3)] == [2, 3]


def test_answers_lose_the_markup_that_closes_a_thought():
    kind = get_chat_kind(sparkdl.from_pretrained(LLAMA).data.spec)
    options = kind.get_encoder().configs["tokenizer_config.json"]
    options["chat_template"] = (
        "{% for m in messages %}{{ '<t></t>' if m.role == 'assistant' }}{{ m.content }}{{ eos_token }}{% endfor %}"
        "{{ '<t>' if add_generation_prompt }}"
    )
    ids = kind.get_encoder().chat_format.encode_example(json.loads(FINISHED))
    assert kind.decode_answers([(-ids[ids < 0] - 1).tolist()]) == ["a"]

"""Chats become the tokens that transformers gives, with their answers marked."""

import json
from dataclasses import replace

import pytest

from sparkdl.errors import DataError, MissingDependencyError
from sparkdl.pretrained._chat_config import build_chat_format, read_chat_files
from sparkdl.pretrained.chat import ChatFormat
from sparkdl.pretrained.source import ModelSource

transformers = pytest.importorskip("transformers")

pytestmark = pytest.mark.long


def make_chat(*contents):
    return [{"role": ("user", "assistant")[i % 2], "content": content} for i, content in enumerate(contents)]


@pytest.fixture(scope="module")
def tokenizer():
    return transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")


@pytest.fixture(scope="module")
def chats(tokenizer):
    definition = tokenizer.backend_tokenizer.to_str()
    return ChatFormat(definition, tokenizer.chat_template, tokenizer.special_tokens_map, (tokenizer.eos_token_id,))


@pytest.mark.parametrize("answer", ["Rome.", "", "Né à 東京 {{ 1 + 1 }}", "Stop with <|im_end|> here"])
def test_only_the_answers_and_their_ends_are_marked(tokenizer, chats, answer):
    messages = make_chat("Where?", answer, "Why?", "Because.")
    example = chats.encode_example(messages)
    expected = tokenizer.apply_chat_template(messages, return_dict=False)
    assert (abs(example) - 1).tolist() == expected[:-1]  # without the last line break
    assert tokenizer.decode(-example[example < 0] - 1) == f"{answer}<|im_end|>Because.<|im_end|>"
    prompt = tokenizer.apply_chat_template(messages[:3], add_generation_prompt=True, return_dict=False)
    assert chats.encode_prompt(messages[:3]) == prompt


@pytest.mark.parametrize("answer", ["<b>ok</b>", "<th", "ok"])
def test_markup_that_only_the_last_answer_gets_moves_no_mark(tokenizer, chats, answer):
    """Like that of Qwen3, the template puts an empty thought before the last answer."""
    template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}:{{ '<think></think>' if loop.last and m.role != 'user' }}"
        "{{ m.content }}<|im_end|>{% endfor %}{{ '<|im_start|>assistant:<think></think>' if add_generation_prompt }}"
    )
    messages = make_chat("a", answer, "again", answer)
    example = replace(chats, template=template).encode_example(messages)
    expected = tokenizer.apply_chat_template(messages, chat_template=template, tokenize=False)
    assert tokenizer.decode(abs(example) - 1) == expected
    assert tokenizer.decode(-example[example < 0] - 1) == f"{answer}<|im_end|>" * 2


def test_an_export_reads_the_tokens_of_the_fit(tmp_path):
    """The class that the model's files name would ignore a step of their tokenizer.json."""
    definition, configs = read_chat_files(ModelSource("HuggingFaceTB/SmolLM2-135M-Instruct", None), {})
    (tmp_path / "tokenizer.json").write_text(definition)
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(configs["tokenizer_config.json"]))
    transformers.LlamaConfig().save_pretrained(tmp_path)
    messages = make_chat("x\n\n1. or  ½")
    batch = transformers.AutoTokenizer.from_pretrained(tmp_path).apply_chat_template(
        messages, add_generation_prompt=True
    )
    assert batch["input_ids"] == build_chat_format(definition, configs).encode_prompt(messages)
    assert list(batch) == ["input_ids", "attention_mask"]


@pytest.mark.parametrize("version", ["3.1.5", "2.11.10", "3.1"])
def test_an_older_jinja_renders_no_template(chats, version, monkeypatch):
    expected = chats.encode_prompt(make_chat("Why?"))
    monkeypatch.setattr("jinja2.__version__", version)
    with pytest.raises(MissingDependencyError, match=rf"Jinja 3\.1\.6 .* {version}\."):
        chats.encode_prompt(make_chat("Why?"))
    monkeypatch.setattr("jinja2.__version__", "3.1.10.dev0")
    assert chats.encode_prompt(make_chat("Why?")) == expected


def test_a_template_cannot_reach_python_objects(chats):
    with pytest.raises(DataError, match="SecurityError"):
        replace(chats, template="{{ messages.__class__.__name__ }}").encode_prompt(make_chat("Hi"))


@pytest.mark.parametrize(
    ("template", "contents", "message"),
    [
        ("{{ raise_exception('Roles must alternate') }}", ["Hi", "Ho"], "must alternate"),
        ("{% for m in messages %}{{ m.content }}{% endfor %}", ["Hi", "Ho"], "a token that ends it"),
        ("{{ messages[0].content }}", ["Hi"], "Add an answer"),
    ],
)
def test_chats_that_cannot_be_learned_are_refused(chats, template, contents, message):
    with pytest.raises(DataError, match=message):
        replace(chats, template=template).encode_example(make_chat(*contents))

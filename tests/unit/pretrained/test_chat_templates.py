"""The tokens in the loss are those that generation continues, for small templates with the traits of real ones."""

import json
import shutil
from dataclasses import replace

import pyarrow as pa
import pytest
import tokenizers
from tokenizers import decoders, normalizers, pre_tokenizers

import sparkdl
from sparkdl.errors import DataError
from sparkdl.pretrained._chat_config import build_chat_format, read_chat_files
from sparkdl.pretrained.chat import ChatFormat
from sparkdl.pretrained.source import ModelSource
from tests.support.pretrained import GOLDEN


def write_template(turn="<{{ m.role }}>\n{{ m.content }}</s>", opening="<assistant>\n", start=""):
    prompt = "{{ " + repr(opening) + " if add_generation_prompt }}"
    return start + "{% for m in messages %}" + turn + "{% endfor %}" + prompt


PLAIN = write_template()
TRIMS = write_template("<{{ m.role }}>\n{{ m.content | trim }}</s>")
DEFAULT_SYSTEM = write_template(start="{{ '<system>\nBe kind.</s>' if messages[0].role != 'system' }}")
TOOLS = write_template(start="{{ 'Tools:' if tools is not none }}{{ 'Texts:' if documents is not none }}")
OPENS_THOUGHT = write_template("<{{ m.role }}>\n{{ m.content.split('</t>')[-1] }}</s>", "<assistant>\n<t>\n")
MOVES_SYSTEM = write_template(
    "{% if m.role == 'user' %}<user>{{ messages[0].content if loop.last }}{{ m.content }}<go>"
    "{% elif m.role == 'assistant' %} {{ m.content | trim }}</s>{% endif %}",
    opening="",
)


def build_tokenizer(family):
    """Return a tokenizer in which "R" merges with a space before it, and a line break with a space or another."""
    if family == "bytes":
        space, line, letters = "Ġ", "Ċ", sorted(pre_tokenizers.ByteLevel.alphabet())
    else:
        space, line, letters = "▁", "\n", ["▁", "\n", *map(chr, range(33, 127))]
    merges = [(space, "R"), *[(line, space), (line, line)] * (family == "bytes")]
    vocabulary = {token: i for i, token in enumerate([*letters, *map("".join, merges)])}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, merges))
    backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.Fuse()])
    if family == "bytes":
        backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        backend.decoder = decoders.ByteLevel()
    elif family == "space before each text":
        backend.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    else:
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    backend.add_special_tokens(["</s>"])
    return backend


FAMILIES = {name: build_tokenizer(name) for name in ("bytes", "space before each text", "space before the first text")}


def make_format(template, family="bytes"):
    backend = FAMILIES[family]
    return ChatFormat(backend.to_str(), template, {"eos_token": "</s>"}, (backend.token_to_id("</s>"),))


def make_chat(*contents, first="user"):
    roles = {"user": ["user"], "assistant": [], "system": ["system", "user"]}[first] + ["assistant", "user"] * 3
    return [{"role": role, "content": content} for role, content in zip(roles, contents, strict=False)]


def spell(chats, messages):
    """Return the text of an example, with the learned tokens in brackets."""
    chats.check_example(messages)
    tokens = [(i < 0, chats.decode([abs(i) - 1], keeps_special=True)) for i in chats.encode_example(messages).tolist()]
    return "".join(f"[{text}]" if is_learned else text for is_learned, text in tokens).replace("][", "")


def test_the_encoding_of_0_7_splits_the_whole_chat_and_passes_no_tools():
    chats = replace(make_format(TOOLS, "space before each text"), reads_whole_text=True)
    assert spell(chats, make_chat("a", "b")) == " Tools:Texts:<user>\na</s> <assistant>\n[ b</s>]"


@pytest.mark.parametrize(
    ("template", "messages", "expected"),
    [
        (
            PLAIN,
            make_chat("a", "  b\n", "c", "\nd"),
            "<user>\na</s><assistant>\n[  b\n</s>]<user>\nc</s><assistant>\n[\nd</s>]",
        ),
        (PLAIN, make_chat("a", "", "unanswered"), "<user>\na</s><assistant>\n[</s>]"),
        (PLAIN, make_chat("a", "b</s>"), "<user>\na</s><assistant>\n[b</s>]"),
        (
            TRIMS,
            make_chat(" a", " b ", "c", " d "),
            "<user>\na</s><assistant>\n[b</s>]<user>\nc</s><assistant>\n[d</s>]",
        ),
        (TOOLS, make_chat("a", "b"), "<user>\na</s><assistant>\n[b</s>]"),
        (DEFAULT_SYSTEM, make_chat("a", first="assistant"), "<system>\nBe kind.</s><assistant>\n[a</s>]"),
        (
            DEFAULT_SYSTEM,
            make_chat("a", "b", "c", first="assistant"),
            "<system>\nBe kind.</s><assistant>\n[a</s>]<user>\nb</s><assistant>\n[c</s>]",
        ),
        (OPENS_THOUGHT, make_chat("a", "b"), "<user>\na</s><assistant>\n<t>\n[b</s>]"),
        (
            OPENS_THOUGHT,
            make_chat("a", "<t>\nx</t>b", "c", "<t>\ny</t>d"),
            "<user>\na</s><assistant>\n[b</s>]<user>\nc</s><assistant>\n<t>\n[y</t>d</s>]",
        ),
        (
            MOVES_SYSTEM,
            make_chat("S:", "a", "R", "b", "R ", first="system"),
            "<user>a<go>[ R</s>]<user>S:b<go>[ R</s>]",
        ),
    ],
    ids=[
        *("white space", "empty answer", "written end", "trimmed", "no tools", "only a greeting", "greeting"),
        *("opened thought", "own thoughts", "moved system prompt"),
    ],
)
def test_only_answers_are_learned_and_the_last_follows_its_prompt(template, messages, expected):
    chats = make_format(template)
    assert spell(chats, messages) == expected
    if last := max(i for i, message in enumerate(messages) if message["role"] == "assistant"):
        prompt = chats.decode(chats.encode_prompt(messages[:last]), keeps_special=True)
        assert prompt == expected.rpartition("[")[0].replace("[", "").replace("]", "")


@pytest.mark.parametrize("family", FAMILIES)
def test_an_example_has_the_tokens_of_the_whole_text(family):
    text = "<user>\na</s><assistant>\nR</s><user>\nb</s><assistant>\nR R</s>"
    example = make_format(PLAIN, family).encode_example(make_chat("a", "R", "b", "R R"))
    assert (abs(example) - 1).tolist() == FAMILIES[family].encode(text).ids


@pytest.mark.parametrize("family", FAMILIES)
def test_an_answer_does_not_merge_with_the_end_of_its_prompt(family):
    chats = make_format(write_template("{{ m.role }}: {{ m.content }}</s>", "assistant: "), family)
    messages = make_chat("a", "R", "b", "R")
    example = chats.encode_example(messages)
    assert [FAMILIES[family].id_to_token(-i - 1) for i in example[example < 0]] == ["R", "</s>"] * 2
    prompt = chats.encode_prompt(messages[:1])
    assert (example[: len(prompt)] - 1).tolist() == prompt


@pytest.mark.parametrize("end", ["</s>", "</s><assistant>", "</s><assistant>\n"])
def test_a_prompt_that_has_the_markup_is_only_completed(end):
    chats = make_format(PLAIN)
    assert spell(chats, make_chat(f"<user>\na{end}", "b")) == "<user>\na</s><assistant>\n[b</s>]"
    assert spell(chats, make_chat("<b>a</b>", "b")) == "<user>\n<b>a</b></s><assistant>\n[b</s>]"


@pytest.mark.parametrize(
    ("template", "fault"),
    [
        (write_template(start="{% for _ in range(40) %}{{ ['a', 'b'] | random }}{% endfor %}"), "different prompts"),
        (write_template("<{{ m.role }}>{{ m.content if m.role != 'user' }}</s>"), "leaves out the question"),
        (
            write_template("{{ m.content }}{{ '</s>' if loop.last or m.role == 'user' }}", ""),
            "question would be learned",
        ),
    ],
    ids=["random", "no question", "no end of an earlier answer"],
)
def test_a_fit_refuses_a_template_that_would_train_something_else(template, fault, tmp_path):
    folder = shutil.copytree(GOLDEN / "llama", tmp_path / "model")
    (folder / "chat_template.jinja").write_text(template.replace("</s>", "<|end|>"))
    rows = pa.table({"messages": [make_chat(*"ab" if "random" in template else "abcd")] * 4})
    with pytest.raises(DataError, match=fault):
        sparkdl.fit(rows, str(folder), {"handle_invalid": "skip"}, workers=1)


def test_tokens_that_only_the_configuration_lists_are_added(tmp_path):
    backend = FAMILIES["bytes"]
    backend.save(str(tmp_path / "tokenizer.json"))
    added = {backend.get_vocab_size(): {"content": "<user>", "special": True}}
    options = {"chat_template": PLAIN, "eos_token": "</s>", "added_tokens_decoder": added}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(options))
    chats = build_chat_format(*read_chat_files(ModelSource(str(tmp_path), None), {}))
    assert chats.encode_prompt(make_chat("a"))[0] == backend.get_vocab_size()


@pytest.mark.long
@pytest.mark.parametrize("family", FAMILIES)
@pytest.mark.parametrize("template", [PLAIN, TRIMS, TOOLS, DEFAULT_SYSTEM], ids=["plain", "trims", "tools", "system"])
def test_the_tokens_equal_those_of_transformers(template, family):
    theirs = pytest.importorskip("transformers").PreTrainedTokenizerFast(tokenizer_object=FAMILIES[family])
    theirs.chat_template = template
    messages = make_chat(" a", "R \n", "b\n", "R")
    chats = make_format(template, family)
    assert (abs(chats.encode_example(messages)) - 1).tolist() == theirs.apply_chat_template(messages).input_ids
    prompt = theirs.apply_chat_template(messages[:3], add_generation_prompt=True)
    assert chats.encode_prompt(messages[:3]) == prompt.input_ids

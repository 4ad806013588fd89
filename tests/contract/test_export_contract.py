"""Every kind of export gives the trained model's outputs in the default calls of the library that loads it."""

import json
import shutil
from functools import partial

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from tests.support.pretrained import TEXT_KINDS, TEXTS, make_images, run_pipeline, write_language_model, write_model
from tests.support.task_cases import make_answers

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

QUIET = {"workers": 1, "training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
TOPICS = ["refund", "card", "fee"]
AMOUNTS = [100.5, 230.0, 171.5]
CHATS = make_answers(12, 0)
SAMPLING = {"do_sample": True, "temperature": 3.0, "top_p": 0.8, "repetition_penalty": 9.0, "min_new_tokens": 6}
# Qwen3's switch, and Llama 3.2's date.
SWITCHES = (
    "{% if enable_thinking is not false %}think{% endif %}"
    "{{ strftime_now('%Y') if strftime_now is defined else 'july' }}"
)


def reload(model, folder):
    model.save(folder / "model")
    return sparkdl.load(folder / "model")


def check_head(kind, labels, names, folder, features=("x",), **options):
    write_model(kind, folder / "base")
    task = "text" if kind in TEXT_KINDS else "image"
    values = TEXTS[:3] if task == "text" else make_images()
    rows = pd.DataFrame({"x": values * 4, "other": values[::-1] * 4, "y": labels * 4})[[*features, "y"]]
    net = {"name": str(folder / "base"), "tune": "full" if kind in ("resnet", "bert") else "lora"}
    model = sparkdl.fit(rows, net, label="y", features=list(features), epochs=2, lr=1e-3, **QUIET)
    reload(model, folder).save_pretrained(folder / "out")
    inputs = [{"text": a, "text_pair": b} for a, b in zip(rows.x, rows.other, strict=True)] if "other" in rows else None
    expected = run_pipeline(folder / "out", task, inputs or rows.x.tolist(), names, **options)
    for each in (model, sparkdl.from_pretrained(folder / "out", list(features))):
        np.testing.assert_allclose(each.predict(rows), expected, rtol=1e-4)


def check_tagger(kind, folder):
    write_model(kind, folder / "base")
    words = ["my", "card", ",", "xyz"]
    rows = pd.DataFrame({"words": [words, words[::-1]] * 4, "y": [["O", "B-X", "O", "O"], ["O", "O", "B-X", "O"]] * 4})
    model = sparkdl.fit(rows, str(folder / "base"), label="y", epochs=2, **QUIET)
    reload(model, folder).save_pretrained(folder / "out")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "out")
    module = transformers.AutoModelForTokenClassification.from_pretrained(folder / "out")
    assert tuple(module.config.id2label.values()) == model.classes
    x = tokenizer(words, is_split_into_words=True, return_tensors="pt")
    assert x.input_ids[0].tolist() == tokenizer(" ".join(words)).input_ids
    expected = module(**x).logits[0].softmax(1)[[x.word_ids().index(i) for i in range(len(words))]]
    for each in (model, sparkdl.from_pretrained(folder / "out", "words")):
        np.testing.assert_allclose(each.predict([words])[0], expected.detach(), atol=1e-4)


def check_encoder(folder):
    library = pytest.importorskip("sentence_transformers")
    write_model("bert", folder / "base")
    rows = pd.DataFrame({"x": TEXTS * 2, "y": ["a", "b"] * 5})
    column = {"kind": "text", "encoder": str(folder / "base"), "tune": "lora"}
    model = sparkdl.fit(rows, "tabular", sparkdl.DataSpec(["x"], "y", columns={"x": column}), lr=0.01, **QUIET)
    reload(model, folder).get_encoder().export(folder / "out")
    expected = library.SentenceTransformer(str(folder / "out")).encode(TEXTS)
    np.testing.assert_allclose(model.embed(rows)[:5], expected, atol=2e-5)


def check_language_model(family, adapter_only, folder):
    base, out = folder / "base", folder / "out"
    write_language_model(family, base, tie_word_embeddings=family != "llama", head_dim=16)
    (base / "generation_config.json").write_text(json.dumps(SAMPLING))
    (base / "chat_template.jinja").write_text(SWITCHES + (base / "chat_template.jinja").read_text())
    tokens = {"bos_token": {"content": "<|system|>"}, "additional_special_tokens": [{"content": "<|user|>"}]}
    (base / "special_tokens_map.json").write_text(json.dumps(tokens))
    net = {"name": str(base), "lora_rank": 4}
    model = sparkdl.fit(CHATS, net, label="y", features="prompt", workers=1, optimizer={"lr": 0.02})
    model = reload(model, folder).with_generation(max_new_tokens=6)
    model.with_generation(temperature=0.5).save_pretrained(out, adapter_only=adapter_only)
    sampling = transformers.GenerationConfig.from_pretrained(out)
    assert (sampling.do_sample, sampling.temperature, sampling.top_k, sampling.top_p or 1) == (True, 0.5, 50, 1)
    model.save_pretrained(out, adapter_only=adapter_only, overwrite=True)
    with pytest.raises(ConfigError, match="exists"):
        model.save_pretrained(out, adapter_only=not adapter_only, overwrite=True)

    # AutoTokenizer gives every Qwen2 model Qwen's byte-level alphabet, which this tokenizer of letters lacks.
    is_replaced = family == "qwen2" and not adapter_only
    tokenizer = (transformers.PreTrainedTokenizerFast if is_replaced else transformers.AutoTokenizer).from_pretrained(
        out
    )
    if adapter_only:  # as the export's warning says
        module = peft.AutoPeftModelForCausalLM.from_pretrained(out, dtype="float32")
        module.get_base_model().generation_config = transformers.GenerationConfig.from_pretrained(out)
    else:
        module = transformers.AutoModelForCausalLM.from_pretrained(out)
    chats = [[{"role": "user", "content": prompt}] for prompt in CHATS["prompt"].to_pylist()]
    total, count, answers = 0.0, 0, []
    for chat, answer in zip(chats, CHATS["y"].to_pylist(), strict=True):
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt").input_ids
        ids = tokenizer.apply_chat_template([*chat, {"role": "assistant", "content": answer}], return_tensors="pt")
        labels = ids.input_ids.masked_fill(torch.arange(ids.input_ids.shape[1]) < prompt.shape[1], -100)
        total += module(ids.input_ids, labels=labels).loss.item() * (labels.shape[1] - prompt.shape[1])
        count += labels.shape[1] - prompt.shape[1]
        answers.append(tokenizer.decode(module.generate(prompt)[0, prompt.shape[1] :], skip_special_tokens=True))
    assert model.predict_labels(CHATS).tolist() == answers
    assert total / count < 0.9 * sparkdl.from_pretrained(base, "prompt", label="y").evaluate(CHATS, 1)["loss"]
    if not adapter_only:
        shutil.rmtree(base)
        results = transformers.pipeline("text-generation", str(out), tokenizer=tokenizer if is_replaced else None)(
            chats
        )
        assert [each["generated_text"][-1]["content"] for (each,) in results] == answers
    for each in (model, sparkdl.from_pretrained(out, "prompt", label="y")):
        assert each.evaluate(CHATS, 1)["loss"] == pytest.approx(total / count, rel=1e-4)


EXPORTS = {
    **{
        f"classifier-{kind}": partial(check_head, kind, TOPICS, sorted(TOPICS))
        for kind in (*TEXT_KINDS, "vit", "dinov2", "resnet")
    },
    "pair": partial(check_head, "bert", TOPICS, sorted(TOPICS), features=("x", "other")),
    "regression": partial(check_head, "bert", AMOUNTS, ["y"]),
    # The pipeline of images ignores problem_type.
    "regression-uncropped": partial(check_head, "resnet", AMOUNTS, ["y"], function_to_apply="none"),
    "multi-label": partial(check_head, "bert", [["a"], ["a", "b"], ["c"]], ["a", "b", "c"]),
    **{f"tagger-{kind}": partial(check_tagger, kind) for kind in ("bert", "roberta")},
    "encoder": check_encoder,
    **{
        f"{name}-{family}": partial(check_language_model, family, name == "adapter")
        for name in ("merged", "adapter")
        for family in ("llama", "qwen2", "qwen3")
    },
}
NOTICES = {"adapter": "generation_config"}


def test_a_merged_qwen2_with_other_splitting_rules_is_rejected(tmp_path):
    write_language_model("qwen2", tmp_path / "base")
    path = tmp_path / "base/tokenizer.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"pre_tokenizer": None}))
    model = sparkdl.from_pretrained(tmp_path / "base")
    with pytest.raises(ConfigError, match="adapter_only=True"):
        model.save_pretrained(tmp_path / "out")
    model.save_pretrained(tmp_path / "out", adapter_only=True)


@pytest.mark.parametrize("name", EXPORTS)
def test_an_export_equals_the_trained_model(name, tmp_path, caplog):
    EXPORTS[name](tmp_path)
    for prefix, notice in NOTICES.items():
        logged = [record.getMessage() for record in caplog.records if record.name.startswith("sparkdl")]
        assert any(notice in message for message in logged) == name.startswith(prefix)
    assert "does not use" not in caplog.text

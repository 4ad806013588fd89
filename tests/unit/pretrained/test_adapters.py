"""The LoRA adapters that PEFT writes load with the outputs that they have in PEFT."""

import io
import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl import pretrained
from sparkdl.cli._encoders import stage_encoders
from sparkdl.cli.commands import train
from sparkdl.errors import ConfigError
from tests.support.pretrained import GOLDEN, TEXTS, make_images, write_language_model, write_model

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]
pytestmark.append(pytest.mark.filterwarnings("ignore::UserWarning:peft"))

QUIET = {"workers": 1, "training": {"dashboard": False, "int8": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
CHAT = [{"role": "user", "content": "why?"}, {"role": "assistant", "content": "my card"}]
PATTERNS = {"rank_pattern": {"query": 2}, "alpha_pattern": {r"layer\.1.*value": 3}}


def write_adapter(module, folder, **options):
    """Save a random adapter of a module, and return the adapted module."""
    torch.manual_seed(0)
    module = peft.get_peft_model(module, peft.LoraConfig(**{"r": 4, "lora_alpha": 6} | options))
    for tensor in module.parameters():
        tensor.data += torch.randn_like(tensor) * 0.1 * tensor.requires_grad
    module.save_pretrained(folder)
    return module.eval()


def write_encoder_adapter(base, folder):
    return write_adapter(transformers.AutoModel.from_pretrained(shutil.copytree(GOLDEN / "bert", base)), folder)


def compute_loss(module, folder):
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(folder)
    start = len(tokenizer.apply_chat_template(CHAT[:1], add_generation_prompt=True).input_ids)
    ids = tokenizer.apply_chat_template(CHAT, return_tensors="pt").input_ids
    return module(ids, labels=ids.masked_fill(torch.arange(ids.shape[1]) < start, -100)).loss.item()


def evaluate_chat(folder):
    return sparkdl.from_pretrained(folder, "x").evaluate(pd.DataFrame({"x": [CHAT]}), 1)["loss"]


@pytest.mark.parametrize(
    ("kind", "place", "options"),
    [
        ("bert", "base", {}),
        ("bert", "adapter", {"use_rslora": True, **PATTERNS}),
        ("bert", "adapter", {"target_modules": ["word_embeddings", "dense"], "bias": "all"}),
        (
            "roberta",
            "adapter",
            {"init_lora_weights": "gaussian", "layers_to_transform": [1], "target_modules": ["key"]},
        ),
        ("distilbert", "adapter", {"target_modules": "all-linear"}),
        ("vit", "adapter", {"target_modules": "all-linear"}),
        ("dinov2", "adapter", {"target_modules": "all-linear"}),
        ("resnet", "adapter", {"target_modules": ["convolution"]}),
    ],
)
def test_a_classifier_s_adapter_brings_its_head(kind, place, options, tmp_path, caplog):
    _, processor = write_model(kind, tmp_path / "base")
    if is_image := kind in ("vit", "dinov2", "resnet"):
        value = make_images()[0]
        x = processor(Image.open(io.BytesIO(value)), return_tensors="pt")
    else:
        value = TEXTS[0]
        x = processor(value, return_tensors="pt")
    loader = getattr(transformers, f"AutoModelFor{'Image' if is_image else 'Sequence'}Classification")
    module = loader.from_pretrained(tmp_path / "base", num_labels=3, ignore_mismatched_sizes=True)
    head = {"modules_to_save": ["classifier"]} if is_image else {"task_type": "SEQ_CLS"}
    expected = write_adapter(module, tmp_path / place, **head, **options)(**x).logits.softmax(1).detach()
    model = sparkdl.from_pretrained(tmp_path / place, "x")
    model.save_pretrained(tmp_path / "out")
    for each in (model, sparkdl.from_pretrained(tmp_path / "out", "x")):
        np.testing.assert_allclose(each.predict({"x": [value]}), expected, atol=1e-4)
    rows = pd.DataFrame({"x": [value] * 6, "y": [0, 1, 2] * 2})
    fitted = sparkdl.fit(rows, tmp_path / place, label="y", epochs=1, lr=1e-12, **QUIET)
    if kind != "resnet":  # whose BatchNorm statistics move
        np.testing.assert_allclose(fitted.predict(rows[:1]), expected, atol=1e-4)
    assert "does not use" not in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"target_modules": ["lm_head", "k_proj"]},
        {"target_modules": ["embed_tokens"]},
        {"modules_to_save": ["lm_head"]},
    ],
)
def test_an_adapter_may_change_one_of_two_tied_matrices(options, tmp_path):
    write_language_model("qwen2", tmp_path / "base", tie_word_embeddings=True)
    module = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base", dtype="float32")
    expected = compute_loss(write_adapter(module, tmp_path / "in", task_type="CAUSAL_LM", **options), tmp_path / "base")
    assert evaluate_chat(tmp_path / "in") == pytest.approx(expected, rel=1e-4)
    model = sparkdl.fit(pd.DataFrame({"x": [CHAT] * 4}), tmp_path / "in", features="x", epochs=1, lr=1e-12, **QUIET)
    model.save_pretrained(tmp_path / "out")
    exported = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    assert compute_loss(exported, tmp_path / "out") == pytest.approx(expected, rel=1e-4)
    assert exported.config.tie_word_embeddings == (not options)
    with pytest.raises(ConfigError, match="Omit adapter_only"):
        model.save_pretrained(tmp_path / "stacked", adapter_only=True)


def test_a_stored_output_layer_is_used_despite_the_tied_flag(tmp_path):
    write_language_model("llama", tmp_path, tie_word_embeddings=False)
    expected = compute_loss(transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype="float32"), tmp_path)
    config = tmp_path / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"tie_word_embeddings": True}))
    assert evaluate_chat(tmp_path) == pytest.approx(expected, rel=1e-4)


def test_an_adapter_is_hashed_and_shipped_with_its_base_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_encoder_adapter(tmp_path / "base", "adapter")
    original = pretrained.load("adapter")
    assert original.revision != pretrained.load("base").revision
    assert np.abs(original.encode(TEXTS) - pretrained.load("base").encode(TEXTS)).max() > 1e-3
    Path("job.toml").write_text('[data.columns]\nbody = { kind = "text", encoder = "adapter" }\n')
    stage_encoders(train.parse_args(["job.toml"]), tmp_path)
    for folder in ("base", "adapter"):
        shutil.rmtree(folder)
    monkeypatch.setenv("SPARK_YARN_STAGING_DIR", "hdfs:///staging")
    monkeypatch.setenv("PYSPARK_GATEWAY_PORT", "1")
    assert pretrained.load("adapter").revision == original.revision
    np.testing.assert_array_equal(pretrained.load("adapter").encode(TEXTS), original.encode(TEXTS))


def test_what_is_not_applied_is_refused_by_name(tmp_path):
    write_encoder_adapter(tmp_path / "base", tmp_path / "adapter")
    path = tmp_path / "adapter" / "adapter_config.json"
    config = json.loads(path.read_text())
    for change, message in [
        ({"use_dora": True}, "use_dora.*merge_and_unload"),
        ({"peft_type": "IA3"}, "IA3"),
        ({"init_lora_weights": "pissa"}, "pissa"),
        ({"trainable_token_indices": [0]}, "trainable_token_indices"),
        ({"base_model_name_or_path": str(tmp_path / "gone")}, "needs its base model .*gone"),
        ({"base_model_name_or_path": None}, "base_model_name_or_path"),
        ({"base_model_name_or_path": str(path.parent)}, "adapter of its own"),
        ({"base_model_name_or_path": str(GOLDEN / "resnet")}, "does not fit the base model"),
    ]:
        path.write_text(json.dumps(config | change))
        with pytest.raises(ConfigError, match=message):
            pretrained.load(path.parent)
    path.write_text(json.dumps(config))
    (path.parent / "adapter_model.safetensors").rename(path.parent / "adapter_model.bin")
    with pytest.raises(ConfigError, match=r"no adapter_model\.safetensors.*never loaded"):
        pretrained.load(path.parent)

"""The refusals, older file formats and limits of the families. The contract test compares their arithmetic."""

import json
import shutil

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.columns.text import encoders
from sparkdl.errors import ConfigError
from sparkdl.nn.layers import packed_attention
from sparkdl.pretrained.loading import load_from_source
from sparkdl.pretrained.registry import check_config, get_family
from sparkdl.pretrained.source import ModelSource
from tests.support.families import DEBERTA, ROWS, SIZES, TOKENS, write_family
from tests.support.pretrained import GOLDEN, TEXTS, WORDS

tokenizers = pytest.importorskip("tokenizers")

pytestmark = pytest.mark.usefixtures("one_core")

QUIET = {"workers": 1, "epochs": 1, "callbacks": [sparkdl.Progress(quiet=True)]}
LABELED = pd.DataFrame({"x": TEXTS * 2, "y": ["a", "b"] * 5})
BLOCK = {"vocabulary": 9, "width": 12, "depth": 2, "heads": 4, "hidden": 4}
NOMIC = {"model_type": "nomic_bert", "vocab_size": 30528, "n_embd": 768, "n_head": 12, "n_inner": 3072, "n_layer": 12}
NOMIC |= {"activation_function": "swiglu", "rotary_emb_base": 1000, "rotary_emb_fraction": 1.0, "n_positions": 8192}
NOMIC |= {"prenorm": False, "qkv_proj_bias": False, "scale_attn_weights": True, "layer_norm_epsilon": 1e-12}
NOMIC |= {"auto_map": {"AutoModel": "modeling_hf_nomic_bert.NomicBertModel"}, "fused_bias_fc": True}


def describe(model_type, **settings):
    return {"model_type": model_type, **SIZES, **TOKENS, **settings}


def write(name, folder):
    pytest.importorskip("sentence_transformers")
    write_family(ROWS[name], folder)
    return str(folder)


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (describe("modernbert", attention_bias=True), "attention_bias"),
        (describe("modernbert", layer_types=["full_attention", "chunked_attention"]), "layer_types"),
        (describe("mistral", query_multiplier=2.0), "query_multiplier"),
        (describe("gemma3_text", final_logit_softcapping=30.0), "final_logit_softcapping"),
        (describe("gemma3_text", use_bidirectional_attention=True), "use_bidirectional_attention"),
        (describe("llama", is_causal=False), "is_causal"),
        (describe("qwen3", architectures=["Qwen3Model"], use_alibi=True), "use_alibi"),
        (describe("deberta-v2", **DEBERTA, conv_kernel_size=3), "conv_kernel_size"),
        (describe("deberta-v2"), "relative_attention"),
        (describe("granitemoehybrid", num_local_experts=0, layer_types=["mamba", "attention"]), "layer_types"),
        (NOMIC | {"rotary_emb_interleaved": True}, "rotary_emb_interleaved"),
        (NOMIC | {"num_experts": 8}, "num_experts"),
    ],
    ids=lambda value: value if isinstance(value, str) else value["model_type"],
)
def test_a_setting_that_is_not_applied_is_refused(config, key):
    with pytest.raises(ValueError, match=key):
        check_config(config)


@pytest.mark.parametrize(("model_type", "setting"), [("mistral", "saved_by_a_tool"), ("llama", "query_multiplier")])
def test_harmless_keys_and_those_that_a_release_ignored_change_nothing(model_type, setting):
    config = describe(model_type, **{setting: 2})
    check_config(config)
    assert get_family(config).build(config) == get_family(config).build(describe(model_type))


@pytest.mark.parametrize(
    ("architecture", "call", "advice"),
    [
        ("AlbertModel", "from_pretrained", "torch.nn.Module to sparkdl.from_pretrained"),
        ("AlbertModel", "fit", "torch.nn.Module to sparkdl.fit"),
        ("AlbertModel", "load", "supported-models)"),
        ("GPT2LMHeadModel", "fit", "language-models.md#supported-models)"),
        ("PegasusForConditionalGeneration", "from_pretrained", 'flan-t5-base"'),
        ("Wav2Vec2ForCTC", "from_pretrained", 'whisper-base"'),
    ],
)
def test_a_refusal_is_short_and_its_advice_fits_the_call(architecture, call, advice, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "other", "architectures": [architecture]}))
    calls = {"from_pretrained": sparkdl.from_pretrained, "load": sparkdl.pretrained.load}
    calls["fit"] = lambda name: sparkdl.fit(pa.table({"text": ["a b", "c d"], "y": ["a", "b"]}), name, label="y")
    with pytest.raises(ConfigError, match="'other' is not supported") as refusal:
        calls[call](str(tmp_path))
    assert str(refusal.value).endswith(f"{advice}.")
    assert len(str(refusal.value).replace(str(tmp_path), "")) < 220


def test_older_configurations_give_the_blocks_of_the_published_models():
    check_config(NOMIC)
    net, _ = get_family(NOMIC).build(NOMIC)
    assert (net.width, net.hidden, net.positions, net.rotary_base, net.activation) == (768, 3072, 2048, 1000, "silu")
    config = describe("modernbert", num_hidden_layers=4, global_rope_theta=5e4, local_rope_theta=1e3, local_attention=8)
    net, _ = get_family(config).build(config)
    assert (net.windows, net.rotary_bases) == ((0, 5, 5, 0), (5e4, 1e3, 1e3, 5e4))
    config = describe("gemma3_text", sliding_window_pattern=2, sliding_window=8, rope_local_base_freq=50.0)
    net, _ = get_family(config).build(config)
    assert (net.windows, net.rotary_bases, net.tied) == ((8, 0), (50, 1e6), True)


def test_dynamic_scaling_ends_at_the_trained_length():
    rotation = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1000.0}
    config = NOMIC | {"max_position_embeddings": 8192, "rope_parameters": rotation}
    check_config(config)
    assert get_family(config).build(config) == get_family(NOMIC).build(NOMIC)


@pytest.mark.parametrize(("family", "head"), [("bert", ""), ("llama", "answers")])
@pytest.mark.parametrize("is_special", [True, False])
def test_only_a_special_token_may_lack_an_embedding(family, head, is_special, tmp_path):
    folder = shutil.copytree(GOLDEN / family, tmp_path / family)
    backend = tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json"))
    backend.add_tokens([tokenizers.AddedToken("<image>", special=is_special)])
    backend.save(str(folder / "tokenizer.json"))
    if is_special:
        encoder = load_from_source(ModelSource(str(folder), None), head=head)
        assert encoder.processor(["my <image>"]).max() <= encoder.net.vocabulary
    else:
        with pytest.raises(ConfigError, match="embeds only"):
            load_from_source(ModelSource(str(folder), None), head=head)


def test_a_causal_encoder_without_pooling_takes_the_last_token(tmp_path):
    folder = shutil.copytree(GOLDEN / "llama", tmp_path / "llama")
    (folder / "config.json").write_text((folder / "config.json").read_text().replace("ForCausalLM", "Model"))
    encoder = pretrained.load(folder, prompt="my ")
    encoder.export(tmp_path / "out")
    assert encoder.net.pooling == pretrained.load(tmp_path / "out").net.pooling == "lasttoken"
    kind = sparkdl.data.Text(folder)
    stored = [encoders._load_column_encoder("x", kind, "", version) for version in (2, encoder.processor.version)]
    assert [each.net.pooling for each in stored] == ["mean", "lasttoken"]


@pytest.mark.parametrize("window", [0, 5])
def test_recomputed_attention_weights_give_the_same_gradient(window, monkeypatch):
    net = nn.TextDecoder(**BLOCK, key_heads=2, head_size=4)
    rng = np.random.default_rng(0)
    heads, dy = (rng.normal(size=(20, count, 4)).astype(np.float32) for count in (8, 4))
    attention = packed_attention.PackedAttention(net, np.array([2, 9, 9]), True)
    y, cache = attention.forward(heads, window)
    monkeypatch.setattr(packed_attention, "MAX_KEPT_KEYS", 3)
    same, smaller = attention.forward(heads, window)
    assert [weights is None for weights in smaller[3]] == [False, True]
    np.testing.assert_allclose(same, y, atol=1e-6)
    np.testing.assert_allclose(attention.backward(smaller, dy), attention.backward(cache, dy), atol=1e-5)


@pytest.mark.parametrize("causal", [False, True])
def test_attention_with_a_relative_bias_keeps_no_weights_of_a_long_sequence(causal, monkeypatch):
    model = nn.Model(nn.TextEncoder(**BLOCK, causal=causal, relative_bias=True), nn.MSE(), (9,))
    rng = np.random.default_rng(0)
    view = model.layout.view_by_layer
    params = rng.normal(size=model.layout.size)
    x = rng.integers(1, 9, (3, 9)) * (np.arange(9) < [[9], [2], [9]])
    gradients = np.zeros((2, len(params)))
    for limit, gradient in zip((9, 3), gradients, strict=True):
        monkeypatch.setattr(packed_attention, "MAX_KEPT_KEYS", limit)
        y, cache = model.net.forward(view(params), x, nn.Ctx())
        ((_, _, tape),) = cache[1]
        weights = next(each[3] for each in tape if isinstance(each, tuple) and len(each) == 5)
        assert [each is None for each in weights] == [False, limit < 9]
        model.net.backward(view(params), cache, y, view(gradient), nn.Ctx(dx=False))
    assert model.layout.view_by_name(gradients[0])["relative_bias"].any()
    np.testing.assert_allclose(*gradients, atol=1e-9)


def test_long_rope_ends_at_the_original_length():
    config = describe("phi3", **ROWS["phi4-mini"].options, original_max_position_embeddings=512)
    assert get_family(config).build(config)[0].positions == 512


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"key_heads": 3}, "multiple of key_heads"),
        ({"windows": (4,)}, "windows must have a value"),
        ({"rotary_base": 100.0}, "even size"),
        ({"relative_bias": True, "windows": (4, 4)}, "must not be combined"),
        ({"distance_buckets": 4, "causal": True}, "must not be combined"),
        ({"embedding_norm": True}, "needs pre_norm"),
    ],
)
def test_options_that_contradict_each_other_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        nn.TextEncoder(**BLOCK, **options)


def test_a_template_that_needs_a_clock_gets_one_date_also_in_the_export(tmp_path):
    base = shutil.copytree(GOLDEN / "llama", tmp_path / "base")
    template = base / "chat_template.jinja"
    template.write_text('{{ "today " + strftime_now("%d %Y") }}' + template.read_text())
    sparkdl.from_pretrained(base, "prompt").save_pretrained(tmp_path / "out")
    for folder in (base, tmp_path / "out"):
        chat = sparkdl.from_pretrained(folder, "prompt").data.encoders["prompt"].chat_format
        assert chat.decode(chat.encode_prompt([{"role": "user", "content": "why?"}])).startswith("today 01 2025")
    assert "strftime_now" not in (tmp_path / "out" / "tokenizer_config.json").read_text()


@pytest.mark.long
def test_an_embedding_model_that_names_a_language_model_classifies_with_its_own_pooling(tmp_path):
    base = write("qwen3-embedding", tmp_path / "base")
    expected = pretrained.load(base).encode(TEXTS)
    config = tmp_path / "base" / "config.json"
    config.write_text(config.read_text().replace("Qwen3Model", "Qwen3ForCausalLM"))
    np.testing.assert_allclose(sparkdl.from_pretrained(base).predict(TEXTS), expected, atol=1e-5)

    model = sparkdl.fit(LABELED, base, label="y", lr=1e-9, **QUIET)
    model.get_encoder().export(tmp_path / "out")
    np.testing.assert_allclose(pretrained.load(tmp_path / "out").encode(TEXTS), expected, atol=1e-4)
    with pytest.raises(ConfigError, match="get_encoder"):
        model.save_pretrained(tmp_path / "classifier")
    with pytest.raises(ConfigError, match="one text per row"):
        sparkdl.fit(LABELED.assign(z=TEXTS[::-1] * 2), base, label="y", features=["x", "z"], **QUIET)
    with pytest.raises(ConfigError, match="not words"):
        sparkdl.fit(pd.DataFrame({"x": [WORDS[:2]] * 8, "y": [["O", "B-X"]] * 8}), base, label="y", **QUIET)
    shutil.rmtree(base)
    assert sparkdl.fit(LABELED, base, label="y", weights=model, **QUIET).classes == model.classes


@pytest.mark.long
def test_fine_tuning_keeps_the_whole_length(tmp_path):
    base = write("modernbert", tmp_path / "base")
    config = json.loads((path := tmp_path / "base/config.json").read_text())
    path.write_text(json.dumps(config | {"max_position_embeddings": 2000}))
    model = sparkdl.fit(LABELED, base, label="y", **QUIET)
    model.save_pretrained(tmp_path / "out")
    given = sparkdl.fit(LABELED, {"name": base, "max_length": 40}, label="y", **QUIET)
    models = model, sparkdl.from_pretrained(tmp_path / "out"), given, sparkdl.from_pretrained(base)
    assert [each.model.in_shape[0] for each in models] == [2000, 2000, 40, 2000]
    assert encoders.restore_encoders(model.data, None).encoders["x"].in_shape == (2000,)


@pytest.mark.long
@pytest.mark.parametrize(
    ("auto_class", "classes", "is_probed"),
    [("AutoModelForMaskedLM", 2, False), ("AutoModelForMaskedLM", 20, True), ("AutoModel", 2, True)],
)
def test_only_few_classes_on_the_masked_language_model_skip_the_probe(auto_class, classes, is_probed, tmp_path, caplog):
    pytest.importorskip("transformers")
    write_family(ROWS["modernbert"], tmp_path, auto_class)
    rows = pd.DataFrame({"x": [f"card {i}" for i in range(40)], "y": [f"c{i % classes}" for i in range(40)]})
    with caplog.at_level("INFO", "sparkdl"):
        sparkdl.fit(rows, str(tmp_path), label="y", features=["x"], **QUIET)
    assert ("fitting the output layer" in caplog.text) == is_probed
    assert "does not use" not in caplog.text


@pytest.mark.long
def test_a_quantized_encoder_keeps_its_rotation_when_it_is_stored(tmp_path):
    encoder = pretrained.load(write("modernbert", tmp_path)).quantized()
    assert encoder.is_quantized
    restored = pretrained.Encoder.from_tensors(encoder.to_tensors())
    np.testing.assert_allclose(restored.encode(TEXTS), encoder.encode(TEXTS), atol=1e-5)

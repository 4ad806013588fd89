"""Text encoders agree with sentence-transformers from the raw string to the embedding, for each of its settings."""

import json
import shutil

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import pretrained
from sparkdl.errors import ConfigError
from tests.support.pretrained import TEXT_KINDS, TEXTS, write_model

pytestmark = pytest.mark.long

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
HARD_TEXTS = [*TEXTS, "My [SEP] fee </s> is <mask> BAD", "naïve\tcafé  cardfee", "good " * 900 + "why bad fee? " * 900]
TOKENIZER, SENTENCE, MODEL = "tokenizer_config.json", "sentence_bert_config.json", "config_sentence_transformers.json"
POOLING = "1_Pooling/config.json"
PROMPT = {"prompts": {"q": "how is: "}, "default_prompt_name": "q"}
MODES = ["lasttoken", "cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean"]


@pytest.fixture(scope="module")
def st():
    return pytest.importorskip("sentence_transformers")


@pytest.fixture(scope="module")
def models(st, tmp_path_factory):
    """A folder with a tiny model of each family. "dense" has Dense modules, and "plain" only transformers' files."""
    import torch
    from sentence_transformers.sentence_transformer import modules

    root = tmp_path_factory.mktemp("models")
    head = [
        modules.Dense(16, 12),
        modules.Dropout(),
        modules.Dense(12, 12, bias=False, activation_function=torch.nn.GELU(), use_residual=True),
        modules.Dense(12, 6, activation_function=None, use_residual=True),
        modules.Normalize(),
    ]
    for name, kind in {**{kind: kind for kind in TEXT_KINDS}, "dense": "mpnet"}.items():
        write_model(kind, plain := root / "plain" / name)
        transformer = modules.Transformer(str(plain), max_seq_length=150 if kind == "mpnet" else 32)
        stages = [transformer, modules.Pooling(16), *(head if name == "dense" else [])]
        st.SentenceTransformer(modules=stages, device="cpu").save(str(root / name), create_model_card=False)
    return root


def copy_with_changes(source, target, changes):
    """Copy a model and update its JSON files. A value of `...` removes a key or a file."""
    shutil.copytree(source, target)
    for name, change in changes.items():
        path = target / name
        if change is ...:
            path.unlink()
            continue
        content = json.loads(path.read_bytes()) if path.exists() else {}
        if callable(change):
            content = change(content)
        else:
            content = {key: value for key, value in (content | change).items() if value is not ...}
        path.write_bytes(json.dumps(content).encode())
    return target


def embed(st, folder, texts=HARD_TEXTS, **options):
    return st.SentenceTransformer(str(folder), device="cpu").encode(texts, batch_size=1, **options)


def set_truncation(definition):
    return definition | {"truncation": {"direction": "Left", "max_length": 5, "strategy": "LongestFirst", "stride": 0}}


ADDED = {"added_tokens_decoder": {"16": {"content": "bad", "normalized": False}, "10": {"content": "fee"}}}
BERT_ALIASES = ["ConvBert", "MobileBert", "SqueezeBert"]
CASES = {
    **{kind: (kind, {}) for kind in [*TEXT_KINDS, "dense"]},
    "cased": ("bert", {TOKENIZER: {"do_lower_case": False, "strip_accents": True, "tokenize_chinese_chars": False}}),
    "accents": ("mpnet", {TOKENIZER: {"strip_accents": False}}),
    "no tokenizer config": ("distilbert", {TOKENIZER: ...}),
    "left": ("bert", {TOKENIZER: {"truncation_side": "left"}}),
    "left in tokenizer.json": ("bert", {"tokenizer.json": set_truncation, TOKENIZER: {"truncation_side": ...}}),
    "prefix space": ("roberta", {TOKENIZER: {"add_prefix_space": True}}),
    "no prefix space": ("xlm-roberta", {TOKENIZER: {"add_prefix_space": False}}),
    "split special tokens": ("bert", {TOKENIZER: {"split_special_tokens": True}}),
    "special tokens": ("bert", {TOKENIZER: {"cls_token": "my", "unk_token": "why", "extra_special_tokens": ["fee"]}}),
    "special tokens file": ("bert", {"special_tokens_map.json": {"sep_token": {"content": "card", "lstrip": True}}}),
    "added tokens": ("bert", {TOKENIZER: ADDED}),
    "added tokens file": ("bert", {"added_tokens.json": {"fee": 10}}),
    "generic class": ("bert", {TOKENIZER: {"tokenizer_class": "PreTrainedTokenizerFast", "do_lower_case": False}}),
    **{name: ("bert", {TOKENIZER: {"tokenizer_class": f"{name}Tokenizer"}}) for name in BERT_ALIASES},
    "Bart": ("roberta", {TOKENIZER: {"tokenizer_class": "BartTokenizer"}}),
    "max_len": ("bert", {TOKENIZER: {"model_max_length": ..., "max_len": 7}}),
    "keys without effect": (
        "bert",
        {
            TOKENIZER: {"padding_side": "left", "never_split": ["cardfee"], "do_basic_tokenize": False}
            | {"max_length": 4, "stride": 2, "add_eos_token": True, "clean_up_tokenization_spaces": True},
            SENTENCE: {"query_length": 4, "document_length": 4, "unpad_inputs": False},
            MODEL: {"prompts": {"query": "why "}, "similarity_fn_name": "dot"},
        },
    ),
    "length and case": ("roberta", {SENTENCE: {"max_seq_length": 9, "do_lower_case": True}}),
    "tokenizer arguments": (
        "bert",
        {SENTENCE: {"max_seq_length": 9, "tokenizer_args": {"model_max_length": 6, "do_lower_case": False}}},
    ),
    "older file name": ("roberta", {SENTENCE: ..., "sentence_roberta_config.json": {"max_seq_length": 5}}),
    "prompt": ("roberta", {MODEL: PROMPT}),
    "truncate_dim": ("dense", {MODEL: {"truncate_dim": 4}}),
    "pooling": ("bert", {POOLING: {"pooling_mode": MODES}}),
    "pooling flags": (
        "bert",
        {POOLING: {"pooling_mode": ..., "pooling_mode_lasttoken": True, "pooling_mode_max_tokens": True}},
    ),
    "pooling without prompt": ("bert", {MODEL: PROMPT, POOLING: {"pooling_mode": MODES, "include_prompt": False}}),
}


@pytest.mark.parametrize(("kind", "changes"), CASES.values(), ids=CASES)
def test_embeddings_and_exports_agree(st, models, tmp_path, kind, changes):
    folder = copy_with_changes(models / kind, tmp_path / "model", changes)
    expected = embed(st, folder)
    encoder = pretrained.Encoder.from_tensors(pretrained.load(folder).to_tensors())
    np.testing.assert_allclose(encoder.encode(HARD_TEXTS), expected, atol=2e-5)
    encoder.export(tmp_path / "export")
    np.testing.assert_allclose(embed(st, tmp_path / "export"), expected, atol=2e-5)
    np.testing.assert_allclose(pretrained.load(tmp_path / "export").encode(HARD_TEXTS), expected, atol=2e-5)
    assert json.loads((tmp_path / "export" / MODEL).read_bytes()) == json.loads((folder / MODEL).read_bytes())


@pytest.mark.parametrize(("kind", "prompt"), [("bert", "why "), ("bert", ""), ("plain/bert", "why ")])
def test_a_given_prompt_replaces_the_default_and_is_exported(st, models, tmp_path, kind, prompt):
    folder = copy_with_changes(models / kind, tmp_path / "model", {MODEL: PROMPT})
    expected = embed(st, folder, prompt=prompt)
    encoder = pretrained.load(folder, prompt=prompt)
    np.testing.assert_allclose(encoder.encode([None, " ", *HARD_TEXTS]), [[0] * 16] * 2 + [*expected], atol=2e-5)
    encoder.export(tmp_path / "export")
    np.testing.assert_allclose(embed(st, tmp_path / "export"), expected, atol=2e-5)


@pytest.mark.parametrize("tune", ["lora", "full"])
def test_a_fine_tuned_mpnet_with_dense_modules_is_exported(st, models, tmp_path, tune):
    rows = pa.table({"text": TEXTS * 2, "label": ["a", "b", "a", "b", "a"] * 2})
    column = {"kind": "text", "encoder": str(models / "dense"), "tune": tune, "prompt": "how "}
    spec = sparkdl.DataSpec(["text"], "label", columns={"text": column})
    model = sparkdl.fit(rows, "tabular", spec, optimizer={"lr": 0.01}, workers=1)
    model.get_encoder().export(tmp_path / "export")
    actual = embed(st, tmp_path / "export", TEXTS)
    np.testing.assert_allclose(actual, model.embed(rows)[:5], atol=2e-5)
    assert np.abs(actual - embed(st, models / "dense", TEXTS, prompt="how ")).max() > 1e-3


def rename_last_module(name):
    return {"modules.json": lambda modules: [*modules[:-1], modules[-1] | {"type": name}]}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({TOKENIZER: {"tokenizer_class": "BertJapaneseTokenizer"}}, "'BertJapaneseTokenizer' is not supported"),
        ({TOKENIZER: {"tokenizer_class": "RobertaTokenizer"}}, "needs a BPE vocabulary"),
        ({TOKENIZER: {"auto_map": {"AutoTokenizer": ["own.Tokenizer", None]}}}, "auto_map in tokenizer_config"),
        ({TOKENIZER: {"truncation_side": "middle"}}, "truncation_side"),
        ({TOKENIZER: {"added_tokens_decoder": {"9999": {"content": "<new>", "special": False}}}}, "embeds only"),
        ({SENTENCE: {"transformer_task": "fill-mask"}}, "transformer_task='fill-mask'"),
        ({SENTENCE: {"processing_kwargs": {"text": {"max_length": 4}}}}, "processing_kwargs="),
        ({SENTENCE: {"config_args": {"num_hidden_layers": 1}}}, "config_args="),
        ({SENTENCE: {"model_args": {"variant": "small"}}}, "variant="),
        ({MODEL: {"default_prompt_name": "absent"}}, "default_prompt_name"),
        ({MODEL: {"model_type": "SparseEncoder"}}, "SparseEncoder"),
        ({POOLING: {"pooling_mode": "median"}}, "median"),
        ({POOLING: ...}, "has no 1_Pooling/config.json"),
        ({"2_Dense/config.json": {"module_input_name": "token_embeddings"}}, "module_input_name="),
        ({"2_Dense/config.json": {"activation_function": "torch.nn.Mish"}}, "torch.nn.Mish"),
        ({"2_Dense/model.safetensors": ...}, "has no 2_Dense/model.safetensors"),
        (rename_last_module("sentence_transformers.models.LayerNorm"), "got Transformer, .* LayerNorm"),
        (rename_last_module("own.Normalize"), "own code"),
    ],
)
def test_settings_that_cannot_be_applied_are_rejected(models, tmp_path, changes, message):
    with pytest.raises(ConfigError, match=message):
        pretrained.load(copy_with_changes(models / "dense", tmp_path / "model", changes))


def test_published_minilm_agrees(st):
    encoder = pretrained.load(MINILM)
    expected = embed(st, MINILM)
    assert len(encoder.revision) == 40
    np.testing.assert_allclose(encoder.encode(HARD_TEXTS), expected, atol=2e-6)
    int8 = pretrained.Encoder.from_tensors(encoder.quantized().to_tensors())
    assert 0.97 < (int8.encode(TEXTS) * expected[: len(TEXTS)]).sum(axis=1).min() < 0.99999

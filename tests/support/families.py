"""A tiny random model of every family, written by transformers with the settings of a published model."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

from tests.support.pretrained import LETTERS, WORDS, _build_image_model, _build_text_model, build_chat_tokenizer

SIZES = {"hidden_size": 64, "intermediate_size": 72, "num_hidden_layers": 2, "num_attention_heads": 4}
TOKENS = {"vocab_size": 300, "max_position_embeddings": 700}
GROUPED = {"num_key_value_heads": 2, "pad_token_id": None, "bos_token_id": None, "eos_token_id": 3}
LLAMA_3 = {"rope_type": "llama3", "rope_theta": 5e5, "factor": 32.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
DEBERTA = {"relative_attention": True, "position_buckets": 256, "max_relative_positions": 512, "share_att_key": True}
DEBERTA |= {"norm_rel_ebd": "layer_norm", "pos_att_type": "p2c|c2p", "position_biased_input": False}
GEMMA = {"num_hidden_layers": 6, "num_key_value_heads": 1, "head_dim": 32, "sliding_window": 512}
GRANITE = {"attention_multiplier": 0.015625, "embedding_multiplier": 12, "logits_scaling": 4}
GRANITE |= {"residual_multiplier": 0.263, "tie_word_embeddings": True}
DENSE = {"layer_types": ["attention"] * 2, "num_local_experts": 0, "num_experts_per_tok": 0, "mamba_n_heads": 8}
DENSE |= {"position_embedding_type": "rope", "shared_intermediate_size": 80}
LONG_ROPE = {"rope_type": "longrope", "short_factor": [1, 1.1, 1.5, 2, 3, 4], "long_factor": [9.0] * 6}
PHI_4 = {"rope_parameters": LONG_ROPE, "partial_rotary_factor": 0.75, "max_position_embeddings": 131_072}
MODERN = {"num_hidden_layers": 4, "pad_token_id": 0, "cls_token_id": 1, "sep_token_id": 2}
MODERN |= {"bos_token_id": 1, "eos_token_id": 2}
T5 = {"d_kv": 8, "d_ff": 72, "num_decoder_layers": 1, "decoder_start_token_id": 0, "initializer_factor": 0.5}
UNTIED = {"feed_forward_proj": "gated-gelu", "tie_word_embeddings": False}
BART = {"encoder_ffn_dim": 72, "decoder_ffn_dim": 80, "decoder_layers": 2, "decoder_attention_heads": 2}


class Row(NamedTuple):
    """A model's type, its tokenizer ("chat" for a language model, "image" for none) and its configuration.

    `pooling` makes it a model of sentence-transformers, with prompts.
    """

    model_type: str
    tokenizer: str
    options: dict[str, Any]
    pooling: str = ""


ROWS = {
    "bert": Row("bert", "bert", {}),
    "distilbert": Row("distilbert", "distilbert", {"hidden_dim": 72}),
    "roberta": Row("roberta", "roberta", {"type_vocab_size": 1}),
    "xlm-roberta": Row("xlm-roberta", "xlm-roberta", {"type_vocab_size": 1}),
    "mpnet": Row("mpnet", "mpnet", {}),
    "camembert": Row("camembert", "camembert", {"type_vocab_size": 1, "layer_norm_eps": 1e-5}),
    "electra-small": Row("electra", "bert", {"embedding_size": 32}),
    "electra-base": Row("electra", "bert", {"embedding_size": 64}),
    "deberta-v3": Row("deberta-v2", "deberta", DEBERTA),
    "modernbert": Row("modernbert", "modernbert", MODERN | {"classifier_pooling": "mean"}),
    "gte-modernbert": Row("modernbert", "modernbert", MODERN, "cls"),
    "nomic-embed-text": Row("nomic_bert", "bert", {}, "mean"),
    "qwen3-embedding": Row("qwen3", "qwen", GROUPED | {"head_dim": 32, "rope_theta": 1e6}, "lasttoken"),
    "embeddinggemma": Row("gemma3_text", "gemma", GEMMA | {"use_bidirectional_attention": True}, "mean"),
    "llama": Row("llama", "chat", GROUPED | {"rope_parameters": LLAMA_3 | {"original_max_position_embeddings": 256}}),
    "qwen2": Row("qwen2", "chat", GROUPED),
    "qwen3": Row("qwen3", "chat", GROUPED | {"head_dim": 32, "tie_word_embeddings": True}),
    "gemma3": Row("gemma3_text", "chat", GROUPED | GEMMA),
    "mistral": Row("mistral", "chat", GROUPED | {"sliding_window": 100}),
    "smollm3": Row("smollm3", "chat", GROUPED | {"num_hidden_layers": 4, "rope_theta": 5e6}),
    "granite3": Row("granite", "chat", GROUPED | GRANITE),
    "granite4": Row("granitemoehybrid", "chat", GROUPED | GRANITE | DENSE),
    "phi3": Row("phi3", "chat", GROUPED | {"num_key_value_heads": 4, "sliding_window": 127}),
    "phi4-mini": Row("phi3", "chat", GROUPED | PHI_4),
    "t5": Row("t5", "t5", T5 | {"num_decoder_layers": 2}),
    "flan-t5": Row("t5", "t5", T5 | UNTIED),
    "mt5": Row("mt5", "t5", T5 | UNTIED),
    "bart": Row("bart", "roberta", BART | {"scale_embedding": True}),
    "whisper": Row("whisper", "audio", {}),  # see tests/support/speech.py and test_whisper_contract.py
    "vit": Row("vit", "image", {}),
    "dinov2": Row("dinov2", "image", {}),
    "resnet": Row("resnet", "image", {}),
}


def build_tokenizer(kind: str) -> Any:
    """Return a tokenizer of the class that a family's published models have."""
    import tokenizers
    import transformers as hf

    pieces = [(token, -1.0) for token in ["▁", *LETTERS, *(f"▁{word}" for word in WORDS)]]
    letters = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    if kind == "chat":
        return build_chat_tokenizer()
    if kind == "t5":
        return hf.T5Tokenizer([*((token, 0.0) for token in ["<pad>", "</s>", "<unk>"]), *pieces], extra_ids=0)
    if kind == "camembert":
        specials = ["<s>NOTUSED", "<pad>", "</s>NOTUSED", "<unk>", "<unk>NOTUSED", "<s>", "</s>", "<mask>"]
        return hf.CamembertTokenizer(vocab=[*((token, 0.0) for token in specials), *pieces])
    if kind == "deberta":
        return hf.DebertaV2Tokenizer([*((token, 0.0) for token in ["[PAD]", "[CLS]", "[SEP]", "[UNK]"]), *pieces])
    if kind == "qwen":
        vocabulary = {token: i for i, token in enumerate([*letters, "<|endoftext|>"])}
        return hf.Qwen2Tokenizer(vocabulary, [], add_eos_token=True, padding_side="left")
    if kind == "gemma":
        vocabulary = {token: i for i, token in enumerate(["<pad>", "<eos>", "<bos>", "<unk>", "<mask>", "▁", *LETTERS])}
        return hf.GemmaTokenizer(vocabulary, [], add_bos_token=True, add_eos_token=True, padding_side="right")
    if kind != "modernbert":
        return _build_text_model(kind)[1]
    vocabulary = {token: i for i, token in enumerate(["[PAD]", "[CLS]", "[SEP]", *letters])}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.post_processor = tokenizers.processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B [SEP]", [("[CLS]", 1), ("[SEP]", 2)]
    )
    names = {"pad_token": "[PAD]", "cls_token": "[CLS]", "sep_token": "[SEP]"}
    return hf.PreTrainedTokenizerFast(
        tokenizer_object=backend, model_input_names=["input_ids", "attention_mask"], **names
    )


def write_family(row: Row, folder: Path, auto_class: str = "AutoModel") -> None:
    """Save a model of transformers' `auto_class` in which every tensor is random, with its preprocessing."""
    import torch
    import transformers

    torch.manual_seed(0)
    if row.tokenizer == "image":
        model, processor = _build_image_model(row.model_type)
    else:
        processor = build_tokenizer(row.tokenizer)
        config = transformers.AutoConfig.for_model(row.model_type, num_labels=3, **SIZES | TOKENS | row.options)
        model = getattr(transformers, auto_class).from_config(config)
    if row.tokenizer == "t5" and not row.options.get("tie_word_embeddings", True):  # transformers ties a new model
        model.lm_head.weight = torch.nn.Parameter(torch.zeros_like(model.lm_head.weight))
    for tensor in model.parameters():
        tensor.data += 0.1 * torch.randn_like(tensor)
    model.save_pretrained(folder)
    processor.save_pretrained(folder)
    if row.pooling and auto_class == "AutoModel":
        _add_pooling(row, folder)


def _add_pooling(row: Row, folder: Path) -> None:
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    width = SIZES["hidden_size"]
    dense = [modules.Dense(width, 80, bias=False, activation_function=None)] if row.tokenizer == "gemma" else []
    steps = [modules.Transformer(str(folder)), modules.Pooling(width, row.pooling), *dense, modules.Normalize()]
    model = SentenceTransformer(modules=steps, prompts={"query": "find: "}, default_prompt_name="query")
    model.save(str(folder), create_model_card=False)

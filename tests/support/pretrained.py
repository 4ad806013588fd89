"""Tiny random models written by transformers. `python -m tests.support.pretrained` rewrites the golden ones."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

GOLDEN = Path(__file__).parents[1] / "golden" / "pretrained"
TEXTS = ["My card has not arrived", "why?", "the fee for my transfer is wrong, very wrong", "Café 東京", "how?"]
SIZES = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 24}
WORDS = ["my", "card", "has", "not", "the", "fee", "is", "wrong", "why", "how", "good", "bad"]
TEXT_KINDS = ["bert", "distilbert", "roberta", "xlm-roberta", "mpnet"]
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789?,."


def make_images() -> list[bytes]:
    """Return PNG files of different shapes, one of them gray."""
    files = []
    for seed, shape in enumerate([(40, 57, 3), (33, 20, 3), (24, 24)]):
        buffer = io.BytesIO()
        Image.fromarray(np.random.default_rng(seed).integers(0, 256, shape, np.uint8)).save(buffer, "PNG")
        files.append(buffer.getvalue())
    return files


def _build_text_model(kind: str) -> tuple[Any, Any]:
    import transformers as hf

    if kind.endswith("roberta"):
        specials, sizes = ["<s>", "<pad>", "</s>", "<unk>", "<mask>"], {"vocab_size": 64, "type_vocab_size": 1, **SIZES}
        if kind == "roberta":
            tokenizer = hf.RobertaTokenizer({token: i for i, token in enumerate([*specials, "Ġ", *LETTERS])}, [])
            return hf.RobertaForMaskedLM(hf.RobertaConfig(max_position_embeddings=34, **sizes)), tokenizer
        tokenizer = hf.XLMRobertaTokenizer([(token, -1.0) for token in [*specials, "▁", *LETTERS, *WORDS]])
        config = hf.XLMRobertaConfig(max_position_embeddings=34, hidden_act="gelu_new", layer_norm_eps=1e-3, **sizes)
        return hf.XLMRobertaModel(config), tokenizer
    if kind == "mpnet":
        tokens = ["<s>", "<pad>", "</s>", "[UNK]", "<mask>", *WORDS, *LETTERS, *(f"##{c}" for c in LETTERS)]
        config = hf.MPNetConfig(vocab_size=len(tokens), max_position_embeddings=152, **SIZES)
        return hf.MPNetForMaskedLM(config), hf.MPNetTokenizer({token: i for i, token in enumerate(tokens)})
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS, *LETTERS, *(f"##{c}" for c in LETTERS)]
    vocabulary = {token: i for i, token in enumerate(tokens)}
    sizes = {"vocab_size": len(tokens), "max_position_embeddings": 32}
    if kind == "bert":
        return hf.BertModel(hf.BertConfig(**sizes, **SIZES)), hf.BertTokenizer(vocabulary)
    config = hf.DistilBertConfig(dim=16, n_layers=2, n_heads=2, hidden_dim=24, activation="relu", **sizes)
    return hf.DistilBertForSequenceClassification(config), hf.DistilBertTokenizer(vocabulary)


def _build_image_model(kind: str) -> tuple[Any, Any]:
    import transformers as hf

    if kind == "vit":
        config = hf.ViTConfig(image_size=16, patch_size=4, **SIZES)
        return hf.ViTForImageClassification(config), hf.ViTImageProcessorPil(size={"height": 16, "width": 16})
    if kind == "dinov2":
        config = hf.Dinov2Config(
            image_size=16, patch_size=4, hidden_size=16, num_hidden_layers=2, num_attention_heads=2
        )
        return hf.Dinov2ForImageClassification(config), hf.BitImageProcessorPil(size=19, crop_size=16)
    block, widths = ("basic", [8, 16]) if kind == "resnet" else ("bottleneck", [32, 48])
    config = hf.ResNetConfig(embedding_size=8, hidden_sizes=widths, depths=[2, 1], layer_type=block)
    processor = hf.ConvNextImageProcessorPil(size={"shortest_edge": 16}, image_mean=[0.3, 0.4, 0.5])
    return hf.ResNetForImageClassification(config), processor


def write_model(kind: str, folder: Path) -> tuple[Any, Any]:
    """Save a model in which every tensor is random. Return its encoder and its tokenizer or image processor."""
    import torch

    torch.manual_seed(0)
    model, processor = _build_text_model(kind) if kind in TEXT_KINDS else _build_image_model(kind)
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            tensor += torch.randn_like(tensor) * (0.2 if tensor.ndim == 2 else 0.05)
    model.save_pretrained(folder)
    processor.save_pretrained(folder)
    return model.base_model.eval(), processor


def write_classifier(kind: str, head: str, labels: list[str], folder: Path) -> None:
    """Save a random model with the head "Sequence", "Token" or "Image" for these labels."""
    import torch
    import transformers

    config = write_model(kind, folder)[0].config
    config.id2label = dict(enumerate(labels))
    config.label2id = {label: i for i, label in enumerate(labels)}
    model = getattr(transformers, f"AutoModelFor{head}Classification").from_config(config)
    for tensor in model.state_dict().values():
        if tensor.is_floating_point():
            tensor += torch.randn_like(tensor) * (0.2 if tensor.ndim == 2 else 0.05)
    model.save_pretrained(folder)


def build_chat_tokenizer() -> Any:
    """Return a tokenizer of letters with a chat template."""
    import tokenizers
    import transformers

    specials = ["<|user|>", "<|assistant|>", "<|system|>", "<|end|>"]
    vocabulary = {token: i for i, token in enumerate([*specials, "#", " ", *LETTERS])}
    backend = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token="#"))
    backend.decoder = tokenizers.decoders.Fuse()
    qwen_split = tokenizers.Regex(r"\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+")  # which an export of Qwen2 needs
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Split(qwen_split, "isolated")
    backend.add_special_tokens(specials)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|end|>")
    tokenizer.chat_template = (
        "<|system|>be kind{% for m in messages %}<|{{ m.role }}|>{{ m.content }}{{ eos_token }}{% endfor %}"
        "{% if add_generation_prompt %}<|assistant|>{% endif %}"
    )
    return tokenizer


def write_language_model(family: str, folder: Path, **options: Any) -> None:
    """Save a random language model in bfloat16, with the tokenizer of `build_chat_tokenizer`."""
    import torch
    import transformers

    tokenizer = build_chat_tokenizer()
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 4, "num_key_value_heads": 2}
    sizes |= {"vocab_size": len(tokenizer), "num_hidden_layers": 2, "max_position_embeddings": 96}
    config = transformers.AutoConfig.for_model(family, **sizes, bos_token_id=None, eos_token_id=3, **options)
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    for name, tensor in model.named_parameters():
        tensor.data += torch.randn_like(tensor) * (0.08 if "layers" in name else 0.2)
    model.bfloat16().save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def run_transformers(model: Any, processor: Any, values: list[Any], max_length: int = 32) -> Any:
    """Embed texts (padded, with mean pooling) or image files with transformers."""
    if isinstance(values[0], str):
        batch = processor(values, padding=True, truncation=True, max_length=max_length, return_tensors="pt")
        mask = batch.attention_mask[..., None]
        return (model(batch.input_ids, attention_mask=batch.attention_mask).last_hidden_state * mask).sum(1) / mask.sum(
            1
        )
    output = model(**processor([Image.open(io.BytesIO(v)).convert("RGB") for v in values], return_tensors="pt"))
    return output.last_hidden_state[:, 0] if model.config.model_type != "resnet" else output.pooler_output.flatten(1)


def run_pipeline(folder: Path, task: str, values: list[Any], labels: Any, **options: Any) -> Any:
    """Return the scores (N, labels) of transformers' pipeline, which must find every weight in the folder."""
    import transformers

    kind = {"text": "Sequence", "image": "Image"}[task]
    _, report = getattr(transformers, f"AutoModelFor{kind}Classification").from_pretrained(
        folder, output_loading_info=True
    )
    assert not any(report.values())
    pillow = {}
    if task == "image":
        values = [Image.open(io.BytesIO(value)) for value in values]
        options["top_k"] = len(labels)
        pillow["image_processor"] = transformers.AutoImageProcessor.from_pretrained(folder, backend="pil")
    else:
        options |= {"top_k": None, "truncation": True, "max_length": 32}
    answers = transformers.pipeline(f"{task}-classification", str(folder), **pillow)(values, **options)
    return np.array([[{each["label"]: each["score"] for each in row}[str(k)] for k in labels] for row in answers])


if __name__ == "__main__":
    write_language_model("llama", GOLDEN / "llama")
    inputs = {"bert": TEXTS, "resnet": make_images()}
    outputs = {k: run_transformers(*write_model(k, GOLDEN / k), values).tolist() for k, values in inputs.items()}
    (GOLDEN / "outputs.json").write_text(json.dumps(outputs) + "\n", encoding="utf-8")

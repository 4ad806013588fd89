"""Embedding and generation with pretrained models."""

from __future__ import annotations

from functools import cache, partial
from typing import Any

import pandas as pd

import sparkdl
from bench.data.folder import require_data
from bench.sweep._modules import (
    open_onnxruntime,
)
from bench.sweep._timing import (
    Times,
    race,
    row,
)

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
BART_MNLI = "facebook/bart-large-mnli"
SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"


@cache
def reviews() -> pd.DataFrame:
    return pd.read_parquet(require_data("language/reviews.parquet"))


def join_reviews(count: int, sentences: int) -> list[str]:
    return [" ".join(reviews().text[i * 13 : i * 13 + sentences]) for i in range(count)]


@cache
def embedders() -> Any:
    """MiniLM in sparkdl, and functions that embed texts with its rivals."""
    from huggingface_hub import hf_hub_download
    from sentence_transformers import SentenceTransformer

    rival = SentenceTransformer(MINILM, device="cpu")
    session = open_onnxruntime(hf_hub_download("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx"))

    def run_onnxruntime(texts: list[str]) -> None:
        texts, options = sorted(texts, key=len), {"padding": True, "truncation": True, "max_length": 256}
        for i in range(0, len(texts), 16):
            batch = rival.tokenizer(texts[i : i + 16], return_tensors="np", **options)
            (session.run(None, dict(batch))[0] * batch["attention_mask"][..., None]).sum(1)

    return sparkdl.pretrained.load(MINILM), {"sentence-transformers": rival.encode, "ONNX Runtime": run_onnxruntime}


def race_embedding(texts: list[str], **options: Any) -> Times:
    encoder, rivals = embedders()
    return race(lambda: encoder.encode(texts), {name: partial(f, texts) for name, f in rivals.items()}, **options)


@row
def embed_one_query() -> Times:
    return race_embedding(["Where is my new card?"], calls=10)


@row
def embed_short_texts() -> Times:
    return race_embedding(join_reviews(128, 1), turns=1)


@row
def embed_long_documents() -> Times:
    return race_embedding(join_reviews(16, 250), turns=1)


@row
def chunk_long_documents() -> Times:
    encoder, rivals = embedders()
    tokenizer = rivals["sentence-transformers"].__self__.tokenizer
    texts = join_reviews(16, 250)
    options = {"truncation": True, "max_length": 256, "stride": 32, "return_offsets_mapping": True}

    def run_rival() -> list[str]:  # which ends a window at any token
        batch = tokenizer(texts, return_overflowing_tokens=True, **options)
        windows = zip(batch["overflow_to_sample_mapping"], batch["offset_mapping"], strict=True)
        return [texts[i][offsets[1][0] : offsets[-2][1]] for i, offsets in windows]

    return race(lambda: encoder.chunk(pd.DataFrame({"body": texts}), "body", overlap=32), {"transformers": run_rival})


@row
def label_without_training() -> Times:
    import transformers

    texts = join_reviews(4, 1)
    classes = ["praise", "criticism", "a summary of the plot"]
    model = sparkdl.from_pretrained(BART_MNLI, classes=classes)
    rival = transformers.pipeline("zero-shot-classification", BART_MNLI, device="cpu")
    return race(lambda: model.predict(texts), {"transformers": lambda: rival(texts, classes, batch_size=12)}, turns=1)


@cache
def language_models() -> Any:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(SMOLLM, padding_side="left")
    rival = transformers.AutoModelForCausalLM.from_pretrained(SMOLLM, dtype="float32")
    return sparkdl.from_pretrained(SMOLLM, "prompt"), rival, tokenizer


def prompts(count: int, sentences: int = 1) -> list[str]:
    return [f"Write a long story that begins with: {text}" for text in join_reviews(count, sentences)]


def race_generation(texts: list[str], tokens: int, turns: int) -> Times:
    model, rival, tokenizer = language_models()
    model = model.with_generation(max_new_tokens=tokens)
    chats = [[{"role": "user", "content": text}] for text in texts]

    def run_rival() -> None:
        batch = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        rival.generate(**batch, max_new_tokens=tokens, do_sample=False)

    times = race(lambda: model.predict_labels(texts), {"transformers": run_rival}, turns)
    rates = (len(texts) * tokens / seconds for seconds in times[:2])
    return times._replace(note="transformers; {:.1f} against {:.1f} tokens/s".format(*rates))


@row
def generate_one_answer() -> Times:
    return race_generation(prompts(1), 32, turns=1)


@row
def generate_32_answers() -> Times:
    return race_generation(prompts(32), 16, turns=0)

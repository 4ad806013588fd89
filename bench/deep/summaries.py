"""Summaries of film reviews by T5 and BART, against transformers and CTranslate2, on one core.

python -m bench.deep.summaries                                            # t5-small with 4 beams; 3 minutes
python -m bench.deep.summaries --beams 1                                  # greedy
python -m bench.deep.summaries --model facebook/bart-large-cnn --rows 8   # 6 minutes

The error of a side is the share of its summaries, and of their words, that differ from those of transformers.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import difflib
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data
from sparkdl.train.step import allocator

SIDES = ("transformers", "ctranslate2", "float32", "int8")
MAX_LENGTH = 512
# The settings that T5's config.json recommends for summaries. BART's own differ only in the lengths.
SEARCH: dict[str, Any] = {"length_penalty": 2.0, "early_stopping": True, "no_repeat_ngram_size": 3}
T5_LENGTHS = {"min_new_tokens": 29, "max_new_tokens": 199}
BART_LENGTHS = {"min_new_tokens": 55, "max_new_tokens": 141}
Summarizer = Callable[[list[str]], list[str]]


def read_prompts(count: int, prefix: str) -> list[str]:
    """Return documents that join 6 to 20 sentences of reviews, about 160 to 500 tokens."""
    texts = pd.read_parquet(require_data("language/reviews.parquet"))["text"]
    sizes = np.random.default_rng(0).integers(6, 21, count)
    return [prefix + " ".join(texts.sample(size, random_state=seed)) for seed, size in enumerate(sizes)]


def load_transformers(name: str, search: dict[str, Any], batch_size: int) -> Summarizer:
    """Return transformers' `generate` on batches of similar length."""
    import transformers

    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name, dtype="float32")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)

    def summarize(prompts: list[str]) -> list[str]:
        order = np.argsort(list(map(len, tokenizer(prompts).input_ids)), kind="stable")
        answers = np.empty(len(prompts), object)
        for start in range(0, len(order), batch_size):
            rows = order[start : start + batch_size]
            options = {"padding": True, "truncation": True, "max_length": MAX_LENGTH, "return_tensors": "pt"}
            tokens = model.generate(**tokenizer([prompts[i] for i in rows], **options), **search)
            answers[rows] = tokenizer.batch_decode(tokens, skip_special_tokens=True)
        return list(answers)

    return summarize


def load_ctranslate2(name: str, search: dict[str, Any], batch_size: int) -> Summarizer:
    """Return CTranslate2's translator in int8, which sorts its batches by length."""
    import ctranslate2
    import transformers

    with tempfile.TemporaryDirectory() as folder:
        ctranslate2.converters.TransformersConverter(name).convert(folder, quantization="int8", force=True)
        translator = ctranslate2.Translator(folder, compute_type="int8", intra_threads=1)
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    options = {"beam_size": search["num_beams"], "max_batch_size": batch_size}
    options |= {"min_decoding_length": search["min_new_tokens"], "max_decoding_length": search["max_new_tokens"]}
    options |= {key: search[key] for key in ("length_penalty", "no_repeat_ngram_size")}

    def summarize(prompts: list[str]) -> list[str]:
        ids = tokenizer(prompts, truncation=True, max_length=MAX_LENGTH).input_ids
        results = translator.translate_batch(list(map(tokenizer.convert_ids_to_tokens, ids)), **options)
        answers = [tokenizer.convert_tokens_to_ids(result.hypotheses[0]) for result in results]
        return list(tokenizer.batch_decode(answers, skip_special_tokens=True))

    return summarize


def load_side(side: str, name: str, search: dict[str, Any], batch_size: int) -> Summarizer:
    """Return the function with which one side summarizes texts."""
    if side in SIDES[:2]:
        return (load_transformers if side == "transformers" else load_ctranslate2)(name, search, batch_size)
    model = sparkdl.from_pretrained(name, max_length=MAX_LENGTH).with_generation(**search)
    model = model.quantized() if side == "int8" else model
    return lambda prompts: list(model.predict_labels(pd.DataFrame({"prompt": prompts})))


def report(results: dict[str, Any]) -> None:
    """Print each side's time, and its agreement with the first side."""
    seconds, expected = next(iter(results.values()))
    for side, (own_seconds, answers) in results.items():
        pairs = list(zip(answers, expected, strict=True))
        words = np.mean([difflib.SequenceMatcher(None, a.split(), b.split()).ratio() for a, b in pairs])
        equal = sum(a == b for a, b in pairs)
        print(
            f"{side}: {own_seconds:.1f} s, {seconds / own_seconds:.2f} times as fast; {equal} of {len(pairs)} "
            f"summaries and {words:.0%} of the words equal; {len(' '.join(answers).split())} words"
        )


def main() -> None:
    """Time the chosen sides."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="google-t5/t5-small")
    parser.add_argument("--rows", type=int, default=64)
    parser.add_argument("--beams", type=int, default=4)
    parser.add_argument("--batch-size", type=int, default=8, help="of the rivals")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--results", type=Path, help="a JSON file that keeps the results of the other sides")
    args = parser.parse_args()
    allocator.retain_freed_memory()
    is_t5 = "t5" in args.model
    search = SEARCH | (T5_LENGTHS if is_t5 else BART_LENGTHS) | {"num_beams": args.beams}
    prompts = read_prompts(args.rows, "summarize: " * is_t5)
    results = json.loads(args.results.read_text()) if args.results and args.results.exists() else {}
    for side in args.sides:
        summarize = load_side(side, args.model, search, args.batch_size)
        summarize([prompt[:50] for prompt in prompts[:4]])  # loads the kernels
        started = time.process_time()
        answers = summarize(prompts)
        results[side] = time.process_time() - started, answers
    if args.results:
        args.results.write_text(json.dumps(results))
    report(results)


if __name__ == "__main__":
    main()

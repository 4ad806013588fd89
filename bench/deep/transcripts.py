"""Transcripts of read English sentences by Whisper, against transformers and CTranslate2, on one core.

python -m bench.deep.transcripts                  # whisper-base on 32 clips; 3 minutes
python -m bench.deep.transcripts --detect         # each side also detects the language
python -m bench.deep.transcripts --join 16        # long recordings of 16 clips each, without CTranslate2

The data is the folder of LJ Speech 1.1 (https://keithito.com/LJ-Speech-Dataset), with metadata.csv and wavs. All
searches are greedy, and the times include decoding the files.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import io
import json
import re
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import soundfile
import soxr

import sparkdl
from bench.data.folder import get_data_folder
from sparkdl.train.step import allocator

SIDES = ("transformers", "ctranslate2", "float32", "int8")
RATE = 16_000
Transcriber = Callable[[list[bytes]], list[str]]


def read_recordings(folder: Path, count: int, join: int) -> tuple[list[bytes], list[str]]:
    """Return WAV files that each join some of the first `count` clips, and their transcripts."""
    lines = [line.split("|") for line in (folder / "metadata.csv").read_text().splitlines()[:count]]
    files, texts = [], []
    for start in range(0, len(lines), join):
        clips = [soundfile.read(folder / "wavs" / f"{line[0]}.wav") for line in lines[start : start + join]]
        file = io.BytesIO()
        soundfile.write(file, np.concatenate([samples for samples, _ in clips]), clips[0][1], format="WAV")
        files.append(file.getvalue())
        texts.append(" ".join(line[1] for line in lines[start : start + join]))
    return files, texts


def compute_features(processor: Any, files: list[bytes], tensors: str) -> Any:
    """Return the inputs that transformers' processor gives for some files."""
    waves = [soxr.resample(*soundfile.read(io.BytesIO(file), dtype="float32"), RATE) for file in files]
    padding = "longest" if max(map(len, waves)) > 30 * RATE else "max_length"
    options = {"truncation": False, "padding": padding, "return_attention_mask": True}
    return processor(waves, sampling_rate=RATE, return_tensors=tensors, **options)


def load_transformers(name: str, language: str | None, batch_size: int) -> Transcriber:
    """Return transformers' `generate` on batches."""
    import transformers

    model = transformers.WhisperForConditionalGeneration.from_pretrained(name, dtype="float32")
    processor = transformers.WhisperProcessor.from_pretrained(name)

    def transcribe(files: list[bytes]) -> list[str]:
        texts = []
        for start in range(0, len(files), batch_size):
            inputs = compute_features(processor, files[start : start + batch_size], "pt")
            is_long = inputs.input_features.shape[2] > 3000
            tokens = model.generate(**inputs, language=language, return_timestamps=is_long)
            texts += processor.batch_decode(tokens, skip_special_tokens=True)
        return [text.strip() for text in texts]

    return transcribe


def load_ctranslate2(name: str, language: str | None, batch_size: int) -> Transcriber:
    """Return CTranslate2's Whisper in int8, which encodes each batch once, as in faster-whisper."""
    import ctranslate2
    import transformers

    with tempfile.TemporaryDirectory() as folder:
        ctranslate2.converters.TransformersConverter(name).convert(folder, quantization="int8", force=True)
        model = ctranslate2.models.Whisper(folder, compute_type="int8", intra_threads=1)
    processor = transformers.WhisperProcessor.from_pretrained(name)

    def transcribe(files: list[bytes]) -> list[str]:
        texts = []
        for start in range(0, len(files), batch_size):
            features = compute_features(processor, files[start : start + batch_size], "np").input_features
            states = model.encode(ctranslate2.StorageView.from_array(np.ascontiguousarray(features)))
            spoken = (
                [f"<|{language}|>"] * len(features) if language else [r[0][0] for r in model.detect_language(states)]
            )
            prompts = [["<|startoftranscript|>", each, "<|transcribe|>", "<|notimestamps|>"] for each in spoken]
            results = model.generate(states, prompts, beam_size=1)
            texts += processor.batch_decode([result.sequences_ids[0] for result in results], skip_special_tokens=True)
        return [text.strip() for text in texts]

    return transcribe


def load_side(side: str, name: str, language: str | None, batch_size: int) -> Transcriber:
    """Return the function with which one side transcribes files."""
    if side in SIDES[:2]:
        return (load_transformers if side == "transformers" else load_ctranslate2)(name, language, batch_size)
    model = sparkdl.from_pretrained(name).with_generation(language=language)
    model = model.quantized() if side == "int8" else model
    return lambda files: list(model.predict_labels(pd.DataFrame({"audio": files})))


def compute_word_error_rate(texts: list[str], references: list[str]) -> float:
    """Return the edit distance in words per word of the references. Case and punctuation are ignored."""
    errors = total = 0
    for pair in zip(texts, references, strict=True):
        words, expected = (re.findall(r"[\w']+", text.lower()) for text in pair)
        costs = list(range(len(expected) + 1))
        for i, word in enumerate(words):
            previous, costs = costs, [i + 1]
            for j, other in enumerate(expected):
                costs.append(min(previous[j] + (word != other), previous[j + 1] + 1, costs[j] + 1))
        errors += costs[-1]
        total += len(expected)
    return errors / total


def report(results: dict[str, Any], references: list[str]) -> None:
    """Print each side's time and error, and its agreement with the first side."""
    seconds, expected = next(iter(results.values()))
    for side, (own_seconds, texts) in results.items():
        equal = sum(a == b for a, b in zip(texts, expected, strict=True))
        print(
            f"{side}: {own_seconds:.1f} s, {seconds / own_seconds:.2f} times as fast; word error rate "
            f"{compute_word_error_rate(texts, references):.2%}; {equal} of {len(texts)} transcripts equal"
        )


def main() -> None:
    """Time the chosen sides."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="openai/whisper-base")
    parser.add_argument("--data", type=Path, default=get_data_folder() / "LJSpeech-1.1")
    parser.add_argument("--rows", type=int, default=32)
    parser.add_argument("--join", type=int, default=1, help="clips per recording")
    parser.add_argument("--detect", action="store_true")
    parser.add_argument("--batch-size", type=int, default=8, help="of the rivals")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--results", type=Path, help="a JSON file that keeps the results of the other sides")
    args = parser.parse_args()
    if not args.data.exists():
        raise SystemExit(f"This benchmark needs LJ Speech 1.1. Unpack it as {args.data}, or pass --data.")
    allocator.retain_freed_memory()
    files, references = read_recordings(args.data, args.rows, args.join)
    print(f"{len(files)} recordings of {sum(soundfile.info(io.BytesIO(file)).duration for file in files):.0f} s in all")
    results = json.loads(args.results.read_text()) if args.results and args.results.exists() else {}
    for side in (side for side in args.sides if side != "ctranslate2" or args.join == 1):
        transcribe = load_side(side, args.model, None if args.detect else "en", args.batch_size)
        transcribe(read_recordings(args.data, 2, 1)[0])  # loads the kernels
        started = time.process_time()
        texts = transcribe(files)
        results[side] = time.process_time() - started, texts
    if args.results:
        args.results.write_text(json.dumps(results))
    report(results, references)


if __name__ == "__main__":
    main()

"""Answers and transcripts per second, against transformers in 16 bits with its best batch size.

    python -m bench.gpus.generation --cases smollm2 t5 --models FOLDER

Both sides decode greedily, from texts or recordings to texts. All models are loaded first, and then timed in turn.
"cold" is the first call of sparkdl, which also uploads the weights and captures the graphs. transformers
is timed on one batch of each size after a warm-up. Its prompts are neighbors in length, and its recordings are decoded.
Compare `chars_per_row` to see whether both sides did the same work.
"""

from __future__ import annotations

import argparse
import functools
import io
import logging
import time
import wave
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from bench.gpus._runner import Results, Worker, build_parser, get_torch_device, print_ratios, wait_for_device

RATE = 16_000
SIDES = ("sparkdl", "transformers")
WORDS = "please explain why my card payment for the new order was declined again and what I should do about it today"


class Case(NamedTuple):
    """A model with its subfolder, its rows, the rival's batch sizes, and the range of the recordings' seconds."""

    name: str
    folder: str
    rows: int
    batch_sizes: tuple[int, ...]
    seconds: tuple[float, float] | None = None


CASES = {
    "smollm2": Case("HuggingFaceTB/SmolLM2-135M-Instruct", "smollm2", 6144, (512, 2048)),
    "qwen": Case("Qwen/Qwen2.5-1.5B-Instruct", "qwen", 4096, (512, 2048)),
    "t5": Case("google-t5/t5-small", "t5", 6144, (1024, 4096)),
    "whisper-short": Case("openai/whisper-base", "whisper", 768, (64, 256), (3, 25)),
    "whisper-long": Case("openai/whisper-base", "whisper", 64, (64,), (120, 120)),
}
_loaded: dict[str, Any] = {}  # in a worker, between its calls


def draw_rows(case: Case, count: int, is_tiny: bool) -> list[Any]:
    """Return prompts of mixed lengths, or the samples of recordings."""
    import numpy as np

    rng = np.random.default_rng(0)
    if case.seconds is None:
        return [" ".join(rng.choice(WORDS.split(), n)) for n in rng.lognormal(3.4, 0.6, count).clip(4, 200).astype(int)]
    times = np.arange(200 * RATE) / RATE
    sound = (
        0.5
        * np.sin(3 * np.pi * times) ** 4
        * np.sin(2 * np.pi * times * rng.uniform(200, 3000, 600).repeat(5334)[: len(times)])
    )
    sound = sound.astype(np.float32)
    seconds = rng.uniform(*case.seconds, count).clip(max=35 if is_tiny else np.inf)
    return [
        sound[start:][: int(each * RATE)]
        for start, each in zip(rng.integers(80 * RATE, size=count), seconds, strict=True)
    ]


def encode_wav(samples: Any) -> bytes:
    """Return a file of 16-bit samples."""
    with wave.open(file := io.BytesIO(), "wb") as sound:
        sound.setparams((1, 2, RATE, 0, "NONE", ""))
        sound.writeframes((samples * 32767).astype("<i2").tobytes())
    return file.getvalue()


def load_sparkdl(args: argparse.Namespace, case: Case, name: str) -> Callable[[list[Any]], list[str]]:
    """Return the function from rows to texts."""
    import pyarrow as pa

    import sparkdl

    logging.getLogger("sparkdl").setLevel(logging.ERROR)
    model = sparkdl.from_pretrained(name, "input").with_generation(max_new_tokens=args.max_new_tokens)
    model = model.with_generation(language="en") if case.seconds else model
    model = model.with_precision("bfloat16").with_device(args.device)
    return lambda rows: list(model.predict_labels(pa.table({"input": rows})))


def load_transformers(args: argparse.Namespace, case: Case, name: str) -> Callable[[list[Any]], list[str]]:
    """Return the function from one batch of rows to texts."""
    import torch
    import transformers as hf

    hf.logging.set_verbosity_error()
    hf.logging.disable_progress_bar()
    device = get_torch_device(args)
    options = {"max_new_tokens": args.max_new_tokens, "do_sample": False, "num_beams": 1, "repetition_penalty": 1.0}
    if case.seconds:
        pipeline = hf.pipeline("automatic-speech-recognition", name, dtype=torch.bfloat16, device=device)
        settings = {"generate_kwargs": options | {"language": "en"}, "return_timestamps": case.seconds[0] > 30}
        return lambda rows: [each["text"] for each in pipeline(rows, batch_size=len(rows), **settings)]
    is_decoder = not hf.AutoConfig.from_pretrained(name).is_encoder_decoder
    kind = hf.AutoModelForCausalLM if is_decoder else hf.AutoModelForSeq2SeqLM
    model = kind.from_pretrained(name, dtype=torch.bfloat16).to(device).eval()
    tokenizer = hf.AutoTokenizer.from_pretrained(name, padding_side="left" if is_decoder else "right")
    chat = functools.partial(tokenizer.apply_chat_template, add_generation_prompt=True, return_dict=True)

    def answer(rows: list[str]) -> list[str]:
        tokenize, texts = (
            (chat, [[{"role": "user", "content": row}] for row in rows]) if is_decoder else (tokenizer, rows)
        )
        batch = tokenize(texts, padding=True, return_tensors="pt").to(device)
        tokens = model.generate(**batch, **options)[:, batch["input_ids"].shape[1] if is_decoder else 0 :]
        return list(tokenizer.batch_decode(tokens.tolist(), skip_special_tokens=True))

    return answer


def load(args: argparse.Namespace, case: Case, side: str) -> dict[str, float]:
    """Load a model and its rows in a worker, and start the device."""
    import torch

    started = time.time()
    name = str(args.models / case.folder) if args.models else case.name
    answer = (load_sparkdl if side == "sparkdl" else load_transformers)(args, case, name)
    rows = draw_rows(case, 4 if args.tiny else args.rows or case.rows, args.tiny)
    torch.ones(8, 8, device=get_torch_device(args)).matrix_power(2)
    if side == "sparkdl":
        rows = list(map(encode_wav, rows)) if case.seconds else rows
    else:
        answer([row[: RATE if case.seconds else 50] for row in rows[:2]])
    _loaded.update(answer=answer, rows=rows)
    return {"load_s": time.time() - started}


def measure(batch_size: int, is_sorted: bool) -> dict[str, float]:
    """Time the middle batch of the rows, or all rows if `batch_size` is 0."""
    rows = sorted(_loaded["rows"], key=len) if is_sorted else _loaded["rows"]
    rows = rows[max(0, len(rows) - batch_size) // 2 :][:batch_size] if batch_size else rows
    started = wait_for_device()
    sizes = sorted(len(text or "") for text in _loaded["answer"](rows))
    seconds = wait_for_device() - started
    figures = {"rows_per_s": len(rows) / seconds, "seconds": seconds, "chars_per_row": sum(sizes) / len(rows)}
    return figures | {"median_chars": sizes[len(sizes) // 2], "max_chars": sizes[-1]}


def main() -> None:
    """Measure each case on each side, and print the ratios."""
    parser = build_parser(__doc__, SIDES, timeout_s=60)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--models", type=Path, help="a folder with the subfolders smollm2, qwen, t5 and whisper")
    parser.add_argument("--max-new-tokens", type=int, default=160)
    parser.add_argument("--rows", type=int, default=0, help="of each case, instead of its own number")
    parser.add_argument("--batch-sizes", nargs="+", type=int, help="of transformers, instead of each case's own")
    args = parser.parse_args()
    results: Results = {}
    with ExitStack() as stack:
        workers = {(name, side): stack.enter_context(Worker()) for name in args.cases for side in args.sides}
        for (name, side), worker in workers.items():
            worker.submit(load, args, CASES[name], side)
        loaded = [key for key, worker in workers.items() if worker.receive(" ".join(key), args.timeout)]
        for name, side in loaded:
            case, is_ours = CASES[name], side == "sparkdl"
            sizes = args.batch_sizes or case.batch_sizes
            runs = {"cold": 0, "warm": 0} if is_ours else {f"batch {size}": size for size in sizes}
            times = {}
            for title, size in runs.items():
                is_sorted = not (is_ours or case.seconds)
                if figures := workers[name, side].call(
                    f"{name} {side} {title}", args.timeout, measure, size, is_sorted
                ):
                    times[title] = 1000 / figures["rows_per_s"]
            if not is_ours:
                times = {side: min(times.values())} if times else {}
            results |= {(name, title): {"ms_per_row": value} for title, value in times.items()}
            workers[name, side].close(0)
    print_ratios(results, "ms_per_row", [("cold", "transformers"), ("warm", "transformers")])


if __name__ == "__main__":
    main()

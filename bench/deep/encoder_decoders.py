"""The CPU time in which t5-small reaches a test loss on restaurant descriptions, against transformers, on one core.

python -m bench.deep.encoder_decoders               # 10 minutes
python -m bench.deep.encoder_decoders --rows 4096   # 40 minutes

transformers trains for one epoch, on all weights and with PEFT's adapters. sparkdl keeps its other defaults, and trains
for one epoch on more and more of the same rows. transformers measures every loss. Times exclude the start-up.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import tempfile
import time
from typing import Any

import numpy as np
import pandas as pd
import peft
import torch
import transformers

import sparkdl
from bench.deep.language_models import FirstSteps, read
from sparkdl.apps.text.language_models import BATCH
from sparkdl.train.step import allocator

MODEL = "google-t5/t5-small"
RIVAL_RATES = {"full": 1e-3, "peft": 6e-3}
SHARES = (0.5, 0.6, 0.8, 1)


def load(name: str) -> Any:
    """Return transformers' model in float32."""
    return transformers.AutoModelForSeq2SeqLM.from_pretrained(name, dtype=torch.float32)


def make_batches(rows: pd.DataFrame) -> list[Any]:
    """Return padded batches of rows of similar length, in random order."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    examples = [tokenizer(row.prompt, text_target=row.answer) for row in rows.itertuples()]
    examples.sort(key=lambda each: len(each.input_ids) + len(each.labels))
    collate = transformers.DataCollatorForSeq2Seq(tokenizer)
    starts = np.random.default_rng(0).permutation(range(0, len(rows), BATCH))
    return [collate(examples[start : start + BATCH]) for start in starts]


def measure_loss(model: Any, batches: list[Any]) -> float:
    """Return the cross-entropy per answer token."""
    with torch.no_grad():
        losses = [float(model.eval()(**batch).loss) for batch in batches]
    return float(np.average(losses, weights=[int((batch["labels"] >= 0).sum()) for batch in batches]))


def train_rival(rows: pd.DataFrame, has_adapters: bool, lr: float) -> tuple[Any, float]:
    """Train with AdamW and sparkdl's schedule. Return the model, and the CPU seconds."""
    torch.manual_seed(0)
    model = load(MODEL)
    if has_adapters:
        model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    batches = make_batches(rows)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr, weight_decay=0, fused=True)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, len(batches) // 10, len(batches))
    started = time.process_time()
    for batch in batches:
        model.train()(**batch, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return model, time.process_time() - started


def train(rows: pd.DataFrame) -> tuple[Any, float]:
    """Return the exported model, and the CPU seconds. The first step is taken to equal the others."""
    timer = FirstSteps()
    options = {"training": {"epochs": 1, "dashboard": False}, "callbacks": [timer, sparkdl.Progress(quiet=True)]}
    model = sparkdl.fit(rows, MODEL, {"valid_fraction": 0.0}, label="answer", workers=1, **options)
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(f"{folder}/export")
        return load(f"{folder}/export"), float(np.diff(timer.cpu).mean()) * len(timer.cpu)


def main() -> None:
    """Print each run's loss and time, and the speedup at each rival's loss."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1024)
    parser.add_argument("--test-rows", type=int, default=200)
    args = parser.parse_args()
    transformers.logging.disable_progress_bar()
    allocator.retain_freed_memory()
    rows = read(args.rows)
    test = make_batches(read(args.test_rows, is_test=True))
    goals = {}
    for side, lr in RIVAL_RATES.items():
        model, seconds = train_rival(rows, side == "peft", lr)
        goals[side] = measure_loss(model, test), seconds
        print(f"{side}: test loss {goals[side][0]:.4f} in {seconds:.1f} s", flush=True)
    for count in (round(share * len(rows)) for share in SHARES):
        model, seconds = train(rows[:count])
        loss = measure_loss(model, test)
        print(f"sparkdl on {count} rows: test loss {loss:.4f} in {seconds:.1f} s", flush=True)
        for side in [side for side, (goal, _) in goals.items() if loss <= goal]:
            print(f"  {goals.pop(side)[1] / seconds:.2f} times as fast as {side}")
        if not goals:
            break


if __name__ == "__main__":
    main()

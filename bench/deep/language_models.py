"""Fine-tuning SmolLM2-135M on restaurant descriptions, against transformers with PEFT, on one core.

python -m bench.deep.language_models speed      # training tokens per CPU second; 4 minutes
python -m bench.deep.language_models loss       # test loss after the same rows, measured by transformers; 20 minutes
python -m bench.deep.language_models generate   # greedy answers and their CPU time; 3 minutes
python -m bench.deep.language_models start      # time to the first step, against an imported PEFT module; 3 minutes
python -m bench.deep.language_models memory     # each Spark worker's private and shared memory; 2 minutes
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import peft
import psutil
import torch
import transformers
from pyspark.sql import SparkSession

import sparkdl
from bench.data.folder import require_data
from sparkdl import Callback
from sparkdl.apps.text.language_models import BATCH, RATES
from sparkdl.train import TrainState
from sparkdl.train.step import allocator

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LR = RATES.lora * 384 / 576  # the default for this width
SIDES = ("peft", "float32", "int8")
RIVAL_PASS = 8  # rows, which is faster than 16


class FirstSteps(Callback):
    """Records the CPU time and the wall time at the end of each step, and ends the fit after `steps` of them."""

    def __init__(self, steps: int = 0) -> None:
        self.steps = steps
        self.cpu: list[float] = []
        self.wall: list[float] = []

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        self.cpu.append(time.process_time())
        self.wall.append(time.perf_counter())
        if len(self.cpu) == self.steps:
            run.stop("interrupted")  # which skips the verdict


def read(count: int, *, is_test: bool = False) -> pd.DataFrame:
    """Return a sample of the training rows, or of the test rows with distinct prompts."""
    rows = pd.read_parquet(require_data("language/restaurants.parquet"))
    rows = rows[rows.pop("_test") == is_test].sample(frac=1, random_state=0)
    return (rows.drop_duplicates("prompt") if is_test else rows)[:count]


def fit(rows: Any, timer: Callback, workers: int = 1, **training: Any) -> sparkdl.TrainedModel:
    """Train for one epoch on all rows."""
    training = {"epochs": 1, "dashboard": False, **training}
    callbacks = [timer, sparkdl.Progress(quiet=True)]
    spec = {"valid_fraction": 0.0}
    return sparkdl.fit(rows, MODEL, spec, label="answer", workers=workers, training=training, callbacks=callbacks)


def format_prompts(rows: pd.DataFrame, tokenizer: Any) -> list[str]:
    """Apply the chat template."""
    options = {"add_generation_prompt": True, "tokenize": False}
    return [tokenizer.apply_chat_template([{"role": "user", "content": text}], **options) for text in rows["prompt"]]


def tokenize(rows: pd.DataFrame, tokenizer: Any) -> dict[str, torch.Tensor]:
    """Return a padded batch with labels on the answers."""
    prompts = format_prompts(rows, tokenizer)
    texts = [prompt + answer + tokenizer.eos_token for prompt, answer in zip(prompts, rows["answer"], strict=True)]
    batch = tokenizer(texts, padding=True, padding_side="right", return_tensors="pt")
    labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, -100)
    for row, prompt in zip(labels, prompts, strict=True):
        row[: len(tokenizer(prompt).input_ids)] = -100
    return {**batch, "labels": labels}


def load_rival(name: str = MODEL, *, has_adapters: bool = False) -> tuple[Any, Any]:
    """Return transformers' model in float32, and its tokenizer."""
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    if has_adapters:
        model = peft.get_peft_model(model, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    return model, transformers.AutoTokenizer.from_pretrained(name)


def split_by_length(rows: pd.DataFrame, tokenizer: Any, size: int) -> list[pd.DataFrame]:
    """Return batches of similar length."""
    order = tokenize(rows, tokenizer)["attention_mask"].sum(1).argsort(stable=True).numpy()
    return [rows.iloc[order[start : start + size]] for start in range(0, len(rows), size)]


def train_rival(rows: pd.DataFrame) -> tuple[Any, float]:
    """Train with sparkdl's default hyperparameters. Return the model, and the CPU seconds after a warm-up."""
    model, tokenizer = load_rival(has_adapters=True)
    batches = split_by_length(rows, tokenizer, BATCH)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], LR, weight_decay=0, fused=True)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, len(batches) // 10, len(batches))
    model(**tokenize(rows[:RIVAL_PASS], tokenizer)).loss.backward()
    optimizer.zero_grad()
    started = time.process_time()
    for index in np.random.default_rng(0).permutation(len(batches)):
        passes = [tokenize(part, tokenizer) for part in split_by_length(batches[index], tokenizer, RIVAL_PASS)]
        tokens = sum(int((each["labels"] >= 0).sum()) for each in passes)
        for each in passes:
            model.train()(**each, num_items_in_batch=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return model, time.process_time() - started


def compare_speed(sides: list[str]) -> None:
    """Print the tokens per CPU second on four batches, each as uniform in length as the rival's in a long fit."""
    _, tokenizer = load_rival()
    rows = pd.concat(split_by_length(read(32 * BATCH), tokenizer, BATCH)[4::8])
    tokens = int(tokenize(rows, tokenizer)["attention_mask"].sum())
    rates = {}
    for side in sides:
        if side == "peft":
            seconds = train_rival(rows)[1]
        else:
            fit(rows, timer := FirstSteps(8), int8=side == "int8", epochs=2)
            seconds = timer.cpu[7] - timer.cpu[3]
        rates[side] = tokens / seconds
        print(f"{side}: {rates[side]:.0f} tokens/s, {rates[side] / rates.get('peft', np.nan):.2f} of PEFT", flush=True)


def measure_loss(model: Any, tokenizer: Any) -> float:
    """Return transformers' cross-entropy per answer token on 200 test prompts."""
    total = tokens = 0.0
    with torch.no_grad():
        for rows in split_by_length(read(200, is_test=True), tokenizer, RIVAL_PASS):
            batch = tokenize(rows, tokenizer)
            total += float(model.eval()(**batch, num_items_in_batch=1).loss)
            tokens += int((batch["labels"] >= 0).sum())
    return total / tokens


def compare_loss(sides: list[str]) -> None:
    """Print the test loss after one epoch on 400 rows."""
    rows = read(25 * BATCH)
    for side in sides:
        with tempfile.TemporaryDirectory() as folder:
            if side == "peft":
                loss = measure_loss(train_rival(rows)[0].merge_and_unload(), load_rival()[1])
            else:
                fit(rows, FirstSteps(), int8=side == "int8").save_pretrained(f"{folder}/export")
                loss = measure_loss(*load_rival(f"{folder}/export"))
        print(f"{side}: test loss {loss:.4f}", flush=True)


def compare_generation(sides: list[str]) -> None:
    """Print the CPU time of 64 answers by a briefly tuned model, and how many equal those of transformers."""
    rows = read(64, is_test=True)
    model = fit(read(4 * BATCH), FirstSteps(4)).with_generation(max_new_tokens=64)
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(f"{folder}/export")
        rival, tokenizer = load_rival(f"{folder}/export")
    prompts = format_prompts(rows, tokenizer)
    order = np.argsort([len(tokenizer(prompt).input_ids) for prompt in prompts], kind="stable")
    expected = np.empty(len(rows), object)
    fastest = np.inf
    for size in (32, 64):
        started = time.process_time()
        for part in np.split(order, len(rows) // size):
            batch = tokenizer([prompts[i] for i in part], padding=True, padding_side="left", return_tensors="pt")
            tokens = rival.generate(**batch, max_new_tokens=64, do_sample=False)[:, batch["input_ids"].shape[1] :]
            expected[part] = tokenizer.batch_decode(tokens, skip_special_tokens=True)
        fastest = min(fastest, seconds := time.process_time() - started)
        print(f"transformers in batches of {size}: {seconds:.1f} s", flush=True)
    for side, own in (("float32", model), ("int8", model.quantized())):
        own.predict_labels(rows[:2])  # loads the kernels
        started = time.process_time()
        equal = (own.predict_labels(rows) == expected).sum()
        seconds = time.process_time() - started
        print(f"{side}: {seconds:.1f} s, {fastest / seconds:.2f} times as fast; {equal} of {len(rows)} answers equal")


def measure_start(is_imported: bool) -> float:
    """Return the seconds from the call of `fit` to the start of the first step, which is taken to equal the second."""
    rows = read(4 * BATCH)
    timer = FirstSteps(2)
    if not is_imported:
        started = time.perf_counter()
        fit(rows, timer, batch_size=2)
    else:
        module, tokenizer = load_rival(has_adapters=True)
        columns = {name: values.tolist() for name, values in tokenize(rows, tokenizer).items()}
        spec = sparkdl.DataSpec({name: name for name in ("input_ids", "attention_mask")}, "labels")
        options = {
            "training": {"batch_size": 2, "dashboard": False},
            "callbacks": [timer, sparkdl.Progress(quiet=True)],
        }
        started = time.perf_counter()
        sparkdl.fit(pd.DataFrame(columns), module, spec, workers=1, **options)
    return 2 * timer.wall[0] - timer.wall[1] - started


def compare_start(sides: list[str]) -> None:
    """Print the start-up times of both ways, each in a new process."""
    seconds = []
    for is_imported in (False, True):
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            seconds.append(pool.submit(measure_start, is_imported).result())
    print(f"by name {seconds[0]:.1f} s, as an imported module {seconds[1]:.1f} s: {seconds[0] / seconds[1]:.2f}")


class WorkerMemory(FirstSteps):
    """Prints the memory of the Python workers after the last step."""

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        super().step_end(run, logs)
        for process in psutil.Process().children(recursive=True) if len(self.cpu) == self.steps else ():
            largest = max(process.memory_maps(), key=lambda each: each.rss * Path(each.path).is_file())
            if "python" in process.name() and largest.rss > 100 << 20 and ".so" not in largest.path:
                shared = largest.shared_clean + largest.shared_dirty
                own = process.memory_full_info().uss
                print(f"worker: {shared >> 20} of {largest.rss >> 20} MB of weights shared; {own >> 20} MB private")


def show_memory(sides: list[str]) -> None:
    """Train on two Spark workers, with one row each, so that the activations hide no copy of the weights."""
    settings = {"spark.driver.memory": "3g", "spark.ui.showConsoleProgress": "false"}
    with SparkSession.builder.master("local[2]").config(map=settings).getOrCreate() as spark:
        for side in sorted({*sides} - {"peft"}):
            print(side, flush=True)
            fit(spark.createDataFrame(read(16)), WorkerMemory(3), 2, batch_size=2, int8=side == "int8")


PARTS = {
    "speed": compare_speed,
    "loss": compare_loss,
    "generate": compare_generation,
    "start": compare_start,
    "memory": show_memory,
}


def main() -> None:
    """Run the named parts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES, help="for speed, loss and memory")
    args = parser.parse_args()
    transformers.logging.disable_progress_bar()
    allocator.retain_freed_memory()
    for part in args.parts:
        PARTS[part](args.sides)


if __name__ == "__main__":
    main()

"""The whole call of a fine-tuning on one GPU, against transformers' Trainer in bfloat16.

python -m bench.gpus.finetune [--models FOLDER] [--cases NAME ...] [--sides SIDE ...]

MiniLM-L6 and BERT-base classify Banking77, and SmolLM2-135M learns restaurant descriptions with LoRA.

sparkdl  `sparkdl.fit` with its defaults.
matched  `sparkdl.fit` with the rows, batch size and epochs of the Trainer, and with all weights of an encoder.
trainer  All weights of an encoder, and PEFT for SmolLM2.

Each side runs in a fresh process. `total_s` includes the imports and `call_s` does not. Both end before scoring.
The target is a ratio of 4.
"""

from __future__ import annotations

import argparse
import importlib
import math
import os
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from bench.data.folder import require_all, require_data
from bench.gpus._runner import (
    Results,
    build_fit_options,
    build_parser,
    call_in_fresh_process,
    move_to_device,
    print_ratios,
    wait_for_device,
)

SIDES = ("sparkdl", "matched", "trainer")
TEST_PROMPTS = 256
SCORED_BATCH = 64
TINY_ROWS = 16


class Case(NamedTuple):
    """A model, and the settings of the Trainer."""

    model: str
    batch: int
    epochs: int
    lr: float
    generates: bool = False


CASES = {
    "minilm": Case("sentence-transformers/all-MiniLM-L6-v2", 32, 3, 2e-4),
    "bert": Case("google-bert/bert-base-uncased", 32, 3, 5e-5),
    "smollm2": Case("HuggingFaceTB/SmolLM2-135M-Instruct", 16, 1, 1.3e-3, generates=True),
}


def read_split(args: argparse.Namespace, case: Case) -> tuple[Any, Any]:
    """Return the training rows and the test rows."""
    import pandas as pd

    if case.generates:
        rows = pd.read_parquet(require_data("language/restaurants.parquet"))
        is_test = rows.pop("_test")
        train = rows[~is_test]
        test = rows[is_test].sample(frac=1, random_state=0).drop_duplicates("prompt")[:TEST_PROMPTS]
    else:
        train, test = map(pd.read_parquet, require_all("banking77/train.parquet", "banking77/test.parquet"))
    if args.tiny:
        train = train if case.generates else train[train["label"].isin(train["label"].unique()[:2])]
        return (train.sample(TINY_ROWS, random_state=0),) * 2
    return train.sample(min(args.rows or len(train), len(train)), random_state=0), test


def run_sparkdl(args: argparse.Namespace, started: float, case: Case, is_matched: bool) -> dict[str, float]:
    """Train and score with sparkdl."""
    import sparkdl

    for library in ("pandas", "torch", "sparkdl.fitting.fit"):
        importlib.import_module(library)
    imported = time.time()
    train, test = read_split(args, case)
    label = train.columns[1]
    net: Any = {"name": case.model, "tune": "full"} if is_matched and not case.generates else case.model
    spec = {"valid_fraction": 0.0} if is_matched else None
    training = {"epochs": case.epochs, "batch_size": case.batch} if is_matched else {"epochs": 1} if args.tiny else {}
    model = sparkdl.fit(train, net, spec, label=label, **build_fit_options(args, **training))
    ended = time.time()
    figures = {"total_s": ended - started, "call_s": ended - imported, "training_s": sum(model.history["seconds"])}
    figures |= {"epochs": len(model.history), "updates": model.updates}
    scores = move_to_device(model, args.device).evaluate(test, workers=1)
    score = {"test_loss": scores["loss"]} if case.generates else {"accuracy": scores["accuracy"]}
    return figures | score | {"scoring_s": time.time() - ended}


def tokenize_answers(rows: Any, tokenizer: Any) -> list[dict[str, Any]]:
    """Return chats with labels on the answers."""
    options = {"add_generation_prompt": True, "tokenize": False}
    chats = tokenizer.apply_chat_template([[{"role": "user", "content": text}] for text in rows["prompt"]], **options)
    answers = tokenizer([text + tokenizer.eos_token for text in rows["answer"]], add_special_tokens=False).input_ids
    pairs = zip(tokenizer(chats, add_special_tokens=False).input_ids, answers, strict=True)
    return [{"input_ids": prompt + answer, "labels": [-100] * len(prompt) + answer} for prompt, answer in pairs]


def tokenize_texts(rows: Any, tokenizer: Any, classes: list[str]) -> list[dict[str, Any]]:
    """Return texts with class indices."""
    pairs = zip(tokenizer(list(rows["text"]), truncation=True).input_ids, rows["label"], strict=True)
    return [{"input_ids": ids, "labels": classes.index(label)} for ids, label in pairs]


def score_rival(trainer: Any, rows: list[dict[str, Any]], case: Case) -> dict[str, float]:
    """Return the loss per answer token, or the accuracy."""
    import torch

    total = count = 0.0
    for start in range(0, len(rows), SCORED_BATCH):
        batch = trainer.data_collator(rows[start : start + SCORED_BATCH]).to(trainer.args.device)
        with torch.no_grad():
            outputs = trainer.model.eval()(**batch)
        labels = int((batch["labels"] >= 0).sum())
        total += float(outputs.loss * labels if case.generates else (outputs.logits.argmax(1) == batch["labels"]).sum())
        count += labels
    return {"test_loss" if case.generates else "accuracy": total / count}


def run_trainer(args: argparse.Namespace, started: float, case: Case) -> dict[str, float]:
    """Train and score with transformers."""
    import torch
    import transformers
    from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, AutoTokenizer, Trainer

    if case.generates:
        import peft

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    imported = time.time()
    train, test = read_split(args, case)
    torch.manual_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(case.model, padding_side="right")
    if case.generates:
        base = AutoModelForCausalLM.from_pretrained(case.model, dtype=torch.float32, use_cache=False)
        model = peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
        train, test = (tokenize_answers(rows, tokenizer) for rows in (train, test))
        collator: Any = transformers.DataCollatorForSeq2Seq(tokenizer)
    else:
        classes = sorted({*train["label"], *test["label"]})
        model = AutoModelForSequenceClassification.from_pretrained(case.model, num_labels=len(classes))
        train, test = (tokenize_texts(rows, tokenizer, classes) for rows in (train, test))
        collator = transformers.DataCollatorWithPadding(tokenizer)
    updates = case.epochs * math.ceil(len(train) / case.batch)
    with tempfile.TemporaryDirectory() as folder:
        settings = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=case.batch,
            num_train_epochs=case.epochs,
            learning_rate=case.lr,
            warmup_steps=updates // 10,
            bf16=True,
            use_cpu=args.device != "cuda",
            optim="adamw_torch_fused",
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            remove_unused_columns=False,
        )
        trainer = Trainer(model, settings, data_collator=collator, train_dataset=train)
        trainer.remove_callback(transformers.PrinterCallback)
        loaded = wait_for_device()
        trainer.train()
        ended = wait_for_device()
    figures = {"total_s": ended - started, "call_s": ended - imported, "training_s": ended - loaded}
    figures |= {"epochs": case.epochs, "updates": updates}
    return figures | score_rival(trainer, test, case) | {"scoring_s": time.time() - ended}


def main() -> None:
    """Measure and print."""
    parser = build_parser(__doc__, SIDES, 600)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--models", type=Path, metavar="FOLDER", help="with a model folder named after each case")
    parser.add_argument("--data", metavar="FOLDER", help="instead of SPARKDL_DATA")
    parser.add_argument("--rows", type=int, help="most training rows, on every side")
    parser.add_argument("--epochs", type=int, help="of the sides trainer and matched")
    args = parser.parse_args()
    if args.data:
        os.environ["SPARKDL_DATA"] = args.data
    results: Results = {}
    for name in args.cases:
        case = CASES[name]._replace(epochs=1 if args.tiny else args.epochs or CASES[name].epochs)
        case = case._replace(model=str(args.models.resolve() / name)) if args.models else case
        for side in args.sides:
            call = (run_trainer, case) if side == "trainer" else (run_sparkdl, case, side == "matched")
            results[name, side] = call_in_fresh_process(f"{name} {side}", args, *call)
    for figure in ("call_s", "total_s"):
        print_ratios(results, figure, [("sparkdl", "trainer"), ("matched", "trainer")])


if __name__ == "__main__":
    main()

"""Default fits of named models with few, large updates, against small batches with AdamW, on one core.

python -m bench.deep.updates [DATA ...] [--seeds 3] [--rows N] [--batch-size N]

The validation rows are unused training rows. The bound is the speedup of the steps on 64 workers if whole rows were
divided evenly by their words, and communication were free. The command exits with an error if the geometric means over
the data miss a target. A pair of fits takes 5 to 15 minutes, and about 40 for the language model.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import itertools
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

import sparkdl
from bench.data.folder import require_data

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
SIDES = ("small", "large")
SLOTS = 64
MAX_ERROR_RATIO, MAX_CPU_RATIO, MIN_BOUND = 1.03, 1.15, 50


class Case(NamedTuple):
    """A model and its data. `read` returns the features, then the label if there is one, then the column `_test`."""

    net: Any
    read: Callable[[], pd.DataFrame]
    rows: int = 6000
    valid_rows: int = 2500
    spec: dict[str, Any] | None = None  # of a task without a label


def read_file(name: str) -> pd.DataFrame:
    """Read a data set that marks its test rows."""
    return pd.read_parquet(require_data(f"{name}.parquet"))


def read_banking(convert: Callable[[pd.DataFrame], pd.DataFrame] = pd.DataFrame) -> pd.DataFrame:
    """Read both parts of Banking77, and convert each."""
    parts = [convert(read_file(f"banking77/{part}")[["text", "label"]]) for part in ("train", "test")]
    return pd.concat([parts[0].assign(_test=False), parts[1].assign(_test=True)], ignore_index=True)


def pair_queries(rows: pd.DataFrame) -> pd.DataFrame:
    """Pair half of the queries with another of their intent, which is the label 1, and the others with any query."""
    rng = np.random.default_rng(0)
    same = rows.groupby("label").text.transform(lambda texts: np.roll(texts.to_numpy(), 1))
    label = rng.integers(2, size=len(rows))
    second = np.where(label, same, rng.permutation(rows.text.to_numpy()))
    return pd.DataFrame({"a": rows.text.to_numpy(), "b": second, "label": label})


def match_queries(rows: pd.DataFrame) -> pd.DataFrame:
    """Pair each query with another of its intent, in random order."""
    same = rows.groupby("label").text.transform(lambda texts: np.roll(texts.to_numpy(), 1))
    return pd.DataFrame({"query": rows.text, "match": same}).sample(frac=1, random_state=0)


def list_slots(words: list[str], tags: list[str]) -> str:
    """Write a command's entities as text, such as "artist: steve albini, item: album"."""
    slots: list[str] = []
    for word, tag in zip(words, tags, strict=True):
        if tag.startswith("B"):
            slots.append(f"{tag[2:].split('_')[-1]}: {word}")
        elif tag.startswith("I") and slots:
            slots[-1] += f" {word}"
    return ", ".join(slots) or "none"


def read_slots() -> pd.DataFrame:
    """Read the commands as short chats, whose answers list their entities."""
    rows = read_file("language/commands")
    system = {"role": "system", "content": "Slots"}
    chats = [[system, {"role": "user", "content": " ".join(words)}] for words in rows.words]
    return pd.DataFrame({"chat": chats, "answer": map(list_slots, rows.words, rows.tags), "_test": rows["_test"]})


SEARCH = {"task": "text_pairs", "columns": {"query": {"kind": "text", "encoder": MINILM, "tune": "full"}}}
CASES = {
    "reviews": Case(MINILM, partial(read_file, "language/reviews")),
    "commands": Case(MINILM, partial(read_file, "language/commands")),
    "banking": Case(MINILM, read_banking, 10_003),
    "pairs": Case(MINILM, partial(read_banking, pair_queries)),
    "search": Case("tabular", partial(read_banking, match_queries), 3000, spec=SEARCH),
    "cifar": Case({"name": "facebook/dinov2-small", "size": 56}, partial(read_file, "deep/cifar"), valid_rows=2000),
    "slots": Case("HuggingFaceTB/SmolLM2-135M-Instruct", read_slots, 4330, 400),
}


def count_words(value: Any) -> int:
    """Count the words of a text, a list of words or a chat. An image counts as one word."""
    if isinstance(value, bytes):
        return 1
    if isinstance(value, dict):
        return count_words(value["content"])
    return len(value.split()) if isinstance(value, str) else sum(map(count_words, value))


def bound_speedup(features: pd.DataFrame, batch_size: int) -> float:
    """Return the bound on SLOTS workers. Each row has two special tokens."""
    lengths = features.map(count_words).sum(axis=1) + 2
    batches = np.random.default_rng(0).choice(lengths, (200, batch_size))
    return float(batches.sum() / np.maximum(batches.sum(axis=1) / SLOTS, batches.max(axis=1)).sum())


def run(case: Case, side: str, training: dict[str, Any]) -> dict[str, float]:
    """Fit one model, and return its scores and its cost."""
    rows = case.read()
    is_test = rows.pop("_test")
    features = list(rows.columns if case.spec else rows.columns[:-1])
    spec = {"features": features} | (case.spec or {"label": rows.columns[-1]})
    train = rows[~is_test].sample(case.rows, random_state=0)
    others = rows[~is_test].drop(train.index)
    parts = {"valid": others.sample(min(case.valid_rows, len(others)), random_state=1), "test": rows[is_test]}
    options = {"training": {"dashboard": False, **training}, "callbacks": sparkdl.Progress(quiet=True), "workers": 1}
    if side == "small":  # a budget rules out few updates, and changes nothing else
        options["callbacks"] = [options["callbacks"], sparkdl.train.TimeBudget(1e9)]
    started = time.process_time()
    model = sparkdl.fit(train, case.net, spec, **options)
    record = {"seconds": time.process_time() - started, "batch_size": model.settings["training.batch_size"].value}
    record["bound"] = bound_speedup(train[features], int(record["batch_size"]))
    for name, part in parts.items():
        if len(part):
            metrics = model.evaluate(part)
            accuracy = metrics.get("accuracy", metrics.get("match_accuracy"))
            # A language model's error is its loss.
            error = metrics["loss"] if accuracy is None else 1 - accuracy
            record |= {f"{name}_loss": metrics["loss"], f"{name}_error": error}
    return record


def main() -> None:
    """Print each fit, the means over the seeds, and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", nargs="*", metavar="DATA", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--rows", type=int, help="training rows, instead of the data's usual number")
    parser.add_argument("--batch-size", type=int, help="of both sides, instead of their defaults")
    args = parser.parse_args()
    if unknown := set(args.data) - CASES.keys():
        parser.error(f"DATA must be one of {', '.join(CASES)}; got {', '.join(sorted(unknown))}")
    training = {"batch_size": args.batch_size} if args.batch_size else {}
    records = []
    for name, seed, side in itertools.product(args.data, range(args.seeds), SIDES):
        case = CASES[name]._replace(rows=args.rows or CASES[name].rows)
        records.append({"side": side, "data": name} | run(case, side, training | {"seed": seed}))
        print(f"seed {seed}: {records[-1]}", flush=True)
    means = pd.DataFrame(records).groupby(["side", "data"]).mean()
    print(means.round(4).to_string())
    small, large = (np.exp(np.log(means.loc[side]).mean()) for side in SIDES)
    error, seconds = (large / small)[["test_error", "seconds"]]
    print(f"{error:.2f} times the test error in {seconds:.2f} times the CPU time; a bound of {large['bound']:.0f}")
    if error > MAX_ERROR_RATIO or seconds > MAX_CPU_RATIO or large["bound"] < MIN_BOUND:
        sys.exit(f"The targets are at most {MAX_ERROR_RATIO}, at most {MAX_CPU_RATIO} and at least {MIN_BOUND}.")


if __name__ == "__main__":
    main()

"""Text columns and pretrained encoders on Banking77 and CIFAR-10, on one core.

python -m bench.deep.text speed                     # fine-tuning against transformers
python -m bench.deep.text ngrams frozen lora full   # test accuracy; lora and full take about 8 minutes each
python -m bench.deep.text pairs                     # nearest-neighbor accuracy before and after fine-tuning on pairs
python -m bench.deep.text memory                    # peak memory of a worker process in full fine-tuning
python -m bench.deep.text images                    # a pretrained ResNet-18 against training from scratch
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import sparkdl
from bench.data.folder import require_data
from sparkdl import pretrained
from sparkdl.train.step import allocator

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
RESNET = "timm/resnet18.a1_in1k"
BATCH, STEPS = 32, 8


def read(name: str, split: str, rows: int | None = None) -> pa.Table:
    """Read a table, or a random sample of its rows."""
    table = pq.read_table(require_data(f"{name}/{split}.parquet"))
    return table if rows is None else table.take(np.random.default_rng(0).permutation(len(table))[:rows])


def cpu_seconds(function: Callable[[], object]) -> float:
    """Return the CPU time of one call."""
    started = time.process_time()
    function()
    return time.process_time() - started


def fit(table: pa.Table, kind: str, column: dict[str, Any], **options: Any) -> sparkdl.TrainedModel:
    """Fit the default network on the table's text or image column, which is named after its kind."""
    spec = {"features": [kind], "label": "label", "columns": {kind: {"kind": kind, **column}}}
    return sparkdl.fit(table, "tabular", spec, workers=1, **options)


def report_accuracy(name: str, train: Callable[[], sparkdl.TrainedModel], test: pa.Table) -> float:
    """Call `train`, print the model's test accuracy, and return the CPU seconds of both."""
    started = time.process_time()
    accuracy = np.mean(train().predict_labels(test) == test["label"].to_numpy())
    seconds = time.process_time() - started
    print(f"{name}: accuracy {accuracy:.4f}, {seconds:.0f} CPU s", flush=True)
    return seconds


def compare_ngrams() -> None:
    """Compare hashed n-grams with TF-IDF and a linear SVM."""
    from sklearn.feature_extraction.text import TfidfVectorizer
    from sklearn.pipeline import make_pipeline, make_union
    from sklearn.svm import LinearSVC

    train, test = read("banking77", "train"), read("banking77", "test")
    ours = report_accuracy("n-grams", partial(fit, train, "text", {}), test)
    tfidf, started = partial(TfidfVectorizer, sublinear_tf=True), time.process_time()
    svm = make_pipeline(
        make_union(tfidf(ngram_range=(1, 2)), tfidf(analyzer="char_wb", ngram_range=(2, 5))), LinearSVC()
    )
    svm.fit(train["text"].to_pylist(), train["label"].to_pylist())
    accuracy = svm.score(test["text"].to_pylist(), test["label"].to_pylist())
    ratio = ours / (time.process_time() - started)
    print(f"TF-IDF and linear SVM: accuracy {accuracy:.4f}; n-grams take {ratio:.2f} times its CPU time")


def measure_accuracy(tune: str) -> None:
    """Train MiniLM on Banking77 with the default settings."""
    train = partial(fit, read("banking77", "train"), "text", {"encoder": MINILM, "tune": tune})
    report_accuracy(f"MiniLM, {tune}", train, read("banking77", "test"))


def make_pairs(table: pa.Table) -> pa.Table:
    """Pair the texts of each label at random, using each text at most once."""
    shuffled = table.take(np.random.default_rng(0).permutation(len(table)))
    groups = shuffled.group_by("label", use_threads=False).aggregate([("text", "list")])["text_list"].to_pylist()
    pairs = [pair for texts in groups for pair in zip(texts[::2], texts[1::2], strict=False)]
    return pa.Table.from_pylist([{"query": query, "positive": positive} for query, positive in pairs])


def report_neighbors(name: str, encoder: pretrained.Encoder, train: pa.Table, test: pa.Table) -> None:
    """Print how often the training texts nearest to a test text have its label. MiniLM's vectors have unit length."""
    similarities = encoder.encode(test["text"].to_pylist()) @ encoder.encode(train["text"].to_pylist()).T
    nearest = np.argsort(-similarities, axis=1)[:, :10]
    is_right = train["label"].to_numpy()[nearest] == test["label"].to_numpy()[:, None]
    print(f"{name}: nearest neighbor {is_right[:, 0].mean():.4f}, 10 nearest {is_right.mean():.4f}", flush=True)


def compare_pairs() -> None:
    """Compare MiniLM's nearest neighbors on Banking77 before and after fine-tuning on pairs with the defaults."""
    train = read("banking77", "train")
    test = read("banking77", "test")
    column = {"kind": "text", "encoder": MINILM, "tune": "full"}
    spec = sparkdl.DataSpec(["query", "positive"], task="text_pairs", columns={"query": column})
    model = sparkdl.fit(make_pairs(train), "tabular", spec, workers=1)
    report_neighbors("adapted", model.get_encoder("query"), train, test)
    report_neighbors("frozen", pretrained.load(MINILM), train, test)


def sort_into_batches(encoder: pretrained.Encoder, count: int) -> list[list[str]]:
    """Return `count` batches of equally long texts that are evenly spread over the length-sorted training set."""
    texts = np.array(read("banking77", "train")["text"].to_pylist(), object)
    texts = texts[np.argsort(encoder.processor.tokenize(texts).lengths, kind="stable")]
    starts = ((np.arange(count) + 0.5) / count * (len(texts) - BATCH)).astype(int)
    return [texts[start : start + BATCH].tolist() for start in starts]


class EpochTimer(sparkdl.Callback):
    """Records the process's CPU time at the end of each epoch."""

    def __init__(self) -> None:
        self.times = []

    def epoch_end(self, run: object, logs: object) -> None:
        self.times.append(time.process_time())


def build_transformers_step() -> Callable[[list[str]], None]:
    """Return a function that makes one AdamW step of transformers on a list of texts."""
    import torch
    from transformers import AutoModel, AutoTokenizer

    tokenizer, net = AutoTokenizer.from_pretrained(MINILM), AutoModel.from_pretrained(MINILM).train()
    head = torch.nn.Linear(net.config.hidden_size, 77)
    optimizer = torch.optim.AdamW([*net.parameters(), *head.parameters()], 5e-5, fused=True)

    def step(texts: list[str]) -> None:
        batch = tokenizer(texts, padding=True, return_tensors="pt")
        pooled = torch.nn.functional.normalize(
            (net(**batch).last_hidden_state * batch.attention_mask[..., None]).sum(1)
        )
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(head(pooled), torch.arange(len(texts))).backward()
        optimizer.step()

    return step


def compare_fine_tuning() -> None:
    """Compare real tokens per CPU second, including the optimizer. sparkdl is timed over the second epoch of a fit."""
    encoder, table, timer = pretrained.load(MINILM), read("banking77", "train", STEPS * BATCH), EpochTimer()
    fit(
        table, "text", {"encoder": MINILM, "tune": "full"}, training={"epochs": 2, "batch_size": BATCH}, callbacks=timer
    )
    texts, step = table["text"].to_pylist(), build_transformers_step()
    ours = len(encoder.processor.tokenize(texts).ids) / (timer.times[1] - timer.times[0])
    allocator.retain_freed_memory()  # gives PyTorch the allocator settings of a sparkdl worker
    step(texts[:BATCH])
    shuffled = [texts[start : start + BATCH] for start in range(0, len(texts), BATCH)]
    for name, batches in (("default padding", shuffled), ("length-sorted batches", sort_into_batches(encoder, STEPS))):
        tokens = sum(len(encoder.processor.tokenize(batch).ids) for batch in batches)
        rival = tokens / sum(cpu_seconds(partial(step, batch)) for batch in batches)
        print(f"fine-tuning: {ours:.0f} tokens/s, {ours / rival:.2f}x transformers with {name}", flush=True)


class PeakMemory(sparkdl.Callback):
    """Prints the peak resident memory of the first worker's process after each epoch."""

    def epoch_end(self, run: Any, logs: object) -> None:
        pid = re.findall(r"\d+", run.workers.places[0])[-1]
        (kib,) = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"))
        print(f"peak memory of a worker: {int(kib) / 2**20:.2f} GiB", flush=True)


def measure_memory() -> None:
    """Print the peak resident memory of a worker process on Linux."""
    table, column = read("banking77", "train", 4 * BATCH), {"encoder": MINILM, "tune": "full"}
    fit(table, "text", column, strategy="allreduce", backend="processes", callbacks=PeakMemory())


def compare_images() -> None:
    """Train on 1,000 CIFAR-10 images with and without pretrained weights."""
    train, test = read("cifar10", "train", 1000), read("cifar10", "test", 1000)
    frozen = partial(fit, train, "image", {"encoder": RESNET, "size": 128})
    report_accuracy("frozen ResNet-18 at 128 pixels", frozen, test)
    spec = sparkdl.DataSpec(["image"], "label", image="encoded", shape=(32, 32, 3), scale=1 / 255, valid_fraction=0.0)
    options = {"training": {"epochs": 8, "augment": ["flip"]}, "optimizer": {"lr": 3e-3}, "schedule": "cosine"}
    report_accuracy("ResNet-20 from scratch", partial(sparkdl.fit, train, "resnet20", spec, workers=1, **options), test)


PARTS = {"speed": compare_fine_tuning, "memory": measure_memory, "ngrams": compare_ngrams, "images": compare_images}
PARTS["pairs"] = compare_pairs
PARTS |= {tune: partial(measure_accuracy, tune) for tune in ("frozen", "lora", "full")}


def main() -> None:
    """Run the parts named on the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=["speed"], help=f"any of {', '.join(PARTS)} (default: speed)")
    parts = parser.parse_args().parts
    if unknown := set(parts) - PARTS.keys():
        parser.error(f"unknown part {unknown.pop()!r}")
    for part in parts:
        PARTS[part]()


if __name__ == "__main__":
    main()

"""Scoring with hashed n-grams against fastText, on Banking77 and one core. A ratio above 1 favors sparkdl.

python -m bench.deep.ngrams predict     # `model.predict` against fastText's `predict` on a list
python -m bench.deep.ngrams transform   # `model.transform` against fastText in `mapInArrow`; needs Linux

Both models have words, word pairs and character n-grams of length 3 to 5, in as many buckets of the same dimension.
A short text is one query, and a long one joins 40. Only sparkdl normalizes the text, and returns all probabilities.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1")

import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import fasttext
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import SparkSession

import sparkdl
from bench.deep.text import cpu_seconds, fit, read
from bench.serving.predict import measure_queries
from bench.support.report import Row, arguments, report
from sparkdl.train.step import allocator

BUCKETS, DIM = 1 << 17, 64  # sparkdl's defaults
QUERIES = 40_000  # in each table
JOINED = {"short": 1, "long": 40}  # queries per text
SPARK_COPIES = 5  # of each table, so that the start of a job matters little


def train_fasttext(train: pa.Table, folder: Path) -> Path:
    """Train fastText for one epoch, and return the model's file."""
    lines = [f"__label__{row['label']} {' '.join(row['text'].split())}" for row in train.to_pylist()]
    (folder / "train.txt").write_text("\n".join(lines), encoding="utf-8")
    features = {"wordNgrams": 2, "minn": 3, "maxn": 5, "bucket": BUCKETS, "dim": DIM}
    model = fasttext.train_supervised(str(folder / "train.txt"), epoch=1, thread=1, verbose=0, **features)
    model.save_model(str(folder / "fasttext.bin"))
    return folder / "fasttext.bin"


def draw_texts(joined: int) -> list[str]:
    """Draw texts that each join some test queries. fastText refuses line breaks."""
    queries = np.array([" ".join(text.split()) for text in read("banking77", "test")["text"].to_pylist()], object)
    return list(map(" ".join, np.random.default_rng(0).choice(queries, (QUERIES // joined, joined))))


def time_predict(model: sparkdl.TrainedModel, rival: Path, texts: list[str], runs: int) -> tuple[float, float]:
    """Return the lowest CPU seconds of sparkdl and of fastText over alternating runs, after a warm-up."""
    sides = partial(model.predict, pa.table({"text": texts})), partial(fasttext.load_model(str(rival)).predict, texts)
    return tuple(np.min([[cpu_seconds(side) for side in sides] for _ in range(runs + 1)][1:], axis=0))


def score_with_fasttext(path: str, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the likeliest label of each text, and its probability."""
    allocator.retain_freed_memory(allocator.USUAL)  # as sparkdl does when it scores
    model = fasttext.load_model(path)
    for batch in batches:
        labels, probabilities = model.predict(batch["text"].to_pylist())
        yield pa.record_batch({"label": [row[0] for row in labels], "probability": np.concatenate(probabilities)})


def time_transform(model: sparkdl.TrainedModel, rival: Path, texts: list[str], runs: int) -> tuple[float, float]:
    """Return the same on Spark, for the JVM and its Python workers together."""
    builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
    spark = builder.config("spark.ui.showConsoleProgress", "false").getOrCreate()
    path = rival.with_name(f"{len(texts)}.parquet")
    pq.write_table(pa.table({"text": texts * SPARK_COPIES}), path)
    df = spark.read.parquet(str(path))
    theirs = df.mapInArrow(partial(score_with_fasttext, str(rival)), "label string, probability float")
    seconds = measure_queries({"ours": model.transform(df), "rival": theirs}, runs)
    return seconds["ours"] / SPARK_COPIES, seconds["rival"] / SPARK_COPIES


PARTS = {"predict": time_predict, "transform": time_transform}


def main() -> None:
    """Run the parts named on the command line."""
    parser = arguments((__doc__ or "").partition("\n")[0])
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=f"any of {', '.join(PARTS)} (default: all)")
    parser.add_argument("--runs", type=int, default=3, help="timed runs of each side (default: 3)")
    args = parser.parse_args()
    if unknown := set(args.parts) - PARTS.keys():
        parser.error(f"unknown part {unknown.pop()!r}")
    train = read("banking77", "train")
    model = fit(train, "text", {"hash": BUCKETS, "dim": DIM}, training={"epochs": 1, "batch_size": 256})
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        rival = train_fasttext(train, Path(folder))
        for part in args.parts:
            for name, joined in JOINED.items():
                texts = draw_texts(joined)
                words = sum(len(text.split()) for text in texts)
                rates = (words / seconds / 1e6 for seconds in PARTS[part](model, rival, texts, args.runs))
                rows.append(Row.more_is_better(f"{part}, {name} texts", *rates, "million words per CPU second"))
    report(rows, args.json)


if __name__ == "__main__":
    main()

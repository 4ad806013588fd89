"""How well scoring with an expensive model uses a standalone cluster, and how much work a killed job repeats.

python -m bench.serving.spreading [--slots 16] [--rows 10000] [--seconds 40]

Two executors on this machine run a tiny language model on reviews, and sleep in proportion to their characters. The
busy share is the time that tasks sleep, over the slots times the span from the first batch to the last. All tasks
share this machine's cores, so Spark's own work lowers that share more than on a real cluster. The command exits with an
error if a target is missed.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import pandas as pd
from pyspark.sql import DataFrame, SparkSession

import sparkdl
from bench.data.folder import require_data
from sparkdl.__main__ import main as run_command
from tests.support.pretrained import GOLDEN
from tests.support.scoring_ledger import read_ledger, record_batches
from tests.support.spark_processes import environment
from tests.support.standalone import Host, StandaloneCluster

MIN_BUSY_SHARE = 0.85
MAX_REPEATED_SHARE = 0.1
KILLED_AT = 0.85
QUERIES: dict[str, Callable[[DataFrame], DataFrame]] = {
    "one file": lambda df: df,
    "distinct": lambda df: df.distinct(),
    "join": lambda df: df.join(df.select("id").hint("merge"), "id"),
    "groupBy": lambda df: df.groupBy("prompt").count(),
    "sample": lambda df: df.sample(0.9, seed=0),
    "sorted as advised": lambda df: df.repartitionByRange(64, "prompt").sortWithinPartitions("prompt"),
    "checkpointed as advised": lambda df: df.limit(9000).localCheckpoint().repartition(64),
}


def start_session(master: str, slots: int) -> SparkSession:
    """Start an application, and wait for its executors."""
    settings = {
        "spark.cores.max": slots,
        "spark.scheduler.minRegisteredResourcesRatio": 1.0,
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.log.level": "ERROR",
    }
    return SparkSession.builder.master(master).config(map=settings).getOrCreate()


def measure_queries(master: str, folder: Path, slots: int, char_s: float) -> list[str]:
    """Print the busy share after each query, and return the misses."""
    misses = []
    with start_session(master, slots) as spark:
        model = sparkdl.load(folder / "model")
        rows = spark.read.parquet(str(folder / "in.parquet"))
        with record_batches(folder / "warm-up", char_s=char_s / 4):
            model.transform(rows).collect()
        for name, query in QUERIES.items():
            with record_batches(folder / name, char_s=char_s):
                model.transform(query(rows)).collect()
            ledger = read_ledger(folder / name)
            share = (ledger.end - ledger.start).sum() / slots / (ledger.end.max() - ledger.start.min())
            print(f"{name}: busy share {share:.2f} with {ledger.task.nunique()} tasks", flush=True)
            misses += [name] * bool(share < MIN_BUSY_SHARE)
    return misses


def measure_kill(cluster: StandaloneCluster, folder: Path, slots: int, char_s: float, chars: int) -> list[str]:
    """Kill the driver of a `predict` job and repeat the job. Print the repeated work, and return the misses."""

    def start(out: str) -> tuple[object, ...]:
        return sys.executable, "-m", __spec__.name, "--job", cluster.url, folder, out, slots, char_s

    cluster.start(cluster.master, *start("whole")).finish()
    job = cluster.start(cluster.master, *start("killed"))
    while read_ledger(folder / "killed.ledger").chars.sum() < KILLED_AT * chars:
        assert job.popen.poll() is None, job.finish()
        time.sleep(0.1)
    job.kill()
    assert not (folder / "killed").exists(), "a killed job must publish nothing"
    print(cluster.start(cluster.master, *start("killed")).finish())
    repeated = read_ledger(folder / "killed.ledger").chars.sum() / read_ledger(folder / "whole.ledger").chars.sum() - 1
    is_same = pd.read_parquet(folder / "killed").equals(pd.read_parquet(folder / "whole"))
    print(f"kill -9 at {KILLED_AT:.0%}: {repeated:.1%} of the work repeated; the same output: {is_same}")
    return ["kill -9"] * bool(repeated > MAX_REPEATED_SHARE or not is_same)


def run_job(master: str, folder: str, out: str, slots: str, char_s: str) -> None:
    """Run `sparkdl predict` with paced tasks."""
    start_session(master, int(slots))
    with record_batches(Path(folder, f"{out}.ledger"), char_s=float(char_s)):
        sys.exit(run_command(["predict", f"{folder}/model", f"{folder}/in.parquet", f"{folder}/{out}"]))


def main() -> None:
    """Start the cluster, and print each measurement."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--slots", type=int, default=16)
    parser.add_argument("--rows", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=40.0, help="of each query, if all slots were always busy")
    parser.add_argument("--job", nargs=5, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.job:
        run_job(*args.job)
    texts = pd.read_parquet(require_data("language/reviews.parquet")).text.sample(
        args.rows, replace=True, random_state=0
    )
    rows = pd.DataFrame({"id": range(args.rows), "prompt": [f"{row} {text}" for row, text in enumerate(texts)]})
    chars = rows.prompt.str.len().sum()
    char_s = args.seconds * args.slots / chars
    env = environment(OPENBLAS_NUM_THREADS="1", SPARKDL_COMPILED="0")
    os.environ.update(env)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        rows.to_parquet(folder / "in.parquet")
        sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(max_new_tokens=1).save(folder / "model")
        host = Host("127.0.0.1", folder, env)
        with StandaloneCluster(host, []) as cluster:
            for _ in range(2):
                cluster.start_worker(host, cores=args.slots // 2)
            misses = measure_queries(cluster.url, folder, args.slots, char_s)
            misses += measure_kill(cluster, folder, args.slots, char_s, chars)
    sys.exit(f"Missed: {', '.join(misses)}" if misses else None)


if __name__ == "__main__":
    main()

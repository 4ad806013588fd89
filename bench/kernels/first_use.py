"""Measure how long the first training step on a fresh host waits for kernel compilation.

    python -m bench.kernels.first_use

Each network runs in three new processes: one with an empty kernel cache, one with the cache that the first filled, and
one with only the portable code that `sparkdl pack` ships. Times are CPU seconds and include importing numba.

    python -m bench.kernels.first_use --spark

measures the wall time of a fit and of a transform in new applications beside a warm driver, on executors whose cache is
empty or filled.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import tempfile
import time

import numpy as np

import sparkdl
from sparkdl import nn
from sparkdl._base.text import format_table
from sparkdl.compiled import kernel_status
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import Adam

SHAPES = {"mlp": (16,), "cnn": (8, 8, 1), "resnet20": (32, 32, 3), "mobilenet_v1": (32, 32, 3)}
BATCH_SIZE, CLASSES = 32, 10
SPARK_ROWS = 20_000


def run_first_step(name: str) -> None:
    """Print the CPU time of one training step, the number of kernels that it loaded, and a hash of the new weights."""
    shape, rng, optimizer = SHAPES[name], np.random.default_rng(0), Adam()
    model = nn.Model(ZOO[name](shape, CLASSES), nn.SoftmaxCrossEntropy(), shape)
    params, size = model.init(rng, np.float32), model.layout.num_trainable
    x, y = rng.standard_normal((BATCH_SIZE, *shape), np.float32), rng.integers(CLASSES, size=BATCH_SIZE)
    grad, start = np.zeros_like(params), time.process_time()
    model.accumulate_gradients(params, grad, x, y, None, nn.Ctx(train=True, rng=rng))
    optimizer.step(params[:size], grad[:size], optimizer.init(params[:size]), optimizer.lr, ())
    print(f"{time.process_time() - start:.2f}", kernel_status().loaded, hashlib.sha256(params.tobytes()).hexdigest())


def run_spark_job(job: str, master: str, executor_cache: str, model_path: str) -> None:
    """Print the wall time of a fit or of a transform, and a hash of its result."""
    from pyspark.sql import SparkSession
    from pyspark.sql import functions as F

    os.environ["PYSPARK_PYTHON"] = sys.executable
    settings = {"spark.executorEnv.NUMBA_CACHE_DIR": executor_cache, "spark.executorEnv.PYTHONPATH": os.getcwd()}
    with SparkSession.builder.master(master).config(map=settings).getOrCreate() as spark:
        rows = spark.range(SPARK_ROWS, numPartitions=2).select(
            *(F.sin(F.col("id") * k).alias(f"x{k}") for k in (1, 2, 3))
        )
        rows = rows.withColumn("y", (F.col("x1") > F.col("x2")).cast("int"))
        rows.count()  # waits for the executors
        start = time.perf_counter()
        if job == "fit":
            model = sparkdl.fit(rows, "tabular", label="y", epochs=3, workers=2)
            result = model.params
            model.save(model_path, overwrite=True)
        else:
            result = np.array(sparkdl.load(model_path).transform(rows).agg(F.sum("prediction")).first())
        print(f"{time.perf_counter() - start:.2f}", hashlib.sha256(result.tobytes()).hexdigest())


def compare_executors() -> None:
    """Print one table row per Spark job."""
    rows = [("job", "new executors (s)", "warm executors (s)", "ratio", "identical results")]
    with tempfile.TemporaryDirectory() as warm:
        for job in ("fit", "transform"):

            def run(master: str, executor_cache: str, job: str = job) -> list[str]:
                arguments = "--job", job, master, executor_cache, f"{warm}/model"
                return run_in_new_process(warm, "-m", __spec__.name, *arguments)[-2:]

            run("local[2]", warm)  # fills the driver's cache
            with tempfile.TemporaryDirectory() as empty:
                new, old = (run("local-cluster[2,1,1024]", cache) for cache in (empty, warm))
            rows.append((job, new[0], old[0], f"{float(new[0]) / float(old[0]):.2f}", str(new[1] == old[1])))
    print(format_table(rows))


def run_in_new_process(cache: str, *arguments: str) -> list[str]:
    """Run Python with a kernel cache folder, and return the words that it prints."""
    env = os.environ | {"NUMBA_CACHE_DIR": cache, "OPENBLAS_NUM_THREADS": "1", "SPARKDL_COMPILED": "1"}
    return subprocess.check_output([sys.executable, *arguments], env=env, text=True).split()


def main() -> None:
    """Print one table row per network."""
    rows = [("network", "kernels", "empty cache (s)", "filled cache (s)", "portable code (s)", "identical weights")]
    with tempfile.TemporaryDirectory() as packed:
        run_in_new_process(packed, "-m", "sparkdl.compiled", "--portable", "--only", "float32")
        for name in SHAPES:
            with tempfile.TemporaryDirectory() as cache:
                cold, warm, portable = (
                    run_in_new_process(at, "-m", __spec__.name, name) for at in (cache, cache, packed)
                )
            rows.append((name, cold[1], cold[0], warm[0], portable[0], str(cold[2] == warm[2])))
    print(format_table(rows))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("network", nargs="?", choices=SHAPES, help="run only its first step, in this process")
    parser.add_argument("--spark", action="store_true", help="compare new and warm executors")
    parser.add_argument("--job", nargs=4, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.network:
        run_first_step(args.network)
    elif args.job:
        run_spark_job(*args.job)
    elif args.spark:
        compare_executors()
    else:
        main()

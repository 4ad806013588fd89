"""Fits whose driver runs out of memory, is stopped and is killed.

`python failing_driver.py FOLDER` writes their errors to FOLDER/errors.json.
"""

import json
import sys
from pathlib import Path

from pyspark.sql import SparkSession

from sparkdl.errors import SparkdlError
from tests.support.cancellation import fit
from tests.support.spark_processes import PRELOADED_WORKERS


def start(folder):
    settings = {"spark.ui.enabled": "false", "spark.local.dir": str(folder), "spark.log.level": "OFF"}
    return SparkSession.builder.master("local[1]").config(map=settings | PRELOADED_WORKERS).getOrCreate()


def overflow_a_thread(spark):
    """Let a JVM thread die as Spark's do if a task result exceeds the heap: by allocating too large an array."""
    java = spark._jvm.java
    buffer = java.lang.invoke.MethodHandles.arrayConstructor(java.lang.Class.forName("[J"))
    size = spark.sparkContext._gateway.new_array(java.lang.Object, 1)
    size[0] = 1 << 30
    allocate = java.lang.invoke.MethodHandles.insertArguments(buffer, 0, size)
    runnable = java.lang.invoke.MethodHandleProxies.asInterfaceInstance(
        java.lang.Class.forName("java.lang.Runnable"), allocate
    )
    java.lang.Thread(runnable).start()


def describe_error(spark, act, **options):
    try:
        fit(spark, act, workers=1, **options)
    except SparkdlError as error:
        return f"{type(error).__name__}: {error}"
    return "nothing was raised"


def main(folder):
    spark = start(folder)
    errors = {"memory": describe_error(spark, lambda: overflow_a_thread(spark), on_interrupt="return")}
    errors["stop"] = describe_error(spark, spark.stop)
    spark = start(folder)
    errors["exit"] = describe_error(spark, spark.sparkContext._gateway.proc.kill, on_interrupt="return")
    (folder / "errors.json").write_text(json.dumps(errors))


if __name__ == "__main__":
    main(Path(sys.argv[1]))

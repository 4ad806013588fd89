"""A fit that sets only its job type calls each function that the table of ARCHITECTURE.md names as the core."""

import inspect
import pkgutil
import re
import sys
import threading

import pytest

import sparkdl
from tests.support.reference import blobs
from tests.support.spark_processes import ROOT

SECTION = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("## The core")[2].partition("\n## ")[0]
ROWS = [line.split(" | ") for line in SECTION.splitlines() if line.startswith("| ")][1:]
# The job type under which each part runs. The ranks of a peer strategy are other processes on Spark, so threads
# stand in for them.
RUNS = {
    "RDD partitions": ("spark", "tree_aggregate"),
    "Broadcast": ("spark", "tree_aggregate"),
    "NumPy gradient": ("threads", "tree_aggregate"),
    "Tree aggregation": ("spark", "tree_aggregate"),
    "Ring allreduce": ("threads", {"name": "allreduce", "algorithm": "ring"}),
    "Model averaging": ("threads", "model_averaging"),
    "Gossip": ("threads", "gossip"),
}


def list_functions(part):
    """Return the file and the name of each function in a part's row. A function without a file is in the row's file."""
    _, file, function, text = next(row for row in ROWS if row[0] == f"| {part}")
    mentioned = re.findall(r"`([\w.]+)` \(`([\w/]+\.py)`\)", text)
    return [(file.strip("`"), function.strip("`")), *((file, name) for name, file in mentioned)]


def list_calls(functions, run):
    """Return those of the functions that `run` calls on any thread of this process."""
    codes = {}
    for file, name in functions:
        module = "sparkdl." + file.removesuffix(".py").replace("/", ".")
        codes[inspect.unwrap(pkgutil.resolve_name(f"{module}:{name}")).__code__] = file, name
    called = set()

    def note(frame, event, _):
        if frame.f_code in codes:
            called.add(codes[frame.f_code])

    previous = sys.gettrace()
    threading.settrace(note)
    sys.settrace(note)
    try:
        run()
    finally:
        sys.settrace(previous)
        threading.settrace(previous)
    return called


def test_every_part_has_a_run():
    assert [row[0].removeprefix("| ") for row in ROWS] == list(RUNS)


def fit(rows, strategy, workers):
    sparkdl.fit(rows, "mlp", {"features": ["features"], "label": "label"}, strategy=strategy, workers=workers, epochs=1)


@pytest.mark.parametrize("part", [part for part, (backend, _) in RUNS.items() if backend == "threads"])
def test_a_default_fit_calls_the_functions_of_the_workers(part):
    functions = list_functions(part)
    assert list_calls(functions, lambda: fit(blobs(200), RUNS[part][1], workers=4)) == set(functions)


@pytest.mark.smoke
def test_a_default_fit_on_spark_calls_the_functions_of_the_driver(spark):
    functions = [each for part, (backend, _) in RUNS.items() if backend == "spark" for each in list_functions(part)]
    rows = spark.createDataFrame(blobs(40))
    assert list_calls(functions, lambda: fit(rows, "tree_aggregate", workers=2)) == set(functions)

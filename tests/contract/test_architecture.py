"""A fit that sets only its job type calls the functions of its file in `core/`, and those in ARCHITECTURE.md."""

import inspect
import pkgutil
import re
import sys
import threading

import pytest

import sparkdl
from sparkdl.comm.executor import compile_schedule
from sparkdl.core.ring_allreduce import chunk_bounds
from tests.support.reference import blobs
from tests.support.spark_processes import ROOT

SECTION = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("## The core")[2].partition("\n## ")[0]
NAMED = {name: (file, name) for name, file in re.findall(r"`([\w.]+)` \(`([\w/]+\.py)`\)", SECTION)}
ON_SPARK = ["write_shards", "share_with_tasks"]
EVERYWHERE = ["ShardWorker.gradient", "apply_update", "fit"]
# The ranks of a peer strategy are other processes on Spark, so threads stand in for them.
PEERS = {"ring": "ring_allreduce", "averaging": "model_averaging", "gossip": "gossip"}


def list_functions(module):
    """Return the file and the name of each function that a file of the core defines."""
    source = (ROOT / "sparkdl/core" / f"{module}.py").read_text(encoding="utf-8")
    return [(f"core/{module}.py", name) for name in re.findall(r"^def (\w+)", source, re.M)]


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


def test_every_named_function_and_every_file_has_a_run():
    assert NAMED.keys() == {*ON_SPARK, *EVERYWHERE}
    files = {path.stem for path in (ROOT / "sparkdl/core").glob("*.py")}
    assert files == {"__init__", "interfaces", "tree_aggregate", *PEERS.values()}


def fit(rows, strategy, workers):
    sparkdl.fit(rows, "mlp", {"features": ["features"], "label": "label"}, strategy=strategy, workers=workers, epochs=1)


@pytest.mark.parametrize("strategy", PEERS)
def test_a_default_fit_calls_the_functions_of_the_workers(strategy):
    compile_schedule.cache_clear()
    chunk_bounds.cache_clear()
    functions = [*list_functions(PEERS[strategy]), *map(NAMED.get, EVERYWHERE)]
    assert list_calls(functions, lambda: fit(blobs(2000), strategy, workers=4)) == set(functions)


@pytest.mark.smoke
def test_a_default_fit_on_spark_calls_the_functions_of_the_driver(spark):
    on_executors = ("_key_by_partition_index", "_key_by_parent", "_sum_children")
    functions = [each for each in list_functions("tree_aggregate") if each[1] not in on_executors]
    functions += map(NAMED.get, ON_SPARK)
    rows = spark.createDataFrame(blobs(40))
    assert list_calls(functions, lambda: fit(rows, "tree", workers=2)) == set(functions)

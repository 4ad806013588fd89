"""Every writing command at every kind of location: it replaces what it says, or refuses and changes nothing."""

import functools
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

import sparkdl
from tests.support.commands import read_files, require_success, run_command
from tests.support.connectors import ALLOW_CODE, ROWS, STALL_VARIABLE, build_environment

EARLIER = f"SELECT *, boolean(NULL) prediction, array(1d) probability, '' model_version FROM ({ROWS})"
NO_SHUFFLE = "TBLPROPERTIES ('write.distribution-mode' = 'none')"  # so that one task writes while another stalls
BY_DAY = ["--partition-by", "day"]
DELTALAKE = ["--output-option", "timeout=60s"]  # a storage setting, which the connector cannot apply
TABLES = {"delta", "mapped_delta", "iceberg"}
FOLDERS = {"in_delta", "new_in_delta", "in_iceberg", "parent_of_table", "other_files", "spark_data"}
LOCATIONS = sorted({"missing", "model", "predictions", "raw_delta", *TABLES, *FOLDERS})
OUTSIDE_TABLES = set(LOCATIONS) - TABLES - {"raw_delta", "in_delta", "new_in_delta", "in_iceberg"}
numbers = itertools.count()


class Command(NamedTuple):
    """`replaces` is "all", "day 2", "model", or "nothing" for a command that adds files in the location."""

    build: object
    replaces: str
    accepts: set


def predict(*options):
    return lambda workspace, out: workspace.predict(out, "--overwrite", *options)


def predict_from_registry(*options):
    return lambda workspace, out: workspace.predict_from_registry(out, *options)


def configured(command, key, *options):
    def build(workspace, out):
        config = workspace.folder / ("retrain.toml" if command == "retrain" else "train.toml")
        return [command, config, "--set", key.format(out), *options, *ALLOW_CODE]

    return build


def plotting(command):
    return lambda w, out: [command, w.folder / "train.toml", "--workers", 2, "--plot", out / "a.png", *ALLOW_CODE]


OVERWRITE = ["--set", "output.overwrite=true"]
COMMANDS = {
    "predict": Command(predict(), "all", {"missing", "predictions", *TABLES}),
    "predict-by-day": Command(predict(*BY_DAY), "day 2", {"missing", "predictions", *TABLES}),
    "predict-json": Command(predict("--output-format", "json"), "all", {"missing", "predictions"}),
    "predict-delta": Command(
        predict("--output-format", "delta", *BY_DAY), "day 2", {"missing", "delta", "mapped_delta"}
    ),
    "predict-deltalake": Command(
        predict("--output-format", "delta", *BY_DAY, *DELTALAKE), "day 2", {"missing", "delta"}
    ),
    "predict-iceberg": Command(predict("--output-format", "iceberg", *BY_DAY), "day 2", {"missing", "iceberg"}),
    "registry": Command(predict_from_registry(), "day 2", {"missing", "predictions", *TABLES}),
    "registry-delta": Command(
        predict_from_registry("--output-format", "delta"), "day 2", {"missing", "delta", "mapped_delta"}
    ),
    "train": Command(configured("train", "output.model={}", *OVERWRITE), "model", {"missing", "model"}),
    "tune": Command(configured("tune", "output.model={}", *OVERWRITE), "model", {"missing", "model"}),
    "predict-file": Command(lambda w, out: w.predict(out / "a.csv", "--overwrite"), "nothing", OUTSIDE_TABLES),
    "checkpoints": Command(configured("train", "checkpoint.folder={}"), "nothing", OUTSIDE_TABLES),
    "history": Command(configured("train", "output.history={}/a.csv"), "nothing", OUTSIDE_TABLES),
    "journal": Command(configured("tune", "tune.folder={}"), "nothing", OUTSIDE_TABLES),
    "retrain": Command(configured("retrain", "registry.path={}", "--as-of", 3), "nothing", OUTSIDE_TABLES),
    "evaluate": Command(
        lambda w, out: ["evaluate", w.model, w.folder / "day2", "--json", out / "a.json", *ALLOW_CODE],
        "nothing",
        OUTSIDE_TABLES,
    ),
    "report": Command(
        lambda w, out: ["report", w.model, "--output", out / "a.html", *ALLOW_CODE], "nothing", OUTSIDE_TABLES
    ),
    "init": Command(
        lambda w, out: ["init", "--data", w.folder / "day2", "--label", "y", "--output", out / "a.toml", "--overwrite"],
        "nothing",
        OUTSIDE_TABLES,
    ),
    "plan": Command(plotting("plan"), "nothing", OUTSIDE_TABLES),
    "simulate": Command(plotting("simulate"), "nothing", OUTSIDE_TABLES),
}
# A command that only adds files treats all plain folders alike, so it meets the one that has the most to lose.
PAIRS = [
    (name, kind)
    for name, command in COMMANDS.items()
    for kind in LOCATIONS
    if command.replaces != "nothing" or kind not in command.accepts or kind == "parent_of_table"
]


class Place(NamedTuple):
    """An output path, inside a sandbox folder that holds nothing else."""

    sandbox: Path
    out: Path


@pytest.fixture(scope="module")
def create_place(spark, warehouse, workspace, tmp_path_factory):
    @functools.cache
    def write_template(kind):
        folder = tmp_path_factory.mktemp("template") / "rows"
        writer = spark.sql(ROWS if kind in ("spark_data", "raw_delta") else EARLIER).write.partitionBy("day")
        if kind == "mapped_delta":
            writer = writer.option("delta.columnMapping.mode", "name")
        writer.save(str(folder), "delta" if "delta" in kind else "parquet")
        return folder

    def create(kind):
        sandbox = warehouse / f"db{next(numbers)}"
        out = sandbox / "out"
        sandbox.mkdir()
        if kind in ("iceberg", "in_iceberg"):  # its metadata has absolute paths, so it cannot be copied
            spark.sql(
                f"CREATE TABLE ice.{sandbox.name}.out USING iceberg PARTITIONED BY (day) {NO_SHUFFLE} AS {EARLIER}"
            )
        elif kind == "model":
            shutil.copytree(workspace.model, out)
        elif kind == "other_files":
            (out / "day=2").mkdir(parents=True)
            (out / "day=2" / "thesis.docx").write_text("the only copy")
        elif kind == "parent_of_table":
            shutil.copytree(write_template("delta"), out / "table")
        elif kind != "missing":
            shutil.copytree(write_template("delta" if "in_" in kind else kind), out)
        inner = {"in_delta": "day=2", "new_in_delta": "day=4", "in_iceberg": "data"}
        return Place(sandbox, out / inner.get(kind, ""))

    return create


@pytest.fixture(scope="module")
def share_place(create_place):
    """Commands that refuse can share a location, because each test checks that the location is unchanged."""
    return functools.cache(create_place)


def read_rows(spark, place):
    """Return (x, whether the row is an earlier prediction) for each row, as Spark's own readers see them."""
    if (place.out / "_delta_log").exists():
        rows = spark.read.load(str(place.out), "delta")
    elif (place.out / "metadata").exists():
        rows = spark.table(f"ice.{place.sandbox.name}.out")
    else:
        rows = spark.read.load(str(place.out), "json" if any(place.out.glob("*.json")) else "parquet")
    return sorted((row.x, row.prediction is None) for row in rows.select("x", "prediction").collect())


@pytest.mark.parametrize(("name", "kind"), PAIRS)
def test_command_replaces_only_what_it_says(name, kind, spark, workspace, create_place, share_place):
    command = COMMANDS[name]
    place = (create_place if kind in command.accepts else share_place)(kind)
    before = read_files(place.sandbox)
    result = run_command(*command.build(workspace, place.out))
    after = read_files(place.sandbox)
    if kind not in command.accepts:
        assert (result.code, after == before) == (2, True), result.text
        assert str(place.out) in result.text
        return
    assert result.code == 0, result.text
    if command.replaces == "nothing":
        assert before.items() < after.items()
    elif command.replaces == "model":
        assert after != before
        assert sparkdl.load(str(place.out)).classes
    else:
        keeps_others = command.replaces == "day 2" and kind != "missing"
        assert read_rows(spark, place) == [(x, x % 3 != 1) for x in range(300) if x % 3 == 1 or keeps_others]


def test_kill_in_the_middle_of_the_write_loses_nothing(spark, spark_settings, workspace, create_place, tmp_path):
    """One process starts every command that replaces something. It is killed once all have written new files."""
    pairs = [(name, kind) for name, kind in PAIRS if COMMANDS[name].replaces != "nothing" and kind != "missing"]
    places = {(name, kind): create_place(kind) for name, kind in pairs if kind in COMMANDS[name].accepts}
    before = {pair: read_files(place.sandbox) for pair, place in places.items()}
    commands = {pair: list(map(str, COMMANDS[pair[0]].build(workspace, place.out))) for pair, place in places.items()}
    sandboxes = [str(place.sandbox) for place in places.values()]
    settings = spark_settings | {"spark.local.dir": str(tmp_path), "spark.driver.memory": "3g"}
    plan = {"settings": settings, "commands": list(commands.values()), "sandboxes": sandboxes}
    (tmp_path / "plan.json").write_text(json.dumps(plan))

    def list_pairs_without_new_data():
        def has_new_data(pair):
            names = (
                os.path.relpath(os.path.join(folder, name), places[pair].sandbox)
                for folder, _, files in os.walk(places[pair].sandbox)
                for name in files
            )
            return any(
                name not in before[pair] and (".parquet" in name or "part-" in name or "weights" in name)
                for name in names
            )

        return [pair for pair in places if not has_new_data(pair)]

    with (tmp_path / "log").open("w") as log:
        command = [sys.executable, "-m", "tests.support.connectors", "plan.json"]
        env = build_environment(**{STALL_VARIABLE: "1"})
        process = subprocess.Popen(command, cwd=tmp_path, env=env, stdout=log, stderr=log, start_new_session=True)
    try:
        deadline = time.monotonic() + 300
        while waiting := list_pairs_without_new_data():
            output = (tmp_path / "log").read_text()
            assert process.poll() is None, output
            assert "error: " not in output, output
            assert time.monotonic() < deadline, (waiting, output)
            time.sleep(0.2)
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    for pair, place in places.items():
        assert before[pair].items() < read_files(place.sandbox).items(), pair
        if pair[1] != "model":
            assert read_rows(spark, place) == [(x, True) for x in range(300)], pair
    for pair in [("predict", "predictions"), ("registry", "predictions"), ("registry", "delta"), ("train", "model")]:
        require_success(*commands[pair])  # neither the remains nor the lock of the killed job are in the way

"""Command lines that succeed or fail in the ways that a scheduler tells apart, and a release's exit codes for them."""

from __future__ import annotations

import shutil
import tempfile
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tests.support import releases
from tests.support.commands import run_command

SECTIONS = """
[model]
name = "mlp"
hidden = [4]
[optimizer]
name = "adam"
lr = 0.05
[training]
epochs = 3
workers = 1
dtype = "float64"
[data]
features = ["a", "b"]
label = "label"
"""
FILES = 'train = "rows.parquet"\nvalid_fraction = 0.25\n'
SEARCH = '[tune]\nslots = 1\nsampler = { name = "grid" }\nspace = { "optimizer.lr" = [0.01, 0.1] }\n'
LAKE = """
[lake]
path = "lake"
partition = "day"
[evaluation]
holdout = 1
margin = 1.0
[registry]
path = "registry"
name = "golden"
[monitor]
path = "scored"
key = ["a", "b"]
"""
SCORE = "predict --registry ./registry --name golden --lake ./lake ./scored --as-of"
# The commands of a scenario run in turn. "./" stands for the folder of `write_inputs`.
SCENARIOS = {
    "usage": ["--version", "--help", "", "trian", "train --no-such-flag", "registry"],
    "train": [
        "train ./train.toml --output ./new",
        "train ./train.toml --output ./new",
        "train ./train.toml --output ./new --overwrite",
        "train ./absent.toml",
        "train ./train.toml --set training.epocs=2",
        "train ./train.toml --set training.epochs=-1",
        "train ./train.toml --set optimizer.name=sgd --set optimizer.lr=1e300",
        "train --data ./rows.parquet --label absent --output ./other",
        "train --data ./absent.parquet --label label --output ./other",
        "train --data ./corrupt.parquet --label label --output ./other",
        "init --data ./rows.parquet --label label",
    ],
    "tune": ["tune ./tune.toml", "tune ./tune.toml --set tune.sampler.name=absent"],
    "apply": [
        "predict ./model ./rows.parquet ./out.parquet",
        "predict ./model ./rows.parquet ./out.parquet",
        "predict ./model ./incomplete.parquet ./other.parquet",
        "predict ./model ./invalid.parquet ./other.parquet",
        "predict ./model ./invalid.parquet ./other.parquet --skip-invalid",
        "predict ./absent ./rows.parquet ./third.parquet",
        "evaluate ./model ./rows.parquet",
        "evaluate ./model ./incomplete.parquet",
        "evaluate ./damaged ./rows.parquet",
        "serve ./damaged --port 0",
        "serve ./model --port 0 --max-queue 0",
    ],
    "registry": [
        "registry list ./registry/golden",
        "registry diff ./registry/golden",
        "registry show ./registry/golden 9",
        "registry rollback ./registry/golden",
        "registry rollback ./registry/golden",
        "registry list ./absent",
    ],
    "retrain": [
        "retrain ./lake.toml --as-of 2024-01-04",
        "retrain ./lake.toml --as-of 2024-01-04",
        "retrain ./train.toml",
    ],
    "monitor": [f"{SCORE} 2024-01-04", "monitor ./lake.toml --as-of 2024-01-04"],
    "drift": [f"{SCORE} 2024-01-05", "monitor ./lake.toml --as-of 2024-01-05"],
    "worse_metric": [f"{SCORE} 2024-01-06", "monitor ./lake.toml --as-of 2024-01-06"],
}
if releases.VERSION >= (0, 5):
    SCENARIOS["late_job"] = [f"{SCORE} 2024-01-04", "monitor ./lake.toml --as-of 2024-02-01"]
    SCENARIOS["interventions"] = [
        "registry pin ./registry/golden",
        "registry pin ./registry/golden --reason audit",
        "registry promote ./registry/golden 1 --reason audit",
        "registry unpin ./registry/golden",
        "registry accept ./registry/golden 2023-01-01",
        "erase ./lake.toml --dry-run",
    ]


def write_inputs(release, folder):
    """Copy a release's model, lake and registry, and add configurations and faulty files."""
    for name in ("model", "damaged"):
        shutil.copytree(release / "classification/model", folder / name)
    (folder / "damaged/weights.safetensors").write_bytes(b"truncated")
    rows = releases.make_rows()
    pq.write_table(rows, folder / "rows.parquet")
    pq.write_table(rows.drop_columns("a"), folder / "incomplete.parquet")
    pq.write_table(pa.table({"a": [0.5, None], "b": [0.5, 0.5]}), folder / "invalid.parquet")
    (folder / "corrupt.parquet").write_bytes(b"truncated")
    for name, sections in {"train": FILES, "tune": FILES + SEARCH, "lake": LAKE}.items():
        (folder / f"{name}.toml").write_text(SECTIONS + sections)
    for name in ("lake", "registry"):
        shutil.copytree(release / name, folder / name)
    later = pa.concat_tables(releases.make_rows(48 * i) for i in range(4, 24)).to_pandas()
    shifted = later.assign(a=later["a"] + np.where(later["label"] == "yes", 5, -5))
    flipped = later.assign(label=later["label"].map({"yes": "no", "no": "yes"}))
    for day, frame in {"2024-01-05": shifted, "2024-01-06": flipped}.items():
        (folder / f"lake/day={day}").mkdir()
        frame.to_parquet(folder / f"lake/day={day}/rows.parquet", schema=rows.schema)
    releases.reset_modification_times(folder / "lake")


def run_lines(release, folder, lines):
    """Run command lines on copies of a release's files, and return each line with its exit code."""
    write_inputs(release, folder)
    codes = []
    for line in lines:
        try:
            code, output = run_command(*(folder / word if word.startswith("./") else word for word in line.split()))
        except SystemExit as stop:
            code, output = stop.code, ""
        print(f"$ sparkdl {line}\n{output}exit code {code}")  # pytest shows this if a code has changed
        codes.append([line, code])
    return codes


def record_scenario(release, name):
    from pyspark.sql import SparkSession

    SparkSession.builder.master("local[2]").config("spark.sql.shuffle.partitions", 2).getOrCreate()
    with tempfile.TemporaryDirectory() as folder:
        return run_lines(release, Path(folder), SCENARIOS[name])


def record(folder):
    releases.add_records(folder / "exit_codes.json", SCENARIOS, partial(record_scenario, folder))

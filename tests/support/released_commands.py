"""Files and configurations on which commands succeed or fail in the ways that a scheduler tells apart."""

from __future__ import annotations

import shutil

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from tests.support import releases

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

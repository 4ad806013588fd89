"""Oversized settings and values are rejected before they exhaust memory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sparkdl._base import limits

SCRIPT = """
import gzip, pathlib, resource, sys
resource.setrlimit(resource.RLIMIT_DATA, (1 << 30, 1 << 30))
import pyarrow as pa, pytest, sparkdl
from sparkdl.config import load
from sparkdl.errors import SparkdlError

def fit(c=("a", "b"), y=("no", "yes"), data=None, **spec):
    data, spec = data or pa.table({"c": c * 2, "y": y * 2}), sparkdl.DataSpec("c", "y", valid_fraction=0.0, **spec)
    return sparkdl.fit(data, "wide_deep", spec, training=sparkdl.Training(epochs=1), workers=1)

folder = pathlib.Path(sys.argv[1])
(folder / "deep.toml").write_text("a = " + "[" * 5000 + "]" * 5000)
(folder / "endless.csv.gz").write_bytes(gzip.compress(b"c,y\\n") + gzip.compress(b"x" * 2**20) * 2048)
for message, action in {
    "'c'.*hash must be at most": lambda: fit(columns={"c": {"kind": "category", "hash": 10**12}}),
    "'c'.*length must be at most": lambda: fit(columns={"c": {"kind": "categories", "length": 10**7}}),
    "'c'.*dim must be at most": lambda: fit(columns={"c": {"kind": "category", "dim": 10**9}}),
    "bins must be at most": lambda: fit(numbers={"bins": 10**10}),
    "data.shape must be at most": lambda: fit(shape=(10**6, 10**6)),
    "columns.c.hash from 100,000,000": lambda: fit(columns={"c": {"kind": "category", "hash": 10**8}}),
    "virtual_workers": lambda: sparkdl.Training(virtual_workers=10**9),
    "nest": lambda: load(folder / "deep.toml"),
    "'y': longer than the limit": lambda: fit(y=("no", "x" * 50_000_000)),
    "'c': longer than the limit": lambda: fit(c=("a", "x" * 50_000_000)),
    "line 2: a CSV row or JSON value must be at most": lambda: fit(data=folder / "endless.csv.gz"),
}.items():
    with pytest.raises(SparkdlError, match=message) as caught:
        action()
    assert len(str(caught.value)) < 1000
    del caught
assert fit(c=("a", "x" * 1_000_000)).data.train_rows == 4
"""


@pytest.mark.long
def test_oversized_inputs_are_rejected_under_a_memory_cap(tmp_path):
    # Thread stacks and allocator arenas count toward the cap, although they are mostly untouched.
    env = os.environ | {"ARROW_DEFAULT_MEMORY_POOL": "system", "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    result = subprocess.run(
        [sys.executable, "-c", SCRIPT, tmp_path], env=env, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr[-2000:]


def test_every_limit_is_documented():
    page = (Path(__file__).parents[3] / "docs" / "troubleshooting.md").read_text()
    for name, value in vars(limits).items():
        if name.startswith("MAX_"):
            assert f"| {value:,}" in page or f"| {value >> 20} MiB" in page, name

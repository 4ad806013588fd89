"""Small jobs with an empty kernel cache, against the same jobs with a filled one."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from bench.sweep._pretrained import (
    MINILM,
    reviews,
)
from bench.sweep._tables import (
    census,
    people,
    table_model,
)
from bench.sweep._timing import (
    Times,
    count_finished_children,
    measure,
    python,
    row,
    scratch,
)


def race_new_host(program: str, *arguments: Any) -> Times:
    with tempfile.TemporaryDirectory() as folder:
        run = python("-c", program, *arguments, NUMBA_CACHE_DIR=folder)
        cold, warm = (measure(run, clock=count_finished_children) for _ in range(2))
        return Times(cold, warm, None, f"a filled cache of {len(list(Path(folder).rglob('*.kernel')))} kernels")


@row
def new_host_table_fit() -> Times:
    census()[:2000].to_parquet(path := scratch("census.parquet"))
    return race_new_host("import sys, sparkdl; sparkdl.fit(sys.argv[1], label='income', workers=1)", path)


@row
def new_host_table_scoring() -> Times:
    table_model(), people(1000).to_parquet(path := scratch("few.parquet"))
    return race_new_host("import sys, sparkdl; sparkdl.load(sys.argv[1]).predict(sys.argv[2])", scratch("table"), path)


@row
def new_host_minilm_scoring() -> Times:
    program = "import sys, sparkdl; sparkdl.pretrained.load(sys.argv[1]).encode(['A fine film'] * 32)"
    return race_new_host(program, MINILM)


@row
def new_host_minilm_fit() -> Times:
    reviews()[["text", "label"]][:64].to_parquet(path := scratch("reviews.parquet"))
    program = "import sys, sparkdl; sparkdl.fit(sys.argv[1], sys.argv[2], label='label', epochs=1, workers=1)"
    return race_new_host(program, path, MINILM)

"""A client of Spark Connect trains as a classic session does, and as threads do. See `connecting`."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support import connect_client as connecting
from tests.support.spark_processes import environment

pytestmark = [pytest.mark.long, pytest.mark.versions]

ROWS = 359  # of the test set


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `connecting` leaves. Its shell knows nothing of the environment's Python, which the workers must run."""
    pytest.importorskip("grpc")
    found = tmp_path_factory.mktemp("connect")
    env = environment(PATH="/usr/bin:/bin", SPARK_LOCAL_DIRS=str(found), USER="client")
    del env["PYSPARK_PYTHON"]
    command = [sys.executable, connecting.__file__, str(found)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-5000:]
    return found


@pytest.fixture(scope="module")
def found(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "found.json").read_text())


def test_every_mode_gives_the_weights_that_threads_give(folder: Path, found: dict[str, Any]) -> None:
    near = connecting.train(str(connecting.DIGITS / "train.parquet"), workers=1)
    for mode in ("allreduce", "tree_aggregate"):
        np.testing.assert_allclose(np.load(folder / f"{mode}.npy"), near.params, rtol=1e-2, atol=1e-4)
        assert found[mode]["val_accuracy"] == pytest.approx(near.history[-1]["val_accuracy"])


def test_scoring_and_evaluation_agree(found: dict[str, Any]) -> None:
    assert found["right"] / ROWS == pytest.approx(found["evaluated"]["accuracy"])
    assert found["right"] > 0.8 * ROWS
    assert found["probability"] == pytest.approx([1.0] * 5, abs=1e-5)
    assert found["importance"] == 64


def test_a_network_too_large_to_travel_with_the_code(folder: Path, found: dict[str, Any]) -> None:
    """It takes another way to the workers, and is saved on the client's disk."""
    assert (folder / "model" / "weights.safetensors").stat().st_size > 4 << 20
    assert found["loaded"] == pytest.approx(found["wide"] / ROWS)


def test_trials_of_a_search_are_tasks(found: dict[str, Any]) -> None:
    near = connecting.search(str(connecting.DIGITS / "train.parquet"), slots=1)
    assert found["search"] == pytest.approx([record.score for record in near.records], rel=1e-3)


def test_failures_are_one_clear_error(found: dict[str, Any]) -> None:
    assert found["callback"] == "RuntimeError: the callback has failed"
    assert found["data"].startswith("DataError: column 'label' holds nothing but nulls. ")
    assert found["slots"].startswith("ConfigError: 3 workers that train together need as many task slots at once")


@pytest.mark.usefixtures("found")
def test_lost_shards_are_written_anew(folder: Path) -> None:
    """They were lost in the fit by tree aggregation, whose weights are those of the others."""
    assert "rewriting all of them" in (folder / "client.log").read_text()

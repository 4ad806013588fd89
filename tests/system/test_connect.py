"""Training and scoring over Spark Connect. The client is tests/support/connect_client.py."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq
import pytest

from sparkdl.data.shards.local import write_local_shards
from tests.support import connect_client
from tests.support.spark_processes import FREE_CONNECT_PORT, PRELOADED_WORKERS, SMALL_QUERIES, environment

pytestmark = pytest.mark.long

ROWS = 359  # of the test set


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run the client and return its output folder. The PATH lacks this Python, so sparkdl must configure it."""
    pytest.importorskip("grpc")
    output = tmp_path_factory.mktemp("connect")
    settings = SMALL_QUERIES | PRELOADED_WORKERS
    del settings["spark.sql.artifact.isolation.enabled"]  # large networks are sent as artifacts of the session
    (output / "spark-defaults.conf").write_text("".join(f"{key} {value}\n" for key, value in settings.items()))
    env = environment(PATH="/usr/bin:/bin", SPARK_CONF_DIR=str(output), SPARK_LOCAL_DIRS=str(output), USER="client")
    del env["PYSPARK_PYTHON"]
    command = [sys.executable, connect_client.__file__, str(output)]
    done = subprocess.run(command, env=env | FREE_CONNECT_PORT, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-5000:]
    return output


@pytest.fixture(scope="module")
def results(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "results.json").read_text())


@pytest.mark.parametrize("name", sorted(set(connect_client.COMPARED) - {"hogwild"}))
def test_deterministic_strategy_matches_threads_bitwise(folder: Path, name: str) -> None:
    strategy = connect_client.create_strategy(name)
    expected = connect_client.train(str(connect_client.DIGITS / "train.parquet"), strategy=strategy, workers=2)
    np.testing.assert_array_equal(np.load(folder / f"{name}.npy"), expected.params)


def test_hogwild_reduces_the_loss(results: dict[str, Any]) -> None:
    first, second = results["hogwild"]
    assert second < 0.8 * first


def test_scoring_and_evaluation_agree(results: dict[str, Any]) -> None:
    assert results["right"] / ROWS == pytest.approx(results["evaluated"]["accuracy"])
    assert results["right"] > 0.8 * ROWS
    assert results["probability"] == pytest.approx([1.0] * 5, abs=1e-5)
    assert results["importance"] == 64


def test_an_expensive_model_gets_short_tasks_and_its_job_continues(folder: Path, results: dict[str, Any]) -> None:
    assert results["prompts"]["tasks"] == 8
    assert "the job is stopped" in results["prompts"]["message"]
    assert 640 <= results["prompts"]["rows"] < 720
    assert pq.read_table(folder / "answers").num_rows == 640
    assert not list(folder.glob(".answers.scoring-*"))


def test_large_network_is_sent_as_an_artifact(folder: Path, results: dict[str, Any]) -> None:
    assert (folder / "model" / "weights.safetensors").stat().st_size > 4 << 20
    assert results["loaded"] == pytest.approx(results["wide"] / ROWS)
    assert results["mapped"].startswith("sparkdl-")


def test_search_scores_match_threads(results: dict[str, Any]) -> None:
    near = connect_client.search(str(connect_client.DIGITS / "train.parquet"), slots=1)
    assert results["search"] == pytest.approx([record.score for record in near.records], rel=1e-6)


def test_copies_are_spread_as_without_spark(results: dict[str, Any], tmp_path: Path) -> None:
    batches = 2 * pq.read_table(connect_client.DIGITS / "train.parquet").to_batches()
    expected = connect_client.spread_copies(lambda: write_local_shards(batches, connect_client.SPEC, 2, tmp_path))
    assert results["regroup"]["spread"] == expected


def test_regrouped_shards_equal_those_of_a_direct_write(results: dict[str, Any]) -> None:
    assert results["regroup"]["tasks"] == 1
    assert len(results["regroup"]["regrouped"]) == 2
    assert results["regroup"]["regrouped"] == results["regroup"]["rebuilt"]


def test_failures_are_one_clear_error(results: dict[str, Any]) -> None:
    assert results["callback"] == "RuntimeError: the callback has failed"
    assert results["data"].startswith("DataError: column 'label' holds nothing but nulls. ")
    assert results["slots"].startswith("ConfigError: Training on 3 workers requires that many task slots at once")


def test_interrupted_operations_stop_the_fit(results: dict[str, Any]) -> None:
    ranks, by_tag, everything = results["cancelled"]
    assert ranks.startswith("A Spark job was cancelled")
    assert "interruptTag" in by_tag
    assert "interruptAll" in everything


@pytest.mark.usefixtures("results")
def test_lost_shards_are_rebuilt(folder: Path) -> None:
    """The client deletes the shards during its fit by tree aggregation."""
    assert "rewriting all of them" in (folder / "client.log").read_text()


def test_the_client_reports_unreadable_values(folder: Path) -> None:
    assert "column 'weight': unreadable values, such as '3 lb'" in (folder / "client.log").read_text()


def test_queued_job_is_reported(results: dict[str, Any]) -> None:
    slots, _, second_warning, *_ = results["queued"]
    assert slots == 2
    assert "server has no executor, or too few" in second_warning


def test_fit_goes_on_with_the_slots_that_it_gets(results: dict[str, Any]) -> None:
    assert results["granted"] == 1

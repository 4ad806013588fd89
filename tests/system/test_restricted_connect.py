"""Fitting, scoring and retraining on a server that hides settings and refuses caching. See restricted_client.py."""

import json
import subprocess
import sys

import numpy as np
import pytest

from tests.support.spark_processes import FREE_CONNECT_PORT, environment

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def client():
    return pytest.importorskip("tests.support.restricted_client")


@pytest.fixture(scope="module")
def folder(client, tmp_path_factory):
    output = tmp_path_factory.mktemp("restricted")
    command = [sys.executable, "-m", client.__name__, str(output)]
    env = environment(SPARK_LOCAL_DIRS=str(output))
    done = subprocess.run(command, env=env | FREE_CONNECT_PORT, cwd=output, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stderr[-5000:]
    return output


@pytest.fixture(scope="module")
def results(folder):
    return json.loads((folder / "results.json").read_text())


def test_every_restriction_was_met(results):
    assert {"persist", "checkpoint", "dynamic", "spark.master", "spark.sql.caseSensitive"} <= set(results["refused"])


@pytest.mark.parametrize("strategy", ["allreduce", "tree_aggregate"])
def test_the_weights_equal_those_of_a_local_fit(client, folder, strategy):
    expected = client.train(str(folder / "lake"), strategy=strategy)
    np.testing.assert_array_equal(np.load(folder / f"{strategy}.npy"), expected.params)


def test_transform_scores_all_rows(results):
    assert results["right"] > 0.9 * 600


def test_retraining_promotes_and_keeps_both_scored_partitions(results):
    assert results["retrain"]["outcomes"] == ["promoted", "promoted"]
    assert results["retrain"]["counts"] == [200, 200]
    assert results["retrain"]["stored"] == 400


def test_only_the_written_partitions_are_replaced(folder, results):
    assert results["overwritten"] == {"first": 400, "second": 200}
    assert [path.name for path in (folder / "out").rglob(".*") if path.suffix != ".crc"] == []


def test_a_fit_without_checkpoints_warns(folder):
    assert "refuses localCheckpoint" in (folder / "client.log").read_text()


def test_hidden_encryption_settings_count_as_enabled(results):
    assert results["security"] == {"encrypts_disks": True, "encrypts_network": True, "ui_guard": ""}

"""Spark's security settings apply to sparkdl's own files, connections, dashboard and messages.

These settings are fixed when an application starts, so this file runs itself as a script, with its own session.
"""

import json
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl._base import credentials
from sparkdl.comm.transport import stream
from sparkdl.dashboard.board import board
from sparkdl.data.shards import shard
from sparkdl.storage import mapped
from sparkdl.storage.encryption import open_temporary_files
from tests.support.spark_processes import PRELOADED_WORKERS, SMALL_QUERIES, environment

pytestmark = pytest.mark.long

MARK = "zqxconfidential"
SPEC = sparkdl.DataSpec(["note", "x"], "y", columns={"note": {"kind": "text", "hash": 64}}, valid_fraction=0.2)
ROWS = pd.DataFrame({"note": [f"{MARK} case {i % 7}" for i in range(200)], "x": np.arange(200.0), "y": [0, 1] * 100})
SETTINGS = {
    "spark.io.encryption.enabled": "true",
    "spark.authenticate": "true",
    "spark.network.crypto.enabled": "true",
    "spark.acls.enable": "true",
    "spark.redaction.regex": "(?i)tenant",
    "spark.redaction.string.regex": r"card-\d+",
    "spark.ui.enabled": "false",
}


def train(rows, workers=1, dashboard=False, **options):
    training = {"epochs": 1, "batch_size": 64, "dashboard": dashboard}
    return sparkdl.fit(rows, "tabular", SPEC, training=training, workers=workers, **options)


def get_status(url):
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
            return response.status
    except urllib.error.HTTPError as e:
        with e:
            return e.code


def observe(folder):
    """Train in a secured application whose temporary files are all under `folder`, and return what was seen."""
    from pyspark.sql import SparkSession

    from sparkdl.storage.hadoop_files import HadoopFiles

    seen = {}

    def scan(name):
        files = [path for path in folder.rglob("*") if path.is_file()]
        shards = [path for path in files if path.suffix == ".arrow"]
        seen[name] = {"shards": len(shards), "plain": [p.name for p in files if MARK.encode() in p.read_bytes()]}

    settings = SMALL_QUERIES | PRELOADED_WORKERS | SETTINGS | {"spark.local.dir": folder}
    spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "PlainStream", None)  # the driver would fail to accept a connection without TLS
        model = train(spark.createDataFrame(ROWS), 2, strategy="allreduce", on_start=lambda _: scan("spark"))
    seen["weights"] = model.params.tolist()
    shard.RESIDENT_BYTES = 0
    seen["local weights"] = train(ROWS, dashboard="0.0.0.0:0", on_start=lambda _: scan("local")).params.tolist()
    url = board.serve()[0]
    seen["dashboard"] = [[host for host, _ in board._servers], get_status(url), get_status(url.partition("?")[0])]

    content = MARK.encode() * 100_000
    files = open_temporary_files()
    files.write_bytes(f"{folder}/trial", content)
    scan("trial")
    hadoop = HadoopFiles(spark)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("tempfile.tempdir", str(folder / "absent"))
        hadoop.write_bytes(f"file:{folder}/model", content)
        seen["intact"] = hadoop.read_bytes(f"file:{folder}/model") == files.read_bytes(f"{folder}/trial") == content
    mapped.LARGE = 1
    mapped.SHARE = 1 << 60
    seen["in memory"] = mapped.allocate_spillable_zeros([8], np.float32).base is None
    seen["masked"] = [
        credentials.redact({"lake": {"options": {"azure_tenant_id": "t", "header": "true"}}}),
        credentials.redact("spark.hadoop.fs.azure.tenant=t"),
        credentials.redact_text("cannot parse card-1234"),
    ]
    spark.stop()
    seen["encrypts after the stop"] = type(open_temporary_files()).__name__ != "LocalFiles"
    return seen


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    command = [sys.executable, __file__, folder]
    done = subprocess.run(command, env=environment(TMPDIR=str(folder)), cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    return json.loads(done.stdout.splitlines()[-1]) | {"log": done.stderr}


def test_no_row_lies_on_a_disk_in_clear_text(seen):
    assert seen["spark"] == {"shards": 4, "plain": []}
    assert seen["local"] == {"shards": 2, "plain": []}


def test_weights_are_not_spilled_in_clear_text(seen):
    assert seen["trial"]["plain"] == []
    assert seen["intact"]
    assert seen["in memory"]
    assert not seen["encrypts after the stop"]


def test_encryption_does_not_change_the_model(seen):
    assert seen["local weights"] == train(ROWS).params.tolist()
    np.testing.assert_allclose(seen["weights"], train(ROWS, 2, strategy="allreduce").params, atol=1e-5)


def test_the_dashboard_stays_on_localhost_and_needs_its_token(seen):
    assert seen["dashboard"] == [["127.0.0.1"], 200, 403]
    assert "spark.acls.enable" in seen["log"]


def test_the_redaction_patterns_apply(seen):
    options = {"lake": {"options": {"azure_tenant_id": "***", "header": "true"}}}
    assert seen["masked"] == [options, "spark.hadoop.fs.azure.tenant=***", "cannot parse ***"]


if __name__ == "__main__":
    print(json.dumps(observe(Path(sys.argv[1]))))

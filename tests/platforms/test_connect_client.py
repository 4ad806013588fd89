"""sparkdl installed beside pyspark-client, which shares its folder with pyspark."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import sysconfig
import venv
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from tests.support.installation import copy_sources
from tests.support.spark_processes import ROOT, environment
from tests.support.standalone import Host, Process

PAGE = (ROOT / "docs/clusters.md").read_text()
(REPAIR,) = re.findall(r"^pip uninstall .*", PAGE, re.MULTILINE)
SERVER = "org.apache.spark.sql.connect.service.SparkConnectServer"


class Client:
    """A virtual environment that borrows this one's packages, except for Spark's and sparkdl."""

    def __init__(self, folder: Path, wheels: Path) -> None:
        self.folder = folder
        borrowed = folder / "borrowed"
        borrowed.mkdir()
        for path in Path(sysconfig.get_path("purelib")).iterdir():
            if not re.match("pyspark|py4j|sparkdl|__editable__", path.name):
                (borrowed / path.name).symlink_to(path)
        venv.create(folder / "env", symlinks=True)
        next(folder.glob("env/lib/*/site-packages")).joinpath("borrowed.pth").write_text(str(borrowed))
        pip = folder / "env/bin/pip"
        pip.write_text('#!/bin/sh\nexec python -m pip "$@"\n')
        pip.chmod(0o755)
        self.env = {"PATH": f"{folder}/env/bin:{os.defpath}", "HOME": str(folder), "USER": "client"}
        self.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels), "PIP_COMPILE": "0"}

    def run(self, line: str, code: int = 0) -> str:
        done = subprocess.run(line, shell=True, cwd=self.folder, env=self.env, capture_output=True, text=True)
        assert done.returncode == code, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout + done.stderr


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = {"connect.grpc.binding.address": "127.0.0.1", "connect.grpc.binding.port": port, "ui.enabled": "false"}
    options = [f"--conf=spark.{key}={value}" for key, value in settings.items()]
    (tmp_path / "server").mkdir()
    submit = Path(sys.executable).with_name("spark-submit")
    host = Host("127.0.0.1", tmp_path / "server", environment())
    process = Process(host, [submit, "--master", "local[2]", *options, "--class", SERVER, "spark-internal"])
    try:
        process.wait_for("Spark Connect server started")
        yield f"sc://127.0.0.1:{port}"
    finally:
        process.kill()


def test_clash_is_reported_and_the_repaired_client_trains(tools: Path, server: str, tmp_path: Path) -> None:
    client = Client(tmp_path, tools / "clients")
    copy_sources(tmp_path / "clone")
    client.run("pip install pyspark-client && pip install --no-build-isolation ./clone")
    assert re.search(r"pyspark \S+ and pyspark-client \S+ overwrite each other", client.run("sparkdl doctor", code=1))
    client.run("pip uninstall -y pyspark")
    assert "are missing" in client.run("sparkdl doctor", code=1)

    client.run(REPAIR)
    assert re.search(r"ok +PySpark +pyspark-client", client.run("sparkdl doctor"))
    assert "SPARK_HOME" in client.run("sparkdl submit doctor", code=2)
    train = f"sparkdl train --data {ROOT}/data/income/train.csv --label income --output model --set training.epochs=2"
    assert "SPARK_REMOTE" in client.run(f"{train} --master local", code=2)

    client.run("pip uninstall -y py4j")  # a client that never had pyspark lacks it
    client.env["SPARK_REMOTE"] = server
    client.run(train)
    client.run(f"sparkdl predict model {ROOT}/data/income/test.csv {tmp_path}/scored")
    scored = pd.read_parquet(tmp_path / "scored")
    assert (scored["prediction"] == scored["income"]).mean() > 0.8  # the majority class scores about 0.76
    client.run("python -c 'import sparkdl.lake, sparkdl.ml, sparkdl.tuning; sparkdl.plan'")

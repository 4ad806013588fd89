"""The main feature of the core and of each extra: `python features.py NAME`.

scripts/test_extras.py runs each check with only that extra installed, so this module must not import pytest.
The working directory is an empty folder.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import socket
import struct
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

import sparkdl

GOLDEN = Path(__file__).parents[1] / "golden"
ROWS = pd.DataFrame({"x": np.linspace(-1, 1, 200), "y": [0] * 100 + [1] * 100})
SPEC = sparkdl.DataSpec(["x"], "y")
VALIDATED = sparkdl.DataSpec(["x"], "y", valid_fraction=0.2)
TRAINING = {"epochs": 10, "batch_size": 8, "dashboard": False}
CHECKS: dict[str, Callable[[], None]] = {}


def check(function: Callable[[], None]) -> Callable[[], None]:
    CHECKS[function.__name__.removeprefix("check_")] = function
    return function


def fit(rows=ROWS, spec=SPEC, **options):
    return sparkdl.fit(rows, "mlp", spec, training=TRAINING, workers=1, **options)


def assert_learned(labels) -> None:
    assert np.mean(np.asarray(labels) == ROWS["y"]) > 0.9


@contextmanager
def run_until(command: list[str], pattern: str) -> Iterator[re.Match[str]]:
    """Start a server, and yield the first match of `pattern` in its output."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            for line in process.stdout:
                print(line, end="")
                if match := re.search(pattern, line):
                    break
            else:
                raise AssertionError(f"{command} ended without printing {pattern!r}")
            threading.Thread(target=sys.stdout.writelines, args=(process.stdout,), daemon=True).start()
            yield match
        finally:
            process.terminate()
            process.wait()


@contextmanager
def serve_http(respond: Callable[[BaseHTTPRequestHandler], tuple[int, bytes]]) -> Iterator[str]:
    """Serve `respond` on the loopback interface, with the headers that S3 and the Hub send. Yield the URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, body = respond(self)
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.send_header("ETag", hashlib.sha256(body).hexdigest())
            self.send_header("Last-Modified", self.date_time_string())
            self.send_header("X-Repo-Commit", "c0" * 20)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

        do_HEAD = do_POST = do_PUT = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@check
def check_core() -> None:
    """A job on Spark reads TOML, shows its progress, and writes a model and a report."""
    from sparkdl.comm.transport.tls import _create_ssl_context, _generate_certificate
    from sparkdl.dashboard.page import extract_embedded_report_data
    from sparkdl.storage import encryption

    ROWS.to_parquet("rows.parquet")
    Path("job.toml").write_text(
        '[data]\ntrain = "rows.parquet"\nfeatures = ["x"]\nlabel = "y"\n[model]\nname = "mlp"\n'
        '[training]\nepochs = 10\nbatch_size = 8\ndashboard = false\n[output]\nmodel = "model"\n'
    )
    subprocess.run([sys.executable, "-m", "sparkdl", "train", "job.toml", "--master", "local[1]"], check=True)
    assert_learned(sparkdl.load("model").predict_labels(ROWS))
    assert len(extract_embedded_report_data(Path("model/report.html").read_text())["fits"]) == 1
    key = encryption.generate_key()
    assert encryption.decrypt(key, encryption.encrypt(key, b"rows")) == b"rows"
    assert _create_ssl_context(*_generate_certificate(), server_side=False).cert_store_stats()["x509"] == 1


@check
def check_plot() -> None:
    model = fit()
    figure = model.history.plot("history.png")
    assert len(figure.axes[0].lines[0].get_ydata()) == len(model.history)
    assert Path("history.png").read_bytes().startswith(b"\x89PNG")


@check
def check_image() -> None:
    from PIL import Image

    files = []
    for y in ROWS["y"]:
        Image.new("RGB", (9, 7), ("red", "blue")[y]).save("image.jpg")
        files.append(Path("image.jpg").read_bytes())
    rows = ROWS.assign(x=files)
    model = fit(rows, sparkdl.DataSpec(["x"], "y", image="encoded", shape=(4, 4, 3), resize="crop", scale=1 / 255))
    assert_learned(model.predict_labels(rows))


def read(path: str | Path) -> pa.Table:
    from sparkdl.data import DataFiles, read_path

    return pa.Table.from_batches(read_path(DataFiles(str(path))))


@check
def check_excel() -> None:
    for name in ("a.ods", "a.xls", "a.xlsb"):
        assert read(GOLDEN / "workbooks" / name)["price"].to_pylist() == [1.234, 5.678, 9.125]
    assert read(GOLDEN / "workbooks/formula_results.xlsx")["x"].to_pylist() == [7, 0, 2]


@check
def check_onnx() -> None:
    from onnx.reference import ReferenceEvaluator

    from sparkdl import nn
    from sparkdl.nn.onnx import from_onnx, to_onnx

    model = fit()
    exported = to_onnx(model.model, model.params)
    x = ROWS[["x"]].to_numpy(np.float32)
    (logits,) = ReferenceEvaluator(exported).run(None, {exported.graph.input[0].name: x})
    assert_learned(logits.argmax(axis=1) if logits.shape[1] > 1 else logits[:, 0] > 0)
    imported = from_onnx(exported.SerializeToString())
    assert nn.Model(imported.net, model.model.loss, (1,)).layout.size == model.params.size


@check
def check_onnxruntime() -> None:
    from onnx import TensorProto, helper, save

    node = helper.make_node("Scaler", ["x"], ["y"], domain="ai.onnx.ml", offset=[1.0], scale=[2.0])
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", 1]) for name in "xy")
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("ai.onnx.ml", 1)]
    save(helper.make_model(helper.make_graph([node], "g", [x], [y]), opset_imports=opsets, ir_version=8), "scaler.onnx")
    assert sparkdl.from_pretrained("scaler.onnx").predict({"x": [2.0, 4.0]}).tolist() == [[2.0], [6.0]]


@check
def check_gpu() -> None:
    """The PyTorch engine runs the same code on the CPU, so this check needs no GPU."""
    assert_learned(fit(device="torch:cpu").predict_labels(ROWS))


@check
def check_connect() -> None:
    from pyspark.sql import SparkSession

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    settings = {"connect.grpc.binding.address": "127.0.0.1", "connect.grpc.binding.port": port, "ui.enabled": "false"}
    options = [f"--conf=spark.{key}={value}" for key, value in settings.items()]
    server = ["--class", "org.apache.spark.sql.connect.service.SparkConnectServer", "spark-internal"]
    with run_until(["spark-submit", "--master", "local[1]", *options, *server], "Spark Connect server started"):
        spark = SparkSession.builder.remote(f"sc://127.0.0.1:{port}").getOrCreate()
        assert_learned(fit(spark.createDataFrame(ROWS)).predict_labels(ROWS))
        spark.stop()


@check
def check_optuna() -> None:
    import optuna

    from sparkdl import tuning

    sampler = tuning.OptunaSearch(trials=2, storage="sqlite:///search.db")
    space = {"optimizer.lr": tuning.LogUniform(1e-3, 1e-2)}
    tuning.search(ROWS, "mlp", VALIDATED, space, sampler=sampler, training=sparkdl.Training(epochs=1))
    trials = optuna.load_study(study_name="sparkdl", storage="sqlite:///search.db").trials
    assert len(trials) == 2
    assert all(1e-3 <= trial.params["optimizer.lr"] <= 1e-2 for trial in trials)


@check
def check_faiss() -> None:
    from sparkdl.apps.recommendation.item_index import build_index

    rng = np.random.default_rng(0)
    table = rng.normal(size=(5000, 16)).astype(np.float32)
    queries = rng.normal(size=(100, 16)).astype(np.float32)
    nothing = (np.empty(0, np.int64),) * 2
    index = build_index(table).calibrate(queries, table, 10, nothing)
    assert index is not None, "no search settings reach the recall"
    assert index.spare < 1000, "a shortlist of most rows would hide wrong neighbors"
    found = index.select_top_k(queries, table, 10, nothing).items.reshape(100, 10)
    exact = np.argsort(-queries @ table.T)[:, :10]
    assert (found[:, :, None] == exact[:, None]).any(axis=2).mean() > 0.95


@check
def check_audio() -> None:
    from sparkdl._base.audio import iter_samples
    from tests.support.speech import RATE, encode, make_sound

    file = encode(make_sound(1, pitch=440, rate=44_100), "MP3", 44_100)
    np.testing.assert_allclose(np.concatenate(list(iter_samples(file, RATE))), make_sound(1, pitch=440), atol=0.03)


@check
def check_pretrained() -> None:
    """Download from a Hub, and compare with the outputs of transformers."""
    folder = GOLDEN / "pretrained"

    def respond(request: BaseHTTPRequestHandler) -> tuple[int, bytes]:
        files = folder / re.search(r"tiny/(\w+)", request.path)[1]
        if "/resolve/" in request.path:
            return 200, (files / request.path.rpartition("/")[2]).read_bytes()
        siblings = [{"rfilename": name} for name in os.listdir(files)]
        return 200, json.dumps({"id": f"tiny/{files.name}", "sha": "c0" * 20, "siblings": siblings}).encode()

    with serve_http(respond) as url:
        os.environ.update(HF_ENDPOINT=url, HF_HOME=os.getcwd(), HF_HUB_DISABLE_IMPLICIT_TOKEN="1")
        from sparkdl import pretrained
        from tests.support.pretrained import TEXTS, make_images

        expected = json.loads((folder / "outputs.json").read_text())
        for kind, values in (("bert", TEXTS), ("resnet", make_images())):
            np.testing.assert_allclose(pretrained.load(f"tiny/{kind}").encode(values), expected[kind], atol=1e-4)


@check
def check_cloud() -> None:
    """Write, read and lock on an S3 server."""
    from sparkdl.storage.filesystems import open_filesystem
    from sparkdl.storage.object_store import ObjectStoreFiles

    objects = {}

    def respond(request: BaseHTTPRequestHandler) -> tuple[int, bytes]:
        body = request.rfile.read(int(request.headers["Content-Length"] or 0))
        if request.command == "POST":  # which deletes an object
            key = body.partition(b"<Key>")[2].partition(b"</Key>")[0]
            del objects[f"/bucket/{key.decode()}"]
            return 200, b"<DeleteResult><Deleted><Key>%s</Key></Deleted></DeleteResult>" % key
        if request.command == "PUT":
            if request.headers["If-None-Match"] and request.path in objects:
                return 412, b""
            objects[request.path] = body
            return 200, b""
        return (200, objects[request.path]) if request.path in objects else (404, b"")

    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    with serve_http(respond) as url:
        os.environ.update(AWS_ENDPOINT_URL=url, AWS_REGION="us-east-1", AWS_EC2_METADATA_DISABLED="true")
        os.environ.update(AWS_ACCESS_KEY_ID="made-up", AWS_SECRET_ACCESS_KEY="made-up")
        files = open_filesystem("s3://bucket")
        assert isinstance(files, ObjectStoreFiles)
        files.write_bytes("s3://bucket/model", b"weights")
        assert files.read_bytes("s3://bucket/model") == objects["/bucket/model"] == b"weights"
        assert [files.create("s3://bucket/lock", owner) for owner in (b"first", b"second")] == [True, False]


@check
def check_delta() -> None:
    import deltalake

    deltalake.write_deltalake("table", pa.table(ROWS), partition_by="y")
    deltalake.DeltaTable("table").delete("x < 0")
    assert sorted(read("table")["x"].to_pylist()) == ROWS["x"][100:].tolist()


@check
def check_iceberg() -> None:
    from pyiceberg.catalog import load_catalog

    catalog = load_catalog("c", type="sql", uri="sqlite:///catalog.db", warehouse=Path.cwd().as_uri())
    catalog.create_namespace("db")
    table = catalog.create_table("db.t", pa.table(ROWS).schema)
    table.append(pa.table(ROWS))
    table.delete("y = 0")
    assert sorted(read(table.metadata_location)["x"].to_pylist()) == ROWS["x"][100:].tolist()


@check
def check_mlflow() -> None:
    os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
    import mlflow

    from sparkdl.tracking import MlflowRun

    uri = "sqlite:///mlflow.db"
    tracker = MlflowRun(uri, register="sign")
    model = fit(callbacks=[tracker])
    assert len(mlflow.MlflowClient(uri).get_metric_history(tracker.run_id, "loss")) == len(model.history)
    assert tracker.log_model(model) == "1"
    mlflow.set_tracking_uri(uri)
    assert_learned(mlflow.pyfunc.load_model("models:/sign/1").predict(ROWS[["x"]]))


@check
def check_serve() -> None:
    fit().save("model")
    with run_until([sys.executable, "-m", "sparkdl", "serve", "model", "--port", "0"], r"(http://\S+)/invoc") as match:
        body = json.dumps({"dataframe_records": ROWS[["x"]].to_dict("records")}).encode()
        request = urllib.request.Request(f"{match[1]}/invocations", body, {"Content-Type": "application/json"})
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        assert_learned(json.load(opener.open(request))["predictions"])
        assert re.search(rb"(?m)^sparkdl\w*rows\S* 200\.0$", opener.open(f"{match[1]}/metrics").read())


@check
def check_tensorboard() -> None:
    from tensorboardX.proto.event_pb2 import Event

    from sparkdl.tracking import TensorBoard

    model = fit(spec=VALIDATED, callbacks=[TensorBoard("logs")])
    (path,) = Path("logs").rglob("events.*")
    records = path.read_bytes()
    tags = []
    while records:  # a record is a length, a checksum, an event and another checksum
        (length,) = struct.unpack_from("<Q", records)
        tags += [value.tag for value in Event.FromString(records[12 : 12 + length]).summary.value]
        records = records[16 + length :]
    assert tags.count("loss/train") == len(model.history)


if __name__ == "__main__":
    CHECKS[sys.argv[1]]()

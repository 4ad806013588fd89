"""The default table model through the command line, MLflow, the server and Spark."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from functools import cache
from typing import Any

import pandas as pd
import psutil

import sparkdl
from bench.sweep._tables import (
    CENSUS,
    people,
    table_model,
    trees,
)
from bench.sweep._timing import (
    Times,
    count_finished_children,
    count_process_tree,
    measure,
    python,
    race,
    row,
    scratch,
)

LIGHTGBM_PROGRAM = """
import sys, lightgbm, pandas
rows = pandas.read_csv(sys.argv[2])
typed = rows.astype({name: "category" for name in rows.select_dtypes("object")})
rows.assign(probability=lightgbm.Booster(model_file=sys.argv[1]).predict(typed, num_threads=1)).to_csv(sys.argv[3])
"""


def race_command(count: int, turns: int) -> Times:
    table_model(), trees(), people(count).to_csv(scratch("in.csv"), index=False)
    ours = python("-m", "sparkdl", "predict", scratch("table"), scratch("in.csv"), scratch("out.csv"), "--overwrite")
    rival = python("-c", LIGHTGBM_PROGRAM, scratch("trees.txt"), scratch("in.csv"), scratch("rival.csv"))
    return race(ours, {"pandas with LightGBM": rival}, turns, clock=count_finished_children)


@row
def command_ten_rows() -> Times:
    return race_command(10, turns=1)


@row
def command_200k_rows() -> Times:
    return race_command(200_000, turns=0)


@row
def start_up() -> Times:
    ours, rival = python("-c", "import sparkdl; sparkdl.fit"), python("-c", "import lightgbm")
    return race(ours, {"import lightgbm": rival}, turns=1, clock=count_finished_children)


@cache
def mlflow_model() -> Any:
    import mlflow

    uri = f"sqlite:///{scratch('mlflow.db')}"
    mlflow.set_tracking_uri(uri)
    mlflow.create_experiment("sweep", scratch("artifacts"))
    sparkdl.tracking.MlflowRun(uri, experiment="sweep", register="table").log_model(table_model())
    return mlflow.pyfunc.load_model("models:/table/1")


def race_mlflow(count: int, calls: int) -> Times:
    """The rival is the same network without MLflow, so the ratio is the cost of the interface."""
    logged, model, rows = mlflow_model(), table_model(), people(count)
    return race(lambda: logged.predict(rows), {"predict_labels": lambda: model.predict_labels(rows)}, 1, calls)


@row
def mlflow_10k_rows() -> Times:
    return race_mlflow(10_000, calls=1)


SERVER_PROGRAM = """
import sys, lightgbm, pandas, uvicorn
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route
booster = lightgbm.Booster(model_file=sys.argv[1])
async def score(request):
    rows = pandas.DataFrame((await request.json())["dataframe_records"])
    typed = rows.astype({name: "category" for name in rows.select_dtypes("object")})
    return JSONResponse({"predictions": booster.predict(typed, num_threads=1).tolist()})
app = Starlette(routes=[Route("/invocations", score, methods=["POST"])])
uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[3]), log_level="error")
"""


def time_server(arguments: Any, count: int, calls: int) -> tuple[float, float]:
    """Return the CPU seconds that a server spends on a request, and on starting with its first request."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    body = json.dumps({"dataframe_records": people(count).to_dict("records")})
    command = [sys.executable, *arguments, "--port", str(port)]
    server = psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    connection = http.client.HTTPConnection("127.0.0.1", port)

    def request() -> None:
        connection.request("POST", "/invocations", body, {"Content-Type": "application/json"})
        response = connection.getresponse()
        assert response.read()
        assert response.status == 200

    def clock() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in [server, *server.children(recursive=True)])

    try:
        for _ in range(600):
            with contextlib.suppress(ConnectionRefusedError):
                connection.connect()
                break
            time.sleep(0.2)
        request()
        first = clock()
        return measure(request, calls, clock), first
    finally:
        server.terminate()
        server.wait()


def race_servers(count: int, calls: int) -> Times:
    table_model(), trees()
    ours, first = time_server(["-m", "sparkdl", "serve", scratch("table")], count, calls)
    rival, _ = time_server(["-c", SERVER_PROGRAM, scratch("trees.txt")], count, calls)
    return Times(ours, rival, first, "LightGBM behind uvicorn")


@row
def serve_one_row() -> Times:
    return race_servers(1, calls=200)


@cache
def spark_people(count: int) -> Any:
    from pyspark.sql import SparkSession

    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
    spark = builder.config("spark.ui.showConsoleProgress", "false").getOrCreate()
    spark.sparkContext.setLogLevel("ERROR")
    people(count).to_parquet(path := scratch(f"people-{count}.parquet"))
    return spark.read.parquet(path)


def race_spark(ours: Callable[..., Any], rows: Any) -> Times:
    """Time a query that `ours` builds against LightGBM in `predict_batch_udf`, with the JVM and the workers."""
    from pyspark.ml.functions import predict_batch_udf
    from pyspark.sql.types import DoubleType

    booster, names = trees().booster_, CENSUS[:-1]

    def load() -> Any:
        def predict(
            c0: Any,
            c1: Any,
            c2: Any,
            c3: Any,
            c4: Any,
            c5: Any,
            c6: Any,
            c7: Any,
            c8: Any,
            c9: Any,
            c10: Any,
            c11: Any,
            c12: Any,
            c13: Any,
        ) -> Any:
            batch = pd.DataFrame(
                dict(zip(names, (c0, c1, c2, c3, c4, c5, c6, c7, c8, c9, c10, c11, c12, c13), strict=False))
            )
            return booster.predict(
                batch.astype(dict.fromkeys(batch.select_dtypes("object"), "category")), num_threads=1
            )

        return predict

    udf = predict_batch_udf(load, return_type=DoubleType(), batch_size=10_000)

    def run(frame: Any) -> None:
        frame.write.format("noop").mode("overwrite").save()

    rivals = {"LightGBM in predict_batch_udf": lambda: run(rows.withColumn("p", udf(*names)))}
    return race(lambda: run(ours()), rivals, turns=1, clock=count_process_tree)


@row
def transform_200k_rows() -> Times:
    model, rows = table_model(), spark_people(200_000)
    return race_spark(lambda: model.transform(rows), rows)


@row
def transform_ten_rows() -> Times:
    model, rows = table_model(), spark_people(10)
    return race_spark(lambda: model.transform(rows), rows)


@row
def mlflow_one_row() -> Times:
    return race_mlflow(1, calls=20)


@row
def serve_hundred_rows() -> Times:
    return race_servers(100, calls=100)

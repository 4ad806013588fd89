"""A Spark Connect client whose server has the restrictions of serverless Databricks.

`python restricted_client.py FOLDER` writes FOLDER/results.json. A proxy in front of a real local server refuses most
settings, caching and dynamic partition overwrite, with the errors that such a platform gives.
"""

import json
import logging
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import numpy as np
import pyspark
from google.protobuf import any_pb2
from google.rpc import code_pb2, error_details_pb2, status_pb2
from grpc_status import rpc_status
from pyspark.sql import SparkSession
from pyspark.sql.connect import proto

import sparkdl
from sparkdl import lake
from sparkdl._base.security import get_security
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli.predicting import write_predictions
from sparkdl.config import from_dict
from sparkdl.lake.serving import score_partition
from tests.support.spark_processes import PRELOADED_WORKERS, SMALL_QUERIES

VISIBLE = {
    "spark.sql.ansi.enabled",
    "spark.sql.files.maxPartitionBytes",
    "spark.sql.legacy.timeParserPolicy",
    "spark.sql.session.timeZone",
    "spark.sql.shuffle.partitions",
}
# The open-source client reads these for itself, which a platform's own client does not.
CLIENT_SETTINGS = {
    key
    for pattern in ("sql/connect/**/*.py", "sql/utils.py", "sql/types.py", "errors/utils.py")
    for path in Path(pyspark.__file__).parent.glob(pattern)
    for key in re.findall(r'"(spark\.(?:sql|connect|python)\.[\w.]+)"', path.read_text())
} - {"spark.sql.caseSensitive", "spark.sql.execution.arrow.maxRecordsPerBatch"}
STREAMING_RESPONSES = ("ExecutePlan", "ReattachExecute")
ROWS = "SELECT sin(id) x, int(sin(id) > 0) y, int(id % 3 + 1) day, int(id % 2) shop FROM range(0, 600, 1, 2)"
SPEC = sparkdl.DataSpec(("x",), "y")
TRAINING = {"epochs": 2, "batch_size": 200, "dashboard": False}
NET = sparkdl.nn.Sequential((sparkdl.nn.Dense(2),))


class RestrictingProxy(grpc.GenericRpcHandler):
    """Forwards Spark Connect requests to `channel`, except those that a restricted platform refuses."""

    def __init__(self, channel):
        self.channel = channel
        self.refused = set()
        self.has_checkpoints = True

    def service(self, details):
        path = details.method
        name = path.rpartition("/")[2]

        def forward(request, context):
            try:
                self.check(name, request, context)
                return self.channel.unary_unary(path)(request)
            except grpc.RpcError as e:
                relay(e, context)

        def forward_stream(request, context):
            try:
                self.check(name, request, context)
                yield from self.channel.unary_stream(path)(request)
            except grpc.RpcError as e:
                relay(e, context)

        if name == "AddArtifacts":
            return grpc.stream_unary_rpc_method_handler(lambda requests, _: self.channel.stream_unary(path)(requests))
        if name in STREAMING_RESPONSES:
            return grpc.unary_stream_rpc_method_handler(forward_stream)
        return grpc.unary_unary_rpc_method_handler(forward)

    def check(self, name, data, context):
        if name == "Config":
            operation = proto.ConfigRequest.FromString(data).operation
            request = getattr(operation, operation.WhichOneof("op_type"))
            keys = [*getattr(request, "keys", ()), *(pair.key for pair in getattr(request, "pairs", ()))]
            # Only the client's own code asks for several settings at once.
            if len(keys) == 1 and keys[0] not in VISIBLE | CLIENT_SETTINGS:
                self.refuse(context, keys[0], f"[CONFIG_NOT_AVAILABLE] Configuration {keys[0]} is not available.")
        elif name == "AnalyzePlan":
            if proto.AnalyzePlanRequest.FromString(data).WhichOneof("analyze") in ("persist", "unpersist"):
                self.refuse(context, "persist", "[NOT_SUPPORTED_WITH_SERVERLESS] PERSIST TABLE is not supported.")
        elif name == "ExecutePlan":
            command = proto.ExecutePlanRequest.FromString(data).plan.command
            if command.HasField("checkpoint_command") and not self.has_checkpoints:
                self.refuse(context, "checkpoint", "[NOT_SUPPORTED_WITH_SERVERLESS] CHECKPOINT is not supported.")
            if command.write_operation.options.get("partitionOverwriteMode") == "dynamic":
                self.refuse(context, "dynamic", "PathOutputCommitter does not support dynamicPartitionOverwrite")

    def refuse(self, context, subject, message):
        self.refused.add(subject)
        detail = any_pb2.Any()
        classes = json.dumps(["org.apache.spark.sql.AnalysisException"])
        detail.Pack(error_details_pb2.ErrorInfo(reason="AnalysisException", metadata={"classes": classes}))
        status = status_pb2.Status(code=code_pb2.INTERNAL, message=message, details=[detail])
        context.abort_with_status(rpc_status.to_status(status))


def relay(error, context):
    context.set_trailing_metadata(error.trailing_metadata())
    context.abort(error.code(), error.details())


def train(rows, **options):
    return sparkdl.fit(rows, NET, SPEC, optimizer={"name": "adam", "lr": 0.3}, training=TRAINING, workers=2, **options)


def retrain(spark, proxy, folder):
    """Retrain on a query with and then without checkpoints, score both partitions, and return the outcomes."""
    config = from_dict(
        {
            "data": {"features": ["x"], "label": "y"},
            "model": {"layers": [{"kind": "dense", "units": 2}]},
            "optimizer": {"name": "adam", "lr": 0.3},
            "training": TRAINING | {"workers": 1},
            "lake": {"path": str(folder / "lake"), "sql": "SELECT * FROM {lake}", "partition": "day", "type": "int"},
            "evaluation": {"holdout": 1},
            "registry": {"path": str(folder / "registry"), "name": "m"},
        }
    )
    outcomes = [lake.retrain(config, "2", spark=spark).decision]
    proxy.has_checkpoints = False
    outcomes.append(lake.retrain(config, "3", spark=spark).decision)
    served = lake.ServedModel(lake.Registry.at(str(folder / "registry"), "m"))
    counts = [score_partition(served, day, str(folder / "scored"), spark=spark)[1] for day in ("2", "3")]
    return {"outcomes": outcomes, "counts": counts, "stored": spark.read.parquet(str(folder / "scored")).count()}


def overwrite(spark, folder):
    """Write predictions in all partitions, replace two of them, and count the rows of each write."""
    output = PredictionOutputOptions(str(folder / "out"), "parquet", {}, partition_by=("day", "shop"), overwrite=True)
    for prediction, condition in (("first", "true"), ("second", "day = 1")):
        rows = spark.sql(f"SELECT *, '{prediction}' prediction FROM ({ROWS}) WHERE {condition}")
        write_predictions(rows, ["x", "y", "day", "shop"], output)
    return dict(spark.read.parquet(output.path).groupBy("prediction").count().collect())


def main(folder):
    logging.basicConfig(filename=folder / "client.log", level=logging.INFO)
    settings = SMALL_QUERIES | PRELOADED_WORKERS | {"spark.sql.shuffle.partitions": "2"}
    direct = SparkSession.builder.remote("local[2]").config(map=settings).getOrCreate()
    proxy = RestrictingProxy(direct.client._channel)
    server = grpc.server(ThreadPoolExecutor(16), handlers=[proxy])
    port = server.add_insecure_port("localhost:0")
    server.start()
    spark = SparkSession.builder.remote(f"sc://localhost:{port}").create()
    type(spark)._default_session = type(spark)._active_session.session = spark  # PySpark binds checkpoints to it
    try:
        run_restricted(spark, proxy, folder)
    finally:
        direct.client.set_retry_policies([])  # its exit handler would wait for the stopped server
        spark.stop()  # also stops the local server
        server.stop(0)


def run_restricted(spark, proxy, folder):
    spark.conf.set("spark.sql.shuffle.partitions", "2")
    spark.sql(ROWS).write.partitionBy("day").parquet(str(folder / "lake"))
    rows = spark.read.parquet(str(folder / "lake"))
    np.save(folder / "tree_aggregate.npy", train(rows, strategy="tree_aggregate").params)
    results = {"retrain": retrain(spark, proxy, folder)}
    model = train(rows)
    np.save(folder / "allreduce.npy", model.params)
    results["right"] = model.transform(rows).where("prediction = y").count()
    results["overwritten"] = overwrite(spark, folder)
    results["security"] = get_security()._asdict()
    results["refused"] = sorted(proxy.refused)
    (folder / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]))

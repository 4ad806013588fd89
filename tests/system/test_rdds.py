"""RDDs as data: each kind of element gives the results of the equivalent DataFrame."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import namedtuple
from datetime import UTC, datetime, timedelta
from enum import Enum
from http import HTTPStatus

import numpy as np
import pandas as pd
import pytest
from pyspark.ml.linalg import Vectors
from pyspark.mllib.linalg import Vectors as MLlibVectors
from pyspark.mllib.regression import LabeledPoint
from pyspark.sql import DataFrame, Row, SparkSession

import sparkdl
from sparkdl.errors import ConfigError, DataError
from sparkdl.ml import NeuralNetworkClassifier
from sparkdl.read.source._rdds import _infer_partition_types, _to_record
from sparkdl.read.source.frames import convert_frame
from tests.support.spark_processes import environment

QUICK = {"training": {"epochs": 1}, "workers": 1}
X = np.array([[i % 2, i / 8] for i in range(24)])
Y = np.arange(24) % 2
DENSE = Vectors.dense(1.0, 2.0)
SPARSE = MLlibVectors.sparse(2, {1: 2.0})
Point = namedtuple("Point", ["b", "a"])


@pytest.fixture(scope="module")
def frame(spark: SparkSession) -> DataFrame:
    return spark.createDataFrame(list(zip(X.tolist(), Y.tolist(), strict=True)), "x array<double>, y long")


@pytest.fixture(scope="module")
def model(frame: DataFrame) -> sparkdl.TrainedModel:
    return sparkdl.fit(frame, "mlp", sparkdl.DataSpec(["x"], "y"), valid=frame, **QUICK)


@pytest.mark.parametrize("net", ["mlp", {"name": "tabular", "bags": 1}], ids=["mlp", "tabular"])
def test_labeled_points_train_like_their_dataframe(spark: SparkSession, net) -> None:
    vectors = [x if y else MLlibVectors.sparse(2, {1: x[1]}) for x, y in zip(X, Y, strict=True)]
    points = spark.sparkContext.parallelize(list(map(LabeledPoint, Y, vectors)), 2)
    spec = sparkdl.DataSpec(["features"], "label")
    got, expected = (sparkdl.fit(data, net, spec, **QUICK) for data in (points, points.toDF()))
    assert got.classes == (0.0, 1.0)
    np.testing.assert_array_equal(got.params, expected.params)


def test_pairs_train_and_evaluate_under_the_names_of_the_spec(spark: SparkSession, frame, model) -> None:
    pairs = spark.sparkContext.parallelize(list(zip(X, Y, strict=True)), 2)
    swapped = pairs.map(lambda pair: pair[::-1])
    got = sparkdl.fit(pairs, "mlp", sparkdl.DataSpec(["x"], "y"), valid=swapped, **QUICK)
    np.testing.assert_array_equal(got.params, model.params)
    assert got.history[-1]["val_loss"] == pytest.approx(model.history[-1]["val_loss"])
    assert model.evaluate(swapped, workers=1) == pytest.approx(model.evaluate(frame, workers=1))


@pytest.mark.versions
def test_bare_vectors_are_transformed_to_a_dataframe(spark: SparkSession, model) -> None:
    vectors = spark.sparkContext.parallelize(list(map(MLlibVectors.dense, X)), 2)
    scored = model.transform(vectors, output_types="plain")
    assert scored.columns == ["x", "prediction", "probability"]
    np.testing.assert_allclose([row.probability for row in scored.collect()], model.predict(X), atol=1e-6)
    with pytest.raises(ConfigError, match=r"RDD.*transform"):
        model.predict(vectors)


@pytest.mark.versions
def test_types_come_from_all_rows(spark: SparkSession) -> None:
    first = Row(late=None, mixed=1, values=[1, 2], empty=None, nested=Row(a=None))
    last = {"mixed": np.float32(0.5), "late": "a", "values": [0.5, None, 3], "nested": Row(a=1), "extra": True}
    df = convert_frame(spark.sparkContext.parallelize([first] * 300 + [last], 2))
    assert df.schema.simpleString() == (
        "struct<late:string,mixed:double,values:array<double>,empty:void,nested:struct<a:bigint>,extra:boolean>"
    )
    assert df.collect()[-2:] == [
        (None, 1.0, [1.0, 2.0], None, (None,), None),
        ("a", 0.5, [0.5, None, 3.0], None, (1,), True),
    ]


def test_pandas_times_keep_their_values(spark: SparkSession) -> None:
    rows = pd.DataFrame({"seen": pd.to_datetime([None, "2024-05-06 07:08"]), "took": pd.to_timedelta(["90s", None])})
    df = convert_frame(spark.sparkContext.parallelize(rows.to_dict("records"), 1))
    assert df.collect() == [(None, timedelta(seconds=90)), (datetime(2024, 5, 6, 7, 8), None)]


def test_parsed_json_supplies_nested_fields(spark: SparkSession) -> None:
    records = [
        {
            "order": {"amount": i / 2 if i % 2 else i, "kind": "ab"[i % 2], "note": [1, "a"]},
            "tags": {"a": i},
            "y": i % 2,
        }
        for i in range(24)
    ]
    records += [{"order": None, "id": 1, "y": 0}, {"order": {"kind": "a", "items": [{"n": 1}, {}]}, "id": "x", "y": 1}]
    rdd = spark.sparkContext.parallelize(list(map(json.dumps, records)), 2).map(json.loads)
    features = ["order.amount", "order.kind"]
    stage = NeuralNetworkClassifier(featuresCol=features, labelCol="y", network="mlp", maxIter=1, numWorkers=1).fit(rdd)
    model = sparkdl.fit(rdd, "mlp", sparkdl.DataSpec(features, "y"), **QUICK)
    for fitted, trained in ((stage, stage.trained), (model, model)):
        rows = fitted.transform(rdd).collect()
        np.testing.assert_allclose([row.probability for row in rows], trained.predict(records), atol=1e-6)
    assert (rows[2].order.amount, rows[2].order.note, rows[2].tags) == (2.0, ["1", "a"], {"a": 2})
    with pytest.raises(DataError, match=r"'id'.*bigint and string"):
        convert_frame(rdd, sparkdl.DataSpec("id", "y"))


def test_objects_with_many_keys_are_maps(spark: SparkSession) -> None:
    records = [{"words": {str(i): 1}, "ids": {i: 0.5} if i else {}} for i in range(1500)]
    df = convert_frame(spark.sparkContext.parallelize(records, 2))
    assert [row.asDict() for row in df.collect()] == records


def test_estimator_names_pairs_by_its_params(spark: SparkSession, frame) -> None:
    pairs = spark.sparkContext.parallelize(list(zip(X, Y, strict=True)), 2)
    estimator = NeuralNetworkClassifier(featuresCol="x", labelCol="y", network="mlp", maxIter=1, numWorkers=1)
    stage = estimator.fit(pairs)
    assert stage.evaluate(pairs) == pytest.approx(stage.evaluate(frame))
    with pytest.raises(TypeError, match="createDataFrame"):
        estimator.fit([(X[0], 0)])


def test_errors_are_raised_on_the_driver(spark: SparkSession) -> None:
    spec = sparkdl.DataSpec(["x"], "y")
    with pytest.raises(DataError, match="empty"):
        sparkdl.fit(spark.sparkContext.emptyRDD(), "mlp", spec)
    with pytest.raises(DataError, match="str '1,2'"):
        sparkdl.fit(spark.sparkContext.parallelize([(DENSE, 1), "1,2"], 1), "mlp", spec)
    with pytest.raises(DataError, match=r"'y'.*bigint and string"):
        sparkdl.fit(spark.sparkContext.parallelize([(DENSE, 1), (DENSE, "a")], 2), "mlp", spec)


@pytest.mark.long
def test_a_spark_context_needs_no_session(tmp_path) -> None:
    script = (
        "from pyspark import SparkConf, SparkContext\n"
        "from sparkdl.read.source.frames import convert_frame\n"
        "with SparkContext('local[1]', conf=SparkConf().set('spark.ui.enabled', 'false')) as context:\n"
        "    assert convert_frame(context.parallelize([([1.0], 0)])).columns == ['features', 'label']\n"
    )
    subprocess.run([sys.executable, "-c", script], env=environment(), cwd=tmp_path, check=True, timeout=600)


@pytest.mark.parametrize(
    ("element", "expected"),
    [
        (Point(np.int8(1), (1, np.float32(2))), {"b": 1, "a": [1, 2.0]}),
        ({"t": np.datetime64("2020-01-02", "ns")}, {"t": datetime(2020, 1, 2)}),
        (Row(label=1, features=DENSE), {"label": 1, "features": DENSE}),
        (LabeledPoint(1, SPARSE), {"x": SPARSE.asML(), "y": 1.0}),
        ((DENSE, np.bool_(True)), {"x": DENSE, "y": True}),
        (("a", SPARSE), {"x": SPARSE.asML(), "y": "a"}),
        ([[1, 2], 0], {"x": [1, 2], "y": 0}),
        (((1, 2), [3]), {"x": [1, 2], "y": [3]}),
        ((None, 1), {"x": None, "y": 1}),
        ((1, None), {"x": None, "y": 1}),
        ((None, DENSE), {"x": DENSE, "y": None}),
        ([1.0, None], {"x": [1.0, None]}),
        (np.eye(2), {"x": [[1.0, 0.0], [0.0, 1.0]]}),
        (DENSE, {"x": DENSE}),
        (Row(t=pd.Timestamp(0, tz=UTC)), {"t": datetime(1970, 1, 1, tzinfo=UTC)}),
        ({"t": np.array([0, "NaT"], "M8[ns]")}, {"t": [datetime(1970, 1, 1), None]}),
        ({"t": [np.timedelta64(10**9, "ns"), pd.Timedelta(-1, "s")]}, {"t": [timedelta(0, 1), timedelta(0, -1)]}),
        (
            {"a": [HTTPStatus.OK, pd.NA], "b": Enum("Size", {"S": "small"}, type=str).S},
            {"a": [200, None], "b": "small"},
        ),
    ],
)
def test_elements_become_python_values_by_column(element, expected) -> None:
    assert repr(_to_record(["x"], "y", element)) == repr(expected)


@pytest.mark.parametrize(
    ("features", "elements", "message"),
    [
        (["x"], [None], "NoneType"),
        (["x"], [(1.0, 2.0)], r"tuple \(1.0, 2.0\)"),
        (["x"], [(DENSE, 1, 2)], "tuple"),
        (["x"], [{1: 2.0}], "dict {1: 2.0}"),
        (["x"], [Row("a", "a")(1, 2)], r"\['a', 'a'\]"),
        (["x"], [Row(a={1})], "'a'.*set"),
        (["x"], [Row(a=[0, 2**63])], f"'a'.*{2**63}"),
        (["x"], [Row(a=Row(b=1)), Row(a=Row(b="c"))], "'a.b'.*bigint.*string"),
        (["x"], [DENSE, SPARSE, [1.0]], "'x'.*vector and array<double>"),
        (["a", "b"], [(DENSE, 1)], r"\['a', 'b'\]"),
    ],
)
def test_unusable_elements_are_named(features, elements, message) -> None:
    (error,) = _infer_partition_types(_to_record(features, "y", element) for element in elements)
    with pytest.raises(DataError, match=message):
        raise error

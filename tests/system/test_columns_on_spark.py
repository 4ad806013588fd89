"""Names, types and ML attributes of columns mean the same with and without Spark."""

import datetime as dt
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyspark.ml.classification import OneVsRest
from pyspark.ml.feature import IndexToString, OneHotEncoder, VectorAssembler
from pyspark.ml.linalg import Vectors
from pyspark.sql import functions as F

import sparkdl
from sparkdl._base.versions import create_dataframe
from sparkdl.data import Number, Text, read_path
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.lake import Registry, ServedModel, monitor, retrain
from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor
from sparkdl.read.spark.columns import match_columns, quote_name
from tests.conftest import DRAW

pytestmark = pytest.mark.versions

QUICK = {"epochs": 2, "dashboard": False}
ONE = {"name": "tabular", "bags": 1}
START = dt.datetime(2024, 1, 1)
# For each family of types, the Arrow types that its files may have, and the value for an integer.
FAMILIES = {
    "count": ([pa.int8(), pa.uint8(), pa.int32(), pa.uint32(), pa.int64()], int),
    "size": ([pa.int16(), pa.float32(), pa.float64()], int),
    "price": ([pa.decimal128(5, 1), pa.decimal128(12, 3)], lambda n: Decimal(n) / 2),
    "name": ([pa.string(), pa.large_string(), pa.dictionary(pa.int8(), pa.string())], str),
    "flag": ([pa.bool_()], lambda n: n % 2 == 0),
    "day": ([pa.date32()], lambda n: START.date() + dt.timedelta(n)),
    "time": ([pa.timestamp(unit) for unit in ("ms", "us", "ns")], lambda n: START + dt.timedelta(seconds=n)),
    "list": ([pa.list_(pa.int32()), pa.list_(pa.int64())], lambda n: [n, n + 1]),
}


def write_random_folder(rng, folder):
    """Write files whose columns differ in presence, order, letter case and type. Return the values by name."""
    names = [str(name) for name in rng.choice(list(FAMILIES), 4, replace=False)]
    nested = set(names[:2]) - {"list"}
    expected = {"id": []} | {f"order.{name}" if name in nested else name: [] for name in names}
    is_partitioned = rng.random() < 0.5
    for i in range(3):
        spell = rng.choice([str.lower, str.upper, str.title])
        columns = {spell("id"): pa.array(range(4 * i, 4 * i + 4))}
        fields = {}
        expected["id"] += range(4 * i, 4 * i + 4)
        for name in map(str, rng.permutation(names)):
            types, make = FAMILIES[name]
            is_absent = i != 1 and rng.random() < 0.25
            values = [None if is_absent or n < 20 else make(int(n)) for n in rng.integers(0, 100, 4)]
            expected[f"order.{name}" if name in nested else name] += values
            if not is_absent:
                (fields if name in nested else columns)[spell(name)] = pa.array(values, types[rng.integers(len(types))])
        if fields:
            columns[spell("order")] = pa.StructArray.from_arrays(list(fields.values()), list(fields))
        path = folder / f"part={i}" / "a.parquet" if is_partitioned else folder / f"{i}.parquet"
        path.parent.mkdir(exist_ok=True)
        pq.write_table(pa.table(columns), path)
    return expected


@pytest.mark.parametrize("seed", range(8))
def test_a_folder_of_differing_files_has_the_same_rows_with_and_without_spark(seed, spark, tmp_path):
    expected = write_random_folder(np.random.default_rng([DRAW, seed]), tmp_path)
    names = list(expected)
    local = pa.Table.from_batches(read_path(tmp_path, names))
    frame = match_columns(read_files(spark, str(tmp_path), columns=names), names)
    assert local.to_pydict() == expected
    assert frame.select(*map(quote_name, names)).toArrow().sort_by("id").to_pydict() == expected


def make_rows():
    x, z = np.random.default_rng(0).normal(size=(2, 120))
    return pa.table({"Amount": x, "z": z, "label": (x > 0) * 1.0})


def assemble(spark, columns=("Amount", "z")):
    return VectorAssembler(inputCols=list(columns), outputCol="features").transform(
        create_dataframe(spark, make_rows())
    )


def make_classifier(**params):
    return NeuralNetworkClassifier(network=ONE, training=QUICK, **params)


@pytest.fixture(scope="module")
def on_vectors(spark):
    return make_classifier().fit(assemble(spark))


def collect_probabilities(scored):
    return np.array([row[0] for row in scored.select("probability").collect()])


def test_fields_and_other_cases_train_and_score_on_spark(spark):
    rows = create_dataframe(spark, make_rows()).selectExpr("struct(Amount) AS Order", "z AS Z", "label AS LABEL")
    model = sparkdl.fit(rows, ONE, sparkdl.DataSpec(["order.amount", "z"], "label"), training=QUICK, workers=1)
    flat = make_rows().rename_columns(["order.amount", "z", "label"])
    scored = model.transform(rows)
    assert scored.columns == ["Order", "Z", "LABEL", "prediction", "probability"]
    np.testing.assert_allclose(collect_probabilities(scored), model.predict(flat), atol=1e-5)
    assert model.evaluate(rows) == pytest.approx(model.evaluate(flat), abs=1e-5)
    by_udf = rows.select(model.predict_udf("probability")(F.struct("*")).alias("probability"))
    np.testing.assert_allclose(collect_probabilities(by_udf), model.predict(flat), atol=1e-5)
    spark.conf.set("spark.sql.caseSensitive", "true")
    try:
        with pytest.raises(DataError, match=r"'order\.amount' is not in the data"):
            model.transform(rows)
    finally:
        spark.conf.unset("spark.sql.caseSensitive")


def test_a_lake_with_fields_is_retrained_scored_and_monitored(spark, tmp_path):
    for day, spell in enumerate([str.lower, str.upper, str.title], 1):
        x = np.random.default_rng(day).normal(size=200)
        order = pa.StructArray.from_arrays([x], [spell("amount")])
        (folder := tmp_path / f"lake/day=2024-01-0{day}").mkdir(parents=True)
        pq.write_table(pa.table({spell("order"): order, spell("y"): 2 * x}), folder / "a.parquet")
    (config := tmp_path / "job.toml").write_text(
        'data = {features = ["order.Amount"], label = "Y", task = "regression"}\nmodel = {name = "mlp"}\n'
        'training = {epochs = 3, dashboard = false}\nlake = {path = "lake", partition = "day"}\n'
        'registry = {path = "registry", name = "m"}\nmonitor = {path = "scored"}\n'
    )
    retrain(config, "2024-01-02", spark=spark)
    served = ServedModel(Registry.at(str(tmp_path / "registry"), "m"))
    sparkdl.lake.score_partition(served, "2024-01-03", str(tmp_path / "scored"), spark=spark)
    (observation,) = monitor(config, "2024-01-03", spark=spark).observations
    assert observation.labeled == 200
    assert observation.missing == {"order.Amount": 0}


def test_a_served_model_names_the_columns_of_an_rdd(spark, tmp_path):
    pairs = spark.sparkContext.parallelize([([float(i), 1.0], i % 2) for i in range(20)], 1)
    model = sparkdl.fit(pairs, "mlp", sparkdl.DataSpec(["x"], "y"), training=QUICK, workers=1)
    registry = Registry.at(str(tmp_path), "m")
    registry.promote(registry.publish(lambda path: model.save(f"{path}/model"), {}).name, None, "first")
    assert ServedModel(registry).transform(pairs).columns[:3] == ["x", "y", "prediction"]


def test_intervals_and_times_of_day_are_numbers_on_both_paths(spark, tmp_path):
    spans = spark.range(60).selectExpr(
        "make_dt_interval(0, 0, id) AS wait", "make_ym_interval(0, id) AS age", "id * 1.0D AS y"
    )
    spans.coalesce(1).write.parquet(str(tmp_path / "spans"))
    spec = sparkdl.DataSpec(["wait", "age"], "y", task="regression")
    model = sparkdl.fit(spans, ONE, spec, training=QUICK, workers=1)
    expected = model.predict(pd.DataFrame({"wait": pd.to_timedelta(range(60), "min"), "age": range(60)})).ravel()
    np.testing.assert_allclose(model.predict(str(tmp_path / "spans")).ravel(), expected, atol=1e-4)
    for frame in (spans, spans.withColumn("wait", F.expr("make_interval(0, 0, 0, 0, 0, y)"))):
        np.testing.assert_allclose(
            [r[0] for r in model.transform(frame).select("prediction").collect()], expected, atol=1e-4
        )

    times = [dt.time(i % 24, i, 7) for i in range(60)]
    table = pa.table({"a": times, "b": pa.array(times, pa.time32("ms")), "c": pa.array(times, pa.time64("ns"))})
    table = table.append_column("d", pa.array(pd.to_timedelta(range(60), "h"))).append_column("y", [np.arange(60.0)])
    pq.write_table(table, path := str(tmp_path / "times.parquet"))
    model = sparkdl.fit(path, ONE, sparkdl.DataSpec(list("abcd"), "y", task="regression"), training=QUICK, workers=1)
    assert {type(kind) for kind in model.data.scoring_spec.columns.values()} == {Number}
    scored = model.transform(read_files(spark, path, info=model.data)).select("prediction").collect()
    np.testing.assert_allclose([row[0] for row in scored], model.predict(path).ravel(), atol=1e-4)


def test_spark_refuses_durations_in_another_unit(spark, tmp_path):
    rows = pd.DataFrame({"Wait": pd.to_timedelta(range(30), "h"), "y": np.arange(30.0)})
    spec = sparkdl.DataSpec(["wait"], "y", task="regression")
    model = sparkdl.fit(rows.astype({"Wait": "timedelta64[ms]"}), ONE, spec, training=QUICK, workers=1)
    for unit in ("ms", "us"):
        rows.astype({"Wait": f"timedelta64[{unit}]"}).to_parquet(tmp_path / f"{unit}.parquet")
    assert read_files(spark, str(tmp_path / "ms.parquet"), info=model.data).count() == 30
    with pytest.raises(DataError, match=r"'us' in .*us\.parquet and 'ms' in the training data"):
        read_files(spark, str(tmp_path / "us.parquet"), info=model.data)
    with pytest.raises(DataError, match=r"'us' in .*us\.parquet and 'ms' in .*ms\.parquet"):
        read_files(spark, str(tmp_path), spec=spec)


def test_a_few_times_of_day_are_the_same_categories_on_both_paths(spark, tmp_path):
    times = [dt.time(8 + i % 4, 30) for i in range(40)]
    pq.write_table(pa.table({"at": times, "y": np.arange(40) % 2}), path := str(tmp_path / "a.parquet"))
    model = sparkdl.fit(read_files(spark, path), ONE, sparkdl.DataSpec(["at"], "y"), training=QUICK, workers=1)
    assert model.measure_unseen_categories(path) == {"at": 0}


def test_collations_change_neither_text_nor_series(spark):
    texts = [f"the order number {i} was really very {('good', 'bad')[i % 2]}" for i in range(60)]
    rows = create_dataframe(spark, pa.table({"text": texts, "label": np.arange(60) % 2}))
    model = make_classifier(featuresCol=["text"]).fit(rows.withColumn("text", F.collate("text", "UTF8_LCASE")))
    assert isinstance(model.trained.data.spec.columns["text"], Text)

    series = pa.table({"k": ["a", "A", " a", "A "] * 20, "t": np.arange(80) // 2, "y": np.arange(80.0)})
    spec = sparkdl.TimeSeries("k", "t", "y", horizon=2)
    forecaster = sparkdl.fit(series, "forecaster", spec, training=QUICK, workers=1)
    forecasts = forecaster.forecast(create_dataframe(spark, series).withColumn("k", F.collate("k", "UTF8_LCASE")))
    assert sorted(row[:2] for row in forecasts.collect()) == [("A", 40), ("A", 41), ("a", 40), ("a", 41)]


def test_ml_attributes_in_a_footer_are_recorded_and_checked_without_spark(on_vectors, spark, tmp_path):
    for name, columns in {"same": ["Amount", "z"], "swapped": ["z", "Amount"]}.items():
        assemble(spark, columns).select("features", "label").write.parquet(str(tmp_path / name))
    local = sparkdl.fit(str(tmp_path / "same"), ONE, sparkdl.DataSpec("features", "label"), training=QUICK, workers=1)
    assert local.data.vectors == on_vectors.trained.data.vectors
    assert local.data.spec.features == ("Amount", "z")
    assert local.predict(str(tmp_path / "same")).shape == (120, 2)
    for use in (local.predict, local.evaluate, lambda path: local.transform(spark.read.parquet(path))):
        with pytest.raises(DataError, match="Entry 0 of the vector column 'features' is 'z'"):
            use(str(tmp_path / "swapped"))
    with pytest.raises(DataError, match=r"swapped/part.* differs from .*same/part"):
        local.predict(str(tmp_path))


def test_vectors_in_pandas_train_and_score(on_vectors, spark):
    model = on_vectors.trained
    expected = collect_probabilities(model.transform(assemble(spark)))
    rows = pd.DataFrame(assemble(spark).select("features", "label").collect(), columns=["features", "label"])
    rows.loc[0, "features"] = None
    rows.at[1, "features"] = Vectors.sparse(2, dict(enumerate(rows.features[1])))
    np.testing.assert_allclose(model.predict(rows)[1:], expected[1:], atol=1e-5)
    np.testing.assert_allclose(model.predict({"features": rows.features[2]}), expected[2:3], atol=1e-5)
    local = sparkdl.fit(rows, ONE, sparkdl.DataSpec("features", "label"), training=QUICK, workers=1)
    assert local.data.spec.features == ("features[0]", "features[1]")


def test_outputs_carry_ml_attributes(on_vectors, spark):
    scored = on_vectors.transform(assemble(spark))
    attributes = {name: scored.schema[name].metadata["ml_attr"] for name in scored.columns[4:]}
    size = {"num_attrs": 2}
    assert attributes == {"prediction": {"type": "nominal", "num_vals": 2}, "probability": size, "rawPrediction": size}

    named = assemble(spark).withColumn("label", F.when(F.col("label") > 0, "yes").otherwise("no"))
    scored = IndexToString(inputCol="prediction", outputCol="name").transform(
        make_classifier().fit(named).transform(named)
    )
    assert scored.where("name != predictedLabel").isEmpty()
    regressor = NeuralNetworkRegressor(labelCol=["Amount", "label", "z"], network="mlp", training=QUICK)
    rows = assemble(spark)
    assert regressor.fit(rows).transform(rows).schema["prediction"].metadata == {"ml_attr": {"num_attrs": 3}}


@pytest.mark.filterwarnings("ignore:unclosed running multiprocessing pool:ResourceWarning")  # Spark's own
def test_one_vs_rest_takes_labels_with_gaps(spark):
    rows = assemble(spark).withColumn("label", F.col("label") + 1)
    classifier = NeuralNetworkClassifier(network=ONE, training=QUICK | {"epochs": 20})
    scored = OneVsRest(classifier=classifier).fit(rows).transform(rows)
    assert scored.where("prediction = label").count() > 100


def test_the_error_for_a_one_hot_label_names_the_index(spark):
    rows = OneHotEncoder(inputCol="label", outputCol="hot").fit(assemble(spark)).transform(assemble(spark))
    with pytest.raises(DataError, match=r"'hot' has type vector.*pass the class index"):
        make_classifier(labelCol="hot").fit(rows)


def test_file_metadata_is_right_after_transform(on_vectors, spark, tmp_path):
    assemble(spark).withColumn("source", (F.rand(0) * 4).cast("int")).write.partitionBy("source").parquet(
        str(tmp_path / "a")
    )
    scored = on_vectors.transform(spark.read.parquet(str(tmp_path / "a")))
    rows = scored.select("source", "prediction", "_metadata.file_path").collect()
    assert len(rows) == 120
    assert all(f"/source={row.source}/" in row.file_path for row in rows)

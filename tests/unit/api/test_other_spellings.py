"""Scoring reads another letter case as training would, and refuses an input or a file with many unreadable values."""

from __future__ import annotations

import re
from functools import partial

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.columns.vocabulary import Vocabulary
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.read.io.quantities import find_unit, remove_unit
from sparkdl.read.io.scored_inputs import select_similar
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.commands import run_command

pytestmark = pytest.mark.usefixtures("one_core")

N = np.arange(240)
ROWS = pd.DataFrame(
    {
        "weight": [f"{n}.5 kg" for n in N],
        "city": np.resize(["London", "Isle of Man", "Köln"], len(N)),
        "age": N % 17 + 0.5,
        "y": N / 100 + N % 3,
    }
)
SHOUTED = ROWS.assign(weight=ROWS.weight.str.upper(), city=ROWS.city.str.swapcase()).rename(columns=str.upper)
POUNDS = ROWS.assign(weight=ROWS.weight.str.replace("kg", "lb"))
MIXED = ROWS.where(pd.Series(N % 5 > 1), POUNDS)  # 40 % in pounds
RENAMED = ROWS.rename(columns={"weight": "weight_lb"})
WRITERS = {
    "parquet": lambda rows, path: rows.to_parquet(path, index=False),
    "csv": lambda rows, path: rows.to_csv(path, index=False),
    "jsonl": lambda rows, path: rows.to_json(path, orient="records", lines=True),
}


@pytest.fixture(scope="module")
def model():
    return sparkdl.fit(ROWS, {"name": "tabular", "bags": 1, "hidden": 16}, label="y", epochs=2, workers=1)


def write(folder, extension, files):
    for name, rows in files.items():
        (path := folder / f"{name}.{extension}").parent.mkdir(parents=True, exist_ok=True)
        WRITERS[extension](rows, path)
    return str(folder)


@pytest.mark.parametrize(
    ("unit", "same", "other"),
    [
        ("kg", ["5 Kg", "5KG", "5 KGS"], ["5 g"]),
        ("mW", ["5 mW"], ["5 MW", "5 mw"]),
        ("MW", ["5 mw"], ["5 mW"]),
        ("m", ["5m"], ["5M"]),
        ("mg", ["5 MG"], ["5 Mg"]),
        ("GB", ["5 gb"], ["5 Gb"]),
        ("Mbp", ["5 Mbps", "5 mbps"], ["5 MBps"]),
        ("USD", ["usd 5", "5 Usd"], ["eur 5"]),
        ("day", ["5 DAYS"], ["5 weeks"]),
    ],
)
def test_a_unit_ignores_letter_case_unless_that_changes_its_meaning(unit, same, other):
    assert remove_unit(pa.array(same + other), unit).to_pylist() == ["5"] * len(same) + other


def test_the_spellings_of_a_unit_count_together():
    assert find_unit(pa.array(["1 kg", "2 kg", "3 Kg", "4 KG", "5 g"])) == "kg"


def test_only_an_unambiguous_category_matches_in_another_case():
    vocabulary = Vocabulary(pa.array(["London", "ab", "AB", "5 mW", "M", "Straße"]))
    given = pa.array(["LONDON", "ab", "AB", "Ab", "5 MW", "m", "STRAẞE", "Rome"])
    assert vocabulary.encode(vocabulary.hash_known_spellings(given)).tolist() == [2, 3, 4, 1, 1, 6, 7, 1]


def test_every_local_input_ignores_letter_case(model, tmp_path):
    expected = model.predict(ROWS)
    for rows in (SHOUTED, SHOUTED.to_dict("records"), write(tmp_path, "csv", {"a": SHOUTED})):
        np.testing.assert_allclose(model.predict(rows), expected, atol=1e-5)
    np.testing.assert_allclose(model.predict(SHOUTED.iloc[7].to_dict()), expected[7:8], atol=1e-5)
    assert model.evaluate(SHOUTED) == pytest.approx(model.evaluate(ROWS), 1e-4)
    assert model.measure_unseen_categories(SHOUTED)["city"] == 0


@pytest.mark.parametrize("convert", [pd.DataFrame, lambda rows: rows.to_dict("records")], ids=["frame", "dicts"])
def test_a_few_odd_values_are_missing_and_more_are_refused(model, convert):
    np.testing.assert_allclose(model.predict(convert(POUNDS[:10])), model.predict(ROWS[:10].assign(weight=None)), 1e-5)
    for _ in range(2):  # the second request finds the values in the cache
        with pytest.raises(DataError, match=r"'weight'.* 11 of 11 rows, such as '0.5 lb'.*'kg'"):
            model.predict(convert(POUNDS[:11]))


@pytest.mark.parametrize(
    "odd",
    [POUNDS.weight, np.resize(["5 lb", "6 lb", "7 lb", "8 lb"], len(N)), "error"],
    ids=["varied", "few amounts", "one word"],
)
def test_a_tenth_of_the_values_may_be_unreadable_and_a_large_share_may_not(model, odd):
    found = model.predict(ROWS.assign(weight=ROWS.weight.where(N >= 24, odd)))
    np.testing.assert_allclose(found, model.predict(ROWS.assign(weight=ROWS.weight.where(N >= 24))), atol=1e-5)
    with pytest.raises(DataError, match=r"'weight'.* 60 of 240 rows"):
        model.predict(ROWS.assign(weight=ROWS.weight.where(N >= 60, odd)))


def test_every_local_way_to_score_refuses_a_large_share(model, tmp_path):
    model.save(tmp_path / "model")
    path = write(tmp_path / "rows", "csv", {"a": MIXED})
    refusal = r"'weight'.* 96 of 240 rows, such as '0.5 lb'"
    compare = partial(sparkdl.compare, [model, model])
    for score in (model.predict, model.evaluate, model.importance, compare, MlflowModel(model).predict):
        for rows in (MIXED, path):
            with pytest.raises(DataError, match=refusal):
                score(rows)
    for command, *output in (["predict", tmp_path / "out.csv"], ["evaluate"]):
        code, errors = run_command(command, tmp_path / "model", path, *output)
        assert code
        assert re.search(refusal, errors)


@pytest.mark.parametrize("skips", [False, True])
def test_the_server_refuses_a_large_share(model, skips):
    pytest.importorskip("starlette")
    from sparkdl.serve.models import LoadedModel
    from sparkdl.serve.protocol import Query

    served = LoadedModel("1", model.with_invalid_rows_allowed() if skips else model)
    with pytest.raises(DataError, match="96 of 240 rows"):
        served.predict(Query(MIXED.to_dict("records"), {}))
    if skips:  # the invalid row makes the server score the rows without an age on their own
        rows = [*POUNDS[:12].assign(age=None).to_dict("records"), *ROWS.to_dict("records")]
        found = served.predict(Query([*rows, rows[-1] | {"age": [1]}], {}))
        np.testing.assert_allclose(found.ravel(), [*model.predict(rows).ravel(), np.nan], atol=1e-5)


def test_the_server_reads_lists_that_mix_types():
    pytest.importorskip("starlette")
    from sparkdl.serve.models import LoadedModel
    from sparkdl.serve.protocol import Query

    rows = ROWS[["y"]].assign(tags=[[str(n % 3), "a"] for n in N])
    model = sparkdl.fit(rows, {"name": "tabular", "bags": 1, "hidden": 4}, label="y", epochs=1, workers=1)
    found = LoadedModel("1", model).predict(Query([{"tags": ["0", "a"]}, {"tags": [1, "a"]}], {}))
    np.testing.assert_allclose(found, model.predict(rows[:2]), atol=1e-5)


def test_markers_of_the_training_rows_are_missing_in_any_share(tmp_path):
    days = pd.Series(pd.date_range("2024-01-01", periods=len(N)).strftime("%Y-%m-%d")).where(N >= 22, "never")
    rows = ROWS.assign(weight=ROWS.weight.where(N % 3 > 0, "on request"), day=days)
    model = sparkdl.fit(rows, {"name": "tabular", "bags": 1, "hidden": 4}, label="y", epochs=1, workers=1)
    expected = model.predict(rows)
    np.testing.assert_allclose(model.predict(rows[::3]), expected[::3], atol=1e-5)
    folder = write(tmp_path, "parquet", {"a": rows[:40], "b": rows[40:]})  # the first has all words among the dates
    np.testing.assert_allclose(model.predict(folder), expected, atol=1e-5)


def test_scoring_converts_only_the_units_that_training_converts():
    spans = [f"{n}.5 min" if n % 5 else f"{n} h" for n in N]
    rows = ROWS.assign(weight=MIXED.weight, span=spans)
    model = sparkdl.fit(rows, {"name": "tabular", "bags": 1, "hidden": 4}, label="y", epochs=1, workers=1)
    kinds = model.data.scoring_spec.columns
    assert kinds["weight"].amounts  # a number and its unit are two inputs
    assert kinds["span"].unit == "min"
    np.testing.assert_allclose(model.predict(rows.assign(span="2 h")), model.predict(rows.assign(span="120 min")))


def test_the_batches_of_a_table_do_not_matter(model):
    table = pa.concat_tables(map(pa.table, (POUNDS[:50], ROWS, ROWS)))
    expected = model.predict(pd.concat([ROWS[:50].assign(weight=None), ROWS, ROWS]))
    np.testing.assert_allclose(model.predict(table), expected, atol=1e-5)


@pytest.mark.parametrize("extension", WRITERS)
@pytest.mark.parametrize("rows", [POUNDS[:30], RENAMED], ids=["unreadable", "renamed"])
def test_a_file_that_cannot_be_read_is_named(model, extension, rows, tmp_path):
    folder = write(tmp_path, extension, {"a": ROWS, "b": rows, "c": SHOUTED})
    for score in (model.predict, model.evaluate):
        with pytest.raises(DataError, match=rf"b\.{extension}") as error:
            score(folder)
        assert "'weight'" in str(error.value)


@pytest.mark.parametrize(
    ("lacking", "complete", "is_accepted"),
    [("month=9/a", "month=10/a", True), ("2024-01", "2024-02", True), ("2024-02", "2024-01", False), ("a", "b", False)],
)
def test_only_older_files_may_lack_a_feature(model, lacking, complete, is_accepted, tmp_path):
    folder = write(tmp_path, "parquet", {lacking: ROWS.drop(columns="age"), complete: ROWS})
    if is_accepted:
        assert np.isfinite(model.predict(folder)).all()
    else:
        with pytest.raises(DataError, match=rf"{lacking}\.parquet has no column 'age'"):
            model.predict(folder)


def test_json_may_omit_nulls(model, tmp_path):
    folder = write(tmp_path, "jsonl", {"a": ROWS, "b": ROWS.drop(columns="age")})
    np.testing.assert_allclose(model.predict(folder)[len(N) :], model.predict(ROWS.assign(age=np.nan)), atol=1e-5)


def test_sparse_json_files_may_have_different_keys(model, tmp_path):
    files = {"a": ROWS[["weight", "city"]], "b": ROWS[["age", "y"]].assign(note="new"), "c": ROWS[["city", "age"]]}
    expected = model.predict(pd.concat(files.values()))
    np.testing.assert_allclose(model.predict(write(tmp_path, "jsonl", files)), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("feature", "similar", "others"),
    [
        ("weight_kg", ["weightKg", "net weight (kg)", "Weight", "weight_lb"], ["height_kg", "weighted"]),
        ("age", ["age_years"], ["page", "message", ""]),
        ("sensor_3", ["Sensor 3"], ["sensor_31"]),
        ("is_new", ["isNew"], ["is_old"]),
    ],
)
def test_a_renamed_key_is_recognized_by_its_words(feature, similar, others):
    assert select_similar(similar + others, feature) == similar


def test_the_command_writes_nothing_for_an_unreadable_file(model, tmp_path):
    model.save(tmp_path / "model")
    folder = write(tmp_path / "rows", "csv", {"a": ROWS, "b": POUNDS[:30]})
    code, errors = run_command("predict", tmp_path / "model", folder, tmp_path / "out.csv")
    assert code
    assert "b.csv" in errors
    assert not (tmp_path / "out.csv").exists()


@pytest.mark.long
def test_spark_scores_alike_in_any_partitions(model, spark):
    parts = [each.values.tolist() for each in (POUNDS[:50], pd.concat([SHOUTED.rename(columns=str.lower), ROWS]))]
    df = spark.createDataFrame(spark.sparkContext.parallelize(parts, 2).flatMap(list), list(ROWS.columns))
    expected = model.predict(pd.concat([ROWS[:50].assign(weight=None), ROWS, ROWS])).ravel()
    np.testing.assert_allclose(model.transform(df).toPandas()["prediction"], expected, atol=1e-5)
    with pytest.raises(DataError, match="12 of 12 rows"):
        model.transform(spark.createDataFrame(POUNDS[:12]).repartition(4))
    mixed = spark.createDataFrame(MIXED).coalesce(1)
    for score in (model.transform, model.evaluate):
        with pytest.raises(DataError, match="96 of 240 rows"):
            score(mixed)
    with pytest.raises(Exception, match=r"'weight'.* is unreadable in 96 of 240"):
        mixed.select(model.predict_udf()("weight", "city", "age")).collect()


def test_spark_judges_a_large_sorted_input_by_all_rows(model, spark, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.executor_warnings.CHECKED_ROWS", 200)

    def make_rows(is_odd):
        weight = f"if({is_odd}, 'error', concat(id, ' kg')) AS weight"
        return spark.range(0, 2000, 1, 1).selectExpr(weight, "'London' AS city", "1D AS age", "1D AS y")

    model.transform(make_rows("id < 100"))
    for score, is_odd in ((model.transform, "id < 800"), (model.evaluate, "id > 1200")):
        with pytest.raises(DataError, match="'weight' of a sample"):
            score(make_rows(is_odd))


@pytest.mark.long
@pytest.mark.parametrize("extension", ["parquet", "csv"])
@pytest.mark.parametrize("rows", [POUNDS[:30], RENAMED], ids=["unreadable", "renamed"])
def test_spark_names_a_file_that_cannot_be_read(model, spark, extension, rows, tmp_path):
    folder = write(tmp_path, extension, {"a": ROWS, "b": rows})
    with pytest.raises(DataError, match=rf"b\.{extension}"):
        model.transform(read_files(spark, folder, info=model.data))


@pytest.mark.parametrize(("extension", "file_format"), [("parquet", "parquet"), ("jsonl", "json")])
def test_spark_names_a_renamed_file_that_its_own_reader_hides(model, spark, extension, file_format, tmp_path):
    folder = write(tmp_path, extension, {"part=a/a": ROWS, "part=b/b": RENAMED})
    df = spark.read.option("mergeSchema", True).format(file_format).load(folder)
    for score, rows in ((model.transform, df.repartition(2)), (model.evaluate, df)):
        with pytest.raises(DataError, match=rf"b\.{extension} has no column 'weight'.*'weight_lb'"):
            score(rows)
    model.transform(df.where("part = 'a'"))
    model.transform(df.selectExpr("coalesce(weight, '1 kg') AS weight", "weight_lb", "city", "age"))


def test_spark_takes_files_that_only_seem_to_lack_a_feature(spark, tmp_path):
    model = sparkdl.fit(ROWS[["age", "y"]].assign(n=N), "mlp", label="y", epochs=1, workers=1)
    write(tmp_path / "rows", "parquet", {"a": ROWS[["age"]].assign(n=N), "b": ROWS[["age"]].assign(n=N)})
    write(tmp_path / "names", "parquet", {"a": ROWS[["city"]].assign(n=N)})
    rows, names = (spark.read.parquet(str(tmp_path / name)) for name in ("rows", "names"))
    spark.sparkContext.setJobGroup(str(tmp_path), "transform")
    model.transform(rows)
    assert not spark.sparkContext.statusTracker().getJobIdsForGroup(str(tmp_path))
    spark.sparkContext.setLocalProperty("spark.jobGroup.id", None)
    model.transform(rows.join(names, "n"))

"""Scoring reads another letter case as training would, and refuses an input or a file that it mostly cannot read."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data.io.quantities import find_unit, remove_unit
from sparkdl.data.spark.files import read_files
from sparkdl.data.tabular.vocabulary import Vocabulary
from sparkdl.errors import DataError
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


def test_the_batches_of_a_table_do_not_matter(model):
    table = pa.concat_tables(map(pa.table, (POUNDS, ROWS, ROWS)))
    expected = model.predict(pd.concat([ROWS.assign(weight=None), ROWS, ROWS]))
    np.testing.assert_allclose(model.predict(table), expected, atol=1e-5)


@pytest.mark.parametrize("extension", WRITERS)
@pytest.mark.parametrize(
    "rows", [POUNDS[:30], ROWS.rename(columns={"weight": "weight_lb"})], ids=["unreadable", "renamed"]
)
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


def test_the_command_writes_nothing_for_an_unreadable_file(model, tmp_path):
    model.save(tmp_path / "model")
    folder = write(tmp_path / "rows", "csv", {"a": ROWS, "b": POUNDS[:30]})
    code, errors = run_command("predict", tmp_path / "model", folder, tmp_path / "out.csv")
    assert code
    assert "b.csv" in errors
    assert not (tmp_path / "out.csv").exists()


@pytest.mark.long
def test_spark_scores_alike_in_any_partitions(model, spark):
    rows = pd.concat([POUNDS, SHOUTED.rename(columns=str.lower), ROWS])
    df = spark.createDataFrame(spark.sparkContext.parallelize(rows.values.tolist(), 3), list(rows.columns))
    expected = model.predict(pd.concat([ROWS.assign(weight=None), ROWS, ROWS])).ravel()
    np.testing.assert_allclose(model.transform(df).toPandas()["prediction"], expected, atol=1e-5)
    with pytest.raises(DataError, match="12 of 12 rows"):
        model.transform(spark.createDataFrame(POUNDS[:12]).repartition(4))
    with pytest.raises(Exception, match=r"'weight'.* is unreadable"):
        spark.createDataFrame(POUNDS).coalesce(1).select(model.predict_udf()("weight", "city", "age")).collect()


@pytest.mark.long
@pytest.mark.parametrize("extension", ["parquet", "csv"])
@pytest.mark.parametrize(
    "rows", [POUNDS[:30], ROWS.rename(columns={"weight": "weight_lb"})], ids=["unreadable", "renamed"]
)
def test_spark_names_a_file_that_cannot_be_read(model, spark, extension, rows, tmp_path):
    folder = write(tmp_path, extension, {"a": ROWS, "b": rows})
    with pytest.raises(DataError, match=rf"b\.{extension}"):
        model.transform(read_files(spark, folder, info=model.data))

"""Local data has columns that a fit does not use, and that could not be read."""

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.errors import DataError
from sparkdl.read.source.opening import open_source
from sparkdl.tuning import distill

ROWS = {"x": [-2.0, -1.0, 1.0, 2.0] * 5, "y": ["low", "low", "high", "high"] * 5}
CHOICES = [{"features": ["x"]}, {"exclude": "extra"}, {"exclude": "EXTRA"}]


def write_conflicting_types(folder):
    pq.write_table(pa.table(ROWS | {"extra": [[1]] * 20}), folder / "a.parquet")
    pq.write_table(pa.table(ROWS | {"extra": ["one"] * 20}), folder / "b.parquet")


def write_damaged_column(folder):
    path = folder / "a.parquet"
    pq.write_table(pa.table(ROWS | {"extra": ["intact"] * 20}), path, compression="none", write_page_checksum=True)
    path.write_bytes(path.read_bytes().replace(b"intact", b"broken"))


def write_ambiguous_dates(folder):
    pd.DataFrame(ROWS | {"extra": ["01/02/2020", "03/04/2020"] * 10}).to_csv(folder / "a.csv", index=False)


@pytest.mark.parametrize("write", [write_conflicting_types, write_damaged_column, write_ambiguous_dates])
def test_unused_columns_of_files_are_not_read(tmp_path, tmp_path_factory, write):
    write(tmp_path)
    with pytest.raises(DataError, match=r"extra|damaged"):
        sparkdl.fit(tmp_path, "mlp", label="y")
    models = [sparkdl.fit(tmp_path, "mlp", label="y", epochs=1, **choice) for choice in CHOICES]
    assert [model.data.spec.features for model in models] == [("x",)] * 3
    assert sparkdl.compare(models, tmp_path).rows == models[0].data.train_rows + models[0].data.valid_rows
    config = tmp_path_factory.mktemp("config") / "sparkdl.toml"
    assert main(["init", "--data", str(tmp_path), "--label", "y", "--features", "x", "--output", str(config)]) == 0


@pytest.mark.parametrize("choice", CHOICES)
def test_unused_pandas_columns_are_not_converted(choice):
    rows = pd.DataFrame(ROWS | {"extra": [object()] * 20})
    assert sparkdl.fit(rows, "mlp", label="y", epochs=1, **choice).data.spec.features == ("x",)


def test_a_label_in_the_folder_names_is_read_without_any_column_of_the_files(tmp_path):
    pq.write_to_dataset(pa.table(ROWS), tmp_path, partition_cols=["y"])
    source = open_source(tmp_path).select(sparkdl.DataSpec(["x"], "y"))
    assert source.count_rows(["y"]) == 20
    assert list(source.iterate_distinct(["y"], 10)) == [["high"], ["low"]]


def test_the_error_for_a_missing_column_suggests_an_unused_one():
    rows = pd.DataFrame(ROWS).rename(columns={"x": "width"})
    model = sparkdl.fit(rows, "mlp", label="y", epochs=1)
    misspelled = pa.table(rows.rename(columns={"width": "widht"}))
    with pytest.raises(DataError, match="Did you mean 'widht'"):
        sparkdl.compare([model, model], misspelled)
    with pytest.raises(DataError, match="Did you mean 'widht'"):
        distill(model, misspelled.drop_columns("y"), "mlp")

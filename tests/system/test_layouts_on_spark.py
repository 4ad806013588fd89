"""Spark gives the same rows of a folder as the local reader, also on a file system that only Hadoop knows."""

from pathlib import Path

import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.read.io.files import open_file_dataset
from sparkdl.read.layouts.folders import describe_folder
from tests.support.layouts import LAYOUTS, write_files, write_photos_and_masks, write_table


@pytest.fixture
def mounted(spark, tmp_path):
    """The URL of `tmp_path` in Hadoop's ViewFs."""
    host = tmp_path.name.replace("_", "-")
    key = f"fs.viewfs.mounttable.{host}.link./mount"
    spark.conf.set(key, tmp_path.as_uri())
    yield f"viewfs://{host}/mount"
    spark.conf.unset(key)


@pytest.mark.parametrize("name", ["vehicles", "imdb", "markdown", "camvid"])
def test_layouts_at_a_url(spark, tmp_path, mounted, name):
    folder = tmp_path / "a b%20c"
    local = describe_folder(write_files(folder, LAYOUTS[name][0]))
    for file in folder.rglob("*g"):
        if file.is_file():
            file.write_text(str(file))
    remote = describe_folder(f"{mounted}/{folder.name}", spark)
    assert remote.train == local.train.replace(str(tmp_path), mounted)
    assert describe_folder(str(folder), spark) == local
    columns = [*local.features, local.label]
    rows = pa.Table.from_batches(open_file_dataset(local.train, expected_columns=columns[1:]).batches()).to_pylist()
    for path in (local.train, remote.train):
        found = read_files(spark, path, expected_columns=columns[1:]).select(columns).collect()
        texts = [tuple(each if isinstance(each, str) else each.decode() for each in row) for row in found]
        assert sorted(texts) == sorted(tuple(row.values()) for row in rows)


@pytest.mark.parametrize("columns", [["label"], []], ids=["labeled", "scored"])
def test_masks_among_classes_are_left_out(spark, tmp_path, mounted, columns):
    write_photos_and_masks(tmp_path / "a b", "{cat,dog}/(#).png", "{cat,dog}/(#)_mask.png ground_truth/x#.png")
    for file in list(tmp_path.rglob("(*")):
        file.rename(file.with_name(f"photo {file.name}"))
    expected = sorted((file.read_bytes(), file.parent.name) for file in tmp_path.rglob("*).png"))
    spec = DataSpec("image", *columns, image="encoded")
    for path in (f"{tmp_path}/a b", f"{mounted}/a b", f"{tmp_path}/a b/*"):
        rows = read_files(spark, path, spec=spec).collect()
        images = [Path(row.image).read_bytes() if isinstance(row.image, str) else row.image for row in rows]
        assert sorted(zip(images, (row.label for row in rows), strict=True)) == expected


def test_tables_and_videos_at_a_url(spark, tmp_path, mounted):
    write_files(tmp_path, "films/{a,b}/#.mp4")
    with pytest.raises(DataError, match="videos"):
        read_files(spark, f"{mounted}/films")
    (tmp_path / "table/day=1").mkdir(parents=True)
    write_table(tmp_path / "table/day=1/a.csv", x=[1])
    for path in (f"{mounted}/table", f"{mounted}/table/day=1/a.csv", f"{mounted}/missing", "shop.sales"):
        assert describe_folder(path, spark) is None
    write_files(tmp_path, "report/plots/#.png")
    write_table(tmp_path / "report/a.csv", x=[1])
    assert read_files(spark, f"{mounted}/report").columns == ["x"]
    write_files(tmp_path, "run/plots/{loss,roc}/#.png")
    write_table(tmp_path / "run/data.csv", x=[1], y=[0])
    assert read_files(spark, f"{mounted}/run", spec=DataSpec("x", "y")).columns == ["x", "y"]


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_integer_ids_become_paths(spark, tmp_path, suffix):
    write_files(tmp_path, "{train,test}/#.png")
    table = write_table(tmp_path / f"test.{suffix}", id=[2, 0, 1, 7], y=[0, 1, 0, 1])
    rows = read_files(spark, table, spec=DataSpec("id", "y", image="encoded"))
    assert rows.columns == ["id", "y"]
    assert [row.id for row in rows.collect()] == [*(str(Path(tmp_path, f"test/{k}.png")) for k in (2, 0, 1)), "7"]

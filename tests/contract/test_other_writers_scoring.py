"""`predict` with another writer between each two of its phases: it loses no row, or ends with a conflict.

tests/connectors/test_other_writers_in_tables.py has the tables that need Spark's connectors.
"""

import os
import shutil

import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.api.inference.scoring import Scorer
from sparkdl.cli.commands import predict
from sparkdl.errors import ConflictError
from sparkdl.storage.filesystems import open_filesystem
from sparkdl.storage.outputs import replace_rows
from sparkdl.storage.pinning import pin_replaced_files
from tests.support.commands import read_files, require_success, run_command
from tests.support.other_writers import is_conflict, other_writer
from tests.support.s3 import run_s3_server
from tests.support.scoring_ledger import read_ledger, record_batches

RENAME = "before sparkdl.storage.files:LocalFiles.rename"
SAVE = "pyspark.sql.readwriter:DataFrameWriter.save"
SCORING = "before sparkdl.api.inference.scoring:Scorer._compute_outputs"
DELTA = "sparkdl.lake.output.delta:DeltaWriter"
LOCAL_MOMENTS = {
    "pinned": ("after sparkdl.cli._output:pin_input", 1),
    "listed": ("before sparkdl.cli.commands.predict:write_local_predictions", 1),
    "scoring": (SCORING, 1),
    "written": ("after sparkdl.cli._local_predictions:_write_part_file", 1),
    "checked": (RENAME, 1),
    "between-renames": ("before os:rename", 2),
}


def make_rows(start, count=20):
    return pd.DataFrame({"id": range(start, start + count), "x": [row / 7 for row in range(start, start + count)]})


def put(path, rows):
    """Write a Parquet file in one step."""
    path.parent.mkdir(parents=True, exist_ok=True)
    rows.to_parquet(path.with_name("_draft"), index=False)
    path.with_name("_draft").replace(path)


def read_ids(folder):
    return sorted(each for path in folder.rglob("*.parquet") for each in pd.read_parquet(path).id)


def read_delta_ids(table):
    return sorted(pa.table(pytest.importorskip("deltalake").DeltaTable(table).scan(["id"]))["id"].to_pylist())


def list_hidden(folder):
    return sorted(path.name for path in folder.rglob(".*") if path.suffix != ".crc")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    path = tmp_path_factory.mktemp("saved") / "model"
    rows = make_rows(0).assign(y=["a", "b"] * 10)
    sparkdl.fit(rows, [sparkdl.nn.Dense(2)], sparkdl.DataSpec(["x"], "y"), epochs=1, workers=1).save(path)
    return path


@pytest.fixture
def data(tmp_path):
    """A folder with the ids 0 to 39 in two files."""
    for part in (0, 1):
        put(tmp_path / f"data/part-{part}.parquet", make_rows(20 * part))
    return tmp_path / "data"


@pytest.fixture
def without_spark(monkeypatch):
    monkeypatch.setattr(predict, "is_spark_requested", lambda _: False)


@pytest.fixture
def expensive(monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.row_cost.EXPENSIVE_OPERATIONS", 0)


def append(folder):
    put(folder / "late.parquet", make_rows(40))
    return range(60)


def replace(folder):
    put(folder / "part-1.parquet", make_rows(20, 30))
    return range(50)


def delete(folder):
    (folder / "part-1.parquet").unlink()
    return range(20)


def compact(folder):
    put(folder / "all.parquet", make_rows(0, 40))
    for part in (0, 1):
        (folder / f"part-{part}.parquet").unlink()
    return range(40)


@pytest.mark.parametrize(
    ("moment", "action"),
    [
        (moment, action)
        for moment in LOCAL_MOMENTS
        for action in (append, replace, delete, compact)
        if moment != "between-renames" or action in (append, replace)  # there is nothing to delete
    ],
)
def test_scoring_in_place_keeps_the_other_writers_changes(model, data, without_spark, moment, action):
    command = ("predict", model, data, data, "--overwrite")
    expected = []
    with other_writer(lambda: expected.extend(action(data)), LOCAL_MOMENTS[moment][0], call=LOCAL_MOMENTS[moment][1]):
        assert is_conflict(run_command(*command))
    assert read_ids(data) == expected
    require_success(*command)
    assert read_ids(data) == expected
    assert pd.read_parquet(data).prediction.notna().all()
    assert not list_hidden(data.parent)


@pytest.mark.parametrize("action", [append, replace, delete, compact])
@pytest.mark.parametrize("moment", ["pinned", "listed", "scoring", "written"])
@pytest.mark.parametrize("out", ["out", "out.parquet"])
def test_output_has_one_state_of_the_input_or_is_not_written(model, data, without_spark, out, moment, action):
    with other_writer(lambda: action(data), LOCAL_MOMENTS[moment][0]):
        result = run_command("predict", model, data, data.parent / out)
    assert is_conflict(result) == (action is not append)
    if action is append:
        assert sorted(pd.read_parquet(data.parent / out).id) == list(range(60 if moment == "pinned" else 40))
    else:
        assert os.listdir(data.parent) == ["data"]


@pytest.mark.parametrize("overwrite", [(), ("--overwrite",)])
@pytest.mark.parametrize("moment", ["pinned", "scoring", "written", "checked"])
@pytest.mark.parametrize("name", ["out.csv", "out/part-0.csv"])
def test_output_that_appears_meanwhile_is_kept(model, data, without_spark, name, moment, overwrite):
    theirs = data.parent / name

    def write():
        theirs.parent.mkdir(exist_ok=True)
        theirs.write_text("prediction\ntheirs\n")

    with other_writer(write, LOCAL_MOMENTS[moment][0]):
        assert is_conflict(run_command("predict", model, data, data.parent / name.split("/")[0], *overwrite))
    assert theirs.read_text() == "prediction\ntheirs\n"
    assert not list_hidden(data.parent)


def test_unread_files_count_only_where_they_would_be_deleted(model, data, without_spark):
    (data / "README.md").touch()
    with other_writer((data / "README.md").unlink, SCORING):
        require_success("predict", model, data, data.parent / "out")
    with other_writer(lambda: put(data / "_temporary/0/part-9.parquet", make_rows(40)), SCORING):
        assert is_conflict(run_command("predict", model, data, data, "--overwrite"))
    assert read_ids(data) == list(range(60))


@pytest.mark.parametrize("name", ["_temporary/0/task_0/part-0.parquet", ".spark-staging-1/part-0", "_part-2.parquet"])
def test_scoring_in_place_waits_for_staged_rows(model, data, without_spark, name):
    put(data / name, make_rows(40))
    assert is_conflict(run_command("predict", model, data, data, "--overwrite"))
    assert pd.read_parquet(data / name).id.tolist() == list(range(40, 60))


def test_the_old_remains_of_a_failed_job_are_no_conflict(model, data, without_spark):
    put(data / "_temporary/0/part-0.parquet", make_rows(40))
    os.utime(data / "_temporary/0/part-0.parquet", (1, 1))
    require_success("predict", model, data, data, "--overwrite")
    assert read_ids(data) == list(range(40))


def test_files_that_the_reader_skips_are_no_conflict(model, data, without_spark):
    out = data.parent / "out"
    require_success("predict", model, data, out)
    put(data / "late.parquet.tmp", make_rows(40))

    def finish():
        (data / "late.parquet.tmp").rename(data / "late.parquet")
        (out / ".DS_Store").write_text("settings")

    with other_writer(finish, SCORING):
        require_success("predict", model, data, out, "--overwrite")
    assert read_ids(out) == list(range(40))


def test_a_prediction_file_that_is_replaced_during_the_check_is_not_foreign(model, data, without_spark):
    out = data.parent / "out"
    require_success("predict", model, data, out)
    with other_writer(next(out.glob("part-*")).unlink, "before sparkdl.lake.output.folders:_has_marker"):
        assert is_conflict(run_command("predict", model, data, out, "--overwrite"))


def test_a_retry_that_overlaps_its_job_ends_with_a_conflict(model, data, without_spark):
    command = ("predict", model, data, data.parent / "out", "--overwrite")
    results = []
    with other_writer(lambda: results.append(run_command(*command)), SCORING):
        require_success(*command)
    assert is_conflict(results[0])
    assert read_ids(data.parent / "out") == list(range(40))


def test_a_conflict_loses_no_finished_scoring(model, tmp_path, without_spark, expensive, monkeypatch):
    put(tmp_path / "data/b.parquet", make_rows(0, 1000))
    command = ("predict", model, tmp_path / "data", tmp_path / "data", "--overwrite")
    with other_writer(lambda: put(tmp_path / "data/a.parquet", make_rows(1000, 300)), SCORING):
        assert is_conflict(run_command(*command))
    counts, compute = [], Scorer._compute_outputs
    monkeypatch.setattr(
        Scorer, "_compute_outputs", lambda own, x, *more: counts.append(len(x)) or compute(own, x, *more)
    )
    require_success(*command)
    assert sum(counts) == 300
    written = pd.read_parquet(tmp_path / "data")
    assert sorted(written.id) == list(range(1300))
    assert written.prediction_probability.to_numpy() == pytest.approx(sparkdl.load(model).predict(written).max(axis=1))


def test_progress_belongs_to_the_model_that_was_loaded(model, tmp_path, without_spark, expensive):
    shutil.copytree(model, tmp_path / "model")
    put(tmp_path / "data/a.parquet", make_rows(0, 300))
    rows = make_rows(0).assign(y=["a"] * 15 + ["b"] * 5)
    newer = sparkdl.fit(rows, [sparkdl.nn.Dense(2)], sparkdl.DataSpec(["x"], "y"), epochs=2, workers=1)
    command = ("predict", tmp_path / "model", tmp_path / "data", tmp_path / "out")
    with (
        other_writer(lambda: newer.save(tmp_path / "model", overwrite=True), LOCAL_MOMENTS["listed"][0]),
        other_writer(lambda: put(tmp_path / "data/a.parquet", make_rows(0, 300)), LOCAL_MOMENTS["written"][0]),
    ):
        assert is_conflict(run_command(*command))
    require_success(*command)
    written = pd.read_parquet(tmp_path / "out")
    assert written.prediction_probability.to_numpy() == pytest.approx(newer.predict(written).max(axis=1))


@pytest.mark.long
@pytest.mark.parametrize("call", [0, 1, 2], ids=["written", "checked", "between-renames"])
def test_folder_on_an_object_store_keeps_a_late_object(call):
    with run_s3_server() as s3:
        files, path = open_filesystem(s3.url), f"{s3.url}/out"
        s3.put("out/part-0", b"old")
        moment = (
            "sparkdl.storage.object_store:ObjectStoreFiles.rename" if call else "sparkdl.storage.commit:Staging.commit"
        )
        with (
            other_writer(lambda: s3.put("out/late", b"theirs"), f"before {moment}", call=max(call, 1)),
            pytest.raises((ConflictError, FileExistsError)),
            replace_rows(files, path, pin_replaced_files(files, path)) as draft,
        ):
            files.write_bytes(f"{draft}/part-1", b"ours")
        assert s3.read_all() == {"out/part-0": b"old", "out/late": b"theirs"}
        pinned = pin_replaced_files(files, f"{path}/part-0")
        s3.put("out/part-0", b"new")  # the same size, and maybe the same second
        assert pinned.keys() == {""}
        assert pin_replaced_files(files, f"{path}/part-0") != pinned


@pytest.mark.parametrize("action", [append, compact])
def test_spark_keeps_a_folder_that_changes_in_place(spark, model, data, action):
    expected = []
    with other_writer(lambda: expected.extend(action(data)), f"before {SAVE}"):
        assert is_conflict(run_command("predict", model, data, data, "--overwrite"))
    assert read_ids(data) == expected
    assert not list_hidden(data.parent)


def test_spark_notices_a_replaced_file_that_a_pattern_selects(spark, model, data):
    command = ("predict", model, data / "part-{0,1}.parquet", data.parent / "out")
    put(data / "other.parquet", make_rows(100))
    with other_writer(lambda: put(data / "part-1.parquet", make_rows(20, 2000)), f"before {SAVE}"):
        assert is_conflict(run_command(*command))
    with other_writer((data / "other.parquet").unlink, f"before {SAVE}"):
        require_success(*command)
    assert read_ids(data.parent / "out") == list(range(2020))


def test_only_the_written_partitions_of_a_folder_conflict(spark, model, tmp_path):
    lake = tmp_path / "lake"
    for day in (1, 2):
        put(lake / f"day={day}/early.parquet", make_rows(20 * day))
    command = ("predict", model, lake, lake, "--overwrite", "--partition-by", "day")
    with other_writer(lambda: put(lake / "day=2/late.parquet", make_rows(0)), f"after {SAVE}"):
        assert is_conflict(run_command(*command))
    assert sorted(read_files(lake)) == ["day=1/early.parquet", "day=2/early.parquet", "day=2/late.parquet"]
    with other_writer(lambda: put(lake / "day=3/late.parquet", make_rows(60)), f"after {SAVE}"):
        require_success(*command)
    assert read_ids(lake) == list(range(80))
    assert not list_hidden(tmp_path)


def test_a_delta_table_keeps_appends_and_deletes_and_the_scoring_is_kept(spark, model, tmp_path, expensive):
    deltalake = pytest.importorskip("deltalake")
    table = tmp_path / "table"
    deltalake.write_deltalake(table, make_rows(0, 300))
    command = ("predict", model, table, table, "--overwrite")

    def change():
        deltalake.write_deltalake(table, make_rows(300), mode="append")
        deltalake.DeltaTable(table).delete("id < 10")

    with other_writer(change, "after sparkdl.lake.output.resuming:ResumableScoring.run"):
        assert is_conflict(run_command(*command))
    assert not list(table.glob("scored-*/*"))
    with record_batches(tmp_path / "ledger"):
        require_success(*command)
    assert read_ledger(tmp_path / "ledger").rows.sum() == 20
    assert read_delta_ids(table) == list(range(10, 320))


def test_a_retry_that_finishes_first_takes_the_progress_with_it(spark, model, tmp_path, expensive):
    put(tmp_path / "in.parquet", make_rows(0, 300))
    command = ("predict", model, tmp_path / "in.parquet", tmp_path / "out.parquet", "--overwrite")
    with other_writer(lambda: require_success(*command), "after sparkdl.lake.output.resuming:ResumableScoring.run"):
        assert is_conflict(run_command(*command))
    assert pd.read_parquet(tmp_path / "out.parquet").id.tolist() == list(range(300))


def test_a_vacuum_of_the_input_is_a_conflict(spark, model, tmp_path):
    deltalake = pytest.importorskip("deltalake")
    deltalake.write_deltalake(tmp_path / "table", make_rows(0))

    def vacuum():
        deltalake.write_deltalake(tmp_path / "table", make_rows(0), mode="overwrite")
        deltalake.DeltaTable(tmp_path / "table").vacuum(0, dry_run=False, enforce_retention_duration=False)

    with other_writer(vacuum, f"before {SAVE}"):
        assert is_conflict(run_command("predict", model, tmp_path / "table", tmp_path / "out"))


@pytest.mark.parametrize("moment", [f"after {DELTA}._write_files", f"before {DELTA}._commit"])
def test_only_the_written_partitions_of_a_delta_table_conflict(spark, model, tmp_path, moment):
    deltalake = pytest.importorskip("deltalake")
    table = tmp_path / "table"
    put(tmp_path / "in.parquet", make_rows(0).assign(day=1))
    options = ("--output-format", "delta", "--partition-by", "day", "--keep", "id,day", "--probability", "")
    command = ("predict", model, tmp_path / "in.parquet", table, "--overwrite", *options)

    def write_day(day):
        rows = pa.table({"id": [100 + day], "day": [day], "prediction": ["a"]})
        return lambda: deltalake.write_deltalake(table, rows, mode="append", partition_by="day")

    for day in (0, 1):  # the other writer creates the table, and then fills the empty partition
        with other_writer(write_day(day), moment):
            assert is_conflict(run_command(*command))
    assert read_delta_ids(table) == [100, 101]
    with other_writer(write_day(2), moment):
        require_success(*command)
    assert read_delta_ids(table) == [*range(20), 100, 102]


def test_a_delta_table_on_an_object_store_keeps_an_append(spark, model, monkeypatch):
    deltalake = pytest.importorskip("deltalake")
    # This call holds the GIL, which the server in this process needs.
    monkeypatch.setattr("deltalake.fs.DeltaStorageHandler.delete_dir", lambda *_: None)
    with run_s3_server() as s3:
        table = f"{s3.url}/table"
        deltalake.write_deltalake(table, make_rows(0), storage_options=s3.options)
        options = [
            f"--{flag}={key}={value}" for key, value in s3.options.items() for flag in ("option", "output-option")
        ]

        def append_rows():
            deltalake.write_deltalake(table, make_rows(20), mode="append", storage_options=s3.options)

        with other_writer(append_rows, f"before {DELTA}._commit"):
            assert is_conflict(run_command("predict", model, table, table, "--overwrite", *options))
        assert deltalake.DeltaTable(table, storage_options=s3.options).version() == 1


@pytest.fixture(scope="module")
def registry(spark, tmp_path_factory):
    """A registry with one version, whose lake has the days 0 and 1."""
    folder = tmp_path_factory.mktemp("nightly")
    for day in (0, 1):
        rows = make_rows(200 * day, 200)
        put(folder / f"lake/day={day}/part-0.parquet", rows.assign(y=rows.id % 2 == 0, x=rows.id % 2))
    (folder / "job.toml").write_text(
        '[data]\nfeatures = ["x"]\nlabel = "y"\nkey = ["id"]\n[model]\nlayers = [{ kind = "dense", units = 2 }]\n'
        '[optimizer]\nlr = 0.3\n[training]\nepochs = 3\nworkers = 1\n[registry]\npath = "registry"\nname = "m"\n'
        '[lake]\npath = "lake"\npartition = "day"\ntype = "int"\n'
    )
    require_success("retrain", folder / "job.toml", "--as-of", 1)
    return folder / "registry"


@pytest.fixture
def night(registry, tmp_path):
    """The command that scores day 2, which is the folder `lake/day=2` with the ids 0 to 39."""
    for part in (0, 1):
        put(tmp_path / f"lake/day=2/part-{part}.parquet", make_rows(20 * part))
    source = ("--registry", registry, "--name", "m", "--as-of", 2, "--lake", tmp_path / "lake")
    return ("predict", *source, tmp_path / "scored")


def test_a_night_notices_a_replaced_input_and_an_overlapping_retry(night, tmp_path):
    with other_writer(lambda: replace(tmp_path / "lake/day=2"), f"before {SAVE}"):
        assert is_conflict(run_command(*night))
    assert read_ids(tmp_path / "scored") == []
    with other_writer(lambda: require_success(*night), f"after {SAVE}"):
        assert is_conflict(run_command(*night))
    assert read_ids(tmp_path / "scored") == list(range(50))


def test_a_restored_partition_is_scored_again(night, tmp_path):
    deltalake = pytest.importorskip("deltalake")
    require_success(*night, "--output-format", "delta")
    append(tmp_path / "lake/day=2")
    require_success(*night)
    assert "Nothing was written" in require_success(*night)
    deltalake.DeltaTable(tmp_path / "scored").restore(0)
    require_success(*night)
    assert read_delta_ids(tmp_path / "scored") == list(range(60))

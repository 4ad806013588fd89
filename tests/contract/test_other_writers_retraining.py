"""Retraining, erasure, monitoring and replays stay right if another job writes between any two of their phases."""

import functools
import json
import os
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import ConflictError
from sparkdl.lake import erase, retrain_range
from sparkdl.lake.registry.run_records import read_all_run_records
from sparkdl.lake.sources.query import QuerySource
from tests.contract.rotation import in_rotation
from tests.support.commands import require_success, run_command
from tests.support.draws import draw_cases
from tests.support.live_lakes import (
    LEARNED,
    LISTED,
    MOMENTS,
    PHASES,
    TRAINED,
    Delta,
    Folder,
    Iceberg,
    Job,
    Query,
    check_command,
    make_rows,
)
from tests.support.other_writers import is_conflict, other_writer
from tests.support.s3 import run_s3_server

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("spark")]

LAKES = {"folder": Folder, "delta": Delta, "iceberg": Iceberg, "query": Query}


@pytest.fixture(scope="module")
def open_job(spark, tmp_path_factory):
    @functools.cache
    def create(kind):
        folder = tmp_path_factory.mktemp(kind)
        return Job(folder, LAKES[kind](folder))

    return lambda kind: create(kind).restore()


@in_rotation(phase=draw_cases(PHASES, 8), kind=LAKES, action=("append", "delete", "compact"))
def test_a_command_succeeds_or_reports_a_conflict(open_job, phase, kind, action):
    removes_files = action == "compact" or (action == "delete" and kind in ("folder", "query"))
    changes_the_list = phase[0] == "erase" and phase[1] in ("listed", "confirmed")
    check_command(open_job(kind), *phase, action, may_conflict=removes_files or changes_the_list)


def test_vacuum_on_an_object_store_is_a_conflict(tmp_path):
    with run_s3_server() as s3:
        job = Job(tmp_path, Delta(tmp_path, s3))
        with other_writer(job.lake.compact, LISTED):
            assert is_conflict(job.run("retrain"))


def test_rows_that_are_deleted_after_the_listing_are_erased(open_job):
    job = open_job("folder")
    with other_writer(job.lake.delete, LISTED):
        assert is_conflict(job.run("retrain"))
    record = read_all_run_records(job.registry)[-1]
    assert (record["decision"], "retained" in record) == ("failed", False)
    assert not (job.folder / "registry/m/work").exists()
    require_success("erase", job.config, "--yes", "--accept-worse")
    assert not job.list_holders()


def add_column(job):
    """Spark reads no row of a Parquet file that has grown to over twice its listed size."""
    notes = [np.random.default_rng(row).bytes(60).hex() for row in range(60)]
    job.lake.rewrite(3, lambda rows: rows.append_column("note", [notes]))


def write_again_with_the_same_time(job):
    (file,) = job.lake.list_files(3)
    before = file.stat()
    file.write_bytes(file.read_bytes())
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def break_labels(job):
    job.lake.rewrite(3, lambda rows: rows.set_column(3, "y", pa.array(np.zeros(len(rows)))))


@pytest.mark.parametrize(
    ("change", "moment"),
    [
        (add_column, "checked"),
        (write_again_with_the_same_time, "checked"),
        (break_labels, "listed"),
        (lambda job: shutil.rmtree(job.lake.path), "listed"),
    ],
)
def test_a_replaced_file_is_neither_learned_nor_quarantined(open_job, change, moment):
    job = open_job("folder")
    with other_writer(lambda: change(job), MOMENTS["retrain"][moment]):
        assert is_conflict(job.run("retrain"))
    assert (job.list_versions(), job.registry.read_status().quarantine) == (("000001",), ())


def test_a_folder_that_is_deleted_during_the_listing_is_a_conflict(open_job):
    job = open_job("folder")
    walk = "before sparkdl.lake.sources.listing:_walk_local_files"
    with other_writer(lambda: [shutil.rmtree(each) for each in job.lake.path.iterdir()], walk, call=2):
        assert is_conflict(job.run("retrain"))


def test_a_delta_table_that_is_created_again_is_a_conflict(open_job):
    job = open_job("delta")

    def create_again():
        shutil.rmtree(job.lake.url)
        for rows in (make_rows(1), make_rows(LEARNED, 60, 300), make_rows(LEARNED, 10, 100), make_rows(3)):
            job.lake.append(rows)

    with other_writer(create_again, LISTED):
        assert is_conflict(job.run("retrain", "--dry-run"))


def test_a_view_with_a_volatile_column_is_no_conflict(spark):
    spark.sql("create temporary view volatile as select int(id % 2) as day, current_timestamp() as now from range(9)")
    source = QuerySource(spark, LakeConfig(table="volatile", partition="day", type="int"))
    assert source.read(source.list_partitions("1"), ["1"]).count() == 4
    source.verify_reads()
    spark.catalog.dropTempView("volatile")


def test_a_conflict_ends_a_backfill(open_job):
    job = open_job("folder")
    with other_writer(job.lake.compact, LISTED, call=2), pytest.raises(ConflictError):
        list(retrain_range(job.config, "3", "3"))


def test_predictions_that_are_compacted_while_the_monitor_reads_them_are_a_conflict(open_job):
    job = open_job("folder")
    job.score()
    scored = Folder(job.folder)
    scored.path = job.folder / "scored"
    with other_writer(scored.compact, MOMENTS["monitor"]["listed"]):
        assert is_conflict(job.run("monitor"))


def test_an_erasure_does_not_succeed_while_a_run_is_about_to_promote_the_rows(open_job):
    job = open_job("delta")
    require_success("erase", job.config, "--yes")  # which leaves no messages to remove
    results = []

    def delete_and_erase():
        job.lake.deltalake.DeltaTable(job.lake.url).delete("day = 3 AND x > 0")
        shutil.rmtree(job.folder / "registry/m/work", ignore_errors=True)
        results.extend(run_command("erase", job.config, flag) for flag in ("--dry-run", "--yes"))

    with other_writer(delete_and_erase, TRAINED):
        require_success("retrain", job.config, "--as-of", 3)
    assert [result.code for result in results] == [0, 2]
    assert erase(job.config).versions == ("000002",)


@pytest.mark.parametrize(("kind", "has_ids"), [("folder", True), ("iceberg", True), ("iceberg", False)])
def test_appended_files_cost_no_version_whatever_their_names_and_times(open_job, kind, has_ids):
    job = open_job(kind)
    if not has_ids:
        path = Path(job.registry.version(1).folder, "manifest.json")
        stored = json.loads(path.read_text())
        path.write_text(json.dumps({key: value for key, value in stored.items() if key not in ("file_ids", "crc32")}))
    for first in range(200, 208):
        job.lake.append(make_rows(LEARNED, 1, first))
    if kind == "folder":
        os.utime(job.lake.list_files(LEARNED)[-1], (1, 1))
    assert erase(job.config).versions == ()
    job.lake.delete()
    assert erase(job.config).versions == ("000001",)

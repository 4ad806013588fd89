"""Retraining reads a catalog table through Spark's connectors while other jobs commit to it."""

import functools
from pathlib import Path
from urllib.parse import urlparse

import pytest

from tests.contract.rotation import in_rotation
from tests.support.commands import require_success
from tests.support.draws import draw_cases
from tests.support.live_lakes import LEARNED, MOMENTS, PERSON, PHASES, Folder, Job, check_command, make_rows
from tests.support.other_writers import is_conflict, other_writer

CATALOGS = {"delta": "default", "iceberg": "ice.db", "parquet": "default"}


class CatalogTable:
    """A table that the test's own session writes."""

    def __init__(self, spark, kind):
        self.spark = spark
        self.kind = kind
        self.name = f"{CATALOGS[kind]}.live_{kind}"
        self.keys = f'table = "{self.name}"'
        spark.sql(
            f"CREATE TABLE {self.name} (id long, x double, shop string, y double, day long) USING {kind} "
            "PARTITIONED BY (day)"
        )

    def append(self, rows):
        self.spark.createDataFrame(rows).coalesce(1).write.insertInto(self.name)

    def delete(self):
        self.spark.sql(f"DELETE FROM {self.name} WHERE shop = '{PERSON}'")

    def anonymize(self):
        self.spark.sql(f"UPDATE {self.name} SET shop = 'nobody' WHERE shop = '{PERSON}'")

    def compact(self):
        if self.kind == "delta":
            self.spark.sql(f"OPTIMIZE {self.name}")
            self.spark.conf.set("spark.databricks.delta.retentionDurationCheck.enabled", "false")
            self.spark.sql(f"VACUUM {self.name} LITE RETAIN 0 HOURS")
            self.spark.conf.unset("spark.databricks.delta.retentionDurationCheck.enabled")
        else:
            self.spark.sql(f"CALL ice.system.rewrite_data_files('{self.name}', options => map('rewrite-all', 'true'))")
            self.spark.sql(f"CALL ice.system.expire_snapshots('{self.name}', TIMESTAMP '2100-01-01 00:00:00')")

    def reset(self):
        self.spark.sql(f"TRUNCATE TABLE {self.name}")
        for rows in (make_rows(1), make_rows(LEARNED), make_rows(LEARNED, 10, 100), make_rows(3)):
            self.append(rows)


@pytest.fixture(scope="module")
def open_job(spark, tmp_path_factory):
    @functools.cache
    def create(kind):
        return Job(tmp_path_factory.mktemp(kind), CatalogTable(spark, kind))

    def restore(kind):
        job = create(kind).restore()
        job.lake.reset()
        return job

    return restore


# Each case takes a quarter of a minute. The contract of other writers runs all pairs, without the connectors.
@in_rotation(
    expands=False, phase=draw_cases(PHASES, 6), kind=("delta", "iceberg"), action=("append", "delete", "compact")
)
def test_a_command_succeeds_or_reports_a_conflict(open_job, phase, kind, action):
    check_command(open_job(kind), *phase, action, may_conflict=True)


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
def test_rows_that_are_anonymized_after_the_listing_are_erased(open_job, kind):
    job = open_job(kind)
    with other_writer(job.lake.anonymize, MOMENTS["retrain"]["listed"]):
        is_conflict(job.run("retrain"))
    require_success("erase", job.config, "--yes", "--accept-worse")
    assert not job.list_holders()


@pytest.mark.parametrize("change", ["compact", "rewrite"])
def test_a_changed_file_of_a_parquet_table_is_a_conflict(spark, open_job, change):
    job = open_job("parquet")
    files = Folder(job.folder)
    files.path = Path(urlparse(spark.table(job.lake.name).inputFiles()[0]).path).parents[1]
    for checksum in files.path.glob("*/.*.crc"):
        checksum.unlink()
    actions = {"compact": files.compact, "rewrite": lambda: files.rewrite(LEARNED, lambda rows: rows[:5])}
    with other_writer(actions[change], MOMENTS["retrain"]["listed"]):
        assert is_conflict(job.run("retrain"))

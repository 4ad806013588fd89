"""Storing a `lake.sql` query that contains credentials, and scoring with it."""

import traceback
from unittest.mock import Mock

import pytest
from pyspark.errors import AnalysisException

from sparkdl._base.credentials import mask_keys_in_errors, redact
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.lake import Registry, ServedModel, score_partition, serving
from sparkdl.storage.files import LocalFiles
from tests.support.lakes import TABLES, Tables, day, run_night

SQL = "SELECT *, '***' AS stars FROM {lake} JOIN remote(password => 'made-up-pw') USING (x)"


def train(folder):
    config = from_dict(TABLES | {"lake": TABLES["lake"] | {"sql": SQL}}, folder=str(folder))
    registry = Registry(LocalFiles(), config.registry.path, config.registry.name)
    run_night(config, registry, Tables({n: day(n) for n in (1, 2, 3)}), 3, False, False)
    return ServedModel(registry)


def capture_scoring_query(served, spark, monkeypatch, **options):
    monkeypatch.setattr(serving, "open_source", open_source := Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        score_partition(served, "3", f"{served.registry.root}-scores", spark=spark, **options)
    return open_source.call_args.args[1].sql


def test_sql_credentials_are_not_stored_and_must_be_passed_for_scoring(spark, tmp_path, monkeypatch):
    served = train(tmp_path)
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"made-up-pw" in path.read_bytes()]
    with pytest.raises(ConfigError, match="lake_sql="):
        capture_scoring_query(served, spark, monkeypatch)
    assert capture_scoring_query(served, spark, monkeypatch, lake_sql=SQL) == SQL


def test_sql_stored_unmasked_by_an_older_release_still_runs(spark, tmp_path, monkeypatch):
    for module in ("run.runner", "registry.store"):
        monkeypatch.setattr(f"sparkdl.lake.{module}.redact", lambda value: value)
    assert capture_scoring_query(train(tmp_path), spark, monkeypatch) == SQL


def test_pyspark_does_not_log_the_key_of_a_failing_query(spark, caplog, monkeypatch):
    sql = "SELECT aes_encrypt(string(id), 'made-up-key-0016') AS a, absent FROM range(1)"
    logger = pytest.importorskip("pyspark.logger").PySparkLogger.getLogger("SQLQueryContextLogger")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    redact(sql, "lake.sql")
    for query in (sql, "SELECT unknown FROM range(1)"):
        with pytest.raises(AnalysisException):
            spark.sql(query)
    assert "unknown" in caplog.text
    assert "made-up-key" not in caplog.text


def test_the_error_of_a_failed_task_does_not_quote_the_key(spark):
    sql = "SELECT id % 0 AS a, hex(aes_encrypt('b', 'made-up-key-0016')) AS b FROM range(1)"
    redact(sql, "lake.sql")
    session = spark.newSession()
    session.conf.set("spark.sql.ansi.enabled", "true")
    with pytest.raises(TrainingError, match="BY_ZERO") as caught, mask_keys_in_errors():
        session.sql(sql).collect()
    assert "'mad" not in "".join(traceback.format_exception(caught.value))

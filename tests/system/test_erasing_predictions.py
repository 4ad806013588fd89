"""An erasure deletes the person's stored predictions and requests, or fails and names them. Appends cost no version."""

import re
import shutil
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

from sparkdl.config import load
from sparkdl.errors import DataError
from sparkdl.lake import erase
from sparkdl.lake.erasure.predictions import search_predictions
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.registry.outputs import record_output
from tests.support.commands import run_command
from tests.support.live_lakes import CONFIG, LEARNED, PERSON, Delta, Folder, Job, make_rows
from tests.support.stores import run_until_killed

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("spark")]


@pytest.fixture(scope="module")
def original(spark, tmp_path_factory):
    folder = tmp_path_factory.mktemp("predictions")
    return Job(folder, Folder(folder))


@pytest.fixture
def job(original):
    return original.restore()


def read_learned(job):
    return pq.read_table(job.lake.path / f"day={LEARNED}", partitioning=None)


def store(job, rows, name="part-00000.parquet", day=LEARNED, folder="scored"):
    path = job.folder / folder / f"day={day}" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(rows.append_column("prediction", [np.zeros(len(rows))]), path)
    return path


def read_ids(folder):
    return sorted(
        int(each) for file in folder.glob("*/[!.]*") for each in pq.ParquetFile(file).read()["id"].to_pylist()
    )


def search(job, spark, *texts):
    return search_predictions(load(job.config), job.registry, spark, texts, True)


def test_the_lost_rows_leave_the_predictions_without_a_mask(job, spark):
    job.score()
    job.config.write_text(job.config.read_text().replace('path = "scored"', 'path = "elsewhere"'))
    for file in job.folder.glob("scored/*/*.parquet"):
        file.chmod(0o640)
    job.lake.delete()
    others = sorted(read_learned(job)["id"].to_pylist())
    assert "Delete 15 of the predictions" in run_command("erase", job.config, "--dry-run").text
    assert len(read_ids(job.folder / "scored")) == 70
    assert erase(job.config, confirm=True, accept_worse=True).versions == ("000001",)
    assert sorted(row.id for row in spark.read.parquet(str(job.folder / "scored")).collect()) == others
    assert {file.stat().st_mode & 0o777 for file in job.folder.glob("scored/*/*.parquet")} == {0o640}
    assert not erase(job.config, confirm=True, mask=[PERSON]).left


def test_a_request_log_needs_a_mask_and_keeps_other_requests(job):
    requests = pa.table({"id": ["1", "2", "3"], "shop": pa.array([PERSON, "unseen", None]).dictionary_encode()})
    log = store(job, requests, f"requests-{'0' * 32}.parquet", day=9, folder="log")
    record_output(job.registry, str(job.folder / "log"))
    job.lake.delete()
    with pytest.raises(DataError, match=r"incomplete: \S+/log has requests in day=9/.*--mask"):
        erase(job.config, confirm=True, accept_worse=True)
    assert (job.list_versions(), read_ids(job.folder / "log")) == (("000002",), [1, 2, 3])
    assert run_command("erase", job.config, "--yes").code == 3
    assert run_command("erase", job.config, "--yes", "--accept-left").code == 0
    assert "The erasure is complete" in run_command("erase", job.config, "--yes", "--mask", PERSON).text
    assert (read_ids(job.folder / "log"), PERSON.encode() in log.read_bytes()) == ([2, 3], False)


def test_requests_without_an_id_are_named_despite_a_mask(job, spark):
    store(job, pa.table({"shop": ["north", "south"]}), f"requests-{'0' * 32}.parquet", day=9)
    for text in (PERSON, f"customer={PERSON}"):
        (left,) = search(job, spark, text).left
        assert "has requests without an id" in left
    assert search(job, spark, f"shop={PERSON}").left == []


def test_rows_that_may_be_other_peoples_are_named_but_kept(job, spark):
    strangers = make_rows(LEARNED, 3, 500).drop_columns("day")
    store(job, pa.concat_tables([read_learned(job), strangers]))
    store(job, strangers, day=0)  # the lake's partition has expired
    notes = pa.table({"id": [1, 2], "note": [[f"sent by {PERSON.upper()}"], None], "amount": [1, 2500]})
    store(job, notes, day=8)
    job.lake.delete()
    assert [*search(job, spark).rows.values()] == [0]
    findings = search(job, spark, PERSON, "id=2500")
    kept = [*read_learned(job)["id"].to_pylist(), 2501, 2502, 2501, 2502, 1, 2]  # the number is a key and an amount
    assert read_ids(job.folder / "scored") == sorted(kept)
    assert [text.split()[-1] for text in re.findall(r"has .*? in day=\d", " ".join(findings.left))] == [
        "day=2",
        "day=8",
    ]


def test_a_number_deletes_rows_only_in_its_column(job, spark):
    store(job, pa.table({"id": [90005, 2, 3], "customer": [7, 90005, 8]}), f"requests-{'0' * 32}.parquet", day=9)
    for text in ("90005", "client=90005"):
        (left,) = search(job, spark, text).left
        assert ("column customer, id." in left, read_ids(job.folder / "scored")) == (True, [2, 3, 90005])
    assert (search(job, spark, "customer=90005").left, read_ids(job.folder / "scored")) == ([], [3, 90005])


def test_the_predictions_of_an_unchanged_text_lake_are_no_finding(job, spark):
    rows = make_rows(7).drop_columns("day").append_column("note", [["007", "", "NA"] * 20])
    (job.folder / "csv/day=7").mkdir(parents=True)
    rows.to_pandas().to_csv(job.folder / "csv/day=7/rows.csv", index=False)
    job.config.write_text(job.config.read_text().replace('path = "lake"', 'path = "csv"\nformat = "csv"'))
    store(job, rows, day=7)
    assert search(job, spark).left == []


def test_a_recommenders_lists_are_compared_by_their_user(job, spark):
    sections = job.config.read_text().partition("[registry]")[2]
    job.config.write_text(f'[interactions]\nuser = "shop"\nitem = "id"\n[registry]{sections}')
    path = job.folder / "scored/day=3/part-00000.parquet"
    path.parent.mkdir(parents=True)
    column = load(job.config).resolve_task().result_column
    pq.write_table(pa.table({"shop": ["shop", PERSON], column: [[{"item": 1, "score": 1.0}]] * 2}), path)
    assert search(job, spark).left == []
    job.lake.delete()
    assert "has rows that the lake lacks" in search(job, spark).left[0]
    assert (search(job, spark, PERSON).left, pq.ParquetFile(path).read()["shop"].to_pylist()) == ([], ["shop"])


def test_a_table_that_the_catalog_lacks_is_named(job, spark):
    job.config.write_text(job.config.read_text().replace('path = "scored"', 'table = "absent"'))
    assert "absent cannot be cleaned" in search(job, spark).left[0]


def test_a_stopped_scoring_job_leaves_no_rows_unnoticed(job, spark):
    store(job, read_learned(job), folder="scored/.sparkdl.staging-01234567/new")
    (job.folder / ".scored.scoring-0123").mkdir()
    (left,) = search(job, spark, PERSON).left
    assert (".scored.scoring-0123 has" in left, list(job.folder.glob("scored/**/*.parquet"))) == (True, [])


def test_a_value_that_the_lake_still_has_deletes_nothing(job, spark):
    store(job, make_rows(9).drop_columns("day"), day=9)
    findings = search(job, spark, "shop")
    assert (len(read_ids(job.folder / "scored")), "has a text of --mask" in findings.left[0]) == (60, True)


def test_anonymized_rows_are_named(job, spark):
    store(job, read_learned(job))
    job.lake.rewrite(LEARNED, lambda rows: rows.set_column(2, "shop", pc.replace_substring(rows["shop"], PERSON, "x")))
    assert "has rows that the lake lacks" in search(job, spark).left[0]


@pytest.mark.parametrize("kinds", [["timestamp"], ["timestamp", "timestamp_ntz", "decimal(5,2)"]])
def test_rewritten_files_keep_their_types(job, spark, kinds):
    values = [
        f"cast('{'1.5' if '(' in kind else '1960-01-01 10:00:00.000001'}' AS {kind}) AS c{i}"
        for i, kind in enumerate(kinds)
    ]
    rows = spark.range(2).selectExpr("id", f"if(id = 0, '{PERSON}', 'other') AS shop", "0.5D AS prediction", *values)
    rows.coalesce(1).write.parquet(str(job.folder / "scored/day=9"))
    job.lake.delete()
    assert not search(job, spark, PERSON).left
    after = spark.read.parquet(str(job.folder / "scored/day=9"))
    assert (after.dtypes, after.collect()) == (rows.dtypes, rows.collect()[1:])


def test_a_table_is_named_until_its_history_is_gone(job, spark):
    deltalake = pytest.importorskip("deltalake")
    path = job.folder / "scored"
    rows = make_rows(LEARNED)
    deltalake.write_deltalake(path, rows.append_column("prediction", rows["y"]), partition_by="day")
    job.lake.delete()
    deltalake.DeltaTable(path).delete(f"shop = '{PERSON}'")
    for texts in ((), (PERSON,)):
        assert "VACUUM" in search(job, spark, *texts).left[0]
    assert len(pq.read_table(deltalake.DeltaTable(path, version=0).file_uris()[0])) == len(rows)
    deltalake.DeltaTable(path).vacuum(0, dry_run=False, enforce_retention_duration=False)
    assert "_delta_log/" in search(job, spark, PERSON).left[0]
    assert not search(job, spark).left


def test_a_killed_deletion_is_completed_by_a_rerun(job, spark):
    rows = read_learned(job)
    job.lake.delete()
    others = sorted(read_learned(job)["id"].to_pylist())
    for dies_at in range(2, 100, 3):
        shutil.rmtree(job.folder / "scored", ignore_errors=True)
        store(job, rows[:35])
        store(job, rows[35:], "part-00001.parquet")
        if not run_until_killed(lambda: search(job, spark), dies_at, job.folder):
            break
        ids = read_ids(job.folder / "scored")
        assert len(ids) == len({*ids}), dies_at
        assert (search(job, spark).left, read_ids(job.folder / "scored")) == ([], others), dies_at
    assert dies_at > 8


@pytest.mark.parametrize("kind", ["table", "join", "delta"])
def test_appends_lose_no_rows_but_hide_no_deletion(spark, tmp_path, kind):
    def draw(number, count):
        ids = np.random.default_rng(number).integers(1 << 40, size=count)
        return make_rows(LEARNED, count, number).set_column(0, "id", [ids])

    def find_losses():
        if kind == "table":
            spark.catalog.refreshTable("appended")
        with LakeTable(load(tmp_path / "job.toml"), spark) as table:
            listing = table.list_partitions("9")
            return [*listing.find_losses(trained, table.hash_rewritten_partitions(listing, trained))]

    lake = Delta(tmp_path) if kind == "delta" else Folder(tmp_path)
    joined = lake.keys + '\nsql = "SELECT l.* FROM {lake} l JOIN {lake} r USING (id)"'
    (tmp_path / "job.toml").write_text(CONFIG.format(lake='table = "appended"' if kind == "table" else joined))
    for number, count in ((0, 60), (1, 30)):
        lake.append(draw(number, count))
    if kind == "table":
        spark.sql(f"CREATE OR REPLACE TEMPORARY VIEW appended USING parquet OPTIONS (path '{lake.path}')")
    with LakeTable(load(tmp_path / "job.toml"), spark) as table:
        listing = table.list_partitions("9")
        trained = replace(listing, partitions=tuple(p._replace(digest="") for p in listing.partitions))
        (fingerprint,) = table.hash_rewritten_partitions(listing, trained).values()
        trained = replace(listing, partitions=(listing.partitions[0]._replace(fingerprint=fingerprint),))
    # Spark reads large files first, so these sizes mix the appended files with the others.
    for number, count in ((2, 5),) if kind == "join" else ((2, 90), (3, 45), (4, 5)):
        lake.append(draw(number, count))
    assert find_losses() == []
    lake.delete()
    lake.append(draw(5, 50))
    assert find_losses() == [str(LEARNED)]

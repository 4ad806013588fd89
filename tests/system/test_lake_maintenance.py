"""Table maintenance is not new data, and rows that contradict the manifest are never trained on."""

import shutil
from hashlib import blake2b

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake import Registry, ServedModel, erase, retrain, score_partition
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.files import FileSource
from tests.support.lakes import ROWS, TABLES, Tables, day, run_night

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("spark")]


def make_rows(days=range(1, 6)):
    return pa.concat_tables(day(number).append_column("day", [[number] * ROWS]) for number in days)


def make_config(folder, **lake):
    return from_dict(TABLES | {"lake": TABLES["lake"] | lake}, folder=str(folder))


def write_fragmented_delta(path):
    deltalake = pytest.importorskip("deltalake")
    for start in (0, 1):
        rows = make_rows().take(list(range(start, 5 * ROWS, 2)))
        deltalake.write_deltalake(path, rows, mode="append", partition_by="day")
    return deltalake.DeltaTable(path)


@pytest.mark.versions
def test_compaction_is_not_new_data_but_an_update_is(tmp_path):
    table, config = write_fragmented_delta(tmp_path / "lake"), make_config(tmp_path, format="delta")
    assert retrain(config, "4").record["rows"] == 3 * ROWS
    assert table.optimize.compact()["numFilesRemoved"] == 10
    table.update({"x": "x + 1"}, predicate="day = 2")
    table.vacuum(0, dry_run=False, enforce_retention_duration=False)
    record = retrain(config, "5", dry_run=True).record
    assert (record["window"]["changed"], record["rows"]) == (1, 2 * ROWS)
    assert record["checks"]["warnings"][0].startswith("partition 2 changed")


def test_manifest_without_fingerprints_survives_compaction(spark, tmp_path):
    table = write_fragmented_delta(tmp_path / "lake")
    actions = pa.table(table.get_add_actions(flatten=True)).sort_by("path").to_pylist()

    def format_1_entry(number):
        files = [action for action in actions if action["partition.day"] == number]
        text = "".join(f"{tmp_path}/lake/{f['path']} {f['size_bytes']} {f['modification_time']} \n" for f in files)
        return [str(number), blake2b(text.encode(), digest_size=8).hexdigest(), 2, 0, "", ROWS, False]

    header = {"kind": "delta", "type": "int", "since": None, "until": "4", "version": "1"}
    old = Manifest.from_json(header | {"partitions": [format_1_entry(number) for number in (1, 2, 3)]})
    table.optimize.compact([("day", "=", "1")])
    table.delete("day = 2 AND x > 0")
    with LakeTable(make_config(tmp_path, format="delta"), spark) as lake:
        current = lake.list_partitions("3")
        upgraded = lake.reconcile_compacted_partitions(current, old)
    assert current.diff(old).changed == ("1", "2")
    assert current.diff(upgraded).changed == ("2",)
    assert [bool(partition.fingerprint) for partition in upgraded.partitions] == [True, False, True]


def test_rewritten_parquet_with_wider_types_is_unchanged(spark, tmp_path):
    def write(rows):
        pq.write_to_dataset(rows, tmp_path / "lake", ["day"], existing_data_behavior="delete_matching")
        return LakeTable(make_config(tmp_path), spark)

    narrow = pa.table({"x": pa.array([1, 2], pa.int32()), "z": [1, 2**60], "y": ["a", "b"], "day": [1, 2]})
    with write(narrow) as lake:
        trained = lake.reconcile_compacted_partitions(lake.list_partitions("2"), lake.list_partitions("2"))
    with write(pa.table(narrow.to_pydict() | {"z": [1, 2**60 + 1], "unused": [0, 0]})) as lake:
        current = lake.list_partitions("2")
        assert current.diff(lake.reconcile_compacted_partitions(current, trained)).changed == ("2",)


def test_table_that_changes_after_listing_stops_the_run(spark, tmp_path, monkeypatch):
    from pyspark.sql import functions as F

    deleted = tmp_path / "deleted"
    pq.write_table(make_rows(), tmp_path / "rows.parquet")
    is_live = F.udf(lambda x, day: day != 3 or x > 0 or not deleted.exists(), "boolean")
    spark.read.parquet(str(tmp_path / "rows.parquet")).where(is_live("x", "day")).createOrReplaceTempView("changing")
    select_rows = LakeTable.read_training_window
    monkeypatch.setattr(
        LakeTable, "read_training_window", lambda *args, **kwargs: deleted.touch() or select_rows(*args, **kwargs)
    )
    config = from_dict(
        TABLES | {"lake": {"table": "changing", "partition": "day", "type": "int"}}, folder=str(tmp_path)
    )
    with pytest.raises(DataError, match=f"rows from partition 3, but the lake's manifest lists {ROWS}"):
        retrain(config, "3")
    assert Registry.at(config.registry.path, "blobs").versions() == []


@pytest.mark.parametrize(("format", "dry_run"), [("csv", False), ("json", True)])
def test_text_lake_keeps_the_model_column_types_across_runs(spark, tmp_path, format, dry_run):
    """The column `z` looks numeric in the later partitions, but the first version learned it as text."""
    for number in range(1, 4):
        frame = day(number).to_pandas().assign(z=["007", 'a "b"' if number == 1 else "7"] * (ROWS // 2))
        path = tmp_path / "lake" / f"day=0{number}" / f"part.{format}"
        path.parent.mkdir(parents=True)
        path.write_text(
            frame.to_csv(sep=";", index=False) if format == "csv" else frame.to_json(orient="records", lines=True)
        )
    sections = {name: TABLES[name] for name in ("training", "window", "registry")}
    sections |= {"data": {"features": ["x", "z"], "label": "y"}, "lake": TABLES["lake"] | {"format": format}}
    sections["model"] = {"name": "tabular", "hidden": 4, "members": 2, "dim": 2}
    config = from_dict(sections, folder=str(tmp_path))
    assert retrain(config, "2").record["rows"] == ROWS
    warnings = retrain(config, "3", dry_run=dry_run).record["checks"]["warnings"]
    assert "z has unseen values in 50.0% of the rows: 7." in warnings
    score_partition(ServedModel(Registry.at(config.registry.path, "blobs")), "3", str(tmp_path / "out"))
    assert set(pq.read_table(tmp_path / "out")["z"].to_pylist()) == {"007", "7"}


def test_parquet_rows_are_verified_against_the_footers(tmp_path, monkeypatch):
    pq.write_to_dataset(make_rows(), tmp_path / "lake", ["day"])
    read = FileSource.read
    monkeypatch.setattr(FileSource, "read", lambda *args, **kwargs: read(*args, **kwargs).where("day != 3 OR x > 0"))
    with pytest.raises(DataError, match=f"rows from partition 3, but the lake's manifest lists {ROWS}"):
        retrain(make_config(tmp_path), "3")


def test_scoring_notices_a_recreated_registry_and_spares_the_lake(tmp_path):
    pytest.importorskip("deltalake")
    pq.write_to_dataset(make_rows(), tmp_path / "lake", ["day"])
    config = make_config(tmp_path)
    served = ServedModel(Registry.at(config.registry.path, "blobs"))
    for as_of in (3, 4):
        shutil.rmtree(config.registry.path, ignore_errors=True)
        run_night(config, Registry.at(config.registry.path, "blobs"), Tables({n: day(n) for n in range(1, 5)}), as_of)
        assert score_partition(served, "5", str(tmp_path / "out"), form="delta") == ("000001", ROWS)
    with pytest.raises(ConfigError, match="is the lake itself"):
        score_partition(served, "5", f"{tmp_path}/lake/")


def write_day(folder, number, rows, name="part"):
    path = folder / f"lake/day={number}"
    path.mkdir(parents=True, exist_ok=True)
    pq.write_table(rows, path / f"{name}.parquet")


def test_a_rollback_holds_until_the_rows_are_replaced(tmp_path):
    config = make_config(tmp_path)
    for number in range(1, 8):
        write_day(tmp_path, number, day(number))
    retrain(config, "2")
    retrain(config, "6")
    registry = Registry.at(config.registry.path, config.registry.name)
    registry.rollback()
    write_day(tmp_path, 2, day(2)[::-1])
    write_day(tmp_path, 3, day(3)[10:])
    write_day(tmp_path, 4, pa.concat_tables(map(day, range(20, 120))), "late")
    write_day(tmp_path, 5, day(15))
    assert retrain(config, "7").record["window"]["plan"].startswith("train on 2 partitions (5 to 6)")
    assert [entry.partition for entry in registry.read_status().quarantine] == ["2", "3", "4"]


@pytest.mark.parametrize("form", ["parquet", "delta"])
def test_appended_files_lose_no_rows_but_a_deletion_does(tmp_path, form):
    config = make_config(tmp_path, format=form)
    if form == "delta":
        table = write_fragmented_delta(tmp_path / "lake")
    else:
        pq.write_to_dataset(make_rows(), tmp_path / "lake", partition_cols=["day"])
    retrain(config, "4")
    if form == "delta":
        pytest.importorskip("deltalake").write_deltalake(table, make_rows([1])[:5], mode="append")
        table.delete("day = 2 AND x > 1")
    else:
        write_day(tmp_path, 1, day(11), "late")
        shutil.rmtree(tmp_path / "lake/day=2")
        write_day(tmp_path, 2, pa.concat_tables([day(2)[1:], day(12)]))
    record = retrain(config, "5", dry_run=True).record
    # The Parquet partition has grown, so only an erasure counts it.
    notice = {"partitions": ["2"], "versions": ["000001"]} if form == "delta" else None
    assert (record["window"]["changed"], record.get("retained")) == (2, notice)
    assert erase(config).partitions == ("2",)


def test_a_backfill_and_a_conversion_lose_no_rows_and_hide_no_deletion(tmp_path):
    deltalake = pytest.importorskip("deltalake")
    rows = make_rows()
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    retrain(make_config(tmp_path), "4")
    deltalake.write_deltalake(tmp_path / "moved", rows.append_column("w", rows["x"]), partition_by="day")
    moved = {"path": "moved", "format": "delta"}
    sections = {"lake": TABLES["lake"] | moved, "data": TABLES["data"] | {"features": ["x", "w"]}}
    wider = from_dict(TABLES | sections, folder=str(tmp_path))
    assert erase(wider).versions == ()
    deltalake.DeltaTable(tmp_path / "moved").delete("day = 2 AND x > 1")
    record = retrain(make_config(tmp_path, **moved), "5", dry_run=True).record
    assert (record["window"]["changed"], record["retained"]["partitions"]) == (1, ["2"])
    assert erase(wider, confirm=True).versions == ("000001",)
    _, model = ServedModel(Registry.at(wider.registry.path, "blobs")).load_production_model()
    assert model.data.spec.features == ("x", "z")


def test_only_a_confirmed_erasure_ends_the_use_of_deleted_rows(tmp_path, capsys):
    def run(command, *flags):
        code = main([command, str(tmp_path / "job.toml"), *flags])
        return code, "".join(capsys.readouterr())

    (tmp_path / "job.toml").write_text(
        '[data]\nfeatures = ["x", "z"]\nlabel = "y"\n[model]\nlayers = [{kind = "dense", units = 2}]\n'
        "[training]\nepochs = 1\nworkers = 1\n"
        '[lake]\npath = "lake"\npartition = "day"\ntype = "int"\n[registry]\npath = "registry"\nname = "m"\n'
    )
    for number in range(1, 5):
        write_day(tmp_path, number, day(number))
    assert run("retrain", "--as-of", "3")[0] == 0
    registry = Registry.at(tmp_path / "registry", "m")
    registry.pin("an audit")
    shutil.rmtree(tmp_path / "lake/day=1")
    for as_of in ("3", "4"):  # a completed run, and a candidate that is not promoted
        code, output = run("retrain", "--as-of", as_of, "--from-scratch")
        assert (code, "has not replaced version 000001" in output) == (3, True)
    for flags, expected in (((), 2), (("--dry-run",), 0)):
        code, output = run("erase", *flags)
        assert (code, "Delete versions 000001." in output, len(registry.versions())) == (expected, True, 2)
    assert run("erase", "--yes")[0] == 0
    assert [version.name for version in registry.versions()] == ["000002", "000003"]
    assert registry.read_manifest(registry.get_production_version()).partition_values == ("2", "3")

"""Lakes that real writers change while a retraining job runs, and what the job's commands must then guarantee."""

import json
import shutil
from contextlib import closing

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

from sparkdl.lake import Registry, erase
from tests.support.commands import require_success, run_command
from tests.support.other_writers import is_conflict, other_writer

PERSON = "customer-4711"
LEARNED = 2  # the partition that has the person's rows, and that the other writers change
CONFIG = """
[data]
features = ["x", "shop"]
label = "y"
task = "regression"
key = ["id"]
[model]
layers = [{{ kind = "dense", units = 1 }}]
[training]
epochs = 1
batch_size = 32
workers = 1
dashboard = false
[evaluation]
margin = 100.0
holdout_fraction = 0.2
[registry]
path = "registry"
name = "m"
[monitor]
path = "scored"
[lake]
partition = "day"
type = "int"
{lake}
"""
TABLE = "sparkdl.lake.partitions.dataset:LakeTable"
REGISTRY = "sparkdl.lake.registry.store:Registry"
MONITOR = "sparkdl.lake.monitoring.run:MonitorRun"
TRAINED = "after sparkdl.lake.adaptive.trainer:AdaptiveTrainer.train_and_check"
LISTED = f"after {TABLE}.list_partitions"
CHECKED = f"after {TABLE}.check_data_quality"
MOMENTS = {
    "retrain": {
        "listed": LISTED,
        "opened": f"after {TABLE}.read_training_window",
        "counted": f"after {TABLE}.verify_row_counts",
        "checked": CHECKED,
        "trained": TRAINED,
        "verified": f"before {REGISTRY}.publish",
        "published": f"after {REGISTRY}.publish",
    },
    "erase": {
        "listed": LISTED,
        "confirmed": f"before {REGISTRY}.lock",
        "planned": "before sparkdl.lake.erasure.api:replace_production",
        "checked": CHECKED,
        "trained": "before sparkdl.lake.erasure.replacement:_compare_with_production",
        "promoted": "before sparkdl.lake.erasure.api:_delete",
    },
    "monitor": {
        "listed": f"before {MONITOR}.update",
        "opened": "before sparkdl.lake.monitoring.run:measure_rows",
        "measured": f"after {MONITOR}.update",
    },
    "replay": {
        "listed": "before sparkdl.lake.replays.api:retrain",
        "checked": CHECKED,
        "trained": "before sparkdl.lake.replays.scoring:_score_partition",
        "opened": "before sparkdl.lake.replays.scoring:sum_scores",
    },
}
PHASES = [pytest.param((command, name), id=f"{command}-{name}") for command in MOMENTS for name in MOMENTS[command]]


def make_rows(day, count=60, first=0):
    """Draw the rows of a day. A quarter of the first rows of the day `LEARNED` belong to `PERSON`."""
    x, noise = np.random.default_rng((day, first)).normal(size=(2, count))
    is_person = (np.arange(count) % 4 == 0) & (day == LEARNED and not first)
    ids = 1000 * day + first + np.arange(count)
    shops = np.where(is_person, PERSON, "shop")
    return pa.table({"id": ids, "x": x, "shop": shops, "y": 2 * x + 0.1 * noise, "day": [day] * count})


class Folder:
    """Parquet files. Like the other lakes, it has `append`, `delete` for the person's rows, and `compact`."""

    keys = 'path = "lake"'

    def __init__(self, folder):
        self.path = folder / "lake"

    def append(self, rows):
        self.write(rows["day"][0].as_py(), rows.drop_columns("day"), f"part-{rows['id'][0]}.parquet")

    def delete(self):
        self.rewrite(LEARNED, lambda rows: rows.filter(pc.field("shop") != PERSON))

    def compact(self, day=LEARNED):
        files = self.list_files(day)
        self.write(day, pa.concat_tables(pq.ParquetFile(file).read() for file in files), "compacted.parquet")
        for file in files:
            file.unlink()

    def rewrite(self, day, change):
        """Replace each file of a partition under its name."""
        for file in self.list_files(day):
            self.write(day, change(pq.ParquetFile(file).read()), file.name)

    def list_files(self, day):
        return sorted(self.path.glob(f"day={day}/*.parquet"))

    def write(self, day, rows, name):
        draft = self.path / f"day={day}/_draft"
        draft.parent.mkdir(parents=True, exist_ok=True)
        pq.write_table(rows, draft)
        draft.replace(draft.with_name(name))


class Query(Folder):
    keys = 'path = "lake"\nsql = "SELECT * FROM {lake}"'


class Delta:
    def __init__(self, folder, s3=None):
        self.deltalake = pytest.importorskip("deltalake")
        self.url = str(folder / "lake") if s3 is None else f"{s3.url}/lake"
        self.keys = f'path = "{self.url}"\nformat = "delta"'
        if s3 is not None:  # running executors lack the server's variables, and would search for other credentials
            options = s3.options | {"aws_metadata_endpoint": s3.endpoint}
            self.keys += "\n[lake.options]" + "".join(f'\n{key} = "{value}"' for key, value in options.items())

    def append(self, rows):
        self.deltalake.write_deltalake(self.url, rows, mode="append", partition_by="day")

    def delete(self):
        self.deltalake.DeltaTable(self.url).delete(f"shop = '{PERSON}'")

    def compact(self):
        table = self.deltalake.DeltaTable(self.url)
        table.optimize.compact()
        assert table.vacuum(0, dry_run=False, enforce_retention_duration=False)


class Iceberg:
    def __init__(self, folder):
        self.sql = pytest.importorskip("pyiceberg.catalog.sql")
        self.folder = folder
        self.uri = f"sqlite:///{folder}/catalog.db"
        self.keys = f'format = "iceberg"\ntable = "db.orders"\n[lake.options]\ntype = "sql"\nuri = "{self.uri}"'
        with self._open_catalog() as catalog:
            catalog.create_namespace("db")
            with catalog.create_table("db.orders", make_rows(1).schema).update_spec() as spec:
                spec.add_identity("day")

    def append(self, rows):
        with self._open_catalog() as catalog:
            catalog.load_table("db.orders").append(rows)

    def delete(self):
        with self._open_catalog() as catalog:
            catalog.load_table("db.orders").delete(f"shop = '{PERSON}'")

    def compact(self):
        """Rewrite the partition. pyiceberg expires snapshots without deleting their files, so delete them here."""
        with self._open_catalog() as catalog:
            table = catalog.load_table("db.orders")
            scan = table.scan(f"day = {LEARNED}")
            files = [task.file.file_path for task in scan.plan_files()]
            table.overwrite(scan.to_arrow(), f"day = {LEARNED}")
            for file in files:
                table.io.delete(file)

    def _open_catalog(self):
        return closing(self.sql.SqlCatalog("default", uri=self.uri, warehouse=(self.folder / "warehouse").as_uri()))


class Job:
    """A lake of the days 1 to 3, and a registry that has learned the first two. Day 2 has two files."""

    def __init__(self, folder, lake):
        self.folder = folder
        self.lake = lake
        self.config = folder / "job.toml"
        self.config.write_text(CONFIG.format(lake=lake.keys))
        self.registry = Registry.at(str(folder / "registry"), "m")
        for rows in (make_rows(1), make_rows(LEARNED), make_rows(LEARNED, 10, 100), make_rows(3)):
            lake.append(rows)
        require_success("retrain", self.config, "--as-of", 2)
        assert self.knows_person()
        self._backup = shutil.copytree(folder, f"{folder}-backup")

    def restore(self):
        """Undo all changes, in place, because the digests of tables include their paths."""
        shutil.rmtree(self.folder)
        shutil.copytree(self._backup, self.folder)
        return self

    def score(self):
        """Store predictions for the monitor. Not for a lake on S3, whose keys the registry does not store."""
        assert "s3://" not in self.lake.keys
        source = ("--registry", self.folder / "registry", "--name", "m", "--as-of", LEARNED)
        require_success("predict", *source, self.folder / "scored")

    def change(self, action):
        return self.lake.append(make_rows(LEARNED, 5, 200)) if action == "append" else getattr(self.lake, action)()

    def run(self, command, *options):
        arguments = {
            "retrain": ("--as-of", 3),
            "erase": ("--yes", "--all", "--accept-worse"),
            "monitor": ("--as-of", LEARNED, "--json", self.folder / "result.json"),
            "replay": ("--from", 1, "--to", LEARNED, "--json", self.folder / "result.json"),
        }
        return run_command(command, self.config, *arguments[command], *options)

    def list_versions(self):
        return tuple(version.name for version in self.registry.versions())

    def list_holders(self):
        """List the versions that have the person's id in any file."""
        files = (self.folder / "registry/m/versions").glob("*/**/*.json")
        return {path.relative_to(self.folder).parts[3] for path in files if PERSON in path.read_text()}

    def knows_person(self):
        return self.registry.get_production_version().name in self.list_holders()


def check_command(job, command, moment, action, *, may_conflict):
    """Run a command while another writer acts. It must end well, or with a conflict that a rerun resolves."""
    if command == "monitor":
        job.score()
    with other_writer(lambda: job.change(action), MOMENTS[command][moment]):
        result = job.run(command)
    if is_conflict(result):
        assert may_conflict, result.text
        status = job.registry.read_status()
        assert (job.list_versions(), status.production.name, status.quarantine) == (("000001",), "000001", ())
        assert not list(job.folder.glob("registry/m/monitor/*/*.json"))
        assert not is_conflict(job.run(command))
    if command in ("retrain", "erase"):
        # An erasure lists exactly the versions that hold lost rows only if each manifest describes what was read.
        planned = erase(job.config).versions
        assert job.list_versions()[-1] == job.registry.get_production_version().name == "000002"
        if action == "delete":
            assert job.list_holders() <= {*planned}
        else:
            assert planned == ()
    else:
        stored = json.loads((job.folder / "result.json").read_text())
        counted = stored["steps"][-1]["rows"] if command == "replay" else stored["observations"][-1]["labeled"]
        assert counted in (70, {"append": 75, "delete": 55}.get(action))

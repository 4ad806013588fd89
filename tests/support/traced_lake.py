"""A retraining job on a lake in memory, whose rows leave a trace in every file that has learned from them."""

import re
import shutil
import zlib
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.lake.erasure.api import erase_lost_rows
from sparkdl.lake.partitions.manifest import Manifest, Partition
from tests.support.lakes import CheckedTables, Nights, run_night

ROWS = 40
SECTIONS = {
    "data": {"features": ["x", "tag"]},
    "model": {"name": None, "bags": None, "layers": [{"kind": "dense", "units": 1}]},
    "optimizer": {"name": "adam", "lr": 0.1},
    "training": {"epochs": 1, "batch_size": 16, "dashboard": False},
}


def find_tags(folder):
    """Return the values of the column `tag` that any file in a folder contains."""
    files = (path for path in Path(folder).rglob("*") if path.is_file())
    return {tag.decode() for path in files for tag in re.findall(rb"(?:shop|person)-\d+-\d+\.", path.read_bytes())}


class TracedLake(CheckedTables):
    """Like files, each write has a new digest. The hashes of the contents are those of the rows."""

    def __init__(self, config):
        super().__init__(config, {})
        self._writes = count()
        self._digests = {}
        self._kind = "tables"

    def write(self, day, rows=None):
        """Write the given rows, or new ones of which a quarter belong to one person."""
        number = next(self._writes)
        if rows is None:
            x, noise = np.random.default_rng(number).normal(size=(2, ROWS))
            tags = np.where(np.arange(ROWS) % 4, f"shop-{day}-{number}.", f"person-{day}-{number}.")
            rows = pa.table({"x": x, "tag": tags, "y": 2 * x + 0.1 * noise})
            if any("extra" in other.column_names for other in self.values()):
                rows = rows.append_column("extra", pc.abs(rows["x"]))
        self[day] = rows
        self._digests[day] = str(number)

    def break_labels(self, day):
        self.write(day)
        self.write(day, self[day].set_column(2, "y", pa.array(np.zeros(ROWS))))

    def delete_person(self, day):
        self.write(day, self[day].filter(pc.starts_with(self[day]["tag"], "shop")))

    def append(self, day):
        earlier = self[day]
        self.write(day)
        self.write(day, pa.concat_tables([earlier, self[day]]))

    def rescale_labels(self, day):
        """Write new rows whose fault only a model can find."""
        self.write(day)
        self.write(day, self[day].set_column(2, "y", pc.multiply(self[day]["y"], 1000.0)))

    def compact(self, day):
        self.write(day, self[day][::-1])

    def correct_labels(self, day):
        self.write(day, self[day].set_column(2, "y", pc.multiply(self[day]["y"], 1.01)))

    def anonymize(self, day):
        self.write(day, self[day].set_column(1, "tag", pc.replace_substring(self[day]["tag"], "person", "nobody")))

    def expire(self):
        if len(self) > 3:
            del self[min(self)]

    def move(self):
        for day in self:
            self.write(day, self[day])

    def convert(self):
        self._kind = "delta" if self._kind == "tables" else "tables"
        self.move()

    def backfill(self):
        for day, rows in self.items():
            self.write(day, rows.select(["x", "tag", "y"]).append_column("extra", pc.abs(rows["x"])))

    def list_tags(self):
        return {tag for rows in self.values() for tag in rows["tag"].to_pylist()}

    @property
    def _columns(self):
        return self.config.data.spec.required_columns

    def list_partitions(self, until):
        since = self.config.lake.since
        days = (day for day in self if int(since or 0) <= day <= int(until))
        partitions = tuple(Partition(str(day), self._digests[day]) for day in days)
        return Manifest(self._kind, "int", partitions, since, until, columns=self._columns)

    def hash_rewritten_partitions(self, manifest, trained_manifest):
        return {p.value: self._hash(p, trained_manifest.columns).fingerprint for p in manifest.partitions}

    def reconcile_compacted_partitions(self, manifest, trained_manifest):
        current = {p.value: self._hash(p) for p in manifest.partitions}

        def update(p):
            now = current.get(p.value, p)
            is_same = now.digest == p.digest or now.fingerprint == p.fingerprint
            return p._replace(digest=now.digest, fingerprint=now.fingerprint) if is_same else p

        return replace(trained_manifest, kind=manifest.kind, partitions=tuple(map(update, trained_manifest.partitions)))

    def verify_row_counts(self, manifest, window, rows):
        return replace(manifest, partitions=tuple(map(self._hash, manifest.partitions)))

    def _hash(self, partition, columns=()):
        rows = self[int(partition.value)].select(columns or self._columns)
        hashes = sorted(zlib.crc32(repr(row).encode()) for row in rows.to_pylist())
        sketch = {*hashes[:8], *(each for each in map(int, partition.sketch.split()) if each in hashes)}
        fingerprint = f"{rows.column_names}:{len(hashes)}:{sum(hashes)}"
        return partition._replace(fingerprint=fingerprint, sketch=" ".join(map(str, sketch)))


class TracedJob(Nights):
    """A job with the adaptive policy and a linear model. Its lake starts with the partitions 1 to `days`."""

    def __init__(self, folder, days, **sections):
        super().__init__(folder, {}, **(SECTIONS | sections))
        self.lake = TracedLake(self.configure())
        for day in range(1, days + 1):
            self.lake.write(day)

    def copy_to(self, folder):
        """Copy a job whose lake has not been changed."""
        shutil.copytree(self.folder, folder, dirs_exist_ok=True)
        return TracedJob(folder, len(self.lake), **self.sections)

    def run_from_scratch(self, as_of, **sections):
        self.lake.config = self.configure(**sections)
        return run_night(self.lake.config, self.registry, self.lake, as_of, from_scratch=True)

    def erase(self, **options):
        def open_lake(config):
            self.lake.config = config
            return nullcontext(self.lake)

        options = {"confirm": True, "reason": "a request"} | options
        return erase_lost_rows(self.configure(), self.registry, open_lake, **options)

    def list_learned(self):
        """List the partitions that the production version has learned."""
        manifest = self.registry.read_manifest(self.registry.get_production_version())
        return [int(value) for value in manifest.partition_values]

    def list_quarantined(self):
        return sorted(int(entry.partition) for entry in self.registry.read_status().quarantine)

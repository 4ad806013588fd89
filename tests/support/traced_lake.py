"""A retraining job on a lake in memory, whose rows leave a trace in every file that has learned from them."""

import re
import shutil
import zlib
from dataclasses import replace
from itertools import count
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.lake._erasure import erase_lost_rows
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

    def write(self, day, rows=None):
        """Write the given rows, or new ones of which a quarter belong to one person."""
        number = next(self._writes)
        if rows is None:
            x, noise = np.random.default_rng(number).normal(size=(2, ROWS))
            tags = np.where(np.arange(ROWS) % 4, f"shop-{day}-{number}.", f"person-{day}-{number}.")
            rows = pa.table({"x": x, "tag": tags, "y": 2 * x + 0.1 * noise})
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

    def list_tags(self):
        return {tag for rows in self.values() for tag in rows["tag"].to_pylist()}

    def list_partitions(self, until):
        partitions = tuple(Partition(str(day), self._digests[day]) for day in self if day <= int(until))
        return Manifest("tables", "int", partitions, until=until)

    def reconcile_compacted_partitions(self, manifest, trained_manifest):
        digests = {(p.value, self._hash(p).fingerprint): p.digest for p in manifest.partitions}
        same = (p._replace(digest=digests.get((p.value, p.fingerprint), p.digest)) for p in trained_manifest.partitions)
        return replace(trained_manifest, partitions=tuple(same))

    def verify_row_counts(self, manifest, window, rows):
        return replace(manifest, partitions=tuple(map(self._hash, manifest.partitions)))

    def _hash(self, partition):
        hashes = sorted(zlib.crc32(repr(row).encode()) for row in self[int(partition.value)].to_pylist())
        sketch = {*hashes[:8], *(each for each in map(int, partition.sketch.split()) if each in hashes)}
        return partition._replace(fingerprint=f"all:{len(hashes)}:{sum(hashes)}", sketch=" ".join(map(str, sketch)))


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
        return run_night(self.configure(**sections), self.registry, self.lake, as_of, from_scratch=True)

    def erase(self, confirm=True, as_of=None, all_versions=False):
        return erase_lost_rows(self.configure(), self.registry, self.lake, confirm, "a request", as_of, all_versions)

    def list_learned(self):
        """List the partitions that the production version has learned."""
        manifest = self.registry.read_manifest(self.registry.get_production_version())
        return [int(value) for value in manifest.partition_values]

    def list_quarantined(self):
        return sorted(int(entry.partition) for entry in self.registry.read_status().quarantine)

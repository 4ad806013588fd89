"""A small in-memory lake, and a retraining configuration that runs on it without Spark."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl.config import Config
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.window import TrainingWindow
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.runner import RetrainResult, RetrainRun

ROWS = 60
TABLES: dict[str, Any] = {
    "data": {"features": ["x", "z"], "label": "y", "standardize": True},
    "model": {"layers": [{"kind": "dense", "units": 2}]},
    "optimizer": {"name": "adam", "lr": 0.05},
    "training": {"epochs": 2, "batch_size": 20, "workers": 1},
    "lake": {"path": "lake", "partition": "day", "type": "int"},
    "window": {"replay": 0.0},
    "evaluation": {"holdout": 1, "holdout_fraction": 0.0, "metric": "accuracy", "confidence": 0.05},
    "registry": {"path": "registry", "name": "blobs"},
}


class Rows(NamedTuple):
    fresh: pa.Table
    train: pa.Table
    holdout: pa.Table
    older: pa.Table | None


@dataclass
class Findings:
    rows: Mapping[str, int]
    stops: tuple[str, ...] = ()
    moved: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    drift: Mapping[str, float] = field(default_factory=dict)
    statistics: Mapping[str, Any] = field(default_factory=dict)

    def write_report(self, files: Any, folder: str) -> None:
        files.write_bytes(f"{folder}/index.html", b"<p>fine</p>")


class Tables(dict[int, pa.Table]):
    """A lake of tables in memory, by day."""

    stops: tuple[str, ...] = ()

    def list_partitions(self, until: str) -> Manifest:
        days = [day for day in self if day <= int(until)]
        partitions = tuple(Partition(str(day), f"{zlib.crc32(str(self[day].to_pydict()).encode())}") for day in days)
        return Manifest("tables", "int", partitions, until=until)

    def reconcile_compacted_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> Manifest:
        return trained_manifest

    def verify_row_counts(self, manifest: Manifest, window: TrainingWindow, rows: Rows) -> Manifest:
        return manifest

    def read_training_window(self, manifest: Manifest, window: TrainingWindow, info: Any = None) -> Rows:
        fresh, train, holdout = (self.concat(values) for values in (window.fresh, window.train, window.holdout))
        return Rows(fresh, train, holdout, None)

    def check_data_quality(
        self, rows: Rows, window: TrainingWindow, reference_statistics: Mapping[str, Any] | None
    ) -> Findings:
        return Findings({value: len(self[int(value)]) for value in window.fresh}, self.stops)

    def concat(self, values: tuple[str, ...]) -> pa.Table:
        return pa.concat_tables(self[int(value)] for value in values)


def day(seed: int, flipped: bool = False) -> pa.Table:
    """Draw points of class "a" around (1, 1) and class "b" around (-1, -1), optionally with flipped labels."""
    rng = np.random.default_rng(seed)
    y = rng.integers(0, 2, ROWS)
    x, z = rng.normal(1 - 2 * y, 0.7, (2, ROWS))
    return pa.table({"x": x, "z": z, "y": np.where(y ^ flipped, "b", "a")})


def run_night(
    config: Config, registry: Registry, lake: Tables, as_of: int, force: bool = False, from_scratch: bool = False
) -> RetrainResult:
    return RetrainRun(config, registry, lake, str(as_of), force, from_scratch).run()

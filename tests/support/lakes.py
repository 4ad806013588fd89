"""A small in-memory lake, and a retraining configuration that runs on it without Spark."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa

import sparkdl
from sparkdl.config import Config, from_dict
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.partitions.window import TrainingWindow
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.run.runner import RetrainResult, RetrainRun
from sparkdl.lake.validation.checks import DataQualityReport, run_data_quality_checks
from sparkdl.lake.validation.statistics import ColumnNamesByType, DataProfile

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
    ruined: Mapping[str, str] = field(default_factory=dict)
    profile: None = None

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

    def hash_rewritten_partitions(self, manifest: Manifest, trained_manifest: Manifest) -> dict[str, str]:
        return {}

    def verify_row_counts(self, manifest: Manifest, window: TrainingWindow, rows: Rows) -> Manifest:
        return manifest

    def read_training_window(self, manifest: Manifest, window: TrainingWindow, info: Any = None) -> Rows:
        fresh, train, holdout = (self.concat(values) for values in (window.fresh, window.train, window.holdout))
        return Rows(fresh, train, holdout, None)

    def check_data_quality(
        self, rows: Rows, window: TrainingWindow, reference_statistics: Mapping[str, Any] | None
    ) -> Findings:
        return Findings({value: len(self[int(value)]) for value in window.fresh}, self.stops)

    def locate_invalid_row(self, error: Exception) -> Exception:
        return error

    def concat(self, values: tuple[str, ...]) -> pa.Table:
        return pa.concat_tables(self[int(value)] for value in values)


class CheckedTables(Tables):
    """A lake in memory with held-out rows and the real data checks, as the adaptive policy needs them."""

    def __init__(self, config: Config, tables: Mapping[int, pa.Table]) -> None:
        super().__init__(tables)
        self.config = config
        self.read = set[str]()

    def list_partitions(self, until: str) -> Manifest:
        partitions = tuple(Partition(str(day), str(id(self[day]))) for day in self if day <= int(until))
        return Manifest("tables", "int", partitions, until=until)

    def read_training_window(self, manifest: Manifest, window: TrainingWindow, info: Any = None) -> Rows:
        self.read |= {*window.train, *window.replay, *window.holdout}
        holdout = self.select(window.holdout, True) if window.known else self.concat(window.holdout)
        train = self.select((*window.train, *(window.replay if window.is_adaptive else ())), False)
        older = self.select(window.older, True) if window.older else None
        return Rows(self.concat(window.fresh), train, holdout, older)

    def check_data_quality(self, rows: Rows, window: TrainingWindow, reference_statistics: Any) -> DataQualityReport:
        spec = self.config.data.spec
        fresh = rows.fresh
        names = [*spec.features, *spec.label_columns]
        numbers = [n for n in names if pa.types.is_floating(fresh[n].type) or pa.types.is_integer(fresh[n].type)]
        others = [name for name in names if pa.types.is_nested(fresh[name].type) or fresh[name].type == pa.binary()]
        categories = [name for name in names if name not in (*numbers, *others)]
        columns = [fresh[PARTITION], np.random.default_rng(0).integers(1 << 62, size=len(fresh))]
        columns += [fresh[name].cast("double") for name in numbers] + [fresh[n].cast("string") for n in categories]
        columns += [fresh[name].is_null() for name in others]
        profile = DataProfile(ColumnNamesByType(tuple(numbers), tuple(categories), tuple(others)), label=spec.label)
        for batch in pa.table({str(i): column for i, column in enumerate(columns)}).to_batches():
            profile.add(batch)
        return run_data_quality_checks(profile, window.fresh, spec.label, self.config.checks, reference_statistics)

    def concat(self, values: tuple[str, ...]) -> pa.Table:
        tables = (self[int(v)].append_column(PARTITION, pa.repeat(v, len(self[int(v)]))) for v in values)
        return pa.concat_tables(tables, promote_options="default")

    def select(self, values: tuple[str, ...], held_out: bool) -> pa.Table:
        draws = np.concatenate([np.random.default_rng((int(v), 9)).random(len(self[int(v)])) for v in values])
        return self.concat(values).filter((draws < self.config.evaluation.holdout_fraction) == held_out)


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


def line(seed: int, rows: int = 300, offset: float = 10.0, noise: float = 0.1) -> pa.Table:
    """Draw y = offset + 2 x + z + noise."""
    x, z, error = np.random.default_rng(seed).normal(size=(3, rows))
    return pa.table({"x": x, "z": z, "y": offset + 2 * x + z + noise * error})


class Nights:
    """Runs retraining with the default policy and one small network. Sections update the default ones."""

    def __init__(self, folder: Any, tables: Mapping[int, pa.Table], **sections: Any) -> None:
        self.folder = str(folder)
        self.sections = sections
        self.registry = Registry.at(f"{folder}/registry", "m")
        self.lake = CheckedTables(self.configure(), tables)

    def configure(self, **sections: Any) -> Config:
        merged: dict[str, Any] = {
            "data": {"features": ["x", "z"], "label": "y", "task": "regression"},
            "model": {"name": "tabular", "bags": 1},
            "training": {"workers": 1},
            "lake": {"path": "lake", "partition": "day", "type": "int"},
            "registry": {"path": "registry", "name": "m"},
        }
        for name, keys in (*self.sections.items(), *sections.items()):
            merged[name] = {key: value for key, value in (merged.get(name, {}) | keys).items() if value is not None}
        return from_dict(merged, folder=self.folder)

    def run(self, as_of: int, force: bool = False, **sections: Any) -> RetrainResult:
        self.lake.config = self.configure(**sections)
        return run_night(self.lake.config, self.registry, self.lake, as_of, force)

    @property
    def production(self) -> sparkdl.TrainedModel:
        return sparkdl.load(self.registry.get_production_version().model_path)

    def measure(self, rows: pa.Table) -> float:
        """Return the production model's mean squared error."""
        return float(np.mean((self.production.predict(rows).ravel() - rows["y"].to_numpy()) ** 2))

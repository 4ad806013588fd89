"""Today's code updates a registry of each kind of model that the previous release wrote, without its base model."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

from sparkdl.lake import Registry
from sparkdl.lake.adaptive.refit import has_model_changed
from sparkdl.lake.api import use_registered_base
from sparkdl.lake.erasure.settings import restore_config
from sparkdl.lake.partitions.manifest import Partition
from sparkdl.tasks.registry import BUILT_IN
from tests.support import released_registries
from tests.support.draws import GRID
from tests.support.lakes import CheckedTables, Tables, run_night
from tests.support.quality import UNRELEASED_PROGRAMS
from tests.support.released_registries import DAYS, KINDS
from tests.support.released_runs import narrow_forecaster
from tests.support.releases import GOLDEN, PREVIOUS_RELEASE, read_records

pytestmark = pytest.mark.usefixtures("one_core")

RECORDS = read_records("registries.json")
UPDATED = [kind for release, kind in RECORDS if release == PREVIOUS_RELEASE]
# Of the older releases, the kinds that keep their own reading.
SCORED = [key for key in RECORDS if GRID == "all" or key[0] == PREVIOUS_RELEASE or key[1] in ("tagging", "generation")]
# One kind for each type of column whose stored statistics the data checks read. All kinds are updated without Spark.
ON_SPARK = UPDATED if GRID == "all" else ["classification", "lora", "named_image_model", "tagging", "recommendation"]


class ReleasedLake(CheckedTables):
    """A release's lake in memory. It lists the partitions that the release has learned as unchanged."""

    def __init__(self, config, registry):
        super().__init__(config, {day: pq.read_table(f"lake/day={day}") for day in range(DAYS)})
        self.learned = registry.read_manifest(registry.get_production_version())

    def list_partitions(self, until):
        partitions = {str(day): Partition(str(day), "new") for day in self}
        partitions |= {partition.value: partition for partition in self.learned.partitions}
        return replace(self.learned, partitions=tuple(partitions.values()), until=until)

    def check_data_quality(self, rows, window, reference_statistics):
        checks = CheckedTables if window.is_adaptive else Tables  # the real checks in memory need a label
        return checks.check_data_quality(self, rows, window, reference_statistics)


@pytest.fixture
def restore(tmp_path, monkeypatch):
    """Return a function that copies a release's lake and one of its registries to the relative paths that they had."""

    def copy(release, kind):
        for folder in (Path("lake"), Path("registries", kind)):
            shutil.copytree(GOLDEN / release / "retraining" / folder, folder)
        return Registry.at("registries", kind)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    return copy


def test_every_task_has_a_kind_and_every_kind_its_registry():
    assert KINDS.keys() >= BUILT_IN
    assert {*UPDATED} == KINDS.keys() - UNRELEASED_PROGRAMS.keys()


@pytest.mark.parametrize(("release", "kind"), SCORED)
def test_the_model_and_its_settings_are_unchanged(release, kind, restore):
    production = restore(release, kind).get_production_version()
    np.testing.assert_allclose(released_registries.score(kind), RECORDS[release, kind], rtol=1e-3, atol=1e-5)
    config = released_registries.configure(kind)
    assert not has_model_changed(config, production)
    assert restore_config(config, production, ())[1] == []


@pytest.mark.parametrize("kind", ON_SPARK)
def test_the_next_run_updates_the_model(kind, restore, spark):
    registry = restore(PREVIOUS_RELEASE, kind)
    assert_is_update(released_registries.retrain(kind, DAYS - 1, spark).record, registry)


@pytest.mark.long
@pytest.mark.parametrize("kind", UPDATED)
def test_the_next_run_updates_the_model_without_spark(kind, restore):
    registry = restore(PREVIOUS_RELEASE, kind)
    config = use_registered_base(released_registries.configure(kind))
    with narrow_forecaster():
        assert_is_update(run_night(config, registry, ReleasedLake(config, registry), DAYS - 1).record, registry)


def assert_is_update(record, registry):
    assert registry.version(record["version"]).parent == "000001"
    assert record.get("training", {}).get("refit") is None

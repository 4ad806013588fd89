"""Today's code updates a registry of each kind of model that the previous release wrote, without its base model."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest

from sparkdl.lake import Registry
from sparkdl.lake.adaptive.refit import has_model_changed
from sparkdl.lake.erasure.settings import restore_config
from sparkdl.tasks.registry import BUILT_IN
from tests.support import released_registries
from tests.support.quality import UNRELEASED_PROGRAMS
from tests.support.quality_records import PREVIOUS_RELEASE
from tests.support.released_registries import DAYS, KINDS
from tests.support.releases import GOLDEN, read_records

pytestmark = pytest.mark.usefixtures("one_core")

RECORDS = read_records("registries.json")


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
    recorded = {kind for release, kind in RECORDS if release == PREVIOUS_RELEASE}
    assert recorded == KINDS.keys() - UNRELEASED_PROGRAMS.keys()


@pytest.mark.parametrize(("release", "kind"), RECORDS)
def test_the_model_and_its_settings_are_unchanged(release, kind, restore):
    production = restore(release, kind).get_production_version()
    np.testing.assert_allclose(released_registries.score(kind), RECORDS[release, kind], rtol=1e-3, atol=1e-5)
    config = released_registries.configure(kind)
    assert not has_model_changed(config, production)
    assert restore_config(config, production, ())[1] == []


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind for release, kind in RECORDS if release == PREVIOUS_RELEASE])
def test_the_next_run_updates_the_model(kind, restore, spark):
    registry = restore(PREVIOUS_RELEASE, kind)
    record = released_registries.retrain(kind, DAYS - 1, spark).record
    assert registry.version(record["version"]).parent == "000001"
    assert record.get("training", {}).get("refit") is None

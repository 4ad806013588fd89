"""A key that a later release adds is no change of the settings, unless the user gives it another value."""

from __future__ import annotations

import json
import zlib
from pathlib import Path

import numpy as np
import pytest

from sparkdl import CheckpointPlan
from sparkdl.apps.tabular.network_files import NetworkFiles, TrainedNetwork
from sparkdl.backends import LocalBackend
from sparkdl.cli.registry import _flatten_metadata
from sparkdl.config import from_dict
from sparkdl.config.load import to_full_dict
from sparkdl.config.settings import describe_hyperparameter_changes, flatten_settings
from sparkdl.lake import Registry
from sparkdl.lake.adaptive.refit import has_model_changed
from sparkdl.lake.erasure.settings import restore_config
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.version import Version
from sparkdl.lake.run.warm_start import IDENTITY, plan_checkpoints
from sparkdl.nn import Layout
from sparkdl.strategies import ModelAveraging
from tests.support import releases
from tests.support.released_registries import KINDS

SECTIONS = {
    "data": {"features": ["note"], "label": "y", "columns": {"note": {"kind": "text", "hash": 16}}},
    "model": {"layers": [{"kind": "dense", "units": 2}]},
    "loss": {"name": "softmax_cross_entropy"},
    "lake": {"path": "lake", "partition": "day"},
    "registry": {"path": "registry", "name": "notes"},
}
NEWER_KEYS = [
    ("data", "columns", "note", "head"),
    ("data", "columns", "note", "dim"),
    ("data", "pad"),
    ("data", "scale"),
    ("model", "layers", 0, "bias"),
    ("loss", "label_smoothing"),
    ("optimizer", "eps"),
    ("training", "effort"),
    ("checkpoint",),
]


def remove_key(settings, path):
    """Remove a key from dumped settings, in place, as if the release that stored them had lacked it."""
    *parents, key = path
    if len(path) == 2:
        settings["omitted"].get(path[0], {}).pop(key, None)
    for name in parents:
        settings = settings[name]
    del settings[key]


def store(config, without=None):
    settings = json.loads(json.dumps(to_full_dict(config)))
    if without:
        remove_key(settings, without)
    return Version("000001", "", {"config": settings, "evaluation": {}})


@pytest.mark.parametrize("path", NEWER_KEYS, ids=str)
def test_a_default_is_no_change_for_retraining_erasure_and_diff(path):
    config = from_dict(SECTIONS)
    version = store(config, without=path)
    assert not has_model_changed(config, version)
    assert restore_config(config, version, ()) == (config, [])
    assert _flatten_metadata(version) == _flatten_metadata(store(config))


def test_another_value_of_a_newer_key_is_a_change():
    version = store(from_dict(SECTIONS), without=("data", "columns", "note", "dim"))
    data = SECTIONS["data"] | {"columns": {"note": {"kind": "text", "hash": 16, "dim": 4}}}
    assert has_model_changed(from_dict(SECTIONS | {"data": data}), version)


@pytest.mark.parametrize("folder", sorted(releases.GOLDEN.glob("*/production")), ids=lambda path: path.parent.name)
def test_the_settings_of_every_release_are_unchanged(folder, tmp_path):
    production = Registry.at(str(folder / "registry"), "golden").get_production_version()
    assert not has_model_changed(releases.configure_production(tmp_path), production)


@pytest.mark.parametrize("path", NEWER_KEYS, ids=str)
def test_an_interrupted_run_keeps_its_checkpoints_until_the_user_changes_a_setting(path, tmp_path):
    def plan(sections):
        return Path(plan_checkpoints(from_dict(sections), registry, None, Manifest("day", "date", ())).folder)

    registry = Registry.at(str(tmp_path), "notes")
    folder = plan(SECTIONS)
    identity = json.loads((folder / IDENTITY).read_text())
    remove_key(identity[-1], path)
    text = json.dumps(identity, sort_keys=True)
    folder = folder.rename(folder.with_name(f"{zlib.crc32(text.encode()):08x}"))
    (folder / IDENTITY).write_text(text)
    assert plan(SECTIONS) == plan(SECTIONS) == folder
    assert plan(SECTIONS | {"optimizer": {"name": "adam"}}) != folder
    assert not folder.exists()


@pytest.mark.parametrize(
    ("kind", "name"), [("classification", "f5440b2d"), ("ngrams", "ee4c5ad4"), ("text_pairs", "c9a7b58f")]
)
def test_an_interrupted_run_of_0_7_keeps_its_checkpoints(kind, name, tmp_path, caplog):
    """The folder names are those of sparkdl 0.7.0. If a new key of [data] fails this test, add it to `NEWER_KEYS`."""
    registry = Registry.at(str(tmp_path), "notes")
    for each in (name, "0" * 8):
        Path(registry.root, "work", each).mkdir(parents=True)
    config = from_dict(KINDS[kind] | {"lake": {"path": "/lake", "partition": "day"}})
    plan_checkpoints(config, registry, None, Manifest("day", "date", ()))
    assert [path.name for path in Path(registry.root, "work").iterdir()] == [name]
    assert "deleting the checkpoints" in caplog.text


def test_an_interrupted_run_drops_its_checkpoints_if_a_key_that_selects_the_policy_is_removed(tmp_path):
    registry = Registry.at(str(tmp_path), "notes")
    configs = from_dict(SECTIONS | {"evaluation": {"holdout": 2}}), from_dict(SECTIONS)
    first, second = (plan_checkpoints(each, registry, None, Manifest("day", "date", ())).folder for each in configs)
    assert first != second


def test_a_checkpoint_ignores_that_a_newer_option_is_omitted():
    now = flatten_settings(strategy=ModelAveraging())
    old = {key: value for key, value in now.items() if key != "strategy.optimizer_state"}
    old["strategy.omitted"] = ["period"]
    assert describe_hyperparameter_changes(old, now) == []
    assert describe_hyperparameter_changes(old, flatten_settings(strategy=ModelAveraging(period=8)))
    given = {"data.scale": 1.0, "omitted": ["scale"]}
    assert describe_hyperparameter_changes(given, given | {"training.new": 0, "omitted": ["scale", "new"]}) == []
    assert describe_hyperparameter_changes(given | {"omitted": []}, given)


def test_a_finished_network_is_kept_despite_a_newer_key(tmp_path):
    checkpoints = CheckpointPlan(str(tmp_path)).create_writer(LocalBackend(), Layout({}), {}, None)
    (tmp_path / "networks").mkdir()
    NetworkFiles(checkpoints, [{"data.scale": 0.1}, 3], False).write(1, "job", TrainedNetwork(np.ones(2), 3, 9))
    assert NetworkFiles(checkpoints, [{"data.scale": 0.1, "data.new": 0}, 3], True).read(1, "job").epoch == 3
    assert NetworkFiles(checkpoints, [{"data.scale": 0.2}, 3], True).read(1, "job") is None
    assert NetworkFiles(checkpoints, [{"data.scale": 0.1}, 4], True).read(1, "job") is None

"""A stored model is trained further after the pretrained model that it was made from has been deleted."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import lake, tuning
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.base_models import use_stored_base
from tests.support import released_registries
from tests.support.commands import require_success
from tests.support.released_registries import KINDS, PRETRAINED, configure, make_rows

pytestmark = pytest.mark.usefixtures("one_core")

NAMED = ["named_encoder", "named_image_model", "tagging", "generation"]
COLUMNS = ["frozen_encoder", "lora", "image_column", "text_pairs"]
ROWS = make_rows(0)
TRAINING = {"epochs": 1}


@pytest.fixture(autouse=True)
def _base_models(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    released_registries.copy_pretrained_models()


def delete_base_models():
    for name in PRETRAINED:
        shutil.rmtree(name)


def fit(kind, **options):
    net = KINDS[kind]["model"] | ({"name": str(Path(KINDS[kind]["model"]["name"]).resolve())} if kind in NAMED else {})
    return sparkdl.fit(ROWS, net, KINDS[kind]["data"], training=TRAINING, workers=1, **options)


@pytest.mark.long
@pytest.mark.parametrize("kind", NAMED + COLUMNS)
def test_the_same_call_fine_tunes_and_resumes(kind):
    first = fit(kind)
    first.save("model")
    delete_base_models()
    assert fit(kind, weights=first).updates
    assert fit(kind, weights="model", checkpoints="checkpoints").updates
    assert not fit(kind, weights="model", checkpoints="checkpoints").updates
    assert sparkdl.fit(ROWS, weights="model", epochs=1, workers=1).evaluate(ROWS, 1)["loss"] > 0


@pytest.mark.long
def test_a_relative_folder_is_not_needed_by_fits_searches_and_commands():
    name = "bert"  # which looks like no model's name once the folder is gone
    data = {"features": ["text"], "label": "label", "valid_fraction": 0.25}
    sparkdl.fit(ROWS, name, data, epochs=1, workers=1).save("model")
    delete_base_models()
    assert sparkdl.fit(ROWS, weights="model", epochs=1, workers=1).updates
    assert sparkdl.fit(ROWS, name, label="label", weights="model", epochs=1, workers=1).updates
    options = {"weights": "model", "training": TRAINING, "slots": 1}
    result = tuning.search(ROWS, name, data, {"optimizer.lr": [0.01]}, sampler="grid", **options)
    assert [record.error for record in result.records] == [None]
    pq.write_table(ROWS.select(["text", "label"]), "rows.parquet")
    keys = {"model.name": name, "model.weights": "model", "training.epochs": 1, "training.backend": "threads"}
    overrides = [f"--set={key}={json.dumps(value)}" for key, value in keys.items()]
    require_success("train", "--data", "rows.parquet", "--label", "label", "--output", "tuned", *overrides)
    Path("job.toml").write_text('[data]\ntrain = "rows.parquet"\nfeatures = ["text"]\nlabel = "label"\n')
    require_success("train", "job.toml", "--output", "configured", *overrides)


def test_a_folder_that_holds_another_model_by_now_is_read_again():
    sparkdl.fit(ROWS, "bert", label="label", features=["text"], epochs=1, workers=1).save("model")
    config = from_dict({"data": {"train": "rows.csv", "features": ["text"], "label": "label"}, "model": "bert"})
    shutil.rmtree("bert")
    assert use_stored_base(config, "model").resolve_spec().task_name is None
    shutil.copytree("llama", "bert")
    assert use_stored_base(config, "model").resolve_spec().task_name == "generation"


def test_a_name_that_no_stored_model_has_is_unknown(spark):
    with pytest.raises(ConfigError, match=r'model\.name .*"xgboost"'):
        lake.retrain(configure("named_encoder", model={"name": "xgboost"}), "1", spark=spark)
    with pytest.raises(ConfigError, match=r'model\.name .*"xgboost"'):
        from_dict({"data": {"train": "rows.csv", "features": ["a"], "label": "y"}, "model": {"name": "xgboost"}})


@pytest.mark.parametrize(
    ("kind", "policy"), [("named_encoder", "adaptive"), ("frozen_encoder", "adaptive"), ("generation", "holdout")]
)
def test_retraining_updates_and_only_a_run_from_scratch_fails(kind, policy, spark, caplog):
    released_registries.write_lake()
    sections = {"window": {"policy": policy}, "evaluation": {"margin": 10.0}}
    lake.retrain(configure(kind, **sections), "1", spark=spark)
    delete_base_models()
    config = configure(kind, **sections)
    (result,) = lake.retrain_range(config, "3", "3", spark=spark)
    registry = lake.Registry.at("registries", kind)
    assert registry.version(result.record["version"]).parent == "000001"
    assert ("the history has doubled" in caplog.text) is (policy == "adaptive")
    before = registry.versions(), registry.get_production_version()
    with pytest.raises(ConfigError, match=r"from scratch needs .*'(bert|llama)'"):
        lake.retrain(config, "4", spark=spark, from_scratch=True)
    assert (registry.versions(), registry.get_production_version()) == before

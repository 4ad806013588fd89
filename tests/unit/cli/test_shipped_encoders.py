"""Encoders reach a driver that has neither their folder nor a connection."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest

from sparkdl import pretrained
from sparkdl.cli._encoders import stage_encoders
from sparkdl.cli.commands import train
from sparkdl.errors import ConfigError
from sparkdl.pretrained.shipped import ShippedModel, find_shipped_model, write_archive
from tests.support.pretrained import GOLDEN, TEXTS

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def become_driver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARK_YARN_STAGING_DIR", "hdfs:///staging")
    monkeypatch.setenv("PYSPARK_GATEWAY_PORT", "1")


def stage(encoder: str) -> str | None:
    Path("job.toml").write_text('[data.columns]\nbody = { kind = "text", encoder = "replaced" }\n')
    return stage_encoders(train.parse_args(["job.toml", "--set", f"data.columns.body.encoder={encoder}"]), Path.cwd())


def test_a_local_folder_travels_with_the_submission(monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(GOLDEN / "bert", "my models/bert")
    original = pretrained.load("my models/bert")
    assert stage("my models/bert") is not None
    shutil.rmtree("my models")
    with pytest.raises(ConfigError, match="my models/bert"):  # only a cluster's driver looks into the archive
        pretrained.load("my models/bert")
    become_driver(monkeypatch)
    shipped = pretrained.load("my models/bert", revision=original.revision)
    assert shipped.revision == original.revision
    np.testing.assert_array_equal(shipped.encode(TEXTS), original.encode(TEXTS))


def test_a_network_is_shipped_whatever_modules_it_lists() -> None:
    shutil.copytree(GOLDEN / "bert", "reranker")
    Path("reranker/modules.json").write_text('[{"path": "", "type": "sentence_transformers.models.Transformer"}]')
    Path("job.toml").write_text('model = "reranker"\n')
    assert stage_encoders(train.parse_args(["job.toml"]), Path.cwd()) is not None
    with pytest.raises(ConfigError, match=r"modules\.json"):
        stage("reranker")


def test_a_hub_model_keeps_its_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = {path.name: path.read_bytes() for path in (GOLDEN / "bert").iterdir()}
    write_archive(tmp_path, [ShippedModel("owner/bert", None, "abc123", files)])
    become_driver(monkeypatch)
    assert pretrained.load("owner/bert").revision == "abc123"
    assert pretrained.load("owner/bert", revision="abc123").revision == "abc123"
    assert find_shipped_model("owner/bert", "another") is None


def test_urls_are_left_to_the_driver_and_bad_folders_are_rejected() -> None:
    assert stage("hdfs:///models/bert") is None
    assert stage("/on/the/default/file/system") is None
    Path("empty").mkdir()
    with pytest.raises(ConfigError, match="empty"):
        stage("empty")


def test_a_url_gives_the_same_encoder_as_its_folder(tmp_path: Path) -> None:
    assert pretrained.load(f"file://{GOLDEN}/bert/").revision == pretrained.load(GOLDEN / "bert").revision
    with pytest.raises(ConfigError, match="existing folder on a store"):
        pretrained.load(f"file://{tmp_path}/absent")

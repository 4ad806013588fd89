"""MLflow's "champion" alias follows the production version."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.__main__ import main
from sparkdl.config import from_dict
from sparkdl.errors import IncompleteError
from sparkdl.lake.registry.mlflow import sync_champion_alias
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import LocalFiles
from tests.support.lakes import TABLES, Tables, day, run_night
from tests.support.traced_lake import TracedJob, find_tags

mlflow = pytest.importorskip("mlflow")
pytest.importorskip("sqlalchemy")  # for MLflow's SQLite store

pytestmark = pytest.mark.long


@pytest.mark.filterwarnings("ignore")
def test_alias_follows_promotion_and_rollback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    registry = Registry(LocalFiles(), str(tmp_path), "blobs")
    assert sync_champion_alias(registry, uri) is None
    lake = Tables({number: day(number) for number in range(1, 6)})
    config = from_dict(TABLES | {"registry": {"path": str(tmp_path), "name": "blobs", "mlflow": uri}})
    for as_of in (3, 4):
        run_night(config, registry, lake, as_of)
    client = mlflow.MlflowClient(uri, uri)

    def champion() -> tuple[str, str]:
        aliased = client.get_model_version_by_alias("blobs", "champion")
        return str(aliased.version), aliased.tags["sparkdl_version"]

    assert champion() == ("2", "000002")
    registry.rollback()
    assert sync_champion_alias(registry, uri) == "1"
    assert champion() == ("1", "000001")
    assert len(client.search_model_versions("name = 'blobs'")) == 2
    mlflow.set_tracking_uri(uri)
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    model = mlflow.pyfunc.load_model("models:/blobs@champion")
    rows = lake[5].drop_columns(["y"])
    original = sparkdl.load(registry.version("1").model_path)
    expected = np.array(original.classes)[original.predict(rows).argmax(axis=1)]
    assert list(model.predict(rows.to_pandas())) == list(expected)
    assert np.mean(expected == lake[5]["y"].to_numpy()) > 0.9


@pytest.mark.filterwarnings("ignore")
def test_erasure_deletes_the_copies_of_stored_and_of_pruned_versions(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    job = TracedJob(tmp_path, 5, registry={"mlflow": uri, "keep": 1}, evaluation={"margin": 100.0})
    for as_of in (2, 3, 4, 5):
        job.run(as_of)
    job.lake.delete_person(3)
    assert "person-3-2." in find_tags(tmp_path / "mlruns")
    erased = job.erase()
    assert (erased.versions, erased.mlflow_versions) == (("000003", "000004"), ("2", "3", "4"))
    assert "person-3-2." not in find_tags(tmp_path)
    client = mlflow.MlflowClient(uri, uri)
    assert sorted(int(version.version) for version in client.search_model_versions("name = 'm'")) == [1, 5]
    assert client.get_model_version_by_alias("m", "champion").tags["sparkdl_version"] == "000005"


class RestrictedClient:
    """A real client for a local database, with the restrictions that MLflow's Unity Catalog store imposes."""

    def __init__(self, uri: str, *_: object) -> None:
        self._client = mlflow.MlflowClient(uri, uri)

    def __getattr__(self, name: str) -> Any:
        assert name not in ("search_registered_models", "get_latest_versions", "transition_model_version_stage")
        return getattr(self._client, name)

    def search_model_versions(self, filter_string: str, page_token: str | None = None) -> Any:
        assert re.fullmatch(r"name = '[\w.]+'", filter_string)
        page = self._client.search_model_versions(filter_string, max_results=1, page_token=page_token)
        page[:] = [mlflow.entities.model_registry.ModelVersionSearch(v.name, v.version, 0) for v in page]
        return page

    def create_model_version(self, name: str, source: str, *args: Any, **kwargs: Any) -> Any:
        from mlflow.store._unity_catalog.registry.rest_store import UcModelRegistryStore

        UcModelRegistryStore._validate_model_signature(None, source)
        return self._client.create_model_version(name, source, *args, **kwargs)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_recreated_registry_is_matched_by_content(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("sparkdl.lake.registry.mlflow.create_client", RestrictedClient)
    uri, name = f"sqlite:///{tmp_path}/mlflow.db", "main.models.blobs"
    lake = Tables({number: day(number) for number in range(1, 5)})
    config = from_dict(TABLES | {"registry": {"path": str(tmp_path), "name": name}})
    old, new = (Registry(LocalFiles(), str(tmp_path / folder), name) for folder in ("old", "new"))
    run_night(config, old, lake, 3)
    run_night(config, new, lake, 4)
    for registry, expected in ((old, "1"), (new, "2"), (new, "2"), (old, "1")):
        assert sync_champion_alias(registry, uri) == expected
        champion = RestrictedClient(uri).get_model_version_by_alias(name, "champion")
        assert (str(champion.version), champion.tags["sparkdl_version"]) == (expected, "000001")


@pytest.mark.filterwarnings("ignore")
def test_failed_move_of_the_alias_is_an_error_that_a_repetition_repairs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    client = mlflow.MlflowClient(uri, uri)
    client.create_experiment("sparkdl", (tmp_path / "blocked/artifacts").as_uri())
    Path("blocked").write_text("a file, in which no artifact can be stored")
    registry = Registry(LocalFiles(), str(tmp_path), "blobs")
    lake = Tables({number: day(number) for number in range(1, 6)})
    sections = {"registry": {"path": str(tmp_path), "name": "blobs", "mlflow": uri}}
    config = from_dict(TABLES | sections | {"evaluation": TABLES.get("evaluation", {}) | {"margin": 100.0}})
    for as_of in (3, 4, 5):
        with pytest.raises(IncompleteError, match="@champion") as error:
            run_night(config, registry, lake, as_of)
        assert error.value.result.decision == "promoted"
    assert main(["registry", "rollback", registry.root]) == 1
    assert main(["registry", "rollback", registry.root]) == 1
    Path("blocked").unlink()
    assert main(["registry", "rollback", registry.root]) == 0
    assert client.get_model_version_by_alias("blobs", "champion").tags["sparkdl_version"] == "000002"
    assert registry.rollback().name == "000001"
    assert client.get_model_version_by_alias("blobs", "champion").tags["sparkdl_version"] == "000001"


@pytest.mark.filterwarnings("ignore")
def test_backfill_finishes_its_runs_before_it_reports_mlflow(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in (1, 2):
        Path(f"lake/day={number}").mkdir(parents=True)
        pq.write_table(pa.table({"x": range(200), "y": [0] * 100 + [1] * 100}), f"lake/day={number}/rows.parquet")
    Path("job.toml").write_text(
        'data = { features = ["x"], label = "y" }\n'
        'model = { name = "mlp" }\n'
        'lake = { path = "lake", partition = "day", type = "int" }\n'
        'registry = { path = "registry", name = "m", mlflow = "unknown://server" }\n'
    )
    command = ["retrain", "job.toml", "--from", "1", "--to", "2"]
    assert main(command) == 1
    assert main(["retrain", "job.toml", "--as-of", "2"]) == 1
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    assert main([*command, f'--set=registry.mlflow="{uri}"']) == 0
    registry = Registry.at("registry", "m")
    assert len(registry.versions()) == 2
    champion = mlflow.MlflowClient(uri, uri).get_model_version_by_alias("m", "champion")
    assert champion.tags["sparkdl_version"] == registry.get_production_version().name


def test_promotion_fails_without_the_password_of_mlflow(tmp_path):
    registry = Registry(LocalFiles(), str(tmp_path), "m")
    registry.publish(lambda _: None, {"config": {"registry": {"mlflow": "postgresql://me:secret@127.0.0.1/runs"}}})
    with pytest.raises(IncompleteError, match=r"rollback CONFIG\.toml --to 000001") as error:
        registry.force_promotion(1, "checked")
    assert error.value.result == registry.get_production_version()

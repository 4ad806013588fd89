"""MLflow's alias follows the version in service. Skipped where mlflow is not installed: it brings half a gigabyte."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import sparkdl
from sparkdl.config import from_dict
from sparkdl.lake.registry.mlflow import mirror
from sparkdl.lake.registry.store import Registry
from sparkdl.storage.files import LocalFiles
from tests.support.lakes import TABLES, Tables, day, run_night

mlflow = pytest.importorskip("mlflow")
pytest.importorskip("sqlalchemy")  # for a database of its own; a tracking server needs none here


@pytest.mark.filterwarnings("ignore")
def test_the_alias_follows_what_serves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    registry = Registry(LocalFiles(), str(tmp_path), "blobs")
    assert mirror(registry, uri) is None
    lake = Tables({number: day(number) for number in range(1, 6)})
    config = from_dict(TABLES | {"registry": {"path": str(tmp_path), "name": "blobs", "mlflow": uri}})
    for as_of in (3, 4):
        run_night(config, registry, lake, as_of)
    client = mlflow.MlflowClient(uri, uri)

    def champion() -> tuple[str, str]:
        found = client.get_model_version_by_alias("blobs", "champion")
        return str(found.version), found.tags["sparkdl_version"]

    assert champion() == ("2", "000002")
    registry.rollback()
    assert mirror(registry, uri) == "1"
    assert champion() == ("1", "000001")
    assert len(client.search_model_versions("name = 'blobs'")) == 2
    mlflow.set_tracking_uri(uri)
    model = mlflow.pyfunc.load_model("models:/blobs@champion")
    rows = lake[5].drop_columns(["y"])
    own = sparkdl.load(registry.version("1").model)
    expected = np.array(own.classes)[own.predict(rows).argmax(axis=1)]
    assert list(model.predict(rows.to_pandas())) == list(expected)
    assert np.mean(expected == lake[5]["y"].to_numpy()) > 0.9

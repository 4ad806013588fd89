"""Trained models as MLflow keeps them: the files of a model's folder, which this module loads. Nothing is pickled."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.api import TrainedModel, load
from sparkdl.errors import ConfigError

__all__ = ["MlflowModel", "experiment_of", "mlflow_client", "unusable", "upload_model"]

PROBABILITY = "probability"  # a parameter of `predict`


class MlflowModel:
    """What `mlflow.pyfunc.load_model` returns: raw columns in, labels or values out."""

    def __init__(self, model: TrainedModel) -> None:
        self.model = model

    def predict(self, rows: Any, params: Mapping[str, Any] | None = None) -> Array:
        """rows: a pandas DataFrame with the columns of the training data, or an array of features.

        params: {"probability": True} asks for the probabilities (N, K) of the classes in place of labels.
        """
        table = rows if isinstance(rows, np.ndarray) else pa.Table.from_pandas(rows, preserve_index=False)
        found, classes = self.model.predict(table), self.model.classes
        if not classes or (params or {}).get(PROBABILITY):
            return found
        index = found[:, 0] > 0.5 if found.shape[1] == 1 else found.argmax(axis=1)
        labels: Array = np.array(classes)[index.astype(int)]
        return labels


def mlflow_client(uri: str | None, asked_by: str) -> Any:
    """A client of MLflow's server or database at uri; of None, of the one that MLflow's own settings name.

    Errors: ConfigError where the package is missing, saying what asked for it, or the address is none.
    """
    try:
        import mlflow
    except ImportError as e:
        raise ConfigError(f"{asked_by} needs the package mlflow: pip install 'sparkdl-train[mlflow]'.") from e
    try:
        return mlflow.MlflowClient(uri, uri)
    except Exception as e:
        raise unusable(uri, e) from e


def unusable(uri: str | None, reason: object) -> ConfigError:
    """The error that MLflow cannot be used, without the password that an address may hold."""
    start, at, place = str(uri).rpartition("@")
    shown = f"{start.partition('://')[0]}://...@{place}" if at else place
    return ConfigError(
        f"MLflow cannot be used at {shown}: {type(reason).__name__}. Is the address right, and is it up?"
    )


def experiment_of(client: Any, name: str) -> str:
    """The id of an experiment, created if it is new; another fit may create it at the same time. Errors: MLflow's."""
    found = client.get_experiment_by_name(name)
    if found is None:
        try:
            return str(client.create_experiment(name))
        except Exception:
            found = client.get_experiment_by_name(name)
            if found is None:
                raise
    return str(found.experiment_id)


def upload_model(client: Any, run_id: str, model: TrainedModel, register: str | None = None) -> str | None:
    """Add a model to a run, and to the registry under the name `register`. Returns its number there.

    `mlflow.pyfunc.load_model` and `spark_udf` take it. Errors: MLflow's own.
    """
    from mlflow import pyfunc
    from mlflow.models import Model

    experiment = client.get_run(run_id).info.experiment_id
    logged = client.create_logged_model(experiment, name="model", source_run_id=run_id)
    with tempfile.TemporaryDirectory() as folder:
        files, packed = Path(folder, "files"), Path(folder, "packed")
        files.mkdir()
        for name, content in model.files().items():
            (files / name).write_bytes(content)
        pyfunc.save_model(
            packed,
            loader_module=__name__,
            data_path=str(files),
            signature=_signature(model),
            mlflow_model=Model(run_id=run_id, model_id=logged.model_id),
            pip_requirements=["sparkdl-train"],
        )
        client.log_model_artifacts(logged.model_id, str(packed))
    client.finalize_logged_model(logged.model_id, "READY")
    if register is None:
        return None
    if not client.search_registered_models(f"name = '{register}'"):
        client.create_registered_model(register)
    version = client.create_model_version(register, logged.artifact_location, run_id, model_id=logged.model_id)
    return str(version.version)


def _signature(model: TrainedModel) -> Any:
    """The columns by name, of any type: MLflow would refuse whole numbers with gaps, which pandas has as floats."""
    from mlflow.models import ModelSignature
    from mlflow.types import ColSpec, ParamSchema, ParamSpec, Schema
    from mlflow.types.schema import AnyType

    inputs = Schema([ColSpec(AnyType(), name) for name in model.data.scoring_spec.read_columns])
    return ModelSignature(inputs, None, ParamSchema([ParamSpec(PROBABILITY, "boolean", False)]))


def _load_pyfunc(path: str) -> MlflowModel:
    """MLflow calls this by name."""
    return MlflowModel(load(path))

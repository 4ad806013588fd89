"""The version in service as a registered model of MLflow, under the alias "champion".

The folder of versions stays what counts. The mirror is brought up to date after every night and every rollback, and
what one of them could not reach is made up for by the next.
"""

from __future__ import annotations

from typing import Any

from sparkdl.api import load
from sparkdl.lake.registry.store import Registry, Version
from sparkdl.tracking.mlflow_model import experiment_of, mlflow_client, upload_model

__all__ = ["mirror"]

ALIAS, TAG, EXPERIMENT = "champion", "sparkdl_version", "sparkdl"


def mirror(registry: Registry, uri: str) -> str | None:
    """Give the alias to the version in service, which is uploaded if MLflow does not have it yet.

    uri: of the tracking server or database. Returns MLflow's own number of the version; None where none serves.

    Errors: ConfigError where the package mlflow is missing; MLflow's own.
    """
    client, version = mlflow_client(uri, "registry.mlflow"), registry.current()
    if version is None:
        return None
    found = client.search_model_versions(f"name = '{registry.name}'")
    number = next((v.version for v in found if v.tags.get(TAG) == version.name), None)
    if number is None:
        number = _uploaded(client, registry, version)
        client.set_model_version_tag(registry.name, number, TAG, version.name)
    client.set_registered_model_alias(registry.name, ALIAS, number)
    return str(number)


def _uploaded(client: Any, registry: Registry, version: Version) -> str:
    """MLflow's number of the version, once its files and figures are there."""
    found = version.about.get("evaluation") or {}
    tags = {name: str(version.about.get(name)) for name in ("as_of", "parent")}
    run = client.create_run(experiment_of(client, EXPERIMENT), run_name=f"{registry.name} {version.name}", tags=tags)
    if found:
        client.log_metric(run.info.run_id, found["metric"], found["score"]["challenger"])
    number = upload_model(client, run.info.run_id, load(version.model), registry.name)
    client.set_terminated(run.info.run_id)
    assert number is not None
    return number

"""Mirror the production model version to MLflow's registry under the alias "champion".

sparkdl's registry remains the source of truth. The mirror is synchronized after every retraining run and rollback, so
the next one repairs a failed synchronization.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from sparkdl._base.credentials import is_masked, redact_text
from sparkdl.api.model import load
from sparkdl.errors import IncompleteError
from sparkdl.lake.registry.reader import RegistryReader
from sparkdl.lake.registry.version import Version
from sparkdl.tracking.mlflow_model import create_client, ensure_experiment, ensure_registered_model, upload_model

ALIAS = "champion"
EXPERIMENT = "sparkdl"
VERSION_TAG = "sparkdl_version"
DIGEST_TAG = "sparkdl_sha256"


def sync_champion_alias(registry: RegistryReader, uri: str, result: object = None) -> str | None:
    """Point MLflow's "champion" alias at the production version, uploading the model if necessary.

    Args:
        registry: The registry to mirror.
        uri: MLflow tracking server or database.
        result: The caller's result, which is attached to an `IncompleteError`.

    Returns:
        MLflow's version number, or None if no version is in production.

    Raises:
        IncompleteError: If MLflow cannot be updated.
    """
    version = registry.get_production_version()
    if version is None:
        return None
    state = f"Version {version.name} is in production, but MLflow's @{ALIAS} was not moved"
    if is_masked(uri):
        command = f"sparkdl registry rollback CONFIG.toml --to {version.name}"
        raise IncompleteError(
            f"{state}, because the registry does not store the password of {uri}. Run: {command}", result
        )
    try:
        return _move_alias(registry, version, uri)
    except Exception as e:
        raise IncompleteError(f"{state} ({redact_text(str(e))}). Repeat the command to move it.", result) from e


def _move_alias(registry: RegistryReader, version: Version, uri: str) -> str:
    client = create_client(uri, "registry.mlflow", registry.name)
    # A recreated registry reuses version numbers, so match by content. model.json includes the weights' checksum.
    digest = hashlib.sha256(registry.files.read_bytes(posixpath.join(version.model_path, "model.json"))).hexdigest()
    tags = {VERSION_TAG: version.name, DIGEST_TAG: digest}
    ensure_registered_model(client, registry.name)
    existing = _find_model_version_by_tags(client, registry.name, tags)
    number = existing or _upload_version(client, registry.name, version, tags)
    client.set_registered_model_alias(registry.name, ALIAS, number)
    return number


class MirroredVersion(NamedTuple):
    """A copy in MLflow: its number there, and the name and data cutoff of the original version."""

    number: str
    name: str
    as_of: str


def list_mirrored_versions(registry: RegistryReader, uri: str) -> list[MirroredVersion]:
    """List the versions that were ever uploaded for the registry's model, oldest first."""
    client = create_client(uri, "registry.mlflow", registry.name)
    own = (version for version in _iter_model_versions(client, registry.name) if VERSION_TAG in version.tags)
    return [
        MirroredVersion(str(v.version), v.tags[VERSION_TAG], client.get_run(v.run_id).data.tags["as_of"])
        for v in sorted(own, key=lambda version: int(version.version))
    ]


def delete_mirrored_versions(registry: RegistryReader, uri: str, numbers: Collection[str]) -> None:
    """Delete MLflow's model versions with their runs and files. MLflow itself would only mark the files as deleted."""
    client = create_client(uri, "registry.mlflow", registry.name)
    from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository

    for number in numbers:
        version = client.get_model_version(registry.name, number)
        get_artifact_repository(version.source, tracking_uri=client.tracking_uri).delete_artifacts()
        client.delete_run(version.run_id)
        client.delete_model_version(registry.name, number)


def _find_model_version_by_tags(client: Any, name: str, tags: dict[str, str]) -> str | None:
    """Return the number of a ready MLflow model version that has all `tags`, or None."""
    ready = (version for version in _iter_model_versions(client, name) if version.status == "READY")
    return next((str(version.version) for version in ready if tags.items() <= version.tags.items()), None)


def _iter_model_versions(client: Any, name: str) -> Iterator[Any]:
    quoted = f'"{name}"' if "'" in name else f"'{name}'"
    token = None
    while True:
        page = client.search_model_versions(f"name = {quoted}", page_token=token)
        for hit in page:
            # Unity Catalog can neither filter by tags nor return them in search results.
            yield hit if isinstance(hit.tags, dict) else client.get_model_version(name, hit.version)
        if not (token := page.token):
            return


def _upload_version(client: Any, name: str, version: Version, tags: dict[str, str]) -> str:
    """Log a version's model and holdout score as a new run, and return MLflow's version number."""
    run_tags = {key: str(version.about.get(key)) for key in ("as_of", "parent")}
    run = client.create_run(ensure_experiment(client, EXPERIMENT), run_name=f"{name} {version.name}", tags=run_tags)
    if (evaluation := version.about.get("evaluation")) and evaluation["score"]["rows"]:
        client.log_metric(run.info.run_id, evaluation["metric"], evaluation["score"]["challenger"])
    number = upload_model(client, run.info.run_id, load(version.model_path), name, tags=tags)
    client.set_terminated(run.info.run_id)
    assert number is not None
    return number

"""Log and load MLflow models. A logged model holds JSON, safetensors and Python source; nothing is pickled."""

from __future__ import annotations

import importlib
import json
import logging
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib import metadata, resources
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sparkdl._base.credentials import redact_text
from sparkdl._base.device_jobs import check_device
from sparkdl._base.logs import inform
from sparkdl.api.custom_code import list_model_classes
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.model import TrainedModel, load
from sparkdl.errors import ConfigError, require_package
from sparkdl.read.io.image_files import list_image_columns
from sparkdl.storage.upgrade import check_format_version
from sparkdl.tasks.registry import get_task
from sparkdl.tracking._bundling import copy_imported_modules, copy_package
from sparkdl.tracking.mlflow_pyfunc import MlflowModel, build_signature, enable_csv_requests, enable_vector_arguments

if TYPE_CHECKING:
    from mlflow import MlflowClient


log = logging.getLogger(__name__)

FORMAT_VERSION = 1
MANIFEST = "mlflow.json"  # stored next to model.json, with the format version and the modules of custom classes
SCORING_REQUIREMENTS = (
    "filelock", "numba", "numpy", "pandas", "pyarrow", "safetensors", "threadpoolctl", "tqdm", "tzdata",
)  # fmt: skip
UNITY_CATALOG = "databricks-uc"
IMAGE_PATHS = "image_paths"  # the key of `model_config` that lets requests name files
DEVICE = "device"  # likewise for `with_device`; MLflow ignores a key that was not logged


def create_client(uri: str | None, config_key: str, registered_model_name: str | None = None) -> Any:
    """Create an `MlflowClient`.

    Args:
        uri: Server or database for both tracking and the registry. None uses MLflow's own configuration.
            "databricks-uc" tracks in the Databricks workspace and registers in Unity Catalog.
        config_key: Configuration key that enabled MLflow, for error messages.
        registered_model_name: Name of the model that will be registered, to validate it before training.

    Raises:
        ConfigError: If MLflow is not installed, or the URI or name is invalid.
    """
    with require_package("mlflow-skinny", config_key, ConfigError):
        import mlflow
    tracking_uri = uri
    if uri is not None and uri.startswith(UNITY_CATALOG):
        tracking_uri = "databricks" + uri.removeprefix(UNITY_CATALOG)
        if registered_model_name is not None and registered_model_name.count(".") != 2:
            raise ConfigError(
                f"A Unity Catalog model name must have the form catalog.schema.model; got {registered_model_name!r}."
            )
    try:
        return mlflow.MlflowClient(tracking_uri, uri)
    except Exception as e:
        raise build_connection_error(uri, e) from e


def build_connection_error(uri: str | None, reason: object) -> ConfigError:
    """Build the error for an unreachable MLflow server, with credentials removed from the URI."""
    prefix, at, location = (uri or "its default tracking URI").rpartition("@")
    safe_uri = redact_text(f"{prefix.partition('://')[0]}://...@{location}" if at else location)
    return ConfigError(
        f"MLflow cannot be used at {safe_uri}: {type(reason).__name__}. Check the URI and that the server is running."
    )


def ensure_experiment(client: Any, name: str) -> str:
    """Return an experiment's ID, creating the experiment if necessary. Safe for concurrent fits."""
    if str(client.tracking_uri).startswith("databricks") and not name.startswith("/"):
        name = f"/Shared/{name}"  # Databricks requires an absolute workspace path
    experiment = client.get_experiment_by_name(name)
    if experiment is None:
        try:
            return str(client.create_experiment(name))
        except Exception:
            experiment = client.get_experiment_by_name(name)
            if experiment is None:
                raise
    return str(experiment.experiment_id)


def ensure_registered_model(client: Any, name: str) -> None:
    """Create a registered model unless it exists. Unity Catalog does not support searching for one by name."""
    from mlflow.exceptions import MlflowException

    with suppress(MlflowException):  # look first, because the owner of a model may lack the right to create models
        client.get_registered_model(name)
        return
    try:
        client.create_registered_model(name)
    except MlflowException as e:
        if e.error_code not in ("RESOURCE_ALREADY_EXISTS", "ALREADY_EXISTS"):
            raise


def upload_model(
    client: MlflowClient,
    run_id: str,
    model: TrainedModel,
    registered_model_name: str | None = None,
    *,
    tags: Mapping[str, str] | None = None,
) -> str | None:
    """Log a model to an MLflow run, with its signature and the source code needed to load it.

    Args:
        client: MLflow client.
        run_id: Run that the model belongs to.
        model: The trained model.
        registered_model_name: Name of a registered model to add a version to.
        tags: Tags for that model version.

    Returns:
        The new version number, or None if `registered_model_name` is None.

    Raises:
        mlflow.MlflowException: If MLflow rejects a request.
    """
    experiment = client.get_run(run_id).info.experiment_id
    logged = client.create_logged_model(experiment, name="model", source_run_id=run_id)
    model_id = logged.model_id
    with tempfile.TemporaryDirectory() as folder:
        client.log_model_artifacts(model_id, str(package_model(model, Path(folder), run_id, model_id)))
    client.finalize_logged_model(model_id, "READY")
    if registered_model_name is None:
        return None
    ensure_registered_model(client, registered_model_name)
    source = logged.artifact_location
    created = client.create_model_version(registered_model_name, source, run_id, dict(tags or {}), model_id=model_id)
    return str(created.version)


def package_model(model: TrainedModel, folder: Path, run_id: str | None = None, model_id: str | None = None) -> Path:
    """Write a pyfunc model below the scratch `folder` and return its path."""
    from mlflow import pyfunc
    from mlflow.models import Model

    files = folder / "files"
    code = folder / "code"
    packaged = folder / "model"
    files.mkdir(parents=True)
    modules = _list_custom_modules(model)
    manifest = json.dumps({"format_version": FORMAT_VERSION, "modules": modules}).encode()
    for name, content in (model.serialize_to_files() | {MANIFEST: manifest}).items():
        (files / name).write_bytes(content)
    code.mkdir()
    copy_package(resources.files("sparkdl"), code / "sparkdl")
    copy_imported_modules(modules, code)
    pyfunc.save_model(
        packaged,
        loader_module=__name__,
        data_path=str(files),
        code_paths=sorted(map(str, code.iterdir())),
        signature=build_signature(model),
        mlflow_model=Model(run_id=run_id, model_id=model_id),
        pip_requirements=list(_pin_requirements(model)),
        model_config={DEVICE: ""} | ({IMAGE_PATHS: False} if list_image_columns(None, model.data) else {}),
    )
    return packaged


def _list_custom_modules(model: TrainedModel) -> list[str]:
    """List the importable modules that define the model's custom layers, losses and task."""
    modules = set()
    task = get_task(model.data, model.model.loss)
    for cls in list_model_classes(model.model, task):
        if cls.__module__ == "__main__" or not getattr(sys.modules.get(cls.__module__), "__file__", None):
            inform(
                log,
                "The MLflow model does not include the class %s, because it is defined in a script or notebook. Move "
                "it to a module, or define it again before loading the model.",
                cls.__name__,
            )
        elif cls.__module__.partition(".")[0] != "sparkdl":
            modules.add(cls.__module__)
    return sorted(modules)


def _pin_requirements(model: TrainedModel) -> Iterator[str]:
    modalities = {encoder.modality for encoder in model.data.encoders.values()}
    extras = {"pillow" if modality == "image" else "tokenizers" for modality in modalities}
    if "audio" in modalities:
        extras |= {"soundfile", "soxr"}
    if extras:
        extras.add("jinja2")
    if model.data.spec.image != "none":
        extras.add("pillow")
    if isinstance(model.model.net, RuntimeGraph):
        extras.add("onnxruntime")
    extras.update(get_task(model.data, model.model.loss).list_scoring_packages())
    for name in (*SCORING_REQUIREMENTS, *sorted(extras)):
        try:
            yield f"{name}=={metadata.version(name)}"
        except metadata.PackageNotFoundError:
            yield name


def _load_pyfunc(path: str, model_config: Mapping[str, Any] | None = None) -> MlflowModel:
    """Load a logged model. Logged models refer to this function by module and name, so it must not move."""
    manifest_path = Path(path, MANIFEST)
    manifest = json.loads(manifest_path.read_bytes()) if manifest_path.exists() else {}
    check_format_version(manifest, FORMAT_VERSION, str(manifest_path))
    for module in manifest.get("modules", ()):
        importlib.import_module(module)
    enable_csv_requests()
    enable_vector_arguments()
    config = model_config or {}
    model = load(path)
    if device := config.get(DEVICE) or os.environ.get("SPARKDL_DEVICE"):
        model = model.with_device(check_device("model_config", device))
    return MlflowModel(model, opens_paths=config.get(IMAGE_PATHS) is True)

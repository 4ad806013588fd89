"""Save and load pipeline stages in Spark ML's folder format. A partly written folder is never visible.

Besides `metadata`, a fitted model has a `model` subfolder in the format of `TrainedModel.save`. An estimator has an
`initialModel` subfolder if that param holds an in-memory model.
"""

from __future__ import annotations

import json
import logging
import os
import posixpath
import re
from pathlib import Path
from typing import Any

from pyspark.ml.param import Params
from pyspark.ml.util import DefaultParamsReader, DefaultParamsWriter, MLReader, MLWriter

from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel, load
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.ml.summary import TrainingSummary
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.location import Location
from sparkdl.storage.outputs import find_complete_folder, publish_folder
from sparkdl.storage.records import stringify_non_finite
from sparkdl.storage.upgrade import check_format_version, upgrade
from sparkdl.train import Metric

log = logging.getLogger(__name__)


FORMAT_VERSION = 2  # version 2 added the indexByLabel param
SEARCH_RESULTS = ("trials", "bestSettings")  # attributes of a search model that are stored in the metadata
# two subfolders and a metadata key
TRAINED = "model"
INITIAL = "initialModel"
SUMMARY = "summary"
USERS_FOLDER = "users"  # of a recommender
# The files of a saved stage, which may be nested in a search.
STAGE_FILE = re.compile(
    rf"(estimator/|bestModel/)*((metadata|{USERS_FOLDER})/\.?(part-\d+[-.\w]*|_SUCCESS(\.crc)?)"
    rf"|({TRAINED}|{INITIAL})/((model|history)\.json|(weights|encoders)\.safetensors))"
)


class StageWriter(MLWriter):
    """MLWriter for sparkdl's estimators and models."""

    def __init__(self, stage: Any) -> None:
        super().__init__()
        self._stage = stage

    def save(self, path: str | os.PathLike[str]) -> None:
        """Save the stage. An existing stage is replaced only after the new one is complete, and other files stay.

        Raises:
            ConfigError: If the path exists and `overwrite()` was not called, or a param cannot be serialized.
        """
        path = _resolve_path(os.fspath(path), self.sparkSession)
        files = get_session_filesystem(path, self.sparkSession)
        contents = self.serialize_to_files()
        Location(files, path).require_outside_tables()
        try:
            publish_folder(
                files,
                path,
                contents,
                self.shouldOverwrite,
                is_own=_is_stage_file,
                required=["metadata"],
                write_more=self._write_rows,
            )
        except FileExistsError as e:
            raise ConfigError(
                f"{path} exists. Choose another path, or save with write().overwrite().save(path)."
            ) from e

    def _write_rows(self, folder: str) -> None:
        """Write the stage's DataFrames, if it has any, into its new folder."""

    def serialize_to_files(self) -> dict[str, bytes]:
        """Serialize the stage and its nested stages to a dict from relative path to bytes."""
        stage = self._stage
        contents = dict[str, bytes]()
        trained = getattr(stage, "trained", None)
        summary = getattr(stage, "summary", None)
        values, initial = self._serialize_params(trained is not None)
        for folder, model in ((TRAINED, trained), (INITIAL, initial)):
            if model is not None:
                contents |= {f"{folder}/{name}": data for name, data in model.serialize_to_files().items()}
        for folder in stage.nested:
            if (inner := getattr(stage, folder)) is not None:
                writer = StageWriter(inner).session(self.sparkSession)
                contents |= {f"{folder}/{name}": data for name, data in writer.serialize_to_files().items()}
        extra: dict[str, Any] = {"format_version": FORMAT_VERSION}
        extra |= {} if summary is None else {SUMMARY: {"seconds": summary.seconds, "stopReason": summary.stopReason}}
        extra |= {name: stringify_non_finite(getattr(stage, name)) for name in SEARCH_RESULTS if hasattr(stage, name)}
        metadata = DefaultParamsWriter._get_metadata_to_save(stage, self.sparkSession, extra, values)
        return contents | {"metadata/part-00000": metadata.encode() + b"\n"}

    def _serialize_params(self, is_fitted_model: bool) -> tuple[dict[str, Any], TrainedModel | None]:
        """Return the explicitly set params as JSON values, and `initialModel` if it is held in memory.

        A param that cannot be serialized is an error for an estimator. A fitted model does not need it and drops it.
        """
        values = dict[str, Any]()
        initial = None
        for param, value in self._stage._paramMap.items():
            if param.name == INITIAL and not isinstance(value, str):
                initial = getattr(value, "trained", value)
                continue
            if param.name == "training" and "metrics" in value:
                custom = [metric for metric in value["metrics"] if isinstance(metric, Metric)]
                value = value | {"metrics": [metric for metric in value["metrics"] if metric not in custom]}
                if custom and not is_fitted_model:  # the trained model warns of them
                    names = ", ".join(metric.name for metric in custom)
                    inform(log, "custom metrics are not saved with the estimator: %s. Set them after loading", names)
            try:
                json.dumps(value)
            except TypeError as e:
                if not is_fitted_model:
                    raise ConfigError(
                        f"{param.name} holds {value!r}, which cannot be saved as JSON. "
                        f"Clear the param first: stage.clear(stage.{param.name})."
                    ) from e
            else:
                values[param.name] = value
        return values, initial


class StageReader[S: Params](MLReader[Any]):
    """MLReader for sparkdl's estimators and models."""

    def __init__(self, cls: type[S]) -> None:
        super().__init__()
        self._cls = cls

    def load(self, path: str | os.PathLike[str]) -> S:
        """Load a stage. Import any custom layers and losses first.

        Raises:
            ModelFormatError: If the folder holds another class of stage, is corrupt or has a newer format.
        """
        path = _resolve_path(os.fspath(path), self.sparkSession)
        path = find_complete_folder(get_session_filesystem(path, self.sparkSession), path, ["metadata"])
        metadata = DefaultParamsReader.loadMetadata(path, self.sparkSession)
        version = check_format_version(metadata, FORMAT_VERSION, path)
        name = f"{self._cls.__module__}.{self._cls.__name__}"
        if metadata["class"] != name:
            raise ModelFormatError(f"{path} holds a {metadata['class']}, not a {name}. Load it with that class.")
        stage: Any = self._cls()
        stage._resetUid(metadata["uid"])
        if "data" in (params := metadata["paramMap"]):
            params["data"] = upgrade("spec", params["data"])
        DefaultParamsReader.getAndSetParams(stage, metadata)
        if SUMMARY in metadata:
            stage.trained = load(posixpath.join(path, TRAINED))
            saved = stage.trained.saved_record
            stage.summary = TrainingSummary(stage.trained.history, **metadata[SUMMARY], savedMetrics=saved)
            if version < 2 and stage.hasParam("indexByLabel"):  # existing consumers rely on the vector positions
                stage.setIndexByLabel(False)
        elif get_session_filesystem(path, self.sparkSession).exists(posixpath.join(path, INITIAL)):
            stage._set(**{INITIAL: load(posixpath.join(path, INITIAL))})
        for folder in stage.nested:
            if get_session_filesystem(path, self.sparkSession).exists(posixpath.join(path, folder)):
                inner: Any = DefaultParamsReader.loadParamsInstance(posixpath.join(path, folder), self.sparkSession)
                setattr(stage, folder, inner)
        for name in SEARCH_RESULTS:
            if name in metadata:
                setattr(stage, name, metadata[name])
        return stage  # type: ignore[no-any-return]


def _is_stage_file(name: str) -> bool:
    return STAGE_FILE.fullmatch(name) is not None


def _resolve_path(path: str, spark: Any) -> str:
    """Make a relative local path absolute, because the JVM keeps the working directory in which it was started.

    The path is relative to Python's directory, unless it is inside a pipeline that Spark has written below the JVM's.
    """
    if os.path.isabs(path) or path.startswith("file:") or type(get_session_filesystem(path, spark)) is not LocalFiles:
        return path
    if not is_connect_session(spark):
        jvm_folder = Path(spark._jvm.System.getProperty("user.dir"))
        if any((jvm_folder / parent / "metadata" / "_SUCCESS").exists() for parent in Path(path).parents):
            return str(jvm_folder / path)
    return os.path.abspath(path)

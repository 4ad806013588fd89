"""Saving and loading estimators and their models as Spark ML does: a folder with `metadata`, here written whole or not.

A model's folder also has `model`, what `TrainedModel.save` writes; an estimator's has `initialModel` where it starts
from a model that lies nowhere else.
"""

from __future__ import annotations

import json
import posixpath
from typing import Any, Generic, TypeVar

from pyspark.ml.param import Params
from pyspark.ml.util import DefaultParamsReader, DefaultParamsWriter, MLReader, MLWriter

from sparkdl.api import TrainedModel, load
from sparkdl.backends.spark.hadoop_fs import files_for
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.ml.summary import TrainingSummary
from sparkdl.storage.folders import publish_folder
from sparkdl.storage.records import jsonable

__all__ = ["StageReader", "StageWriter"]

S = TypeVar("S", bound=Params)

FOUND = ("trials", "bestSettings")  # attributes of a search's model, and keys of the metadata
TRAINED, INITIAL, SUMMARY = "model", "initialModel", "summary"  # folders, and a key of the metadata


class StageWriter(MLWriter):
    """Writes an estimator or a model."""

    def __init__(self, stage: Any) -> None:
        super().__init__()
        self._stage = stage

    def save(self, path: str) -> None:
        """Write the folder, on any file system that Spark reaches; an older one gives way only to a complete new one.

        Errors: ConfigError where the path exists and `overwrite` was not called, and for a param that cannot be saved.
        """
        files, contents = files_for(path, self.sparkSession), self.contents()
        try:
            publish_folder(files, path, contents, self.shouldOverwrite)
        except FileExistsError as e:
            raise ConfigError(
                f"{path} exists. Choose another path, or save with write().overwrite().save(path)."
            ) from e

    def contents(self) -> dict[str, bytes]:
        """The files by their names in the folder, those of stages within this one among them. Errors: ConfigError."""
        stage, contents = self._stage, dict[str, bytes]()
        trained, summary = getattr(stage, "trained", None), getattr(stage, "summary", None)
        values, initial = self._values(trained is not None)
        for folder, model in ((TRAINED, trained), (INITIAL, initial)):
            if model is not None:
                contents |= {f"{folder}/{name}": data for name, data in model.files().items()}
        for folder in stage.nested:
            if (inner := getattr(stage, folder)) is not None:
                writer = StageWriter(inner).session(self.sparkSession)
                contents |= {f"{folder}/{name}": data for name, data in writer.contents().items()}
        extra = {} if summary is None else {SUMMARY: {"seconds": summary.seconds, "stopReason": summary.stopReason}}
        extra |= {name: jsonable(getattr(stage, name)) for name in FOUND if hasattr(stage, name)}
        metadata = DefaultParamsWriter._get_metadata_to_save(stage, self.sparkSession, extra or None, values)
        return contents | {"metadata/part-00000": metadata.encode() + b"\n"}

    def _values(self, trained: bool) -> tuple[dict[str, Any], TrainedModel | None]:
        """The params that were set, as JSON has them, and a model among them.

        A trained model does without what only this session knows of its making.
        """
        values, initial = dict[str, Any](), None
        for param, value in self._stage._paramMap.items():
            if param.name == INITIAL and not isinstance(value, str):
                initial = getattr(value, "trained", value)
                continue
            try:
                json.dumps(value)
            except TypeError as e:
                if not trained:
                    raise ConfigError(
                        f"{param.name} holds {value!r}, which only this session knows, so that it cannot be saved. "
                        f"Clear the param before: stage.clear(stage.{param.name})."
                    ) from e
            else:
                values[param.name] = value
        return values, initial


class StageReader(MLReader[Any], Generic[S]):
    """Reads what `StageWriter` wrote."""

    def __init__(self, cls: type[S]) -> None:
        super().__init__()
        self._cls = cls

    def load(self, path: str) -> S:
        """The stage at path. Layers and losses of your own must have been defined or imported before.

        Errors: ModelFormatError where another kind of stage lies there, or the model cannot be read.
        """
        metadata = DefaultParamsReader.loadMetadata(path, self.sparkSession)
        name = f"{self._cls.__module__}.{self._cls.__name__}"
        if metadata["class"] != name:
            raise ModelFormatError(f"{path} holds a {metadata['class']}, not a {name}. Load it with that class.")
        stage: Any = self._cls()
        stage._resetUid(metadata["uid"])
        DefaultParamsReader.getAndSetParams(stage, metadata)
        if SUMMARY in metadata:
            stage.trained = load(posixpath.join(path, TRAINED))
            stage.summary = TrainingSummary(stage.trained.history, **metadata[SUMMARY])
        elif files_for(path, self.sparkSession).exists(posixpath.join(path, INITIAL)):
            stage._set(**{INITIAL: load(posixpath.join(path, INITIAL))})
        for folder in stage.nested:
            if files_for(path, self.sparkSession).exists(posixpath.join(path, folder)):
                inner: Any = DefaultParamsReader.loadParamsInstance(posixpath.join(path, folder), self.sparkSession)
                setattr(stage, folder, inner)
        for name in FOUND:
            if name in metadata:
                setattr(stage, name, metadata[name])
        return stage  # type: ignore[no-any-return]

"""Images and recordings in requests, which may come from callers who must not read the files of the server."""

from __future__ import annotations

import base64
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

import pyarrow as pa

from sparkdl._base.audio import AUDIO_SIGNATURE
from sparkdl.columns.vision.values import IMAGE_SIGNATURE, is_image_path
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.image_files import list_image_columns

if TYPE_CHECKING:
    import pandas as pd

VARIABLE = "SPARKDL_IMAGE_PATHS"


def reject_image_paths(
    batches: Iterable[pa.RecordBatch], info: DataInfo, path_columns: Collection[str] | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield the batches, but raise DataError if an image column holds a file path where paths are not allowed.

    Unless `SPARKDL_IMAGE_PATHS` overrides it, only `path_columns` may hold paths. They default to the columns that held
    paths in training.
    """
    allowed = info._path_columns if path_columns is None else path_columns
    closed = [name for name in list_image_columns(None, info) if not _allows_paths(default=name in allowed)]
    for batch in batches:
        for name, column in zip(batch.schema.names, batch.columns, strict=True):
            if name in closed and any(map(is_image_path, column.to_pylist())):
                raise DataError(
                    f"Column {name!r} must hold the content of files; got a path or other text. Pass bytes, base64 "
                    "to MLflow, or a DataFrame of paths or a list of Path objects to the model itself. To let requests "
                    f"open files, set the environment variable {VARIABLE}=1, "
                    'or load the MLflow model with model_config={"image_paths": True}.'
                )
        yield batch


def decode_base64_images(rows: pd.DataFrame, info: DataInfo) -> pd.DataFrame:
    """Replace the base64 text in which JSON and CSV requests carry image or audio files by their bytes."""
    names = [name for name in list_image_columns(None, info) if name in rows.columns]
    return rows.assign(**{name: rows[name].map(_decode_base64_image) for name in names})


def _allows_paths(*, default: bool) -> bool:
    setting = os.environ.get(VARIABLE, "")
    if setting not in ("", "0", "1"):
        raise ConfigError(f"{VARIABLE} must be 0 or 1; got {setting!r}. Correct or unset it.")
    return setting == "1" if setting else default


def _decode_base64_image(value: object) -> object:
    if isinstance(value, str):
        with suppress(ValueError):
            if IMAGE_SIGNATURE.match(content := base64.b64decode(value)) or AUDIO_SIGNATURE.match(content):
                return content
    return value

"""Folders with one subfolder of images per class, and tables that name the image files beside them."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence

import pyarrow as pa

from sparkdl.data.info import DataInfo
from sparkdl.data.io.arrow import is_text
from sparkdl.data.io.warnings import get_reader_logger
from sparkdl.data.spec import DataSpec
from sparkdl.data.tabular.column_types import Image
from sparkdl.data.vision.values import IMAGE_NAME
from sparkdl.errors import DataError
from sparkdl.storage.files import to_local_path

log = get_reader_logger(__name__)

IMAGE_FOLDER = "image folder"  # the name of the format
IMAGE = "image"
LABEL = "label"
SPLITS = {"train", "training", "test", "testing", "val", "valid", "validation", "dev"}


def is_image_folder(paths: Collection[str]) -> bool:
    """Return whether files are mainly images. Each may have an annotation file beside it."""
    images = sum(bool(IMAGE_NAME.fullmatch(path)) for path in paths)
    return images == len(paths) > 0 or (images > 1 and 2 * images >= len(paths) - 1)


def list_image_columns(spec: DataSpec | None, info: DataInfo | None) -> list[str]:
    """Return the features that a data spec, or else a trained model, reads as images."""
    spec = spec or (None if info is None else info.spec)
    if spec is None:
        return []
    return [name for name in spec.features if spec.image != "none" or isinstance(spec.columns.get(name), Image)]


def list_file_columns(spec: DataSpec | None, info: DataInfo | None) -> list[str]:
    """Return the columns whose strings are the paths of images or masks."""
    spec = spec or (None if info is None else info.spec)
    return [*spec.features, *spec.label_columns] if spec and spec.has_masks else list_image_columns(spec, None)


def name_folder_columns(spec: DataSpec | None, info: DataInfo | None) -> tuple[str, str]:
    """Return the names of a folder's images and labels. They follow a trained model that has one image column."""
    images = list_image_columns(spec, info)
    if info is not None and len(images) == 1:
        return images[0], info.spec.label if isinstance(info.spec.label, str) else LABEL
    if spec is not None and IMAGE in spec.features and IMAGE not in images:
        raise DataError(
            f"The data is a folder of images, so the column {IMAGE!r} needs an encoding. In data.columns, give it the "
            'kind "image" and an encoder, or set data.image = "encoded" to train from scratch.'
        )
    return IMAGE, LABEL


def label_images(name: str, relative_paths: Sequence[str], *, is_training: bool) -> dict[str, str | None]:
    """Map each image in the folder `name` to its class, which is its first subfolder. Other files are skipped."""
    labels = {
        path: path.partition("/")[0].removeprefix(f"{LABEL}=") if "/" in path else None
        for path in relative_paths
        if IMAGE_NAME.fullmatch(path)
    }
    if others := [path for path in relative_paths if path not in labels]:
        log.warning("skipping %d file(s) in %s that are not images, such as %s", len(others), name, others[0])
    classes = sorted({label for label in labels.values() if label})
    if is_training and not classes:
        raise DataError(
            f"{name} has images without classes. Put them in one subfolder per class, or pass a table with a column "
            "of their paths and a label column."
        )
    if is_training and SPLITS.issuperset(map(str.lower, classes)) and any(path.count("/") > 1 for path in labels):
        raise DataError(
            f"The subfolders of {name} must be classes; got the splits {', '.join(classes)}. Pass each split on its "
            "own, as in --data FOLDER/train --test FOLDER/test."
        )
    return labels


def find_table_folder(table_path: str) -> str | None:
    """Return the folder of a local table file, unless it is the working directory."""
    if "://" in table_path.removeprefix("file://") or not os.path.isfile(to_local_path(table_path)):
        return None
    folder = os.path.dirname(os.path.abspath(to_local_path(table_path)))
    return None if folder == os.getcwd() else folder


def resolve_paths(folder: str | None, names: Collection[str], batch: pa.RecordBatch) -> pa.RecordBatch:
    """In the named string columns, complete each relative path that leads to a file from `folder`."""
    if folder is None:
        return batch

    def resolve(path: str | None) -> str | None:
        return os.path.join(folder, path) if path and os.path.isfile(os.path.join(folder, path)) else path

    columns = [
        pa.array(map(resolve, column.to_pylist()), field.type)
        if field.name in names and is_text(field.type)
        else column
        for field, column in zip(batch.schema, batch.columns, strict=True)
    ]
    return pa.RecordBatch.from_arrays(columns, schema=batch.schema)

"""Detection of the columns that name image or mask files, and resolution of those names to paths."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache

import pyarrow as pa

from sparkdl.columns.kinds.audio import Audio
from sparkdl.columns.kinds.pretrained import Image
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import SparkdlError
from sparkdl.read.layouts.named_files import NamedFiles, locate_files
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import arrow_filesystem

LABEL = "label"

_open_store = lru_cache(maxsize=64)(arrow_filesystem)


def list_image_columns(spec: DataSpec | None, info: DataInfo | None) -> list[str]:
    """Return the features that a data spec, or else a trained model, reads as image or audio files."""
    spec = spec or (None if info is None else info.spec)
    if spec is None:
        return []
    return [name for name in spec.features if spec.image != "none" or isinstance(spec.columns.get(name), Image | Audio)]


def list_file_columns(spec: DataSpec | None, info: DataInfo | None) -> list[str]:
    """Return the columns whose strings are the paths of images, masks or recordings."""
    spec = spec or (None if info is None else info.spec)
    return (spec and get_label_kind(spec).list_file_columns(spec)) or list_image_columns(spec, None)


def locate_column(
    table_path: str, column: str, sample: Sequence[object], spec: DataSpec | None, info: DataInfo | None
) -> NamedFiles | None:
    """Locate the image or mask files that a column names, from a sample. Return None if there is nothing to resolve.

    Raises:
        DataError: If the names fit the files of several folders equally well.
    """
    spec = spec or (None if info is None else info.spec)
    names = [str(value) for value in sample if value is not None]
    files = locate_files(table_path, names, are_masks=spec is not None and column in spec.label_columns)
    if files is None or (files.paths is None and any(isinstance(value, int) for value in sample)):
        return None
    files.require_no_tie(column)
    return files


def find_table_folder(table_path: str) -> str | None:
    """Return the folder of a local table file, unless it is the working directory."""
    if "://" in table_path.removeprefix("file://") or not os.path.isfile(to_local_path(table_path)):
        return None
    folder = os.path.dirname(os.path.abspath(to_local_path(table_path)))
    return None if folder == os.getcwd() else folder


def stamp_image_file(path: object) -> str:
    """Return the size and the modification time of the file that a value names, or "" if it names none."""
    if not isinstance(path, str) or path.lower().startswith(("http:", "https:")):
        return ""
    folder, slash, name = path.rpartition("/")
    with suppress(OSError, ValueError, pa.ArrowException, SparkdlError):  # scoring reports the row
        filesystem, root = _open_store(folder) if "://" in folder else arrow_filesystem(folder + slash or ".")
        file = filesystem.get_file_info(f"{root.rstrip('/')}/{name}")
        return f"{file.size} {file.mtime_ns}"
    return ""


def resolve_paths(files: Mapping[str, NamedFiles], batch: pa.RecordBatch) -> pa.RecordBatch:
    """Replace the file names in a batch by full paths. `files` maps each column to resolve to its located files."""
    for name, found in files.items():
        position = batch.schema.get_field_index(name)
        field = batch.schema.field(position)
        if pa.types.is_integer(field.type):
            field = field.with_type(pa.string())
        paths = map(found.resolve, batch.column(position).cast(field.type).to_pylist())
        batch = batch.set_column(position, field, pa.array(paths, field.type))
    return batch

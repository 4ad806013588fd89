"""Detection of columns that hold image or audio files, or file names."""

from __future__ import annotations

import os
import re
from typing import Any, Literal

import pyarrow as pa

from sparkdl._base.audio import AUDIO_NAME, AUDIO_SIGNATURE
from sparkdl.columns.identifiers import IDENTIFIER_NAME
from sparkdl.columns.kinds.audio import holds_samples
from sparkdl.columns.vision.values import IMAGE_SIGNATURE, MEDIA_NAME, holds_image_files, unwrap_file
from sparkdl.read.io.arrow import is_spark_image_type, is_text
from sparkdl.read.io.image_files import find_table_folder
from sparkdl.read.layouts.named_files import find_named_files

FileContent = Literal["images", "image paths", "image ids", "file names"]

SAMPLE_VALUES = 50
IMAGE_WORD = re.compile(r"(?i)(image|img|photo|picture|file)(_?(name|number|no))?$")
OTHER_FILE_NAME = re.compile(r"(?is).+\.(mp4|m4a|avi|mov|mkv|dcm|nii(\.gz)?|np[yz]|mat|h5|pt|pdf|txt)")


def find_file_content(name: str, column: pa.Array, table_path: str) -> FileContent | None:
    """Classify a column as images, image paths, image ids or file names, or return None for any other column.

    Recordings count as images here. File names are looked up beside the table at `table_path`.
    """
    if is_spark_image_type(column.type) or holds_samples(column.type):
        return "images"
    content = _classify_values(column, table_path) if holds_image_files(column.type) else None
    # Any integers may equal the names of numbered files, so only a column named like an id or an image counts.
    is_id = IDENTIFIER_NAME.search(name) or IMAGE_WORD.search(name)
    may_be_names = is_text(column.type) or (pa.types.is_integer(column.type) and is_id)
    if content in (None, "file names") and may_be_names and table_path:
        names = column.drop_null()[:SAMPLE_VALUES].cast(pa.string()).to_pylist()
        if names and find_named_files(table_path, names):
            return "image ids" if content is None else "image paths"
    return content


def holds_audio(column: pa.Array, content: FileContent | None, table_path: str) -> bool:
    """Return whether most files are recordings, in a column for which `find_file_content` has returned `content`."""
    if content in (None, "file names") or is_spark_image_type(column.type) or holds_samples(column.type):
        return holds_samples(column.type)
    values = _sample_values(column)
    if content == "image ids" and (files := find_named_files(table_path, list(map(str, values)))):
        values = [files.resolve(str(value)) for value in values]
    found = [AUDIO_SIGNATURE.match(v) if isinstance(v, bytes) else AUDIO_NAME.fullmatch(str(v)) for v in values]
    return 2 * sum(map(bool, found)) > sum(map(bool, values))


def _sample_values(column: pa.Array) -> list[Any]:
    return list(map(unwrap_file, column.drop_null()[:SAMPLE_VALUES].to_pylist()))


def _classify_values(column: pa.Array, table_path: str) -> FileContent | None:
    values = _sample_values(column)
    half = sum(map(bool, values)) / 2
    strings = [value for value in values if isinstance(value, str)]
    contents = [v for v in values if isinstance(v, bytes) and (IMAGE_SIGNATURE.match(v) or AUDIO_SIGNATURE.match(v))]
    paths = list(filter(MEDIA_NAME.fullmatch, strings))
    if len(contents) + len(paths) <= half:
        return "file names" if len(list(filter(OTHER_FILE_NAME.fullmatch, strings))) > half else None
    if contents or pa.types.is_struct(column.type):
        return "images"
    folder = (table_path and find_table_folder(table_path)) or ""
    is_stored = any(re.match(r"(?!https?:)[\w+.-]+:/", path, re.IGNORECASE) for path in paths)
    exists = any(os.path.isfile(path) or os.path.isfile(os.path.join(folder, path)) for path in paths)
    if is_stored or exists:
        return "image paths"
    return None if paths[0].lower().endswith(".au") else "file names"  # Australian domains and email addresses

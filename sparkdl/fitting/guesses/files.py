"""Detection of columns that hold image files or file names."""

from __future__ import annotations

import os
import re
from typing import Any, Literal

import pyarrow as pa

from sparkdl.data.io.arrow import is_spark_image_type, is_text
from sparkdl.data.io.image_files import find_table_folder
from sparkdl.data.layouts.named_files import find_named_files
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.vision.values import IMAGE_NAME, IMAGE_SIGNATURE, holds_image_files

FileContent = Literal["images", "image paths", "image ids", "file names"]

SAMPLE_VALUES = 50
IMAGE_WORD = re.compile(r"(?i)(image|img|photo|picture|file)(_?(name|number|no))?$")
OTHER_FILE_NAME = re.compile(r"(?is).+\.(wav|mp[34]|flac|ogg|m4a|avi|mov|mkv|dcm|nii(\.gz)?|np[yz]|mat|h5|pt|pdf|txt)")


def find_file_content(name: str, column: pa.Array, table_path: str) -> FileContent | None:
    """Classify a column as images, image paths, image ids or file names, or return None for any other column.

    File names are looked up beside the table at `table_path`.
    """
    if is_spark_image_type(column.type):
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


def _classify_values(column: pa.Array, table_path: str) -> FileContent | None:
    values: list[Any] = column.drop_null()[:SAMPLE_VALUES].to_pylist()
    values = [value["bytes"] or value["path"] if isinstance(value, dict) else value for value in values]
    half = sum(map(bool, values)) / 2
    strings = [value for value in values if isinstance(value, str)]
    contents = [value for value in values if isinstance(value, bytes) and IMAGE_SIGNATURE.match(value)]
    paths = list(filter(IMAGE_NAME.fullmatch, strings))
    if len(contents) + len(paths) <= half:
        return "file names" if len(list(filter(OTHER_FILE_NAME.fullmatch, strings))) > half else None
    if contents or pa.types.is_struct(column.type):
        return "images"
    folder = (table_path and find_table_folder(table_path)) or ""
    is_stored = any(re.match(r"(?!https?:)[\w+.-]+:/", path, re.IGNORECASE) for path in paths)
    exists = any(os.path.isfile(path) or os.path.isfile(os.path.join(folder, path)) for path in paths)
    return "image paths" if is_stored or exists else "file names"

"""Recognition of columns that hold or name files."""

from __future__ import annotations

import os
import re
from typing import Any, Literal

import pyarrow as pa

from sparkdl.data.io.arrow import is_spark_image_type
from sparkdl.data.io.image_files import find_table_folder
from sparkdl.data.vision.values import IMAGE_NAME, IMAGE_SIGNATURE, holds_image_files

SAMPLE_VALUES = 50
OTHER_FILE_NAME = re.compile(r"(?is).+\.(wav|mp[34]|flac|ogg|m4a|avi|mov|mkv|dcm|nii(\.gz)?|np[yz]|mat|h5|pt|pdf|txt)")


def find_file_content(column: pa.Array, table_path: str) -> Literal["images", "image paths", "file names"] | None:
    """Return whether most values are images, the paths of images, or names that lead to no image. Otherwise None."""
    if is_spark_image_type(column.type):
        return "images"
    if not holds_image_files(column.type):
        return None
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

"""Recognition of image columns and image folders."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from sparkdl.data.io.arrow import get_logical_type, is_spark_image_type, is_text
from sparkdl.data.io.files import list_data_files, lists_image_folder
from sparkdl.data.io.image_files import find_table_folder
from sparkdl.data.vision.values import IMAGE_NAME, IMAGE_SIGNATURE, holds_image_files
from sparkdl.errors import DataError

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

log = logging.getLogger(__name__)

DEFAULT_ENCODER = "facebook/dinov2-small"
SAMPLE_VALUES = 50
HEAD_BYTES = 16
IDENTIFIER_NAME = re.compile(r"(?i:(.*[_ .])?(id|uuid|key|index)|_c0|Unnamed: 0|__index_level_0__)|.*[a-z]I[dD]")
FILE_METADATA = ("path", "modificationTime", "length")  # the columns of Spark's binaryFile source beside `content`


def is_image_folder(path: str) -> bool:
    """Return whether a local folder holds image files instead of a table."""
    try:
        return os.path.isdir(path) and lists_image_folder(list_data_files(path, None))
    except DataError:  # reading the data reports it
        return False


def find_image_columns(
    sample: pa.Table, names: Sequence[str], table_path: str, *, are_requested: bool
) -> dict[str, str | None]:
    """Map each column with images to None, and each column that only describes their files to that reason.

    Beside other features, paths stay strings unless they `are_requested`, since such a table trains without the files.
    """
    forms = {name: _find_form(sample[name], table_path) for name in names}
    has_features = any(form is None and not _is_identifier(name, sample[name]) for name, form in forms.items())
    if has_features and not are_requested and "content" not in forms.values():
        for name in [name for name, form in forms.items() if form == "path"]:
            log.warning(
                "column %r names images, but is read as strings because there are other features. To train on the "
                "images too, list all features in --features, or in Python in features=",
                name,
            )
            del forms[name]
    found: dict[str, str | None] = {name: None for name, form in forms.items() if form in ("content", "path")}
    if "content" in forms.values():
        found |= {name: "it names the image files" for name, form in forms.items() if form in ("path", "name")}
    elif "name" in forms.values():
        name = next(name for name, form in forms.items() if form == "name")
        log.warning(
            "column %r names images, such as %r, but is read as strings: no such files are beside the table or in the "
            "working directory",
            name,
            sample[name].drop_null()[0].as_py(),
        )
    if {*FILE_METADATA, "content"} <= {*sample.column_names}:
        found |= dict.fromkeys(FILE_METADATA, "it describes the file instead of its content")
    return found


def holds_masks(sample: pa.Table, label: str, table_path: str) -> bool:
    """Return whether the label is a column of image files, or of their paths. Paths that repeat are classes."""
    if label not in sample.column_names:
        return False
    form = _find_form(sample[label], table_path)
    return form == "content" or (form == "path" and 2 * len(sample[label].unique()) > len(sample))


def shorten_binary_columns(rows: DataFrame) -> DataFrame:
    """Keep only the first bytes of files, so that a sample of photos fits in the driver's memory."""
    from pyspark.sql import functions as F
    from pyspark.sql import types as T

    from sparkdl.data.spark.columns import quote_column

    for field in rows.schema:
        column = quote_column(field.name)
        if field.dataType == T.BinaryType():
            rows = rows.withColumn(field.name, F.substring(column, 1, HEAD_BYTES))
        for part in field.dataType if isinstance(field.dataType, T.StructType) else ():
            if part.name in ("bytes", "data") and part.dataType == T.BinaryType():
                rows = rows.withColumn(
                    field.name, column.withField(part.name, F.substring(column[part.name], 1, HEAD_BYTES))
                )
    return rows


def _is_identifier(name: str, column: pa.ChunkedArray) -> bool:
    is_scalar = pa.types.is_integer(column.type) or is_text(column.type)
    return bool(is_scalar and IDENTIFIER_NAME.fullmatch(name) and len(column.unique()) == len(column))


def _find_form(column: pa.ChunkedArray, table_path: str) -> str | None:
    """Return "content" for images, "path" for their paths, "name" for paths that lead nowhere, and otherwise None."""
    kind = get_logical_type(column.type)
    if is_spark_image_type(kind):
        return "content"
    if not holds_image_files(kind):
        return None
    values: list[Any] = column.drop_null()[:SAMPLE_VALUES].to_pylist()
    values = [value["bytes"] or value["path"] if isinstance(value, dict) else value for value in values]
    contents = [value for value in values if isinstance(value, bytes) and IMAGE_SIGNATURE.match(value)]
    paths = [value for value in values if isinstance(value, str) and IMAGE_NAME.fullmatch(value)]
    if 2 * (len(contents) + len(paths)) <= sum(map(bool, values)):
        return None
    if contents or pa.types.is_struct(kind):
        return "content"
    folder = (table_path and find_table_folder(table_path)) or ""
    is_stored = any(re.match(r"(?!https?:)[\w+.-]+:/", path, re.IGNORECASE) for path in paths)
    exists = any(os.path.isfile(path) or os.path.isfile(os.path.join(folder, path)) for path in paths)
    return "path" if is_stored or exists else "name"

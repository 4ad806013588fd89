"""Deciding whether a data path is a table, and opening the table with deltalake or pyiceberg."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from sparkdl._base.logs import question
from sparkdl.errors import DataError
from sparkdl.read.io.options import COMPRESSIONS, EXTENSIONS, TEXT_FORMATS, detect_format
from sparkdl.read.tables.delta import DeltaReader
from sparkdl.read.tables.iceberg import IcebergReader
from sparkdl.read.tables.iceberg_metadata import is_metadata_file
from sparkdl.read.tables.options import to_text_options
from sparkdl.read.tables.scans import LIBRARIES, TableSource, reraise_as_data_error
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import S3_SCHEMES, open_filesystem
from sparkdl.storage.location import Location, TableRoot
from sparkdl.storage.staging import recover

log = logging.getLogger(__name__)

COLUMNAR_FORMATS = ("parquet", "orc", "avro")  # the formats of a table's data files
# URL schemes -> setting of sparkdl's own storage client -> its names in deltalake and pyiceberg.
STORAGE_SETTINGS = {
    S3_SCHEMES: {
        "aws_access_key_id": r"(aws_|s3\.|client\.)?access.key.id",
        "aws_secret_access_key": r"(aws_|s3\.|client\.)?secret.access.key",
        "aws_session_token": r"(aws_|s3\.|client\.)?session.token|(aws_)?token",
        "aws_endpoint_url": r"(aws_|s3\.)?endpoint(_url)?",
        "aws_region": r"(aws_|s3\.|client\.)?region",
        "aws_server_side_encryption": r"(aws_)?server_side_encryption",
        "aws_sse_kms_key_id": r"(aws_)?sse_kms_key_id",
        "aws_sse_customer_key_base64": r"(aws_)?sse_customer_key_base64",
        "proxy_url": r"(aws_)?proxy_url|s3\.proxy-uri",
    },
    ("abfs", "abfss"): {
        "account_name": r"(azure_storage_|adls\.)?account.name",
        "account_key": r"(azure_storage_|adls\.)?(account|access).key",
        "sas_key": r"(azure_storage_|adls\.)?sas.(key|token)",
        "client_id": r"(azure_storage_|azure_|adls\.)?client.id",
        "client_secret": r"(azure_storage_|azure_|adls\.)?client.secret",
        "tenant_id": r"(azure_storage_|azure_|adls\.)?tenant.id",
        "use_emulator": r"(azure_storage_)?use_emulator",
        "endpoint": r"(azure_storage_|azure_)?endpoint",
        "proxy_url": r"(azure_)?proxy_url",
    },
    ("gs",): {
        "service_account": r"(google_)?service_account(_path)?",
        "service_account_key": r"(google_)?service_account_key",
        "proxy_url": r"(google_)?proxy_url",
    },
}
TABLE_NAME = re.compile(r"(\w+|`[^`/]+`)(\.(\w+|`[^`]+`))*")


def is_table_name(text: str) -> bool:
    """Return whether a data path could also be the name of a catalog table, such as "shop.orders"."""
    _, dot, suffix = text.lower().rpartition(".")
    is_file_name = dot and suffix in (*EXTENSIONS, *COMPRESSIONS, "txt")
    return TABLE_NAME.fullmatch(text) is not None and not is_file_name


def open_storage_from_options(path: str, options: Mapping[str, Any]) -> Files | None:
    """Return an object store's file system if the options hold storage settings of deltalake or pyiceberg."""
    scheme = path.partition("://")[0]
    spellings = next((names for schemes, names in STORAGE_SETTINGS.items() if scheme in schemes), {})
    settings: dict[str, str] = {}
    for name, value in to_text_options(options).items():
        settings |= {key: value for key, pattern in spellings.items() if re.fullmatch(pattern, name, re.IGNORECASE)}
    return open_filesystem(path, settings) if settings else None


def find_table_source(location: Location, file_format: str | None, options: Mapping[str, Any]) -> TableSource | None:
    """Return the table at a data path, or None if the path is to be read as plain files.

    Raises:
        DataError: If the path is inside a table, or is a table of another format than `file_format`.
    """
    recover(location.files, location.path)  # every reader of files comes through here
    if file_format in (None, "iceberg") and is_metadata_file(location.path):
        return TableSource("iceberg", location.path, options=options)
    is_text = detect_format([location.path], file_format) in TEXT_FORMATS  # no table stores its rows as text
    if is_text and (file_format or not location.is_table):
        return None
    table = location.table
    if table is None:  # with a declared format, the table's own reader may have better credentials
        return TableSource(file_format, location.path, options=options) if file_format in LIBRARIES else None
    if not location.is_table or file_format in COLUMNAR_FORMATS:
        reject_table_files(str(location), table, file_format)
        return None
    if file_format not in (None, table.format) and {file_format, table.format} != {"delta", "iceberg"}:
        return None  # another connector for the same table
    return TableSource(file_format or table.format, table.path, options=options)


def reject_table_files(path: str, table: TableRoot, file_format: str | None) -> None:
    """Raise DataError for reading a table's data files directly. Only warn if the user declared their format."""
    problem = f"{path} has files of {table}, which may hold deleted and uncommitted rows"
    if file_format not in COLUMNAR_FORMATS:
        raise DataError(f"{problem}. Pass the table's root folder instead.")
    question(log, "%s. They are all read, because the format is set to %s. Remove that setting", problem, file_format)


def open_table(source: TableSource) -> DeltaReader | IcebergReader:
    """Open a table with deltalake or pyiceberg.

    Raises:
        DataError: If the table cannot be read.
        ConfigError: If the library is missing or cannot apply an option.
    """
    if source.format not in LIBRARIES:
        raise DataError(
            f"{source} is a {source.format.capitalize()} table, which only that format's Spark connector can read. "
            "Add the connector to the Spark session."
        )
    with reraise_as_data_error(f"Cannot open the {source.format} table {source}"):
        return (DeltaReader if source.format == "delta" else IcebergReader)(source)


def to_plain_type(arrow_type: pa.DataType) -> pa.DataType:
    """Map Iceberg's time to microseconds since midnight, and its UUID to 16 bytes."""
    return pa.int64() if pa.types.is_time64(arrow_type) else getattr(arrow_type, "storage_type", arrow_type)

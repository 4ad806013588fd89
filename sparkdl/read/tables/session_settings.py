"""Spark's and Hadoop's storage settings under their names in deltalake and pyiceberg, which cannot see them."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping
from typing import Any

from sparkdl._base.security import find_classic_session, get_applied_hadoop_settings
from sparkdl.storage.filesystems import OBJECT_SCHEMES
from sparkdl.storage.hadoop_settings import HDFS_CLIENT_SETTINGS, WRITE_OPTIONS, read_active_settings

USE_CONNECTOR = "Add the table format's Spark connector to the session, give the equivalent as storage options"
IO_CLASS = "py-io-impl"
PYICEBERG_STORAGE_PREFIXES = ("s3.", "client.", "adls.", "gcs.")
PYICEBERG_NAMES = {
    "aws_access_key_id": "s3.access-key-id",
    "aws_secret_access_key": "s3.secret-access-key",
    "aws_session_token": "s3.session-token",
    "aws_endpoint_url": "s3.endpoint",
    "aws_region": "s3.region",
    "aws_skip_signature": "s3.anonymous",
    "account_key": "adls.account-key",
    "sas_key": "adls.sas-token",
}


def resolve_for_deltalake(
    spark: Any, path: str, options: Collection[str] = (), *, writes: bool = False
) -> tuple[str, dict[str, str]]:
    """Return the URL and the settings with which deltalake reaches a path as the Spark application does.

    `spark` defaults to the running session. The user's storage `options` take precedence over its settings.

    Raises:
        ConfigError: If deltalake cannot apply a setting of the application.
    """
    if path.startswith(("hdfs:", "viewfs:")):
        if (spark := spark if hasattr(spark, "_jvm") else find_classic_session()) is None:
            applied = get_applied_hadoop_settings()
            return path, {name: value for name, value in applied.items() if re.match(HDFS_CLIENT_SETTINGS, name)}
        from sparkdl.storage.hadoop_files import HadoopFiles  # it imports py4j

        hadoop = HadoopFiles(spark)
        return hadoop.to_token_url(path), hadoop.get_hdfs_client_settings()
    if path.partition("://")[0] not in OBJECT_SCHEMES:
        return path, {}
    store = read_active_settings(path, options, spark)
    store.refuse(store.unsupported + (store.unwritable if writes else []), "deltalake", USE_CONNECTOR)
    settings = store.options
    if endpoint := settings.get("aws_endpoint_url"):  # the variable of this name would take precedence
        settings["aws_endpoint_url_s3"] = endpoint
    is_plain = (endpoint or settings.get("endpoint", "")).startswith("http:")
    if is_plain and not any(name.lower().endswith("allow_http") for name in (*options, *os.environ)):
        settings["allow_http"] = "true"
    return path, settings


def add_pyiceberg_settings(path: str, properties: Mapping[str, Any], spark: Any = None) -> dict[str, Any]:
    """Complete the properties that the user or a catalog gave with the application's settings for reading `path`.

    Raises:
        ConfigError: If pyiceberg cannot apply a setting of the application.
    """
    if path.partition("://")[0] not in OBJECT_SCHEMES:
        return dict(properties)
    explicit = [name for name in properties if name.startswith(PYICEBERG_STORAGE_PREFIXES)]
    store = read_active_settings(path, explicit, spark)
    lost = [name for option, name in store.sources.items() if option not in (*PYICEBERG_NAMES, *WRITE_OPTIONS)]
    store.refuse(store.unsupported + lost, "pyiceberg", USE_CONNECTOR)
    settings = {PYICEBERG_NAMES[option]: value for option, value in store.options.items() if option in PYICEBERG_NAMES}
    return {**settings, **properties}


class CatalogFileIO:
    """A read-only `FileIO` of pyiceberg that looks up settings per file, since only the catalog knows the bucket."""

    def __init__(self, properties: Mapping[str, Any]) -> None:
        self.properties = {name: value for name, value in properties.items() if name != IO_CLASS}

    def new_input(self, location: str) -> Any:
        return open_file_io(location, self.properties).new_input(location)


def open_file_io(location: str, properties: Mapping[str, Any]) -> Any:
    """Return pyiceberg's `FileIO` for a location, with the settings of `add_pyiceberg_settings`."""
    from pyiceberg.io import load_file_io

    return load_file_io(add_pyiceberg_settings(location, properties), location)

"""Selection of the file system for a path or URL, without Spark."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Mapping
from datetime import timedelta
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from sparkdl.credentials import redact, redact_text
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, LocalFiles, to_local_path
from sparkdl.storage.object_store import ObjectStoreFiles

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem

__all__ = ["OBJECT_SCHEMES", "S3_SCHEMES", "arrow_filesystem", "is_remote", "is_within", "open_filesystem"]

S3_SCHEMES = ("s3", "s3a", "s3n")
OBJECT_SCHEMES = (*S3_SCHEMES, "gs", "abfs", "abfss")
RETRIES = {"max_retries": 8, "retry_timeout": timedelta(minutes=2)}
REQUEST_TIMEOUT = timedelta(minutes=15)  # includes the download of the body, which may be a large checkpoint

_ROOT = re.compile(r"(?!file:)([A-Za-z][\w+.-]*):(?://([^/]*)|(?=/))")


def is_remote(path: str) -> bool:
    """Return whether a path is a URL with a scheme other than `file:`."""
    return _ROOT.match(path) is not None


def is_within(path: str, folder: str) -> bool:
    """Return whether a local path or URL is `folder` itself or lies below it."""

    def normalize_path(location: str) -> str:
        if is_remote(location):
            return re.sub(r"^s3[an]:", "s3:", location).rstrip("/") + "/"
        return os.path.join(os.path.realpath(to_local_path(location)), "")

    return normalize_path(path).startswith(normalize_path(folder))


def open_filesystem(path: str, options: Mapping[str, str] | None = None) -> Files:
    """Return the `Files` implementation for a local path or URL.

    Object stores use obstore if it is installed. All other URLs use PyArrow, which has no conditional writes.

    Args:
        path: A local path or a URL such as "s3://bucket/model".
        options: Settings that override the environment, such as `aws_endpoint_url` or `aws_region`.

    Raises:
        ConfigError: If the URL scheme is unsupported or the client cannot be configured.
    """
    root = _ROOT.match(path)
    if root is None:
        return LocalFiles()
    if root[1] in OBJECT_SCHEMES and find_spec("obstore"):
        settings = _resolve_s3_settings(root[2], options) if root[1] in S3_SCHEMES else dict(options or {})
        use_profile = root[1] in S3_SCHEMES and _needs_aws_profile(settings)
        if not use_profile or find_spec("boto3"):  # obstore reads ~/.aws only through boto3
            return _create_bucket_client(root[0], tuple(settings.items()), use_profile)
    from sparkdl.storage.arrow_fs import ArrowFiles

    return ArrowFiles(root[0], filesystem=arrow_filesystem(f"{root[0]}/", options))


def arrow_filesystem(path: str, options: Mapping[str, str] | None = None) -> tuple[FileSystem, str]:
    """Return the PyArrow file system for a local path or URL, and the path within it.

    As in Hadoop, percent signs in the path are not decoded. See `open_filesystem` for the arguments and errors.
    """
    from pyarrow import ArrowException, fs

    root = _ROOT.match(path)
    if root is None:
        return fs.LocalFileSystem(), os.path.abspath(to_local_path(path))
    try:
        if root[1] in S3_SCHEMES:
            settings, prefix = _resolve_s3_settings(root[2], options), root[2]
            filesystem = fs.S3FileSystem(
                access_key=settings.get("aws_access_key_id"),
                secret_key=settings.get("aws_secret_access_key"),
                session_token=settings.get("aws_session_token"),
                region=settings["aws_region"],
                endpoint_override=settings.get("aws_endpoint_url"),
            )
        else:
            filesystem, prefix = fs.FileSystem.from_uri(f"{root[0]}/")
    except (ArrowException, OSError, ValueError) as e:
        raise _build_connection_error(root[0], e) from None
    return filesystem, prefix.rstrip("/") + path[root.end() :].rstrip("/")


def _resolve_s3_settings(bucket: str | None, options: Mapping[str, str] | None) -> dict[str, str]:
    """Combine explicit S3 options with the standard AWS environment variables."""
    if not bucket or "@" in bucket:
        raise ConfigError("An S3 URL must have the form s3://bucket/path. Pass credentials in environment variables.")
    settings = dict(options or {})
    variables = {
        "aws_endpoint_url": ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"],
        "aws_region": ["AWS_REGION", "AWS_DEFAULT_REGION"],
    }
    if "aws_access_key_id" not in settings:
        variables |= {key: [key.upper()] for key in ("aws_access_key_id", "aws_secret_access_key", "aws_session_token")}
    for key, names in variables.items():
        if value := next(filter(None, map(os.environ.get, names)), None):
            settings.setdefault(key, value)
    if "aws_region" not in settings:
        settings["aws_region"] = "us-east-1" if "aws_endpoint_url" in settings else _look_up_s3_region(bucket)
    redact(settings, "options")  # registers the secrets, so that error messages mask them
    return settings


@functools.cache
def _look_up_s3_region(bucket: str) -> str:
    from pyarrow import fs

    try:
        return str(fs.resolve_s3_region(bucket))
    except OSError as e:
        raise ConfigError(f"Cannot determine the region of the bucket {bucket}: {e}. Set AWS_REGION.") from e


def _needs_aws_profile(settings: Mapping[str, str]) -> bool:
    configured = os.environ.keys() & {"AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"}
    return "aws_access_key_id" not in settings and bool(configured or os.path.isdir(os.path.expanduser("~/.aws")))


@functools.lru_cache(maxsize=32)
def _create_bucket_client(root: str, settings: tuple[tuple[str, str], ...], use_profile: bool) -> ObjectStoreFiles:
    """Create a bucket's client. Clients are cached so that connections and temporary credentials are reused."""
    from obstore.exceptions import BaseError
    from obstore.store import from_url

    arguments: dict[str, Any] = dict(settings)
    plain_http = arguments.get("aws_endpoint_url", "").startswith("http:")
    arguments |= {"client_options": {"allow_http": plain_http, "timeout": REQUEST_TIMEOUT}, "retry_config": RETRIES}
    try:
        if use_profile:
            from obstore.auth.boto3 import Boto3CredentialProvider

            arguments["credential_provider"] = Boto3CredentialProvider()
        return ObjectStoreFiles(root, from_url(re.sub(r"^s3[an]:", "s3:", root), **arguments))
    except (BaseError, ValueError) as e:
        raise _build_connection_error(root, e) from None


def _build_connection_error(root: str, error: Exception) -> ConfigError:
    return ConfigError(
        redact_text(
            f"{root} cannot be reached from this process: {error}. Check the URL and credentials, or use a local path. "
            "Schemes other than s3, gs, abfss and hdfs need a classic Spark session."
        )
    )

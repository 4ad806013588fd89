"""Selection of the file system for a path or URL, without Spark."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from sparkdl._base.credentials import redact, redact_text
from sparkdl._base.security import find_classic_session, get_applied_hadoop_settings
from sparkdl.errors import ConfigError
from sparkdl.storage.files import Files, LocalFiles, to_local_path
from sparkdl.storage.hadoop_settings import (
    S3_BASIC_OPTIONS,
    WRITE_OPTIONS,
    StoreSettings,
    read_store_settings,
    translate_store_settings,
)
from sparkdl.storage.object_store import ObjectStoreFiles

if TYPE_CHECKING:
    from pyarrow.fs import FileSystem


S3_SCHEMES = ("s3", "s3a", "s3n")
OBJECT_SCHEMES = (*S3_SCHEMES, "gs", "abfs", "abfss")
RETRIES = {"max_retries": 8, "retry_timeout": timedelta(minutes=2)}
REQUEST_TIMEOUT = timedelta(minutes=15)  # includes the download of the body, which may be a large checkpoint
VARIABLE_PREFIXES = {"s3": "AWS_", "ab": "AZURE_", "gs": "GOOGLE_"}  # by the first letters of the scheme
# Options of obstore's HTTP client. It ignores all of their variables as soon as it is given one as an argument.
CLIENT_OPTION = re.compile(
    r"allow_(http|invalid_certificates)|((connect|read|pool_idle)_)?timeout|proxy_(url|ca_certificate|excludes)"
    r"|http[12]_only|http2_(keep_alive_(interval|timeout|while_idle)|max_frame_size)|pool_max_idle_per_host"
    r"|default_content_type|disable_system_certificates|randomize_addresses|user_agent"
)

Pairs = tuple[tuple[str, str], ...]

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

    Object stores use obstore. All other URLs use PyArrow, which has no conditional writes. If a
    classic Spark session is running, its settings for the object store apply.

    Args:
        path: A local path or a URL such as "s3://bucket/model".
        options: Settings that override the session and the environment, such as `aws_endpoint_url` or `aws_region`.

    Raises:
        ConfigError: If the URL scheme is unsupported, or the client cannot be configured or cannot apply a setting.
    """
    return _open_filesystem(path, options, _read_session_settings(path, options))


def _open_filesystem(path: str, options: Mapping[str, str] | None, session: StoreSettings) -> Files:
    root = _ROOT.match(path)
    if root is None:
        return LocalFiles()
    if root[1] not in OBJECT_SCHEMES:
        from sparkdl.storage.arrow_fs import ArrowFiles

        return ArrowFiles(root[0], filesystem=_open_arrow_filesystem(f"{root[0]}/", options, session))
    session.refuse(session.unsupported, "obstore")
    settings = {**session.options, **(options or {})}
    settings = _resolve_s3_settings(root[2], settings) if root[1] in S3_SCHEMES else settings
    use_profile = root[1] in S3_SCHEMES and _needs_aws_profile(settings)
    prefix = VARIABLE_PREFIXES[root[1][:2]]
    variables = tuple((name, value) for name, value in os.environ.items() if name.startswith(prefix))
    refusal = session.describe_refusal(session.unwritable, "obstore")
    try:
        return _create_bucket_client(root[0], tuple(settings.items()), use_profile, variables, refusal)
    except ImportError as e:
        raise ConfigError(f'{redact(root[0])} needs {e.name}. Run pip install "sparkdl-train[cloud]".') from e


def _read_session_settings(path: str, options: Mapping[str, str] | None) -> StoreSettings:
    if path.partition("://")[0] not in OBJECT_SCHEMES:
        return StoreSettings(path)
    if (spark := find_classic_session()) is not None:
        return read_store_settings(spark, path, options or ())
    values = get_applied_hadoop_settings()
    return translate_store_settings(path, values, options or ()) if values else StoreSettings(path)


def arrow_filesystem(path: str, options: Mapping[str, str] | None = None) -> tuple[FileSystem, str]:
    """Return the PyArrow file system for a local path or URL, and the path within it.

    As in Hadoop, percent signs in the path are not decoded. See `open_filesystem` for the arguments and errors.
    """
    return _open_arrow_filesystem(path, options, _read_session_settings(path, options))


def _open_arrow_filesystem(
    path: str, options: Mapping[str, str] | None, session: StoreSettings
) -> tuple[FileSystem, str]:
    """Open a file system with the settings that reading needs."""
    from pyarrow import ArrowException, fs

    root = _ROOT.match(path)
    if root is None:
        return fs.LocalFileSystem(), os.path.abspath(to_local_path(path))
    session.refuse(session.unsupported, "PyArrow")
    lost = [session.sources[option] for option in session.options if option not in (*S3_BASIC_OPTIONS, *WRITE_OPTIONS)]
    session.refuse(lost, "PyArrow", "Read data files with Spark")
    try:
        if root[1] in S3_SCHEMES:
            settings = _resolve_s3_settings(root[2], {**session.options, **(options or {})})
            prefix = root[2]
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
    endpoints = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
    variables = {"aws_endpoint_url": endpoints, "aws_region": ["AWS_REGION", "AWS_DEFAULT_REGION"]}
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
    has_identity = settings.keys() & {"aws_access_key_id", "aws_skip_signature"}
    return not has_identity and bool(configured or os.path.isdir(os.path.expanduser("~/.aws")))


@functools.lru_cache(maxsize=32)
def _create_bucket_client(
    root: str, settings: Pairs, use_profile: bool, variables: Pairs, refusal: str
) -> ObjectStoreFiles:
    """Create a bucket's client. Clients are cached so that connections and temporary credentials are reused.

    `variables` are the provider's environment variables. `refusal` is the error message if writing is not allowed.
    """
    from obstore.exceptions import BaseError
    from obstore.store import S3Store, from_url

    arguments: dict[str, Any] = dict(settings)
    environment = {name.lower().partition("_")[2]: value for name, value in variables if value}
    endpoint = arguments.get("aws_endpoint_url") or arguments.get("endpoint", "")
    client: Any = {"allow_http": endpoint.startswith("http:"), "timeout": REQUEST_TIMEOUT}
    client |= {name: value for name, value in environment.items() if CLIENT_OPTION.fullmatch(name)}
    client |= {name: arguments.pop(name) for name, _ in settings if CLIENT_OPTION.fullmatch(name)}
    if environment.get("endpoint_url_s3", endpoint) != endpoint:  # obstore would prefer the variable
        arguments["aws_endpoint_url_s3"] = endpoint
    if "session_token" in environment and "aws_access_key_id" in arguments and "aws_session_token" not in arguments:
        # obstore would send the variable's token with these other keys.
        keys = {name: arguments.pop(f"aws_{name}") for name in ("access_key_id", "secret_access_key")}
        arguments["credential_provider"] = lambda: {**keys, "token": None, "expires_at": None}
    try:
        if use_profile:
            from obstore.auth.boto3 import Boto3CredentialProvider

            arguments["credential_provider"] = Boto3CredentialProvider()
        arguments |= {"client_options": client, "retry_config": RETRIES}
        scheme, _, bucket = root.partition("://")
        # `from_url` rejects the option aws_endpoint_url_s3.
        store = S3Store(bucket, **arguments) if scheme in S3_SCHEMES else from_url(root, **arguments)
    except (BaseError, ValueError) as e:
        raise _build_connection_error(root, e) from None
    return ObjectStoreFiles(root, store, write_refusal=refusal)


def _build_connection_error(root: str, error: Exception) -> ConfigError:
    reason = str(error).partition("\ndlopen")[0]  # PyArrow lists every path at which it has sought a library
    return ConfigError(
        redact_text(
            f"{root} cannot be reached from this process: {reason}. Check the URL and credentials, or use a local "
            "path. Schemes other than s3, gs, abfss and hdfs need a classic Spark session."
        )
    )

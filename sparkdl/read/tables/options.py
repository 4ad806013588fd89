"""Classification of table options. Spark, deltalake and pyiceberg all ignore an option that they do not know."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, Literal, NamedTuple

from sparkdl._base.credentials import redact
from sparkdl._base.logs import question
from sparkdl._base.text import find_closest_choice
from sparkdl.errors import ConfigError
from sparkdl.read.io.warnings import get_reader_logger

log = get_reader_logger(__name__)

# Options that select a version, in lower case -> what their value is.
SELECTORS: dict[str, dict[str, Literal["version", "branch", "tag", "timestamp", "epoch_ms"]]] = {
    "delta": {"versionasof": "version", "timestampasof": "timestamp"},
    "iceberg": {
        "versionasof": "version",
        "timestampasof": "timestamp",
        "snapshot-id": "version",
        "as-of-timestamp": "epoch_ms",
        "branch": "branch",
        "tag": "tag",
    },
}
# Storage, client and catalog settings of deltalake and pyiceberg.
LIBRARY_OPTIONS = {
    "delta": (
        r"(aws|azure|google|fabric|unity|databricks|delta_dynamo|dynamo|http[12]|pool|proxy|msi|sse|object_store)_\w+"
        r"|(dfs|hadoop|ipc)\..+|fs\.(defaultfs|viewfs\..+)|((connect|read|retry)_)?timeout|(default_)?region"
        r"|((sts|metadata|identity)_)?endpoint(_url)?|((session|bearer|sas)_)?token"
        r"|((secret_)?access|account|master|sas|encryption)_key"
        r"|(access_key|client|tenant|object|authority)_id|(account|bucket|container)(_name)?|client_secret|user_agent"
        r"|allow_(http|invalid_certificates|unsafe_rename)|use_(azure_cli|emulator|fabric_endpoint)"
        r"|disable_(tagging|bulk_delete)|service_account\w*|application_credentials|authority_host|\w+_token_file"
        r"|skip_signature|unsigned_payload|virtual_hosted_style_request|conditional_put|copy_if_not_exists|s3_express"
        r"|checksum_algorithm|request_payer|role_arn|role_session_name|server_side_encryption|imdsv1_fallback"
        r"|max_retries|backoff_config\.\w+|mount_allow_unsafe_rename|default_content_type|randomize_addresses"
    ),
    "iceberg": (
        r"(s3|adls|gcs|hdfs|hf|oss|client|header|rest|ssl|auth|glue|dynamodb|hive|gcp|pyarrow)\..+"
        r"|name|type|uri|warehouse|credential|token|scope|prefix|audience|resource|oauth2-server-uri|ugi|echo"
        r"|py-(io|catalog)-impl|pool_pre_ping|init_catalog_tables|table-name|snapshot-loading-mode|namespace-separator"
        r"|default_(scheme|netloc)|lock-check-[\w-]+|rest-page-size|scan-planning-mode"
    ),
}
# Further options of Spark's connectors.
CONNECTOR_READ_OPTIONS = {
    "delta": r"d?fs\..+|readchangefeed|(starting|ending)(version|timestamp)",
    "iceberg": r"split-size|lookback|file-open-cost|vectorization-enabled|batch-size|locality|(start|end)-snapshot-id",
}
CONNECTOR_WRITE_OPTIONS = {
    "delta": (
        r"d?fs\..+|delta\..+|replacewhere|mergeschema|overwriteschema|partitionoverwritemode|usermetadata|compression"
        r"|maxrecordsperfile|txnappid|txnversion|optimizewrite"
    ),
    "iceberg": (
        r"write-format|target-file-size-bytes|check-(nullability|ordering)|fanout-enabled|isolation-level|merge-?schema"
        r"|validate-from-snapshot-id|compression(-codec|-level|-strategy)?|distribution-mode|snapshot-property\..+"
    ),
}
# The start of each `name=value` that decides which rows are read or replaced. Such an option is never ignored.
SELECTS_ROWS = (
    r"[^=]*(version|snapshot|as.?of|branch|change.*feed|where|filter|predicate|query|endpoint)"
    r"|starting|ending|modified|(tag|limit|nrows)="
)
REPLACES_ROWS = r"[^=]*(where|branch|partition.?by|endpoint|mode=(append|ignore|static))|tag=|txn"
# Settings that describe text files or only tune speed, so that a format without them gives the same rows.
HARMLESS = re.compile(
    r"(?i)(header|inferschema|sep|delimiter|quote|escape|multiline|encoding|charset|mergeschema|compression[\w-]*"
    r"|maxrecordsperfile|optimizewrite|split-size|lookback|file-open-cost|vectorization-enabled|batch-size|locality"
    r"|target-file-size-bytes|fanout-enabled|distribution-mode)=.*|mode=(overwrite|failfast|permissive)"
    r"|partitionoverwritemode=dynamic"
)
TYPO_SIMILARITY = 0.8


class Revision(NamedTuple):
    """The version of a table that an option selects."""

    option: str
    kind: Literal["version", "branch", "tag", "timestamp", "epoch_ms"]
    value: str

    def __str__(self) -> str:
        return f"{self.option} = {self.value!r}"


def to_text_options(options: Mapping[str, Any]) -> dict[str, str]:
    """Convert option values to the strings that deltalake and pyiceberg expect."""
    redact(options, "options")  # registers the secrets, so that error messages mask them
    return {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in options.items()}


def split_revision(table_format: str, options: Mapping[str, Any]) -> tuple[Revision | None, dict[str, str]]:
    """Separate the option that selects a table version from the other options.

    Raises:
        ConfigError: If several options select a version.
    """
    selectors = SELECTORS.get(table_format, {})
    others = to_text_options(options)
    names = [name for name in others if name.lower() in selectors]
    if len(names) > 1:
        raise ConfigError(f"At most one option may select a table version; got {' and '.join(names)}. Keep one.")
    if not names:
        return None, others
    return Revision(names[0], selectors[names[0].lower()], others.pop(names[0])), others


def find_unknown_options(names: Collection[str], pattern: str) -> list[str]:
    """Return the option names that do not match a pattern such as `LIBRARY_OPTIONS["delta"]`, in any letter case."""
    return [name for name in names if not re.fullmatch(pattern, name, re.IGNORECASE)]


def find_essential_options(options: Mapping[str, Any], *, writing: bool) -> list[str]:
    """Return the names of the options that decide which rows are read, or with `writing`, which rows are replaced."""
    pattern = REPLACES_ROWS if writing else SELECTS_ROWS
    return [name for name, value in options.items() if re.match(pattern, f"{name}={value}", re.IGNORECASE)]


def check_unknown_options(
    options: Mapping[str, Any], subject: str, advice: str = "", *, known: Collection[str] = ()
) -> None:
    """Reject the options that a reader or writer would ignore, unless they are known not to affect the rows.

    Args:
        options: The options that cannot be applied.
        subject: The reader or writer, as the subject of a sentence.
        advice: A further sentence for the error.
        known: The options that do change the rows, in lower case. A name that resembles one is taken for a typo.

    Raises:
        ConfigError: If ignoring an option could give other rows than the user asked for.
    """
    for name in options:
        if intended := find_closest_choice(name.lower(), {*known} - {name.lower()}, cutoff=TYPO_SIMILARITY):
            reject_options([name], subject, f"Did you mean {intended!r}?")
    reject_options([name for name in options if not HARMLESS.fullmatch(f"{name}={options[name]}")], subject, advice)
    for name in options:
        question(log, "%s does not need the option %r", subject, name)


def drop_unknown_table_options(
    options: Mapping[str, str], unknown: Collection[str], subject: str, advice: str = "", *, writing: bool = False
) -> dict[str, str]:
    """Return a table's options without the `unknown` ones, after `check_unknown_options` has accepted those."""
    known = ["replacewhere"] if writing else SELECTORS["iceberg"]
    check_unknown_options({name: options[name] for name in unknown}, subject, advice, known=known)
    return {name: value for name, value in options.items() if name not in unknown}


def reject_options(names: Collection[str], reader: str, advice: str = "") -> None:
    """Raise ConfigError if there are `names`, the options that `reader` cannot apply."""
    if names:
        raise ConfigError(
            f"{reader} cannot apply the option{'s' * (len(names) > 1)} {', '.join(map(repr, names))}. "
            f"Correct or remove {'them' if len(names) > 1 else 'it'}. {advice}".rstrip()
        )

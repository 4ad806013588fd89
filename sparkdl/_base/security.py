"""The security settings of the Spark application, which also govern sparkdl's own files, sockets and dashboard."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from sparkdl._base.credentials import add_site_patterns
from sparkdl._base.spark_settings import read_setting

DISK_KEY = "spark.io.encryption.enabled"
NETWORK_KEYS = (
    "spark.network.crypto.enabled",
    "spark.authenticate.enableSaslEncryption",
    "spark.network.sasl.serverAlwaysEncrypt",
    "spark.ssl.rpc.enabled",
)
UI_KEYS = ("spark.ui.filters", "spark.acls.enable", "spark.ui.acls.enable")
YARN_FILTER = ".AmIpFilter"  # Spark adds it to spark.ui.filters in every application on YARN
UI_SSL_KEYS = ("spark.ssl.ui.enabled", "spark.ssl.enabled")  # the first that is set decides
OPTION_REDACTION_KEYS = ("spark.redaction.regex", "spark.sql.redaction.options.regex")
TEXT_REDACTION_KEYS = ("spark.redaction.string.regex", "spark.sql.redaction.string.regex")
HADOOP_PREFIX = "spark.hadoop."
KEYS = (DISK_KEY, *NETWORK_KEYS, *UI_KEYS, *UI_SSL_KEYS, *OPTION_REDACTION_KEYS, *TEXT_REDACTION_KEYS)


class Security(NamedTuple):
    """What the application's settings require.

    Attributes:
        encrypts_disks: Whether temporary files must be encrypted.
        encrypts_network: Whether connections must be encrypted.
        ui_guard: The setting that protects Spark's UI, or "" if the UI is open.
    """

    encrypts_disks: bool = False
    encrypts_network: bool = False
    ui_guard: str = ""


# These settings cannot change while an application runs.
_by_session: WeakKeyDictionary[Any, Security] = WeakKeyDictionary()
_inherited = Security()
_applied: list[tuple[Security, Mapping[str, str]]] = []


def read_security(spark: Any) -> Security:
    """Return the requirements of a classic or Spark Connect session, and start to apply its redaction patterns.

    An encryption setting that the server hides counts as enabled, because the site may depend on it.
    """
    if spark not in _by_session:
        hidden = dict.fromkeys((DISK_KEY, *NETWORK_KEYS), "true")
        _by_session[spark] = parse_security({key: read_setting(spark, key, hidden=hidden.get(key)) for key in KEYS})
    return _by_session[spark]


def parse_security(properties: Mapping[str, str]) -> Security:
    """Return what Spark properties require, and start to apply their redaction patterns."""
    values = {key: properties.get(key, "") for key in KEYS}
    filters = (name.strip() for name in values["spark.ui.filters"].split(","))
    values["spark.ui.filters"] = "".join(name for name in filters if not name.endswith(YARN_FILTER))
    values = {key: value for key, value in values.items() if value}
    enabled = {key for key, value in values.items() if value.strip().lower() != "false"}
    ssl_keys = [key for key in UI_SSL_KEYS if key in values][:1]
    option_patterns = {key: values[key] for key in OPTION_REDACTION_KEYS if key in values}
    text_patterns = {key: values[key] for key in TEXT_REDACTION_KEYS if key in values}
    add_site_patterns(option_patterns, text_patterns)
    return Security(
        encrypts_disks=DISK_KEY in enabled,
        encrypts_network=not enabled.isdisjoint(NETWORK_KEYS),
        ui_guard=next((key for key in (*UI_KEYS, *ssl_keys) if key in enabled), ""),
    )


@contextmanager
def apply_properties(properties: Mapping[str, str]) -> Iterator[None]:
    """Apply the security and storage settings among Spark properties to a command that starts no session."""
    _applied.append((parse_security(properties), properties))
    try:
        yield
    finally:
        _applied.pop()


def get_applied_hadoop_settings() -> dict[str, str]:
    """Return the Hadoop settings that `apply_properties` was given, by their names in Hadoop."""
    pairs = (pair for _, properties in _applied for pair in properties.items())
    return {key.removeprefix(HADOOP_PREFIX): value for key, value in pairs if key.startswith(HADOOP_PREFIX)}


def get_security() -> Security:
    """Return the requirements for this process, for code that has no session at hand.

    A Spark Connect session counts once it has been used, because asking an unreachable server would block for minutes.
    """
    known = {session: security for session, security in list(_by_session.items()) if _is_running(session)}
    spark = find_classic_session()
    if spark is not None:
        remote = [security for session, security in known.items() if not hasattr(session, "_jvm")]
        with suppress(Exception):  # py4j's errors: the JVM has ended, and with it the application
            return _combine(read_security(spark), *remote)
    return _combine(_inherited, *known.values(), *(security for security, _ in _applied))


def inherit_security(security: Security) -> None:
    """Apply the driver's requirements in a worker process."""
    global _inherited
    if security != get_security():  # equal for a thread of the driver
        _inherited = _combine(_inherited, security)


def find_classic_session() -> Any:
    """Return this process's running classic Spark session, or None. This neither imports PySpark nor calls the JVM."""
    session_class = getattr(sys.modules.get("pyspark.sql.session"), "SparkSession", None)
    sessions = (getattr(session_class, name, None) for name in ("_activeSession", "_instantiatedSession"))
    return next((session for session in sessions if session is not None and _is_running(session)), None)


def _combine(*requirements: Security) -> Security:
    return Security._make(map(max, zip(*requirements, strict=True)))


def _is_running(spark: Any) -> bool:
    context = vars(spark).get("_sc")
    return not spark.client.is_closed if context is None else context._jsc is not None

"""Masking of credentials in configurations, URLs and messages before they are stored or displayed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

__all__ = ["MASK", "is_masked", "redact", "redact_text"]

MASK = "***"
MIN_SECRET_LENGTH = 6  # shorter values would also match ordinary words in messages

_SECRET_NAME = re.compile(
    r"secret|passw|pwd|passphrase|token|credential|authorization|cookie|signature|connection.?string|odbc_connect"
    r"|(access|account|api|private|master|encryption|customer|sse).?key|(^|[._-])(sas|sig|key)($|[._-])",
    re.IGNORECASE,
)
# Settings about credentials that are not credentials, such as `aws_skip_signature` or `federated_token_file`.
_PUBLIC_NAME = re.compile(r"skip.signature|kms.key.id|bucket.key|[._-](file|path|provider|type|enabled)$", re.I)
_URL = re.compile(r"(?<=\w)://[^\s\"<>]+")
_URL_PASSWORD = re.compile(r"^(://[^/:\[]*:)(?!\d+[/;?])([^?]+|[^/]+)(?=@)")
_URL_PARAMETER = re.compile(r"([?&;]([\w.-]+)=)([^&;']+)")
_CONNECTION_SECRET = re.compile(r"(; ?(?:pwd|password|accountkey)=)(\{[^}]*\}|[^;\s\"']+)", re.I)  # ODBC and Azure
_LOGIN_SECRET = re.compile(r"(https?://|jdbc:oracle:\w+:\w+/)(?!\.+@)([^\s/:@?]+)(?=@)")  # token or password
_ASSIGNMENT = re.compile(r"""(?<![\w.-])([\w.-]+)(["']?\s*=\s*|["']:\s*)("[^"]*"|'[^']*'|[^\s,{}]+)""")
_OPTION_SCOPE = re.compile(r"options\b|\b(spark|fs)\.")

_known_secrets: set[str] = set()


def redact(value: Any, key: str = "") -> Any:
    """Return a copy of a configuration, argument list or string with its credentials replaced by `***`.

    Passwords and signatures are masked in every URL. Names such as `token` count as credentials only inside `options`
    and Spark settings, because elsewhere they may be column names. Masked values are remembered for `redact_text`.

    Args:
        value: Nested mappings, sequences and scalars.
        key: Dotted configuration key of `value`, if it is part of a larger configuration.

    Returns:
        A value of the same structure.

    Example:
        >>> redact({"options": {"aws_secret_access_key": "wJalrXUtnFEMI", "aws_region": "eu-west-1"}})
        {'options': {'aws_secret_access_key': '***', 'aws_region': 'eu-west-1'}}
    """
    if isinstance(value, Mapping):
        return {name: redact(item, f"{key}.{name}") for name, item in value.items()}
    if isinstance(value, list | tuple):
        items = [redact(item, key) for item in value]
        return items if isinstance(value, list) else tuple(items)
    if value is None or isinstance(value, bool) or key.endswith("lake.sql"):  # the stored query is run for scoring
        return value
    if _OPTION_SCOPE.search(key) and _is_secret_name(key):
        return _mask_secret(str(value))
    if not isinstance(value, str):
        return value
    text = _URL.sub(_mask_url, value)
    text = _CONNECTION_SECRET.sub(lambda match: match[1] + _mask_secret(match[2]), text)
    text = _LOGIN_SECRET.sub(lambda match: match[1] + _mask_secret(match[2]), text)
    scope = _OPTION_SCOPE.search(text)
    return text if scope is None else text[: scope.start()] + _ASSIGNMENT.sub(_mask_assignment, text[scope.start() :])


def redact_text(text: str) -> str:
    """Mask credentials in a message, including every value that `redact` has masked in this process."""
    for secret in sorted(_known_secrets, key=len, reverse=True):
        text = text.replace(secret, MASK)
    return str(redact(text))


def is_masked(value: object) -> bool:
    """Return whether a stored setting contains a masked credential, and so cannot be used to connect."""
    return isinstance(value, str) and MASK in value


def _is_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME.search(name)) and not _PUBLIC_NAME.search(name) and name != "data.key"


def _mask_secret(secret: str) -> str:
    if len(secret) >= MIN_SECRET_LENGTH:
        _known_secrets.add(secret)
    return MASK


def _mask_url(match: re.Match[str]) -> str:
    url = _URL_PASSWORD.sub(lambda part: part[1] + _mask_secret(part[2]), match[0])
    return _URL_PARAMETER.sub(
        lambda part: part[1] + _mask_secret(part[3]) if _is_secret_name(part[2]) else part[0], url
    )


def _mask_assignment(match: re.Match[str]) -> str:
    name, separator, value = match.groups()
    return name + separator + _mask_secret(value.strip("\"'")) if _is_secret_name(name) else match[0]

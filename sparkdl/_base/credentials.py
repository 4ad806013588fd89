"""Masking of credentials in configurations, URLs and messages before they are stored or displayed."""

from __future__ import annotations

import base64
import logging
import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from sparkdl._base.sql_keys import find_key_literals
from sparkdl.errors import ConfigError, SparkdlError, TrainingError

MASK = "***"
SQL_MASK = "***masked***"  # a query may contain a plain *** as data
MIN_SECRET_LENGTH = 6  # shorter values would also match ordinary words in messages

_SECRET_NAME = re.compile(
    r"secret|passw|pwd|passphrase|token|credential|authorization|cookie|signature|connection.?string|odbc_connect"
    r"|(access|account|api|private|master|encryption|customer|sse).?key|(^|[._-])(sas|sig|key)($|[._-])",
    re.IGNORECASE,
)
# Settings about credentials that are not credentials, such as `aws_skip_signature` or `federated_token_file`.
_PUBLIC_NAME = re.compile(r"skip.signature|kms.key.id|bucket.key|[._-](file|path|provider|type|enabled)$", re.I)
_URL = re.compile(r"\b(\w+)(://[^\s\"<>]+)")
_URL_PASSWORD = re.compile(r"^(://[^/:\[]*:)(?!\d+[;?][^@]*=)([^?]+(?:\?[^=]*)?|[^/]+|[^=]+|(?!\d+/).+)(?=@)")
# In `a:b@c?d=e@f`, the password is either b or b@c?d=e. It counts as the longer one, unless c is a host with a domain
# or a port and a path, or d names a user.
_PASSWORD_REST = re.compile(
    r"(://[^/:\[]*:\*{3}(?:masked\*{3})?)@(?![\w-]+[.:][\w.:,-]+/)"
    r"([^?]*+(?:(?![?&;](?=[\w.-]*+=)[\w.-]*(?i:user|uid|mail|login|principal)).)+)(?=@)"
)
_PASSWORD_BEFORE_PATH = re.compile(r"([^/]+)@[^/@]*/")  # the shorter reading of `b@c/d`, if another at sign follows
_INNER_URL_PASSWORD = re.compile(r"(?<=\w)(://[^/:\[]*:)(?!\d+[/;?,&])((?:(?!://).)+)(?=@)")
# `a:12/x@b` is either user:password@host or host:port/path. It counts as a password except in these forms.
_HOST_AND_PORT = re.compile(
    r"(\w*hdfs|viewfs|alluxio|ofs)://[\w.-]+:\d+/|https?://([\w.-]+:(80|443)|(localhost|[\w-]+\.[\w.-]+):\d{4,5})/"
    r"(?!.*@(localhost|[\w-]+[.:/]))"  # no host follows
)
_URL_PARAMETER = re.compile(r"([?&;]([\w.-]+)=)([^&;']+)")
_CONNECTION_SECRET = re.compile(r"(; ?(?:pwd|password|accountkey)=)(\{[^}]*\}|[^;\s\"']+)", re.I)  # ODBC and Azure
_LOGIN_SECRET = re.compile(r"(https?://|jdbc:oracle:\w+:\w+/)(?!\.+@)([^\s/:@?]+)(?=@)")  # token or password
_ASSIGNMENT = re.compile(r"""(?<![\w.-])([\w.-]+)(["']?\s*=\s*|["']:\s*)("[^"]*"|'[^']*'|[^\s,{}]+)""")
_OPTION_SCOPE = re.compile(r"options\b|\b(spark|fs)\.")

# Narrower than _SECRET_NAME, because `token = 'the'` and `has_password = 'yes'` are ordinary column comparisons.
_SQL_SECRET_NAME = (
    r"(?<![\w.-])(?!(?:\w+\.)?(?:has|is)_)[\w.-]*(?:passw(?:or)?d|pwd|passphrase|secret|token(?!`?\s*=[^>])"
    r"|(?:access|account|api|private|secret)[._-]?key|(?:access|api|auth|sas|session)[._-]?token)"
)
_SQL_STRING = r"""'(?:\\.|''|[^'\\])*'|"(?:\\.|[^"\\])*\""""
_SQL_OPTION = re.compile(
    rf"""(?P<option>(?P<quote>['"`]?){_SQL_SECRET_NAME}(?P=quote)(?:\s*=>?\s*|\s+)r?)(?P<value>{_SQL_STRING})""", re.I
)
_SQL_TOKEN = re.compile(
    rf"{_SQL_OPTION.pattern}|(?P<quoted>{_SQL_STRING}|`[^`]*`)|(?P<comment>--[^\n]*|/\*.*?\*/)"
    # An unquoted value, unless it is a Boolean, a qualified column or a function call.
    rf"""|(?P<name>{_SQL_SECRET_NAME}=)(?!>|(?:true|false|[01])(?![^\s,;)])|[a-z_]\w*[.(])(?P<bare>[^\s,;)'"`]+)""",
    re.I | re.S,
)
_SQL_CONNECTION_SECRET = re.compile(rf"""({_SQL_SECRET_NAME}=)(\{{[^}}]*\}}|\\'.*?\\'|[^\s;&'"]+)""", re.I)
_SQL_LITERAL = re.compile(r"""^(r?(?:''|\\?['"]|))(.*?)(''|\\?['"]|)$""", re.I | re.S)
_SQL_NON_SECRET = re.compile(r"[%_.*+]*|\$\{[^}]*\}|\(.*\)|\(?\[\^.*")  # wildcards, variables and regex groups
# Java's syntax, or any other escape sequence, which stays as it is.
_JAVA_SYNTAX = re.compile(r"\\Q(?P<quoted>.*?)(\\E|$)|\(\?<(?=\w)|\(\?i\)|\\.|\[(?=[^\]\\]*(\[|&&))", re.S)
_PYTHON_SYNTAX = {"(?<": "(?P<", "(?i)": "", r"\z": r"\Z"}

_known_secrets: set[str] = set()
_known_keys: set[str] = set()  # the secrets that are keys in SQL
# From Spark's redaction settings: patterns for the name or value of an option, and for parts of a message.
_site_option_patterns: set[re.Pattern[str]] = set()
_site_text_patterns: set[re.Pattern[str]] = set()


def redact(value: Any, key: str = "") -> Any:
    """Return a copy of a configuration, argument list or string with its credentials replaced by `***`.

    Passwords and signatures are masked in every URL. Names such as `token` count as credentials only inside `options`
    and Spark settings, because elsewhere they may be column names. Masked values are remembered for `redact_text`.
    Credentials and keys in a SQL query become `***masked***`, so that scoring can tell that the query is incomplete.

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
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str) and key.endswith("lake.sql"):
        _filter_pyspark_error_logs()
        return _SQL_TOKEN.sub(_mask_sql_token, _mask_sql_keys(value))
    if _OPTION_SCOPE.search(key) and (_is_secret_name(key) or _is_site_secret(key, str(value))):
        return _mask_secret(str(value))
    if not isinstance(value, str):
        return value
    text = _mask_connection_strings(_mask_sql_keys(value), lambda prefix, secret: prefix + _mask_secret(secret))
    scope = _OPTION_SCOPE.search(text)
    return text if scope is None else text[: scope.start()] + _ASSIGNMENT.sub(_mask_assignment, text[scope.start() :])


def redact_text(text: str) -> str:
    """Mask credentials in a message, including every value that `redact` has masked in this process."""
    return str(redact(mask_known_text(text)))


def mask_known_text(text: str) -> str:
    """Mask the credentials that this process has seen, and the matches of the site's patterns."""
    for secret in sorted(_known_secrets, key=len, reverse=True):
        text = text.replace(secret, MASK)
    if "..." in text:  # Spark's errors cut off the query that they quote, even within a key
        for key in list(_known_keys):
            for length in range(len(key) - 1, 0, -1):
                start, end = key[:length], key[-length:]
                text = text.replace(f"'{start}...", f"'{MASK}...").replace(f"...{end}'", f"...{MASK}'")
    for pattern in _site_text_patterns:
        text = pattern.sub(MASK, text)
    return text


@contextmanager
def mask_keys_in_errors() -> Iterator[None]:
    """Mask an error that quotes a key of a SQL query, and drop its causes. Spark's own error becomes TrainingError."""
    try:
        yield
    except Exception as e:
        if not _known_keys or mask_known_text(text := "".join(traceback.format_exception(e))) == text:
            raise
        error = e if isinstance(e, SparkdlError) else TrainingError()
        error.args = (mask_known_text(str(e)),)
        raise error from None


def is_masked(value: object) -> bool:
    """Return whether a stored setting contains a masked credential, and so cannot be used to connect."""
    return isinstance(value, str) and MASK in value


def add_site_patterns(for_options: Mapping[str, str], for_text: Mapping[str, str]) -> None:
    """Also mask what a Spark session's redaction settings match. Each mapping is from setting to regular expression.

    Raises:
        ConfigError: If an expression has Java syntax without a translation.
    """
    for patterns, settings in ((_site_option_patterns, for_options), (_site_text_patterns, for_text)):
        for key, expression in settings.items():
            try:
                # Java allows the flag anywhere. Applying it to the whole expression can only mask more.
                patterns.add(re.compile(_JAVA_SYNTAX.sub(_translate_java, expression), re.I * ("(?i)" in expression)))
            except re.error as e:
                raise ConfigError(
                    f"sparkdl cannot apply {key}, so its messages could show what that setting hides: {e.msg}. Use "
                    r"syntax that Java and Python share, such as [0-9] instead of \p{Digit}."
                ) from None


def _translate_java(match: re.Match[str]) -> str:
    if match[0] == "[":  # Python would accept them, with another meaning
        raise re.error("nested character classes")
    return _PYTHON_SYNTAX.get(match[0], match[0]) if match["quoted"] is None else re.escape(match["quoted"])


def _filter_pyspark_error_logs() -> None:
    """Drop PySpark's log records that quote a secret. PySpark 4 logs each error of a query before it raises it."""
    if (module := sys.modules.get("pyspark.logger")) is not None:
        for name in ("SQLQueryContextLogger", "DataFrameQueryContextLogger"):
            module.PySparkLogger.getLogger(name).addFilter(_has_no_secret)


def _has_no_secret(record: logging.LogRecord) -> bool:
    text = logging.Formatter().format(record)
    return mask_known_text(text) == text


def _is_site_secret(key: str, value: str) -> bool:
    name = re.sub(r"^.*?options\.|^\.", "", key)
    return any(pattern.search(name) or pattern.search(value) for pattern in _site_option_patterns)


def _is_secret_name(name: str) -> bool:
    return bool(_SECRET_NAME.search(name)) and not _PUBLIC_NAME.search(name) and name != "data.key"


def _mask_secret(secret: str) -> str:
    if len(secret) >= MIN_SECRET_LENGTH:
        _known_secrets.add(secret)
    return MASK


def _mask_connection_strings(text: str, mask: Callable[[str, str], str]) -> str:
    """Mask credentials in URLs and connection strings. `mask(prefix, secret)` returns the replacement for both."""

    def mask_password(match: re.Match[str]) -> str:
        if shorter := _PASSWORD_BEFORE_PATH.match(match[2]):
            mask("", shorter[1])  # remembers it
        return mask(match[1], match[2])

    def mask_url(match: re.Match[str]) -> str:
        scheme, rest = match.groups()
        if not _HOST_AND_PORT.match(match[0]):
            rest = _URL_PASSWORD.sub(mask_password, rest)
        rest = _URL_PARAMETER.sub(lambda part: mask(part[1], part[3]) if _is_secret_name(part[2]) else part[0], rest)
        if longer := _PASSWORD_REST.match(rest):
            mask("", longer[2])  # remembers it
            rest = longer[1] + rest[longer.end() :]
        return scheme + _INNER_URL_PASSWORD.sub(mask_password, rest)

    text = _URL.sub(mask_url, text)
    for pattern in (_CONNECTION_SECRET, _LOGIN_SECRET):
        text = pattern.sub(lambda match: mask(match[1], match[2]), text)
    return text


def _mask_sql_keys(text: str) -> str:
    """Mask the keys of encryption functions, and remember them in the forms in which Spark's errors show them."""
    for literal in reversed(find_key_literals(text)):
        opening, key, closing = _SQL_LITERAL.findall(literal[0])[0]
        if re.fullmatch(r"|\*\*\*(masked\*\*\*)?|\$\{[^}]*\}", key):
            continue
        forms = [key, key.upper(), key.encode(errors="replace").hex().upper()]
        with suppress(ValueError):
            forms.append(base64.b64decode(key, validate=True).hex().upper())
        _known_secrets.update(forms if len(key) >= MIN_SECRET_LENGTH else [literal[0]])
        _known_keys.add(key)
        text = text[: literal.start()] + opening + SQL_MASK + closing + text[literal.end() :]
    return text


def _mask_sql_token(match: re.Match[str]) -> str:
    """Mask the credentials in one option, quoted string or comment of a SQL query."""
    if match["option"]:
        literal = match["value"]
        return _mask_sql_secret(match["option"] + literal[0], literal[1:-1]) + literal[-1]
    if match["name"]:
        return _mask_sql_secret(match["name"], match["bare"])
    quote, text = (match[0][0], match[0][1:-1]) if match["quoted"] else ("", match[0])
    text = _mask_connection_strings(_SQL_OPTION.sub(_mask_sql_token, text), _mask_sql_secret)
    return quote + _SQL_CONNECTION_SECRET.sub(lambda part: _mask_sql_secret(part[1], part[2]), text) + quote


def _mask_sql_secret(prefix: str, secret: str) -> str:
    if secret == SQL_MASK or _SQL_NON_SECRET.fullmatch(secret):
        return prefix + secret
    # Spark's errors quote the query. A short secret is recognized there by the text before it.
    _known_secrets.add(secret if len(secret) >= MIN_SECRET_LENGTH else prefix + secret)
    return prefix + SQL_MASK


def _mask_assignment(match: re.Match[str]) -> str:
    name, separator, value = match.groups()
    value = value.strip("\"'")
    return name + separator + _mask_secret(value) if _is_secret_name(name) or _is_site_secret(name, value) else match[0]

"""Parsing of list literals in JSON, Python or NumPy syntax, as found in the cells of a CSV file."""

from __future__ import annotations

import ast
import json
import re
from contextlib import suppress
from typing import Any

_QUOTED = r"""'(?:[^'\\]|\\[\\'nt]|\\x[0-9a-f]{2}|\\u[0-9a-f]{4})*'|"(?:[^"\\]|\\.)*\""""
QUOTED_LIST = re.compile(rf"[\[({{]\s*(?:(?:{_QUOTED})[\s,]*)*[\])}}]")  # NumPy prints no commas
_INTEGERS = re.compile(r"\[[\s,]*(?:-?\d{1,18}\b[\s,]*)*\]")


def parse_written(text: str) -> Any:
    """Parse a list or dict literal in JSON, Python or NumPy syntax. Return None for any other text."""
    text = text.strip()
    if not text.startswith(("[", "{")):
        return None
    if QUOTED_LIST.fullmatch(text):
        return list_quoted(text)
    if _INTEGERS.fullmatch(text):
        return list(map(int, re.findall(r"-?\d+", text)))
    with_commas = re.sub(r"(?<=[}\]])\n (?=[{\[])", ",", text)  # NumPy separates dicts and lists by line breaks
    for parse in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return parse(with_commas)
    return None


def list_quoted(text: str) -> list[str]:
    """Return the unquoted items of a list literal that matches `QUOTED_LIST`."""
    return [_unquote(token) for token in re.findall(_QUOTED, text)]


def _unquote(token: str) -> str:
    if "\\" in token:
        with suppress(ValueError, SyntaxError):
            text: str = json.loads(token) if token[0] == '"' else ast.literal_eval(token)
            return text.encode(errors="replace").decode()  # Arrow rejects lone surrogates
    return token[1:-1]

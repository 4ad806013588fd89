"""Finding the encryption keys in a SQL query, so that they can be masked."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

Token = re.Match[str]

_COMMENT = r"--[^\n]*|/\*.*?\*/"
_CALL = re.compile(
    rf"\b(?:(?P<aes>(?:try_)?aes_(?:en|de)crypt)|\w*(?:(?:en|de)crypt|hmac)(?:_\w+)?)`?(?:\s|{_COMMENT})*\(",
    re.I | re.S,
)
_STRING = r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*\""""
_TOKEN = re.compile(
    # The name under which a key is looked up is no secret, and neither is a value that is compared.
    rf"(?P<skipped>{_COMMENT}|(?:try_)?secret\s*\([^()]*\)|\w+\([^()]*'getenv'[^()]*\)|(?:[=<\[]|(?<!=)>)\s*'[^']*')"
    # Within another string, the quotes of a literal are doubled or escaped.
    rf"""|(?P<literal>r'[^']*'|''[^',()]+''|\\'.*?\\'|\\".*?\\"|{_STRING}|\d{{6,}}\b)|`[^`]*`|\w+|=>|\S""",
    re.I | re.S,
)
# An AES key of 16, 24 or 32 bytes as text, in hexadecimal or in base64.
_AES_KEY = re.compile(r"""['"](.{16}|.{24}|.{32}|[\da-f]{48}|[\da-f]{64}|.{43}=)['"]""", re.I)


def find_key_literals(text: str) -> list[Token]:
    """Return the literals that make up the encryption keys in a SQL query, which may be part of a longer message.

    The position of the key is known for Spark's AES functions. Of similar functions, every literal counts as a key.
    """
    literals = []
    for call in _CALL.finditer(text):
        arguments = _split_arguments(_tokenize(text, call.end()))
        if call["aes"]:
            named = [tokens[2:] for tokens in arguments if [*map(_to_word, tokens[:2])] == ["key", "=>"]]
            arguments = named or arguments[1:2]
        key = [token for tokens in arguments for token in tokens]
        found = [token for token in key if token["literal"]]
        if key and re.search(r"\bselect\b", text[: call.start()], re.I):
            found += _find_aliased_literals(text, key)
            if call["aes"] and not found and not any(token[0] == "$" for token in key):
                found = [token for token in _tokenize(text) if _AES_KEY.fullmatch(token[0])]  # as in a VALUES clause
        literals += found
    return sorted({token.start(): token for token in literals}.values(), key=re.Match.start)


def _tokenize(text: str, start: int = 0) -> list[Token]:
    return [token for token in _TOKEN.finditer(text, start) if not token["skipped"]]


def _to_word(token: Token) -> str:
    return token[0].strip("`").lower()


def _split_arguments(tokens: Sequence[Token], opening: str = "(", closing: str = ")") -> list[list[Token]]:
    """Split tokens at the commas outside parentheses, up to the first unmatched `closing`."""
    arguments: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token[0] == opening) - (token[0] == closing)
        if depth < 0:
            break
        if token[0] == "," and not depth:
            arguments.append([])
        else:
            arguments[-1].append(token)
    return arguments


def _find_aliased_literals(text: str, key: Sequence[Token]) -> Iterator[Token]:
    """Yield the literals of each `expression AS name` whose name occurs in the expression of an encryption key."""
    names = set(map(_to_word, key))
    tokens = _tokenize(text)
    for i in range(1, len(tokens) - 1):
        if _to_word(tokens[i]) == "as" and _to_word(tokens[i + 1]) in names - {"(", "string", "binary"}:
            expression = _split_arguments(tokens[i - 1 :: -1], ")", "(")[0]
            yield from (token for token in expression if token["literal"])

"""Conversion of text to the token IDs that `nn.TextEncoder` takes."""

from __future__ import annotations

import functools
import itertools
import os
from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.pretrained._extra import import_optional_module

CACHED_TOKENIZERS = 16  # a process that alternates between more parses one for every call
MAX_CHARS_PER_TOKEN = 100  # longer text is cut before it is tokenized, which bounds the time per row
PUNCTUATION = r"\p{P}!-/:-@\[-`{-~"  # with all symbols of ASCII, as in BERT
UNSPACED = r"\p{Han}\p{Hiragana}\p{Katakana}\x{30fc}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}\p{Tibetan}"  # scripts
EMOJI = r"\x{2600}-\x{27bf}\x{1f000}-\x{1faff}"
_SINGLES = PUNCTUATION + UNSPACED + EMOJI
_VISIBLE = rf"[^\s{_SINGLES}\p{{Cc}}\p{{Cf}}]"
WORD = rf"(?=[{_SINGLES}])\X|{_VISIBLE}(?:[^\s{_SINGLES}]*{_VISIBLE})?"  # \X includes a character's combining marks


class Tokens(NamedTuple):
    """The token IDs of a batch of N texts, stored without padding.

    Attributes:
        ids: The concatenated token IDs plus one, so that 0 is free for padding.
        lengths: Token count (N,) of each text, including special tokens. It is 0 for missing or blank text.
        truncated: Mask (N,) of the texts that were cut to the maximum length.
    """

    ids: Array
    lengths: Array
    truncated: Array

    def to_padded_matrix(self, length: int | None = None) -> Array:
        """Arrange the IDs as a zero-padded matrix.

        Args:
            length: Number of columns. Defaults to the longest text's token count.

        Returns:
            The IDs, of shape (N, length).
        """
        x = np.zeros((len(self.lengths), length or self.lengths.max(initial=1)), np.int32)
        x[np.arange(x.shape[1]) < self.lengths[:, None]] = self.ids
        return x


class TokenizedWords(NamedTuple):
    """A whole text with its token IDs plus one, and each word's first token (W,) and offsets (W, 2) in the text."""

    text: str
    ids: Array
    first_tokens: Array
    offsets: Array


class SharedDefinition:
    """Base class that interns `definition`, the text of tokenizer.json, so that equal texts are one object.

    The text is the key of the parsed tokenizer. Looking up another copy would compare megabytes for every row.
    """

    definition: str

    def __post_init__(self) -> None:
        vars(self)["definition"] = _find_first_copy(self.definition)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, definition=_find_first_copy(state["definition"]))


@dataclass(frozen=True)
class Tokenizer(SharedDefinition):
    """A pretrained model's tokenizer. Calling it on N texts gives zero-padded IDs (N, max_length).

    Args:
        definition: Content of the model's tokenizer.json.
        max_length: Largest token count of a text, including special tokens.
        lowercase: Whether to convert text to lower case first.
        prompt: Text that is put before each text. Missing and blank texts stay missing.
        truncation_side: The end from which a long text loses tokens, "right" or "left".
        split_special_tokens: Whether a special token inside a text, such as "[SEP]", is treated as ordinary text.
        version: The version of the rules for reading the tokenizer's files. Version 1 ignores some options. Version 3
            applies to new byte-level taggers, which add a space before the first word, and to decoders without
            modules.json that are pooled by their last token.
    """

    definition: str = field(repr=False)
    max_length: int
    lowercase: bool = False
    _: KW_ONLY
    prompt: str = ""
    truncation_side: str = "right"
    split_special_tokens: bool = False
    version: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("Tokenizer", "truncation_side", self.truncation_side, ("right", "left"))

    def __call__(self, texts: Iterable[str | None]) -> Array:
        return self.tokenize(texts).to_padded_matrix(self.max_length)

    @property
    def _backend(self) -> Any:
        return _build_tokenizer(self.definition, self.max_length, self.truncation_side, self.split_special_tokens)

    def _count_prompt_tokens(self) -> int:
        """Count the prompt's tokens and the special tokens before them."""
        if not self.prompt:
            return 0
        encoding = self._backend.encode(self.prompt)
        if len(encoding.ids) >= self.max_length:
            raise InvalidValueError(
                f"the prompt must leave room for text; got {self.prompt!r}, which fills all {self.max_length} tokens. "
                "Shorten it or raise max_length"
            )
        return len(encoding.ids) - int(sum(encoding.special_tokens_mask[-1:]))

    def tokenize(self, texts: Iterable[str | None], *, cores: int = 1) -> Tokens:
        """Convert texts to token IDs, ignoring surrounding whitespace.

        Args:
            texts: Strings, with None for missing values.
            cores: With more than one, the library's threads share the work. The first such call sets their number.

        Returns:
            The IDs of all texts concatenated into one array, each text's token count, and a mask of the truncated
            texts. Every ID is shifted up by one, so that 0 is free for padding. Each text is truncated to
            `max_length` tokens, including special tokens; missing or blank text has none.

        Raises:
            DataError: If a value is not a string.
        """
        tokenizer = self._backend
        max_chars = MAX_CHARS_PER_TOKEN * self.max_length
        values = list(texts)
        for kind in set(map(type, values)):
            if not issubclass(kind, str | None):
                raise DataError(f"A text encoder takes strings or None; got {kind.__name__}.")
        whole = [(value or "").strip() for value in values]
        part = slice(max_chars) if self.truncation_side == "right" else slice(-max_chars, None)
        kept = [self.prompt + text[part] for text in whole]
        kept = list(map(str.lower, kept)) if self.lowercase else kept
        if cores > 1:  # by default, the library would also use the cores of other Spark tasks
            os.environ.setdefault("RAYON_NUM_THREADS", str(cores))
        encodings = tokenizer.encode_batch_fast(kept) if cores > 1 else map(tokenizer.encode, kept)
        rows, truncated = list[list[int]](), list[bool]()
        for text, encoding in zip(whole, encodings, strict=True):
            rows.append(encoding.ids if text else [])
            truncated.append(len(text) > max_chars or bool(encoding.overflowing))
        lengths = np.fromiter(map(len, rows), np.int64, len(rows))
        ids = np.fromiter(itertools.chain.from_iterable(rows), np.int32, lengths.sum())
        return Tokens(ids + 1, lengths, np.array(truncated, bool))

    def encode_whole(self, text: str, *, add_special_tokens: bool = True) -> Any:
        """Return the `tokenizers.Encoding` of a text as it is, without the prompt and without truncation.

        :meta private:
        """
        backend = _build_tokenizer(self.definition, 0, "right", self.split_special_tokens)
        return backend.encode(text, add_special_tokens=add_special_tokens)

    def count_tokens(self, text: str) -> int:
        """Count the tokens of a text before truncation, including the prompt and the special tokens.

        :meta private:
        """
        prompted = self.prompt + text
        return len(self.encode_whole(prompted.lower() if self.lowercase else prompted))

    def split_words(self, value: str | Sequence[str | None]) -> TokenizedWords:
        """Tokenize a list of words, joined by spaces. Return the token IDs and each word's first token and offsets.

        A string is first split into words with `find_words`.

        :meta private:
        """
        if isinstance(value, str):
            offsets = find_words(value)
            return self.split_words([value[start:end] for start, end in offsets])._replace(text=value, offsets=offsets)
        text = " ".join(word or "" for word in value)
        encoding = self.encode_whole(text)
        inner = np.array(encoding.offsets[1:-1], np.intp).reshape(-1, 2)  # without the special tokens
        lengths = np.array([len(word or "") for word in value], np.intp)
        ends = np.cumsum(lengths + 1) - 1
        # A token for the space before a word belongs to that word.
        first_tokens = 1 + np.searchsorted(inner[:, 1], ends - lengths)
        return TokenizedWords(text, np.array(encoding.ids) + 1, first_tokens, np.column_stack([ends - lengths, ends]))

    def split_by_tokenizer(self, value: str | Sequence[str | None]) -> TokenizedWords:
        """Like `split_words`, but split a text as the tokenizer does.

        :meta private:
        """
        if not isinstance(value, str):
            return self.split_words(value)
        encoding = self.encode_whole(value)
        inner = np.array(encoding.offsets[1:-1], np.intp).reshape(-1, 2)
        bounds = np.flatnonzero(np.diff(encoding.word_ids[1:-1], prepend=-1, append=-1))
        offsets = np.column_stack([inner[bounds[:-1], 0], inner[bounds[1:] - 1, 1]])
        offsets[:, 0] = [end - len(value[start:end].lstrip()) for start, end in offsets]
        is_word = offsets[:, 0] < offsets[:, 1]  # some tokenizers keep white space
        return TokenizedWords(value, np.array(encoding.ids) + 1, 1 + bounds[:-1][is_word], offsets[is_word])

    def spell(self, ids: Sequence[int]) -> str:
        """Decode token IDs to text, keeping the special tokens.

        :meta private:
        """
        return str(self._backend.decode(ids, skip_special_tokens=False))

    def describe_pairs(self) -> tuple[int, bool]:
        """Return the number of separators between two texts, and whether the second text has its own token type.

        :meta private:
        """
        encoding = self._backend.encode("", "")
        return len(encoding.ids) - 2, any(encoding.type_ids)


def find_words(text: str) -> Array:
    """Return the start and end offsets (W, 2) of the W words in a text.

    Each punctuation mark, emoji and letter of a script without spaces, such as Chinese, counts as one word.
    """
    words = build_splitter(WORD).pre_tokenize_str(text)
    return np.array([offsets for _, offsets in words], np.intp).reshape(-1, 2)


@functools.cache
def build_splitter(pattern: str) -> Any:
    """Return a pre-tokenizer that finds the matches of a regular expression, which may use Unicode properties."""
    library = import_optional_module("tokenizers")
    return library.pre_tokenizers.Split(library.Regex(pattern), "removed", invert=True)


def _parse_definition(definition: str) -> Any:
    library = import_optional_module("tokenizers")
    try:
        return library.Tokenizer.from_str(definition)
    except Exception as e:  # the library raises plain Exception
        raise InvalidValueError(f"tokenizer.json cannot be read: {e}") from e


@functools.lru_cache(CACHED_TOKENIZERS)
def _find_first_copy(definition: str) -> str:
    return definition


@functools.lru_cache(CACHED_TOKENIZERS)
def _build_tokenizer(definition: str, max_length: int, truncation_side: str, split_special_tokens: bool) -> Any:
    tokenizer = _parse_definition(definition)
    tokenizer.no_padding()
    tokenizer.no_truncation()
    if max_length:
        tokenizer.enable_truncation(max_length, direction=truncation_side)
    tokenizer.encode_special_tokens = split_special_tokens
    return tokenizer

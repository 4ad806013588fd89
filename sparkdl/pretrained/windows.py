"""The division of a long text into windows that fit a model.

Each window is tokenized by itself, because the tokens of a part of a text can differ from those of the whole text. That
also keeps the time linear in the length of the text, and the tokenizer's memory independent of it.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from sparkdl.errors import DataError
from sparkdl.pretrained.tokenizer import Tokenizer, build_splitter

USUAL_CHARS_PER_TOKEN = 5
ABBREVIATIONS = ("[A-Z]", "Mr|Ms|Dr|St|Jr|vs|cf|al", r"Mrs|Fig|e\.g|i\.e", "Prof")  # grouped by length, for lookbehind
PERIOD = r"\." + "".join(rf"(?<!\b(?:{names})\.)" for names in ABBREVIATIONS)
CLOSING = r"""["')\]\u2019\u201d\u00bb\u300d\u300f\uff09]*"""
# The stops of Arabic and Devanagari, and those of Chinese and Japanese, which no space follows.
SENTENCE = rf"(?:{PERIOD}|[!?\u2026\u061f\u06d4\u0964]){CLOSING}\s+|[\u3002\uff01\uff1f]+{CLOSING}\s*|\n\s*\n\s*"
# From the best to the worst. A line break ranks below a sentence, because lines may be wrapped.
BREAKS = tuple(map(re.compile, (SENTENCE, r"\n\s*", r"\s+")))
MAX_STOP_CHARS = 8  # of the punctuation that ends a sentence
INNER_WORDS = re.compile(r"(?<=\w) \w.*\w(?= \w)", re.DOTALL)


@dataclass(frozen=True)
class Windows:
    """Splits long texts into windows that fit one model's input.

    Attributes:
        tokenizer: The model's tokenizer.
        count_tokens: Returns the length of the model's input for a text, with its prefix and special tokens.
        max_length: Maximum length of a window, as measured by `count_tokens`.
        max_chars: Largest character count of a window.
        overlap: Largest number of tokens that a window repeats from the previous one.
    """

    tokenizer: Tokenizer
    count_tokens: Callable[[str], int]
    max_length: int
    max_chars: int
    overlap: int

    def find(self, text: str) -> list[tuple[int, int]]:
        """Return the start and end offsets of a text's windows. Only a blank text has a blank window."""
        windows = list(self._iter_windows(text))
        return [(start, end) for start, end in windows if not text[start:end].isspace()] or windows[:1] or [(0, 0)]

    def _iter_windows(self, text: str) -> Iterator[tuple[int, int]]:
        room = self.max_length - self.count_tokens("")
        chars = USUAL_CHARS_PER_TOKEN * room
        start = covered = 0
        while covered < len(text):
            ahead, tokens = self._read_ahead(text, start, chars, room)
            fitting = tokens.token_to_chars(room)[0] if len(tokens) > room else len(ahead)
            size = self._choose_size(ahead, tokens, covered - start, fitting, is_last=start + fitting == len(text))
            if not size and start == covered:
                raise DataError(f"A window must hold a character, but {ahead[0]!r} does not fit. Raise max_length.")
            covered = start + size if size else covered
            start += self._choose_next_start(ahead[:size], tokens, room) if size else covered - start
            chars = max(fitting * 9 // 8, room)
            if size:
                yield covered - size, covered

    def _read_ahead(self, text: str, start: int, chars: int, room: int) -> tuple[str, Any]:
        """Return a substring of `text` from `start` and its tokens, extended to more than `room` tokens if possible."""
        while True:
            ahead = text[start : start + min(chars, self.max_chars)]
            tokens = self.tokenizer.encode_whole(ahead, add_special_tokens=False)
            if len(tokens) > room or len(ahead) == min(self.max_chars, len(text) - start):
                return ahead, tokens
            chars = 2 * chars

    def _choose_size(self, ahead: str, tokens: Any, repeated: int, fitting: int, is_last: bool) -> int:
        """Return the next window's length in characters. It is at most `fitting`, and ends at a break if possible.

        The window must be longer than its overlap of `repeated` characters. Return 0 if no such window fits the token
        limit.
        """
        if is_last and self._fits(ahead, tokens):
            return len(ahead)
        while fitting > repeated:
            size = max(_find_breaks(ahead, repeated + 1, fitting), default=fitting)
            if self._fits(ahead[:size], tokens):
                return size
            fitting = size - 1
        return 0

    def _fits(self, window: str, tokens: Any) -> bool:
        """Return whether `window` fits the token limit, both with and without its surrounding whitespace.

        `tokens` is the encoding of a text that begins with the window.
        """
        ends, inner = self._remove_inner_words(window, tokens)
        return all(inner + self.count_tokens(text) <= self.max_length for text in {ends, ends.strip()})

    def _remove_inner_words(self, window: str, tokens: Any) -> tuple[str, int]:
        """Return `window` without its inner words, and the number of tokens removed.

        The tokens of inner words do not depend on where the window is cut, so they need not be computed again.
        """
        keeps_text = self.count_tokens == self.tokenizer.count_tokens and not self.tokenizer.lowercase
        if not (keeps_text and (match := INNER_WORDS.search(window))):
            return window, 0
        before, first, last, after = words = [tokens.char_to_word(i + side) for i in match.span() for side in (-1, 1)]
        if None in words or before == first or last == after:  # some tokenizers merge across spaces
            return window, 0
        count = tokens.word_to_tokens(last)[1] - tokens.word_to_tokens(before)[1]
        return window[: match.start()] + window[match.end() :], count

    def _choose_next_start(self, window: str, tokens: Any, room: int) -> int:
        """Return the offset in a window at which the next one starts."""
        count = bisect_left(range(len(tokens)), (len(window),), key=tokens.token_to_chars)
        repeated = tokens.token_to_chars(max(count - self.overlap, 0))[0] if self.overlap and count else len(window)
        # The second bound keeps the time linear where a few tokens, such as unknown words, have most of the characters.
        least = 1 + len(window) * (room - self.overlap) // (2 * room)
        return min(_find_breaks(window, max(repeated, least), len(window.rstrip()) - 1), default=len(window))


def _find_breaks(text: str, first: int, last: int) -> Sequence[int]:
    """Return the offsets from `first` to `last` at which `text` may be split.

    Only the first pattern in `BREAKS` that matches there is used. If none matches, return the grapheme boundaries.
    """
    if first > last:
        return ()
    earliest = len(text[:first].rstrip()) - MAX_STOP_CHARS
    for pattern in BREAKS:
        if offsets := [end for match in pattern.finditer(text, earliest) if first <= (end := match.end()) <= last]:
            return offsets
    # A character keeps its combining marks, and an emoji its parts.
    return [end for _, (_, end) in build_splitter(r"\X").pre_tokenize_str(text) if first <= end <= last]

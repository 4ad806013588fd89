"""The division of a long text into windows that fit a model.

Each window is tokenized by itself, because the tokens of a part of a text can differ from those of the whole text. That
also keeps the time linear in the length of the text, and the tokenizer's memory independent of it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from sparkdl.errors import DataError
from sparkdl.pretrained.tokenizer import Tokenizer, build_splitter

USUAL_CHARS_PER_TOKEN = 5
MAX_TOKENS_PER_SPACE = 3  # a byte-level tokenizer has up to one token for each byte
ABBREVIATIONS = ("[A-Z]", "Mr|Ms|Dr|St|Jr|vs|cf|al", r"Mrs|Fig|e\.g|i\.e", "Prof")  # grouped by length, for lookbehind
PERIOD = r"\." + "".join(rf"(?<!\b(?:{names})\.)" for names in ABBREVIATIONS)
CLOSING = r"""["')\]\u2019\u201d\u00bb\u300d\u300f\uff09]*"""
# The stops of Arabic and Devanagari, and those of Chinese and Japanese, which no space follows.
SENTENCE = rf"(?:{PERIOD}|[!?\u2026\u061f\u06d4\u0964]){CLOSING}\s+|[\u3002\uff01\uff1f]+{CLOSING}\s*|\n\s*\n\s*"
# From the best to the worst. A line break ranks below a sentence, because lines may be wrapped.
BREAKS = tuple(map(re.compile, (SENTENCE, r"\n\s*", r"\s+")))


@dataclass(frozen=True)
class Windows:
    """The rules for the windows of one model.

    Attributes:
        tokenizer: The model's tokenizer.
        count_tokens: Returns the length of the model's input for a text, with its prefix and special tokens.
        max_length: Largest such length of a window.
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
            size = self._choose_size(ahead, covered - start, fitting, is_last=start + fitting == len(text))
            if not size and start == covered:
                raise DataError(f"A window must hold a character, but {ahead[0]!r} does not fit. Raise max_length.")
            covered = start + size if size else covered
            start += self._choose_next_start(ahead[:size], tokens, room) if size else covered - start
            chars = max(fitting * 9 // 8, room)
            if size:
                yield covered - size, covered

    def _read_ahead(self, text: str, start: int, chars: int, room: int) -> tuple[str, Any]:
        """Return a part of the text from `start`, with its tokens. It has over `room` tokens, if that is possible."""
        while True:
            ahead = text[start : start + min(chars, self.max_chars)]
            tokens = self.tokenizer.encode_whole(ahead, add_special_tokens=False)
            if len(tokens) > room or len(ahead) == min(self.max_chars, len(text) - start):
                return ahead, tokens
            chars = 2 * chars

    def _choose_size(self, ahead: str, repeated: int, fitting: int, is_last: bool) -> int:
        """Return the length of a window that exceeds the `repeated` characters, or 0 if no such window fits."""
        if is_last and self._fits(ahead):
            return len(ahead)
        while fitting > repeated:
            size = max(_find_breaks(ahead, repeated + 1, fitting), default=fitting)
            if self._fits(ahead[:size]):
                return size
            fitting = size - 1
        return 0

    def _fits(self, window: str) -> bool:
        """Return whether a window fits both with and without its surrounding whitespace."""
        stripped = window.strip()
        spare = self.max_length - self.count_tokens(stripped)
        if spare >= MAX_TOKENS_PER_SPACE * (len(window) - len(stripped)):
            return True
        return spare >= 0 and self.count_tokens(window) <= self.max_length

    def _choose_next_start(self, window: str, tokens: Any, room: int) -> int:
        """Return the offset in a window at which the next one starts."""
        starts = [start for start, _ in tokens.offsets if start < len(window)] if self.overlap else []
        # The second bound keeps the time linear where a few tokens, such as unknown words, have most of the characters.
        least = 1 + len(window) * (room - self.overlap) // (2 * room)
        earliest = max(min(starts[-self.overlap :], default=len(window)), least)
        return min(_find_breaks(window, earliest, len(window.rstrip()) - 1), default=len(window))


def _find_breaks(text: str, first: int, last: int) -> Sequence[int]:
    """Return the offsets from `first` to `last` of the best kind of break that occurs there."""
    if first > last:
        return ()
    for pattern in BREAKS:
        if offsets := [match.end() for match in pattern.finditer(text) if first <= match.end() <= last]:
            return offsets
    # A character keeps its combining marks, and an emoji its parts.
    return [end for _, (_, end) in build_splitter(r"\X").pre_tokenize_str(text) if first <= end <= last]

"""Estimates of the cost of scoring one row, which decide how many tasks score a DataFrame."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from sparkdl.columns.kinds.chat import Chat
from sparkdl.columns.kinds.pretrained import PretrainedKind, select_pretrained
from sparkdl.columns.kinds.speech import Speech
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.data.spec import DataSpec

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder

COPY = "__sparkdl_copy"  # how many equal rows precede a row, in any batch or task
EXPENSIVE_OPERATIONS = 5e7  # about a millisecond, beside which a shuffle of the row is negligible
TOKEN_CHARS = 4
SHORT_TEXT_TOKENS = 8  # of the string that a size estimate assumes
SPECIAL_TOKENS = 2
SECOND_CHARS = 10  # that a second of audio counts as
WINDOW_CHARS = 30 * SECOND_CHARS
TRANSCRIPT_CHARS = 100  # added to each transcribed recording, because even a short one fills a window
ANSWER_TOKENS = 64  # assumed length of a generated answer


@dataclass(frozen=True)
class RowCost:
    """The cost of scoring one row.

    Attributes:
        operations: The operation count of all networks for one row, with texts of `SHORT_TEXT_TOKENS` tokens.
        is_pretrained: Whether the row passes through a pretrained model.
        decodes_image: Whether the row has an image or an audio file.
        text_chars: The maximum number of characters that a pretrained model reads, by text column.
        fixed_chars: The cost that does not depend on the texts, such as that of an answer, in characters.
        is_sampled: Whether generation samples its answers, so that duplicate rows must be numbered in `COPY`.
        is_audio: Whether the columns in `text_chars` hold recordings, whose seconds count as `SECOND_CHARS` characters.
    """

    operations: float
    is_pretrained: bool = False
    decodes_image: bool = False
    text_chars: Mapping[str, float] = field(default_factory=dict)
    fixed_chars: int = TOKEN_CHARS * SPECIAL_TOKENS
    is_sampled: bool = False
    is_audio: bool = False

    @property
    def is_expensive(self) -> bool:
        """Whether scoring takes so much longer than reading that further shuffles and passes are worthwhile."""
        return self.is_pretrained or self.operations >= EXPENSIVE_OPERATIONS

    @property
    def short_chars(self) -> int:
        """The cost in characters of a row with short texts, which is the row that `operations` describes."""
        return self.fixed_chars + TOKEN_CHARS * SHORT_TEXT_TOKENS

    def estimate_operations(self, rows: int, chars: float) -> float:
        """Estimate the operation count for scoring `rows` rows.

        `chars` is the total length of their texts, plus `fixed_chars` for each row.
        """
        return self.operations * (chars / self.short_chars if self.text_chars else rows)

    def count_short_rows(self, rows: int, chars: float) -> float:
        """Return the number of short rows that `rows` rows with a total cost of `chars` are equivalent to.

        A long recording counts as many short ones. For data other than audio, the result is `rows`.
        """
        return max(rows, chars / self.short_chars) if self.is_audio else rows

    def rename(self, sources: Mapping[str, str]) -> RowCost:
        """Return a copy with renamed text columns. `sources` maps each old name to the new one."""
        return replace(self, text_chars={sources[name]: chars for name, chars in self.text_chars.items()})


def estimate_encoder_cost(column: str, encoder: Encoder) -> RowCost:
    """Estimate the cost of embedding one value of a column."""
    return _weigh_texts(encoder.net.estimate_cost(encoder.in_shape).work, {column: encoder})


def estimate_row_cost(spec: DataSpec, encoders: Mapping[str, Encoder], network_operations: float) -> RowCost:
    """Estimate the cost of scoring one row: the `network_operations` plus the operations of any frozen encoders."""
    kinds = select_pretrained(spec.columns)
    if not kinds:
        return RowCost(network_operations, decodes_image=spec.image != "none")
    frozen = [encoder for encoder in encoders.values() if encoder.weights]
    operations = network_operations + sum(each.net.estimate_cost(each.in_shape).work for each in frozen)
    if sounds := {name: kind for name, kind in kinds.items() if kind.modality == "audio"}:
        return _weigh_recordings(operations, sounds)
    chat = next((kind for kind in kinds.values() if isinstance(kind, Chat)), None)
    answer_tokens = 0 if chat is None else min(chat.resolved_max_new_tokens, ANSWER_TOKENS)
    if chat is not None and chat.is_loaded and chat.get_encoder().is_encoder_decoder:
        answer_tokens *= chat.build_search().num_beams
    cost = _weigh_texts(operations, encoders, answer_tokens)
    # A tagger reads all windows of a long text.
    limits = {name: math.inf if isinstance(kinds.get(name), TaggedText) else n for name, n in cost.text_chars.items()}
    texts = _select_columns(limits, spec.required_columns)
    return replace(cost, text_chars=texts, is_sampled=chat is not None and chat.resolved_temperature > 0)


def _weigh_recordings(operations: float, kinds: Mapping[str, PretrainedKind]) -> RowCost:
    """Build the `RowCost` of audio columns, given the `operations` for one 30-second window."""
    transcribes = any(isinstance(kind, Speech) for kind in kinds.values())
    limits = {
        name: WINDOW_CHARS if kind.is_fine_tuned and not transcribes else math.inf for name, kind in kinds.items()
    }
    cost = RowCost(operations, is_pretrained=True, decodes_image=True, text_chars=limits, is_audio=True)
    if transcribes:
        return replace(cost, fixed_chars=TRANSCRIPT_CHARS)
    return replace(cost, operations=operations * cost.short_chars / WINDOW_CHARS)


def _weigh_texts(operations: float, encoders: Mapping[str, Encoder], answer_tokens: int = 0) -> RowCost:
    """Build the `RowCost` of pretrained encoders, scaling their `operations` from maximum-length to short texts."""
    if not encoders or any(encoder.modality in ("image", "audio") for encoder in encoders.values()):
        return RowCost(operations, is_pretrained=True, decodes_image=True)
    tokens = {name: encoder.in_shape[0] for name, encoder in encoders.items()}
    fixed_tokens = SPECIAL_TOKENS + answer_tokens
    short_row_operations = operations * (fixed_tokens + SHORT_TEXT_TOKENS) / max(tokens.values())
    chars = {name: TOKEN_CHARS * count for name, count in tokens.items()}
    return RowCost(short_row_operations, is_pretrained=True, text_chars=chars, fixed_chars=TOKEN_CHARS * fixed_tokens)


def _select_columns(limits: Mapping[str, float], columns: Sequence[str]) -> dict[str, float]:
    return {name: limit for name, limit in limits.items() if name in columns}

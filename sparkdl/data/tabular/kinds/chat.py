"""The column kind of a language model: a prompt, or a chat as a list of messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_list, is_number, is_text
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.stats.invalid_rows import NOT_A_CHAT, InvalidRowCollector
from sparkdl.data.tabular.kinds import base
from sparkdl.data.tabular.kinds.base import ColumnStats, Feature, Markers, TableColumn
from sparkdl.data.tabular.kinds.pretrained import PretrainedFeatureEncoder, PretrainedKind
from sparkdl.data.text.values import Payloads
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL

if TYPE_CHECKING:
    from sparkdl.pretrained.chat import Message

ROLES = ("system", "developer", "user", "assistant", "tool")
NO_TOKENS = np.empty(0, np.int32)
GENERATION_OPTIONS = ("max_new_tokens", "temperature", "seed")


@dataclass(frozen=True, kw_only=True)
class Chat(PretrainedKind):
    """Prompts as strings, or chats as lists of messages with "role" and "content", for a language model.

    A fit gives this kind to the feature of the task "generation". In training, the label is the answer to the last
    message, and all messages of the role "assistant" are learned. A prediction replaces a final message of that role.

    Args:
        encoder: Hugging Face name or folder of a Llama or Qwen model with a chat template.
        tune: Always "lora".
        revision: Branch, tag or commit of the model. Defaults to the latest.
        head: Always true, because the model is the network.
        max_length: Most tokens of a row. Longer rows are counted in a warning, and are neither learned nor answered.
            0 means 1,024, or the model's limit if that is lower.
        lora_rank: Rank of the adapters.
        max_new_tokens: Most tokens of a generated answer.
        temperature: 0 generates the likeliest token. A positive value divides the logits, and draws among the 50
            likeliest tokens.
        seed: Seed of those draws.
    """

    tune: Literal["lora"] = "lora"
    head: bool = True
    max_length: int = field(default=0, metadata=NATURAL)
    lora_rank: int = field(default=8, metadata=COUNT)
    max_new_tokens: int = field(default=256, metadata=COUNT)
    temperature: float = 0.0
    seed: int = field(default=0, metadata=NATURAL)

    modality = "chat"
    _tuned_dtype = "int32"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.temperature < np.inf:
            raise InvalidValueError(f"temperature must be finite and at least 0; got {self.temperature}. 0 is greedy.")

    def _get_load_options(self) -> dict[str, Any]:
        return {"max_length": self.max_length or None, "head": "answers"}

    def build_layer(self) -> Any:
        return replace(super().build_layer(), lora_rank=self.lora_rank)

    def inherit(self, trained: Chat) -> Chat:
        return replace(self, **{name: getattr(trained, name) for name in GENERATION_OPTIONS})

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if is_text(arrow_type) or holds_messages(arrow_type):
            return "text"
        raise base.build_type_error(name, arrow_type, 'strings, or lists of messages with "role" and "content"')

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        encoder = self.get_encoder()
        return PretrainedFeatureEncoder(column, encoder.revision, list(encoder.in_shape), tokenizer_version=2)

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        payloads = [ids.tobytes() for ids in self._iter_tokens(name, values, None, problems)]
        return Payloads(payloads, payloads)

    def serialize_examples(
        self, name: str, values: pa.Array, labels: pa.RecordBatch, missing: Markers, problems: InvalidRowCollector
    ) -> Payloads:
        payloads = [ids.tobytes() for ids in self._iter_tokens(name, values, _read_answers(labels), problems)]
        return Payloads(payloads, payloads)

    def count_tokens(self, name: str, rows: pa.RecordBatch, labels: pa.RecordBatch) -> Array:
        """Return each example's answer tokens and all its tokens (N, 2). Both are 0 if the row cannot be learned.

        :meta private:
        """
        unreported = InvalidRowCollector(len(rows))
        examples = self._iter_tokens(name, decode_arrow_encodings(rows.column(name)), _read_answers(labels), unreported)
        return np.array([(np.count_nonzero(ids < 0), len(ids)) for ids in examples], np.float64).reshape(-1, 2)

    def list_last_exchanges(self, rows: pa.RecordBatch, name: str, labels: Sequence[str]) -> list[tuple[str, str]]:
        """Return the message before the last answer of each valid example, and that answer.

        :meta private:
        """
        exchanges = []
        values = decode_arrow_encodings(rows.column(name)).to_pylist()
        for messages in map(_join_chat, values, _read_answers(rows.select(labels))):
            last = max(i for i, message in enumerate(messages) if message["role"] == "assistant")
            exchanges.append((messages[last - 1]["content"], messages[last]["content"]))
        return exchanges

    def _iter_tokens(
        self, name: str, values: pa.Array, answers: list[list[Any]] | None, problems: InvalidRowCollector
    ) -> Iterator[Array]:
        """Yield the input of `TextDecoder` for each row: an example if there are `answers`, and otherwise a prompt."""
        encoder = self.get_encoder()
        (limit,) = encoder.in_shape
        for row, value in enumerate(values.to_pylist()):
            ids = NO_TOKENS
            try:
                if answers is not None:
                    ids = encoder.chat_format.encode_example(_join_chat(value, answers[row]))
                elif value is not None:
                    ids = np.array(encoder.chat_format.encode_prompt(_read_prompt(value)), np.int32) + 1
            except DataError as e:
                problems.add(name, NOT_A_CHAT, np.array([row]), str(e).rstrip("."))
            if len(ids) > limit:
                result = "gets no answer" if answers is None else "is left out of the loss"
                fix = "Raise max_length, under [model] in the fit or in from_pretrained"
                problems.truncated[f"the chat has over {limit:,} tokens, and {result}. {fix}."] += 1
            yield ids if len(ids) <= limit else NO_TOKENS


def holds_messages(arrow_type: pa.DataType) -> bool:
    """Return whether a column has lists of structs or maps, as chats do."""
    is_element = (pa.types.is_struct, pa.types.is_map, pa.types.is_null)
    return is_list(arrow_type) and any(applies(arrow_type.value_type) for applies in is_element)


def _read_messages(value: Any, role: str) -> list[Message]:
    """Return a list of messages as dicts, or a text as one message of `role`. Raise DataError for other values."""
    if isinstance(value, str):
        return [{"role": role, "content": value}]
    if not isinstance(value, list) or not value:
        raise DataError(f"the {'prompt' if role == 'user' else 'answer'} is missing")
    messages = [dict(each or {}) for each in value]
    for message in messages:
        if message.get("role") not in ROLES or not isinstance(message.get("content"), str):
            raise DataError(f'a message needs a "role" among {", ".join(ROLES)}, and a string "content"; got {message}')
        if message.get("tool_calls") or message.get("weight") not in (None, 1):
            raise DataError(f"a message cannot have tool calls or its own weight; got {message}")
    return [{key: each[key] for key in each if each[key] is not None} for each in messages]


def _read_prompt(value: Any) -> list[Message]:
    """Return the messages that a prediction answers, which exclude a final answer."""
    messages = _read_messages(value, "user")
    return _read_messages(messages[:-1], "user") if messages[-1]["role"] == "assistant" else messages


def _join_chat(value: Any, answers: list[Any]) -> list[Message]:
    replies = [message for each in answers for message in _read_messages(each, "assistant")]
    return _read_messages(value, "user") + replies


def _read_answers(labels: pa.RecordBatch) -> list[list[Any]]:
    """Return each row's values in the label columns. Numbers and booleans become text."""
    columns = [decode_arrow_encodings(labels.column(name)) for name in labels.schema.names]
    for name, column in zip(labels.schema.names, columns, strict=True):
        if not (is_text(column.type) or is_number(column.type) or holds_messages(column.type) or column.type == "null"):
            raise base.build_type_error(name, column.type, "the answers as strings")
    lists = [(column.cast(pa.string()) if is_number(column.type) else column).to_pylist() for column in columns]
    return [[values[row] for values in lists] for row in range(len(labels))]

"""The column kind of a language model: a prompt, or a chat as a list of messages."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from sparkdl._base.fields import NATURAL, check_choice
from sparkdl._base.typing import Array
from sparkdl.columns.conventions.chats import CHAT_NAMES, Message, awaits_answer, join_chat, parse_chat, read_prompt
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.columns.kinds.generating import GENERATION_OPTIONS, GeneratingKind
from sparkdl.columns.kinds.pretrained import PretrainedFeatureEncoder
from sparkdl.columns.text.values import Payloads
from sparkdl.data.shards.hashing import hash_column
from sparkdl.data.stats.invalid_rows import NOT_A_CHAT, InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import is_list, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings

if TYPE_CHECKING:
    from sparkdl.pretrained.chat import ChatFormat

NO_TOKENS = np.empty(0, np.int32)
CHECKED_ROWS = 4  # of each batch, on which the template is checked
MAX_ODD_SHARE = 0.01  # of the rows, which a fit may skip or learn with a second answer
QUOTED_CHAT = 'a prompt that quotes a transcript is read as it is written, unless prompt_format is "chat".'
TOO_LONG = "the chat has over {:,} tokens (max_length), and {}."
UNLEARNED = "is left out of the loss"
SECOND_ANSWER = (
    'the chat already ends with a message of the role "assistant", so the label would be a second answer. If '
    "the label is a rating, omit label=, and list its column in exclude=. To predict the rating, write each chat as a "
    'string, and set model.prompt_format to "text".'
)


@dataclass(frozen=True, kw_only=True)
class Chat(GeneratingKind):
    """Prompts as strings, or chats as lists of messages with "role" and "content", for a language model.

    `fit` uses this column kind for the feature of the task "generation". In training, the label is the answer to the
    last message, and the loss covers all "assistant" messages. In prediction, a final "assistant" message is ignored
    and generated again.

    A message's content may be a list of text parts. Columns of images or ratings are not read. `fit` rejects labels for
    chats that already end with an answer. If `fit` infers the features and finds a single column of prompts, or of
    messages with "role", it reads only that column. To add the columns "system" and "history", list them in `features`.

    The model's chat template is rejected if its tokens before an answer differ between training and generation. A
    template that needs a date gets 1 July 2025, also in an export, so that answers are reproducible. Markup that
    precedes every answer, such as "</think>", is removed from predictions. Tokenization follows `tokenizer.json`. For
    SmolLM2, transformers 5.27 deviates from that file where whitespace precedes a digit.

    An encoder-decoder model, such as T5, has no template. It reads a string as it is written, and joins messages by
    blank lines. Its `max_length` applies to the prompt, which is truncated with a warning. For such a model, `Chat`
    also takes the other arguments of `TrainedModel.with_generation`, which default to the model's generation settings.

    Args:
        encoder: Hugging Face name or folder of a language model with a chat template, or of an encoder-decoder model.
        tune: "lora" trains adapters. "full" trains all weights of an encoder-decoder model.
        revision: Branch, tag or commit of the model. Defaults to the latest.
        head: Always true, because the pretrained model is the whole network.
        max_length: Maximum number of tokens in a row. Longer rows are counted in a warning, and are neither learned nor
            answered. 0 means the model's limit, up to 8,192, and a fit fails if over 1 % of the rows are longer.
        lora_rank: Rank of the adapters. 0 means 8.
        max_new_tokens: Maximum number of tokens in a generated answer. If it is omitted, a fit raises it to the length
            of the longest training row.
        temperature: 0 generates the likeliest token. A positive value divides the logits, and draws among the 50
            likeliest tokens.
        seed: Random seed for sampling with a positive `temperature`.
        joined: The other feature columns that are joined with the prompt: a system prompt, a history, or texts that
            follow the prompt. `fit` sets it.
        prompt_format: "text" reads every string as it is written. With "chat", a string may also spell out a list of
            messages, or contain the template's markup. "auto" lets `fit` choose from the first rows. If no choice was
            made, "auto" acts like "chat", except that a spelled-out chat that ends with an answer or has unknown roles
            is read as text. That exception does not apply to a column with a name such as "messages".
    """

    tune: Literal["lora", "full"] = "lora"
    head: bool = True
    max_length: int = field(default=0, metadata=NATURAL)
    lora_rank: int = field(default=0, metadata=NATURAL)
    joined: tuple[str, ...] = ()
    prompt_format: Literal["auto", "text", "chat"] = "auto"

    modality = "chat"
    _tuned_dtype = "int32"

    def __post_init__(self) -> None:
        object.__setattr__(self, "joined", tuple(self.joined))
        super().__post_init__()
        check_choice("Chat", "prompt_format", self.prompt_format, ("auto", "text", "chat"))

    @property
    def resolved_lora_rank(self) -> int:
        """The rank of the adapters, or 0 without adapters."""
        return self.lora_rank or (8 if self.tune == "lora" else 0)

    def _get_load_options(self) -> dict[str, Any]:
        return {"max_length": self.max_length or None, "head": "answers"}

    def inherit(self, trained: Chat) -> Chat:
        names = [*GENERATION_OPTIONS, "prompt_format"] if self.prompt_format == "auto" else [*GENERATION_OPTIONS]
        if self.resolved_lora_rank == trained.resolved_lora_rank:  # a stored model spells out the default rank
            names.append("lora_rank")
        return replace(self, **{name: getattr(trained, name) for name in names})

    def check_training_rows(self, notices: Mapping[str, int], rows: int, is_new: bool) -> None:
        """Raise DataError if many training chats are malformed or too long.

        `notices` maps each problem to the number of rows that have it, out of `rows`.

        :meta private:
        """
        if (count := notices.get(SECOND_ANSWER, 0)) > MAX_ODD_SHARE * rows:
            raise DataError(f"A label must answer its chat. In {count:,} of {rows:,} rows, {SECOND_ANSWER}")
        encoder: Any = self.get_encoder()
        count = notices.get(TOO_LONG.format(*encoder.in_shape, UNLEARNED), 0)
        if is_new and not self.max_length and count > MAX_ODD_SHARE * rows:
            raise DataError(
                f"A training row must have at most {encoder.in_shape[0]:,} tokens; {count:,} of {rows:,} have more. "
                f"Set model.max_length = {encoder.net.positions} to learn all rows within the model's limit and skip "
                "the others, or shorten the rows."
            )

    def decode_answers(self, answers: Sequence[Sequence[int]]) -> list[str]:
        """Return the texts of generated token IDs, without the markup that the template puts before every answer.

        :meta private:
        """
        chat_format = self._get_chat_format()
        markup = chat_format.find_answer_markup()
        return [chat_format.decode(ids).removeprefix(markup) for ids in answers]

    def _get_chat_format(self) -> ChatFormat:
        is_verbatim = self.prompt_format == "text"
        return replace(self.get_encoder().chat_format, is_verbatim=is_verbatim, reads_whole_text=self._reads_whole_text)

    def _is_verbatim(self, name: str, value: Any, has_label: bool = True) -> bool:
        """Return whether a row's strings are read as plain text, even if they look like literals of chat messages."""
        if self.get_encoder().is_encoder_decoder:
            return self.prompt_format != "chat"
        if self.prompt_format != "auto" or name.lower() in CHAT_NAMES or not has_label:
            return self.prompt_format == "text"
        prompt = value[name] if self.joined else value
        chat = parse_chat(prompt) if isinstance(prompt, str) else None
        return chat is not None and not awaits_answer(chat)

    def _join(self, name: str, value: Any, answers: list[Any]) -> list[Message]:
        return join_chat(value, answers, is_verbatim=self._is_verbatim(name, value, bool(answers)))

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if is_text(arrow_type) or holds_messages(arrow_type):
            return "text"
        raise base.build_type_error(name, arrow_type, 'strings, or lists of messages with "role" and "content"')

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        encoder = self.get_encoder()
        return PretrainedFeatureEncoder(column, encoder.revision, list(encoder.in_shape), tokenizer_version=2)

    def _select_values(self, rows: pa.RecordBatch, name: str) -> pa.Array:
        columns = [decode_arrow_encodings(rows.column(each)) for each in (name, *self.joined)]
        return pa.StructArray.from_arrays(columns, [name, *self.joined]) if self.joined else columns[0]

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        payloads = [ids.tobytes() for ids in self._iter_tokens(name, values, None, problems)]
        return Payloads(payloads, payloads)

    def serialize_examples(
        self, name: str, values: pa.Array, labels: pa.RecordBatch, missing: Markers, problems: InvalidRowCollector
    ) -> Payloads:
        answers = _read_answers(labels)
        payloads = [ids.tobytes() for ids in self._iter_tokens(name, values, answers, problems)]
        for row in np.flatnonzero(list(map(len, payloads)))[:CHECKED_ROWS]:
            self._get_chat_format().check_example(self._join(name, values[row].as_py(), answers[row]))
        return Payloads(payloads, payloads)

    def count_tokens(self, name: str, rows: pa.RecordBatch, labels: pa.RecordBatch) -> Array:
        """Return each example's answer tokens and all its tokens (N, 2). Both are 0 if the row cannot be learned.

        :meta private:
        """
        unreported = InvalidRowCollector(len(rows))
        examples = self._iter_tokens(name, self._select_values(rows, name), _read_answers(labels), unreported)
        return np.array([(np.count_nonzero(ids < 0), len(ids)) for ids in examples], np.float64).reshape(-1, 2)

    def list_last_exchanges(self, rows: pa.RecordBatch, name: str, labels: Sequence[str]) -> list[tuple[str, str]]:
        """Return the message before the last answer of each valid example, and that answer.

        :meta private:
        """
        exchanges = []
        values = self._select_values(rows, name).to_pylist()
        for value, answers in zip(values, _read_answers(rows.select(labels)), strict=True):
            messages = self._join(name, value, answers)
            last = max(i for i, message in enumerate(messages) if message["role"] == "assistant")
            exchanges.append((messages[last - 1]["content"], messages[last]["content"]))
        return exchanges

    def _iter_tokens(
        self, name: str, values: pa.Array, answers: list[list[Any]] | None, problems: InvalidRowCollector
    ) -> Iterator[Array]:
        """Yield the input of `TextDecoder` for each row: an example if there are `answers`, and otherwise a prompt."""
        chat_format = replace(self._get_chat_format(), notices=problems.truncated)
        (limit,) = self.get_encoder().in_shape
        for row, value in enumerate(values.to_pylist()):
            ids = NO_TOKENS
            is_verbatim = self._is_verbatim(name, value, answers is None or bool(answers[row]))
            if is_verbatim and self.prompt_format == "auto" and answers is None and chat_format.template:
                problems.truncated[QUOTED_CHAT] += 1
            try:
                if answers is not None:
                    chat = join_chat(value, answers[row], is_verbatim=is_verbatim)
                    ids = chat_format.encode_example(chat)
                    if answers[row] and all(message["role"] == "assistant" for message in chat[-2:]):
                        problems.truncated[SECOND_ANSWER] += 1
                elif (value[name] if self.joined else value) is not None:
                    ids = np.array(chat_format.encode_prompt(_read_question(value, is_verbatim)), np.int32) + 1
            except DataError as e:
                problems.add(name, NOT_A_CHAT, np.array([row]), str(e).rstrip("."))
            if len(ids) > limit:
                problems.truncated[TOO_LONG.format(limit, "gets no answer" if answers is None else UNLEARNED)] += 1
            yield ids if len(ids) <= limit else NO_TOKENS


@dataclass(frozen=True)
class ChatPart(Kind):
    """A further feature of a language model, which the first feature's `Chat` joins with the prompt."""

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        return TableColumn(name, self, "text", arrow_type=arrow_type)

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
        return np.zeros(len(values))

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return base.UnusedCompanion(column)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return base.UnusedCompanion(column)


def holds_messages(arrow_type: pa.DataType) -> bool:
    """Return whether a column has lists of structs or maps, as chats do."""
    is_element = (pa.types.is_struct, pa.types.is_map, pa.types.is_null)
    return is_list(arrow_type) and any(applies(arrow_type.value_type) for applies in is_element)


def hash_prompts(payloads: Array) -> Array:
    """Hash the tokens before the last answer of each serialized example (N,)."""
    examples = (np.frombuffer(payload, np.int32) for payload in payloads)
    prompts = [ids[: np.flatnonzero(ids > 0).max(initial=-1) + 1].tobytes() for ids in examples]
    return hash_column(pa.array(prompts, pa.large_binary()))


def _read_question(value: Any, is_verbatim: bool) -> list[Message]:
    """Return the messages that a prediction answers, which exclude a final answer."""
    messages = read_prompt(value, is_verbatim=is_verbatim)
    return read_prompt(messages[:-1], is_verbatim=True) if messages[-1]["role"] == "assistant" else messages


def _read_answers(labels: pa.RecordBatch) -> list[list[Any]]:
    """Return each row's values in the label columns. Numbers and booleans become text."""
    columns = [decode_arrow_encodings(labels.column(name)) for name in labels.schema.names]
    for name, column in zip(labels.schema.names, columns, strict=True):
        if not (is_text(column.type) or is_number(column.type) or holds_messages(column.type) or column.type == "null"):
            raise base.build_type_error(name, column.type, "the answers as strings")
    lists = [(column.cast(pa.string()) if is_number(column.type) else column).to_pylist() for column in columns]
    return [[values[row] for values in lists] for row in range(len(labels))]

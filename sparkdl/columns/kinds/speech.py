"""The column kind of recordings that a speech recognition model transcribes."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, Self

import numpy as np
import pyarrow as pa

from sparkdl._base.audio import Recording, iter_samples
from sparkdl._base.fields import check_choice
from sparkdl._base.omissions import apply_defaults
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.audio import Audio, serialize_recordings
from sparkdl.columns.kinds.base import Markers
from sparkdl.columns.kinds.generating import GENERATION_OPTIONS, GeneratingKind
from sparkdl.columns.text.values import Payloads
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import ConfigError
from sparkdl.read.io.arrow import is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder

SPEECH_OPTIONS = ("language", "task", "return_timestamps")
PRESENT = np.float32(1).tobytes()  # the payload of a recording to transcribe, which is read again from its row


@dataclass(frozen=True, kw_only=True)
class Speech(Audio, GeneratingKind):
    """Recordings that Whisper transcribes, in the forms that `Audio` takes.

    `fit` uses this column kind for the feature of the task "generation". A training recording lasts at most 30 seconds,
    and its label is the transcript. `Speech` also takes the other arguments of `TrainedModel.with_generation`.

    Args:
        encoder: Hugging Face name or folder of a Whisper model.
        tune: "lora" trains small adapters, and "full" all weights.
        revision: Branch, tag or commit of the model. Defaults to the latest.
        head: Always true, because the pretrained model is the whole network.
        lora_rank: Rank of the adapters. 0 means 8.
        language: The spoken language, such as "de" or "german", or "auto" to detect that of each recording. Defaults
            to the language in the model's generation settings, or else to "auto".
        task: "transcribe", or "translate" for English text. Defaults to the model's setting, or else to "transcribe".
        return_timestamps: Whether a prediction also has the times of its segments.
    """

    tune: Literal["lora", "full"] = "lora"
    head: bool = True
    language: str | None = None
    task: Literal["transcribe", "translate"] | None = None
    return_timestamps: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("Speech", "task", self.task, (None, "transcribe", "translate"))

    def _get_load_options(self) -> dict[str, Any]:
        return {"head": "answers"}

    def inherit(self, trained: Speech) -> Speech:
        return replace(self, **{name: getattr(trained, name) for name in (*GENERATION_OPTIONS, *SPEECH_OPTIONS)})

    def with_encoder(self, encoder: Encoder) -> Self:
        if encoder.head != "answers":  # such a model is refused by its modality
            return super().with_encoder(encoder)
        length = encoder.build_search().max_new_tokens if encoder.is_encoder_decoder else None
        kind: Self = GeneratingKind.with_encoder(apply_defaults(self, max_new_tokens=length), encoder)
        kind.build_prompt()
        return kind

    def build_prompt(self) -> list[int]:
        """Return the token IDs that start Whisper's decoder: the start, language, task and no-timestamps tokens.

        For the language "auto", the start token takes the language's place, which requests language detection.
        An English-only model has no language and task tokens.

        Raises:
            ConfigError: If the model does not support the language or the task.

        :meta private:
        """
        from sparkdl.pretrained.languages import CODES

        settings = self.get_encoder().configs["generation_config.json"]
        start, untimed = settings["decoder_start_token_id"], settings["no_timestamps_token_id"]
        tokens = {name.strip("<|>"): token for name, token in settings.get("lang_to_id", {"en": start}).items()}
        name = (self.language or settings.get("language") or "auto").strip("<|>").lower()
        task = self.task or settings.get("task") or "transcribe"
        if (language := (tokens | {"auto": start}).get(CODES.get(name, name))) is None:
            raise ConfigError(f'language must be "auto" or one of {", ".join(sorted(tokens))}; got {name!r}.')
        if "lang_to_id" in settings:
            return [start, language, settings["task_to_id"][task], untimed]
        if task != "transcribe":
            raise ConfigError(f"The task {task!r} needs a multilingual model; got {self.encoder!r}. Omit the task.")
        return [start, untimed]

    def describe_settings(self) -> dict[str, Any]:
        settings = {**super().describe_settings(), "return_timestamps": self.return_timestamps}
        if "lang_to_id" not in settings:
            return settings
        _, language, task, _ = self.build_prompt()
        names = {token: name for key in ("lang_to_id", "task_to_id") for name, token in settings[key].items()}
        return settings | {"language": names.get(language), "task": names[task]}

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        from sparkdl.pretrained.spectrograms import RATE

        def check(row: int, recording: Recording) -> bytes:
            deque(iter_samples(recording, RATE), 0)
            return PRESENT

        return serialize_recordings(name, values, missing, problems, check)

    def serialize_examples(
        self, name: str, values: pa.Array, labels: pa.RecordBatch, missing: Markers, problems: InvalidRowCollector
    ) -> Payloads:
        windows = super()._serialize(name, values, missing, problems)
        net: Any = self.get_encoder().net
        prompt = np.add(self.build_prompt(), 1)
        payloads = [b""] * len(values)
        for row, answer in enumerate(self._tokenize(labels)):
            if not (windows.payloads[row] and len(answer)):
                reason = "without a transcript" if windows.payloads[row] else "without a recording"
            elif np.asarray(windows.truncated)[row] or len(prompt) + len(answer) > net.positions:
                reason = f"over {self._processor.seconds:g} seconds or {net.positions} tokens. Split such rows"
            else:
                ids = np.zeros(net.positions, np.float32)
                ids[: len(prompt) + len(answer)] = *prompt, *(-1 - answer)
                payloads[row] = ids.tobytes() + windows.payloads[row]
                continue
            if not problems.bad[row]:
                problems.add(name, "not a usable example", np.array([row]), reason)
        return Payloads(payloads, windows.identities)

    def count_tokens(self, name: str, rows: pa.RecordBatch, labels: pa.RecordBatch) -> Array:
        """Return two token counts (N, 2) per example: of its transcript, and of the transcript plus the encoded audio.

        :meta private:
        """
        counts = np.array(list(map(len, self._tokenize(labels))), np.float64)
        return np.column_stack([counts, counts + self._processor.frames // 2])

    def draw_examples(self, rng: np.random.Generator, rows: int, tokens: int) -> tuple[Array, Array]:
        """Return random inputs and targets for `rows` examples, each with a transcript of `tokens` tokens.

        :meta private:
        """
        net: Any = self.get_encoder().net
        ids = np.r_[np.add(self.build_prompt(), 1), np.full(tokens, -1), np.zeros(net.positions)][: net.positions]
        x = np.column_stack([rng.uniform(-1, 1, (rows, net.spectrogram_size)), np.tile(ids, (rows, 1))])
        return x, np.tile([tokens, tokens + net.encoder.positions], (rows, 1))

    def _tokenize(self, labels: pa.RecordBatch) -> list[Array]:
        """Return the token IDs of each transcript, ending with the stop token, or an empty array if it is null."""
        if not labels.num_columns:
            raise ConfigError('A transcriber learns from a column of transcripts; got no label. Pass label="...".')
        texts = decode_arrow_encodings(labels.column(0))
        if not (is_text(texts.type) or is_number(texts.type) or texts.type == "null"):
            raise base.build_type_error(labels.schema.names[0], texts.type, "the transcripts as strings")
        stop = self.build_search().stops[0]
        encode = self.load_tokenizer().encode
        # Whisper writes a space before its first word.
        spaced = (text and f" {text.strip()}".rstrip() for text in texts.cast(pa.string()).to_pylist())
        return [
            np.array([] if t is None else [*encode(t, add_special_tokens=False).ids, stop], np.intp) for t in spaced
        ]

    def load_tokenizer(self) -> Any:
        """Return the model's tokenizer.

        :meta private:
        """
        from sparkdl.pretrained.chat import load_tokenizer

        processor: Any = self.get_encoder().processor
        return load_tokenizer(processor.definition)

    def unpack_payload(self, payload: bytes) -> Array:
        values = super().unpack_payload(payload)
        if payload in (b"", PRESENT):
            return values
        net: Any = self.get_encoder().net
        ids, window = np.split(values, [net.positions])
        return np.concatenate([self._processor.pad(window.reshape(-1, self._processor.bands)).ravel(), ids])

"""The column kind of recordings, which Whisper's encoder reads."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.audio import AUDIO_SIGNATURE, FORMATS, Recording, measure_seconds, read_array
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import Markers
from sparkdl.columns.kinds.pretrained import PretrainedKind
from sparkdl.columns.text.values import Payloads
from sparkdl.columns.vision.values import (
    describe_image_value,
    holds_image_files,
    is_image_path,
    open_named_file,
    unwrap_file,
)
from sparkdl.data.stats.invalid_rows import NOT_AUDIO, InvalidRowCollector
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import trim_and_mask_missing

if TYPE_CHECKING:
    from sparkdl.pretrained.spectrograms import AudioProcessor

DEFAULT_AUDIO_ENCODER = "openai/whisper-base"


@dataclass(frozen=True)
class Audio(PretrainedKind):
    """Recordings for a pretrained encoder, as bytes or paths of WAV, FLAC, MP3 or Ogg files, or Hugging Face structs.

    A struct has the fields "bytes" and "path", or "array" and "sampling_rate". Channels are averaged, and any sampling
    rate is converted. A frozen encoder averages over the whole recording. A fine-tuned one reads the first 30 seconds,
    and a warning counts the longer recordings. The computing time grows with the length of the recording.

    Args:
        encoder: Hugging Face name or local folder of a Whisper model.
        tune: "frozen" encodes each row once. "lora" trains small adapters in the encoder, and "full" all its weights.
        revision: Branch, tag or commit of the encoder. Defaults to the latest.
        head: Whether the pretrained model is the whole network, instead of one column's encoder. `fit` sets it.
        lora_rank: Rank of the adapters. 0 means 8.
    """

    encoder: str = DEFAULT_AUDIO_ENCODER

    modality = "audio"
    noun = "recording"
    _tuned_dtype = "float32"
    _batch_rows = 64

    @property
    def token_bytes(self) -> int:
        return 0

    @property
    def _processor(self) -> AudioProcessor:
        from sparkdl.pretrained.spectrograms import AudioProcessor

        return AudioProcessor.for_layer(self.get_encoder().net)

    def _get_load_options(self) -> dict[str, Any]:
        return {"head": "sounds" * self.head}

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if holds_image_files(arrow_type) or holds_samples(arrow_type):
            return "audio"
        raise base.build_type_error(name, arrow_type, "audio files as bytes or paths, or structs of Hugging Face")

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def count_truncated(
        self, name: str, values: Payloads, others: Sequence[Payloads], problems: InvalidRowCollector
    ) -> None:
        if rows := int(np.count_nonzero(values.truncated)):
            problems.truncated[f"column {name!r} is truncated to {self._processor.seconds:g} seconds."] += rows

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        if self.is_frozen:
            return self._embed(name, values, missing, problems)
        is_cut = np.zeros(len(values), bool)

        def serialize(row: int, recording: Recording) -> bytes:
            windows = self._processor.iter_windows(recording)
            first = next(windows)
            is_cut[row] = sum(1 for _ in windows)  # all are decoded, which finds any damage
            return first.tobytes()

        return serialize_recordings(name, values, missing, problems, serialize)._replace(truncated=is_cut)

    def _embed(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        from sparkdl.pretrained.spectrograms import WindowAverages

        encoder = self.get_encoder()
        averages = WindowAverages(self._processor, encoder.embed_preprocessed, (len(values), encoder.dim))
        identities = serialize_recordings(name, values, missing, problems, averages.add).identities
        vectors = zip(averages.compute(), identities, strict=True)
        return Payloads([vector.tobytes() if identity else b"" for vector, identity in vectors], identities)


def holds_samples(arrow_type: pa.DataType) -> bool:
    """Return whether a type is the struct in which Hugging Face datasets store a decoded recording."""
    return bool(pa.types.is_struct(arrow_type)) and {"array", "sampling_rate"} <= {field.name for field in arrow_type}


@contextmanager
def open_recording(value: Any) -> Iterator[Recording]:
    """Yield the recording that a column's value holds or names. A file is not read into memory."""
    if not is_image_path(value):
        yield unwrap_file(value)
        return
    with open_named_file(unwrap_file(value), AUDIO_SIGNATURE, f"not an audio file; expected {FORMATS}") as file:
        yield file


def iter_recordings(values: pa.Array, missing: Markers, rows: Iterable[int]) -> Iterator[tuple[int, Any]]:
    """Yield (row index, value) for each of `rows` that has a recording. Only one value is copied at a time."""
    values = trim_and_mask_missing(values, missing) if is_text(values.type) else values
    for row in rows:
        scalar = values[row]
        if scalar.is_valid and holds_samples(values.type) and scalar["array"].is_valid:
            yield row, {"array": scalar["array"].values, "sampling_rate": scalar["sampling_rate"].as_py()}
        elif not holds_samples(values.type) and unwrap_file(value := scalar.as_py()) not in (None, ""):
            yield row, value


def measure_recordings(values: pa.Array) -> Array:
    """Return each recording's duration in seconds (N,), read from its header. Missing and invalid ones get 0."""
    seconds = np.zeros(len(values))
    has_files = holds_image_files(values.type) or holds_samples(values.type)
    for row, value in iter_recordings(values, (), range(len(values) * has_files)):
        with suppress(TypeError, ValueError), open_recording(value) as recording:  # scoring reports the row
            seconds[row] = measure_seconds(recording)
    return seconds


def serialize_recordings(
    name: str,
    values: pa.Array,
    missing: Markers,
    problems: InvalidRowCollector,
    serialize: Callable[[int, Recording], bytes | None],
) -> Payloads:
    """Return the result of `serialize(row, recording)` for each recording. Add the damaged ones to `problems`."""
    payloads = [b""] * len(values)
    identities = [b""] * len(values)
    for row, value in iter_recordings(values, missing, range(len(values))):
        try:
            with open_recording(value) as recording:
                payloads[row] = serialize(row, recording) or b""
                identities[row] = _compute_digest(recording)
        except (TypeError, ValueError) as e:
            problems.add(name, NOT_AUDIO, np.array([row]), f"{describe_image_value(value)}: {e}")
    return Payloads(payloads, identities)


def _compute_digest(recording: Any) -> bytes:
    if hasattr(recording, "seek"):
        recording.seek(0)
        return hashlib.file_digest(recording, "sha256").digest()
    return hashlib.sha256(recording if isinstance(recording, bytes) else read_array(recording).tobytes()).digest()

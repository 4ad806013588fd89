"""The predictions of a transcriber: the text of each recording, and optionally its timed segments."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.text.networks import find_decoder, open_engine
from sparkdl.columns.kinds.audio import iter_recordings, open_recording
from sparkdl.columns.kinds.speech import Speech
from sparkdl.nn.generation import Engine
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.pretrained.spectrograms import FRAME_RATE
from sparkdl.pretrained.transcription import Segment, Transcriber
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.tasks.decoders import Decoder, OutputColumns
from sparkdl.tasks.lifecycle import Network

SEGMENTS = pa.list_(pa.struct({"start": pa.float64(), "end": pa.float64(), "text": pa.string()}))


@dataclass(frozen=True, kw_only=True)
class TranscriptDecoder(Decoder):
    """Transcribes the recordings in the column `name` of the bound rows.

    The network's input only marks the rows without a recording, whose raw outputs are NaN.
    A row of raw outputs lists each segment's start and end as -1 - frame, and then its token IDs plus one.
    Zeros pad it.
    """

    generates = True
    reads_rows = True

    name: str
    kind: Speech
    values: pa.Array = field(default_factory=partial(pa.nulls, 0), compare=False)

    def for_rows(self, rows: pa.RecordBatch) -> TranscriptDecoder:
        return replace(self, values=decode_arrow_encodings(rows[self.name]))

    def trim_inputs(self, x: Array) -> Array:
        return x[:, :1].copy()

    def generate(self, net: Network, x: Array) -> Array:
        rows = np.flatnonzero(x[:, 0])
        with net.model.use_arithmetic():
            transcripts = self.transcribe(open_engine(net, self.kind.get_encoder().configs["config.json"]), rows)
        lines = [
            [n for start, end, ids in each for n in (-1 - start, -1 - end, *np.add(ids, 1))] for each in transcripts
        ]
        z = np.full((len(x), 1 + max(map(len, lines), default=0)), np.nan)
        for row, line in zip(rows, lines, strict=True):
            z[row] = np.pad(line, (0, z.shape[1] - len(line)))
        return z

    def transcribe(self, engine: Engine, rows: Array) -> list[list[Segment]]:
        """Transcribe the recordings at the indices `rows`. Return each one's segments."""
        kind = self.kind
        latest_start = kind.get_encoder().configs["generation_config.json"].get("max_initial_timestamp_index")
        settings = kind.build_search(), kind.build_prompt(), kind.return_timestamps, latest_start, kind.seed
        recordings = (open_recording(value) for _, value in iter_recordings(self.values, (), rows.tolist()))
        return Transcriber(engine, *settings).transcribe(recordings)

    def compare_transcripts(self, net: Network, expected: list[Any]) -> list[dict[str, str]]:
        """Return each of the first rows' `expected` transcript, and the model's before and after fine-tuning."""
        decoder, p = find_decoder(net)
        shown = [{"Expected": str(text)} for text in expected]
        versions = {"Before": replace(decoder, lora_rank=0)} if decoder.lora_rank else {}
        for title, version in (versions | {"After": decoder}).items():
            transcripts = self.transcribe(NumpyEngine(version, p), np.arange(len(shown)))
            for row, segments in zip(shown, transcripts, strict=True):
                row[title] = self.spell(token for segment in segments for token in segment.tokens)
        return shown

    def spell(self, ids: Any) -> str:
        """Return the text of token IDs."""
        return str(self.kind.load_tokenizer().decode(list(ids)).strip())

    def convert_predictions(self, z: Array, y: Array) -> Array:
        return np.fromiter((None if np.isnan(row[0]) else row.astype(int) for row in z), object, len(z))

    def complete_predictions(self, y: Array) -> Array:
        return np.array([None if row is None else self.spell(row[row > 0] - 1) for row in y], object)

    def decode_labels(self, y: Array, outputs: OutputColumns) -> Array:
        if not self.kind.return_timestamps:
            return self.complete_predictions(y)
        return np.fromiter((None if row is None else self._list_segments(row) for row in y), object, len(y))

    def get_column_types(self, outputs: OutputColumns) -> dict[str, pa.DataType]:
        return {"prediction": pa.string()} | ({"spans": SEGMENTS} if self.kind.return_timestamps else {})

    def decode(self, z: Array, y: Array, outputs: OutputColumns) -> dict[str, Array]:
        rows = self.convert_predictions(z, y)
        columns = {"prediction": pa.array(self.complete_predictions(rows), pa.string())}
        if self.kind.return_timestamps:
            columns["spans"] = pa.array(self.decode_labels(rows, outputs), SEGMENTS)
        return columns

    def _list_segments(self, row: Array) -> list[dict[str, Any]]:
        segments = []
        for part in np.split(row[row != 0], np.flatnonzero(row < 0)[::2])[1:]:
            start, end = ((-1 - part[:2]) / FRAME_RATE).tolist()
            segments.append({"start": start, "end": end, "text": self.spell(part[2:] - 1)})
        return segments

"""The log-mel spectrograms that Whisper reads (Radford et al. 2022, arXiv:2212.04356), computed in bounded memory."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, Self

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from sparkdl._base.audio import Recording, iter_samples
from sparkdl._base.typing import Array
from sparkdl.errors import DataError, reraise_as

RATE = 16_000  # samples per second
WINDOW = 400  # samples of a frame
HOP = 160  # samples between two frames
FRAME_RATE = RATE // HOP
TAIL = 3  # frames after the end of a recording that can overlap its last samples
# A level is (log10(power) + 4) / 4, so a difference of 1 is 40 dB.
SILENCE = -1.5
DYNAMIC_RANGE = 2.0


@dataclass(frozen=True)
class AudioProcessor:
    """Converts recordings to log-mel spectrograms, with 100 frames per second.

    Args:
        bands: Number of mel bands.
        frames: Number of frames in a window, which the network reads at once.
    """

    bands: int
    frames: int

    @classmethod
    def for_layer(cls, net: Any) -> Self:
        """Return the processor of an `AudioEncoder` or a `SpeechDecoder`."""
        encoder = getattr(net, "encoder", net)
        return cls(encoder.bands, 2 * encoder.positions)

    @property
    def seconds(self) -> float:
        """The duration of a window."""
        return self.frames / FRAME_RATE

    def iter_levels(self, recording: Recording) -> Iterator[Array]:
        """Yield a recording's log-mel frames in blocks (T, bands), without clipping the dynamic range.

        The last `TAIL` frames are beyond the end of the recording.
        """
        blocks = itertools.chain(iter_samples(recording, RATE), [np.zeros(WINDOW // 2 + (TAIL - 1) * HOP, np.float32)])
        samples = np.empty(0, np.float32)
        while len(samples) <= WINDOW // 2:
            samples = np.append(samples, next(blocks))
        samples = np.pad(samples, (WINDOW // 2, 0), "reflect")
        for block in itertools.chain([samples[:0]], blocks):
            samples = np.append(samples, block)
            if len(samples) >= WINDOW:
                frames = sliding_window_view(samples, WINDOW)[::HOP]
                spectrum = np.fft.rfft(frames * np.hanning(WINDOW + 1)[:-1].astype(np.float32))
                power = (spectrum.real**2 + spectrum.imag**2) @ _build_filters(self.bands)
                yield np.log10(np.maximum(power, 1e-10)) / 4 + 1
                samples = samples[len(frames) * HOP :]

    def iter_windows(self, recording: Recording) -> Iterator[Array]:
        """Yield the consecutive windows (T, bands) of a recording, each clipped to its own dynamic range."""
        levels = np.empty((0, self.bands), np.float32)
        for block in self.iter_levels(recording):
            levels = np.concatenate([levels, block])
            while len(levels) > self.frames + TAIL:
                yield clip_levels(levels[: self.frames])
                levels = levels[self.frames :]
        yield clip_levels(levels[: self.frames])

    def pad(self, window: Array) -> Array:
        """Extend a window to the shape (frames, bands) with the level of silence."""
        silence = max(window.max(initial=SILENCE) - DYNAMIC_RANGE, SILENCE)
        return np.pad(window, ((0, self.frames - len(window)), (0, 0)), constant_values=silence)


class WindowAverages:
    """Embeds the windows of N recordings in batches, and averages each recording's embeddings (N, dim) over time."""

    def __init__(self, processor: AudioProcessor, embed: Callable[[Array], Array], shape: tuple[int, int]) -> None:
        self._processor = processor
        self._embed = embed
        self._sums = np.zeros(shape)
        self._frames = np.zeros(shape[0])
        self._pending = list[tuple[int, Array]]()

    def add(self, row: int, recording: Recording) -> None:
        """Add the windows of `recording` to the average of the output row `row`."""
        for window in self._processor.iter_windows(recording):
            self._pending.append((row, window))
            if sum(len(each) for _, each in self._pending) >= self._processor.frames:
                self._flush()

    def compute(self) -> Array:
        """Return the float32 averages. A row without a recording is zero."""
        if self._pending:
            self._flush()
        return np.asarray(self._sums / self._frames.clip(1)[:, None], np.float32)

    def _flush(self) -> None:
        rows, windows = zip(*self._pending, strict=True)
        lengths = np.array(list(map(len, windows)))
        frames = min(self._processor.frames, lengths.max() // 2 * 2 + 2)  # even, and with some padding
        x = np.stack([np.pad(window, ((0, frames - len(window)), (0, 0))) for window in windows])
        np.add.at(self._sums, list(rows), self._embed(x) * lengths[:, None])
        np.add.at(self._frames, list(rows), lengths)
        self._pending.clear()


def embed_recordings(
    processor: AudioProcessor, embed: Callable[[Array], Array], dim: int, values: Sequence[Any]
) -> Array:
    """Return the embeddings (N, dim) of recordings, with zeros for None. Raise DataError if one cannot be decoded."""
    averages = WindowAverages(processor, embed, (len(values), dim))
    for row, value in enumerate(values):
        if isinstance(value, bytes | Mapping):
            with reraise_as(DataError, "The encoder cannot decode a recording", KeyError, ValueError):
                averages.add(row, value["bytes"] if isinstance(value, Mapping) and "bytes" in value else value)
        elif value is not None:
            raise DataError(f"A recording must be the content of a file; got a {type(value).__name__}. Pass bytes.")
    return averages.compute()


def clip_levels(levels: Array, peak: float | None = None) -> Array:
    """Clip log-mel levels to at most 80 dB below `peak`, which defaults to their maximum."""
    return np.maximum(levels, (levels.max() if peak is None else peak) - DYNAMIC_RANGE)


@cache
def _build_filters(bands: int) -> Array:
    """Return triangular filters (frequencies, bands) of equal area on Slaney's mel scale, which is linear to 1 kHz."""
    growth = np.log(6.4) / 27
    mels = np.linspace(0, 15 + np.log(RATE / 2 / 1000) / growth, bands + 2)
    edges = 1000 * np.where(mels < 15, mels / 15, np.exp(growth * (mels - 15)))
    frequencies = np.fft.rfftfreq(WINDOW, 1 / RATE)
    triangles = [np.interp(frequencies, edges[i : i + 3], (0, 2 / (edges[i + 2] - edges[i]), 0)) for i in range(bands)]
    return np.stack(triangles, axis=1).astype(np.float32)

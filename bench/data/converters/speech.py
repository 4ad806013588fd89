"""Spectrograms of the Free Spoken Digit Dataset."""

from __future__ import annotations

import io
import wave
from pathlib import Path

import numpy as np
import pandas as pd

from bench.data.archives import read_members
from bench.data.converters._draws import split_quarter

STEPS = 32
BANDS = 32
WINDOW = 256
HOP = 64


def convert_speech(archive: Path) -> pd.DataFrame:
    """Return the flat spectrogram and the digit of each recording."""
    rows = []
    for path, content in read_members(archive, "recordings/*.wav"):
        with wave.open(io.BytesIO(content)) as recording:
            samples = np.frombuffer(recording.readframes(recording.getnframes()), "<i2")
        rows.append({"x": compute_spectrogram(samples).ravel(), "y": int(path.name[0])})
    return split_quarter(pd.DataFrame(rows))


def compute_spectrogram(samples: np.ndarray) -> np.ndarray:
    """Return the decibels (STEPS, BANDS) of a recording, interpolated to the same number of steps for any length."""
    frames = np.lib.stride_tricks.sliding_window_view(samples, WINDOW)[::HOP] * np.hanning(WINDOW)
    power = np.abs(np.fft.rfft(frames)[:, :-1]) ** 2
    decibels = 10 * np.log10(power.reshape(len(frames), BANDS, -1).sum(axis=2) + 1)
    steps = np.linspace(0, len(frames) - 1, STEPS)
    bands = [np.interp(steps, np.arange(len(frames)), band) for band in decibels.T]
    return np.stack(bands, axis=1).round().astype(np.int16)

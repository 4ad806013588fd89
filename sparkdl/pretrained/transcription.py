"""Whisper's transcription of recordings of any length, by the rules of transformers' sequential `generate`.

Each window starts where the last complete segment of the previous one has ended. Windows without speech give no text.
"""

from __future__ import annotations

import contextvars
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.audio import Recording
from sparkdl._base.typing import Array
from sparkdl.nn.generation import Engine
from sparkdl.nn.search import Answer, Arithmetic, Request, Search, Sequences, arange_like
from sparkdl.pretrained.spectrograms import TAIL, AudioProcessor, clip_levels

KEPT_WINDOWS = 2  # the spectrogram of a longer recording is computed twice, because its peak is needed first
TIMESTAMP_FRAMES = 2  # between two timestamp tokens
# Probabilities of the token "no speech". Spoken digits of half a second reach 0.8, and noises have 0.8 to 0.95.
LIKELY_SILENT = 0.75
SURELY_SILENT = 0.85
MIN_MEAN_LOG_PROB = -1.0
MAX_REPEATS = 4  # of the average token, beyond which an answer is a loop
FILLER_TOKENS = 6  # of an answer such as "Thank you.", with its timestamps
# Silence, hiss and hum are steady: in cells of 0.1 seconds and 8 bands, no level is 5 dB above the median of its bands.
CELL_FRAMES = 10
CELL_BANDS = 8
STEADY_LEVEL = 5 / 40
INAUDIBLE = -0.5  # a level just above the noise of 16-bit samples
MIN_CELLS = 10  # a shorter sound may be one steady vowel


class Segment(NamedTuple):
    """A part of a transcript: its first and its last frame, and the IDs of its text tokens."""

    start: int
    end: int
    tokens: list[int]


@dataclass(frozen=True)
class Transcriber:
    """Transcribes recordings with one model and one choice of settings.

    Attributes:
        engine: The model, which is a `SpeechDecoder`.
        search: The settings of the search in each window.
        prompt: The decoder's first tokens, ending with the no-timestamps token. If the start token takes the place of
            the language token, the language is detected.
        timestamps: Whether to predict timestamps even for recordings that fit into one window.
        latest_start: The highest index of a window's first timestamp, if there is a limit.
        seed: The seed of each window's sampling.
    """

    engine: Engine
    search: Search
    prompt: Sequence[int]
    timestamps: bool
    latest_start: int | None
    seed: int

    def transcribe(self, recordings: Iterable[AbstractContextManager[Recording]]) -> list[list[Segment]]:
        """Return the segments of each recording. A recording is open only while it is transcribed."""
        engine = self.engine
        audio = AudioProcessor.for_layer(engine.net)
        waiting = iter(recordings)
        transcripts = list[_Transcript]()
        queue = list[tuple[_Transcript, Callable[[], Array | None]]]()  # each with the source of its next window
        with ExitStack() as stack, ThreadPoolExecutor(engine.threads or 1) as pool:

            def request_window(each: _Transcript) -> tuple[_Transcript, Callable[[], Array | None]]:
                read = partial(next, each.windows, None)
                return each, pool.submit(contextvars.copy_context().run, read).result if engine.threads else read

            def fill_queue() -> None:
                for opener in itertools.islice(waiting, max(0, engine.windows - len(queue))):
                    transcripts.append(_Transcript(list(self.prompt), self.timestamps))
                    transcripts[-1].windows = stack.enter_context(closing(transcripts[-1].iter_windows(audio, opener)))
                    queue.append(request_window(transcripts[-1]))

            fill_queue()
            while queue:
                active, windows = list[_Transcript](), list[Array]()
                while queue and len(active) < engine.windows:
                    each, read = queue.pop(0)
                    if (window := read()) is not None:
                        active.append(each)
                        windows.append(window)
                if engine.threads:
                    fill_queue()
                self._transcribe_windows(active, windows)
                queue[:0] = map(request_window, active)
                fill_queue()
        return [each.segments for each in transcripts]

    def _transcribe_windows(self, transcripts: Sequence[_Transcript], windows: Sequence[Array]) -> None:
        net = self.engine.net
        sources = np.reshape(windows, (len(windows), net.spectrogram_size))
        languages = net.start_token + 1 + np.arange(net.languages)
        for rows, memory in self.engine.iter_memories(sources, self.search.num_beams):
            scores = self.engine.score_first_tokens(memory, np.append(languages, self.prompt[-1] - 1))
            no_speech = np.exp(scores[:, -1])
            prompts = np.array([transcripts[row].prompt for row in rows])
            if net.languages:
                is_unknown = prompts[:, 1] == net.start_token
                prompts[is_unknown, 1] = languages[scores[is_unknown, :-1].argmax(axis=1)]
            is_timed = np.array([transcripts[row].is_timed for row in rows])
            for group in filter(len, (np.flatnonzero(is_timed), np.flatnonzero(~is_timed))):
                answers = self._search(memory.select(group), prompts[group], is_timed[group[0]])
                for i, answer in zip(group, answers, strict=True):
                    if not _is_invented(answer, no_speech[i]):
                        transcripts[rows[i]].add_answer(prompts[i].tolist(), answer.tokens, min(self.search.stops))

    def _search(self, memory: Any, prompts: Array, is_timed: bool) -> list[Answer]:
        request = Request(self.engine.net, replace(self.search, scores=True), prompts, [self.seed] * len(prompts))
        if is_timed:
            rule = _TimestampOrder(self.prompt[-1] + 1, min(self.search.stops), self.latest_start)
            request = replace(request, prompts=prompts[:, :-1], rule=rule)
        return self.engine.answer(request, memory)


@dataclass(frozen=True)
class _TimestampOrder:
    """The `Rule` that keeps the pattern <start> text <end> and the order of the times.

    `zero` is the first timestamp token, and the IDs of text tokens are below `stop`.
    """

    zero: int
    stop: int
    latest_start: int | None

    def __call__(self, ops: Arithmetic, scores: Any, s: Sequences) -> None:
        xp, zero = ops.xp, self.zero
        is_time = (s.steps > 0) & (s.get_last_tokens(ops) >= zero)
        has_ended = is_time & (s.steps > 1) & (s.get_last_tokens(ops, 1) < zero)
        latest = xp.amax(s.tokens, 1) - zero  # the prompt's tokens are below the timestamps
        earliest = xp.where(has_ended, latest, xp.where(is_time, scores.shape[1], latest + 1))
        times = arange_like(ops, scores[:, zero:], 1)
        is_forbidden = times < earliest[:, None]
        if self.latest_start is not None:
            is_forbidden |= (s.steps == 0)[:, None] & (times > self.latest_start)
        scores[:, zero:] = xp.where(is_forbidden, -np.inf, scores[:, zero:])
        scores[:, zero - 1 : zero] = -np.inf
        ops.fill_rows(scores[:, : self.stop], has_ended)
        prefers_time = ops.logsumexp(scores[:, zero:]) > xp.amax(scores[:, :zero], 1)
        ops.fill_rows(scores[:, :zero], prefers_time | (s.steps == 0))


@dataclass
class _Transcript:
    """The state of one recording's transcription. The current window covers the frames from `start` to `end`."""

    prompt: list[int]
    is_timed: bool
    segments: list[Segment] = field(default_factory=list)
    start: int = 0
    end: int = 0
    windows: Iterator[Array] = field(init=False)

    def iter_windows(self, audio: AudioProcessor, opener: AbstractContextManager[Recording]) -> Generator[Array]:
        """Yield the recording's spectrogram windows, except those of silence or steady noise.

        Each window starts at the previous window's `end`, which `add_answer` may move back.
        """
        with opener as recording:
            total, peak = -TAIL, -np.inf
            kept = []
            for block in audio.iter_levels(recording):
                total += len(block)
                peak = max(peak, block.max())
                if total <= KEPT_WINDOWS * audio.frames:
                    kept.append(block)
            is_long = total > audio.frames
            self.is_timed |= is_long
            blocks = iter(kept) if total <= KEPT_WINDOWS * audio.frames else audio.iter_levels(recording)
            levels = np.empty((0, audio.bands), np.float32)
            while self.start < total:
                while len(levels) < audio.frames and (more := next(blocks, None)) is not None:
                    levels = np.concatenate([levels, more])
                self.end = min(self.start + audio.frames, total)
                window = clip_levels(levels[: audio.frames], peak)
                sound = window[: self.end - self.start]
                if not _is_steady(sound):
                    yield np.pad(sound, ((0, audio.frames - len(sound)), (0, 0))) if is_long else audio.pad(window)
                levels = levels[self.end - self.start :]
                self.start = self.end

    def add_answer(self, prompt: list[int], tokens: list[int], stop: int) -> None:
        """Add the complete segments in the current window's generated `tokens`, and keep `prompt` for later windows.

        `prompt` contains the language token. The IDs of text tokens are below the stop token `stop`.
        """
        self.prompt = prompt
        zero = prompt[-1] + 1
        tokens = [token for token in tokens if token != stop and (token < zero or self.is_timed)]
        times = {i: self.start + TIMESTAMP_FRAMES * (token - zero) for i, token in enumerate(tokens) if token >= zero}
        starts = [0, *(i for i in times if i - 1 in times)]
        if len(starts) == 1 or (len(tokens) - 1 in times and starts[-1] < len(tokens) - 1):
            starts.append(len(tokens))
        else:  # the window ends inside a segment, which the next one reads again
            self.end = min(self.end, times[starts[-1] - 1])
        for first, after in itertools.pairwise(starts):
            if text := [token for token in tokens[first:after] if token < stop]:
                start, end = times.get(first, self.start), times.get(after - 1, self.end)
                self.segments.append(Segment(min(start, self.end), min(end, self.end), text))


def _is_invented(answer: Answer, no_speech: float) -> bool:
    """Return whether an answer is a hallucination: speech is improbable, and the text is unlikely, looping or short."""
    count = len(answer.tokens)
    is_doubtful = answer.log_prob < MIN_MEAN_LOG_PROB * count or count > MAX_REPEATS * len(set(answer.tokens))
    return bool((no_speech > LIKELY_SILENT and is_doubtful) or (no_speech > SURELY_SILENT and count <= FILLER_TOKENS))


def _is_steady(levels: Array) -> bool:
    """Return whether a spectrogram (T, bands) lacks the changes of loudness that speech has."""
    cells = levels[: len(levels) // CELL_FRAMES * CELL_FRAMES, : levels.shape[1] // CELL_BANDS * CELL_BANDS]
    if len(cells) < MIN_CELLS * CELL_FRAMES:
        return bool(levels.max() < INAUDIBLE)
    means = cells.reshape(-1, CELL_FRAMES, cells.shape[1] // CELL_BANDS, CELL_BANDS).mean(axis=(1, 3))
    return bool((means - np.median(means, axis=0)).max() < STEADY_LEVEL)

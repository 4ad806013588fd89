"""Whisper's transcription of recordings of any length, by the rules of transformers' sequential `generate`.

Each window starts where the last complete segment of the previous one has ended. Windows without speech give no text.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np

from sparkdl._base.audio import Recording
from sparkdl._base.typing import Array
from sparkdl.nn.cached_decoding import Memory, iter_memories
from sparkdl.nn.layer import Params
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.search import Answer, Search, search_answers
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.softmax import softmax
from sparkdl.pretrained.spectrograms import TAIL, AudioProcessor, clip_levels

OPEN_RECORDINGS = 32  # which are transcribed together
INT8_PADDING_STRIDE = 4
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
        net: The model.
        p: Its nested parameters.
        search: The settings of the search in each window.
        prompt: The decoder's first tokens, ending with the no-timestamps token. If the start token takes the place of
            the language token, the language is detected.
        timestamps: Whether to predict timestamps even for recordings that fit into one window.
        latest_start: The highest index of a window's first timestamp, if there is a limit.
        seed: The seed of each window's sampling.
    """

    net: SpeechDecoder
    p: Params
    search: Search
    prompt: Sequence[int]
    timestamps: bool
    latest_start: int | None
    seed: int

    def transcribe(self, recordings: Iterable[AbstractContextManager[Recording]]) -> list[list[Segment]]:
        """Return the segments of each recording. A recording is open only while it is transcribed."""
        audio = AudioProcessor.for_layer(self.net)
        waiting = iter(recordings)
        transcripts, active = list[_Transcript](), list[_Transcript]()
        with ExitStack() as stack:
            while True:
                for opener in itertools.islice(waiting, OPEN_RECORDINGS - len(active)):
                    transcripts.append(_Transcript(list(self.prompt), self.timestamps))
                    transcripts[-1].windows = stack.enter_context(closing(transcripts[-1].iter_windows(audio, opener)))
                    active.append(transcripts[-1])
                if not active:
                    return [each.segments for each in transcripts]
                windows = [next(each.windows, None) for each in active]
                active = [each for each, window in zip(active, windows, strict=True) if window is not None]
                self._transcribe_windows(active, [window for window in windows if window is not None])

    def _transcribe_windows(self, transcripts: Sequence[_Transcript], windows: Sequence[Array]) -> None:
        sources = np.reshape(windows, (len(windows), self.net.spectrogram_size))
        for rows, memory in self._iter_memories(sources):
            logits = self.net.compute_first_logits(memory)
            no_speech = softmax(logits)[:, self.prompt[-1] - 1]
            prompts = np.array([transcripts[row].prompt for row in rows])
            if self.net.languages:
                is_unknown = prompts[:, 1] == self.net.start_token
                prompts[is_unknown, 1] = self.net.choose_languages(logits[is_unknown])
            is_timed = np.array([transcripts[row].is_timed for row in rows])
            for group in filter(len, (np.flatnonzero(is_timed), np.flatnonzero(~is_timed))):
                answers = self._search(memory.select(group), prompts[group], is_timed[group[0]])
                for i, answer in zip(group, answers, strict=True):
                    if not _is_invented(answer, no_speech[i]):
                        transcripts[rows[i]].add_answer(prompts[i].tolist(), answer.tokens, min(self.search.stops))

    def _iter_memories(self, sources: Array) -> Iterator[tuple[Array, Memory]]:
        """Run the encoder on `sources`, and yield the row indices and the `Memory` of each batch.

        With int8 weights, most padding is skipped. That changes the outputs less than the quantization does.
        """
        net = self.net
        if isinstance(self.p["block_0"]["qkv"]["W"], Int8Matrix):
            net = replace(net, encoder=replace(net.encoder, padding_stride=INT8_PADDING_STRIDE))
        for rows, memory in iter_memories(net, self.p, sources, self.search.num_beams):
            weights = np.concatenate([net.encoder.weigh_tokens(n, net.encoder.positions) for n in memory.counts])
            yield rows, replace(memory, bias=np.log(weights, dtype=memory.bias.dtype))

    def _search(self, memory: Memory, prompts: Array, is_timed: bool) -> list[Answer]:
        rngs = [np.random.default_rng(self.seed) for _ in prompts]
        search = replace(self.search, scores=True)
        if is_timed:
            return search_answers(memory, prompts[:, :-1], search, self._order_timestamps, rngs)
        return search_answers(memory, prompts, search, None, rngs)

    def _order_timestamps(self, scores: Array, tokens: Array, rows: Array) -> None:
        """Set `scores` to -inf, in place, for tokens that would break the pattern <start> text <end> or time order."""
        zero = self.prompt[-1] + 1  # the first timestamp
        scores[:, zero - 1] = -np.inf
        for own, written in zip(scores, tokens[:, len(self.prompt) - 1 :], strict=True):
            is_time = written >= zero
            has_ended = len(written) > 1 and is_time[-1] and not is_time[-2]
            if not len(written):
                own[:zero] = own[zero + 1 + (len(own) if self.latest_start is None else self.latest_start) :] = -np.inf
            elif has_ended:
                own[: min(self.search.stops)] = own[zero : written[-1]] = -np.inf
            else:
                own[zero : None if is_time[-1] else written.max() + 1] = -np.inf
            if np.logaddexp.reduce(own[zero:]) > own[:zero].max():
                own[:zero] = -np.inf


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
            for block in audio.iter_levels(recording):
                total += len(block)
                peak = max(peak, block.max())
            is_long = total > audio.frames
            self.is_timed |= is_long
            blocks = audio.iter_levels(recording)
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

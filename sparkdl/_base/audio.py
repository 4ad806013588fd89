"""The audio decoder, which reads a recording of any length in blocks."""

from __future__ import annotations

import io
import itertools
import math
import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import suppress
from operator import itemgetter
from typing import Any, BinaryIO, cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError, require_package

# The content of a file, an open file, or the struct {array, sampling_rate} of Hugging Face datasets.
type Recording = bytes | BinaryIO | Mapping[str, Any]

AUDIO_NAME = re.compile(r"(?is).*\.(wav|mp3|flac|og[ga]|opus|aiff?|au|caf|w64)")
# The first bytes of WAV, FLAC, Ogg, MP3, AIFF, AU, CAF, Wave64 and NIST SPHERE files.
AUDIO_SIGNATURE = re.compile(
    rb"(?s)(RIF[FX]|RF64).{4}WAVE|fLaC|OggS|ID3[\2-\4]|\xff[\xe2\xe3\xf2-\xf5\xfa-\xfd]|FORM.{4}AIF|\.snd|caff\0|riff\."
    rb"|NIST_1A"
)
FORMATS = "WAV, FLAC, MP3 or Ogg"
BLOCK_FRAMES = 1 << 16
MIN_RATE = 1000  # in Hz
CANCELED = 0.1  # of a channel's amplitude, below which the average has lost the sound
# libsndfile reads what is left of a truncated WAV or Ogg file, and only logs that.
MISSING_DATA = re.compile(r"(?:data|SSND) : (\d+) \(should be (\d+)\)")
CUT_PAGE = "lacks an end-of-stream bit.\nOgg: Junk after the last page"
UNKNOWN_SIZE = 0x7FFF0000  # from which a declared size is the placeholder of a program that wrote to a pipe
MP3_LENGTH_HEADER = re.compile(rb"\0{8}(Xing|Info)\0{3}")  # without which libsndfile only estimates the length
HEADER_BYTES = 4096
MP3_TRAILER = re.compile(rb"(?s)(APETAGEX.*?APETAGEX.{24})?(TAG.{125})?")  # the APE and ID3v1 tags
ID3_END = re.compile(rb"(?s)(3DI.{7})?\0*")  # the footer and the padding of an ID3v2 tag
# The start of a WAV, Ogg, FLAC or MP3 file that is joined to another. It is too long to match by chance. After "riff",
# a FLAC file quotes the header of its source.
FILE_START = re.compile(
    rb"(?s)R(IFF|F64)(?<!riff....).{4}WAVE|OggS\0\x02|fLaC[\0\x80]\0\0\x22|\xff[\xe2-\xfb].{2,4}\0{9,32}(Xing|Info)"
)
TAG_OR_FILE_START = re.compile(FILE_START.pattern + rb"|ID3[\2-\4]\0.[\0-\x7f]{4}")
SEARCH_BYTES = 1 << 16  # also more than the FLAC decoder reads ahead
OGG_FIRST_PAGE, OGG_LAST_PAGE = 2, 4  # flags
OGG_HEADER_BYTES = 27  # the last of which counts the page's segments, whose sizes follow
FULL_SCALES = (2**15, 2**23, 2**31)  # of integer samples
MAX_FLOAT_PEAK = 16  # above which floats are integer samples that were cast


def iter_samples(recording: Recording, rate: int) -> Iterator[Array]:
    """Yield a recording as blocks of float32 samples at `rate` Hz. Its channels are averaged.

    Raises:
        ValueError: If the data is not a recording, or is damaged.
        MissingDependencyError: If the `audio` extra is not installed.
    """
    soundfile, soxr = _import_libraries()
    try:
        for own_rate, blocks in itertools.groupby(_iter_blocks(recording), itemgetter(0)):
            if not own_rate >= MIN_RATE:
                raise InvalidValueError(f"its sampling rate must be at least {MIN_RATE} Hz; got {own_rate}")
            resampler = soxr.ResampleStream(own_rate, rate, 1)
            for _, block in blocks:
                if not np.isfinite(block).all():
                    raise InvalidValueError("its samples must be finite; got NaN or an infinity")
                yield block if own_rate == rate else resampler.resample_chunk(block)
            yield resampler.resample_chunk(np.empty(0, np.float32), last=True)
    except soundfile.LibsndfileError as e:
        raise InvalidValueError(f"the file is damaged, or is not {FORMATS} (libsndfile error {e.code})") from e


def measure_seconds(recording: Recording) -> float:
    """Return the duration that a recording's header gives, or 0 if it gives none or is damaged."""
    if isinstance(recording, Mapping):
        return len(read_array(recording)) / (recording["sampling_rate"] or math.inf)
    soundfile, _ = _import_libraries()
    with suppress(soundfile.LibsndfileError), soundfile.SoundFile(_rewind(recording)) as sound:
        return float(sound.frames < UNKNOWN_SIZE and sound.frames / sound.samplerate)
    return 0.0


def read_array(recording: Mapping[str, Any]) -> Array:
    """Convert a struct's floats or integers, with the channels on either axis, to float32 (T, channels) in [-1, 1]."""
    samples = np.asarray(recording["array"])
    samples = np.stack(list(samples)) if samples.dtype == object and len(samples) else samples
    frames = np.atleast_2d(samples).astype(np.float32)
    frames = frames.T if samples.ndim == 1 or len(frames) < frames.shape[1] else frames
    if samples.dtype in (np.int8, np.uint8):
        return frames / 128 - (samples.dtype == np.uint8)
    peak = np.abs(frames).max(initial=0)
    is_scaled = samples.dtype.kind == "f" and not peak > MAX_FLOAT_PEAK
    return frames if is_scaled else frames / next((scale for scale in FULL_SCALES if peak <= scale), peak)


def _import_libraries() -> tuple[Any, Any]:
    with require_package("soundfile", "Decoding audio"):
        import soundfile
    with require_package("soxr", "Resampling audio"):
        import soxr
    return soundfile, soxr


def _rewind(recording: bytes | BinaryIO) -> BinaryIO:
    file = io.BytesIO(recording) if isinstance(recording, bytes) else recording
    file.seek(0)
    return file


def _iter_blocks(recording: Recording) -> Iterator[tuple[int, Array]]:
    """Yield (sampling rate, samples) for each block of a recording, with the channels mixed into one."""
    if isinstance(recording, Mapping):
        samples = read_array(recording)
        for first in range(0, len(samples), BLOCK_FRAMES):
            yield recording["sampling_rate"], _mix_channels(samples[first : first + BLOCK_FRAMES])
        return
    file = _rewind(recording)
    # libsndfile stops at the end of the first of several joined files.
    after_tags = _skip_tags(file, 0)  # libsndfile fails on large or padded ones
    start: int | None = after_tags if AUDIO_SIGNATURE.match(_peek(file, 0)) else 0
    while start is not None:
        end = _find_end(file, start)
        rest = yield from _iter_file_blocks(cast(BinaryIO, _FilePart(file, start, end)))
        start = _find_start(file, end) if rest is None else start + rest


class _FilePart(io.RawIOBase):
    """The bytes of an open file from `start` to `end`, as a file of their own."""

    def __init__(self, file: BinaryIO, start: int, end: int) -> None:
        self._file = file
        self._start = start
        self._end = end
        file.seek(start)

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origin = (self._start, self._file.tell(), self._end)[whence]
        return self._file.seek(max(self._start, origin + offset)) - self._start

    def readinto(self, buffer: Any) -> int:
        content = self._file.read(max(0, min(len(buffer), self._end - self._file.tell())))
        buffer[: len(content)] = content
        return len(content)


def _find_end(file: BinaryIO, start: int) -> int:
    """Return the end of the WAV file or Ogg stream at `start`. For another format, return the end of `file`."""
    size = file.seek(0, io.SEEK_END)
    position = file.seek(start)
    if (header := _peek(file, 0)).startswith((b"RIFF", b"RF64")):
        length = int.from_bytes(header[4:8] if header.startswith(b"RIFF") else header[20:28], "little")
        return _find_start(file, start + 8 + length) or size
    flags = OGG_FIRST_PAGE
    while len(header := file.read(OGG_HEADER_BYTES)) == OGG_HEADER_BYTES and header.startswith(b"OggS"):
        if header[5] & ~flags & OGG_FIRST_PAGE:  # consecutive first pages belong to simultaneous streams
            return position
        flags = header[5]
        position = file.seek(sum(file.read(header[-1])), io.SEEK_CUR)
    return min(position, size) if flags & OGG_LAST_PAGE else size


def _iter_file_blocks(file: BinaryIO) -> Generator[tuple[int, Array], None, int | None]:
    """Yield the blocks of a file. Return the offset of any sound beyond its declared or estimated length."""
    with _import_libraries()[0].SoundFile(file) as sound:
        has_length = sound.format != "MP3" or MP3_LENGTH_HEADER.search(_peek(file, -HEADER_BYTES))
        sound.seekable = lambda: False  # soundfile would seek after each block, which disturbs MP3 and FLAC decoders
        frames = 0
        while len(block := sound.read(min(BLOCK_FRAMES, sound.frames - frames), "float32", always_2d=True)):
            frames += len(block)
            yield sound.samplerate, _mix_channels(block)
        declared, actual = map(int, (MISSING_DATA.findall(sound.extra_info) or [(0, 0)])[0])
        is_short = actual + 1 < declared < UNKNOWN_SIZE or (has_length and frames < 0.99 * sound.frames < UNKNOWN_SIZE)
        if is_short or CUT_PAGE in sound.extra_info or (not frames and file.seek(0, io.SEEK_END) > HEADER_BYTES):
            raise InvalidValueError(f"the file is truncated after {frames / sound.samplerate:.1f} seconds")
        return _find_next_file(file, sound.format)


def _find_next_file(file: BinaryIO, file_format: str) -> int | None:
    """Return the offset of a file that follows the FLAC or MP3 file just decoded, or None."""
    if file_format == "FLAC":
        start = file.tell() - SEARCH_BYTES
        return _find_start(file, max(start, (_find_start(file, 0) or 0) + 1))
    if file_format != "MP3":
        return None
    file.seek(cast(re.Match[bytes], MP3_TRAILER.match(_peek(file, 0))).end(), io.SEEK_CUR)
    start = max(file.tell(), 1)
    if len(rest := _peek(file, 0)) == HEADER_BYTES and AUDIO_SIGNATURE.match(rest) and not rest.startswith(b"ID3"):
        return start
    while (found := _find_start(file, start, TAG_OR_FILE_START)) is not None:
        start = _skip_tags(file, found)
        if AUDIO_SIGNATURE.match(_peek(file, 0)) or start == found:
            return start
    return None


def _skip_tags(file: BinaryIO, start: int) -> int:
    """Move the file's position past any ID3v2 tags at `start`, and return it."""
    file.seek(start)
    while (rest := _peek(file, 0)).startswith(b"ID3"):  # its header of 10 bytes ends with the size, in 7-bit digits
        file.seek(10 + sum(digit << 7 * place for place, digit in enumerate(rest[9:5:-1])), io.SEEK_CUR)
        file.seek(cast(re.Match[bytes], ID3_END.match(_peek(file, 0))).end(), io.SEEK_CUR)
    return file.tell()


def _find_start(file: BinaryIO, start: int, pattern: re.Pattern[bytes] = FILE_START) -> int | None:
    """Return the offset of the first joined file at or after `start`, or None. It moves the file's position."""
    for offset in range(start, file.seek(0, io.SEEK_END), SEARCH_BYTES):
        file.seek(offset)
        if match := pattern.search(file.read(SEARCH_BYTES + HEADER_BYTES)):
            return offset + match.start()
    return None


def _mix_channels(block: Array) -> Array:
    """Return the average (T,) of a block (T, channels), or its first channel if opposite polarities cancel out."""
    average = block.mean(axis=1)
    return np.asarray(block[:, 0].copy() if abs(average).max() < CANCELED * abs(block[:, 0]).max() else average)


def _peek(file: BinaryIO, offset: int) -> bytes:
    """Return `HEADER_BYTES` bytes at an offset from the file's position, which stays."""
    position = file.tell()
    file.seek(max(0, position + offset))
    content = file.read(HEADER_BYTES)
    file.seek(position)
    return content

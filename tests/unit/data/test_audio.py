"""Decoding of audio files, and their spectrograms."""

import tracemalloc

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl._base.audio import AUDIO_SIGNATURE, iter_samples
from sparkdl.columns.kinds.audio import measure_recordings, open_recording
from sparkdl.guesses.files import find_file_content
from sparkdl.pretrained.spectrograms import AudioProcessor
from tests.support.speech import RATE, encode, make_sound

FORMATS = ("WAV", "FLAC", "MP3", "OGG")
NOISE = np.random.default_rng(0).uniform(-0.5, 0.5, 6 * RATE)


def decode(recording):
    return np.concatenate(list(iter_samples(recording, RATE)))


@pytest.mark.parametrize("file_format", FORMATS)
@pytest.mark.parametrize("rate", [8000, 44_100])
def test_channels_are_averaged_and_resampled(file_format, rate):
    tone = make_sound(2, pitch=440, rate=rate)
    file = encode(np.column_stack([1.5 * tone, 0.5 * tone]), file_format, rate)
    assert AUDIO_SIGNATURE.match(file)
    np.testing.assert_allclose(decode(file), make_sound(2, pitch=440), atol=0.03)


def test_channels_of_opposite_polarity_do_not_cancel_out():
    tone = make_sound(1)
    np.testing.assert_array_equal(decode(encode(np.column_stack([tone, -0.99 * tone]))), tone)


@pytest.mark.parametrize(
    ("name", "content"), [("{}.au", "image paths"), ("shop{}.com.au", None), ("{}.m4a", "file names")]
)
def test_only_files_that_can_be_decoded_are_guessed_to_be_recordings(tmp_path, name, content):
    for file in ("0.au", "1.au", "0.m4a", "1.m4a"):
        (tmp_path / file).touch()
    table = tmp_path / "rows.csv"
    table.touch()
    assert find_file_content("source", pa.array(map(name.format, range(2))), str(table)) == content


def test_a_table_of_extracted_features_ignores_the_recordings_beside_it(tmp_path):
    rows = pd.DataFrame({"id": range(60), "tempo": NOISE[:60], "y": ["pop", "jazz"] * 30})
    rows.to_csv(tmp_path / "rows.csv", index=False)
    for i in rows["id"]:
        (tmp_path / f"{i}.wav").touch()
    assert sparkdl.fit(tmp_path / "rows.csv", label="y", epochs=1, workers=1).data.spec.features == ("tempo",)


def test_a_struct_of_samples_equals_its_file():
    samples = make_sound(3, rate=22_050)
    np.testing.assert_allclose(
        decode({"array": samples, "sampling_rate": 22_050}), decode(encode(samples, rate=22_050))
    )


@pytest.mark.parametrize("file_format", FORMATS)
def test_a_truncated_file_is_refused(file_format):
    file = encode(NOISE, file_format)
    with pytest.raises(ValueError, match=r"truncated|damaged"):
        decode(file[: len(file) // 2])


@pytest.mark.parametrize(
    ("recording", "message"),
    [
        (b"", "damaged"),
        (b"<html>Not found</html>", "damaged"),
        (encode(np.array([0, np.nan])), "finite"),
        ({"array": [0.0], "sampling_rate": 16}, "sampling rate"),
    ],
    ids=["empty", "text", "nan", "rate"],
)
def test_other_content_is_refused(recording, message):
    with pytest.raises(ValueError, match=message):
        decode(recording)


def test_files_with_a_wrong_or_no_length_are_read_to_their_end():
    wav = encode(NOISE, subtype="PCM_16")
    assert len(decode(wav[:4] + b"\xff" * 4 + wav[8:40] + b"\xff" * 4 + wav[44:])) == len(NOISE)  # written to a pipe
    mp3 = encode(NOISE, "MP3")
    assert len(decode(mp3 + mp3)) == 2 * len(NOISE)
    # The first frame, which is loud, suggests a high bit rate.
    fading = encode(np.r_[NOISE, make_sound(20, pitch=300)], "MP3")
    assert len(decode(fading[fading.index(b"\xff\xf3", 100) :])) > 25 * RATE


def test_durations_come_from_the_headers(tmp_path):
    (tmp_path / "a.flac").write_bytes(encode(NOISE, "FLAC", 8000))
    values = [{"bytes": encode(NOISE), "path": None}, {"bytes": None, "path": str(tmp_path / "a.flac")}, None]
    values += [{"bytes": b"damaged", "path": None}, {"bytes": None, "path": str(tmp_path / "absent.wav")}]
    assert measure_recordings(pa.array(values)).tolist() == [6, 12, 0, 0, 0]


def test_memory_does_not_grow_with_the_length(tmp_path):
    peaks = []
    for repeats in (5, 40):
        (tmp_path / "a.wav").write_bytes(encode(np.tile(NOISE, repeats), subtype="PCM_16"))
        tracemalloc.start()
        with open_recording(str(tmp_path / "a.wav")) as recording:
            frames = sum(map(len, AudioProcessor(80, 1000).iter_windows(recording)))
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert frames == 600 * repeats
    assert peaks[1] < 1.2 * peaks[0]


@pytest.mark.parametrize(
    "write",
    [
        lambda x: (x * 2**15).astype(np.int16),
        lambda x: (x * 2**31).astype(np.int32),
        lambda x: (x * 2**7).astype(np.int8),
        lambda x: (x * 2**7 + 128).astype(np.uint8),
        lambda x: (x * 2**15).round(),
        lambda x: pa.array([1.5 * x, 0.5 * x]),
        lambda x: pa.array(np.column_stack([1.5 * x, 0.5 * x]).tolist()),
    ],
)
def test_a_struct_may_hold_integers_or_channels(write):
    np.testing.assert_allclose(decode({"array": write(NOISE), "sampling_rate": RATE}), NOISE, atol=0.01)


TAGS = {
    "none": b"",
    "ID3v1": b"TAG" + bytes(125),
    "ID3v2": b"ID3\4\0\0\0\0\x40\0" + bytes(8192),
    "two ID3v2": 2 * (b"ID3\4\0\0\0\0\0\x20" + bytes(32)),
    "lyrics": b"LYRICSBEGIN" + b"la " * 50 + b"000161LYRICS200TAG" + bytes(125),
    "cover": b"APETAGEX" + np.random.default_rng(0).bytes(100_000) + b"APETAGEX" + bytes(24),
}


@pytest.mark.parametrize("tag", TAGS)
@pytest.mark.parametrize("file_format", [*FORMATS, "RF64"])
def test_joined_files_are_read_to_their_end(file_format, tag):
    parts = [encode(NOISE[: int(seconds * RATE)], file_format) for seconds in (0.1, 6, 0.1, 4)]
    joined = b"".join(part + TAGS[tag] for part in parts)
    np.testing.assert_allclose(decode(joined), np.concatenate([*map(decode, parts)]), atol=1e-6)


@pytest.mark.parametrize("first", FORMATS)
@pytest.mark.parametrize("second", FORMATS)
def test_joined_files_may_differ_in_format(first, second):
    parts = [encode(NOISE[:RATE], first), encode(NOISE[RATE : 3 * RATE], second)]
    np.testing.assert_allclose(decode(b"".join(parts)), np.concatenate([*map(decode, parts)]), atol=1e-6)


@pytest.mark.parametrize("end", [b"", bytes(50), b"3DI\4\0\x10\0\0\x40\0"], ids=["plain", "padding", "footer"])
def test_mp3_frames_without_a_length_header_may_follow_a_tag(end):
    first = encode(NOISE[:RATE], "MP3")
    frames = encode(NOISE[: RATE // 4], "MP3").replace(b"Xing", bytes(4))
    assert len(decode(first + TAGS["ID3v2"] + end + frames)) == RATE + len(decode(frames))


@pytest.mark.parametrize("trailer", TAGS)
def test_mp3_frames_without_a_length_header_may_follow_any_trailer(trailer):
    first = encode(NOISE[:RATE], "MP3") + TAGS[trailer] + TAGS["ID3v1"]
    frames = encode(NOISE[: RATE // 4], "MP3").replace(b"Xing", bytes(4))
    assert len(decode(first + TAGS["ID3v2"] + frames)) == RATE + len(decode(frames))


@pytest.mark.parametrize("rest", [bytes(50), b"ID3\3\0\0\0\4\0\0" + bytes(65536)], ids=["padding", "large tag"])
@pytest.mark.parametrize("file_format", ["MP3", "FLAC"])
def test_a_file_may_start_with_padded_or_several_tags(file_format, rest):
    plain = encode(NOISE[:RATE], file_format)
    np.testing.assert_allclose(decode(TAGS["ID3v2"] + rest + plain), decode(plain), atol=1e-6)


@pytest.mark.parametrize("file_format", ["MP3", "FLAC"])
def test_joined_files_may_each_start_with_a_tag(file_format):
    part = b"ID3\3\0\0\0\0\0\x20" + bytes(32) + encode(NOISE[:RATE], file_format)
    np.testing.assert_allclose(decode(2 * part), np.tile(decode(part), 2), atol=1e-6)
    assert len(decode(part)) == RATE


def test_a_url_may_be_literal_or_percent_encoded(tmp_path):
    (path := tmp_path / "call #1 50%25 é.wav").write_bytes(encode(NOISE))
    assert measure_recordings(pa.array([f"file:{path}", path.as_uri()])).tolist() == [6, 6]

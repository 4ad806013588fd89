"""Transcripts and classes of recordings. test_whisper_contract.py compares the model with transformers."""

import base64
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import pretrained
from sparkdl.api.inference.scoring import Scorer
from sparkdl.apps.text.networks import find_decoder
from sparkdl.cli.commands import predict, train
from sparkdl.data import Audio, Speech
from sparkdl.errors import ConfigError, DataError, SparkdlError
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.nn.search import Answer
from sparkdl.pretrained.spectrograms import AudioProcessor
from sparkdl.pretrained.transcription import _is_invented
from sparkdl.tasks.lifecycle import Network
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.speech import RATE, WHISPER, encode, make_sound

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

SOUNDS = [make_sound(seconds, seed) for seed, seconds in enumerate([0.8, 1.5, 4.5])]
FILES = list(map(encode, SOUNDS))
PITCHES = {"low": 300, "high": 3000}
QUIET = {"workers": 1, "callbacks": [sparkdl.Progress(quiet=True)], "training": {"dashboard": False}}


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(WHISPER)


@pytest.fixture(scope="module")
def texts(model):
    texts = model.predict_labels(FILES).tolist()
    assert len(set(texts) - {""}) == len(FILES)
    return texts


def write_files(folder, files):
    folder.mkdir(parents=True, exist_ok=True)
    paths = [folder / f"{i}.wav" for i in range(len(files))]
    for path, file in zip(paths, files, strict=True):
        path.write_bytes(file)
    return list(map(str, paths))


def write_classes(folder):
    """Write a folder per pitch, and return its paths and labels."""
    tones = {name: [encode(make_sound(0.3 + 0.1 * i, pitch=hz + i)) for i in range(8)] for name, hz in PITCHES.items()}
    rows = [(path, name) for name, files in tones.items() for path in write_files(folder / name, files)]
    return pd.DataFrame(rows, columns=["audio", "label"])


def test_all_forms_give_the_same_transcripts(model, texts, tmp_path):
    paths = write_files(tmp_path, FILES)
    forms = [paths, [{"bytes": file, "path": "x.wav"} for file in FILES], [{"bytes": None, "path": p} for p in paths]]
    forms.append([{"array": sound, "sampling_rate": RATE, "path": None} for sound in SOUNDS])
    for values in forms:
        rows = pa.table({"id": range(4), "clip": [*values, None]})
        assert model.predict_labels(rows).tolist() == [*texts, None]
    assert model.predict_labels(str(tmp_path)).tolist() == texts
    assert model.predict(paths[1]).tolist() == model.predict(FILES[1]).tolist() == texts[1:2]
    objects = list(map(Path, paths))
    assert model.predict(objects).tolist() == model.predict(pd.DataFrame({"audio": objects})).tolist() == texts


def test_a_damaged_file_is_an_invalid_row(model, texts, tmp_path):
    (tmp_path / "notes.wav").write_text("a secret")
    damaged = write_files(tmp_path, [FILES[2][:-9000]])
    for value, message in ((*damaged, "truncated"), (tmp_path / "notes.wav", "not an audio"), ("no.wav", "no such")):
        with pytest.raises(DataError, match=message):
            model.predict_labels(pd.DataFrame({"audio": [str(value)]}))
    rows = pd.DataFrame({"audio": [b"RIFF", FILES[0], b""]})
    assert model.with_invalid_rows_allowed().predict_labels(rows).tolist() == [None, texts[0], None]


def test_silence_gives_no_text(model):
    hiss = np.random.default_rng(0).normal(0, 0.1, 5 * RATE)
    hum = np.sin(np.arange(RATE) * 2 * np.pi * 50 / RATE) / 3 + hiss[:RATE] / 100
    steady = [np.zeros(0), np.zeros(10), np.zeros(RATE), hiss, hiss / 1000, hum]
    assert model.predict_labels(list(map(encode, steady))).tolist() == [""] * len(steady)
    assert model.predict_labels([encode(make_sound(0.2))])[0]  # too short to be judged by its changes
    paused = encode(np.r_[np.zeros(4 * RATE), SOUNDS[1] / 1000, np.zeros(6 * RATE)])
    (segments,) = model.with_generation(return_timestamps=True).predict_labels([paused])
    assert segments
    assert all(4 <= each["start"] <= each["end"] <= 8 for each in segments)


@pytest.mark.parametrize(
    ("tokens", "log_prob", "no_speech", "is_invented"),
    [
        (range(20), -30, 0.8, True),
        ([1, 2] * 10, -1, 0.8, True),
        (range(3), -1, 0.9, True),
        (range(20), -5, 0.9, False),
        (range(3), -1, 0.8, False),
        ([1, 2] * 10, -30, 0.5, False),
    ],
)
def test_text_is_dropped_only_if_it_is_doubtful_and_nobody_speaks(tokens, log_prob, no_speech, is_invented):
    assert _is_invented(Answer(list(tokens), log_prob), no_speech) == is_invented


def test_the_options_are_stored_and_checked(model, texts, tmp_path):
    timed = model.with_generation(language="French", return_timestamps=True)
    timed.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    assert loaded.data.spec.columns["audio"].language == "French"
    named = MlflowModel(loaded).predict(pd.DataFrame({"audio": FILES}), {"named": True})
    assert named["prediction"].tolist() == timed.predict(FILES).tolist() != texts
    assert list(map(list, named["spans"])) == timed.predict_labels(FILES).tolist()
    with pytest.raises(ConfigError, match="de, en, fr; got 'klingon'"):
        model.with_generation(language="Klingon")
    with pytest.raises(ConfigError, match="language needs a model that transcribes"):
        sparkdl.from_pretrained(WHISPER.parent / "llama").with_generation(language="en")


def test_requests_open_no_path(model, texts, tmp_path):
    from sparkdl.serve.follower import ModelFollower
    from sparkdl.serve.protocol import Query

    (path,) = write_files(tmp_path, FILES[:1])
    served = ModelFollower(lambda: ("1", model)).current
    adapter = MlflowModel(model)
    row = {"audio": base64.b64encode(FILES[0]).decode()}
    assert list(served.predict(Query([row], {}))) == list(adapter.predict(pd.DataFrame([row]))) == texts[:1]
    for value in (path, {"path": path, "bytes": None}, {"path": path, "bytes": None, "array": [], "sampling_rate": 1}):
        with pytest.raises(DataError, match="opens no path"):
            served.predict(Query([{"audio": value}], {}))
        with pytest.raises(DataError, match="image_paths"):
            adapter.predict(pd.DataFrame({"audio": [value]}))


def test_skipped_padding_counts_with_its_weight(model):
    """Without position embeddings, the tokens of the padding are equal, so that skipping some changes nothing."""
    net, p = find_decoder(Network(model.model, model.params))
    p = {**p, "encoder": {**p["encoder"], "positions": 0 * p["encoder"]["positions"]}}
    audio = AudioProcessor.for_layer(net)
    sources = np.stack([audio.pad(next(audio.iter_windows(encode(make_sound(s))))).ravel() for s in (0.2, 0.4)])
    logits = []
    for stride, counts in ((1, [100, 100]), (4, [79, 88])):
        thinned = replace(net, encoder=replace(net.encoder, padding_stride=stride))
        ((_, memory),) = NumpyEngine(thinned, p).iter_memories(sources, 1)
        assert memory.counts.tolist() == counts
        logits.append(net.compute_first_logits(memory))
    np.testing.assert_allclose(*logits, atol=1e-4)


def test_a_job_of_few_long_recordings_continues(model, texts, tmp_path, monkeypatch):
    monkeypatch.setattr(predict, "is_spark_requested", lambda _: False)
    model.save(tmp_path / "model")
    silence = encode(np.zeros(400_000), "FLAC", 1000)  # 400 seconds
    write_files(tmp_path / "calls", FILES + [silence] * 9)
    monkeypatch.setattr("sparkdl.pretrained.spectrograms.iter_samples", iter_short_samples)
    monkeypatch.setattr("sparkdl.columns.kinds.speech.iter_samples", iter_short_samples)
    compute = Scorer._compute_outputs
    scored = []

    def fail_once(scorer, x, *more):
        scored.append(len(x))
        if len(scored) == 3:
            raise SparkdlError("the job is stopped")
        return compute(scorer, x, *more)

    monkeypatch.setattr(Scorer, "_compute_outputs", fail_once)
    arguments = predict.parse_args([str(tmp_path / name) for name in ("model", "calls", "out.csv")])
    with pytest.raises(SparkdlError, match="stopped"):
        predict.run(arguments)
    predict.run(arguments)
    assert sum(scored[:2] + scored[3:]) == 12
    assert set(pd.read_csv(tmp_path / "out.csv")["prediction"].dropna()) == set(texts)


def iter_short_samples(recording, rate):
    """Yield the first blocks, which spares the test the time of long recordings."""
    from sparkdl._base.audio import iter_samples

    return (block[: 5 * RATE] for block, _ in zip(iter_samples(recording, rate), range(3), strict=False))


def test_a_folder_of_sounds_trains_a_frozen_encoder(tmp_path, monkeypatch):
    monkeypatch.setattr("sparkdl.guesses.kinds.DEFAULT_AUDIO_ENCODER", str(WHISPER))
    rows = write_classes(tmp_path)
    model = sparkdl.fit(str(tmp_path), **QUIET)
    assert model.data.spec.columns == {"audio": Audio(str(WHISPER))}
    assert model.predict_labels(rows).tolist() == rows["label"].tolist()


def test_a_cluster_job_says_how_to_ship_the_default_encoder(tmp_path, monkeypatch, caplog, capsys):
    for module in ("guesses.kinds", "cli._image_columns"):
        monkeypatch.setattr(f"sparkdl.{module}.DEFAULT_AUDIO_ENCODER", str(WHISPER))
    monkeypatch.setattr("sparkdl.cli._image_columns.is_cluster_driver", lambda: True)
    write_classes(tmp_path / "sounds")
    flags = ["--data", tmp_path / "sounds", "--output", tmp_path / "out", "--set", "training.epochs=1"]
    train.run(train.parse_args(list(map(str, flags))))
    assert "column 'audio' is read as recordings" in capsys.readouterr().out
    assert f"--set data.columns.audio.encoder={WHISPER}" in caplog.text


def test_a_frozen_encoder_hears_the_whole_recording():
    encoder = pretrained.load(WHISPER)
    low, high = (make_sound(2, pitch=pitch) for pitch in PITCHES.values())
    both, *parts = encoder.encode(list(map(encode, [np.r_[low, high], low, high])))
    assert abs(both - np.mean(parts, axis=0)).max() < 0.05 * abs(parts[0] - parts[1]).max()
    np.testing.assert_allclose(encoder.encode(FILES)[0], encoder.encode(FILES[:1])[0], atol=1e-5)


def test_the_label_decides_between_classes_and_transcripts(tmp_path, caplog):
    rows = write_classes(tmp_path).assign(speaker=range(16))
    rows.assign(audio=[str(Path(path).relative_to(tmp_path)) for path in rows["audio"]]).to_csv(tmp_path / "rows.csv")
    classifier = sparkdl.fit(tmp_path / "rows.csv", str(WHISPER), label="label", epochs=2, **QUIET)
    assert classifier.predict_labels(rows).tolist() == rows["label"].tolist()
    classifier.predict(FILES)
    assert "truncated to 2 seconds" in caplog.text
    rows["label"] = [f"it is {i}" for i in range(16)]
    transcriber = sparkdl.fit(rows, str(WHISPER), label="label", epochs=1, **QUIET)
    assert type(transcriber.data.spec.columns["audio"]) is Speech
    transcriber.report(rows).save(tmp_path / "report.html")
    assert "Before" in (tmp_path / "report.html").read_text()
    with pytest.raises(DataError, match="over 2 seconds"):
        transcriber.evaluate(pd.DataFrame({"audio": FILES, "label": "a"}), 1)

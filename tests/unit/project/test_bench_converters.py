"""The conversions of `bench.data`, on small files in their sources' formats."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pandas as pd
import pytest

from bench.data.archives import read_members
from bench.data.converters import images, large, series, speech, tables
from bench.data.errors import PreparationError


def pack(folder, files, kind="zip"):
    for name, text in files.items():
        path = folder / "repository" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return folder / shutil.make_archive(str(folder / "archive"), kind, folder, "repository")


@pytest.mark.parametrize("kind", ["zip", "gztar"])
def test_members_are_sorted_and_bad_archives_are_named(tmp_path, kind):
    archive = pack(tmp_path, {"a/2.txt": "2", "a/1.txt": "1", "b/0.txt": "0"}, kind)
    assert [content for _, content in read_members(archive, "a/*.txt")] == [b"1", b"2"]
    with pytest.raises(PreparationError, match="jpg"):
        list(read_members(archive, "*.jpg"))
    archive.write_bytes(archive.read_bytes()[:100])
    with pytest.raises(PreparationError, match="intact"):
        list(read_members(archive, "a/*.txt"))


def test_cifar_keeps_its_files_and_its_split(tmp_path):
    files = {"train/cat/0.jpg": "a", "train/cat/1.jpg": "b", "train/dog/0.jpg": "c", "test/dog/0.jpg": "d"}
    archive = pack(tmp_path, files)
    expected = [[b"c", "dog", False], [b"d", "dog", True], [b"b", "cat", False], [b"a", "cat", False]]
    assert images.convert_cifar(archive).to_numpy().tolist() == expected
    subset = images.convert_cifar_subset("train", 1, archive)
    assert sorted(subset.to_numpy().tolist()) == [[b"a", 0, "cat"], [b"c", 1, "dog"]]


def test_flights_are_late_above_15_minutes(tmp_path):
    flights = pd.DataFrame({"date": 0, "delay": [15, 16, -3], "distance": 1, "origin": "A", "destination": "B"})
    flights.to_parquet(tmp_path / "flights.parquet")
    rows = large.convert_flights(tmp_path / "flights.parquet")
    assert "delay" not in rows
    assert rows.y.tolist() == [False, True, False]
    assert rows._test.tolist() == [False, False, True]


def test_soccer_is_split_by_match_and_sees_untagged_events(tmp_path):
    common = {"matchPeriod": "1H", "eventSec": 1.9, "teamId": 5, "positions": [{"x": 1, "y": 2}, {"x": 3, "y": 4}]}
    events = [
        common | {"subEventName": action, "playerId": player, "tags": [{"id": tag}]}
        for action, player, tag in [("Cross", 7, 1801), ("Foul", 8, 1702), ("Shot", 9, 1802)]
    ]
    files = {f"processed/files/{match}.json": json.dumps({"events": events}) for match in range(3)}
    rows = large.convert_soccer(pack(tmp_path, files))
    assert rows.iloc[1].tolist() == ["1H", 1, 5, 9, "Shot", 1, 2, "Foul", 8, True, False, False]
    assert rows.previous_player_id.tolist() == [0, 8] * 3
    assert rows._test.tolist() == [False] * 4 + [True] * 2


def test_equal_messages_are_on_one_side(tmp_path):
    pd.DataFrame({"type": "ham", "text": list("abcabc")}).to_csv(tmp_path / "sms.csv", index=False)
    assert tables.convert_sms(tmp_path / "sms.csv")._test.tolist() == [False, False, True] * 2


def test_the_last_event_of_each_user_is_the_test(tmp_path):
    (tmp_path / "events.txt").write_text("1 4 5 6\n2 6 4\n")
    rows = tables.convert_events(tmp_path / "events.txt")
    assert sorted(rows[rows._test].to_numpy().tolist()) == [["u1", "i6", 2, True], ["u2", "i4", 1, True]]


def test_m4_series_end_together_with_their_horizons(tmp_path):
    (tmp_path / "train.csv").write_text("V1,V2,V3\nH1,1,2\nH2,4,\n")
    (tmp_path / "test.csv").write_text("V1,V2\nH1,3\nH2,5\n")
    rows = series.convert_m4("h", tmp_path / "train.csv", tmp_path / "test.csv")
    assert rows.y.tolist() == [1, 2, 3, 4, 5]
    assert rows._test.tolist() == (rows.ds == rows.ds.max()).tolist() == [False, False, True, False, True]


def test_a_tone_is_loudest_in_its_band():
    tone = 1000 * np.sin(2 * np.pi * 1050 * np.arange(4000) / 8000)
    assert speech.compute_spectrogram(tone).argmax(axis=1).tolist() == [1050 // 125] * 32


def test_arrays_are_never_unpickled(tmp_path):
    np.savez(tmp_path / "objects.npz", X=np.array([[1]], object), y=[0])
    with pytest.raises(ValueError, match="allow_pickle"):
        tables.convert_anomalies(tmp_path / "objects.npz")

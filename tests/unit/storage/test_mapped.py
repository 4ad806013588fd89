"""Large arrays in files."""

from __future__ import annotations

import os
from typing import Any

import numpy as np
import pytest

from sparkdl.storage import mapped


@pytest.fixture(autouse=True)
def _all_are_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mapped, "LARGE", 1)
    monkeypatch.setattr(mapped, "available_memory", lambda: 8)
    monkeypatch.setattr(mapped, "PIECE", 3)


def in_a_file(array: np.ndarray[Any, Any]) -> bool:
    """Whether the memory belongs to a file."""
    address = array.__array_interface__["data"][0]
    with open("/proc/self/maps") as maps:
        for line in maps:
            start, stop = (int(part, 16) for part in line.split()[0].split("-"))
            if start <= address < stop:
                return "(deleted)" in line
    return False


def test_file_backed_copy_has_the_same_values() -> None:
    array = np.array([[0, 0, 0, 1.5], [np.nan, 0, -2, 0]], np.float32)
    result = mapped.spill_to_file_if_large(array)
    assert in_a_file(result)
    assert not in_a_file(array)
    np.testing.assert_array_equal(result, array)
    result += 1  # it can be written to
    assert result[0, 0] == 1


def test_full_disk_falls_back_to_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    result = mapped.spill_to_file_if_large(np.arange(10.0))
    assert not in_a_file(result)
    assert result.tolist() == list(range(10))


def test_small_arrays_stay_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mapped, "available_memory", lambda: 8 * 80)
    array = np.arange(10.0)
    assert mapped.spill_to_file_if_large(array) is array
    assert not in_a_file(mapped.allocate_spillable_zeros((10,), np.float64))
    assert in_a_file(mapped.allocate_spillable_zeros((11,), np.float64))


def test_backing_file_is_unlinked(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    result = mapped.allocate_spillable_zeros((5, 2), np.int64)
    assert in_a_file(result)
    assert not list(tmp_path.iterdir())
    assert not result.any()

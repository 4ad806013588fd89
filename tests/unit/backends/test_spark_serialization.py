"""Zero-copy serialization of broadcast values."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sparkdl.backends.spark.serialization import LEAD, from_bytes, from_file, hash_content, to_bytes


def value() -> dict[str, Any]:
    """Arrays large enough to lie outside, small ones, and a function that only cloudpickle can carry."""
    large = np.arange(20_000, dtype=np.float32)
    return {
        "w": large.reshape(100, 200),
        "odd": large[:1025].astype(np.float64),
        "small": np.ones(3),
        "f": lambda x: 2 * x,
    }


def test_processes_map_the_arrays_of_a_broadcast_file(tmp_path: Path) -> None:
    """The file as Spark writes it: pickled bytes."""
    path = tmp_path / "broadcast"
    path.write_bytes(pickle.dumps(to_bytes(value()), 5))
    loaded = from_file(str(path))
    np.testing.assert_array_equal(loaded["w"], value()["w"])
    np.testing.assert_array_equal(loaded["odd"], value()["odd"])
    assert loaded["f"](21) == 42
    mapped = {
        line.split(maxsplit=1)[0] for line in Path("/proc/self/maps").read_text().splitlines() if str(path) in line
    }
    ranges = [tuple(int(end, 16) for end in entry.split("-")) for entry in mapped]
    for name in ("w", "odd"):
        address = loaded[name].ctypes.data
        assert any(start <= address < stop for start, stop in ranges), f"{name} is a copy"
        assert address % 64 == 0
    loaded["w"][0, 0] = 7  # is this process's own
    assert from_file(str(path))["w"][0, 0] == 0


@pytest.mark.parametrize("lead", [0, LEAD, 3])
def test_arrays_are_aligned_and_writable_at_any_offset(lead: int) -> None:
    loaded = from_bytes(to_bytes(value(), lead))
    np.testing.assert_array_equal(loaded["w"], value()["w"])
    assert loaded["w"].flags.writeable
    assert loaded["w"].ctypes.data % 64 == 0


def test_the_same_content_has_the_same_digest() -> None:
    a = {"w": np.arange(5000.0), "name": "a"}
    assert hash_content(a) == hash_content({"w": np.arange(5000.0), "name": "a"})
    assert hash_content(a) != hash_content(a | {"name": "b"})
    changed = {**a, "w": a["w"].copy()}
    changed["w"][-1] += 1  # type: ignore[index]
    assert hash_content(a) != hash_content(changed)


def test_file_without_the_header_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(bytes(100))
    with pytest.raises(ValueError, match="not a sparkdl broadcast file"):
        from_file(str(tmp_path / "other"))

"""Passing large arrays to worker processes through temporary files."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest

from sparkdl.backends import ProcessBackend, processes


@pytest.mark.parametrize("least", [0, 1 << 30])
def test_shared_array_is_readable_and_its_file_is_removed(
    least: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processes, "IN_FILE_BYTES", least)
    monkeypatch.setattr(processes.tempfile, "tempdir", str(tmp_path))
    whole = np.arange(12.0).reshape(3, 4)
    with ProcessBackend(2).share(whole) as shared:
        assert shared.value is whole  # threads of this process see the array itself
        for _ in range(2):  # one for each process
            there = pickle.loads(pickle.dumps(shared))
            assert there.value.tolist() == there.read_once().tolist() == whole.tolist()
        assert shared.value.tolist() == whole.tolist()
        assert len(list(tmp_path.iterdir())) == (least == 0)
    assert not list(tmp_path.iterdir())

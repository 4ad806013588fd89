"""Shards are spread over an executor's local disks."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from sparkdl.data.spark._disks import claim_scratch_folder, list_scratch_folders
from sparkdl.doctor.host import _probe_scratch_folder


@pytest.fixture
def disks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    folders = [tmp_path / name for name in "abc"]
    monkeypatch.setenv("SPARK_LOCAL_DIRS", ",".join(map(str, folders)))
    return folders


@pytest.mark.parametrize("shards", [range(6), range(0, 18, 3), [5] * 6])
def test_concurrent_tasks_fill_the_disks_evenly(disks: list[Path], shards) -> None:
    with ThreadPoolExecutor(6) as pool:
        chosen = Counter(pool.map(partial(claim_scratch_folder, "fit"), shards))
    assert chosen == {str(disk / "fit"): 2 for disk in disks}


def test_executors_with_one_shard_each_choose_different_disks(disks: list[Path]) -> None:
    assert [Path(claim_scratch_folder(f"executor-{shard}", shard)).parent for shard in range(3)] == disks


def test_a_broken_disk_is_skipped_and_reported_by_the_doctor(disks: list[Path]) -> None:
    disks[0].mkdir()
    disks[1].touch()
    assert {Path(claim_scratch_folder("fit", shard)).parent for shard in range(4)} == {disks[0], disks[2]}
    with pytest.raises(NotADirectoryError):
        _probe_scratch_folder()


def test_a_yarn_container_uses_its_local_dirs_in_a_fixed_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SPARK_LOCAL_DIRS", raising=False)
    monkeypatch.setenv("LOCAL_DIRS", "/disk2,/disk1")
    monkeypatch.setenv("CONTAINER_ID", "container_1_0001_01_000001")
    assert list_scratch_folders("fit") == ["/disk1/fit", "/disk2/fit"]

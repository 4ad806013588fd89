"""Memory reuse between training steps."""

from __future__ import annotations

import multiprocessing
import platform
import resource
import threading
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

import numpy as np
import pytest

from sparkdl.ops.scratch import get_scratch_buffer
from sparkdl.train.step import allocator as memory


def faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def step() -> None:
    """Allocate and write 30 arrays of 3 MB."""
    held = [np.ones(3 << 17) for _ in range(30)]
    held.clear()


def faults_of_steps() -> list[int]:
    """Count the page faults of a step after `hold` and of a step after `release`."""
    found = []
    for change in (memory.retain_freed_memory, memory.release_freed_memory):
        change()
        if change is memory.retain_freed_memory:
            step()
        before = faults()
        step()
        found.append(faults() - before)
    return found


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another C library's allocator")
@pytest.mark.long
def test_hold_avoids_page_faults_until_release() -> None:
    """Runs in a subprocess, because earlier allocations may have left huge pages in this heap."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        held, released = pool.submit(faults_of_steps).result(60)
    assert held < 1000
    assert released > 10_000


def test_hold_does_nothing_without_glibc(monkeypatch: pytest.MonkeyPatch) -> None:
    other_libc = mock.Mock(spec=["mallopt", "malloc_trim"])  # musl has the names, but not glibc's parameters
    monkeypatch.setattr(memory.ctypes, "CDLL", lambda _: other_libc)
    monkeypatch.setattr(memory, "_load_glibc", memory._load_glibc.__wrapped__)
    memory.retain_freed_memory()
    memory.release_freed_memory()
    assert other_libc.mock_calls == []


def test_scratch_buffers_are_cached_per_name_and_thread() -> None:
    first = get_scratch_buffer("test", (3, 4), np.float32)
    assert (first.shape, first.dtype) == ((3, 4), np.float32)
    assert np.shares_memory(first, get_scratch_buffer("test", (5,), np.float64))
    assert not np.shares_memory(first, get_scratch_buffer("other", (3, 4), np.float32))
    assert get_scratch_buffer("test", (100,), np.float64).size == 100
    found = []
    thread = threading.Thread(target=lambda: found.append(get_scratch_buffer("test", (3, 4), np.float32)))
    thread.start()
    thread.join()
    assert not np.shares_memory(found[0], get_scratch_buffer("test", (3, 4), np.float32))

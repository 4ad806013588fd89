"""Interrupting a transport from another thread aborts the pending operations on every rank."""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from sparkdl.comm import CommError, Transport
from sparkdl.comm.transport.errors import PeerAborted
from sparkdl.comm.transport.wake_event import WakeEvent
from tests.support.ranks import KINDS, SOON_S, group


def receive(transport: Transport) -> None:
    """Wait for a message that is never sent. A timeout would raise a different error than the interrupt."""
    with pytest.raises(CommError, match="the backward pass failed") as caught:
        transport.recv(1 - transport.rank, 0, np.zeros(1 << 20, np.float32))
    assert caught.value.culprit == 0
    assert transport.rank == 0 or isinstance(caught.value, PeerAborted)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.quick_sample
def test_interrupt_aborts_pending_operations_on_all_ranks(kind: str) -> None:
    with group(kind, 2) as transports, ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(receive, transport) for transport in transports]
        time.sleep(0.2)
        interrupter = threading.Thread(target=transports[0].interrupt, args=("the backward pass failed",))
        interrupter.start()
        interrupter.join()
        for future in waiting:
            future.result(timeout=SOON_S)


@pytest.mark.parametrize("kind", KINDS)
def test_operations_fail_after_an_interrupt(kind: str) -> None:
    with group(kind, 2) as transports:
        transports[0].interrupt("the backward pass failed")
        with pytest.raises(CommError, match="the backward pass failed"):
            transports[0].isend(1, 0, np.zeros(1))


@pytest.mark.parametrize("kind", KINDS)
def test_interrupt_tolerates_a_concurrent_close(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The rank that waits may close the transport before the thread that interrupts it has set the last wake event."""
    with group(kind, 2) as transports:
        if kind == "inproc":
            pytest.skip("not applicable: threads need no wake event")
        heartbeat: Any = transports[0]._heartbeat  # type: ignore[attr-defined]
        fail = heartbeat._record_first_failure

        def slowly(*args: Any) -> None:
            fail(*args)
            transports[0].close()

        monkeypatch.setattr(heartbeat, "_record_first_failure", slowly)
        transports[0].interrupt("the backward pass failed")


def test_a_closed_wake_event_writes_nothing() -> None:
    """Its file descriptors may have been reused for another file."""
    event = WakeEvent()
    event.close()
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)
    try:
        event.set()
        with pytest.raises(BlockingIOError):
            os.read(read_end, 1)
    finally:
        os.close(read_end)
        os.close(write_end)

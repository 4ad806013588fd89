"""TCP framing when the socket transfers whole messages, a few bytes at a time, or nothing."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl.comm import CommError
from sparkdl.comm.transport import tcp
from sparkdl.comm.transport.channel import COMPLETED_SEND, Transfer, UnexpectedMessage
from sparkdl.comm.transport.frames import HEADER_BYTES, Header
from tests.support.ranks import group


class EchoStream:
    """A stream that reads back what was written to it, at most `limit` bytes per call."""

    def __init__(self, limit: int) -> None:
        self.limit, self.data, self.calls = limit, bytearray(), 0

    def limit_local_send_buffer(self, nbytes: int) -> None:
        pass

    def write(self, *views) -> int:
        self.calls += 1
        accepted = b"".join(views)[: self.limit]
        self.data += accepted
        return len(accepted)

    def read(self, *views) -> int:
        self.calls += 1
        total = 0
        for view in (memoryview(view).cast("B") for view in views):
            count = min(len(view), len(self.data), self.limit - total)
            view[:count] = self.data[:count]
            del self.data[:count]
            total += count
        return total


def complete_transfer(transfer: Transfer) -> None:
    while not transfer.done:
        assert transfer.poll_progress()


def test_small_message_takes_one_write_and_one_read():
    stream, sent, out = EchoStream(1 << 20), np.arange(1024.0), np.empty(1024)
    channel, header = tcp.TcpChannel([stream]), Header.from_array(0, 0, sent)
    assert channel.send(header, sent) is COMPLETED_SEND
    complete_transfer(channel.start_receive(header, out, None))
    assert stream.calls == 2
    np.testing.assert_array_equal(out, sent)


@pytest.mark.parametrize("limit", [1, 7, HEADER_BYTES, HEADER_BYTES + 3, 1000])
@pytest.mark.parametrize("op", [None, "sum"])
@pytest.mark.parametrize("streams", [1, 3])
def test_partial_reads_and_writes_resume_at_any_byte(limit, op, streams, monkeypatch):
    monkeypatch.setattr(tcp, "REDUCED_BYTES", 64)
    monkeypatch.setattr(tcp, "MIN_PART_BYTES", 64)
    channel = tcp.TcpChannel([EchoStream(limit) for _ in range(streams)])
    messages = [np.arange(count) / 7 for count in (50, 0, 1, 16, 23, 24)]
    for transfer in reversed([channel.send(Header.from_array(0, 0, sent), sent) for sent in messages]):
        complete_transfer(transfer)
    for sent in messages:
        out = np.ones_like(sent)
        complete_transfer(channel.start_receive(Header.from_array(0, 0, out), out, op))
        np.testing.assert_array_equal(out, sent + 1 if op else sent)


def test_send_does_not_overtake_queued_messages():
    stream, sent = EchoStream(0), np.arange(3.0)
    channel, headers = tcp.TcpChannel([stream]), [Header.from_array(i, 0, sent) for i in range(3)]
    assert not any(channel.send(header, sent).done for header in headers[:2])
    stream.limit = 1000
    complete_transfer(channel.send(headers[2], sent))
    assert stream.data == b"".join(header.pack() + sent.tobytes() for header in headers)


@pytest.mark.parametrize("limit", [1, HEADER_BYTES, 1000])
def test_mismatched_message_is_rejected_before_it_is_reduced(limit):
    channel, out = tcp.TcpChannel([EchoStream(limit)]), np.zeros(3)
    complete_transfer(channel.send(Header.from_array(0, 8, out), np.ones(3)))
    with pytest.raises(UnexpectedMessage, match="tag 8"):
        complete_transfer(channel.start_receive(Header.from_array(0, 7, out), out, "sum"))
    assert not out.any()


@pytest.mark.parametrize("kind", ["tcp", "tls"])
def test_unqueued_send_counts_its_bytes_and_fails_after_an_interrupt(kind):
    with group(kind, 2) as (sender, _):
        assert sender.isend(1, 4, np.zeros(3)) is COMPLETED_SEND
        sender.interrupt("cancelled")
        with pytest.raises(CommError, match=r"isend to rank 1 \(tag 4, float64 x 3\): cancelled"):
            sender.isend(1, 4, np.zeros(3))
        assert sender.sent_bytes == 24

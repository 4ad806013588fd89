"""Deadlines for clients that stall outside a request handler, for which uvicorn has none."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from uvicorn.protocols.http.h11_impl import H11Protocol as HttpProtocol
else:
    from uvicorn.protocols.http.auto import AutoHTTPProtocol as HttpProtocol


class DeadlineProtocol(HttpProtocol):
    """Drops a client that takes `timeout_s` to send its headers or a refused body, or to read any more of a reply.

    It overrides concrete methods, because uvicorn has no hooks for these events.
    """

    def __init__(self, *args: Any, timeout_s: float, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._timeout_s = timeout_s
        self._read_timer: asyncio.TimerHandle | None = None
        self._write_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        transport.set_write_buffer_limits(0)  # so that any unsent byte calls `pause_writing`
        self._watch_reading()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        self._watch_reading()

    def on_response_complete(self) -> None:
        has_unread_body = self.cycle.more_body
        super().on_response_complete()
        if has_unread_body or not self.cycle.response_complete:  # the latter is a pipelined request
            self._watch_reading()

    def pause_writing(self) -> None:
        super().pause_writing()
        self._watch_writing(None)

    def resume_writing(self) -> None:
        super().resume_writing()
        _cancel(self._write_timer)

    def connection_lost(self, exc: Exception | None) -> None:
        _cancel(self._read_timer)
        _cancel(self._write_timer)
        super().connection_lost(exc)

    def _watch_reading(self) -> None:
        """Run the timer while no handler runs. Further bytes do not restart it, so a trickle does not help."""
        if self.cycle is not None and not self.cycle.response_complete:
            _cancel(self._read_timer)
            self._read_timer = None
        elif self._read_timer is None:
            self._read_timer = self.loop.call_later(self._timeout_s, self.transport.close)

    def _watch_writing(self, unsent_before: int | None) -> None:
        unsent = self.transport.get_write_buffer_size()
        if unsent == unsent_before:
            self.transport.abort()  # `close` would wait until the client has read everything
        else:
            self._write_timer = self.loop.call_later(self._timeout_s, self._watch_writing, unsent)


def _cancel(timer: asyncio.TimerHandle | None) -> None:
    if timer is not None:
        timer.cancel()

"""A read-only, single-threaded HTTP server with a connection limit and timeouts."""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import threading
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 64  # beyond this the oldest is closed, so idle clients cannot block others
MAX_REQUEST = 16_384  # bytes
REQUEST_TIMEOUT_S = 10.0
RESPONSE_TIMEOUT_S = 60.0
CHUNK_BYTES = 1 << 16  # writing in chunks avoids buffering the whole response for each client
HEAD = (
    "HTTP/1.1 {status}\r\nContent-Type: {kind}; charset=utf-8\r\nContent-Length: {length}\r\nConnection: close\r\n"
    "Cache-Control: no-store\r\nReferrer-Policy: no-referrer\r\nX-Content-Type-Options: nosniff\r\n\r\n"
)


class ResponseBody(NamedTuple):
    """An HTTP response body and its media type (`kind`)."""

    kind: str
    body: bytes


Find = Callable[[str, dict[str, str]], ResponseBody | None]  # (path, query) -> content, or None for 404


class DashboardHttpServer:
    """The dashboard's HTTP server, which answers GET requests on a daemon thread.

    The callback `find(path, query)` supplies the body of each response.

    Every request must carry `token` in its query, because all accounts on a host can reach its loopback ports.

    Raises:
        OSError: If the address cannot be bound.
    """

    def __init__(self, host: str, port: int, find: Find) -> None:
        self.host = host
        self.token = secrets.token_urlsafe(16)
        self._find = find
        self._open: dict[asyncio.Task[None], None] = {}  # the oldest one first
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.create_server((host, port), family=family, backlog=MAX_CONNECTIONS)
        self.port: int = self._socket.getsockname()[1]
        threading.Thread(target=self._run_event_loop, name="sparkdl-dashboard", daemon=True).start()

    @property
    def url(self) -> str:
        """The URL to open in a browser, including the token."""
        name = socket.gethostname() if self.host in ("", "0.0.0.0", "::") else _bracket_ipv6_host(self.host)
        return f"http://{name}:{self.port}/?token={self.token}"

    @property
    def num_open_connections(self) -> int:
        """The number of open connections."""
        return len(self._open)

    def _run_event_loop(self) -> None:
        try:
            asyncio.run(self._serve())
        except Exception as e:
            log.info("the dashboard server stopped: %s", e)

    async def _serve(self) -> None:
        server = await asyncio.start_server(self._handle_connection, sock=self._socket, limit=MAX_REQUEST)
        await server.serve_forever()

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._open) >= MAX_CONNECTIONS:
            oldest = next(iter(self._open))
            del self._open[oldest]
            oldest.cancel()
        self._open[task] = None
        try:
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), REQUEST_TIMEOUT_S)
            status, content = self._build_response(request.decode("latin-1"))
            await asyncio.wait_for(_send_response(writer, status, content), RESPONSE_TIMEOUT_S)
        except (OSError, EOFError, ValueError, asyncio.LimitOverrunError, asyncio.CancelledError, asyncio.TimeoutError):
            pass  # the client disconnected, timed out or did not send HTTP
        finally:
            self._open.pop(task, None)
            writer.transport.abort()  # discard unsent data

    def _build_response(self, request: str) -> tuple[str, ResponseBody]:
        line = request.partition("\r\n")[0]
        method, target, *_ = [*line.split(" "), "", ""]
        if method != "GET":
            return "405 Method Not Allowed", _build_text_response("Only GET requests are supported.")
        parsed = urlsplit(target)
        query = {name: values[0] for name, values in parse_qs(parsed.query).items()}
        if not secrets.compare_digest(query.get("token", "").encode(), self.token.encode()):
            refusal = _build_text_response("Missing or invalid token. Use the full URL that the job printed.")
            return "403 Forbidden", refusal
        try:
            answer = self._find(parsed.path, query)
        except Exception as e:  # keep serving other requests
            log.info("could not render %s: %s", parsed.path, e)
            return "500 Internal Server Error", _build_text_response("The page could not be rendered.")
        return ("404 Not Found", _build_text_response("Not found.")) if answer is None else ("200 OK", answer)


async def _send_response(writer: asyncio.StreamWriter, status: str, content: ResponseBody) -> None:
    writer.write(HEAD.format(status=status, kind=content.kind, length=len(content.body)).encode())
    for start in range(0, len(content.body), CHUNK_BYTES):
        writer.write(content.body[start : start + CHUNK_BYTES])
        await writer.drain()
    writer.close()
    await writer.wait_closed()


def _bracket_ipv6_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _build_text_response(message: str) -> ResponseBody:
    return ResponseBody("text/plain", f"{message}\n".encode())

"""A read-only HTTP server with a connection limit and timeouts."""

from __future__ import annotations

import logging
import secrets
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit

log = logging.getLogger(__name__)

MAX_CONNECTIONS = 64  # beyond this the oldest is closed, so idle clients cannot block others
TIMEOUT_S = 60.0  # for reading a request, and for writing a response
HEADERS = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff"}


class ResponseBody(NamedTuple):
    """An HTTP response body and its media type (`kind`)."""

    kind: str
    body: bytes


Find = Callable[[str, dict[str, str]], ResponseBody | None]  # (path, query) -> content, or None for 404


class DashboardHttpServer(ThreadingTCPServer):
    """The dashboard's HTTP server, which answers GET requests on daemon threads.

    The callback `find(path, query)` supplies the body of each response.

    Every request must carry `token` in its query, because all accounts on a host can reach its loopback ports.

    Raises:
        OSError: If the address cannot be bound.
    """

    allow_reuse_address = daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, host: str, port: int, find: Find) -> None:
        self.host = host
        self.token = secrets.token_urlsafe(16)
        self.find = find
        self.finding = threading.Lock()  # pages are rendered one at a time
        self._open: list[socket.socket] = []  # the oldest one first
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), _RequestHandler)
        self.port: int = self.server_address[1]
        threading.Thread(target=self.serve_forever, name="sparkdl-dashboard", daemon=True).start()

    @property
    def url(self) -> str:
        """The URL to open in a browser, including the token."""
        name = f"[{self.host}]" if ":" in self.host else self.host
        name = socket.gethostname() if self.host in ("", "0.0.0.0", "::") else name
        return f"http://{name}:{self.port}/?token={self.token}"

    def verify_request(self, request: Any, client_address: Any) -> bool:
        self._open = [*(each for each in self._open if each.fileno() >= 0), request]
        if len(self._open) > MAX_CONNECTIONS:
            with suppress(OSError):
                self._open.pop(0).shutdown(socket.SHUT_RDWR)
        return True

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a client that has disconnected or has not sent HTTP."""


class _RequestHandler(BaseHTTPRequestHandler):
    server: DashboardHttpServer
    timeout = TIMEOUT_S

    def do_GET(self) -> None:
        parsed = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(parsed.query).items()}
        if not secrets.compare_digest(query.get("token", "").encode(), self.server.token.encode()):
            return self.send_error(403, explain="Missing or invalid token. Use the full URL that the job printed")
        try:
            with self.server.finding:
                answer = self.server.find(parsed.path, query)
        except Exception as e:  # keep serving other requests
            log.info("could not render %s: %s", parsed.path, e)
            return self.send_error(500, explain="The page could not be rendered")
        if answer is None:
            return self.send_error(404)
        self.send_response(200)
        headers = {"Content-Type": f"{answer.kind}; charset=utf-8", "Content-Length": str(len(answer.body))}
        for name, value in (HEADERS | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(answer.body)
        return None

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because requests contain the token."""

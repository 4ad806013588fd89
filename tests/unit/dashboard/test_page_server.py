from __future__ import annotations

import socket
import threading
from http.client import HTTPConnection

import pytest

from sparkdl.dashboard import server as module
from sparkdl.dashboard.server import DashboardHttpServer, ResponseBody

BODY = b"x" * 16_000_000  # larger than the socket buffers


def find(path: str, query: dict[str, str]) -> ResponseBody | None:
    if path == "/broken":
        raise RuntimeError("no page")
    return {"/": ResponseBody("text/html", b"hello"), "/large": ResponseBody("text/plain", BODY)}.get(path)


@pytest.fixture(scope="module")
def server() -> DashboardHttpServer:
    return DashboardHttpServer("127.0.0.1", 0, find)


def get(server: DashboardHttpServer, path: str, method: str = "GET", **headers: str) -> tuple[int, bytes]:
    path = path if "?" in path else f"{path}?token={server.token}"
    connection = HTTPConnection("127.0.0.1", server.port, timeout=60)
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def test_status_codes_depend_on_path_and_method(server: DashboardHttpServer) -> None:
    assert server.url == f"http://127.0.0.1:{server.port}/?token={server.token}"
    assert get(server, "/") == (200, b"hello")
    assert get(server, f"/?x=1&token={server.token}") == (200, b"hello")
    assert get(server, "/large") == (200, BODY)
    assert get(server, "/other")[0] == 404
    assert get(server, "/broken")[0] == 500
    assert get(server, "/", "POST")[0] == 501


def test_loopback_requires_the_token(server: DashboardHttpServer) -> None:
    for path in ("/?", "/large?x=1", "/other?token=", "/?token=wrong"):
        assert get(server, path)[0] == get(server, path, Host="localhost")[0] == 403
    assert get(server, f"/?token={server.token}", Host="hub.example")[0] == 200  # as through a proxy


def test_public_address_always_requires_the_token() -> None:
    server = DashboardHttpServer("0.0.0.0", 0, find)
    assert server.url == f"http://{socket.gethostname()}:{server.port}/?token={server.token}"
    assert get(server, "/?", Host="localhost")[0] == 403
    assert get(server, f"/?token={server.token}") == (200, b"hello")


def test_idle_clients_do_not_block_requests(server: DashboardHttpServer) -> None:
    silent = [socket.create_connection(("127.0.0.1", server.port)) for _ in range(3 * module.MAX_CONNECTIONS)]
    try:
        for slow in silent[::2]:
            slow.sendall(b"GET / HT")
        assert get(server, "/") == (200, b"hello")
        silent[1].settimeout(60)
        assert silent[1].recv(1) == b"", "the oldest connections must be closed"
    finally:
        for client in silent:
            client.close()


def test_server_survives_malformed_requests(server: DashboardHttpServer) -> None:
    end = f"?token={server.token} HTTP/1.1\r\n\r\n".encode()
    for text in (b"", b"\r\n\r\n", b"GET", b"GET /large" + end, b"\xff" * 40_000, b"GET //[" + end):
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.sendall(text)
    assert get(server, "/") == (200, b"hello")


def test_stalled_client_is_disconnected(monkeypatch: pytest.MonkeyPatch, server: DashboardHttpServer) -> None:
    monkeypatch.setattr(module._RequestHandler, "timeout", 0.2)
    with socket.create_connection(("127.0.0.1", server.port)) as client:
        client.sendall(f"GET /large?token={server.token} HTTP/1.1\r\n\r\n".encode())
        client.settimeout(60)
        assert client.recv(1) == b"H"
        for _ in range(600):
            if server._open[-1].fileno() < 0:
                break
            threading.Event().wait(0.1)
        assert server._open[-1].fileno() < 0

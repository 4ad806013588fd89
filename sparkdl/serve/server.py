"""The server's process: its socket, its threads and its shutdown.

The event loop authenticates and limits requests. One thread scores them, another loads and warms the next production
version, and a third writes the request log.
"""

from __future__ import annotations

import csv
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import uvicorn

from sparkdl._base.stopping import handle_signal
from sparkdl.errors import ConfigError
from sparkdl.serve.app import Limits, ScoringApp
from sparkdl.serve.board import Board
from sparkdl.serve.connections import DeadlineProtocol
from sparkdl.serve.follower import ModelFollower
from sparkdl.serve.request_log import RequestLog

DRAIN_S = 25  # schedulers usually kill a process 30 seconds after SIGTERM
KEEP_ALIVE_S = 75  # longer than the idle timeout of common load balancers
MAX_FIELD_LENGTH = 2**31 - 1  # the largest that the csv module accepts on every platform


def open_listener(host: str, port: int) -> socket.socket:
    """Bind a socket, on which `run_server` listens. Raise ConfigError if the address is unknown or in use."""
    with _explain_address_errors(host, port), ExitStack() as on_failure:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        listener = on_failure.enter_context(socket.socket(family))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(address)
        on_failure.pop_all()
    return listener


@contextmanager
def _explain_address_errors(host: str, port: int) -> Iterator[None]:
    try:
        yield
    except OSError as e:
        raise ConfigError(f"Cannot listen on {host}:{port}: {e}. Choose another --host or --port.") from e


def run_server(
    listener: socket.socket,
    models: ModelFollower,
    limits: Limits,
    *,
    token: str | None,
    poll_s: float | None,
    request_log: RequestLog | None,
    board: Board,
    on_ready: Callable[[], None],
) -> None:
    """Answer requests until SIGTERM or Ctrl-C, and then finish those that have begun. Call it on the main thread."""
    csv.field_size_limit(min(limits.request_bytes, MAX_FIELD_LENGTH))  # a cell may hold a document or an image
    stop = threading.Event()
    logging_requests = nullcontext() if request_log is None else request_log.run()
    with ExitStack() as stack, logging_requests, ThreadPoolExecutor(1, "sparkdl-score") as executor:
        app = ScoringApp(models, executor, limits, token, request_log, board).build()
        protocol: Any = partial(DeadlineProtocol, timeout_s=limits.timeout_s)
        config = uvicorn.Config(
            app,
            http=protocol,
            lifespan="off",
            ws="none",
            log_config=None,
            access_log=False,
            server_header=False,
            proxy_headers=False,
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=DRAIN_S,
        )
        server = uvicorn.Server(config)
        # uvicorn raises the signal again after draining, and the default handler would then kill the process.
        stack.enter_context(handle_signal(signal.SIGTERM, server.handle_exit))  # until the last requests are logged
        stack.callback(stop.set)
        if poll_s is not None:
            threading.Thread(target=models.follow, args=(poll_s, stop), name="sparkdl-follow", daemon=True).start()
        with _explain_address_errors(*listener.getsockname()[:2]):
            listener.listen(config.backlog)
        on_ready()
        server.run([listener])

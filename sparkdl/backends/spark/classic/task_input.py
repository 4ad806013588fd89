"""Reduce the time that an RDD task waits for its input."""

from __future__ import annotations

import socket
import sys
import traceback
from collections.abc import Iterable
from contextlib import suppress


def avoid_task_input_delay[T](items: Iterable[T]) -> Iterable[T]:
    """Make the executor send a task's small input without delay, and return `items` unchanged.

    By Nagle's algorithm, the JVM's socket holds the input back until the task's header is acknowledged. Linux delays
    that acknowledgment by 40 ms on the connection of a reused Python worker. This function sends it at once.
    """
    connection = _find_executor_socket()
    if connection is not None and sys.platform == "linux":
        with suppress(OSError):  # a Unix domain socket, which has no such delay
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    return items


def _find_executor_socket() -> socket.socket | None:
    """Return this Python worker's connection to its JVM, which PySpark keeps only in a local variable, or None."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "worker" and frame.f_code.co_filename.endswith("daemon.py"):
            connection = frame.f_locals.get("sock")
            return connection if isinstance(connection, socket.socket) else None
    return None

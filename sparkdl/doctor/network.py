"""Probe driver reachability, links between tasks, and compute speed, using the same transport as training.

The tasks exchange addresses through the driver, because barrier stages are unavailable under dynamic allocation.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import socket
import socketserver
import struct
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import numpy as np

from sparkdl.comm import TransportOptions
from sparkdl.comm.arena_allreduce import group_ranks_by_shared_memory
from sparkdl.comm.cost import LinkCost
from sparkdl.comm.measure import measure_latency_and_bandwidth
from sparkdl.comm.rendezvous import connect
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.addresses import listen
from sparkdl.errors import SparkdlError

DRIVER_TIMEOUT_S = 5.0
CONNECT_S = 20.0  # timeout for connections between tasks
MATRIX_SIZE, BENCHMARK_S = 256, 0.3
MAX_MESSAGE_BYTES = 1 << 16
TIME = struct.Struct("!d")


class NetworkProbeConfig(NamedTuple):
    """The settings sent to each Spark task of the cluster's network test.

    `size` is the number of tasks. They wait up to `start_timeout_s` seconds for one another.
    """

    driver: tuple[str, int]
    secret: bytes
    options: TransportOptions
    size: int
    start_timeout_s: float


class NetworkProbeResult(NamedTuple):
    """The network and speed measurements of one task.

    Attributes:
        host: Host name.
        unreached: Error from connecting to the driver, or "".
        apart_s: Lower bound on the clock skew against the driver.
        gflops: Matrix multiplication speed while all tasks compute.
        separated: Error from connecting to the other tasks, or "".
        between: Latency and bandwidth between hosts.
        within: Latency and bandwidth within a host.
        shares_memory: Whether tasks on the same host can use shared memory.
        all_started: Whether all tasks reported to the driver in time. If not, no connections between them were tried.
    """

    host: str
    unreached: str
    apart_s: float
    gflops: float
    separated: str = ""
    between: LinkCost | None = None
    within: LinkCost | None = None
    shares_memory: bool = True
    all_started: bool = True


@contextmanager
def run_network_test_server(
    options: TransportOptions, size: int, start_timeout_s: float
) -> Iterator[NetworkProbeConfig]:
    """Run the driver's server for the cluster's network test, and yield the settings that tasks connect with.

    The server sends its clock time to each client, and relays allgather messages among the `size` tasks.
    """
    secret, barrier, messages = secrets.token_bytes(32), threading.Barrier(size), [""] * size

    class ClockAndAllgatherHandler(socketserver.StreamRequestHandler):
        timeout = CONNECT_S

        def handle(self) -> None:
            with suppress(OSError, ValueError, threading.BrokenBarrierError):
                self.wfile.write(TIME.pack(time.time()))
                if secrets.compare_digest(self.rfile.read(32), hashlib.sha256(secret).digest()):
                    rank, message = json.loads(self.rfile.readline(MAX_MESSAGE_BYTES))
                    messages[rank] = message
                    barrier.wait(start_timeout_s)
                    reply = json.dumps(messages).encode()
                    barrier.wait(CONNECT_S)  # all replies are built before the next round overwrites a message
                    self.wfile.write(reply)

    with socketserver.ThreadingTCPServer(("", 0), ClockAndAllgatherHandler, bind_and_activate=False) as server:
        server.socket.close()
        server.socket, server.daemon_threads = listen(options), True
        thread = threading.Thread(target=server.serve_forever, args=(0.1,), name="sparkdl-probe", daemon=True)
        thread.start()
        try:
            yield NetworkProbeConfig(server.socket.getsockname()[:2], secret, options, size, start_timeout_s)
        finally:
            barrier.abort()
            server.shutdown()
            thread.join()


def probe_network(setup: NetworkProbeConfig, numbers: Iterable[int]) -> Iterator[NetworkProbeResult]:
    """Measure clock skew, compute speed and network speed in one Spark task, and yield the result.

    `numbers` is the task's input, whose only element is the task's rank.
    """
    (rank,), host = numbers, socket.gethostname()
    try:
        result = NetworkProbeResult(host, "", _measure_clock_skew(setup.driver), 0.0)
    except OSError as e:
        yield NetworkProbeResult(host, str(e), 0.0, _measure_gflops(), "not tested, because the driver is unreachable")
        return
    try:
        _allgather_via_driver(setup, rank, "")  # so that all tasks compute at the same time
    except OSError as e:
        yield result._replace(gflops=_measure_gflops(), separated=str(e), all_started=False)
    else:
        yield _measure_latency_and_bandwidth(setup, rank, result._replace(gflops=_measure_gflops()))


def _allgather_via_driver(setup: NetworkProbeConfig, rank: int, message: str) -> list[str]:
    """Send a message to the driver and return the messages of all ranks."""
    with socket.create_connection(setup.driver, CONNECT_S) as connection, connection.makefile("rb") as stream:
        connection.sendall(hashlib.sha256(setup.secret).digest() + json.dumps([rank, message]).encode() + b"\n")
        connection.settimeout(setup.start_timeout_s + CONNECT_S)
        reply = stream.read()[TIME.size :]
    if not reply:
        raise ConnectionError(
            f"fewer than {setup.size} tasks started and reached the driver within {setup.start_timeout_s:.0f} s. The "
            "network check runs all its tasks at once, so it needs that many free task slots"
        )
    return list(json.loads(reply))


def _measure_clock_skew(driver: tuple[str, int]) -> float:
    """Return a lower bound on clock skew: how far the driver's time falls outside the request's round trip."""
    before = time.time()
    with socket.create_connection(driver, DRIVER_TIMEOUT_S) as connection, connection.makefile("rb") as answer:
        text = answer.read(TIME.size)
    after = time.time()
    if len(text) < TIME.size:
        raise ConnectionError("the driver closed the connection before sending its time for the clock skew check")
    (driver_time,) = TIME.unpack(text)
    return float(max(0.0, before - driver_time, driver_time - after))


def _measure_gflops() -> float:
    """Measure matrix multiplication speed in GFLOP/s, using the fastest repetition to filter out noise."""
    a = np.ones((MATRIX_SIZE, MATRIX_SIZE), np.float32)
    best, end = float("inf"), time.perf_counter() + BENCHMARK_S
    while (start := time.perf_counter()) < end:
        a @ a
        best = min(best, time.perf_counter() - start)
    return 2e-9 * MATRIX_SIZE**3 / best


def _measure_latency_and_bandwidth(
    setup: NetworkProbeConfig, rank: int, result: NetworkProbeResult
) -> NetworkProbeResult:
    """Connect to the other Spark tasks, and return this task's results with latency and bandwidth added."""
    size, allgather = setup.size, partial(_allgather_via_driver, setup, rank)
    options = replace(setup.options, connect_timeout_s=CONNECT_S, timeout_s=CONNECT_S, operation_timeout_s=CONNECT_S)
    try:
        with connect(rank, size, allgather, setup.secret, job_id="doctor", options=options, on_demand=True) as t:
            hosts = RankPlacement.from_host_names(t.hosts)
            leaders = [ranks[0] for ranks in hosts.ranks_by_host]
            return result._replace(
                between=measure_latency_and_bandwidth(t, [leaders]) if len(leaders) > 1 else None,
                within=measure_latency_and_bandwidth(t, hosts.ranks_by_host) if len(leaders) < size else None,
                shares_memory=len(group_ranks_by_shared_memory(t).ranks_by_host) == len(leaders),
            )
    except (SparkdlError, OSError) as e:
        return result._replace(separated=str(e))

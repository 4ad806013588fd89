"""Connect the ranks of a job after exchanging their addresses through an allgather."""

from __future__ import annotations

import ipaddress
import json
import os
import socket
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import ExitStack
from dataclasses import dataclass, fields, replace

from sparkdl.comm.descriptors import count_rank_descriptors, reserve_descriptors
from sparkdl.comm.transport.addresses import listen
from sparkdl.comm.transport.auth import RankCredentials
from sparkdl.comm.transport.base import Transport
from sparkdl.comm.transport.connector import BackgroundConnector, Connector
from sparkdl.comm.transport.errors import CommError, RendezvousError
from sparkdl.comm.transport.memory_sharing import get_host_and_container_id, supports_shared_memory
from sparkdl.comm.transport.mesh import FullMeshTransport
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.wake_event import WakeEvent

AllGather = Callable[[str], list[str]]

SPIN_S = 100e-6  # a few times the latency of a sleep and wake-up


@dataclass(frozen=True)
class _RankInfo:
    """The connection details that a rank sends to all other ranks during setup.

    They hold its address, host and process id or, after a failure, the error and the rank that caused it.
    """

    rank: int
    error: str = ""
    culprit: int = -1
    address: str = ""
    port: int = 0
    host: str = ""
    process: int = 0
    memory: bool = False
    streams: int = 1
    peers: list[int] | None = None

    def to_json(self) -> str:
        """Serialize the fields that differ from their defaults. The driver sends every record to every rank."""
        changed = {f.name: getattr(self, f.name) for f in fields(self) if getattr(self, f.name) != f.default}
        return json.dumps(changed, separators=(",", ":"))


def connect(
    rank: int,
    size: int,
    allgather: AllGather,
    secret: bytes,
    *,
    job_id: str,
    attempt: int = 0,
    options: TransportOptions | None = None,
    peers: Collection[int] | None = None,
    on_demand: bool = False,
) -> Transport:
    """Connect this rank to its peers, through shared memory where possible and over TCP otherwise.

    All ranks call this together. Without `on_demand`, all connections are made here and no port stays open.

    Args:
        rank: Index of this rank.
        size: Number of ranks.
        allgather: Takes this rank's string and returns the strings of all ranks. It is called before and after
            connecting, even by a rank that has failed, and not at all if `size` is 1.
        secret: At least 16 random bytes, shared by the ranks of this job, with which they authenticate each other.
        job_id: Identifier of the job. Connections from other jobs are rejected.
        attempt: Restart counter. Connections from other attempts are rejected.
        options: Timeouts, addresses and encryption.
        peers: Ranks to connect to, by default all. Two ranks are connected if either lists the other.
        on_demand: Instead of `peers`, connect to the ranks at distances 1, 2, 4 and so on, which carry the news of a
            failure to all ranks, and to any other rank at its first message. All ranks must pass the same value.

    Returns:
        The connected transport.

    Raises:
        RendezvousError: On all ranks, if any of them cannot connect.
    """
    options = options or TransportOptions()
    identity = RankCredentials.from_job_credentials(rank, size, job_id, attempt, secret)
    if size == 1:
        return FullMeshTransport(rank, (get_host_and_container_id(),), {}, {}, WakeEvent(), options, 0.0)
    if on_demand:
        peers = {(rank + sign * (1 << k)) % size for k in range((size - 1).bit_length()) for sign in (1, -1)}
        if len(peers) == size - 1:
            on_demand = False
    listener, infos = _exchange_addresses(rank, size, allgather, options, None if on_demand else peers, on_demand)
    me = infos[rank]
    local = [info.rank for info in infos if info is not me and info.memory and me.memory and info.host == me.host]
    others = [info for info in infos if info is not me]
    linked = [info for info in others if _wants_connection_to(me, info) or _wants_connection_to(info, me)]
    addresses = {info.rank: (info.address, info.port) for info in linked}
    options = replace(options, streams=min(info.streams for info in infos))
    with ExitStack() as cleanup:
        cleanup.enter_context(listener)
        background = None
        failure = None
        try:
            if not on_demand:  # again, now with the ranks that list this one
                _reserve_for_peers(rank, size, options, len(addresses))
            wake_event = WakeEvent()
            cleanup.callback(wake_event.close)
            connector = Connector(identity, listener, addresses, local, wake_event, options)
            cleanup.callback(connector.close)
            connector.connect_to_peers(peers if on_demand else None)
            if on_demand:
                background = BackgroundConnector(connector, listener)
                cleanup.callback(background.close)
            else:
                listener.close()
        except Exception as error:  # of any kind: the others must know, or they would wait for ever
            failure = error
        _allgather_rank_info(allgather, _build_connection_status(rank, failure), size, failure)
        connected = connector.take_connected()
        mesh = FullMeshTransport(
            rank,
            tuple(info.host for info in infos),
            {peer: channel for peer, channel, _ in connected},
            {peer: control for peer, _, control in connected},
            wake_event,
            options,
            _choose_busy_wait_seconds(rank, infos),
            local=local,
            connector=background,
        )
        cleanup.pop_all()
        return mesh


def _reserve_for_peers(rank: int, size: int, options: TransportOptions, peers: int | None) -> None:
    """Check the descriptor limit for `peers` connections or, if None, for connections on demand."""
    needed = count_rank_descriptors(size, options.streams, peers)
    wanted = count_rank_descriptors(size, options.streams, size - 1 if peers is None else peers)
    reserve_descriptors(f"Rank {rank} of {size}, on {socket.gethostname()},", needed, wanted)


def _exchange_addresses(
    rank: int,
    size: int,
    allgather: AllGather,
    options: TransportOptions,
    peers: Collection[int] | None,
    on_demand: bool,
) -> tuple[socket.socket, list[_RankInfo]]:
    """Open a listening socket, and return it together with the addresses and host details of all ranks."""
    listener = None
    failure = None
    try:
        listed = size - 1 if peers is None else len({*peers} - {rank})
        _reserve_for_peers(rank, size, options, None if on_demand else listed)
        listener = listen(options)
        address, port = listener.getsockname()[:2]
        info = _RankInfo(
            rank,
            address=address,
            port=port,
            host=get_host_and_container_id() or address,
            process=os.getpid(),
            memory=options.shared_memory and supports_shared_memory(),
            streams=options.streams,
            peers=None if peers is None else sorted(peers),
        )
    except Exception as error:
        failure = error
        info = _build_connection_status(rank, error)
    try:
        infos = _allgather_rank_info(allgather, info, size, failure)
        _reject_loopback_across_hosts(rank, infos)
    except BaseException:
        if listener is not None:
            listener.close()
        raise
    assert listener is not None, "a rank that cannot listen has said so, and the exchange has raised"
    return listener, infos


def _allgather_rank_info(
    allgather: AllGather, info: _RankInfo, size: int, failure: Exception | None
) -> list[_RankInfo]:
    """Gather every rank's connection details, in rank order. If any rank reports an error, all ranks raise it.

    `failure` is this rank's own error, if any, and becomes the cause.
    """
    infos = sorted((_RankInfo(**json.loads(text)) for text in allgather(info.to_json())), key=lambda c: c.rank)
    if [other.rank for other in infos] != list(range(size)):
        raise RendezvousError(
            f"allgather must return one record for each of ranks 0..{size - 1}; got {[c.rank for c in infos]}",
            rank=info.rank,
        )
    if failed := [other for other in infos if other.error]:
        # An unreachable rank blames one peer, but all of its peers blame it, so take the majority.
        culprit = Counter(other.culprit for other in failed).most_common(1)[0][0]
        first = next(other for other in failed if other.culprit == culprit)
        raise RendezvousError(
            f"the ranks could not connect: {first.error}", rank=info.rank, culprit=culprit
        ) from failure
    return infos


def _build_connection_status(rank: int, failure: Exception | None) -> _RankInfo:
    if failure is None:
        return _RankInfo(rank)
    if isinstance(failure, CommError) and failure.culprit is not None:
        return _RankInfo(rank, error=str(failure), culprit=failure.culprit)
    return _RankInfo(rank, error=f"rank {rank}: {type(failure).__name__}: {failure}", culprit=rank)


def _reject_loopback_across_hosts(rank: int, infos: list[_RankInfo]) -> None:
    """Raise RendezvousError if a rank listens on loopback while other ranks run on another host."""
    hosts = {info.host for info in infos}
    for info in infos:
        if ipaddress.ip_address(info.address).is_loopback and len(hosts) > 1:
            raise RendezvousError(
                f"rank {info.rank} listens on {info.address}, but the ranks run on {len(hosts)} hosts. "
                "Other hosts cannot reach a loopback address. Set the network option interface, cidr or route_to.",
                rank=rank,
                culprit=info.rank,
            )


def _wants_connection_to(rank_info: _RankInfo, peer_info: _RankInfo) -> bool:
    return rank_info.peers is None or peer_info.rank in rank_info.peers


def _choose_busy_wait_seconds(rank: int, infos: list[_RankInfo]) -> float:
    """Return the seconds for which a rank polls for messages before it sleeps.

    Return 0 if the ranks are threads of one process, because polling would compete for the GIL.
    """
    local_pids = [info.process for info in infos if info.host == infos[rank].host]
    return SPIN_S if len(set(local_pids)) == len(local_pids) else 0.0

"""Connect ranks that run in separate processes, on any backend."""

from __future__ import annotations

from dataclasses import replace

from sparkdl.backends.base import GroupMembership, LaunchedRank, ProcessGroupCredentials
from sparkdl.comm import Transport, TransportOptions
from sparkdl.comm.rendezvous import AllGather, connect


def join_process_group(
    member: LaunchedRank,
    group: ProcessGroupCredentials,
    options: TransportOptions,
    allgather: AllGather,
    endpoint: GroupMembership | None,
    driver_host: str,
) -> Transport:
    """Join a process group over TCP or shared memory. See `LaunchedRank.connect` for the arguments."""
    rank, size, peers = endpoint or GroupMembership(member.rank, member.size)
    return connect(
        rank,
        size,
        allgather,
        group.secret,
        job_id=group.job_id,
        attempt=group.attempt,
        options=select_interface_toward_driver(options, driver_host),
        peers=peers,
        on_demand=peers is None,
    )


def select_interface_toward_driver(options: TransportOptions, driver_host: str) -> TransportOptions:
    """Return network options that make a worker listen on the network interface that leads to the driver.

    Options that already specify an interface, subnet or route are returned unchanged.
    """
    chosen = options.interface or options.cidr or options.route_to
    return options if chosen else replace(options, route_to=driver_host)

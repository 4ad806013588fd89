"""Fast NumPy simulation of collectives in which every rank sends and receives one message per round.

A ring allreduce on 4,096 ranks passes 33 million messages. Simulating each of its 8,190 rounds as one array operation
takes a fraction of a second in total.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.comm.schedules.ring import segmented_ring_schedule
from sparkdl.core.interfaces import ScheduleStep
from sparkdl.core.ring_allreduce import ring_schedule
from sparkdl.simulate.cluster import Cluster

ROTATIONAL: tuple[CollectiveSchedule, ...] = (ring_schedule, segmented_ring_schedule)
"""Schedules in which rank r acts like rank 0 with all peers shifted by r, given equal chunks."""


class VectorizedScheduleStep(NamedTuple):
    """One round of a collective, in which every rank sends one message and receives one.

    The arrays hold each rank's destination, source, transfer time and reduction time.
    """

    to: Array
    source: Array
    seconds: Array
    reduce_s: Array


def compute_finish_times(rows: Sequence[VectorizedScheduleStep], starts: Array) -> Array:
    """Return the time at which each rank finishes a sequence of communication rounds, given its start time.

    `rows` holds the rounds in order.
    """
    free = starts
    for row in rows:
        sent = np.maximum(free, free[row.to]) + row.seconds
        free = np.maximum(sent, sent[row.source] + row.reduce_s)
    return free


def vectorize_symmetric_schedule(
    schedule: CollectiveSchedule, count: int, segment: int, itemsize: float, cluster: Cluster
) -> list[VectorizedScheduleStep]:
    """Convert a collective's rounds to arrays over all ranks, using only the messages of rank 0.

    Every rank r must act like rank 0 with its peers shifted by r, as in a ring. The element count must be a multiple of
    the number of ranks.
    """
    build_round = cache(partial(_build_shifted_round, cluster))
    rounds = []
    for (send,), (recv,) in list_schedule_steps(schedule, 0, cluster.workers, count, segment):
        rounds.append(build_round(send.peer, recv.peer, (send.stop - send.start) * itemsize, recv.how != "copy"))
    return rounds


def build_ring_shift_round(shift: int, nbytes: float, cluster: Cluster) -> VectorizedScheduleStep:
    """Build a simulated round in which each rank r sends `nbytes` to rank r + shift, which adds them to its own."""
    return _build_shifted_round(cluster, shift, -shift, nbytes, reduced=True)


def _build_shifted_round(
    cluster: Cluster, to: int, source: int, nbytes: float, reduced: bool
) -> VectorizedScheduleStep:
    """Build a round in which each rank r sends `nbytes` to rank r + to, and receives them from rank r + source."""
    size = cluster.workers
    peers, sources = ((np.arange(size) + shift) % size for shift in (to, source))
    return _build_communication_round(peers, sources, np.full(size, nbytes), np.full(size, reduced), cluster)


def vectorize_schedule(
    plans: Sequence[tuple[ScheduleStep, ...]], itemsize: float, cluster: Cluster
) -> list[VectorizedScheduleStep] | None:
    """Convert each round of a collective to arrays over all ranks, for fast simulation.

    `plans` holds each rank's steps. Return None unless every rank sends and receives exactly one message per round,
    without competing for its host's network link.
    """
    if len({len(steps) for steps in plans}) != 1:
        return None
    rows = []
    for steps in zip(*plans, strict=True):
        if any(len(step.sends) != 1 or len(step.recvs) != 1 for step in steps):
            return None
        to = np.array([step.sends[0].peer for step in steps])
        source = np.array([step.recvs[0].peer for step in steps])
        if (source[to] != np.arange(len(plans))).any() or _has_host_contention(to, cluster):
            return None
        nbytes = np.array([step.sends[0].stop - step.sends[0].start for step in steps]) * itemsize
        reduced = np.array([step.recvs[0].how != "copy" for step in steps])
        rows.append(_build_communication_round(to, source, nbytes, reduced, cluster))
    return rows


def _build_communication_round(
    destinations: Array, sources: Array, nbytes: Array, is_reduced: Array, cluster: Cluster
) -> VectorizedScheduleStep:
    ranks = np.arange(destinations.size)
    same = (ranks // cluster.per_host == destinations // cluster.per_host) & (cluster.within is not None)
    within, link = cluster.within or cluster.link, cluster.link
    seconds = np.where(same, within.alpha + nbytes * within.beta, link.alpha + nbytes * link.beta)
    gamma = np.where(same[sources], within.gamma, link.gamma)
    return VectorizedScheduleStep(destinations, sources, seconds, is_reduced * nbytes[sources] * gamma)


def _has_host_contention(destinations: Array, cluster: Cluster) -> bool:
    """Return whether any host must send, or receive, two messages at the same time."""
    here, there = np.arange(destinations.size) // cluster.per_host, destinations // cluster.per_host
    cross = here != there
    return any(np.bincount(hosts[cross], minlength=1).max() > 1 for hosts in (here, there))

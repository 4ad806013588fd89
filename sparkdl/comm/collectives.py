"""Collective operations. All ranks must call them together, with vectors of equal length and dtype.

Vectors are contiguous 1-D float or integer arrays and are modified in place. Results are bitwise identical on all
ranks. The `tag` identifies an operation, so that mismatched calls raise an error instead of mixing data. An unsuitable
vector raises ValueError, and a communication failure raises CommError.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import Literal

import numpy as np

from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Array
from sparkdl.comm.arena_allreduce import SharedMemoryAllreduce
from sparkdl.comm.executor import MAX_IN_FLIGHT, compile_schedule, execute_schedule
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.comm.schedules.barrier import dissemination_schedule
from sparkdl.comm.schedules.base import CollectiveSchedule, RerootedSchedule
from sparkdl.comm.schedules.bruck import choose_allgather
from sparkdl.comm.schedules.chain import chain_broadcast, chain_reduce
from sparkdl.comm.schedules.ring import RingReduceScatter
from sparkdl.comm.schedules.tree import tree_broadcast, tree_reduce
from sparkdl.comm.transport.base import SendHandle, Transport, wait_for_all
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.errors import InvalidValueError

Reduction = Literal["sum", "mean", "max"]
AllreduceName = CollectiveSchedule | SharedMemoryAllreduce

ALLREDUCE_ALGORITHMS: dict[str, AllreduceName] = {**ALLREDUCE, "shared": SharedMemoryAllreduce()}
"""Allreduce algorithms by name, except those that depend on the host layout."""

SEGMENT_BYTES = 1 << 19
TREE_BYTES = 1 << 16  # up to this size the low-latency tree beats the high-bandwidth chain


def allreduce(
    t: Transport,
    vec: Array,
    op: Reduction = "sum",
    algorithm: str | AllreduceName = "ring",
    segment_bytes: int = SEGMENT_BYTES,
    tag: int = 0,
) -> None:
    """Reduce a vector across all ranks, in place.

    Args:
        t: This rank's transport.
        vec: Contiguous vector (n,), overwritten with the result.
        op: "sum", "mean" or "max". The mean divides at the end, so the sum must fit the dtype.
        algorithm: An algorithm's name or a custom `CollectiveSchedule`. Use `AllReducer` to choose automatically.
        segment_bytes: Maximum message size of a pipelined algorithm.
        tag: Message tag, which must match on all ranks.

    Raises:
        ValueError: If the vector is unsuitable or the algorithm is unknown.
        CommError: If communication fails.

    Example:
        >>> from concurrent.futures import ThreadPoolExecutor
        >>> from sparkdl.comm import in_process_group
        >>> vectors = [np.array([1.0, 2.0]), np.array([10.0, 20.0])]
        >>> with ThreadPoolExecutor(2) as pool:
        ...     _ = list(pool.map(allreduce, in_process_group(2), vectors))
        >>> vectors[0].tolist()
        [11.0, 22.0]
    """
    _check_vector(vec)
    if op == "mean" and vec.dtype.kind != "f":
        raise InvalidValueError(
            f"Allreduce with op=mean needs a floating-point vector; got {vec.dtype}. Take the sum and divide it."
        )
    if isinstance(algorithm, str):
        if algorithm not in ALLREDUCE_ALGORITHMS:
            raise InvalidValueError(
                f"Unknown allreduce algorithm {algorithm!r}. {format_suggestion(algorithm, ALLREDUCE_ALGORITHMS)}"
            )
        algorithm = ALLREDUCE_ALGORITHMS[algorithm]
    if isinstance(algorithm, SharedMemoryAllreduce):
        algorithm.reduce(t, vec, "sum" if op == "mean" else op, tag)
    else:
        _run_schedule(t, algorithm, vec, "sum" if op == "mean" else op, segment_bytes, tag)
    if op == "mean":
        np.divide(vec, t.size, out=vec)


def broadcast(t: Transport, vec: Array, root: int = 0, tag: int = 0) -> None:
    """Copy the root's vector to all ranks, in place.

    Args:
        t: This rank's transport.
        vec: Contiguous vector (n,), overwritten with the result.
        root: The sending rank.
        tag: Message tag, which must match on all ranks.

    Raises:
        CommError: If communication fails.
    """
    _check_vector(vec)
    schedule = tree_broadcast if vec.nbytes <= TREE_BYTES else chain_broadcast
    _run_schedule(t, _change_root_rank(t, schedule, root), vec, "sum", SEGMENT_BYTES, tag)


def reduce(t: Transport, vec: Array, op: Literal["sum", "max"] = "sum", root: int = 0, tag: int = 0) -> None:
    """Reduce a vector across all ranks onto the root, in place.

    Args:
        t: This rank's transport.
        vec: Contiguous vector (n,). On other ranks than the root, its contents are undefined afterwards.
        op: "sum" or "max".
        root: The rank that receives the result.
        tag: Message tag, which must match on all ranks.

    Raises:
        CommError: If communication fails.
    """
    _check_vector(vec)
    schedule = tree_reduce if vec.nbytes <= TREE_BYTES else chain_reduce
    _run_schedule(t, _change_root_rank(t, schedule, root), vec, op, SEGMENT_BYTES, tag)


def reduce_scatter(
    t: Transport, vec: Array, op: Literal["sum", "max"] = "sum", bounds: tuple[int, ...] | None = None, tag: int = 0
) -> Array:
    """Reduce a vector across all ranks, leaving chunk r of the result on rank r.

    Args:
        t: This rank's transport.
        vec: Contiguous vector (n,). Outside this rank's chunk, its contents are undefined afterwards.
        op: "sum" or "max".
        bounds: Start index of each rank's chunk, followed by the vector length. Defaults to equal chunks.
        tag: Message tag, which must match on all ranks.

    Returns:
        This rank's chunk, as a view of `vec`.

    Raises:
        CommError: If communication fails.
    """
    bounds = _resolve_chunk_bounds(t, vec, bounds)
    _run_schedule(t, RingReduceScatter(bounds), vec, op, 1, tag)
    return vec[bounds[t.rank] : bounds[t.rank + 1]]


def allgather(t: Transport, vec: Array, bounds: tuple[int, ...] | None = None, tag: int = 0) -> None:
    """Copy chunk r of the vector from rank r to all ranks, in place.

    Args:
        t: This rank's transport.
        vec: Contiguous vector (n,), overwritten with the result.
        bounds: Start index of each rank's chunk, followed by the vector length. Defaults to equal chunks.
        tag: Message tag, which must match on all ranks.

    Raises:
        CommError: If communication fails.
    """
    _run_schedule(t, choose_allgather(vec.nbytes / t.size, _resolve_chunk_bounds(t, vec, bounds)), vec, "sum", 1, tag)


def allgatherv(t: Transport, part: Array, tag: int = 0) -> list[Array]:
    """Gather vectors of different lengths from all ranks.

    Args:
        t: This rank's transport.
        part: This rank's vector. Its dtype must be the same on all ranks.
        tag: Message tag, which must match on all ranks.

    Returns:
        The vectors of all ranks, in rank order.

    Raises:
        CommError: If communication fails.
    """
    _check_vector(part, writable=False)
    counts = np.zeros(t.size, np.int64)
    counts[t.rank] = part.size
    allgather(t, counts, tag=tag)
    bounds = (0, *np.cumsum(counts).tolist())
    whole = np.empty(bounds[-1], part.dtype)
    whole[bounds[t.rank] : bounds[t.rank + 1]] = part
    allgather(t, whole, bounds, tag)
    return [whole[a:b] for a, b in pairwise(bounds)]


def alltoallv(t: Transport, parts: Sequence[Array], counts: Sequence[int] | None = None, tag: int = 0) -> list[Array]:
    """Send a separate vector to each rank and receive one from each.

    Args:
        t: This rank's transport.
        parts: The vector for each rank. Lengths may differ or be 0, but the dtype must be the same.
        counts: The length to expect from each rank. If None, the ranks exchange the lengths first.
        tag: Message tag, which must match on all ranks.

    Returns:
        The received vectors, in rank order.

    Raises:
        CommError: If communication fails.
    """
    for part in parts:
        _check_vector(part, writable=False)
    if len(parts) != t.size or (counts is not None and len(counts) != t.size):
        raise InvalidValueError(
            f"alltoallv needs one array and one count for each of {t.size} ranks; got {len(parts)} arrays"
            f" and {'no' if counts is None else len(counts)} counts"
        )
    if counts is None:
        sizes = alltoallv(t, [np.array([part.size]) for part in parts], [1] * t.size, tag)
        counts = [int(size[0]) for size in sizes]
    received = [np.empty(count, parts[0].dtype) for count in counts]
    received[t.rank][...] = parts[t.rank]
    pending: deque[SendHandle] = deque()
    for shift in range(1, t.size):
        to, source = (t.rank + shift) % t.size, (t.rank - shift) % t.size
        if parts[to].size:
            pending.append(t.isend(to, tag, parts[to]))
        if received[source].size:
            t.recv(source, tag, received[source])
        while len(pending) > MAX_IN_FLIGHT:
            pending.popleft().wait()
    wait_for_all(pending)
    return received


def barrier(t: Transport, tag: int = 0) -> None:
    """Block until every rank has called this function.

    Args:
        t: This rank's transport.
        tag: Message tag, which must match on all ranks.

    Raises:
        CommError: If communication fails.
    """
    _run_schedule(t, dissemination_schedule, np.zeros(2, np.uint8), "sum", 1, tag)


def _run_schedule(
    t: Transport, schedule: CollectiveSchedule, vec: Array, op: Literal["sum", "max"], segment_bytes: int, tag: int
) -> None:
    segment = max(1, segment_bytes // vec.itemsize)
    execute_schedule(t, compile_schedule(schedule, t.rank, t.size, vec.size, segment), vec, op, tag)


def _change_root_rank(t: Transport, schedule: CollectiveSchedule, root: int) -> CollectiveSchedule:
    if not 0 <= root < t.size:
        raise InvalidValueError(f"root must be a rank below {t.size}; got {root}")
    return RerootedSchedule(schedule, root) if root else schedule


def _resolve_chunk_bounds(t: Transport, vec: Array, bounds: tuple[int, ...] | None) -> tuple[int, ...]:
    _check_vector(vec)
    if bounds is None:
        return chunk_bounds(vec.size, t.size)
    if len(bounds) != t.size + 1 or bounds[0] != 0 or bounds[-1] != vec.size or any(a > b for a, b in pairwise(bounds)):
        raise InvalidValueError(f"bounds must rise from 0 to {vec.size} in {t.size} chunks, one per rank; got {bounds}")
    return bounds


def _check_vector(vec: Array, writable: bool = True) -> None:
    """Raise ValueError if `vec` is unsuitable for a collective, before any message is sent."""
    if writable and not vec.flags.writeable:
        raise InvalidValueError(
            "The vector must be writable because a collective works in place; got a read-only array. Pass a copy."
        )
    if vec.ndim != 1 or not vec.flags.c_contiguous or vec.dtype.kind not in "fiu":
        raise InvalidValueError(
            f"a collective takes a contiguous one-dimensional array of numbers; got {vec.dtype} of shape {vec.shape}, "
            f"strides {vec.strides}. Pass np.ascontiguousarray(x).reshape(-1)."
        )

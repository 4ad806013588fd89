"""Ranks connect only to the peers that they use, and reduce within each host first."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import pytest

from sparkdl.comm import Transport, barrier, broadcast, rendezvous
from sparkdl.comm.chooser import AllReducer
from sparkdl.comm.collectives import allgatherv, alltoallv
from sparkdl.comm.rendezvous import connect
from sparkdl.comm.schedules.bruck import BruckAllgather
from sparkdl.comm.transport.errors import PeerAborted, RendezvousError
from sparkdl.distributed.context import gather_rank_state
from tests.contract.rotation import in_rotation
from tests.support.collectives import check_allgather, shared_memory_allreduce
from tests.support.ranks import SECRET, nothing_kept, on_ranks, options_of, run, thread_allgather


@contextmanager
def connected(kind: str, hosts: str, **settings: float) -> Iterator[list[Transport]]:
    """Ranks that connect on demand. Rank r is on the host `hosts[r]`."""
    size = len(hosts)
    here = threading.local()
    allgather = thread_allgather(size)
    options = options_of(kind, **settings)

    def join(rank: int) -> Transport:
        here.host = hosts[rank]
        return connect(rank, size, allgather, SECRET, job_id="test", options=options, on_demand=True)

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(rendezvous, "get_host_and_container_id", lambda: here.host)
        patch.setattr(rendezvous, "_reject_loopback_across_hosts", lambda rank, infos: None)
        ranks = on_ranks(size, join)
        for t in ranks:
            stack.callback(t.close)
        yield ranks


@pytest.mark.long
@pytest.mark.parametrize("kind", ["shm", "tcp", "streams", "tls"])
def test_any_pair_connects_at_its_first_message_and_nothing_leaks(kind: str) -> None:
    def work(t: Transport) -> list[int]:
        received = alltoallv(t, [np.array([10 * t.rank + peer]) for peer in range(t.size)])
        barrier(t)
        return np.concatenate(received).tolist()

    options_of(kind)  # generates the certificate
    with nothing_kept(), connected(kind, "a" * 8) as ranks:
        assert set(ranks[0]._channels) == {1, 2, 4, 6, 7}
        assert run(ranks, work) == [[10 * peer + rank for peer in range(8)] for rank in range(8)]


@pytest.mark.parametrize(("sender", "receiver"), [(0, 3), (3, 0)])
def test_first_send_does_not_wait_for_the_receiver(sender: int, receiver: int) -> None:
    with connected("shm", "a" * 6) as ranks:
        ranks[sender].isend(receiver, 0, np.arange(3)).wait()
        assert ranks[receiver].wait_any([sender]) == sender
        ranks[receiver].recv(sender, 0, out := np.empty(3, np.int64))
    assert out.tolist() == [0, 1, 2]


def test_failure_reaches_a_rank_without_a_connection_to_the_culprit() -> None:
    with connected("shm", "a" * 6) as ranks:
        run(ranks, lambda t: shared_memory_allreduce(t, np.zeros(10)))
        assert 3 not in ranks[0]._channels
        ranks[3].abort("broken")
        with pytest.raises(PeerAborted, match="rank 3 failed: broken"):
            shared_memory_allreduce(ranks[0], np.zeros(10))


def test_connecting_to_a_rank_that_has_left_times_out() -> None:
    with connected("tcp", "a" * 6) as ranks:
        ranks[3].close()
        ranks[0]._connect_timeout_s = 0.1
        with pytest.raises(RendezvousError, match=r"not connected with ranks \[3\]") as caught:
            ranks[0].isend(3, 0, np.zeros(1))
    assert caught.value.culprit == 3


@pytest.mark.long
@in_rotation(hosts=["abcd" * 8, "".join(sorted("abcd" * 8)), "abc" * 9 + "aa"], kind=["tcp", "shm"])
def test_default_collectives_use_few_peers_and_reduce_within_hosts_first(kind: str, hosts: str) -> None:
    size = len(hosts)
    rows = np.random.default_rng(0).standard_normal((size, 1 << 17))
    crossed = []

    def work(t: Transport) -> bytes:
        reducer = AllReducer(t, budget_s=0.0, reproducible=True)
        broadcast(t, np.zeros(1))
        assert [part.tolist() for part in allgatherv(t, np.arange(t.rank))] == [[*range(r)] for r in range(size)]
        state = gather_rank_state(t, {"rank": np.array(t.rank)})
        assert t.rank or state["own/rank"].tolist() == [*range(size)]
        pieces = rows[t.rank].copy()
        for piece in np.split(pieces, [3, 1000]):
            reducer.allreduce(piece)
        isend = t.isend

        def count_and_send(peer: int, tag: int, buf: np.ndarray) -> object:
            crossed.append(buf.nbytes * (hosts[peer] != hosts[t.rank]))
            return isend(peer, tag, buf)

        t.isend = count_and_send
        reducer.allreduce(whole := rows[t.rank].copy())
        assert whole.tobytes() == pieces.tobytes()
        return whole.tobytes()

    with connected(kind, hosts) as ranks:
        (total,) = set(run(ranks, work))
        assert max(len(t._channels) for t in ranks) <= 3 * 5  # five doublings
    np.testing.assert_allclose(np.frombuffer(total), rows.sum(axis=0), atol=1e-12)
    assert sum(crossed) == 2 * (len(set(hosts)) - 1) * rows[0].nbytes  # the least that an allreduce can send


@pytest.mark.parametrize("size", [1, 2, 3, 6, 8, 13])
def test_bruck_allgather_is_correct_and_free_of_deadlock(size: int) -> None:
    bounds = (0, *np.cumsum(np.arange(size) % 3).tolist())
    check_allgather(BruckAllgather(bounds), size, bounds[-1], 1, bounds)

"""Tests for individual topologies, their spectra, and compressed and asynchronous gossip."""

from __future__ import annotations

import math
import threading
from dataclasses import dataclass

import numpy as np
import pytest

from sparkdl.comm import compress, gossip, in_process_group
from sparkdl.comm.gossip import Topology
from sparkdl.comm.gossip.base import Neighbours
from sparkdl.comm.gossip.exchange import Mixer
from sparkdl.comm.gossip.mixing import compressed_gossip_average, init_compressed_gossip_state, push_sum_average
from sparkdl.comm.gossip.pairwise import BipartitePairing, answer_exchange, notify_averaging_done, start_exchange
from sparkdl.comm.gossip.weights import check_topology, mixing_matrix, mixing_weights
from sparkdl.core.gossip import find_peers
from tests.support.ranks import group, on_ranks, run
from tests.support.topologies import check_ranks_agree_on_topology, gossip_average, spectral_gap


def test_neighbors_are_sorted_by_distance():
    assert gossip.Ring()(0, 0, 5) == ((1, 4), (4, 1))
    assert gossip.Ring()(0, 1, 2) == ((0,), (0,))
    assert gossip.Ring("right")(0, 4, 5) == ((0,), (3,))
    assert gossip.Ring("left")(0, 4, 5) == ((3,), (0,))
    assert gossip.Torus()(0, 0, 12).targets == (1, 3, 4, 8)  # 3 rows of 4
    assert gossip.Torus()(0, 5, 7).targets == (6, 4)
    assert gossip.Star()(3, 0, 4).targets == (1, 2, 3)
    assert gossip.Star()(3, 2, 4).targets == (0,)
    assert gossip.Full()(0, 2, 4) == ((3, 0, 1), (1, 0, 3))
    assert gossip.Exponential()(0, 1, 10) == ((2, 3, 5, 9), (0, 9, 7, 3))
    assert [gossip.OnePeerExponential()(step, 0, 8).targets for step in range(4)] == [(1,), (2,), (4,), (1,)]
    assert gossip.Hierarchical(group=2)(0, 3, 6).targets == (2,)
    assert gossip.Hierarchical(group=2)(1, 3, 6).targets == (5, 1)
    assert gossip.Hierarchical(group=2)(1, 3, 5).targets == (1,)  # the third group has no second rank


def test_random_pairs_are_mutual_and_uniform():
    met = np.zeros((6, 6))
    for step in range(600):
        for rank in range(6):
            (partner,) = gossip.RandomPairs(1)(step, rank, 6).targets
            assert gossip.RandomPairs(1)(step, partner, 6).targets == (rank,)
            met[rank, partner] += 1
    np.testing.assert_allclose(met + 120 * np.eye(6), 120, atol=50)
    assert sum(not gossip.RandomPairs(1)(0, rank, 7).targets for rank in range(7)) == 1


@pytest.mark.parametrize(("size", "rho"), [(8, 0.805), (16, 0.949), (32, 0.987), (64, 0.997)])
def test_spectral_radius_of_the_ring(size, rho):
    """(1 + 2 cos(2 pi / n)) / 3."""
    result = 1 - spectral_gap(mixing_matrix(gossip.Ring(), size))
    assert result == pytest.approx((1 + 2 * math.cos(2 * math.pi / size)) / 3, abs=1e-12)
    assert result == pytest.approx(rho, abs=5e-4)


@pytest.mark.parametrize("rounds", range(1, 8))
def test_spectral_gap_of_the_exponential_graph(rounds):
    gap = spectral_gap(mixing_matrix(gossip.Exponential(), 1 << rounds))
    assert gap == pytest.approx(2 / (1 + rounds), abs=1e-12)


def test_full_graph_averages_in_one_step():
    for size in (1, 2, 9):
        np.testing.assert_allclose(mixing_matrix(gossip.Full(), size), np.full((size, size), 1 / size), atol=1e-15)
        assert spectral_gap(mixing_matrix(gossip.Full(), size)) == pytest.approx(1, abs=1e-12)


def test_one_peer_exponential_is_exact_only_for_powers_of_two():
    for size in range(2, 35):
        product = np.eye(size)
        for step in range((size - 1).bit_length()):
            product = mixing_matrix(gossip.OnePeerExponential(), size, step) @ product
        exact = np.abs(product - 1 / size).max() < 1e-12
        assert bool(exact) is (size & (size - 1) == 0), size


def test_metropolis_weights_of_a_star():
    assert mixing_weights(gossip.Star(), 0, 2, 5) == (1 - 1 / 5, (1 / 5,))
    own, others = mixing_weights(gossip.Star(), 0, 0, 5)
    assert own == pytest.approx(1 / 5)
    assert others == (1 / 5,) * 4
    assert mixing_weights(gossip.Star(), 0, 2, 5, "column") == (1 / 2, (1 / 5,))


@pytest.mark.usefixtures("one_core")
def test_only_push_sum_finds_the_mean_on_an_unbalanced_graph():
    start, topology = np.arange(6.0), gossip.RandomOut(2, seed=4)

    def work(t):
        x, z, weight = start[[t.rank]].copy(), start[[t.rank]].copy(), 1.0
        for step in range(80):
            gossip_average(t, topology, x, step)
            weight = push_sum_average(t, topology, z, weight, step)
        return x[0], z[0] / weight

    with group("inproc", 6) as transports:
        plain, push = zip(*run(transports, work), strict=True)
    np.testing.assert_allclose(push, 2.5, atol=1e-12)
    assert abs(np.mean(plain) - 2.5) > 0.01


@dataclass(frozen=True)
class ExplicitTopology(Topology):
    """A topology defined by explicit neighbor lists."""

    rows: tuple[Neighbours, ...]

    def __call__(self, step, rank, size):
        return self.rows[rank]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([((1,), ()), ((), ())], "rank 0 sends to rank 1, which does not expect it"),
        ([((), ()), ((), (0,))], "rank 1 expects rank 0, which does not send to it"),
        ([((0,), (0,)), ((), ())], r"neighbours \(0,\) of rank 0 must be other ranks, each once"),
        ([((2,), ()), ((), ())], r"neighbours \(2,\) of rank 0 must be other ranks, each once"),
        ([((1,), ()), ((), (0,))], "metropolis weights: the column of rank 0 sums to 1.5, not 1. Use push-sum"),
    ],
)
def test_invalid_graphs_are_rejected(rows, message):
    with pytest.raises(ValueError, match=message):
        check_topology(ExplicitTopology(tuple(Neighbours(*row) for row in rows)), len(rows))


def test_mismatched_seeds_are_detected_before_mixing():
    def work(t):
        with pytest.raises(ValueError, match=r"rank \d, step 0: RandomPairs\(seed=\d\) expects messages from"):
            check_ranks_agree_on_topology(t, gossip.RandomPairs(seed=t.rank), 0)

    with group("inproc", 2) as transports:
        run(
            transports, lambda t: check_ranks_agree_on_topology(t, gossip.RandomPairs(seed=t.rank), 0)
        )  # two are always a pair
    with group("inproc", 3) as transports:
        seeds = (0, 1, 0)
        partners = [gossip.RandomPairs(seed)(0, rank, 3).targets for rank, seed in enumerate(seeds)]
        assert partners[1] != gossip.RandomPairs(0)(0, 1, 3).targets
        outcomes = run(transports, lambda t: _outcome(t, gossip.RandomPairs(seeds[t.rank])))
    assert any("All ranks must have the same topology and seed" in outcome for outcome in outcomes)


def _outcome(t, topology):
    try:
        check_ranks_agree_on_topology(t, topology, 0)
    except ValueError as error:
        return str(error)
    return ""


def test_invalid_arguments_are_rejected():
    with pytest.raises(ValueError, match="direction must be one of 'both', 'left', 'right'"):
        gossip.Ring("up")
    with pytest.raises(ValueError, match="group must be an integer"):
        gossip.Hierarchical(group=0)
    with pytest.raises(ValueError, match="seed must be an integer"):
        gossip.RandomPairs(-1)


@pytest.mark.long
def test_network_transports_match_in_process_transport():
    """The vectors exceed the transports' buffers."""

    def work(t):
        vec, weight = np.random.default_rng(t.rank).standard_normal(300_000), 1.0
        state = init_compressed_gossip_state(compress.TopK(), vec)
        for topology in (gossip.Full(), gossip.Exponential(), gossip.RandomPairs(), gossip.Star()):
            gossip_average(t, topology, vec, 0)
            weight = push_sum_average(t, topology, vec, weight, 0)
        compressed_gossip_average(t, gossip.Ring(), compress.TopK(), vec, state, 0, 0)
        return vec

    with group("inproc", 4) as threads:
        expected = run(threads, work)
    for kind in ("tcp", "shm"):
        with group(kind, 4) as transports:
            assert all(map(np.array_equal, run(transports, work), expected)), kind


# ---- compressed


@pytest.mark.long
@pytest.mark.parametrize(
    ("compressor", "rate", "steps"),
    [
        (compress.Uncompressed(), 1.0, 60),
        (compress.Int8(), 0.9, 80),
        (compress.TopK(0.2), 0.2, 500),
        (compress.RandomK(0.2), 0.2, 500),
        (compress.OneBit(), 0.2, 500),
        (compress.PowerSGD(1), 0.2, 500),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, compress.Compressor) else "",
)
@pytest.mark.usefixtures("one_core")
def test_compressed_mixing_reaches_the_mean(compressor, rate, steps):
    start = np.random.default_rng(3).standard_normal((4, 40))

    def work(t):
        vec, seen = start[t.rank].copy(), []
        state = init_compressed_gossip_state(compressor, vec, [Segment()])
        for step in range(steps):
            traffic = compressed_gossip_average(t, gossip.Ring(), compressor, vec, state, 0, step, rate)
            seen.append(vec.copy())
        assert traffic.dense == 2 * vec.nbytes
        return seen

    with group("inproc", 4) as transports:
        seen = np.array(run(transports, work))
    mean = start.mean(axis=0)
    np.testing.assert_allclose(seen.mean(axis=0), np.tile(mean, (steps, 1)), atol=1e-12)
    np.testing.assert_allclose(seen[:, -1], np.tile(mean, (4, 1)), atol=1e-4)


class Segment:
    name, start, stop, shape = "W", 0, 40, (5, 8)


def test_compressed_mixing_needs_a_static_graph():
    (t,) = in_process_group(1)
    state = init_compressed_gossip_state(compress.TopK(), np.zeros(3))
    with pytest.raises(ValueError, match="same neighbours in every step; RandomPairs"):
        compressed_gossip_average(t, gossip.RandomPairs(), compress.TopK(), np.zeros(3), state, 0, 0)


# ---- asynchronous


def test_even_ranks_are_active():
    roles = BipartitePairing(seed=2)
    assert [roles.initiates_exchanges(rank) for rank in range(4)] == [True, False, True, False]
    assert list(roles.peers(2, 6)) == [1, 3, 5]
    assert list(roles.peers(3, 5)) == [0, 2, 4]
    assert {roles.draw_partner(step, 0, 6) for step in range(50)} == {1, 3, 5}
    assert roles.draw_partner(0, 0, 1) is None


@pytest.mark.parametrize("size", [2, 5, 6])
@pytest.mark.quick_sample
def test_asynchronous_averaging_keeps_the_sum_and_agrees(size):
    """Each rank also applies local updates during the exchanges."""
    roles, steps = BipartitePairing(), 150
    edges = {
        (a, b): in_process_group(2) for a in range(size) if roles.initiates_exchanges(a) for b in roles.peers(a, size)
    }
    vecs = np.random.default_rng(size).standard_normal((size, 200))
    locks = [threading.Lock() for _ in range(size)]
    whole, updated = vecs.sum(axis=0), []
    barrier = threading.Barrier(size, action=lambda: updated.append(np.ptp(vecs, axis=0)))

    def work(rank):
        if not roles.initiates_exchanges(rank):
            threads = [
                threading.Thread(target=serve, args=(edges[peer, rank][1], rank)) for peer in roles.peers(rank, size)
            ]
            for thread in threads:
                thread.start()
        for step in range(steps):
            if step == 100:
                barrier.wait()
            if step < 100:
                with locks[rank]:
                    vecs[rank] += 0.25  # exact, so that the sum stays comparable
            if roles.initiates_exchanges(rank):
                peer = roles.draw_partner(step, rank, size)
                start_exchange(edges[rank, peer][0], 1, Mixer([vecs[rank]], locks[rank]).mix)
        if roles.initiates_exchanges(rank):
            for peer in roles.peers(rank, size):
                notify_averaging_done(edges[rank, peer][0], 1)
        else:
            for thread in threads:
                thread.join()

    def serve(t, rank):
        while answer_exchange(t, 0, Mixer([vecs[rank]], locks[rank]).mix):
            pass

    on_ranks(size, work)
    np.testing.assert_allclose(vecs.sum(axis=0), whole + size * 25, rtol=1e-12)
    assert (np.ptp(vecs, axis=0) <= updated[0] + 1e-12).all()  # after the last update, averaging only brings together
    if size == 2:
        np.testing.assert_array_equal(vecs[0], vecs[1])


@pytest.mark.parametrize(("is_rounded", "tolerance"), [(False, 1e-12), (True, 2**-8)])
def test_weights_and_optimizer_state_mix_by_the_same_matrix(is_rounded, tolerance):
    start = np.random.default_rng(0).random((2, 5, 7))
    ring = (np.eye(5) + np.roll(np.eye(5), 1, 0) + np.roll(np.eye(5), -1, 0)) / 3
    vectors = start.astype(np.float32 if is_rounded else np.float64)

    def work(t):
        Mixer(list(vectors[:, t.rank]), is_rounded=is_rounded).mix(t, find_peers(gossip.Ring(), 0, t.rank, t.size))

    with group("inproc", 5) as transports:
        run(transports, work)
    np.testing.assert_allclose(vectors, ring @ start, rtol=0, atol=tolerance)

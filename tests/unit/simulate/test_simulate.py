"""Test the simulator against closed-form results and simpler reference simulations."""

from __future__ import annotations

import dataclasses
import math
import pickle
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pytest

from sparkdl.comm import gossip
from sparkdl.comm.compress import QSGD, Float16, Int8, OneBit, PowerSGD, RandomK, TopK, Uncompressed
from sparkdl.comm.compress.traffic import estimate_compression_traffic
from sparkdl.comm.cost import (
    COSTS,
    LinkCost,
    choose_best_segment_bytes,
    hierarchical_allreduce_cost,
    shared_memory_allreduce_cost,
)
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.comm.schedules.base import list_schedule_steps
from sparkdl.comm.topology import RankPlacement
from sparkdl.simulate import SimulatedStrategy
from sparkdl.simulate.choice import resolve_algorithm
from sparkdl.simulate.cluster import ETHERNET, Cluster, ComputeTimeModel
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.simulate.delivery import SimulatedMessage, simulate_message_delivery
from sparkdl.simulate.gossip import SimulatedAsyncGossip, SimulatedGossip
from sparkdl.simulate.hogwild import SimulatedHogwild
from sparkdl.simulate.lockstep import ROTATIONAL, compute_finish_times, vectorize_schedule, vectorize_symmetric_schedule
from sparkdl.simulate.pipeline import SimulatedPipeline
from sparkdl.simulate.ports import simulate_collective_finish_times
from sparkdl.simulate.run import simulate
from sparkdl.simulate.server import SimulatedServers
from sparkdl.simulate.synchronous import SimulatedAllReduce, SimulatedAveraging, SimulatedDriverAggregation
from tests.support.case_groups import within
from tests.support.collectives import simulate_schedule_seconds as simulate_schedule

N = 25e6
STEP = ComputeTimeModel(0.1)
MESSAGE_S = ETHERNET.alpha + N * ETHERNET.beta


class Tensor(NamedTuple):
    name: str
    start: int
    stop: int
    shape: tuple[int, ...]


def step_s(mode, cluster, compute=STEP, **settings):
    return simulate(mode, cluster, compute, N, **settings).throughput.step_s


# ---- collectives


@within("size", [1, 2, 3, 4, 7, 8, 16])
@pytest.mark.parametrize("name", ALLREDUCE)
def test_step_time_is_compute_plus_allreduce_cost(name, size):
    segment = choose_best_segment_bytes(size, N, ETHERNET) if name == "chain" else 1 << 19
    expected = 0.1 + COSTS[name](size, N, ETHERNET, segment)
    assert step_s(SimulatedAllReduce(name), Cluster(size), steps=3) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("name", ["ring", "rabenseifner", "recursive_doubling", "tree"])
@pytest.mark.parametrize("size", [512, pytest.param(1024, marks=pytest.mark.long)])
def test_allreduce_of_many_ranks_takes_as_long_as_the_formula(name, size):
    expected = 0.1 + COSTS[name](size, N, ETHERNET, 1 << 19)
    assert step_s(SimulatedAllReduce(name), Cluster(size), steps=1) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("hosts", "per_host"), [(2, 4), (4, 2), (8, 4)])
@pytest.mark.parametrize("leaders", ["one", "all"])
def test_hierarchical_allreduce_shares_the_port_of_a_host(hosts, per_host, leaders):
    within = LinkCost(5e-6, 1e-10, 1e-10)
    cluster = Cluster(hosts * per_host, per_host=per_host, within=within)
    count = 1 if leaders == "one" else per_host
    expected = 0.1 + hierarchical_allreduce_cost(
        RankPlacement.from_host_names(cluster.host_index_by_rank), N, within, ETHERNET, count
    )
    name = "hierarchical" if leaders == "one" else "hierarchical_sliced"
    assert step_s(SimulatedAllReduce(name), cluster, steps=3) == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("name", ALLREDUCE)
@pytest.mark.parametrize("size", [2, 3, 4, 8, 13])
def test_event_simulation_matches_the_cost_module(name, size):
    count, segment = 960 * size, 100 * size
    plans = [list_schedule_steps(ALLREDUCE[name], rank, size, count, segment) for rank in range(size)]
    ends = simulate_collective_finish_times(plans, 4, Cluster(size), np.zeros(size))
    expected = simulate_schedule(ALLREDUCE[name], size, count, segment, 4, lambda a, b: ETHERNET)
    assert max(ends) == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize(("size", "per_host"), [(2, 1), (2, 3), (3, 3), (4, 3), (8, 1), (13, 3)])
@pytest.mark.parametrize("schedule", ROTATIONAL, ids=lambda s: s.__name__)
def test_vectorized_ring_matches_event_simulation(schedule, size, per_host):
    cluster = Cluster(size, per_host=per_host, within=LinkCost(1e-6, 1e-10, 1e-10))
    count, segment, starts = 24 * size, 10, np.random.default_rng(size).random(size) * 1e-3
    plans = [list_schedule_steps(schedule, rank, size, count, segment) for rank in range(size)]
    rotated, result = (
        vectorize_symmetric_schedule(schedule, count, segment, 4, cluster),
        vectorize_schedule(plans, 4, cluster),
    )
    for a, b in zip(rotated, result, strict=True):
        for x, y in zip(a, b, strict=True):
            np.testing.assert_allclose(x, y, rtol=1e-15)
    np.testing.assert_allclose(
        compute_finish_times(rotated, starts), simulate_collective_finish_times(plans, 4, cluster, starts), rtol=1e-12
    )


@pytest.mark.parametrize("name", ["recursive_doubling", "rabenseifner"])
def test_lockstep_schedules_are_vectorized(name):
    plans = [list_schedule_steps(ALLREDUCE[name], rank, 8, 800, 1) for rank in range(8)]
    starts = np.random.default_rng(1).random(8) * 1e-4
    rows = vectorize_schedule(plans, 4, Cluster(8))
    np.testing.assert_allclose(
        compute_finish_times(rows, starts), simulate_collective_finish_times(plans, 4, Cluster(8), starts), rtol=1e-12
    )
    assert vectorize_schedule(plans, 4, Cluster(8, per_host=2)) is None  # a host's ranks all send out at once
    odd = [list_schedule_steps(ALLREDUCE[name], rank, 6, 800, 1) for rank in range(6)]
    assert vectorize_schedule(odd, 4, Cluster(6)) is None


def test_a_late_rank_delays_a_ring_by_as_much_as_it_is_late():
    collective, starts = AllreduceSimulator("ring", Cluster(16), N), np.zeros(16)
    together = collective.simulate_finish_times(starts).max()
    starts[5] = 10 * together
    np.testing.assert_allclose(collective.simulate_finish_times(starts), 11 * together, rtol=1e-9)


def test_sent_bytes_match_the_formulas():
    for name, share in (("ring", 2 * 7 / 8), ("rabenseifner", 2 * 7 / 8), ("recursive_doubling", 3), ("star", 14 / 8)):
        report = simulate(SimulatedAllReduce(name), Cluster(8), STEP, N, steps=1)
        assert report.throughput.sent_bytes == pytest.approx(share * N, rel=1e-5)
    assert simulate(SimulatedAveraging(5), Cluster(8), STEP, N).throughput.sent_bytes == pytest.approx(
        2 * 7 / 8 * N / 5, rel=1e-5
    )
    assert simulate(SimulatedAveraging(5), Cluster(1), STEP, N).throughput.sent_bytes == 0


@pytest.mark.long
@pytest.mark.parametrize("size", [8, 64, 512, 4096])
@pytest.mark.parametrize("name", ["ring", "rabenseifner", "recursive_doubling", "tree", "star"])
def test_allreduce_of_up_to_4096_ranks_takes_as_long_as_the_formula(name, size):
    expected = COSTS[name](size, N, ETHERNET, 1)
    assert step_s(SimulatedAllReduce(name), Cluster(size), ComputeTimeModel(1e-9), steps=1) == pytest.approx(
        expected, rel=0.01
    )


@pytest.mark.parametrize("size", [2, 8, 64, 4096])
def test_auto_takes_the_cheapest_butterfly_and_fastest_the_cheapest_of_all(size):
    """The 10% tolerance covers the power-of-two size grid and the preference for rings."""
    for nbytes in (100, 1e5, 25e6):
        segment = choose_best_segment_bytes(size, nbytes, ETHERNET)
        costs = {name: cost(size, nbytes, ETHERNET, segment) for name, cost in COSTS.items()}
        least = min(costs["rabenseifner"], costs["recursive_doubling"])
        assert costs[resolve_algorithm("auto", Cluster(size), nbytes)] <= 1.1 * least
        assert costs[resolve_algorithm("fastest", Cluster(size), nbytes)] <= 1.1 * min(costs.values())
    assert resolve_algorithm("ring", Cluster(size), N) == "ring"
    assert resolve_algorithm("auto", Cluster(size, per_host=size), N) == "shared"


def test_shared_memory_time_matches_the_formula():
    within = LinkCost(5e-6, 1e-10, 1e-10)
    cluster = Cluster(8, per_host=4, within=within)
    expected = 0.1 + shared_memory_allreduce_cost(
        RankPlacement.from_host_names(cluster.host_index_by_rank), N, within, ETHERNET
    )
    report = simulate(SimulatedAllReduce("shared"), cluster, STEP, N)
    assert report.throughput.step_s == pytest.approx(expected)
    assert report.throughput.sent_bytes == pytest.approx(N / 4)  # a quarter of a host's vector to the other and back


# ---- overlap


def test_buckets_overlap_the_backward_pass():
    """Fast buckets expose only the last transfer. Slow buckets queue up behind the first."""
    compute = ComputeTimeModel(0.3)
    few = COSTS["ring"](8, N / 4, ETHERNET, 1)
    assert few < 0.2 / 4  # a quarter of the backward pass
    assert step_s(SimulatedAllReduce("ring", N / 4), Cluster(8), compute) == pytest.approx(0.3 + few, rel=0.01)
    slow = ETHERNET._replace(beta=2e-8)
    long = COSTS["ring"](8, N / 4, slow, 1)
    expected = 0.1 + 0.2 / 4 + 4 * long  # from the first bucket on nothing but messages
    assert step_s(SimulatedAllReduce("ring", N / 4), Cluster(8, slow), compute) == pytest.approx(expected, rel=0.01)
    best = min(step_s(SimulatedAllReduce("ring", b), Cluster(8), compute) for b in (0, 1 << 20, 4 << 20, 16 << 20))
    assert step_s(SimulatedAllReduce("ring", None), Cluster(8), compute) == pytest.approx(best)
    assert step_s(SimulatedAllReduce("ring", None), Cluster(1), compute) == pytest.approx(0.3)


# ---- compressors


@pytest.mark.parametrize("size", [2, 8, 64])
@pytest.mark.parametrize(
    "compressor",
    [Float16(), Int8(), OneBit(), TopK(0.01), RandomK(0.01), PowerSGD(2), QSGD()],
    ids=lambda c: type(c).__name__,
)
def test_compressed_traffic_matches_break_even(compressor, size):
    segments = (Tensor("w", 0, 1000 * 1250, (1000, 1250)),)
    report = simulate(SimulatedAllReduce("ring", 0, compressor), Cluster(size), STEP, 5e6, segments=segments)
    predicted = estimate_compression_traffic(compressor, 1000 * 1250, 4, size, segments).sent
    small = 2 * 16 * size  # the rest of the step vector, and lengths of messages
    assert report.throughput.sent_bytes == pytest.approx(predicted, rel=0.01, abs=small)
    dense = simulate(SimulatedAllReduce("ring"), Cluster(size), STEP, 5e6).throughput
    ratio = report.throughput.sent_bytes / dense.sent_bytes
    alphas = 0.1 + 6 * size * ETHERNET.alpha
    assert report.throughput.step_s <= alphas + ratio * (dense.step_s - 0.1) * 1.01


def test_compressed_gossip_and_servers_send_less():
    topk = TopK(0.01)
    nbytes = topk.compressed_nbytes(int(N / 4), 4)
    gossiped = simulate(SimulatedGossip(gossip.Ring(), compressor=topk), Cluster(8), STEP, N).throughput
    assert gossiped.sent_bytes == pytest.approx(2 * nbytes)
    served = simulate(SimulatedServers("bsp", compressor=topk), Cluster(8), STEP, N).throughput
    assert served.sent_bytes == pytest.approx(N + nbytes)


# ---- averaging


@pytest.mark.parametrize("period", [1, 4, 10])
def test_averaging_pays_for_communication_once_a_period(period):
    shares = COSTS["ring"](16, 16, ETHERNET, 1)  # the sample counts are exchanged first
    expected = 0.1 + (shares + COSTS["ring"](16, N, ETHERNET, 1)) / period
    report = simulate(SimulatedAveraging(period), Cluster(16), STEP, N, steps=20)
    assert report.throughput.step_s == pytest.approx(expected, rel=0.01)
    assert report.staleness == ((period - 1) / 2, period - 1)


def test_everyone_waits_for_the_slowest():
    """The expected maximum of P exponential times is (1 + 1/2 + ... + 1/P) times their mean."""
    harmonic = sum(1 / k for k in range(1, 65))
    compute = ComputeTimeModel(1.0, "exponential")
    report = simulate(
        SimulatedAllReduce("recursive_doubling"), Cluster(64, LinkCost(1e-9, 0, 0)), compute, 4, steps=4000
    )
    assert report.throughput.step_s == pytest.approx(harmonic, rel=0.01)
    # The sum of 100 step times is approximately normal.
    report = simulate(
        SimulatedAveraging(100, "recursive_doubling"), Cluster(64, LinkCost(1e-9, 0, 0)), compute, 4, steps=5000
    )
    assert 1.15 < report.throughput.step_s < 1.35


def test_stragglers_slow_only_synchronous_strategies():
    compute, cluster = ComputeTimeModel(0.1, stragglers=1, slowdown=3), Cluster(8, LinkCost(1e-6, 1e-12, 0))
    assert step_s(SimulatedAllReduce(), cluster, compute) == pytest.approx(0.3, rel=0.01)
    assert step_s(SimulatedAveraging(4), cluster, compute) == pytest.approx(0.3, rel=0.01)
    assert step_s(SimulatedServers("bsp"), cluster, compute) == pytest.approx(0.3, rel=0.01)
    assert step_s(SimulatedServers("ssp", 3), cluster, compute, steps=60) == pytest.approx(0.3, rel=0.05)
    # 7 workers at full speed, one at a third: 8 / (7 + 1/3) of a step.
    assert step_s(SimulatedServers(), cluster, compute, steps=60) == pytest.approx(0.1 * 8 / (7 + 1 / 3), rel=0.01)


def test_step_time_is_the_expected_maximum_of_lognormal_times():
    """E max of P draws is the integral of 1 - F(x)^P."""
    cv, x = 0.4, np.linspace(0, 20, 20_001)
    sigma = np.sqrt(np.log1p(cv**2))
    cdf = np.array(
        [0.5 * (1 + math.erf(z / math.sqrt(2))) for z in (np.log(np.maximum(x, 1e-12)) + sigma**2 / 2) / sigma]
    )
    for size in (8, 64):
        largest = np.sum(1 - cdf**size) * (x[1] - x[0])
        fast = Cluster(size, LinkCost(1e-9, 0, 0))
        report = simulate(
            SimulatedAllReduce("recursive_doubling"), fast, ComputeTimeModel(1.0, "lognormal", cv=cv), 4, steps=3000
        )
        assert report.throughput.step_s == pytest.approx(largest, rel=0.01)
        assert report.throughput.waiting == pytest.approx(1 - 1 / largest, abs=0.01)


# ---- through the driver


@pytest.mark.parametrize(("size", "depth", "fan_in"), [(8, 1, 8), (8, 2, 3), (64, 2, 8), (4096, 3, 16), (4096, 12, 2)])
def test_driver_jobs_cost_a_broadcast_and_a_tree_reduction(size, depth, fan_in):
    mode = SimulatedDriverAggregation(0.1, 120e6, depth=depth)
    block, levels = 4 << 20, size.bit_length()
    out = levels * (50e-6 + block * 8e-10) + (N - block) * 8e-10
    up = depth * (0.1 + fan_in * (50e-6 + N * (8e-10 + 1 / 120e6)))
    assert step_s(mode, Cluster(size)) == pytest.approx(0.1 + out + up, rel=0.01)
    free = step_s(SimulatedDriverAggregation(0.1, 120e6), Cluster(size))
    assert free <= step_s(mode, Cluster(size))
    rounds = simulate(SimulatedDriverAggregation(0.1, 120e6, period=5, depth=depth), Cluster(size), STEP, N)
    assert rounds.throughput.step_s == pytest.approx(0.1 + (out + up) / 5, rel=0.01)
    assert rounds.staleness == (2, 4)


def test_averaging_optimizer_state_multiplies_traffic():
    for mode in (SimulatedDriverAggregation(0.1, 120e6, depth=1, slots=True), SimulatedAveraging(1, slots=True)):
        plain = dataclasses.replace(mode, slots=False)
        three = simulate(mode, Cluster(8), STEP, N, slots=2).throughput
        one = simulate(plain, Cluster(8), STEP, N, slots=2).throughput
        assert three.sent_bytes == pytest.approx(3 * one.sent_bytes, rel=1e-5)
        assert three.step_s > one.step_s


@pytest.mark.parametrize(("microbatches", "late"), [(1, 3), (2, 2), (4, 1)])
def test_pipeline_has_a_bubble_or_stale_weights(microbatches, late):
    """Four synchronous stages idle for three microbatches. Asynchronous stages are stale instead."""
    fast = Cluster(4, LinkCost(1e-9, 0, 0))
    waiting = simulate(SimulatedPipeline(4, microbatches), fast, STEP, N)
    assert waiting.throughput.step_s == pytest.approx(0.1 * (microbatches + 3) / microbatches, rel=1e-3)
    assert waiting.staleness == (0, 0)
    flowing = simulate(SimulatedPipeline(4, microbatches, asynchronous=True), fast, STEP, N)
    assert flowing.throughput.step_s == pytest.approx(0.1, rel=1e-3)
    assert flowing.staleness.most == late


@pytest.mark.parametrize(
    ("loads", "microbatches", "waiting", "flowing"),
    [((1, 3), 4, (3 * 3 + 4) / 4 / 2, 1.5), ((2, 0), 8, 2.0, 2.0), ((1, 1), 2, 1.5, 1.0)],
)
def test_the_slowest_stage_sets_the_pace(loads, microbatches, waiting, flowing):
    """M microbatches with stage times t_s take (M - 1) max t_s + sum t_s, or M max t_s if asynchronous."""
    fast = Cluster(2, LinkCost(0, 0, 0))
    for asynchronous, expected in ((False, waiting), (True, flowing)):
        mode = SimulatedPipeline(2, microbatches, asynchronous=asynchronous, loads=loads)
        assert simulate(mode, fast, STEP, N).throughput.step_s == pytest.approx(0.1 * expected)


def test_activation_transfers_add_to_pipeline_time():
    """A stage computes for 25 ms per microbatch, and a transfer takes 10 or 50 ms."""
    link = Cluster(2, LinkCost(0, 1e-9, 0))
    for nbytes, expected in ((10e6, 3 * 0.025 + 2 * 0.025 + 2 * 0.01), (50e6, 3 * 0.05 + 2 * 0.025 + 2 * 0.05)):
        result = simulate(SimulatedPipeline(2, 4, message_bytes=nbytes), link, STEP, 0).throughput
        assert result.step_s == pytest.approx(expected, rel=1e-3)
        assert result.sent_bytes == pytest.approx(4 * nbytes, rel=1e-3)  # each of two sends four


def test_few_rows_make_few_microbatches():
    assert [SimulatedPipeline(4).resolve_microbatch_count(4, rows).microbatches for rows in (1, 4, 8, 1000)] == [
        1,
        2,
        4,
        16,
    ]


def test_replica_allreduce_overlaps_the_last_microbatch():
    """The last backward pass takes 0.1 s * 2/3 / 4 = 16.7 ms."""
    slow = Cluster(4, LinkCost(1e-9, 1e-9, 0))
    after, during, smaller = (
        simulate(SimulatedPipeline(2, 4, bucket_bytes=nbytes, compressor=c), slow, STEP, 80e6).throughput
        for nbytes, c in ((0.0, Uncompressed()), (4e6, Uncompressed()), (0.0, Int8()))
    )
    assert after.step_s == pytest.approx(0.1 * 5 / 4 + 0.04, rel=1e-3)  # 2 (P - 1) / P of 40 MB for two replicas
    assert after.step_s - during.step_s == pytest.approx(0.1 * 2 / 3 / 4 * 9 / 10, rel=1e-2)
    assert smaller.sent_bytes == pytest.approx(after.sent_bytes / 4, rel=2e-2)
    best = simulate(SimulatedPipeline(2, 4, bucket_bytes=None), slow, STEP, 80e6).throughput
    assert best.step_s <= during.step_s


# ---- gossip


@pytest.mark.parametrize(
    ("topology", "messages"),
    [
        (gossip.Ring(), 2),
        (gossip.Ring("left"), 1),
        (gossip.OnePeerExponential(), 1),
        (gossip.RandomPairs(), 1),
        (gossip.Exponential(), 4),
    ],
    ids=str,
)
def test_gossip_takes_compute_and_its_messages(topology, messages):
    report = simulate(SimulatedGossip(topology), Cluster(16), STEP, N, steps=5)
    fold_in = N * ETHERNET.gamma
    # The port takes the next message once the last has been folded in.
    assert report.throughput.step_s == pytest.approx(0.1 + messages * (MESSAGE_S + fold_in), rel=0.01)
    assert report.throughput.sent_bytes == messages * N


def test_gossip_waits_for_neighbours_alone():
    """Delays spread by one rank a step."""
    starts = np.zeros(9)
    starts[4] = 1.0
    rows = [[SimulatedMessage(rank, peer, 0) for peer in gossip.Ring()(0, rank, 9).targets] for rank in range(9)]
    ends = simulate_message_delivery(rows, Cluster(9, LinkCost(1e-6, 0, 0)), starts)
    assert [end > 0.5 for end in ends] == [False, False, False, True, True, True, False, False, False]


def test_asynchronous_gossip_delays_only_active_workers():
    """Active workers wait for two messages and their reductions per step. Passive workers never wait."""
    swap = 2 * (MESSAGE_S + N * ETHERNET.gamma)
    report = simulate(SimulatedAsyncGossip(), Cluster(2), STEP, N, batch=5, steps=20)
    assert report.throughput.samples_per_s == pytest.approx(5 * (1 / (0.1 + swap) + 1 / 0.1), rel=0.01)
    assert report.throughput.sent_bytes == pytest.approx(2 * N * 0.1 / (0.2 + swap), rel=0.01)
    alone = simulate(SimulatedAsyncGossip(), Cluster(1), STEP, N).throughput
    assert (alone.efficiency, alone.sent_bytes) == (pytest.approx(1), 0)
    # One passive worker for two active ones, and swaps that outlast all else: its ports are busy all the time, each way
    # with one message a swap, the way in with folding it in as well.
    busy = simulate(SimulatedAsyncGossip(), Cluster(3), ComputeTimeModel(1e-6), N, steps=200).throughput
    fold_in = N * ETHERNET.gamma
    asked = 1 / (MESSAGE_S + fold_in)
    assert busy.samples_per_s - 1e6 == pytest.approx(asked, rel=0.01)


def test_asynchronous_gossip_does_not_wait_for_stragglers():
    compute, cluster = ComputeTimeModel(0.1, stragglers=1, slowdown=5), Cluster(8, LinkCost(1e-6, 0, 0))
    assert step_s(SimulatedAsyncGossip(), cluster, compute) == pytest.approx(0.1 * 8 / 7.2, rel=0.01)
    assert step_s(SimulatedGossip(gossip.Full()), cluster, compute) == pytest.approx(0.5, rel=0.01)


def test_ranks_of_a_host_share_its_port():
    pairs = [[SimulatedMessage(rank, (rank + 2) % 4, 1e6)] for rank in range(4)]
    alone = simulate_message_delivery(pairs, Cluster(4, LinkCost(0, 1e-6, 0)), np.zeros(4))
    shared = simulate_message_delivery(pairs, Cluster(4, LinkCost(0, 1e-6, 0), per_host=2), np.zeros(4))
    assert alone == [1.0] * 4
    assert sorted(shared) == [1.0, 1.0, 2.0, 2.0]
    inside = [[SimulatedMessage(rank, rank ^ 1, 1e6)] for rank in range(4)]
    within = Cluster(4, LinkCost(0, 1e-6, 0), per_host=2, within=LinkCost(0, 1e-7, 0))
    assert simulate_message_delivery(inside, within, np.zeros(4)) == pytest.approx([0.1] * 4)


# ---- parameter server


@pytest.mark.long
@pytest.mark.parametrize(("workers", "servers"), [(64, 1), (64, 16), (512, 1), (512, 4), (4096, 16)])
def test_bsp_takes_all_pushes_and_pulls_through_the_servers(workers, servers):
    """A step costs 2 P n beta / m for transfers, P n gamma / m for reduction, and alpha per message."""
    ports = workers * (2 * ETHERNET.alpha + N * (2 * ETHERNET.beta + ETHERNET.gamma) / servers)
    result = step_s(SimulatedServers("bsp", servers=servers), Cluster(workers), steps=10)
    assert result == pytest.approx(0.1 + ETHERNET.alpha + ports, rel=0.01)


@pytest.mark.parametrize("size", [1, 2, 8, 64, 512])
def test_fully_colocated_servers_cost_as_much_as_a_ring(size):
    """P parts, one on each worker: a push and a pull carry (P - 1) / P of the vector through each port, both ways."""
    away = (size - 1) / size
    expected = 0.1 + away * (2 * size * ETHERNET.alpha + N * (2 * ETHERNET.beta + ETHERNET.gamma))
    mode = SimulatedServers("bsp", servers=size, colocated=True)
    report = simulate(mode, Cluster(size), STEP, N, steps=10)
    assert report.throughput.step_s == pytest.approx(expected, rel=0.01, abs=3 * size * ETHERNET.alpha)
    assert report.throughput.sent_bytes == pytest.approx(2 * away * N)


@pytest.mark.parametrize("size", [2, 8])
def test_single_colocated_server_skips_its_own_transfers(size):
    """P - 1 whole pushes, then P - 1 whole pulls; the worker beside the server needs neither."""
    messages = (size - 1) * (2 * ETHERNET.alpha + N * (2 * ETHERNET.beta + ETHERNET.gamma))
    mode = SimulatedServers("bsp", colocated=True)
    assert step_s(mode, Cluster(size), steps=20) == pytest.approx(0.1 + ETHERNET.alpha + messages, rel=0.01)


def test_a_window_pushes_less_often():
    report = simulate(SimulatedServers(window=10), Cluster(1), STEP, N, steps=100)
    assert report.throughput.step_s == pytest.approx(0.1 + (2 * MESSAGE_S + N * ETHERNET.gamma) / 10, rel=0.01)
    assert report.throughput.sent_bytes == pytest.approx(2 * N / 10)


@pytest.mark.parametrize("backup", [0, 1, 3])
def test_backup_workers_hide_stragglers(backup):
    """Of 8 workers, 2 take three times as long: from two backups on they no longer count."""
    compute = ComputeTimeModel(0.1, stragglers=2, slowdown=3)
    mode = SimulatedServers("bsp", backup=backup)
    through = simulate(mode, Cluster(8, LinkCost(1e-9, 0, 0)), compute, 4, steps=50).throughput
    seconds = 0.1 if backup > 2 else 0.3
    assert through.samples_per_s == pytest.approx((8 - backup) / seconds, rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("needed", [4, 12])
def test_backup_step_time_is_bounded_by_order_statistics(needed):
    """A step takes at least H(N + b) - H(b) mean times, the expected N-th of N + b exponential times."""
    size, harmonic = 16, lambda n: sum(1 / k for k in range(1, n + 1))
    compute = ComputeTimeModel(1.0, "exponential")
    mode = SimulatedServers("bsp", backup=size - needed)
    through = simulate(mode, Cluster(size, LinkCost(1e-9, 0, 0)), compute, 4, steps=6000).throughput
    least = harmonic(size) - harmonic(size - needed)
    assert 0.99 * least <= through.step_s * needed / size < harmonic(size)


def test_backup_workers_require_bsp():
    with pytest.raises(ValueError, match='require consistency="bsp"'):
        SimulatedServers("ssp", 2, backup=1)


def test_a_lone_worker_pushes_and_pulls():
    expected = 0.1 + 2 * MESSAGE_S + N * ETHERNET.gamma
    for consistency in ("bsp", "ssp", "async"):
        report = simulate(SimulatedServers(consistency), Cluster(1), STEP, N, steps=20)
        assert report.throughput.step_s == pytest.approx(expected, rel=0.01)
        assert report.staleness == (0, 0)


@pytest.mark.long
@pytest.mark.parametrize(("workers", "nbytes"), [(2, 25e6), (8, 25e6), (64, 1e6)])
def test_an_asynchronous_server_is_a_closed_queueing_network(workers, nbytes):
    """Mean value analysis (Reiser and Lavenberg, 1980), exact for shared stations whatever their service times."""
    push = ETHERNET.alpha + nbytes * (ETHERNET.beta + ETHERNET.gamma)
    pull = ETHERNET.alpha + nbytes * ETHERNET.beta
    queues, rate = [0.0, 0.0], 0.0
    for population in range(1, workers + 1):
        stays = [demand * (1 + queue) for demand, queue in zip((push, pull), queues, strict=True)]
        rate = population / (0.1 + ETHERNET.alpha + sum(stays))
        queues = [rate * stay for stay in stays]
    steps, compute = 60_000 // workers, ComputeTimeModel(0.1, "exponential")
    report = simulate(SimulatedServers(), Cluster(workers), compute, nbytes, batch=10, steps=steps)
    assert report.throughput.samples_per_s == pytest.approx(10 * rate, rel=0.02)
    assert report.staleness.mean == pytest.approx(workers - 1, rel=0.01)


@pytest.mark.parametrize("workers", [2, 8, 32])
def test_bsp_waits_for_all_pushes(workers):
    """All pushes end together, and so do all pulls: they share the server's port."""
    pushes = workers * (ETHERNET.alpha + N * (ETHERNET.beta + ETHERNET.gamma))
    pulls = workers * (ETHERNET.alpha + N * ETHERNET.beta)
    expected = 0.1 + ETHERNET.alpha + pushes + pulls
    assert step_s(SimulatedServers("bsp"), Cluster(workers), steps=20) == pytest.approx(expected, rel=0.01)


def test_ssp_ranges_from_bsp_to_async():
    compute, cluster = ComputeTimeModel(0.1, "lognormal", cv=0.5), Cluster(16)
    ssp = simulate(SimulatedServers("ssp", 0), cluster, compute, N / 100, steps=30)
    assert ssp == simulate(SimulatedServers("bsp"), cluster, compute, N / 100, steps=30)
    loose = simulate(SimulatedServers("ssp", 30), cluster, compute, N / 100, steps=30)
    assert loose == simulate(SimulatedServers("async"), cluster, compute, N / 100, steps=30)
    between = simulate(SimulatedServers("ssp", 2), cluster, compute, N / 100, steps=30)
    assert ssp.throughput.step_s > between.throughput.step_s > loose.throughput.step_s


@pytest.mark.parametrize("slack", [1, 3])
def test_ssp_bounds_staleness(slack):
    """Each of the other P - 1 workers can push at most 2 s + 1 times during one step."""
    compute = ComputeTimeModel(0.01, "exponential")
    report = simulate(SimulatedServers("ssp", slack), Cluster(8, LinkCost(1e-6, 0, 0)), compute, 4, steps=200)
    assert 0 < report.staleness.most <= 7 * (2 * slack + 1)
    free = simulate(SimulatedServers("async"), Cluster(8, LinkCost(1e-6, 0, 0)), compute, 4, steps=200)
    assert free.staleness.mean == pytest.approx(7, rel=0.05)


def test_hogwild_neither_sends_nor_waits():
    """With exponential step times, the mean staleness is P - 1."""
    report = simulate(SimulatedHogwild(), Cluster(8), ComputeTimeModel(0.1, "exponential"), N, batch=3, steps=3000)
    assert report.throughput == pytest.approx((8 * 3 / 0.1, 0.1, 1.0, 0.0, 0.0), rel=0.02)
    assert report.staleness.mean == pytest.approx(7, rel=0.02)
    assert simulate(SimulatedHogwild(), Cluster(1), STEP, N).staleness == (0, 0)


# ---- compute times


@pytest.mark.parametrize("distribution", ["constant", "normal", "lognormal", "exponential"])
def test_compute_times_have_the_stated_moments(distribution):
    times = ComputeTimeModel(0.2, distribution, cv=0.3).sample_step_times(np.random.default_rng(0), 100, 2000)
    assert times.shape == (2000, 100)
    assert times.min() >= 0
    assert times.mean() == pytest.approx(0.2, rel=0.01)
    cv = {"constant": 0.0, "exponential": 1.0}.get(distribution, 0.3)
    assert times.std() / times.mean() == pytest.approx(cv, abs=0.01)


def test_stragglers_and_pauses_raise_mean_compute_time():
    times = ComputeTimeModel(1.0, stragglers=2, slowdown=4, pause=0.25, pause_s=10).sample_step_times(
        np.random.default_rng(0), 5, 4000
    )
    np.testing.assert_allclose(times.mean(axis=0), [6.5, 6.5, 3.5, 3.5, 3.5], rtol=0.05)
    assert set(np.unique(times)) == {1, 4, 11, 14}


# ---- monotonicity

MODES = [
    SimulatedAllReduce("auto"),
    SimulatedAllReduce("ring", None),
    SimulatedAveraging(4, "auto"),
    SimulatedDriverAggregation(0.1, 120e6),
    SimulatedGossip(gossip.Ring(), listen=4),
    SimulatedAsyncGossip(),
    SimulatedServers("bsp"),
    SimulatedServers("ssp", 2, servers=16),  # if bandwidth-bound, unsynchronized workers use both directions at once
    SimulatedServers("async", servers=4, colocated=True),
]


@pytest.mark.parametrize("mode", MODES, ids=repr)
def test_slower_links_and_slower_workers_never_help(mode):
    def rate(link=ETHERNET, nbytes=N, **compute):
        return simulate(
            mode, Cluster(16, link), ComputeTimeModel(**{"seconds": 0.1} | compute), nbytes, steps=12
        ).throughput.step_s

    base = rate()
    assert base <= rate(nbytes=2 * N) * 1.0001
    assert base <= rate(ETHERNET._replace(beta=4e-9)) * 1.0001
    assert base <= rate(ETHERNET._replace(alpha=5e-4)) * 1.0001
    assert base <= rate(seconds=0.2) * 1.0001
    assert base <= rate(stragglers=1) * 1.0001
    assert base <= rate(pause=0.5, pause_s=0.2) * 1.0001


@pytest.mark.long
@pytest.mark.parametrize("mode", MODES, ids=repr)
def test_efficiency_falls_with_the_workers(mode):
    compute, sizes = ComputeTimeModel(0.1, "exponential"), (1, 4, 32, 256)
    result = [simulate(mode, Cluster(size), compute, N, steps=max(20, 2000 // size)).throughput for size in sizes]
    for few, many in pairwise(t.efficiency for t in result):
        assert many < few * 1.03
    assert all(0 <= t.waiting < 1 for t in result)


# ---- the public interface


def test_same_seed_same_report_and_efficiency():
    compute = ComputeTimeModel(0.1, "lognormal", cv=0.4)
    mode, cluster = SimulatedAllReduce(), Cluster(16)
    first = simulate(mode, cluster, compute, N, batch=32, seed=1)
    assert first == simulate(mode, cluster, compute, N, batch=32, seed=1)
    assert first != simulate(mode, cluster, compute, N, batch=32, seed=2)
    ideal = simulate(mode, Cluster(1), STEP, N, batch=32).throughput
    assert ideal == pytest.approx((320.0, 0.1, 1.0, 0.0, 0.0))
    t = first.throughput
    assert t.samples_per_s * t.step_s == pytest.approx(16 * 32)
    assert t.efficiency == pytest.approx(0.1 / t.step_s)


@pytest.mark.long
@pytest.mark.parametrize(
    "mode",
    [
        SimulatedAllReduce(),
        SimulatedAveraging(8),
        SimulatedAsyncGossip(),
        SimulatedGossip(gossip.OnePeerExponential()),
        SimulatedServers("ssp", 3),
    ],
    ids=repr,
)
def test_simulation_supports_4096_workers(mode):
    report = simulate(mode, Cluster(4096, per_host=8), ComputeTimeModel(0.1, "lognormal", stragglers=4), N, steps=3)
    assert 0 < report.throughput.efficiency < 1


def test_invalid_arguments_are_rejected():
    with pytest.raises(ValueError, match="workers must be an integer"):
        Cluster(0)
    with pytest.raises(ValueError, match="distribution must be one of"):
        ComputeTimeModel(0.1, "uniform")
    with pytest.raises(ValueError, match="consistency must be one of"):
        SimulatedServers("sync")
    with pytest.raises(ValueError, match="Did you mean 'ring'"):
        simulate(SimulatedAllReduce("rings"), Cluster(4), STEP, N)


def test_settings_pickle():
    for value in (
        Cluster(3),
        STEP,
        SimulatedAllReduce(),
        SimulatedAveraging(),
        SimulatedGossip(),
        SimulatedAsyncGossip(),
        SimulatedServers(),
    ):
        assert pickle.loads(pickle.dumps(value)) == value


@pytest.mark.parametrize(
    ("mode", "workers", "rows", "expected"),
    [
        (SimulatedAllReduce(), 4, 16, (16, 1, 1)),
        (SimulatedPipeline(2), 2, 32, (8, 4, 0.5)),  # 8 microbatches of 8 rows, each through half of the net
        (SimulatedPipeline(2), 4, 8, (8, 1, 0.5)),  # two replicas, whose 16 rows make 2 microbatches
        (SimulatedPipeline(2, 4), 2, 100, (50, 2, 0.5)),
        (SimulatedPipeline(1, slices=2), 4, 16, (32, 0.5, 0.5)),
    ],
    ids=str,
)
def test_passes_describe_the_compute_per_worker(
    mode: SimulatedStrategy, workers: int, rows: int, expected: tuple[float, float, float]
) -> None:
    assert mode.describe_compute_per_update(workers, rows) == expected

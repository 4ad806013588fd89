"""Tests for allreduce algorithm selection from the cost model and benchmarks."""

from __future__ import annotations

import logging
import threading
from types import SimpleNamespace

import numpy as np
import pytest

from sparkdl.comm import Transport, in_process_group, measure
from sparkdl.comm.chooser import (
    LENGTHS,
    TIMED,
    AlgorithmChoice,
    AllReducer,
    NetworkMeasurements,
    available_algorithms,
    choose_algorithms_by_size,
    select_benchmark_candidates,
    sort_algorithms_by_cost,
)
from sparkdl.comm.collectives import ALLREDUCE_ALGORITHMS, SEGMENT_BYTES
from sparkdl.comm.cost import COSTS, LinkCost
from sparkdl.comm.measure import TIMED_BYTES, measure_latency_and_bandwidth
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.comm.topology import RankPlacement
from tests.support.collectives import simulate_schedule_seconds
from tests.support.ranks import group
from tests.support.ranks import run as on_threads

ETHERNET = LinkCost(alpha=50e-6, beta=8e-9, gamma=2e-10)  # 1 Gbit/s
LOCAL = LinkCost(alpha=5e-6, beta=2e-10, gamma=1e-10)


def one_host(size):
    return RankPlacement.from_host_names([0] * size)


def pick(table, nbytes):
    return next(choice for choice in table if nbytes <= choice.limit)


def run(size, work):
    def live(t):
        with t:
            return work(t)

    return on_threads(in_process_group(size), live)


@pytest.mark.parametrize("size", [2, 3, 4, 6, 8])
@pytest.mark.parametrize("link", [ETHERNET, LOCAL], ids=["ethernet", "local"])
def test_cost_model_choice_is_within_10_percent_of_the_best(size, link):
    table = choose_algorithms_by_size(one_host(size), NetworkMeasurements(link), {})
    for nbytes in (100, 3000, 40_000, 500_000, 10**7):
        simulated = {}
        for name, schedule in ALLREDUCE.items():
            segment = next(
                e.segment_bytes
                for e in sort_algorithms_by_cost(one_host(size), NetworkMeasurements(link), nbytes)
                if e.name == name
            )
            count = nbytes // 4
            simulated[name] = simulate_schedule_seconds(
                schedule, size, count, max(1, segment // 4), 4, lambda a, b: link
            )
        assert simulated[pick(table, nbytes).algorithm] <= 1.1 * min(simulated.values())


def test_short_vectors_favor_latency_and_long_vectors_bandwidth():
    table = choose_algorithms_by_size(one_host(8), NetworkMeasurements(ETHERNET), {})
    assert pick(table, 64).algorithm == "recursive_doubling"
    assert pick(table, 10**8).algorithm in ("rabenseifner", "ring")
    assert [choice.limit for choice in table] == sorted({choice.limit for choice in table})
    assert table[-1].limit > 10**15


def test_slow_links_between_hosts_select_hierarchical_allreduce():
    hosts = RankPlacement.from_host_names("aaaabbbb")
    assert list(available_algorithms(hosts)) == [*ALLREDUCE_ALGORITHMS, "hierarchical", "hierarchical_sliced"]
    assert list(available_algorithms(RankPlacement.from_host_names("aaab"))) == [*ALLREDUCE_ALGORITHMS, "hierarchical"]
    assert (
        list(available_algorithms(one_host(4)))
        == list(ALLREDUCE_ALGORITHMS)
        == list(available_algorithms(RankPlacement.from_host_names("abcd")))
    )
    # Eight ranks that all use the link between the hosts at once get a fraction of it each.
    flat = ETHERNET._replace(beta=4 * ETHERNET.beta)
    table = choose_algorithms_by_size(hosts, NetworkMeasurements(flat, within=LOCAL, between=ETHERNET), {})
    assert {pick(table, nbytes).algorithm for nbytes in (10**6, 10**8)} <= {"hierarchical", "hierarchical_sliced"}
    assert (
        not {choice.algorithm for choice in choose_algorithms_by_size(hosts, NetworkMeasurements(flat), {})}
        - COSTS.keys()
    )


def test_shared_memory_is_selected_where_available():
    hosts = one_host(4)
    for links, known in ((NetworkMeasurements(LOCAL), False), (NetworkMeasurements(LOCAL, arenas=hosts), True)):
        for nbytes in (1 << 9, 1 << 22):
            assert ("shared" in {e.name for e in sort_algorithms_by_cost(hosts, links, nbytes)}) == known
    table = choose_algorithms_by_size(hosts, NetworkMeasurements(LOCAL, arenas=hosts), {})
    assert {pick(table, nbytes).algorithm for nbytes in (1 << 12, 1 << 24)} == {"shared"}
    pairs = RankPlacement.from_host_names("aabb")
    slow = NetworkMeasurements(ETHERNET._replace(beta=4 * ETHERNET.beta), within=LOCAL, between=ETHERNET, arenas=pairs)
    seconds = {e.name: e.predicted_s for e in sort_algorithms_by_cost(pairs, slow, 1 << 22)}
    assert seconds["shared"] < 1.1 * seconds["hierarchical_sliced"] < seconds["ring"]


def test_benchmarks_override_the_model_near_measured_sizes():
    hosts, links = one_host(4), NetworkMeasurements(ETHERNET)
    names = ("star", "ring", "recursive_doubling")
    predicted = {
        n: {e.name: e.predicted_s for e in sort_algorithms_by_cost(hosts, links, n)} for n in (1 << 12, 1 << 20)
    }
    # All take twice the time that the model says, but the star a tenth of it.
    times = {name: {n: (0.1 if name == "star" else 2) * predicted[n][name] for n in predicted} for name in names}
    table, model = choose_algorithms_by_size(hosts, links, times), choose_algorithms_by_size(hosts, links, {})
    assert {pick(table, nbytes).algorithm for nbytes in (64, 1 << 12, 1 << 16, 1 << 20)} == {"star"}
    assert "star" not in {choice.algorithm for choice in model}
    assert pick(table, 1 << 30) == pick(model, 1 << 30)  # far above the measured sizes, the model decides


def test_low_cpu_algorithms_are_benchmarked_on_oversubscribed_cores():
    hosts = one_host(8)
    for pair, more in ((None, set()), (ETHERNET, set()), (LOCAL, {"star", "tree"})):
        links = NetworkMeasurements(ETHERNET, pair)
        for nbytes in (1 << 9, 1 << 20):
            assert {e.name for e in select_benchmark_candidates(hosts, links, nbytes)} == {
                e.name
                for i, e in enumerate(sort_algorithms_by_cost(hosts, links, nbytes))
                if i < TIMED or e.name in more
            }
        assert len(select_benchmark_candidates(hosts, links, 1 << 22)) == TIMED


def test_timing_noise_does_not_change_the_choice():
    hosts, links = one_host(4), NetworkMeasurements(ETHERNET)
    predicted = {e.name: e.predicted_s for e in sort_algorithms_by_cost(hosts, links, 1 << 16)}
    factors = {"ring": 3.0 * 1.09, "rabenseifner": 3.0, "recursive_doubling": 3.0 / 1.09}
    times = {name: {1 << 16: factor * predicted[name]} for name, factor in factors.items()}
    table = choose_algorithms_by_size(hosts, links, times)
    for nbytes in LENGTHS[: LENGTHS.index(1 << 20)]:
        assert pick(table, nbytes).algorithm == sort_algorithms_by_cost(hosts, links, nbytes)[0].name


def test_ring_wins_ties_without_benchmarks():
    even = LinkCost(alpha=1e-9, beta=1e-9, gamma=1e-10)  # only bandwidth matters
    assert {choice.algorithm for choice in choose_algorithms_by_size(one_host(8), NetworkMeasurements(even), {})} == {
        "ring"
    }


def test_unmeasured_algorithms_get_the_worst_correction():
    hosts, links = one_host(4), NetworkMeasurements(ETHERNET)
    predicted = {
        n: {e.name: e.predicted_s for e in sort_algorithms_by_cost(hosts, links, n)} for n in (1 << 12, 1 << 20)
    }
    # Only two algorithms are measured: one matches its prediction, the other is 100 times slower.
    slow = {
        "star": {n: predicted[n]["star"] for n in predicted},
        "ring": {n: 100 * predicted[n]["ring"] for n in predicted},
    }
    assert pick(choose_algorithms_by_size(hosts, links, slow), 1 << 12).algorithm == "star"
    assert pick(choose_algorithms_by_size(hosts, links, {}), 1 << 12).algorithm != "star"


@pytest.mark.parametrize("size", [2, 3, 4])
@pytest.mark.quick_sample
def test_all_ranks_agree_and_log_the_choice_once(size, caplog):
    caplog.set_level(logging.INFO, "sparkdl.comm.chooser")

    def work(t):
        reducer = AllReducer(t, budget_s=0.2)
        for nbytes in (0, 8, 4096, 300_000):
            vec = np.full(nbytes // 8, t.rank + 1.0)
            reducer.allreduce(vec, "mean")
            assert (vec == (size + 1) / 2).all()
        return reducer.table

    tables = run(size, work)
    assert len(set(tables)) == 1
    assert {choice.algorithm for choice in tables[0]} <= ALLREDUCE.keys()
    messages = [record.getMessage() for record in caplog.records]
    assert sum("alpha" in message and "GB/s" in message for message in messages) == 2
    assert sum(message.startswith("allreduce ") for message in messages) == len(tables[0])
    assert messages[-1].startswith("allreduce for larger sizes: ")


def test_links_within_and_between_hosts_are_measured_separately(caplog):
    caplog.set_level(logging.INFO, "sparkdl.comm.chooser")
    tables = run(4, lambda t: AllReducer(t, hosts="xyxy", budget_s=0.1).table)
    assert len(set(tables)) == 1
    messages = [record.getMessage() for record in caplog.records]
    assert [kind for kind in ("flat", "pair", "within", "between") if any(f"ranks, {kind}" in m for m in messages)] == [
        "flat",
        "pair",
        "within",
        "between",
    ]


def test_all_ranks_agree_over_shared_memory():
    def work(t):
        reducer = AllReducer(t, budget_s=0.2)
        for nbytes in (8, 4096, 300_000):
            vec = np.full(nbytes // 8, t.rank + 1.0)
            reducer.allreduce(vec, "mean")
            assert (vec == 2).all()
        return reducer.table

    with group("shm", 3) as ranks:
        tables = on_threads(ranks, work)
    assert len(set(tables)) == 1
    assert {choice.algorithm for choice in tables[0]} <= ALLREDUCE_ALGORITHMS.keys()


def test_named_algorithm_skips_measurement():
    group = in_process_group(3)  # nobody receives: any message would wait for ever
    reducers = [AllReducer(t, algorithm="tree") for t in group]
    assert {reducer.get_algorithm_for_size(nbytes).algorithm for reducer in reducers for nbytes in (0, 1, 10**9)} == {
        "tree"
    }
    assert AllReducer(in_process_group(1)[0]).table == (AlgorithmChoice(1 << 62, "ring", SEGMENT_BYTES),)
    with pytest.raises(ValueError, match="Did you mean 'ring'"):
        AllReducer(group[0], algorithm="rings")
    with pytest.raises(ValueError, match="'hierarchical' is not available on these hosts"):
        AllReducer(group[0], algorithm="hierarchical")
    with pytest.raises(ValueError, match="one host for each of 3 ranks; got 2"):
        AllReducer(group[0], hosts="xy")


class Clock(threading.local):
    """A simulated per-rank clock that advances only on receives, so machine load cannot affect the tests."""

    now = 0.0


@pytest.fixture
def clock(monkeypatch):
    made = Clock()
    monkeypatch.setattr(measure, "time", SimpleNamespace(perf_counter=lambda: made.now))
    return made


class SlowTransport(Transport):
    """A transport whose receives advance the simulated clock by alpha + beta * bytes."""

    def __init__(self, inner, clock, alpha, beta):
        self.clock = clock
        self.inner, self.alpha, self.beta = inner, alpha, beta
        self.rank, self.size, self.hosts, self.timeout_s = inner.rank, inner.size, inner.hosts, inner.timeout_s

    def isend(self, peer, tag, buf):
        return self.inner.isend(peer, tag, buf)

    def recv(self, peer, tag, out):
        self.clock.now += self.alpha + self.beta * out.nbytes
        self.inner.recv(peer, tag, out)

    def recv_reduce(self, peer, tag, out, op):
        self.clock.now += self.alpha + self.beta * out.nbytes
        self.inner.recv_reduce(peer, tag, out, op)

    def wait_any(self, peers, timeout_s=None):
        return self.inner.wait_any(peers, timeout_s)

    def get_subgroup_shared_memory(self, ranks):
        return None

    def abort(self, reason):
        self.inner.abort(reason)

    def interrupt(self, reason):
        self.inner.interrupt(reason)

    def close(self):
        self.inner.close()


def test_measurement_recovers_latency_and_bandwidth(clock):
    alpha, beta = 4e-3, 2e-7
    links = run(3, lambda t: measure_latency_and_bandwidth(SlowTransport(t, clock, alpha, beta), [range(3)]))
    assert len(set(links)) == 1
    assert links[0].alpha == pytest.approx(alpha, rel=1e-3)  # 8 bytes are sent to find it
    assert links[0].beta == pytest.approx(beta, rel=1e-3)


@pytest.mark.parametrize(("budget_s", "sizes"), [(0.001, 0), (0.3, 3), (1e4, len(TIMED_BYTES))])
def test_benchmark_skips_sizes_that_exceed_the_budget(clock, budget_s, sizes):
    """At 1 MB/s, the four required runs cost 2 ms for the first size, 0.13 s for the third and 1 s for the fourth."""

    def work(t):
        def propose(nbytes):
            return [measure.AlgorithmCandidate("ring", SEGMENT_BYTES, nbytes * 1e-6)]

        return measure.benchmark_allreduce_algorithms(
            SlowTransport(t, clock, 0, 1e-6), ALLREDUCE_ALGORITHMS, propose, budget_s
        )

    assert [tuple(times.get("ring", ())) for times in run(2, work)] == [TIMED_BYTES[:sizes]] * 2

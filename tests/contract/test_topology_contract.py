"""Contract tests for all gossip topologies."""

from __future__ import annotations

import inspect
import pickle
from typing import Any

import numpy as np
import pytest

from sparkdl.comm import gossip
from sparkdl.comm.gossip.mixing import push_sum_average
from sparkdl.comm.gossip.topologies import TOPOLOGIES as REGISTRY
from sparkdl.comm.gossip.weights import check_topology, mixing_matrix
from tests.catalogue import TOPOLOGIES, TopologyCase
from tests.support.case_groups import within
from tests.support.ranks import group, run
from tests.support.topologies import check_ranks_agree_on_topology, gossip_average, spectral_gap

pytestmark = pytest.mark.usefixtures("one_core")

SIZES = (1, 2, 3, 4, 5, 6, 7, 8, 9, 12, 16, 17)
STEPS = range(7)

each = within("case", TOPOLOGIES)
balanced = within("case", [c for c in TOPOLOGIES if c.balanced])


@each
def test_sends_match_receives_and_columns_sum_to_1(case: TopologyCase) -> None:
    for size in SIZES:
        check_topology(case.topology, size, STEPS[:1] if case.topology.static else STEPS, "column")


@balanced
def test_metropolis_weights_are_doubly_stochastic(case: TopologyCase) -> None:
    for size in SIZES:
        check_topology(case.topology, size, STEPS[:1] if case.topology.static else STEPS)


@each
def test_rotational_topologies_are_shift_invariant(case: TopologyCase) -> None:
    for size in SIZES:
        alike = all(
            tuple((peer - rank) % size for peer in case.topology(step, rank, size).targets)
            == case.topology(step, 0, size).targets
            for step in STEPS
            for rank in range(size)
        )
        assert alike or not case.topology.rotational


@each
def test_single_rank_has_no_neighbors_and_steps_are_deterministic(case: TopologyCase) -> None:
    for step in STEPS:
        assert case.topology(step, 0, 1) == ((), ())
        assert case.topology(step, 3, 8) == case.topology(step, 3, 8)
    if case.topology.static:
        assert len({case.topology(step, 3, 8) for step in STEPS}) == 1
    else:
        assert len({tuple(case.topology(step, rank, 8) for rank in range(8)) for step in STEPS}) > 1


@each
@pytest.mark.parametrize("size", [2, 5, 8, 12])
def test_graph_is_connected_over_time(case: TopologyCase, size: int) -> None:
    """The product of enough mixing matrices has no zero entry."""
    product = np.eye(size)
    for step in range(60):
        product = mixing_matrix(case.topology, size, step, "column") @ product
        if product.all():
            break
    assert (product > 0).all()


@balanced
@pytest.mark.parametrize("size", [1, 2, 3, 5, 8])
def test_mixing_applies_the_matrix_and_preserves_the_mean(case: TopologyCase, size: int) -> None:
    start = np.random.default_rng(size).standard_normal((size, 50))

    def work(t: Any) -> Any:
        vec, seen = start[t.rank].copy(), []
        for step in range(6):
            gossip_average(t, case.topology, vec, step)
            seen.append(vec.copy())
        return seen

    with group("inproc", size) as transports:
        seen = np.array(run(transports, work))
    expected = start
    for step in range(6):
        expected = mixing_matrix(case.topology, size, step) @ expected
        np.testing.assert_allclose(seen[:, step], expected, atol=1e-14)
        np.testing.assert_allclose(seen[:, step].mean(axis=0), start.mean(axis=0), atol=1e-12)


@balanced
def test_disagreement_shrinks_at_the_spectral_rate(case: TopologyCase) -> None:
    """The spectral gap is a tight bound on the contraction of vectors orthogonal to 1."""
    product = np.eye(12)
    for step in range(24):
        product = mixing_matrix(case.topology, 12, step) @ product
    worst = np.linalg.svd(product - 1 / 12, compute_uv=False)[0]
    assert worst < 1 - 1e-6
    assert 1 - spectral_gap(product) <= worst + 1e-12
    if case.topology.static:
        rate = 1 - spectral_gap(mixing_matrix(case.topology, 12))
        assert worst == pytest.approx(rate**24, rel=1e-6, abs=1e-12)


@each
@pytest.mark.parametrize("size", [1, 2, 5])
def test_push_sum_applies_the_matrix_to_values_and_weights(case: TopologyCase, size: int) -> None:
    start = np.random.default_rng(size).standard_normal((size, 20))

    def work(t: Any) -> Any:
        vec = start[t.rank].copy()
        weight = 1.0
        for step in STEPS:
            weight = push_sum_average(t, case.topology, vec, weight, step)
        return np.append(vec, weight)

    with group("inproc", size) as transports:
        results = run(transports, work)
    expected = np.column_stack([start, np.ones(size)])
    for step in STEPS:
        expected = mixing_matrix(case.topology, size, step, "column") @ expected
    np.testing.assert_allclose(results, expected, rtol=0, atol=1e-13)


@pytest.mark.long
@each
@pytest.mark.parametrize("size", [1, 2, 5])
def test_push_sum_finds_the_mean(case: TopologyCase, size: int) -> None:
    start = np.random.default_rng(size).standard_normal((size, 20))

    def work(t: Any) -> Any:
        vec, weight, weights = start[t.rank].copy(), 1.0, []
        for step in range(200):
            weight = push_sum_average(t, case.topology, vec, weight, step)
            weights.append(weight)
        return vec / weight, weights

    with group("inproc", size) as transports:
        results, weights = zip(*run(transports, work), strict=True)
    np.testing.assert_allclose(np.sum(weights, axis=0), size, rtol=1e-12)
    for z in results:
        np.testing.assert_allclose(z, start.mean(axis=0), atol=1e-9)


@each
def test_agreement_check_passes_for_equal_topologies(case: TopologyCase) -> None:
    with group("inproc", 5) as transports:
        run(transports, lambda t: [check_ranks_agree_on_topology(t, case.topology, step) for step in STEPS])


@each
def test_mixing_preserves_float32(case: TopologyCase) -> None:
    def work(t: Any) -> Any:
        vec = np.full(7, t.rank, np.float32)
        weight = push_sum_average(t, case.topology, vec, 1.0, 0)
        gossip_average(t, case.topology, vec, 1)
        assert (vec.dtype, type(weight)) == (np.float32, float)

    with group("inproc", 3) as transports:
        run(transports, work)


@each
def test_pickles_and_compares_by_value(case: TopologyCase) -> None:
    assert pickle.loads(pickle.dumps(case.topology)) == case.topology
    assert eval(repr(case.topology), dict(inspect.getmembers(gossip))) == case.topology


def test_every_topology_is_catalogued_registered_and_exported() -> None:
    rows = {type(case.topology) for case in TOPOLOGIES}
    assert rows == set(REGISTRY.values())
    assert {cls.__name__ for cls in rows} <= set(gossip.__all__)
    assert len({case.id for case in TOPOLOGIES}) == len(TOPOLOGIES)
    assert set(REGISTRY) <= {case.id for case in TOPOLOGIES}

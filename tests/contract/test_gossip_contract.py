"""Compare gossip with reference loops that multiply the workers' weights by mixing matrices."""

from __future__ import annotations

import numpy as np
import pytest
from test_averaging_contract import LR, first_weights, minibatches, train

from sparkdl.comm.gossip import OnePeerExponential, Ring, Star
from sparkdl.strategies import Gossip
from tests.support.reference import blobs, sgd_by_hand

pytestmark = pytest.mark.usefixtures("one_core")

ORDERS = ["adapt_then_combine", "combine_then_adapt"]
TABLE = blobs(100)
# The hub has degree 3 with itself and each leaf 2, so that an edge weighs 1/3.
STAR = np.array([[1, 1, 1], [1, 2, 0], [1, 0, 2]]) / 3


def send_half_ahead(shift, size):
    """Return the matrix in which each rank keeps half, and sends half to the rank `shift` ahead."""
    return (np.eye(size) + np.roll(np.eye(size), shift, axis=0)) / 2


def compute_moves(x, batches):
    """Return each worker's weight change in one plain SGD step, which is zero for an empty minibatch."""
    ends = [sgd_by_hand(own, [b], LR, 0.0) if len(b[1]) else own for own, b in zip(x, batches, strict=True)]
    return np.stack(ends) - x


def gossip_by_hand(batches, matrices, period=1, order=ORDERS[0]):
    """Return the workers' weights (P, n). The k-th exchange takes the k-th matrix, in rotation."""
    x = np.stack([first_weights()] * len(batches))
    exchanges = 0
    for step, own in enumerate(zip(*batches, strict=True), 1):
        moves = compute_moves(x, own)
        w = np.eye(len(x))
        if step % period == 0:
            exchanges += 1
            # An exchange before the update of a step has the number of the exchanges that are complete.
            w = matrices[(exchanges if order == ORDERS[0] else exchanges - 1) % len(matrices)]
        x = w @ (x + moves) if order == ORDERS[0] else w @ x + moves
    return x


def assert_matches(model, x, tolerance):
    mean = x.mean(axis=0)
    np.testing.assert_allclose(model.params, mean, rtol=0, atol=tolerance)
    distance = np.sqrt(np.mean(np.sum((x - mean) ** 2, axis=1)))
    np.testing.assert_allclose(model.history["consensus_distance"][-1], distance, rtol=0, atol=tolerance)


@pytest.mark.parametrize("order", ORDERS)
def test_metropolis_mixing_matches_a_reference_loop(order, tmp_path):
    x = gossip_by_hand(minibatches(TABLE, tmp_path), [STAR], order=order)
    assert_matches(train(TABLE, Gossip(Star(), order=order)), x, 1e-12)


@pytest.mark.parametrize(("period", "order"), [(2, ORDERS[0]), (2, ORDERS[1]), (3, ORDERS[0]), (4, ORDERS[1])])
def test_partners_rotate_with_the_exchanges_for_any_period(period, order, tmp_path):
    matrices = [send_half_ahead(1, 4), send_half_ahead(2, 4)]
    x = gossip_by_hand(minibatches(TABLE, tmp_path, workers=4), matrices, period, order)
    assert_matches(train(TABLE, Gossip(period=period, order=order), 4), x, 1e-12)


def test_rounded_exchanges_follow_the_same_loop(tmp_path):
    """Default fits exchange bfloat16 values, which have 8 significant bits."""
    matrices = [send_half_ahead(1, 4), send_half_ahead(2, 4)]
    batches = minibatches(TABLE, tmp_path, workers=4)
    model = train(TABLE, Gossip(period=2, bits=16), 4)
    assert_matches(model, gossip_by_hand(batches, matrices, period=2), 2**-8)
    with pytest.raises(AssertionError):  # the tolerance notices a partner that is never met
        assert_matches(model, gossip_by_hand(batches, matrices[:1], period=2), 2**-8)


@pytest.mark.parametrize(("topology", "period", "shifts"), [(Ring("right"), 1, [1]), (OnePeerExponential(), 2, [1, 2])])
def test_push_sum_matches_a_reference_loop(topology, period, shifts, tmp_path):
    x = np.stack([first_weights()] * 3)
    w = np.ones(3)
    for step, own in enumerate(zip(*minibatches(TABLE, tmp_path), strict=True), 1):
        x = x + compute_moves(x / w[:, None], own)
        if step % period == 0:
            a = send_half_ahead(shifts[step // period % len(shifts)], 3)
            x = a @ x
            w = a @ w
    model = train(TABLE, Gossip(topology, push_sum=True, period=period))
    np.testing.assert_allclose(model.params, x.mean(axis=0), rtol=0, atol=1e-12)

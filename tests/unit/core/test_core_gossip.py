"""Gossip against its formula."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import numpy as np
import pytest

from sparkdl.comm import in_process_group
from sparkdl.comm.gossip import Star
from sparkdl.core import gossip

TARGETS = np.array([[1.0, 0.0], [0.0, 4.0], [-2.0, 2.0]])  # worker i minimizes |w - TARGETS[i]|^2 / 2
W = np.array([[1, 1, 1], [1, 2, 0], [1, 0, 2]]) / 3  # the Metropolis weights of a star around worker 0


@pytest.mark.parametrize("mixes_first", [False, True])
def test_the_workers_mix_with_their_neighbors_after_every_period(mixes_first):
    def train(transport):
        w = np.zeros(2)

        def exchange():
            peers = gossip.find_peers(Star(), 0, transport.rank, transport.size)
            sent = w.copy()
            messages = dict.fromkeys(peers.targets, sent)
            gossip.mix(transport, peers, messages, lambda _, theirs: nullcontext([(w, theirs, sent)]))

        def update(gradient):
            w[...] -= 0.1 * gradient

        for t in range(5):
            gossip.step(lambda: w - TARGETS[transport.rank], update, exchange, t, 2, mixes_first)
        return w

    expected = np.zeros((3, 2))
    for step in range(1, 6):
        mixing = W if step in (2, 4) else np.eye(3)
        change = 0.1 * (expected - TARGETS)
        expected = mixing @ expected - change if mixes_first else mixing @ (expected - change)
    with ThreadPoolExecutor(3) as pool:
        np.testing.assert_allclose(list(pool.map(train, in_process_group(3))), expected)

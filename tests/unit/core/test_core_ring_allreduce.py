"""Ring allreduce against its formula."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from sparkdl.comm import allreduce, in_process_group
from sparkdl.core import ring_allreduce


@pytest.mark.parametrize("size", [1, 2, 5])
def test_every_worker_follows_the_mean_gradient(size):
    gradients = np.random.default_rng(0).normal(size=(size, 7))
    rows = np.arange(1, size + 1)

    def train(transport):
        def add(gradient):
            allreduce(transport, gradient, algorithm=ring_allreduce.ring_schedule)
            return gradient

        own = np.append(gradients[transport.rank], rows[transport.rank])
        return ring_allreduce.step(lambda: own, add, lambda total: 1 - 0.1 * total[:-1] / total[-1])

    with ThreadPoolExecutor(size) as pool:
        weights = list(pool.map(train, in_process_group(size)))
    np.testing.assert_allclose(weights, [1 - 0.1 * gradients.sum(axis=0) / rows.sum()] * size)


def test_a_worker_sends_one_chunk_to_the_right_in_each_round():
    rounds = list(ring_allreduce.ring_schedule(rank=1, size=4, count=12, segment=0))
    assert [(send.peer, send.start // 3, send.stop - send.start) for (send,), _ in rounds] == [
        (2, chunk, 3) for chunk in (0, 3, 2, 1, 0, 3)
    ]
    assert [(recv.peer, recv.how) for _, (recv,) in rounds] == [(0, "reduce")] * 3 + [(0, "copy")] * 3

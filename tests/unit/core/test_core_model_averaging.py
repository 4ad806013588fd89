"""Model averaging against its formula."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from sparkdl.comm import allreduce, in_process_group
from sparkdl.core import model_averaging

TARGETS = np.array([[1.0, 0.0], [0.0, 4.0], [-2.0, 2.0]])  # worker i minimizes |w - TARGETS[i]|^2 / 2
SHARES = np.array([0.5, 0.3, 0.2])


def train(transport):
    w = np.zeros(2)
    average = partial(
        model_averaging.average, w, w.copy(), SHARES[transport.rank], partial(allreduce, transport), np.copyto
    )
    for t in range(7):
        model_averaging.step(
            lambda: w - TARGETS[transport.rank], lambda g: np.subtract(w, 0.1 * g, out=w), average, t, period=3
        )
    return w


def test_the_workers_take_the_weighted_mean_after_every_period():
    expected = np.zeros((3, 2))
    for step in range(1, 8):
        expected -= 0.1 * (expected - TARGETS)
        if step in (3, 6):
            expected[...] = SHARES @ expected
    with ThreadPoolExecutor(3) as pool:
        np.testing.assert_allclose(list(pool.map(train, in_process_group(3))), expected)

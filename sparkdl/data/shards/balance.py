"""Division of minibatches by tokens, so that the workers of a transformer finish a step together.

A worker that reads only its own shard gets a varying number of rows of varying length, and a step waits for the
slowest. Token IDs are small beside the gradient, so every worker receives the whole minibatch instead, and trains on
its part of the division. The minibatches do not change. `train/step/relay.py` sends the rows.
"""

from __future__ import annotations

import heapq

import numpy as np

from sparkdl._base.typing import Array


def divide_by_tokens(tokens: Array, workers: int) -> Array:
    """Return the worker (N,) of each row: the longest remaining row goes to the worker with the fewest tokens.

    The busiest worker gets at most 4/3 of the tokens that it has in the best division (Graham 1969).
    """
    owners = np.empty(len(tokens), np.int64)
    loads = [(0, worker) for worker in range(workers)]
    for row in np.argsort(-tokens, kind="stable").tolist():
        load, worker = loads[0]
        owners[row] = worker
        heapq.heapreplace(loads, (load + max(1, int(tokens[row])), worker))
    return owners

"""Read the minibatches of many steps in one pass over a shard that is too large to cache.

A minibatch has rows in nearly every part of the shard file, and mapping a part has a fixed cost. Reading one minibatch
at a time would therefore make each step slower as the data grows.
"""

from __future__ import annotations

import time

from sparkdl.train.step.gradient import ShardWorker, _count_preloadable_rows

MIN_STEPS = 8  # shorter windows save less than the extra copy costs


def read_ahead(worker: ShardWorker, epoch: int, step: int) -> float:
    """Load the minibatches of the next window of steps if one begins at `step`. Return the seconds spent.

    All ranks use the same windows, so that they read at the same time instead of waiting for each other in turn.
    """
    fit_spec = worker.task
    info = worker.task.info
    rows = fit_spec.count_rows_in_step(0) * max(info.train_counts) / info.train_rows
    steps = int(_count_preloadable_rows(fit_spec) / rows)
    is_split = rows > (fit_spec.training.microbatch_size or rows)  # the worker then reads ahead within each step
    if steps < MIN_STEPS or step % steps or is_split:
        return 0.0
    started = time.perf_counter()
    window = range(step, min(step + steps, fit_spec.steps_per_epoch))
    worker.reader.preload([index for i in window for index in worker.rows.get_minibatch_indices(epoch, i)])
    return time.perf_counter() - started

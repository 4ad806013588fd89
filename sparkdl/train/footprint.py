"""The memory that training needs for each parameter, for the check before a fit, the planner and the partitioner."""

from __future__ import annotations

import numpy as np

from sparkdl.train.config import FitSpec

PROBE_SIZE = 16  # tells the optimizer's vectors from its counters


def count_state_vectors(spec: FitSpec) -> int:
    """Count the vectors of the size of the parameters that the optimizer and the weight average keep."""
    state = spec.optimizer.init(np.zeros(PROBE_SIZE, spec.training.dtype))
    return sum(array.size == PROBE_SIZE for array in state.values()) + bool(spec.training.ema_decay)


def count_worker_vectors(spec: FitSpec) -> int:
    """Count all such vectors of a worker: the weights, the gradient and the state."""
    return 2 + count_state_vectors(spec)

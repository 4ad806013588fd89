"""Deciding whether a scoring job is so small that NumPy is faster than compiling the numba kernels."""

from __future__ import annotations

from sparkdl.api.inference.scoring import Scorer
from sparkdl.nn.small_jobs import count_small_rows
from sparkdl.nn.table_scoring import MIN_ROWS, TableScorer

MAX_ROWS = 5000  # which are read ahead
TEXT_FACTOR = 8  # texts may be much longer than `RowCost` assumes


def find_row_limit(scorer: Scorer, passes: int = 1) -> float:
    """Return the row count from which compiling kernels pays off, if the network runs `passes` times per row."""
    model = scorer.model
    encoders = scorer.data.encoders.values()
    if model.precision != "float32" or any(encoder.precision != "float32" for encoder in encoders):
        return 0
    cost = scorer.row_cost
    weights = [model.layout.constants, *(encoder.weights for encoder in encoders)]
    if (explainer := scorer.outputs.explainer) is not None:
        passes += explainer.ranks.size
    return min(MAX_ROWS, count_small_rows(passes * cost.operations * (TEXT_FACTOR if cost.text_chars else 1), weights))


def find_request_limit(scorer: Scorer) -> float:
    """Return the row count from which an in-memory prediction uses compiled kernels.

    Such a call may be one request of many, so the limit is 0 unless NumPy is nearly as fast for this network.
    """
    return min(MIN_ROWS, find_row_limit(scorer)) if TableScorer.match(scorer.model.net) else 0

"""The embedding rows that a training step draws for all its samples.

All workers draw the same rows, which join the working set of a sparse step.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array


class RowSample(NamedTuple):
    """Rows of an embedding table that the samples of a training step use, such as the negatives of a softmax.

    Args:
        rows: Sorted, distinct row indices.
        probabilities: Each row's probability of being in one group.
        groups: The positions (groups, draws) in `rows` of independent draws. None means one group of all rows.
    """

    rows: Array
    probabilities: Array
    groups: Array | None = None

    def choose_group(self, rng: np.random.Generator | None) -> RowSample:
        """Choose one of the `groups` at random, and return its rows as the sample of one forward pass."""
        if self.groups is None:
            return self
        at = np.unique(self.groups[0 if rng is None else rng.integers(len(self.groups))])
        return RowSample(self.rows[at], self.probabilities[at])

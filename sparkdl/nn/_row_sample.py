"""The embedding rows that a training step draws for all its samples."""

from typing import NamedTuple

from sparkdl._typing import Array


class RowSample(NamedTuple):
    """Rows of an embedding table that all samples of a training step use, such as the negatives of a softmax.

    Args:
        rows: Sorted, distinct row indices.
        probabilities: Each row's probability of being in the sample.
    """

    rows: Array
    probabilities: Array

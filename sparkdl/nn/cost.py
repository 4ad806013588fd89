"""Analytical cost model for layers: operations, critical path and memory traffic."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Cost:
    """Cost of one sample's forward pass at inference, in the work-depth model (Ben-Nun and Hoefler 2019).

    Args:
        madds: Multiply-adds in matrix products and convolutions. Element-wise operations are not counted.
        work: Total operations. Each arithmetic operation, comparison, elementary function or activation counts as one,
            including those on padding.
        depth: Length of the critical path, with sums and maxima computed as trees. A layer or recurrent step starts
            once all its inputs are ready. `work / depth` is the average parallelism.
        moved: Values read and written if each layer reads its input and parameters once and writes its output once.
        parameters: Number of parameter values.
    """

    madds: int = 0
    work: int = 0
    depth: int = 0
    moved: int = 0
    parameters: int = 0

    def in_series_with(self, other: Cost) -> Cost:
        """Combine the costs of two computations that run one after the other.

        Args:
            other: Cost of the second computation.

        Returns:
            A cost in which every field is the sum of both, including the critical path length `depth`.
        """
        return self._add_with_critical_path(other, self.depth + other.depth)

    def in_parallel_with(self, other: Cost) -> Cost:
        """Combine the costs of two independent computations that can run in parallel.

        Args:
            other: Cost of the second computation.

        Returns:
            A cost with the longer of the two critical paths (`depth`). All other fields are summed.
        """
        return self._add_with_critical_path(other, max(self.depth, other.depth))

    def repeat_in_parallel(self, n: int) -> Cost:
        """Return the cost of running `n` copies of this computation in parallel.

        Args:
            n: Number of independent copies.

        Returns:
            A cost with the same critical path length (`depth`). All other fields are multiplied by `n`.
        """
        return Cost(n * self.madds, n * self.work, self.depth, n * self.moved, n * self.parameters)

    def _add_with_critical_path(self, other: Cost, depth: int) -> Cost:
        parameters = self.parameters + other.parameters
        return Cost(self.madds + other.madds, self.work + other.work, depth, self.moved + other.moved, parameters)


def compute_reduction_depth(n: int) -> int:
    """Return ceil(log2(n)), the depth of a tree reduction over `n` terms."""
    return max(n - 1, 0).bit_length()


def estimate_dot_product_cost(outputs: int, terms: int, bias: bool) -> Cost:
    """Estimate the cost of a set of dot products. `outputs` is their number and `terms` their length."""
    return Cost(outputs * terms, outputs * (2 * terms - (not bias)), 1 + compute_reduction_depth(terms + bias))

"""The gradient and metric sums that each data shard contributes to a training step or an evaluation."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import KernelStatus, kernel_status
from sparkdl.train.deterministic.tree_sum import TreeSum
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import ResourceUsage, format_host_and_pid


class PartialResult(NamedTuple):
    """The gradient and metric sums of one shard, or of several shards added together.

    Attributes:
        vec: Flat gradient, buffer and loss sums (see `StepVector`); empty for an evaluation.
        metrics: Float64 sums of a `MetricSet`.
        data_s: Seconds spent reading data.
        profile: Detailed timings, if the step was profiled.
        work_s: Total seconds spent.
        usage: Worker location and resource usage by shard, set by `compute_and_measure_usage`.
        virtual: Partial sums of virtual workers, which `finalize_sums` turns into `vec` and `metrics`.
        rows: The sparse embedding rows that `vec` covers (see `EmbeddingWorkingSet`), or None for all.
        kernels: Whether each shard's worker used compiled kernels, set by `compute_and_measure_usage`.
    """

    vec: Array
    metrics: Array
    data_s: float = 0.0
    profile: Profile | None = None
    work_s: float = 0.0
    usage: Mapping[int, tuple[str, ResourceUsage]] = {}
    virtual: TreeSum | None = None
    rows: Array | None = None
    kernels: Mapping[int, KernelStatus] = {}

    def add_in_place(self, other: PartialResult) -> PartialResult:
        """Add `other` to this result's arrays in place, and return the combined result.

        Args:
            other: The gradient and metric sums of other data shards.
        """
        np.add(self.vec, other.vec, out=self.vec)
        np.add(self.metrics, other.metrics, out=self.metrics)
        if self.virtual is not None and other.virtual is not None:
            self.virtual.merge(other.virtual)
        profile = self.profile or other.profile
        if self.profile is not None and other.profile is not None:
            self.profile.merge(other.profile)
        data_s = self.data_s + other.data_s
        work_s = self.work_s + other.work_s
        usage = {**self.usage, **other.usage}
        kernels = {**self.kernels, **other.kernels}
        return self._replace(data_s=data_s, profile=profile, work_s=work_s, usage=usage, kernels=kernels)

    def finalize_sums(self) -> PartialResult:
        """Return the result with its gradient total in `vec` and its metric totals in `metrics`.

        With `training.virtual_workers`, the totals are kept in a fixed-order summation tree until this call. Otherwise
        the result is returned unchanged.
        """
        if self.virtual is None:
            return self
        vec, metrics = self.virtual.total
        return self._replace(vec=vec, metrics=metrics, virtual=None)

    @classmethod
    def compute_and_measure_usage(cls, number: int, make: Callable[[], PartialResult]) -> PartialResult:
        """Compute a shard's result by calling `make()`, and attach the time and memory that the call used.

        Args:
            number: Index of the data shard.
            make: Function that computes the shard's gradient or metric sums.
        """
        began = time.perf_counter()
        cpu_s = time.process_time()
        part = make()
        spent = ResourceUsage.measure_current_process(part.data_s, time.perf_counter() - began - part.data_s)
        usage = {number: (format_host_and_pid(), spent._replace(cpu_s=spent.cpu_s - cpu_s))}
        return part._replace(usage=usage, kernels={number: kernel_status()})

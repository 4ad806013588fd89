"""What one shard contributes to an update or an evaluation, and how contributions add up."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.train.deterministic.tree_sum import TreeSum
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import Usage, place_of_process

__all__ = ["Part"]


class Part(NamedTuple):
    """One shard's contribution, or the sum of several.

    `vec` are the values of a `StepVector`, or empty for an evaluation; `metrics` are the float64 sums of a MetricSet;
    `data_s` is the time that reading took, `work_s` that of all. `profile` splits it up: always where the settings ask
    for one, else now and then on the first shard. `usage` has, by shard, the worker's place and what it has spent,
    where `measured` was asked for it. Of virtual workers, `virtual` has the terms (vec, metrics) until `total`. `rows`
    are those of large tables that `vec` is about, where it is not about all (see `WorkingSet`).
    """

    vec: Array
    metrics: Array
    data_s: float = 0.0
    profile: Profile | None = None
    work_s: float = 0.0
    usage: Mapping[int, tuple[str, Usage]] = {}
    virtual: TreeSum | None = None
    rows: Array | None = None

    def plus(self, other: Part) -> Part:
        """The sum of both; this one's arrays are changed in place."""
        np.add(self.vec, other.vec, out=self.vec)
        np.add(self.metrics, other.metrics, out=self.metrics)
        if self.virtual is not None and other.virtual is not None:
            self.virtual.merge(other.virtual)
        profile = self.profile or other.profile
        if self.profile is not None and other.profile is not None:
            self.profile.merge(other.profile)
        data_s, work_s = self.data_s + other.data_s, self.work_s + other.work_s
        return self._replace(data_s=data_s, profile=profile, work_s=work_s, usage={**self.usage, **other.usage})

    def total(self) -> Part:
        """The sum of all parts, with what virtual workers have added up in its place."""
        if self.virtual is None:
            return self
        vec, metrics = self.virtual.total
        return self._replace(vec=vec, metrics=metrics, virtual=None)

    @classmethod
    def measured(cls, number: int, make: Callable[[], Part]) -> Part:
        """What `make` returns for the shard of this number, with what that took."""
        began, cpu_s = time.perf_counter(), time.process_time()
        part = make()
        spent = Usage.of_process(part.data_s, time.perf_counter() - began - part.data_s)
        return part._replace(usage={number: (place_of_process(), spent._replace(cpu_s=spent.cpu_s - cpu_s))})

"""The measured or assumed compute and network speeds from which training time is predicted."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import NamedTuple

from sparkdl.config import Config
from sparkdl.config.load import load_network_speeds
from sparkdl.config.sections import MeasuredNetworkSpeeds
from sparkdl.planner._sparse_updates import resolve_embedding_updates
from sparkdl.planner.local_step import StepTime, interpolate_step_times, measure_step_time_by_batch_size
from sparkdl.train import FitSpec


class ClusterProfile(NamedTuple):
    """The cluster properties used for simulation, either measured or taken from the configuration.

    Attributes:
        step: Maps a worker's batch size to its compute time.
        links: Network latency and bandwidth between hosts and within a host.
        per_host: Workers per host.
        source: A description of where the values come from.
        slots: Maximum number of concurrent Spark tasks, or None if there is no known limit.
        dynamic: Whether dynamic allocation is on.
        cpus: Cores per task.
        job_s: Duration of an empty Spark job, in seconds.
        memory_bytes: Memory available to one task.
    """

    step: Callable[[int], StepTime]
    links: MeasuredNetworkSpeeds
    per_host: int
    source: str
    slots: int | None = None
    dynamic: bool = False
    cpus: float = 1
    job_s: float | None = None
    memory_bytes: int | None = None


def build_cluster_profile_from_config(config: Config, fit_spec: FitSpec) -> ClusterProfile:
    """Describe a cluster's network and compute speed from the [simulate] configuration section.

    If the section gives no compute time, that time is measured on this machine.
    """
    settings = config.simulate
    given = settings.compute_s
    links = (
        MeasuredNetworkSpeeds(settings.link) if settings.link_file is None else load_network_speeds(settings.link_file)
    )
    fit_spec = resolve_embedding_updates(fit_spec, config.strategy)
    measured = cache(lambda: interpolate_step_times(measure_step_time_by_batch_size(fit_spec)))
    steps = "configured compute time" if given else "compute time measured on this machine"
    source = f"{steps}, network speed from [simulate]"
    return ClusterProfile(lambda rows: StepTime(given) if given else measured()(rows), links, settings.per_host, source)

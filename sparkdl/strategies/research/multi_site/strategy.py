"""Training across data centers (sites). Each has its own parameter servers, which share only large updates."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any

import numpy as np

from sparkdl import simulate
from sparkdl._base.fields import COUNT, NATURAL, NON_NEGATIVE
from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import Transport, allreduce, barrier
from sparkdl.comm.transport.addresses import iter_network_interfaces
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.errors import ConfigError
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.research.multi_site.mirror import CrossSiteWeightShard
from sparkdl.strategies.research.parameter_server.cell import ParameterServerGroup
from sparkdl.strategies.research.parameter_server.strategy import ParameterServer
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import StepResult


@dataclass(frozen=True, kw_only=True)
class MultiSite(PeerStrategy):
    """Train with parameter servers in each data center or zone (site), and share only large updates (Gaia).

    Workers train synchronously against their site's servers. Each server accumulates its weight changes and sends an
    entry to the other sites once it is large relative to the weight. All remaining changes are delivered at the end of
    each epoch and before each checkpoint, so no update is lost. The history records `cross_site_mb`.

    Args:
        hosts: One pattern per site: a subnet such as "10.0.1.0/24", or a host name glob such as "*.zone-a.*". Each
            worker joins the first site that matches its host.
        sites: Without `hosts`, split the workers into this many groups of consecutive ranks, for local experiments.
        threshold: Relative size above which an accumulated update is sent. It decays as 1 / sqrt(epoch), and 0 sends
            every update.
        staleness: Number of steps by which updates from other sites are delayed.
    """

    hosts: tuple[str, ...] = ()
    sites: int = field(default=2, metadata=COUNT)
    threshold: float = field(default=0.2, metadata=NON_NEGATIVE)
    staleness: int = field(default=2, metadata=NATURAL)

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "hosts", (self.hosts,) if np.isscalar(self.hosts) else tuple(self.hosts))
        try:
            for pattern in self.hosts:
                if "/" in pattern:
                    ipaddress.ip_network(pattern, strict=False)
        except ValueError as error:
            raise ConfigError(
                f'strategy.hosts must list host name globs or subnets like "10.0.1.0/24": {error}.'
            ) from None

    @property
    def traits(self) -> StrategyTraits:
        return super().traits._replace(has_local_updates=True)

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return _MultiSiteTrainer(self, context, self._assign_sites(context.comm))

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        # The simulator does not model links between sites.
        return ParameterServer("bsp").simulated(workers)

    def _assign_sites(self, comm: Transport) -> list[list[int]]:
        """Group the ranks by data center (site), starting with the group of rank 0. All ranks must call this."""
        site_ids = np.zeros(comm.size, np.int64)
        sites = min(self.sites, comm.size)
        site_ids[comm.rank] = self._find_site_of_local_host() if self.hosts else comm.rank * sites // comm.size
        allreduce(comm, site_ids, algorithm="tree")
        return sorted(np.flatnonzero(site_ids == site).tolist() for site in np.unique(site_ids))

    def _find_site_of_local_host(self) -> int:
        name = socket.gethostname()
        for site, pattern in enumerate(self.hosts):
            if _is_local_host_in_subnet(pattern) if "/" in pattern else fnmatchcase(name, pattern):
                return site
        raise ConfigError(
            f"Every worker must match an entry of strategy.hosts; host {name!r} matches none of {list(self.hosts)}. "
            'Add its subnet or name, or a final "*".'
        )


class _MultiSiteTrainer(WorkerSteps):
    """Runs one rank's training steps against the parameter servers of its own data center (site)."""

    _allreduce_algorithm = "tree"

    def __init__(self, strategy: MultiSite, context: WorkerContext, sites: list[list[int]]) -> None:
        super().__init__(context)
        rank = context.comm.rank
        info = context.task.info
        if context.own:  # resume with this site's optimizer state, which its first rank saved
            slots = _prefix_optimizer_state_keys(context.run.opt_state)
            context.restore_rank_state(slots, next(s[0] for s in sites if rank in s))
        servers = ParameterServer("bsp", servers=min(map(len, sites)))
        self._server_group = group = ParameterServerGroup(servers, context, sites)
        shard = group.node.shard
        copies = [] if shard is None else [site[group.comm.rank] for site in sites]
        endpoint = GroupMembership(rank, context.comm.size, tuple(peer for peer in copies if peer != rank))
        (self._wide_area,) = context.new_group("mirrors", [endpoint])
        self._mirror: CrossSiteWeightShard | None = None
        if shard is not None:  # no clock can close before this rank's first push
            share = sum(info.train_counts[member] for member in sites[group.index]) / info.train_rows
            mirrors = Subgroup(self._wide_area, copies)
            shard.part = self._mirror = CrossSiteWeightShard(
                shard.part, mirrors, share, strategy.threshold, strategy.staleness
            )
        self._synchronized_at = self._reported_bytes = 0

    def step(self, epoch: int, index: int) -> StepResult:
        if self._mirror is not None:
            self._mirror.epoch = epoch + 1
        return self._server_group.step(self, epoch, index)

    def parameters(self) -> Array:
        """Exchange all updates not yet sent between data centers, and return the resulting common model weights."""
        group = self._server_group
        if self._synchronized_at != group.pusher.clock:
            self._synchronized_at = group.pusher.clock
            group.pull_all_weights()
            barrier(group.comm)  # the site's servers are idle from here
            if self._mirror is not None and group.node.shard is not None:
                self._mirror.synchronize()
                group.node.shard.invalidate_weights_cache()
            barrier(group.comm)
            group.pull_all_weights()
        return self.context.run.params

    def optimizer_state(self) -> Mapping[str, Array]:
        return self._server_group.node.optimizer_state()

    def per_rank_state(self) -> Mapping[str, Array]:
        return _prefix_optimizer_state_keys(self.optimizer_state()) if self._server_group.index else {}

    def reports_skipped_updates(self) -> bool:
        return True

    def collect_epoch_metrics(self) -> dict[str, Any]:
        self.parameters()
        total = 0 if self._mirror is None else self._mirror.mirrors.sent_bytes
        sent, self._reported_bytes = self.reduce_metric_sums(np.array([total - self._reported_bytes])), total
        return super().collect_epoch_metrics() | {"cross_site_mb": float(sent[0]) / 1e6}

    def close(self, error: BaseException | None = None) -> None:
        if error is not None:  # the server thread may be waiting for another site
            self._wide_area.interrupt(f"{type(error).__name__}: {error}")
        self._server_group.node.close(error)


def _prefix_optimizer_state_keys(state: Mapping[str, Array]) -> dict[str, Array]:
    return {f"opt/{name}": array for name, array in state.items()}


def _is_local_host_in_subnet(subnet: str) -> bool:
    network = ipaddress.ip_network(subnet, strict=False)
    return any(address in network for _, address in iter_network_interfaces())

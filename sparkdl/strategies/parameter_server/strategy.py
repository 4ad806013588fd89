"""Weights on servers: workers push gradients, or changes, and pull the new weights, more or less in step.

The sources are named in `weights`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from sparkdl import simulate
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL
from sparkdl.strategies.parameter_server.recovery import restore
from sparkdl.strategies.parameter_server.weights import Damping
from sparkdl.strategies.parameter_server.worker import AsyncServerSteps, ClockSteps, ServerSettings
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import Run, Task, Training

__all__ = ["ParameterServer"]

CHOICES = {
    "consistency": ("bsp", "ssp", "async"),
    "update_on": ("servers", "workers"),
    "damping": ("staleness", "workers", "none"),
}


@dataclass(frozen=True)
class ParameterServer(PeerStrategy):
    """The weights are cut into slices, one on each of `servers` workers (0: on all), where a thread serves it.

    consistency: "bsp" makes one update of the contributions of all workers, as allreduce does. "ssp" makes an update of
    each contribution as it comes, and a worker may be `staleness` contributions ahead of the slowest: the weights that
    it pulls have all contributions up to so many before its own. With staleness 0 it is bsp. "async" has no bound, and
    a queue assigns the minibatches of an epoch to free workers.

    update_on: the optimizer runs on the "servers", on gradients; or each of the "workers" runs its own for `window`
    updates and pushes the change of its weights (Downpour). Servers that update at each push, from gradients that are
    all somewhat stale, need less momentum than usual; workers that update do not. damping: what a contribution that is
    applied as it comes is multiplied with: "staleness", 1 / (1 + updates since the worker's last read); "workers", 1 /
    P; or "none". backup: with bsp, an update is made of the first P - backup contributions, and later ones are dropped.

    replicate: each server also keeps a copy of the slice before its own, and no worker is answered before the copy is
    up to date: when a worker is lost, training goes on from what the others have, and no update is lost with a server.

    group: so many consecutive workers act as one; the last group may be smaller. Servers move as many times fewer
    bytes. The first worker of a group, its leader, pushes the sum of their gradients, pulls the weights and broadcasts
    them. Between groups the consistency is as set; staleness, damping and backup count groups. dedicated: the first
    `servers` workers only serve; they hold no rows, and the others train. training.workers counts both.

    factors: of a dense layer, x and delta are pushed in place of the gradient x^T delta wherever they are smaller,
    which depends on the worker's rows of the minibatch (Chilimbi et al. 2014). That goes with update_on = "servers",
    group 1 and accumulate 1, without compressor, and with clip_value in bsp only; otherwise it has no effect. It has
    none either with large tables, of which workers pull and push the rows that they look up, unless compressor or
    replicate is set.

    training.clip_* clip the mean gradient of an update, as in the other modes: in bsp over all workers, else of one
    worker or group. compressor: of what is pushed, with error feedback on the worker. trace: a folder on the workers'
    disks into which each server writes, as JSON lines, every push and read in the order in which they took effect. The
    history has the staleness, in updates of others, and the number of dropped pushes.
    """

    consistency: Literal["bsp", "ssp", "async"] = "ssp"
    staleness: int = field(default=2, metadata=NATURAL)
    servers: int = field(default=0, metadata=NATURAL)
    update_on: Literal["servers", "workers"] = "servers"
    window: int = field(default=1, metadata=COUNT)
    damping: Damping = "staleness"
    backup: int = field(default=0, metadata=NATURAL)
    replicate: bool = False
    compressor: Compressor = field(default_factory=Uncompressed)
    trace: str = ""
    group: int = field(default=1, metadata=COUNT)
    dedicated: bool = False
    factors: bool = True

    def __post_init__(self) -> None:
        super().__post_init__()
        for name, known in CHOICES.items():
            if getattr(self, name) not in known:
                raise InvalidValueError(f"{name} must be one of {', '.join(known)}; got {getattr(self, name)!r}.")
        if self.dedicated and not self.servers:
            raise ConfigError("dedicated servers are so many of the workers: set strategy.servers to 1 or more.")
        if self.window > 1 and self.update_on == "servers":
            raise InvalidValueError(
                f"window = {self.window}: between two pushes workers update weights of their own. "
                'Set update_on = "workers".'
            )
        if self.backup and not (self.whole_clocks and self.window == 1 and self.update_on == "servers"):
            raise InvalidValueError(
                f'backup = {self.backup} goes with consistency = "bsp", update_on = "servers" and window 1 only.'
            )

    def workers_within(self, slots: int) -> int:
        """As `PeerStrategy.workers_within`: one must train beside dedicated servers."""
        return slots if slots > self._idle else 0

    def placement(self, workers: int) -> Placement:
        """As `Strategy.placement`: dedicated servers, which are the first ranks, read nothing."""
        if self._idle >= workers:
            raise ConfigError(
                f"strategy.servers = {self.servers} dedicated servers of {workers} workers leave none to train. Raise "
                "training.workers, which counts both, or lower strategy.servers."
            )
        return Placement.of(workers, self._idle)

    @property
    def _idle(self) -> int:
        return self.servers if self.dedicated else 0

    @property
    def whole_clocks(self) -> bool:
        """Whether an update is made of one contribution of each worker."""
        return self.consistency == "bsp" or (self.consistency == "ssp" and self.staleness == 0)

    def check(self, task: Task, workers: int) -> None:
        """Errors: ConfigError for more servers or backup workers than there are workers for."""
        if self.servers > workers:
            raise ConfigError(f"strategy.servers = {self.servers}, but there are {workers} workers to serve on.")
        if self.replicate and (self.servers or workers) < 2:
            raise ConfigError("strategy.replicate keeps a copy on another server; there is only one. Take two or more.")
        groups, what = self._groups(workers), "workers" if self.group == 1 else f"groups of {self.group} workers"
        if self.backup >= groups:
            raise ConfigError(
                f"strategy.backup = {self.backup} of {groups} {what} leaves none whose contribution counts."
            )

    def simulated(self, workers: int) -> simulate.SimulatedMode:
        """As `Strategy.simulated`."""
        consistency = "bsp" if self.whole_clocks else self.consistency
        return simulate.SimulatedServers(
            consistency,
            self.staleness,
            self.servers or workers,
            self.window,
            self.backup,
            self.compressor,
            colocated=not self.dedicated,
        )

    def recover(self, run: Run, survivors: SurvivorStates) -> bool:
        """As `PeerStrategy.recover`: the slices of lost servers come from their copies."""
        return self.replicate and restore(run, survivors, self.servers or survivors.size, self.whole_clocks)

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        size = context.comm.size
        settings = ServerSettings(
            servers=self.servers or size,
            group=self.group,
            dedicated=self._idle,
            factors=self._sends_factors(context.task.training),
            local=self.update_on == "workers",
            window=self.window,
            quorum=self._groups(size) - self.backup if self.whole_clocks else 0,
            lead=None if self.consistency == "async" else 0 if self.whole_clocks else self.staleness,
            damping=self.damping,
            replicate=self.replicate,
            compressor=self.compressor,
            trace=self.trace,
        )
        return (AsyncServerSteps if settings.lead is None else ClockSteps)(settings, context)

    def _sends_factors(self, training: Training) -> bool:
        plain = self.compressor == Uncompressed() and self.update_on == "servers" and self.group == 1
        clipped_whole = training.clip.value is None or self.whole_clocks  # by servers, which have the product
        return self.factors and plain and training.accumulate == 1 and clipped_whole

    def _groups(self, workers: int) -> int:
        return -(-(workers - self._idle) // self.group)

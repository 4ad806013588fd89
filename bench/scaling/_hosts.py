"""Check the simulation of workers.py against real ranks on hosts that are network namespaces.

The ranks train the planned network with the planned optimizer on real rows, with a smaller batch and without overlap.
They share this machine's cores, so each phase of compute is padded by sleeping, and the links are slow.
The simulator receives the links' nominal rate and the ranks' time outside communication, and nothing else.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from multiprocessing.util import Finalize
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bench.scaling._cluster import WITHIN_HOST, Simulation, describe_link
from bench.scaling._idle_share import compute_idle_share, read_cpu_times
from bench.support.throttled_hosts import DRIVER, Enter, throttled_hosts
from sparkdl.backends import ProcessBackend
from sparkdl.backends.processes import PRELOADED
from sparkdl.comm.chooser import AllReducer
from sparkdl.data import Placement, ShardReader
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker import snapshots
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.run.execution import train_on_shards
from sparkdl.simulate.cluster import Cluster
from sparkdl.strategies import AllReduce

LAYOUTS = ((4, 1), (8, 1), (16, 1), (4, 8), (8, 4), (16, 2))  # hosts, and ranks per host
BATCH_SIZE = 2048
WARM_UP_STEPS = 2
# The fit ends before its first snapshot, whose collective would be paced like a phase of compute.
TIMED_STEPS = snapshots.MIN_STEPS - WARM_UP_STEPS - 1
TRANSFER_S = 0.6  # sets the link rate: the time to send a step's vectors twice, as an allreduce does
PHASE_S_PER_RANK = 0.02  # leaves each rank 40 ms of CPU time per phase on two cores
MIN_PHASE_S = 0.15
SPREAD = 0.1  # coefficient of variation of a step's first phase, since real ranks do not arrive together
MIN_BURST_BYTES = 3028  # two frames
BURST_SHARE = 0.01  # of a step's vectors; a larger burst would let whole messages pass unthrottled
QUEUE = "16mb"  # nothing is dropped


class HostCheck(NamedTuple):
    """Real and simulated steps on one layout of ranks.

    Attributes:
        hosts: Number of network namespaces.
        ranks: Number of processes on all hosts.
        sparse: Whether the ranks exchange only the embedding rows that a step uses.
        vectors_mb: Size of the gradient and of Muon's matrices.
        mbit_s: Rate of each host's link.
        compute_s: A rank's mean time per step outside communication.
        step_s: Mean seconds per step after the warm-up.
        simulated_step_s: The simulator's prediction of `step_s`.
        error: Relative error of that prediction. It is negative if the simulator is optimistic.
        communication_error: The same with `compute_s` subtracted from both times.
        cpu_s: Mean CPU seconds of one rank per step.
        idle: Share of the machine's CPU time that was idle during the timed steps.
    """

    hosts: int
    ranks: int
    sparse: bool
    vectors_mb: float
    mbit_s: float
    compute_s: float
    step_s: float
    simulated_step_s: float
    error: float
    communication_error: float
    cpu_s: float
    idle: float


def preload_in_ranks() -> None:
    """Import this module once in the fork server, which must not run yet, instead of in every rank."""
    PRELOADED.append(__name__)


def check_hosts(simulation: Simulation, rows: int, hosts: int, per_host: int) -> HostCheck:
    """Train the default model for `rows` rows on real ranks, and simulate the same steps."""
    ranks = hosts * per_host
    plan = simulation.plan_short_fit(rows, BATCH_SIZE, WARM_UP_STEPS + TIMED_STEPS + 1)
    workload = simulation.measure_workload(rows, plan)
    nbytes = workload.gradient_bytes + workload.matrix_bytes
    bit_s = round(2 * 8 * nbytes / TRANSFER_S)
    burst = max(MIN_BURST_BYTES, round(BURST_SHARE * nbytes))
    with throttled_hosts(hosts, f"{bit_s}bit", QUEUE, "reno", burst=f"{burst}b") as names:
        laps = _train(simulation, plan, tuple(names[rank // per_host] for rank in range(ranks)))
    if len(laps[0]) <= TIMED_STEPS:
        raise SystemExit("the fit was stopped before its last step")
    step_s = float(np.mean([own[-1].start - own[0].start for own in laps])) / TIMED_STEPS
    computed_s = np.diff([[lap.computed_s for lap in own] for own in laps])
    cluster = Cluster(ranks, describe_link(bit_s), per_host, WITHIN_HOST)
    simulated_s = simulation.simulate_step_s(rows, plan, cluster, computed_s)
    compute_s = float(computed_s.mean())
    return HostCheck(
        hosts,
        ranks,
        plan.fit_spec.sparse_embeddings is not None,
        nbytes / 1e6,
        bit_s / 1e6,
        compute_s,
        step_s,
        simulated_s,
        error=simulated_s / step_s - 1,
        communication_error=(simulated_s - step_s) / (step_s - compute_s),
        cpu_s=float(np.mean([own[-1].cpu_s - own[0].cpu_s for own in laps])) / TIMED_STEPS,
        idle=compute_idle_share(laps[0][0].cpu_times, laps[0][-1].cpu_times),
    )


class _Lap(NamedTuple):
    """A rank's clocks at the start of a step. `computed_s` is its total time outside communication."""

    start: float
    computed_s: float
    cpu_s: float
    cpu_times: tuple[float, float]


def _train(simulation: Simulation, plan: FitPlan, namespaces: tuple[str, ...]) -> list[list[_Lap]]:
    """Train with one rank per entry of `namespaces`, and return each rank's laps after the warm-up."""
    dataset = simulation.dataset
    ranks = len(namespaces)
    shards = dataset.backend.spread(dataset.shards, Placement.from_rank_count(ranks))
    info = replace(plan.fit_spec.info, train_counts=shards.info.train_counts, valid_counts=(0,) * ranks)
    task, run, _ = dataset.start.initialize_training_state(replace(plan.fit_spec, info=info), dataset.backend, None)
    strategy = replace(plan.strategy, bucket_mb=0, max_restarts=0)
    try:
        with tempfile.TemporaryDirectory() as folder:
            prepare = _PacedRank(Enter(namespaces), max(MIN_PHASE_S, PHASE_S_PER_RANK * ranks), folder)
            train_on_shards(task, run, strategy, shards, ProcessBackend(ranks, prepare, DRIVER))
            records = [json.loads(path.read_text()) for path in Path(folder).iterdir()]
    finally:
        shards.delete()
    return [[_Lap(*lap) for lap in record[WARM_UP_STEPS:]] for record in records]


@dataclass(frozen=True)
class _PacedRank:
    """A `ProcessBackend` initializer that moves a rank to its host, paces it, and writes its laps to `folder`."""

    enter: Enter
    phase_s: float
    folder: str

    def __call__(self, rank: int) -> None:
        self.enter(rank)
        os.environ["SPARKDL_COMPILED"] = "0"  # loading the kernels in every rank would take longer than the fit
        pacer = _Pacer(self.phase_s, np.random.default_rng(rank))
        create_steps = AllReduce.create_worker_steps

        def create_paced_steps(strategy: AllReduce, context: WorkerContext) -> WorkerSteps:
            steps: Any = create_steps(strategy, context)
            steps.step = pacer.record_laps(steps.step)
            if context.task.sparse_embeddings is not None:
                steps.pull_rows = pacer.delay(steps.pull_rows)
                steps.reduce_gradient = pacer.delay(steps.reduce_gradient)
            return steps

        ShardReader.iter_validation_batches = lambda *args, **more: iter(())
        AllReduce.create_worker_steps = create_paced_steps
        AllReducer.allreduce = pacer.delay(AllReducer.allreduce)
        Finalize(None, lambda: Path(self.folder, str(rank)).write_text(json.dumps(pacer.laps)), exitpriority=0)


class _Pacer:
    """Pads the compute between two exchanges of a rank to `phase_s` seconds."""

    def __init__(self, phase_s: float, rng: np.random.Generator) -> None:
        self.laps: list[_Lap] = []
        self._phase_s = phase_s
        self._rng = rng
        self._deviation_s = 0.0
        self._phase_start: float | None = time.monotonic()  # None during an exchange
        self._computed_s = 0.0

    def record_laps(self, step: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a step function so that each call adds a lap."""

        def recorded(*args: Any) -> Any:
            self.laps.append(_Lap(time.monotonic(), self._computed_s, time.process_time(), read_cpu_times()))
            self._deviation_s = self._rng.normal(0.0, SPREAD * self._phase_s)
            return step(*args)

        return recorded

    def delay(self, exchange: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function that communicates, so that it first waits for the end of the phase."""

        def delayed(*args: Any, **more: Any) -> Any:
            start = self._phase_start
            if start is None:
                return exchange(*args, **more)
            time.sleep(max(0.0, start + self._phase_s + self._deviation_s - time.monotonic()))
            self._deviation_s = 0.0
            self._computed_s += time.monotonic() - start
            self._phase_start = None
            result = exchange(*args, **more)
            self._phase_start = time.monotonic()
            return result

        return delayed

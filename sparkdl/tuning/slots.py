"""Run trials on local threads or processes."""

from __future__ import annotations

import os
import pickle
import queue
import threading
from collections.abc import Mapping
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any, Protocol

from pyspark import cloudpickle

from sparkdl.backends import LocalBackend
from sparkdl.backends.processes import new_process
from sparkdl.data.spec import DataSpec
from sparkdl.errors import TrainingError
from sparkdl.train import TrainState
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.tuning.shard_cache import ShardCache
from sparkdl.tuning.trial_job import TrialJob, TrialOutcome

GRACE_S = 60.0  # a trial counts as hung after twice its timeout plus this
NOT_STARTED = "The trial was canceled before it began, because the hyperparameter search was stopped."


class TrialExecutor(Protocol):
    """Interface for running up to `count` hyperparameter trials at once, each submitted from its own thread."""

    @property
    def count(self) -> int: ...
    def run_trial(self, spec: DataSpec, job: TrialJob) -> TrialOutcome:
        """Run a trial on data prepared with `spec`. Raise TrainingError if its worker is lost."""

    def cancel_trials(self) -> None:
        """Cancel the running trials and reject new ones. The outcomes of canceled trials are undefined."""


class ThreadTrialExecutor:
    """Runs trials on threads of this process. A trial with several workers may use the cluster.

    With `copies`, each concurrent trial gets its own copy of the shards.
    """

    def __init__(self, shard_cache: ShardCache, count: int, copies: bool = False) -> None:
        self.count = count
        self._shard_cache = shard_cache
        self._stopped = threading.Event()
        self._copies: queue.SimpleQueue[int] = queue.SimpleQueue()
        for i in range(count):
            self._copies.put(i if copies else 0)

    def run_trial(self, spec: DataSpec, job: TrialJob) -> TrialOutcome:
        """Run a trial on the calling thread."""
        copy = self._copies.get()
        try:
            backend, shards = self._shard_cache.get_or_materialize(spec, job.shard_placement, copy)
            return job(backend, shards, [_StopOnEvent(self._stopped)])
        finally:
            self._copies.put(copy)

    def cancel_trials(self) -> None:
        """Stop the running trials after their current step."""
        self._stopped.set()


class _StopOnEvent(Callback):
    """Callback that interrupts training once a `threading.Event` is set."""

    def __init__(self, event: threading.Event) -> None:
        self.event = event

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if self.event.is_set():
            run.stop(INTERRUPTED)


class ProcessTrialExecutor:
    """Runs trials in a pool of single-core local processes that last for the whole search."""

    def __init__(self, shard_cache: ShardCache, count: int) -> None:
        self.count = count
        self._shard_cache = shard_cache
        self._stopped = False
        self._idle: queue.SimpleQueue[_TrialProcess | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._workers = list[_TrialProcess]()
        for _ in range(count):
            self._idle.put(None)

    def run_trial(self, spec: DataSpec, job: TrialJob) -> TrialOutcome:
        """Run a trial in an idle worker process, starting one if needed."""
        shards = self._shard_cache.get_or_materialize(spec, job.shard_placement)[1]
        worker = self._idle.get()
        try:
            if worker is None:
                worker = self._start_worker()
            return worker.run_trial((job, shards), 2 * job.timeout_s + GRACE_S)
        except TrainingError:
            worker = None
            raise
        finally:
            self._idle.put(worker)

    def cancel_trials(self) -> None:
        """Kill all worker processes and reject new trials."""
        with self._lock:
            self._stopped = True
            for worker in self._workers:
                worker.kill()

    def _start_worker(self) -> _TrialProcess:
        with self._lock:
            if self._stopped:
                raise TrainingError(NOT_STARTED)
            self._workers.append(_TrialProcess(f"sparkdl-trials-{len(self._workers)}"))
            return self._workers[-1]


class _TrialProcess:
    """A process that runs one trial after the other."""

    def __init__(self, name: str) -> None:
        self._pipe, child_end = Pipe()
        self._process = new_process(_run_trials_from_pipe, (child_end,), name)
        self._process.start()
        child_end.close()  # so that the connection closes when the process exits

    def run_trial(self, job_and_shards: Any, timeout_s: float) -> TrialOutcome:
        """Send a trial to the process and wait. Raise TrainingError if the process exits or times out."""
        dumps: Any = cloudpickle.dumps  # untyped; can pickle classes from scripts and notebooks
        try:
            self._pipe.send_bytes(dumps(job_and_shards))
            if self._pipe.poll(min(timeout_s, threading.TIMEOUT_MAX)):
                outcome: TrialOutcome = self._pipe.recv()
                return outcome
            reason = f"the trial process did not respond for {timeout_s:.0f} s"
        except EOFError, OSError:
            self._process.join(GRACE_S)
            reason = f"the trial process ended with exit code {self._process.exitcode}"
        self.kill()
        raise TrainingError(reason)

    def kill(self) -> None:
        """Kill the process."""
        self._process.kill()


def _run_trials_from_pipe(pipe: Connection) -> None:
    """Run the trials received on the pipe and send back their outcomes, until the pipe closes."""
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    while True:
        try:
            job, shards = pickle.loads(pipe.recv_bytes())
        except EOFError:
            return
        pipe.send(job(LocalBackend(), shards))

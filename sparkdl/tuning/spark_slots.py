"""Trials as tasks of one Spark application, each on the whole data, which lie on its host."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.backends import LocalBackend
from sparkdl.backends.spark.base import AnySparkBackend
from sparkdl.backends.spark.errors import own_error
from sparkdl.backends.spark.watchdog import ThreadJobs
from sparkdl.data import DataSpec, Handle, LocalShards, Piece
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.materialize import SparkShards, freeze_modules, scratch_folder
from sparkdl.errors import TrainingError
from sparkdl.storage.files import aside
from sparkdl.tuning.slots import GRACE_S
from sparkdl.tuning.spools import Spools
from sparkdl.tuning.trial_job import Outcome, TrialJob

__all__ = ["SparkSlots", "handle_here"]

PART_BYTES = 64 << 20  # of a file that travels in one broadcast

Parts = tuple[Any, ...]  # of the files of a shard, one after the other, as values that executors can read


class SparkSlots:
    """Each trial is a Spark job of one task, so that any number run side by side and none waits for another.

    The rows are one shard, which one executor has written. Other hosts get its files as broadcasts, which Spark brings
    to an executor when its first trial asks for them. A context, which removes them at its end.
    """

    def __init__(self, spools: Spools, backend: AnySparkBackend, count: int) -> None:
        self.count, self._spools, self._backend = count, spools, backend
        self._lock, self._sending, self._stack = threading.Lock(), threading.Lock(), ExitStack()
        self._parts: dict[str, Parts] = {}
        self._running, self._stopped = set[ThreadJobs](), False

    def run(self, spec: DataSpec, job: TrialJob) -> Outcome:
        """As `TrialSlots.run`."""
        _, shards = self._spools.of(spec, job.placement)
        assert isinstance(shards, SparkShards)
        parts = self._parts_of(shards)
        jobs, limit, frozen = self._backend.thread_jobs(), 2 * job.timeout_s + GRACE_S, threading.Event()

        def give_up() -> None:
            frozen.set()
            jobs.cancel()

        late = threading.Timer(min(limit, threading.TIMEOUT_MAX), give_up)
        late.daemon = True
        with self._backend.share((job, shards.handles[0]._replace(stats=""))) as shared, jobs:
            with self._lock:
                if self._stopped:
                    raise TrainingError("the search was stopped")
                self._running.add(jobs)
            late.start()
            try:
                (outcome,) = self._backend.run_tasks(partial(_run, shared, parts), 1, "sparkdl: a trial")
                return outcome
            except SPARK_ERRORS as e:
                raise (
                    TrainingError(f"its task has not ended within {limit:.0f} s") if frozen.is_set() else own_error(e)
                ) from e
            finally:
                late.cancel()
                with self._lock:
                    self._running.discard(jobs)

    def stop(self) -> None:
        """As `TrialSlots.stop`."""
        with self._lock:
            self._stopped = True
            with suppress(*SPARK_ENDED):  # the JVM has ended, as by Ctrl-C in a terminal, and the jobs with it
                for jobs in self._running:
                    jobs.cancel()

    def _parts_of(self, shards: SparkShards) -> Parts:
        """What brings the shard's files to other hosts; nothing where all executors run on this one."""
        if self._backend.slots().within != "cluster":
            return ()
        train, valid = shards.handles[0][1:3]
        with self._sending:
            if train.path not in self._parts:
                places = [(i, at) for i, piece in enumerate((train, valid)) for at in range(0, piece.bytes, PART_BYTES)]
                reads = (partial(_read, i, at) for i, at in places)
                data = (self._backend.tree_aggregate(shards, read, _only, 1) for read in reads)
                self._parts[train.path] = tuple(self._stack.enter_context(self._backend.share(part)) for part in data)
                folders = {os.path.basename(os.path.dirname(piece.path)) for piece in (train, valid) if piece.path}
                self._stack.callback(self._clean, folders)
            return self._parts[train.path]

    def _clean(self, folders: set[str]) -> None:
        """Remove the files wherever tasks run now; Spark clears the rest when the executors end."""
        if self._backend.is_running:
            self._backend.run_tasks(partial(_remove, folders), self.count)

    def __enter__(self) -> SparkSlots:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()


def _run(shared: Any, parts: Parts, _: int) -> Outcome:
    """One trial, in a task."""
    job, handle = shared.value
    outcome: Outcome = job(LocalBackend(), LocalShards((handle_here(handle, parts),), job.task.info, ""))
    freeze_modules()
    return outcome


def handle_here(handle: Handle, parts: Sequence[Any]) -> Handle:
    """The handle of a shard's copy on this host, whose files are written from their parts where they are missing."""
    start, pieces = 0, list[Piece]()
    for piece in (handle.train, handle.valid):
        count = -(-piece.bytes // PART_BYTES)
        if parts and piece.path:
            folder, name = os.path.split(piece.path)
            piece = piece._replace(path=os.path.join(scratch_folder(os.path.basename(folder)), name))
            if not os.path.exists(piece.path):
                _write(piece.path, parts[start : start + count])
        pieces.append(piece)
        start += count
    return handle._replace(train=pieces[0], valid=pieces[1])


def _write(path: str, parts: Iterable[Any]) -> None:
    """Write a file so that it appears whole; other tasks of the host may be doing the same."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    draft = aside(path)
    with open(draft, "wb") as f:
        for part in parts:
            f.write(part.read_once())
    os.replace(draft, path)


def _read(which: int, start: int, handle: Handle) -> Array:
    """A part of one of a shard's two files, where it lies."""
    piece = (handle.train, handle.valid)[which]
    return np.fromfile(piece.path, np.uint8, PART_BYTES, offset=start)


def _only(a: Array, b: Array) -> Array:
    raise AssertionError("there is one shard")


def _remove(folders: set[str], _: int) -> None:
    for folder in folders:
        shutil.rmtree(scratch_folder(folder), ignore_errors=True)

"""Run trials as Spark tasks, each on a host-local copy of the whole dataset."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from typing import Any

import numpy as np

from sparkdl._base.stopping import shield_from_stop
from sparkdl._base.typing import Array
from sparkdl.backends import LocalBackend
from sparkdl.backends.spark.base import BaseSparkBackend
from sparkdl.backends.spark.errors import translate_spark_error
from sparkdl.backends.spark.watchdog import JobTracker
from sparkdl.data import ShardHandle
from sparkdl.data.shards.local import LocalShards
from sparkdl.data.shards.shard import ShardFileInfo, open_shard_file
from sparkdl.data.spark.handles import exclude_modules_from_gc
from sparkdl.data.spark.materialize import SparkShards, resolve_scratch_folder
from sparkdl.data.spec import DataSpec
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.storage.files import make_temporary_path
from sparkdl.tuning.shard_cache import ShardCache
from sparkdl.tuning.slots import GRACE_S, NOT_STARTED
from sparkdl.tuning.trial_job import TrialJob, TrialOutcome

PART_BYTES = 64 << 20  # size of one broadcast chunk

BroadcastChunks = tuple[Any, ...]  # the broadcast chunks of a shard's files, in order


class SparkTrialExecutor(AbstractContextManager["SparkTrialExecutor"]):
    """Runs each trial as an independent single-task Spark job.

    One executor writes the dataset as a single shard. Other hosts fetch its files by broadcast when their first trial
    needs them. Use this class as a context manager, which deletes the copies on exit.
    """

    def __init__(self, shard_cache: ShardCache, backend: BaseSparkBackend, count: int) -> None:
        self.count = count
        self._shard_cache = shard_cache
        self._backend = backend
        self._lock = threading.Lock()
        self._sending = threading.Lock()
        self._stack = ExitStack()
        self._parts: dict[SparkShards, tuple[ShardHandle, BroadcastChunks]] = {}
        self._running = set[JobTracker]()
        self._stopped = False

    def run_trial(self, spec: DataSpec, job: TrialJob) -> TrialOutcome:
        """Run a trial as a Spark job, and cancel the job if it hangs."""
        _, shards = self._shard_cache.get_or_materialize(spec, job.shard_placement)
        assert isinstance(shards, SparkShards)
        handle, parts = self._broadcast_shard(shards)
        jobs = self._backend.create_job_tracker()
        limit = 2 * job.timeout_s + GRACE_S
        timed_out = threading.Event()

        def cancel_on_timeout() -> None:
            timed_out.set()
            jobs.cancel()

        timer = threading.Timer(min(limit, threading.TIMEOUT_MAX), cancel_on_timeout)
        timer.daemon = True
        with self._backend.share((job, handle._replace(stats=""))) as shared, jobs:
            with self._lock:
                if self._stopped:
                    raise TrainingError(NOT_STARTED)
                self._running.add(jobs)
            timer.start()
            try:
                trial = partial(_run_trial_in_spark_task, shared, parts)
                (outcome,) = self._backend.run_tasks(trial, 1, "sparkdl: a trial")
                return outcome
            except SPARK_ERRORS as e:
                raise (
                    TrainingError(f"the trial's task did not end within {limit:.0f} s")
                    if timed_out.is_set()
                    else translate_spark_error(e)
                ) from e
            finally:
                timer.cancel()
                with self._lock:
                    self._running.discard(jobs)

    def cancel_trials(self) -> None:
        """Cancel the Spark jobs of the running trials and reject new trials."""
        with self._lock:
            self._stopped = True
            with suppress(*SPARK_ENDED):  # the JVM and its jobs have already exited, for example after Ctrl-C
                for jobs in self._running:
                    jobs.cancel()

    def _broadcast_shard(self, shards: SparkShards) -> tuple[ShardHandle, BroadcastChunks]:
        """Broadcast the dataset's files to the executors in chunks, once. Return their description and the chunks.

        There are no chunks if all executors run on this host and can read the files directly.
        """
        if self._backend.slots().within != "cluster":
            return shards.handles[0], ()
        with self._sending:
            handle = shards.handles[0]
            while shards not in self._parts:
                offsets = [(i, at) for i, piece in enumerate(handle[1:3]) for at in range(0, piece.bytes, PART_BYTES)]
                chunks = []
                for offset in offsets:
                    read = partial(_read_shard_file_chunk, *offset)
                    source, data = self._backend.tree_aggregate(shards, read, _fail_if_results_are_merged, 1)
                    if source != handle:  # a rewritten file may have its rows in another order
                        handle = source
                        break
                    chunks.append(self._stack.enter_context(self._backend.share(data)))
                else:
                    self._parts[shards] = handle, tuple(chunks)
                    folders = {os.path.basename(os.path.dirname(piece.path)) for piece in handle[1:3] if piece.path}
                    self._stack.callback(self._delete_shard_copies, folders)
            return self._parts[shards]

    def _delete_shard_copies(self, folders: set[str]) -> None:
        """Run Spark tasks that delete their host's copy of the data. Spark removes other copies at executor exit."""
        if self._backend.is_running:
            with shield_from_stop():
                tasks = max(self.count, self._backend.poll_slot_count() or 0)
                self._backend.run_tasks(partial(_remove_folders, folders), tasks)

    def __exit__(self, *_: object) -> None:
        self._stack.close()


def _run_trial_in_spark_task(broadcast_job: Any, shard_chunks: BroadcastChunks, _: int) -> TrialOutcome:
    """Run one trial inside a Spark task."""
    job, handle = broadcast_job.value
    shards = LocalShards((copy_shard_to_local_disk(handle, shard_chunks),), job.task.info, "")
    outcome: TrialOutcome = job(LocalBackend(), shards)
    exclude_modules_from_gc()
    return outcome


def copy_shard_to_local_disk(handle: ShardHandle, broadcast_chunks: Sequence[Any]) -> ShardHandle:
    """Make a data shard available on this host, and return its description with local file paths.

    Missing files are written from `broadcast_chunks`, which hold their contents.
    """
    start = 0
    pieces = list[ShardFileInfo]()
    for piece in (handle.train, handle.valid):
        count = -(-piece.bytes // PART_BYTES)
        if broadcast_chunks and piece.path:
            folder, name = os.path.split(piece.path)
            piece = piece._replace(path=os.path.join(resolve_scratch_folder(os.path.basename(folder)), name))
            if not os.path.exists(piece.path):
                _write_chunks(piece.path, broadcast_chunks[start : start + count])
        pieces.append(piece)
        start += count
    return handle._replace(train=pieces[0], valid=pieces[1])


def _write_chunks(path: str, chunks: Iterable[Any]) -> None:
    """Write chunks to a file atomically, since other tasks on the host may be writing it too."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    draft = make_temporary_path(path)
    with open(draft, "wb") as f:
        for chunk in chunks:
            f.write(chunk.read_once())
    os.replace(draft, path)


def _read_shard_file_chunk(file_index: int, start: int, shard: ShardHandle) -> tuple[ShardHandle, Array]:
    """Read a chunk at byte offset `start` from a data shard's training file (index 0) or validation file (index 1)."""
    piece = (shard.train, shard.valid)[file_index]
    with open_shard_file(piece) as file, file:  # raises ShardMissing on another executor
        return shard, np.fromfile(piece.path, np.uint8, PART_BYTES, offset=start)


def _fail_if_results_are_merged(a: Any, b: Any) -> Any:
    raise AssertionError(
        "Internal error: the search's dataset must be a single shard, but Spark returned results for several."
    )


def _remove_folders(folders: set[str], _: int) -> None:
    for folder in folders:
        shutil.rmtree(resolve_scratch_folder(folder), ignore_errors=True)

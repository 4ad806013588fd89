"""The interface of execution backends, which run functions on workers in threads, processes or Spark tasks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Literal, NamedTuple, Protocol, cast, runtime_checkable

from sparkdl.comm import Transport, TransportOptions
from sparkdl.comm.rendezvous import AllGather
from sparkdl.data import DataInfo, Placement, ShardHandle
from sparkdl.storage.files import Files

LEAST_S, FACTOR = 30.0, 5.0  # a task may take LEAST_S, or FACTOR times the slowest earlier task if that is more
ARRIVAL_S = 30.0  # default wait for an executor that a fit can do without


class BroadcastRef[T](Protocol):
    """A value that the driver has shared with the workers. It is pickled as a small reference."""

    @property
    def value(self) -> T: ...
    def read_once(self) -> T:
        """Return the broadcast value without caching it in the worker process."""


class Shards(Protocol):
    """The training data after it has been written to files, split into one shard per worker."""

    @property
    def info(self) -> DataInfo: ...
    @property
    def handles(self) -> tuple[ShardHandle, ...]: ...
    def delete(self) -> None:
        """Delete the shard files."""


class TaskSlots(NamedTuple):
    """How many tasks a backend can run concurrently. A task slot is the capacity to run one Spark task.

    Attributes:
        tasks: Number of tasks that can currently run concurrently, or None if unlimited.
        dynamic: Whether executors are allocated dynamically.
        within: Where the tasks run: in the driver's "process", on one "host", or across a "cluster".
        unreached: Driver address that executors failed to connect to, or "" if none is known to have failed.
        default: Default worker count under dynamic allocation.
        limit: Maximum number of slots under dynamic allocation, or None if unknown.
    """

    tasks: int | None
    dynamic: bool = False
    within: Literal["process", "host", "cluster"] = "cluster"
    unreached: str = ""
    default: int = 0
    limit: int | None = None

    @property
    def capacity(self) -> int | None:
        """The maximum number of concurrent tasks after the cluster has scaled up, or None if no limit is known."""
        return self.limit if self.dynamic else self.tasks


class AdaptiveTimeout:
    """An adaptive timeout that detects hung tasks from the durations of earlier, similar tasks.

    Args:
        timeout_s: Upper limit for any task. It also applies before the first measurement and to retries.
    """

    def __init__(self, timeout_s: float = 3600.0) -> None:
        self.timeout_s = timeout_s
        self._longest_s: float | None = None

    def record_task_duration(self, seconds: float) -> None:
        """Record how many seconds a job waited for a task to finish. The longest wait determines the timeout."""
        self._longest_s = max(seconds, self._longest_s or 0.0)

    def get_timeout_s(self) -> float:
        """Return the seconds to wait for a task to finish before its worker counts as hung."""
        known = self.timeout_s if self._longest_s is None else max(LEAST_S, FACTOR * self._longest_s)
        return min(self.timeout_s, known)


class ProcessGroupCredentials(NamedTuple):
    """Identifies one process group. The ranks use these values to authenticate their connections.

    Attributes:
        job_id: Unique name of the process group.
        attempt: Number of times that the workers have been restarted after a failure.
        secret: Authentication key, known only to the driver and to the workers that it started together.
    """

    job_id: str
    attempt: int
    secret: bytes

    def __repr__(self) -> str:
        return f"ProcessGroupCredentials({self.job_id}, attempt {self.attempt})"


class GroupMembership(NamedTuple):
    """One member of a process group: its rank, the group's size and the ranks that it connects to.

    Attributes:
        rank: The member's rank in the group.
        size: Number of ranks in the group.
        peers: Ranks to connect to, or None for all. Two ranks are connected if either one lists the other.
    """

    rank: int
    size: int
    peers: tuple[int, ...] | None = None


class LaunchedRank(Protocol):
    """The argument that a backend passes to each worker: its rank, the world size and its data shard."""

    @property
    def rank(self) -> int: ...
    @property
    def size(self) -> int: ...
    @property
    def handle(self) -> ShardHandle: ...
    def connect(
        self,
        group: ProcessGroupCredentials,
        options: TransportOptions,
        allgather: AllGather,
        endpoint: GroupMembership | None = None,
    ) -> Transport:
        """Join a process group. All ranks call this together.

        Args:
            group: Identity of the group, different for each group.
            options: Network options.
            allgather: Exchanges the ranks' addresses.
            endpoint: The rank, group size and peers to join with. Defaults to this worker's rank among all workers. A
                worker that joins as several ranks must make each call from a separate thread.

        Returns:
            The transport of the group.

        Raises:
            CommError: If the ranks cannot connect.
        """


class LaunchHandle(Protocol):
    """Lets the driver poll, wait for or cancel the workers that `Backend.run_peers` started."""

    def running(self) -> bool:
        """Return whether all ranks are known to have started."""

    def done(self) -> bool:
        """Return whether all ranks have exited."""

    def wait(self) -> None:
        """Wait for all ranks to exit, and raise the job's exception if it failed."""

    def cancel(self) -> None:
        """Ask the backend to terminate the ranks, without waiting."""


class WorkerStartupProgress(NamedTuple):
    """How far the workers of a training run have got in starting, when Spark does not start them all at once.

    Attributes:
        started: Number of ranks that have got a task slot.
        finished: Number of finished tasks. Any change counts as progress.
        queued: Whether the job is still waiting to be scheduled, with no task running.
        writes_shards: Whether each task writes its data shard to disk before it connects.
    """

    started: int
    finished: int = 0
    queued: bool = False
    writes_shards: bool = False


@runtime_checkable
class ScheduledLaunchHandle(LaunchHandle, Protocol):
    """A `LaunchHandle` for workers that may have to wait until the cluster scheduler starts their tasks."""

    def get_startup_progress(self) -> WorkerStartupProgress | None:
        """Return how many workers have started so far, or None if all of them start and connect together."""

    def mark_connected(self) -> None:
        """Record that all ranks have connected, which lets the next training run on this driver start."""

    def another_run_holds_task_slots(self) -> bool:
        """Return whether another training run on this driver currently occupies task slots."""


@runtime_checkable
class DecommissionMonitor(Protocol):
    """A `LaunchHandle` that learns in advance when the cluster takes an executor away."""

    def find_decommissioned_worker(self) -> str | None:
        """Describe a running worker whose executor is being decommissioned, or return None if there is none."""


@runtime_checkable
class SchedulerClient(Protocol):
    """A backend that can see the cluster's scheduler, and ask it for executors."""

    def count_running_tasks(self) -> int:
        """Return how many tasks of the application hold a slot."""

    def request_slots(self, count: int) -> bool:
        """Request a total of `count` task slots under dynamic allocation, and return success. 0 ends the request."""


class WorkerStart(NamedTuple):
    """A request for one worker that runs independently of all others.

    Attributes:
        shards: The training data.
        rank: The worker's rank.
        shard: Index of the shard that it must find on its host, or None if it needs none.
        rewrite: Whether to write that shard again, because its files may be lost or on another host.
    """

    shards: Shards
    rank: int
    shard: int | None = None
    rewrite: bool = False


_WorkerLauncher = Callable[[WorkerStart, Callable[[ShardHandle | None], None]], LaunchHandle]
"""Start a function as one worker, without waiting. Its argument is the requested shard."""


@runtime_checkable
class StartsSingleWorkers(Protocol):
    """A backend that can start workers one by one, while others are running."""

    def open_worker_launcher(self) -> AbstractContextManager[_WorkerLauncher]: ...


class Backend(Protocol):
    """Runs functions on workers, each of which holds one shard of the training data.

    `tree_aggregate` runs a map-reduce job over the shards. `run_peers` starts ranks that communicate with each other.
    """

    @property
    def max_result_bytes(self) -> int | None:
        """The maximum size of a job's results on the driver, or None if unlimited."""

    def files(self, path: str) -> Files:
        """Return the file system with which the driver accesses `path`.

        Args:
            path: A local path or a URL.

        Returns:
            An object that reads, writes and lists files on that file system.
        """

    def share[T](self, value: T) -> AbstractContextManager[BroadcastRef[T]]:
        """Make `value` available to the workers until the returned context exits.

        Args:
            value: The object that the workers need to read.

        Returns:
            A context manager that yields a reference. Workers read the object from its `value` attribute.
        """

    def tree_aggregate[T](
        self,
        shards: Shards,
        fn: Callable[[ShardHandle], T],
        plus: Callable[[T, T], T],
        depth: int,
        pace: AdaptiveTimeout | None = None,
    ) -> T:
        """Apply a function to every shard and reduce the results in a tree.

        The reduction order depends only on the shard count and depth, so the result is deterministic. A shard counts
        once even if its task is retried.

        Args:
            shards: Shards to process.
            fn: Computes one shard's result, given a reference to the shard's files.
            plus: Combines two results. It may modify and return its first argument.
            depth: Number of tree levels.
            pace: Timings of similar jobs, used to detect hung workers and retry the job.

        Returns:
            The combined result.

        Raises:
            TrainingError: If the job fails.
        """

    @property
    def driver_host(self) -> str:
        """The host name or address at which workers reach the driver."""

    def slots(self) -> TaskSlots:
        """Return a `TaskSlots` record that says how many tasks the backend can currently run concurrently."""

    def poll_slot_count(self) -> int | None:
        """Return how many tasks the cluster can run concurrently, including the workers that are running.

        Return None if the backend cannot determine this number during training.
        """

    def rebuild_shards(self, shards: Shards, missing: bool = True) -> None:
        """Rewrite the workers' training data files (shards) from the source data after a failure.

        Args:
            shards: Shards to repair.
            missing: Whether a task failed to find its shard. If so, rebuild all shards, otherwise only the lost ones.

        Raises:
            TrainingError: If the source data has changed.
        """

    def spread(self, shards: Shards, placement: Placement | int) -> Shards:
        """Split the same training rows into a new set of data shards. The caller must delete the new shards.

        Args:
            shards: The current data shards.
            placement: The new assignment of shards to ranks, or a number of shards.

        Returns:
            The new shards.
        """

    def run_peers(self, shards: Shards, fn: Callable[[LaunchedRank], None]) -> LaunchHandle:
        """Start `fn` concurrently as one rank per shard, and return a handle without waiting.

        Args:
            shards: The data shards, one per rank.
            fn: Function that each rank runs. Its argument provides the rank number and the shard.

        Returns:
            A handle with which to wait for the ranks or cancel them.
        """


def get_job_error(handle: LaunchHandle) -> Exception | None:
    """Return the exception of a job that has ended, or None if it succeeded."""
    try:
        handle.wait()
    except Exception as e:
        return e
    return None


def choose_wait_s(network: TransportOptions, can_do_without: bool) -> float:
    """Return how many seconds to wait for another executor.

    If the fit can run without that executor, a short wait replaces the default `start_timeout_s`.
    """
    is_default = network.start_timeout_s == TransportOptions.start_timeout_s
    return ARRIVAL_S if is_default and can_do_without else network.start_timeout_s


def wait_for_slots(backend: Backend, workers: int, timeout_s: float) -> TaskSlots:
    """Wait for the requested Spark executors, and return the task slots. Local backends return at once."""
    wait = getattr(backend, "wait_for_slots", None)
    return backend.slots() if wait is None else cast(TaskSlots, wait(workers, timeout_s=timeout_s))


def record_wait(backend: Backend, slots: int, seconds: float) -> None:
    """Tell the backend that the cluster had only `slots` task slots for `seconds`, although more were requested."""
    if (record := getattr(backend, "record_wait", None)) is not None:
        record(slots, seconds)


def retain_arrays(backend: Backend, value: object | None) -> AbstractContextManager[None]:
    """Return a context in which `backend.share` sends each array of an immutable value to an executor at most once."""
    retain = getattr(backend, "retain", None)
    return nullcontext() if retain is None or value is None else cast(AbstractContextManager[None], retain(value))


def count_hosts(backend: Backend) -> int:
    """Return the number of hosts that have task slots, or 0 if the backend cannot tell."""
    count = getattr(backend, "count_hosts", None)
    return 0 if count is None else cast(int, count())


def find_hidden_memory_limit(backend: Backend) -> int | None:
    """Return a task's memory limit in bytes if no cgroup or ulimit reveals that limit, as on YARN, or else None."""
    limit: int | None = getattr(backend, "hidden_memory_limit", None)
    return limit

"""Query Spark's scheduler: the usable task slots, and the state of the jobs that one thread has started."""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from sparkdl._base.logs import inform
from sparkdl.errors import DataError

if TYPE_CHECKING:
    from pyspark import RDD, SparkContext

log = logging.getLogger(__name__)

TAG = "sparkdl-"  # prefix of job tags
LINGER_S = 15.0  # time for a cancelled task to exit: Spark gives its process 2 s, and the machine may be busy
SHOWN = 3  # maximum number of jobs or executors listed in a message
EXECUTOR_ADVICE = (
    "Check the capacity of the queue, and that spark.executor.memory and spark.executor.cores fit on a node."
)


class JobActivity(NamedTuple):
    """The state of unfinished Spark jobs. `progress` changes whenever one of their tasks ends."""

    running_tasks: int
    progress: object


def is_connect_session(spark: SparkSession) -> bool:
    """Return whether this is a Spark Connect session, which has no local JVM, SparkContext or RDDs."""
    return type(spark).__module__.startswith("pyspark.sql.connect")  # importing that package needs grpcio


def require_running_session(spark: SparkSession) -> None:
    """Raise DataError if the session of a DataFrame has been stopped."""
    is_stopped = getattr(spark, "is_stopped", False) if is_connect_session(spark) else spark.sparkContext._jsc is None
    if is_stopped:
        raise DataError(
            "A DataFrame needs a running Spark session; got one whose session has stopped. Create the DataFrame "
            "again in the current session."
        )


def get_jvm(context: SparkContext) -> Any:
    """Return the gateway to the classes of the driver's JVM."""
    return context._jvm


def count_task_slots(context: SparkContext) -> int:
    """Return how many tasks the current executors can run concurrently, under the default resource profile.

    Executors that Spark has excluded after task failures do not count.
    """
    scala: Any = context._jsc.sc()  # Spark has no public API for this number
    slots = int(scala.maxNumConcurrentTasks(scala.resourceProfileManager().defaultResourceProfile()))
    if excluded := list_excluded_executors(context):
        cores = {executor.id(): int(executor.totalCores()) for executor in _list_executors(context)}
        usable = sum(count for name, count in cores.items() if name not in excluded)
        return slots * usable // max(1, sum(cores.values()))
    return slots


def list_excluded_executors(context: SparkContext) -> list[str]:
    """Return the ids of the live executors on which Spark starts no tasks, because of spark.excludeOnFailure."""
    scala: Any = context._jsc.sc()
    with suppress(Exception):  # these are internal APIs, which a vendor's Spark may change
        if not scala.isLocal() and scala.taskScheduler().healthTrackerOpt().isDefined():
            return sorted(executor.id() for executor in _list_executors(context) if executor.isExcluded())
    return []


def locate_cached_partitions(rdd: RDD[Any]) -> list[str | None]:
    """Return the id of the executor that caches each partition of an RDD, or None if none does.

    This uses internal APIs, so it may raise Py4JError on a vendor's Spark.
    """
    context: Any = rdd.context
    storage = get_jvm(context).org.apache.spark.storage
    blocks = context._gateway.new_array(storage.BlockId, rdd.getNumPartitions())
    for index in range(len(blocks)):
        blocks[index] = storage.RDDBlockId(rdd.id(), index)
    # Through the companion object, because Py4J cannot reflect on SparkEnv without an unshaded protobuf.
    manager = getattr(getattr(storage, "BlockManager$"), "MODULE$")
    locations = manager.blockIdsToLocations(blocks, context._jsc.sc().env(), None)  # "executor_HOST_ID"
    copies = (locations.apply(block) for block in blocks)
    return [None if each.isEmpty() else each.head().rpartition("_")[2] for each in copies]


def _list_executors(context: SparkContext) -> list[Any]:
    executors: Any = context._jsc.sc().statusStore().executorList(True)
    return [executors.apply(i) for i in range(executors.length())]


def add_job_tag(context: SparkContext, tag: str) -> None:
    """Tag the jobs that this thread starts from now on.

    CrossValidator's threads share one set of local properties, so copy them first to avoid tagging other fits.
    """
    scala: Any = context._jsc.sc()
    scala.setLocalProperties(scala.getLocalProperties().clone())
    context.addJobTag(tag)


class RunningTask(NamedTuple):
    """The worker index, host and executor of a running Spark task, for log and error messages."""

    worker: int
    host: str
    executor: str

    def __str__(self) -> str:
        return f"worker {self.worker} (host {self.host}, executor {self.executor})"


class SparkJobTracker:
    """A tracker for the Spark jobs that this thread starts while the context is open.

    Other threads may call its methods. They raise Py4JError or OSError if the JVM has exited.
    """

    def __init__(self, context: SparkContext) -> None:
        self._context = context
        self._scala: Any = context._jsc.sc()  # `SparkContext.stop` discards `_jsc`
        self._tag = f"{TAG}{uuid.uuid4().hex}"

    def __enter__(self) -> Self:
        add_job_tag(self._context, self._tag)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        with suppress(Exception):  # the JVM has exited
            self._context.removeJobTag(self._tag)

    def cancel(self) -> None:
        """Cancel the tracked Spark jobs without waiting for their tasks to exit."""
        self._scala.cancelJobsWithTag(self._tag)

    def count_running_and_finished_tasks(self) -> tuple[int, int]:
        """Return the numbers of running and finished tasks in the tracked Spark jobs."""
        stages = [stage for _, stage in self.iter_stage_infos()]
        ended = sum(stage.numCompletedTasks() + stage.numFailedTasks() for stage in stages)
        return sum(stage.numActiveTasks() for stage in stages), ended

    def list_running_tasks(self) -> list[RunningTask]:
        """Return the worker index, host and executor of each running task in the tracked Spark jobs."""
        jvm = get_jvm(self._context)
        store = self._scala.statusStore()  # there is no public way to learn where tasks run
        status = jvm.java.util.Collections.singletonList(jvm.org.apache.spark.status.api.v1.TaskStatus.RUNNING)
        running = []
        for stage, info in self.iter_stage_infos():
            attempt, count = store.lastStageAttempt(stage).attemptId(), info.numTasks()
            tasks = store.taskList(stage, attempt, 0, count, jvm.scala.Option.empty(), True, status)
            each = (tasks.apply(i) for i in range(tasks.length()))
            running += [RunningTask(task.index(), task.host(), task.executorId()) for task in each]
        return running

    def replace_hung_executors(self) -> None:
        """Wait for cancelled tasks to exit, and replace the executors on which they do not.

        Spark would replace a hung executor only after two minutes without heartbeats, blocking its slots meanwhile.
        """
        deadline = time.monotonic() + LINGER_S
        while (left := self.list_running_tasks()) and time.monotonic() < deadline:
            time.sleep(0.1)
        for executor in sorted({task.executor for task in left} - {"driver"}):
            inform(log, "executor %s does not answer; replacing it", executor)
            self._scala.killAndReplaceExecutor(executor)
            # The kill cannot reach a silent host, and tasks would wait for minutes to fetch that executor's blocks.
            with suppress(Exception):  # these are internal APIs, which a vendor's Spark may change
                jvm = get_jvm(self._context)
                scheduler = jvm.org.apache.spark.scheduler
                reason = scheduler.ExecutorProcessLost("no answer", jvm.scala.Option.empty(), False)
                self._scala.schedulerBackend().removeExecutor(executor, reason)

    def iter_stage_infos(self) -> Iterator[tuple[int, Any]]:
        """Yield the id and the JVM's SparkStageInfo of each stage of the tracked Spark jobs."""
        tracker = self._scala.statusTracker()
        for job in tracker.getJobIdsForTag(self._tag):
            info = tracker.getJobInfo(job)
            for stage in info.get().stageIds() if info.isDefined() else ():
                stage_info = tracker.getStageInfo(stage)
                if stage_info.isDefined():
                    yield stage, stage_info.get()

    def poll_activity(self) -> JobActivity | None:
        """Return the state of the tracked jobs that have not ended, or None if there are none."""
        jobs = [job for job in self._list_active_jobs() if job.jobTags().contains(self._tag)]
        if not jobs:
            return None
        stages = self._count_running_tasks_by_stage()
        running = sum(count for stage, count in stages.items() if any(job.stageIds().contains(stage) for job in jobs))
        return JobActivity(running, [(job.jobId(), job.numCompletedTasks(), job.numFailedTasks()) for job in jobs])

    def has_executors(self) -> bool:
        """Return whether the application has an executor on which Spark starts tasks."""
        return count_task_slots(self._context) > 0

    def explain_wait(self) -> str:
        """Return why no task of the tracked jobs is running, and the remedy."""
        slots = count_task_slots(self._context)
        if stages := self._count_running_tasks_by_stage():
            others = [job for job in self._list_active_jobs() if any(map(job.stageIds().contains, stages))]
            names = "; ".join(f"job {job.jobId()}, {job.name()}" for job in others[:SHOWN]) or "already cancelled"
            return (
                f"Other jobs of this application hold {stages.total()} of {slots} task slots ({names}). Wait for them, "
                "cancel them or add executors."
            )
        if excluded := list_excluded_executors(self._context):
            return (
                f"Spark has excluded executor {', '.join(excluded[:SHOWN])} after task failures, which leaves {slots} "
                "task slots. Add executors, or set spark.excludeOnFailure.killExcludedExecutors to replace it."
            )
        if not slots:
            return f"The application has no executor. {EXECUTOR_ADVICE}"
        return (
            f"The application has {slots} task slots, but Spark does not use them. Check the Spark UI for excluded "
            "executors, and the values of spark.locality.wait and spark.scheduler.minRegisteredResourcesRatio."
        )

    def _count_running_tasks_by_stage(self) -> Counter[int]:
        """Ask the scheduler, because the status tracker learns of a started task only with the next heartbeat."""
        jvm = get_jvm(self._context)
        by_task = self._scala.taskScheduler().taskIdToTaskSetManager()
        counts = Counter[int]()
        for task_set in jvm.java.util.HashSet(jvm.java.util.Collections.list(by_task.elements())).toArray():
            counts[task_set.stageId()] += task_set.runningTasks()
        return +counts  # without the zeros

    def _list_active_jobs(self) -> list[Any]:
        return [self._scala.statusStore().job(job) for job in self._scala.statusTracker().getActiveJobIds()]


class ConnectJobTracker:
    """Monitors and cancels the Spark Connect jobs that one thread starts.

    Attributes:
        reported: Whether the server has sent progress reports, which can be disabled.
    """

    def __init__(self, spark: SparkSession, prefix: str = TAG) -> None:
        self._spark, self._tag = spark, f"{prefix}{uuid.uuid4().hex}"
        self._thread, self._counts = 0, (0, 0)
        self._idle_since: float | None = None
        self._activity: JobActivity | None = None
        self.reported = False

    def __enter__(self) -> Self:
        self._thread = threading.get_ident()
        self._spark.addTag(self._tag)
        self._spark.registerProgressHandler(self._record_progress)  # type: ignore[arg-type]
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._spark.removeTag(self._tag)
        self.stop_progress_reports()

    def stop_progress_reports(self) -> None:
        """Stop receiving job progress reports from the Spark Connect server. Any thread may call this."""
        self._spark.removeProgressHandler(self._record_progress)  # type: ignore[arg-type]

    def count_running_and_finished_tasks(self) -> tuple[int, int]:
        return self._counts

    def list_running_tasks(self) -> Sequence[object]:
        return ()

    def start_idle_timer(self) -> None:
        """Start measuring how long the tracked Spark job waits without any running task."""
        self._idle_since = time.monotonic()

    def get_idle_seconds(self) -> float:
        """Return the seconds for which a pending job has had no running task, or 0 if no job is pending."""
        since = self._idle_since
        return 0.0 if since is None else time.monotonic() - since

    def cancel(self) -> None:
        with suppress(PySparkException, OSError):  # the server has ended, and the jobs with it
            self._spark.interruptTag(self._tag)

    def replace_hung_executors(self) -> None:
        """Do nothing: a client cannot replace hung executors, and Spark does so after two minutes."""

    def poll_activity(self) -> JobActivity | None:
        """Return the last reported state of the tracked job, or None if no unfinished job has been reported."""
        return self._activity

    def has_executors(self) -> bool:
        """Return True: a client cannot tell a cluster without executors from a busy one."""
        return True

    def explain_wait(self) -> str:
        """Return why no task of the tracked job may be running, and the remedy."""
        return (
            "The Spark Connect server has no executor, or too few whose task slots are free and not excluded. Look at "
            f"the executors and running jobs in its Spark UI. {EXECUTOR_ADVICE}"
        )

    def _record_progress(self, stages: Any, inflight_tasks: int, operation_id: str | None, done: bool) -> None:
        """Update the task counts from a Spark Connect progress report. Called in the thread that waits for the job."""
        if threading.get_ident() != self._thread:
            return
        self.reported = self.reported or bool(stages)
        self._counts = (0 if done else inflight_tasks, sum(stage.num_completed_tasks for stage in stages or ()))
        self._activity = None if done else JobActivity(inflight_tasks, (operation_id, self._counts[1]))
        if done or inflight_tasks:
            self._idle_since = None
        elif self._idle_since is None:
            self.start_idle_timer()

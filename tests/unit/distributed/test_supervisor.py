"""The supervisor's decisions and root-cause analysis, on a simulated clock."""

from __future__ import annotations

from typing import Any

import pytest

from sparkdl.backends.base import WorkerStartupProgress
from sparkdl.backends.errors import DriverUnreachableError, InsufficientSlotsError
from sparkdl.comm import CommError
from sparkdl.comm.transport.errors import PeerAborted, PeerLost, RendezvousError
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.distributed.driver.coordinator import GONE
from sparkdl.distributed.driver.supervisor import (
    GRACE_S,
    SETTLE_S,
    AbortRanks,
    CancelJob,
    FinishLaunch,
    SendToRankZero,
    Supervisor,
)
from sparkdl.distributed.failure import LaunchFailure, RankFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.errors import ConfigError, TrainingError

TIMEOUT_S, CONNECT_S = 30.0, 60.0
JOB_ERROR = TrainingError("the job says so")


class SimulatedLaunch:
    """A launch whose clock the test moves on."""

    def __init__(self, size: int = 3, here: int | None = None) -> None:
        self.supervisor, self.now = Supervisor(size, TIMEOUT_S, CONNECT_S), 100.0
        for rank in range(size if here is None else here):
            self.report(rank, MessageKind.HELLO, host=f"host{rank}", pid=rank)
        assert self.tick() == []

    def report(self, rank: int, kind: str, /, **data: Any) -> None:
        self.supervisor.record_rank_message(rank, Message(kind, data))

    def failed(self, rank: int, error: BaseException) -> None:
        self.report(rank, MessageKind.FAILED, **RankFailure.from_exception(error, 3).to_dict())

    def gone(self, rank: int, reason: str = "connection closed by the peer") -> None:
        self.report(rank, GONE, reason=reason)

    def tick(self, passed_s: float = 0.0, stop: str | None = None) -> list[Any]:
        self.now += passed_s
        return self.supervisor.decide_next_actions(self.now, stop)

    def failure(self, job_error: Exception = JOB_ERROR) -> LaunchFailure:
        """All connections end, and the job with an error."""
        for rank in range(3):
            self.gone(rank)
        self.supervisor.record_job_end(job_error)
        *_, finish = self.tick()
        assert isinstance(finish, FinishLaunch)
        assert finish.failure is not None
        return finish.failure


def lost(rank: int, culprit: int) -> CommError:
    return PeerLost(f"lost rank {culprit}: no heartbeat", rank=rank, peer=culprit)


class TestEnd:
    def test_launch_finishes_after_the_job_and_all_connections_end(self) -> None:
        launch = SimulatedLaunch()
        for rank in range(3):
            launch.report(rank, MessageKind.END, profile=None)
        launch.supervisor.record_job_end(None)
        assert launch.tick() == []
        for rank in range(3):
            launch.gone(rank)
        assert launch.tick() == [FinishLaunch(None)]

    @pytest.mark.parametrize(("stop", "patience_s"), [(None, TIMEOUT_S + GRACE_S), ("enough", SETTLE_S)])
    def test_wait_for_open_connections_is_bounded(self, stop: str | None, patience_s: float) -> None:
        launch = SimulatedLaunch()
        launch.supervisor.record_job_end(None)
        launch.tick(stop=stop)
        assert launch.tick(patience_s - 0.1, stop) == []
        assert launch.tick(0.2, stop) == [FinishLaunch(None)]

    @pytest.mark.parametrize("ends", [True, False])
    def test_lingering_job_is_cancelled_without_failing_the_fit(self, ends: bool) -> None:
        launch = SimulatedLaunch()
        for rank in range(3):
            launch.report(rank, MessageKind.END, profile=None)
            launch.gone(rank)
        assert launch.tick() == []
        assert launch.tick(GRACE_S - 0.1) == []
        (cancel,) = launch.tick(0.2)
        assert isinstance(cancel, CancelJob)
        assert launch.tick(1.0) == []
        if ends:
            launch.supervisor.record_job_end(TrainingError("cancelled"))
            assert launch.tick() == [FinishLaunch(None)]
        else:
            assert launch.tick(2 * GRACE_S) == [FinishLaunch(None)]


class TestStopping:
    @pytest.mark.parametrize("kind", [MessageKind.STATE, MessageKind.EPOCH])
    def test_a_state_is_answered_once(self, kind: MessageKind) -> None:
        launch = SimulatedLaunch()
        launch.report(0, kind)
        assert launch.tick() == [SendToRankZero(MessageKind.GO, {"stop": None})]
        assert launch.tick() == []
        launch.report(0, kind)
        assert launch.tick(stop="enough") == [SendToRankZero(MessageKind.GO, {"stop": "enough"})]
        assert launch.tick(stop="enough") == []

    def test_stop_request_is_sent_once_after_rank_0_connects(self) -> None:
        launch = SimulatedLaunch(here=0)
        assert launch.tick(stop="enough") == []
        launch.report(0, MessageKind.HELLO, host="a", pid=1)
        assert launch.tick(stop="enough") == [SendToRankZero(MessageKind.STOP, {"stop": "enough"})]
        assert launch.tick(stop="enough") == []


class TestFailures:
    def test_all_ranks_are_notified_of_the_first_failure_only(self) -> None:
        launch = SimulatedLaunch()
        launch.failed(1, ValueError("no"))
        launch.failed(2, lost(2, 1))
        assert launch.tick() == [AbortRanks(1, "rank 1 failed: ValueError: no")]
        launch.gone(0)
        assert launch.tick() == []

    @pytest.mark.parametrize("known", [True, False])
    def test_a_job_that_lingers_is_cancelled_once(self, known: bool) -> None:
        """Cancellation comes early if every rank is accounted for, and otherwise after the heartbeat timeout."""
        launch = SimulatedLaunch()
        launch.failed(1, ValueError("no"))
        for rank in (0, 2) if known else (0,):
            launch.failed(rank, lost(rank, 1))
        launch.tick()
        patience_s = SETTLE_S if known else TIMEOUT_S + GRACE_S
        assert launch.tick(patience_s - 0.1) == []
        (cancel,) = launch.tick(0.2)
        assert isinstance(cancel, CancelJob)
        assert launch.tick(1000) == []

    def test_rank_that_misses_the_connect_timeout_is_lost(self) -> None:
        launch = SimulatedLaunch(here=2)
        assert launch.tick(CONNECT_S) == []
        assert launch.tick(0.1) == [AbortRanks(2, "rank 2 failed: it has not connected within 60 s of the first")]
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error) == "rank 2 was lost: it has not connected within 60 s of the first"

    def test_connect_timeout_starts_with_the_first_rank(self) -> None:
        """Spark may have to wait for slots, or rebuild shards."""
        launch = SimulatedLaunch(here=0)
        assert launch.tick(10 * CONNECT_S) == []


class TestCause:
    def test_original_exception_outranks_secondary_failures(self) -> None:
        launch = SimulatedLaunch()
        launch.failed(0, lost(0, 2))
        launch.failed(2, ValueError("no"))
        failure = launch.failure()
        assert not failure.transient
        assert str(failure.error) == "rank 2 (host host2, process 2) failed: ValueError: no"
        assert "ValueError: no" in failure.error.__notes__[0]

    @pytest.mark.parametrize(
        ("error", "transient", "missing"),
        [
            (ConfigError("no"), False, False),
            (OSError("disk"), True, False),
            (MemoryError(), True, False),
            (ShardMissing("gone"), True, True),
        ],
        ids=lambda value: type(value).__name__,
    )
    def test_errors_are_classified_as_transient_or_permanent(
        self, error: Exception, transient: bool, missing: bool
    ) -> None:
        launch = SimulatedLaunch()
        launch.failed(1, error)
        failure = launch.failure()
        assert (failure.transient, failure.missing) == (transient, missing)
        assert isinstance(failure.error, ConfigError if isinstance(error, ConfigError) else TrainingError)

    def test_a_rank_that_died_is_blamed_by_the_others(self) -> None:
        launch = SimulatedLaunch()
        launch.failed(0, lost(0, 1))
        launch.failed(2, lost(2, 1))
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error).startswith("rank 1 (host host1, process 1) was lost: ")

    def test_errors_after_cancellation_are_not_blamed(self) -> None:
        launch = SimulatedLaunch()
        launch.failed(0, lost(0, 1))
        launch.tick()
        launch.tick(1000)
        launch.failed(2, ValueError("interrupted"))
        assert str(launch.failure().error).startswith("rank 1 (host host1, process 1) was lost: ")

    @pytest.mark.parametrize(("text", "transient"), [("ExecutorLostFailure: gone", True), ("no such file", False)])
    def test_job_error_is_the_cause_if_no_rank_reported(self, text: str, transient: bool) -> None:
        launch, error = SimulatedLaunch(here=0), TrainingError(text)
        launch.supervisor.record_job_end(error)
        assert launch.tick() == [FinishLaunch(LaunchFailure(error, transient))]

    def test_failure_carries_the_survivors_state(self) -> None:
        launch = SimulatedLaunch()
        launch.report(0, MessageKind.SURVIVOR, run={})
        launch.failed(0, lost(0, 1))
        assert launch.failure().survivors == {0: Message(MessageKind.SURVIVOR, {"run": {}})}


class TestCutBetweenRanks:
    """Ranks that cannot reach each other while all of them reach the driver: nobody has died."""

    def test_rendezvous_failure_is_transient(self) -> None:
        """All raise the same error, also the one that most of them miss."""
        launch = SimulatedLaunch()
        for rank in range(3):
            launch.failed(rank, RendezvousError("not connected with ranks [2]", rank=rank, culprit=2))
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error).startswith("rank 2 (host host2, process 2) was cut off: ")
        assert "not connected with ranks [2]" in str(failure.error)

    def test_abort_relayed_by_the_driver_does_not_assign_blame(self) -> None:
        """Rank 1 loses rank 2 and reports first; the driver notifies ranks 0 and 2 while they wait for it."""
        launch = SimulatedLaunch()
        launch.failed(1, lost(1, 2))
        (abort,) = launch.tick()
        assert abort.rank == 1
        for rank in (2, 0):
            launch.failed(rank, PeerAborted(abort.reason, rank=rank, culprit=abort.rank))
        assert str(launch.failure().error).startswith("rank 2 (host host2, process 2) was cut off: ")

    @pytest.mark.parametrize("here", [0, 2])
    def test_unreachable_driver_is_transient_only_if_other_ranks_connected(self, here: int) -> None:
        launch, error = SimulatedLaunch(here=here), DriverUnreachableError("any wording")
        for rank in range(here):  # Spark ends them all with one
            launch.gone(rank)
        assert launch.failure(error) == LaunchFailure(error, transient=bool(here), unreachable=True)

    def test_message_text_does_not_make_a_failure_a_network_problem(self) -> None:
        launch, text = SimulatedLaunch(), "the ranks could not connect: cannot reach the driver"
        launch.failed(1, ValueError(text))
        assert not launch.failure(TrainingError(text)).unreachable


class TestStaggeredStart:
    """Ranks that get their slots one by one, with the default start timeout of 180 s."""

    def start(self, progress: WorkerStartupProgress, connected: int = 1) -> SimulatedLaunch:
        launch = SimulatedLaunch(here=connected)
        launch.supervisor.record_startup_progress(progress)
        assert launch.tick() == []
        return launch

    def test_partial_start_is_cancelled_after_the_last_progress(self) -> None:
        launch = self.start(WorkerStartupProgress(1))
        assert launch.tick(179) == []
        launch.supervisor.record_startup_progress(WorkerStartupProgress(2))
        assert launch.tick() == launch.tick(179) == []
        assert list(map(type, launch.tick(2))) == [AbortRanks, CancelJob]
        error = launch.failure().error
        assert isinstance(error, InsufficientSlotsError)
        assert error.started == 2

    def test_waiting_for_another_fit_to_start_does_not_count(self) -> None:
        assert self.start(WorkerStartupProgress(0, queued=True), connected=0).tick(1000) == []

    @pytest.mark.parametrize(("writes_shards", "limit_s"), [(False, 120), (True, 3600)])
    def test_started_rank_that_never_connects_is_lost(self, writes_shards: bool, limit_s: int) -> None:
        launch = self.start(WorkerStartupProgress(3, writes_shards=writes_shards), connected=2)
        assert launch.tick(limit_s - 1) == []
        assert [action.rank for action in launch.tick(2)] == [2]
        assert launch.failure().transient

    def test_stop_request_cancels_the_wait(self) -> None:
        assert list(map(type, self.start(WorkerStartupProgress(1)).tick(stop="interrupted"))) == [AbortRanks, CancelJob]


class TestSilentStart:
    """Ranks that freeze before any of them connects."""

    def test_running_ranks_must_connect_in_time(self) -> None:
        launched = SimulatedLaunch(here=0)
        assert launched.supervisor.is_waiting_for_start
        launched.supervisor.record_ranks_started()
        assert launched.tick() == launched.tick(2 * CONNECT_S - 1) == []
        (abort,) = launched.tick(2)
        assert isinstance(abort, AbortRanks)
        assert [type(action) for action in launched.tick(SETTLE_S + 1)] == [CancelJob]
        failure = launched.failure()
        assert failure.transient
        assert "rank 0 was lost: it has not connected within 120 s of its start" in str(failure.error)

    def test_queued_barrier_stage_does_not_time_out(self) -> None:
        launched = SimulatedLaunch(here=0)
        assert launched.tick(100 * CONNECT_S) == []

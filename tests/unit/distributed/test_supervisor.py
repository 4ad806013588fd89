"""When a launch ends, who is notified of a failure, and which rank is named as its cause. The test sets the clock."""

from __future__ import annotations

from typing import Any

import pytest

from sparkdl.comm import CommError, PeerAborted, PeerLost, RendezvousError
from sparkdl.data import ShardMissing
from sparkdl.distributed.driver.coordinator import GONE
from sparkdl.distributed.driver.supervisor import GRACE_S, SETTLE_S, Abort, Cancel, Finish, SendMessage, Supervisor
from sparkdl.distributed.failure import Failure, RankFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.errors import ConfigError, TrainingError

TIMEOUT_S, CONNECT_S = 30.0, 60.0
JOB_ERROR = TrainingError("the job says so")


class Launched:
    """A launch whose clock the test moves on."""

    def __init__(self, size: int = 3, here: int | None = None) -> None:
        self.supervisor, self.now = Supervisor(size, TIMEOUT_S, CONNECT_S), 100.0
        for rank in range(size if here is None else here):
            self.report(rank, MessageKind.HELLO, host=f"host{rank}", pid=rank)
        assert self.tick() == []

    def report(self, rank: int, kind: str, /, **data: Any) -> None:
        self.supervisor.report(rank, Message(kind, data))

    def failed(self, rank: int, error: BaseException) -> None:
        self.report(rank, MessageKind.FAILED, **RankFailure.of(error, 3).to_dict())

    def gone(self, rank: int, reason: str = "connection closed by the peer") -> None:
        self.report(rank, GONE, reason=reason)

    def tick(self, passed_s: float = 0.0, stop: str | None = None) -> list[Any]:
        self.now += passed_s
        return self.supervisor.tick(self.now, stop)

    def failure(self, job_error: Exception = JOB_ERROR) -> Failure:
        """All connections end, and the job with an error."""
        for rank in range(3):
            self.gone(rank)
        self.supervisor.job_ended(job_error)
        *_, finish = self.tick()
        assert isinstance(finish, Finish)
        assert finish.failure is not None
        return finish.failure


def lost(rank: int, culprit: int) -> CommError:
    return PeerLost(f"lost rank {culprit}: no sign of life", rank=rank, peer=culprit)


class TestEnd:
    def test_it_is_over_once_the_job_and_all_connections_have_ended(self) -> None:
        launch = Launched()
        for rank in range(3):
            launch.report(rank, MessageKind.END, profile=None)
        launch.supervisor.job_ended(None)
        assert launch.tick() == []
        for rank in range(3):
            launch.gone(rank)
        assert launch.tick() == [Finish(None)]

    @pytest.mark.parametrize(("stop", "patience_s"), [(None, TIMEOUT_S + GRACE_S), ("enough", SETTLE_S)])
    def test_a_connection_that_stays_open_is_not_waited_for_for_ever(self, stop: str | None, patience_s: float) -> None:
        launch = Launched()
        launch.supervisor.job_ended(None)
        launch.tick(stop=stop)
        assert launch.tick(patience_s - 0.1, stop) == []
        assert launch.tick(0.2, stop) == [Finish(None)]

    @pytest.mark.parametrize("ends", [True, False])
    def test_a_job_that_stays_when_all_ranks_are_done_is_cancelled_and_all_is_well(self, ends: bool) -> None:
        launch = Launched()
        for rank in range(3):
            launch.report(rank, MessageKind.END, profile=None)
            launch.gone(rank)
        assert launch.tick() == []
        assert launch.tick(GRACE_S - 0.1) == []
        (cancel,) = launch.tick(0.2)
        assert isinstance(cancel, Cancel)
        assert launch.tick(1.0) == []
        if ends:
            launch.supervisor.job_ended(TrainingError("cancelled"))
            assert launch.tick() == [Finish(None)]
        else:
            assert launch.tick(2 * GRACE_S) == [Finish(None)]


class TestStopping:
    @pytest.mark.parametrize("kind", [MessageKind.STATE, MessageKind.EPOCH])
    def test_a_state_is_answered_once(self, kind: MessageKind) -> None:
        launch = Launched()
        launch.report(0, kind)
        assert launch.tick() == [SendMessage(MessageKind.GO, {"stop": None})]
        assert launch.tick() == []
        launch.report(0, kind)
        assert launch.tick(stop="enough") == [SendMessage(MessageKind.GO, {"stop": "enough"})]
        assert launch.tick(stop="enough") == []

    def test_a_request_between_two_states_is_sent_once_as_soon_as_rank_0_is_there(self) -> None:
        launch = Launched(here=0)
        assert launch.tick(stop="enough") == []
        launch.report(0, MessageKind.HELLO, host="a", pid=1)
        assert launch.tick(stop="enough") == [SendMessage(MessageKind.STOP, {"stop": "enough"})]
        assert launch.tick(stop="enough") == []


class TestTrouble:
    def test_all_ranks_are_notified_of_the_first_failure_only(self) -> None:
        launch = Launched()
        launch.failed(1, ValueError("no"))
        launch.failed(2, lost(2, 1))
        assert launch.tick() == [Abort(1, "rank 1 failed: ValueError: no")]
        launch.gone(0)
        assert launch.tick() == []

    @pytest.mark.parametrize("known", [True, False])
    def test_a_job_that_lingers_is_cancelled_once(self, known: bool) -> None:
        """Soon where every rank is accounted for; otherwise its peers are given the time to miss it."""
        launch = Launched()
        launch.failed(1, ValueError("no"))
        for rank in (0, 2) if known else (0,):
            launch.failed(rank, lost(rank, 1))
        launch.tick()
        patience_s = SETTLE_S if known else TIMEOUT_S + GRACE_S
        assert launch.tick(patience_s - 0.1) == []
        (cancel,) = launch.tick(0.2)
        assert isinstance(cancel, Cancel)
        assert launch.tick(1000) == []

    def test_a_rank_that_has_not_come_with_the_others_is_lost(self) -> None:
        launch = Launched(here=2)
        assert launch.tick(CONNECT_S) == []
        assert launch.tick(0.1) == [Abort(2, "rank 2 failed: it has not connected within 60 s of the first")]
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error) == "rank 2 was lost: it has not connected within 60 s of the first"

    def test_before_the_first_has_come_none_is_late(self) -> None:
        """Spark may have to wait for slots, or write shards anew."""
        launch = Launched(here=0)
        assert launch.tick(10 * CONNECT_S) == []


class TestCause:
    def test_a_fault_of_a_ranks_own_comes_before_what_it_does_to_others(self) -> None:
        launch = Launched()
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
    def test_what_need_not_recur(self, error: Exception, transient: bool, missing: bool) -> None:
        launch = Launched()
        launch.failed(1, error)
        failure = launch.failure()
        assert (failure.transient, failure.missing) == (transient, missing)
        assert isinstance(failure.error, ConfigError if isinstance(error, ConfigError) else TrainingError)

    def test_a_rank_that_died_is_blamed_by_the_others(self) -> None:
        launch = Launched()
        launch.failed(0, lost(0, 1))
        launch.failed(2, lost(2, 1))
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error).startswith("rank 1 (host host1, process 1) was lost: ")

    def test_errors_after_the_cancellation_are_no_cause(self) -> None:
        launch = Launched()
        launch.failed(0, lost(0, 1))
        launch.tick()
        launch.tick(1000)
        launch.failed(2, ValueError("interrupted"))
        assert str(launch.failure().error).startswith("rank 1 (host host1, process 1) was lost: ")

    @pytest.mark.parametrize(("text", "transient"), [("ExecutorLostFailure: gone", True), ("no such file", False)])
    def test_where_no_rank_has_reported_the_job_says_why(self, text: str, transient: bool) -> None:
        launch, error = Launched(here=0), TrainingError(text)
        launch.supervisor.job_ended(error)
        assert launch.tick() == [Finish(Failure(error, transient))]

    def test_what_survivors_hold_comes_with_the_failure(self) -> None:
        launch = Launched()
        launch.report(0, MessageKind.SURVIVOR, run={})
        launch.failed(0, lost(0, 1))
        assert launch.failure().survivors == {0: Message(MessageKind.SURVIVOR, {"run": {}})}


class TestCutBetweenRanks:
    """Ranks that cannot reach each other while all of them reach the driver: nobody has died."""

    def test_ranks_that_could_not_connect_may_fare_better_next_time(self) -> None:
        """All raise the same error, also the one that most of them miss."""
        launch = Launched()
        for rank in range(3):
            launch.failed(rank, RendezvousError("not connected with ranks [2]", rank=rank, culprit=2))
        failure = launch.failure()
        assert failure.transient
        assert str(failure.error).startswith("rank 2 (host host2, process 2) was cut off: ")
        assert "not connected with ranks [2]" in str(failure.error)

    def test_the_driver_s_own_notice_is_no_evidence(self) -> None:
        """Rank 1 loses rank 2 and reports first; the driver notifies ranks 0 and 2 while they wait for it."""
        launch = Launched()
        launch.failed(1, lost(1, 2))
        (abort,) = launch.tick()
        assert abort.rank == 1
        for rank in (2, 0):
            launch.failed(rank, PeerAborted(abort.reason, rank=rank, culprit=abort.rank))
        assert str(launch.failure().error).startswith("rank 2 (host host2, process 2) was cut off: ")

    @pytest.mark.parametrize("here", [0, 2])
    def test_a_rank_that_cannot_reach_the_driver_may_do_so_later_if_others_have(self, here: int) -> None:
        launch, error = Launched(here=here), TrainingError("rank 2 cannot reach the driver at 10.0.0.1 port 7077")
        for rank in range(here):  # Spark ends them all with one
            launch.gone(rank)
        assert launch.failure(error) == Failure(error, transient=bool(here))


class TestSilentStart:
    """Ranks that freeze before any of them connects."""

    def test_ranks_that_run_must_connect(self) -> None:
        launched = Launched(here=0)
        assert launched.supervisor.waiting
        launched.supervisor.started()
        assert launched.tick() == launched.tick(2 * CONNECT_S - 1) == []
        (abort,) = launched.tick(2)
        assert isinstance(abort, Abort)
        assert [type(action) for action in launched.tick(SETTLE_S + 1)] == [Cancel]
        failure = launched.failure()
        assert failure.transient
        assert "rank 0 was lost: it has not connected within 120 s of its start" in str(failure.error)

    def test_ranks_that_wait_for_slots_may_wait(self) -> None:
        launched = Launched(here=0)
        assert launched.tick(100 * CONNECT_S) == []

"""How a driver's outcome reaches `sparkdl submit`. tests/platforms checks the same on real cluster managers."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from sparkdl.backends.errors import WorkerExitError
from sparkdl.cli._submit.driver import KUBERNETES_LIMIT, OMITTED, format_outcome, is_cluster_failure, parse_outcome
from sparkdl.cli._submit.outcome import ClusterLog
from sparkdl.distributed.failure import FailureEvidence
from sparkdl.errors import DataError, MissingDependencyError, TrainingError
from sparkdl.storage.files import StorageError

SUBMITTED = "INFO Client: Application report for application_1798296946394_0002 (state: ACCEPTED)\n"
STACK_TRACE = [
    'Exception in thread "main" org.apache.spark.SparkException: Application finished with failed status\n',
    "\tat org.apache.spark.deploy.yarn.Client.run(Client.scala:1393)\n",
]


def conclude(lines: list[str], code: int, *, stopped: bool = False, master: str = "yarn") -> int:
    log = ClusterLog({"spark.master": master}, Path(), {})
    for line in lines:
        log.read(line)
    return log.conclude(code, stopped=stopped)


def test_output_is_printed_once_on_its_own_streams(capsys: pytest.CaptureFixture[str]) -> None:
    writes = [("stdout", '{\n"größe": 1}'), ("stdout", "\n"), ("stderr", "error: zu früh [x]\nsecond line\n")]
    outcome = format_outcome(3, writes, KUBERNETES_LIMIT)
    assert outcome.isascii()
    assert outcome.startswith("sparkdl exited with code 3. zu fr?h [x] ")
    assert conclude([SUBMITTED, f"\t diagnostics: {outcome}\n", f"ERROR Client: {outcome}\n", *STACK_TRACE], 1) == 3
    assert capsys.readouterr() == ('{\n"größe": 1}\n', SUBMITTED + writes[-1][1])


def test_long_output_keeps_its_end() -> None:
    noise = random.Random(0).randbytes(5000).hex()
    outcome = format_outcome(2, [("stdout", noise), ("stderr", "error: the end\n")], KUBERNETES_LIMIT)
    assert len(outcome) <= KUBERNETES_LIMIT
    code, (notice, kept, error) = parse_outcome(outcome)
    assert (code, notice, error) == (2, ("stderr", OMITTED), ("stderr", "error: the end\n"))
    assert len(kept[1]) > 3000
    assert noise.endswith(kept[1])
    assert parse_outcome(outcome[:200] + outcome[300:]) is None


@pytest.mark.parametrize(
    ("code", "stopped", "advice"),
    [(1, False, "yarn logs -applicationId application_"), (143, True, "yarn application -kill application_")],
)
def test_application_without_an_outcome(
    code: int, stopped: bool, advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert conclude([SUBMITTED, *STACK_TRACE], code, stopped=stopped) == code
    *log, last = capsys.readouterr().err.splitlines(keepends=True)
    assert log == [SUBMITTED, *STACK_TRACE]
    assert advice in last


def test_silence_from_kubernetes_is_not_success() -> None:
    assert conclude([], 0, master="k8s://https://127.0.0.1:1") == 1


def caused_by(cause: Exception) -> Exception:
    error = TrainingError("a Spark job failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("code", "error", "expected"),
    [
        (1, FailureEvidence(lost={1: "the connection closed"}).find_root_cause(TrainingError()).error, True),
        (1, caused_by(Exception("Lost task 0.3: ExecutorLostFailure (executor 2 exited)")), True),
        (1, caused_by(ConnectionRefusedError()), True),
        (1, WorkerExitError("a worker exited"), True),
        (1, StorageError("hdfs:///m: java.net.ConnectException: Connection refused"), True),
        (130, None, True),
        (1, StorageError("hdfs:///m: org.apache.hadoop.security.AccessControlException: Permission denied"), False),
        (1, TrainingError("A gradient must be finite"), False),
        (1, MissingDependencyError("deltalake"), False),
        (1, None, False),
        (3, DataError("unknown label 'FetchFailed'"), False),
        (0, None, False),
    ],
)
def test_only_cluster_failures_deserve_another_attempt(code: int, error: Exception | None, expected: bool) -> None:
    assert is_cluster_failure(code, error) is expected


def test_a_limit_below_the_summary_cuts_the_line():
    assert format_outcome(3, [("stderr", "error: no such column\n")], 27) == "sparkdl exited with code 3."

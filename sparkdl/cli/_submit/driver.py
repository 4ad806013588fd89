"""The driver's script in cluster deploy mode. It runs a command and leaves its outcome with the cluster manager.

The outcome is one line with the exit code and the end of the output. It becomes the diagnostics of a YARN application,
or the termination message of a Kubernetes pod.

This file is shipped on its own and imports sparkdl late, so that it can report a missing library or another release.
"""

from __future__ import annotations

import atexit
import base64
import importlib
import json
import os
import re
import sys
import traceback
import zlib
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any
from urllib.parse import quote, unquote

YARN_LIMIT = 16_384  # the ResourceManager stores the diagnostics of thousands of applications
KUBERNETES_LIMIT = 4096
SUMMARY_CHARS = 300
KEPT_CHARS = 200_000
KEPT_WRITES = 10_000
INTERRUPTED = 130
OUTCOME = re.compile(r"sparkdl exited with code (\d+)\..* \[output:([\w+/=]+)\]")
OMITTED = "[Earlier output is only in the driver's log.]\n"
# Matched against the class names and messages of an exception and its causes. Spark passes errors on only as text.
CLUSTER_FAILURE = re.compile(
    r"ExecutorLostFailure|Executor heartbeat|FetchFailed|Python worker exited unexpectedly|Checkpoint block"
    r"|SparkContext was shut down|stopped SparkContext|Spark has stopped|granted no executor|timed out repeatedly"
    r"|rank \d+ .*?(was lost|was cut off|has lost the driver)|[Nn]o space (is )?left"
    r"|\b(ShardMissing|WorkerExitError|PeerLost|OperationTimeout|Py4JNetworkError|ConnectionError)\b"
    r"|\b(Connect|ConnectTimeout|SocketTimeout|NoRouteToHost|SafeMode|Standby|BlockMissing)Exception\b"
)

Write = tuple[str, str]  # "stdout" or "stderr", and the text


def encode_argument(word: str) -> str:
    """Percent-encode an argument of the driver, so that it arrives unchanged.

    YARN replaces `{{`, `}}` and names such as `<CPS>` in a container's command. It then runs the command inside double
    quotes, where Spark's escaping misses backticks and backslashes. Kubernetes replaces `$(NAME)` and `$$`.
    """
    return quote(word, safe="/:=,@+*[]", errors="surrogateescape")


def decode_argument(word: str) -> str:
    """Invert `encode_argument`."""
    return unquote(word, errors="surrogateescape")


def format_outcome(code: int, writes: Iterable[Write], limit: int) -> str:
    """Return one ASCII line of at most `limit` characters: a readable summary, then the compressed output."""
    writes = list(writes)
    errors = re.findall(r"^error: (.*)", "".join(text for name, text in writes if name == "stderr"), re.MULTILINE)
    reason = " " + re.sub(r"[^ -~]", "?", errors[-1][:SUMMARY_CHARS]) if code and errors else ""
    chars = KEPT_CHARS
    while True:
        packed = base64.b64encode(zlib.compress(json.dumps(_take_last(writes, chars)).encode(), 9)).decode()
        line = f"sparkdl exited with code {code}.{reason} [output:{packed}]"
        if len(line) <= limit or not chars:
            return line[:limit]
        chars = chars * 9 // 10


def parse_outcome(text: str) -> tuple[int, list[Write]] | None:
    """Return the exit code and the output of the outcome in `text`, or None if it has no intact one."""
    if match := OUTCOME.search(text):
        with suppress(ValueError, zlib.error):
            writes = json.loads(zlib.decompress(base64.b64decode(match[2])))
            return int(match[1]), [(name, written) for name, written in writes]
    return None


def _take_last(writes: list[Write], chars: int) -> list[Write]:
    """Return the last `chars` characters of the output, joining consecutive writes to one stream."""
    kept: list[Write] = []
    for name, text in reversed(writes):
        part = text[max(len(text) - chars, 0) :]
        chars -= len(part)
        following = kept.pop()[1] if kept and kept[-1][0] == name else ""
        kept.append((name, part + following))
        if part != text:
            kept.append(("stderr", OMITTED))
            break
    return kept[::-1]


def is_cluster_failure(code: int, error: BaseException | None) -> bool:
    """Return whether a lost process, node or connection stopped the command, so that a new attempt may succeed."""
    if code != 1:
        return code == INTERRUPTED
    causes: list[BaseException] = []
    while error is not None and error not in causes:
        causes.append(error)
        error = error.__cause__
    descriptions = (f"{' '.join(kind.__name__ for kind in type(cause).__mro__)}: {cause}" for cause in causes)
    return any(CLUSTER_FAILURE.search(description) for description in descriptions)


class _RecordedStream:
    """Passes text on to `sys.stdout` or `sys.stderr`, and also appends it to `writes`."""

    def __init__(self, name: str, writes: deque[Write]) -> None:
        self._name = name
        self._stream = getattr(sys, name)
        self._writes = writes

    def write(self, text: str) -> int:
        count: int = self._stream.write(text)
        self._writes.append((self._name, text))
        return count

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


class _Driver:
    """One run of the command in `sys.argv`."""

    def __init__(self) -> None:
        self.code = INTERRUPTED
        self._error: BaseException | None = None
        self._writes: deque[Write] = deque(maxlen=KEPT_WRITES)
        self._is_on_yarn = "SPARK_YARN_STAGING_DIR" in os.environ

    def run(self, module: str) -> None:
        """Run the command, recording its output, its exception and its exit code."""
        for name in ("stdout", "stderr"):
            setattr(sys, name, _RecordedStream(name, self._writes))
        try:
            self.code = self._run_command(module)
        except SystemExit as e:
            self.code = e.code if isinstance(e.code, int) else int(e.code is not None)
        except Exception as e:
            traceback.print_exc()
            print(
                f"error: The driver's Python ({sys.executable}) cannot start sparkdl: {e}. Install sparkdl's "
                "dependencies on the nodes, or ship them with --environment.",
                file=sys.stderr,
            )
            self.code = 1

    def _run_command(self, module: str) -> int:
        from sparkdl.cli.command import run_command_reporting_errors

        command = importlib.import_module(module)

        def run_keeping_error(args: Any) -> Any:
            try:
                return command.run(args)
            except Exception as e:
                self._error = e
                raise

        if self._is_on_yarn:
            # YARN has put these files on the path already. PySpark would open their URLs as local files, and warn.
            _connect_to_jvm().jvm.System.clearProperty("spark.submit.pyFiles")
        return run_command_reporting_errors(run_keeping_error, command.parse_args(sys.argv[2:]))

    def report(self) -> None:
        """Leave the outcome with the cluster manager. If that fails, the process still has its exit code."""
        sys.stdout.flush()
        termination_log = os.environ.get("SPARKDL_TERMINATION_LOG", "/dev/termination-log")
        try:
            if self._is_on_yarn:
                outcome = format_outcome(self.code, self._writes.copy(), YARN_LIMIT)
                _finish_yarn_attempt(self.code, outcome, may_retry=is_cluster_failure(self.code, self._error))
            elif os.path.exists(termination_log):
                with open(termination_log, "w", encoding="ascii") as file:
                    file.write(format_outcome(self.code, self._writes.copy(), KUBERNETES_LIMIT))
        except Exception as e:
            print(f"warning: The outcome could not be passed to the cluster manager: {e}", file=sys.stderr)


def _connect_to_jvm() -> Any:
    from pyspark import SparkContext

    SparkContext._ensure_initialized()
    return SparkContext._gateway


def _finish_yarn_attempt(code: int, diagnostics: str, *, may_retry: bool) -> None:
    """Give Spark's ApplicationMaster its final status, which makes it shut down.

    Spark has no public way to set the diagnostics or to decline further attempts. The members used here are the same in
    Spark 4.1 to 4.3.
    """
    from py4j.protocol import Py4JError

    gateway = _connect_to_jvm()
    jvm = gateway.jvm
    companion = getattr(getattr(jvm.org.apache.spark.deploy.yarn, "ApplicationMaster$"), "MODULE$")
    master = _find_member(companion.getClass().getDeclaredFields(), "master").get(companion)
    fields = master.getClass().getDeclaredFields()
    conf = _find_member(fields, "sparkConf").get(master)
    if not _find_member(fields, "registered").get(master):
        # No SparkContext has started. YARN takes a final status only from a registered ApplicationMaster.
        arguments = gateway.new_array(jvm.Object, 5)
        for i, value in enumerate(("", -1, conf, jvm.scala.Option.empty(), companion.getAttemptId())):
            arguments[i] = value
        _find_member(master.getClass().getDeclaredMethods(), "registerAM").invoke(master, arguments)
    if not may_retry:
        # Spark unregisters from YARN after what it takes for the last attempt.
        conf.set("spark.yarn.maxAppAttempts", "1")
    statuses = jvm.org.apache.hadoop.yarn.api.records.FinalApplicationStatus
    with suppress(Py4JError, ConnectionError):  # the JVM may close the connection before it answers
        master.finish(statuses.FAILED if code else statuses.SUCCEEDED, code, diagnostics)


def _find_member(members: Any, name: str) -> Any:
    """Return an accessible Java field or method. Scala prefixes some private names with that of their class."""
    for member in members:
        if member.getName().rpartition("$$")[2] == name:
            member.setAccessible(True)
            return member
    raise LookupError(f"this Spark's ApplicationMaster has no member {name!r}")


def run_driver(module: str) -> int:
    """Run the command that `module` implements and return its exit code. The outcome is reported when Python exits."""
    sys.argv[1:] = map(decode_argument, sys.argv[1:])
    driver = _Driver()
    atexit.register(driver.report)  # the first handler runs last, after the command's own cleanup
    driver.run(module)
    return driver.code

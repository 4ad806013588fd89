"""Extraction of short, actionable messages from Spark exceptions."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from contextlib import suppress

from pyspark.errors import PySparkException, PythonException
from pyspark.sql import SparkSession

try:
    from py4j.protocol import Py4JError
except ImportError:  # Spark Connect clients may lack py4j
    Py4JError = PySparkException

from sparkdl._base.spark_settings import read_setting
from sparkdl.errors import Cancelled, DataError, TrainingError
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import get_worker_python

SPARK_ERRORS: tuple[type[Exception], ...] = (Py4JError, PySparkException)  # raised by a failed job
SPARK_ENDED: tuple[type[Exception], ...] = (*SPARK_ERRORS, OSError)  # raised once the JVM or server has stopped

READ_ERROR = re.compile(r"Encountered error while reading file (\S+?)\.?\s")
PYTHON_ERROR = re.compile(
    r"^(\w[\w.]*)(?:: (.*?))?(?=\n+ SQLSTATE: |\n+\s+at |\n+(?:JVM|Driver) stacktrace|\s*\Z)", re.M | re.S
)
DISK_FULL = "No space left on device"
HOST = re.compile(r"Lost task \S+ in stage \S+ \(TID \d+\) \((\S+) executor")
NO_MODULE = re.compile(r"No module named '(\w+)[\w.]*'$")
JAVA_ERROR = re.compile(r"^(?:Caused by)?: ?[\w.$]+: (.*)$", re.M)
HEADER_ERROR = re.compile(r"CSV header does not.*?Expected: (.*?) but found: (.*?)\n\s*CSV file: (\S+)", re.DOTALL)
# Spark reports a cancellation only as text, at the start of the job's error.
CANCELLATION = re.compile(
    r"(?:An error occurred while calling \S+\s+(?:: [\w.$]+: (?:Exception thrown in awaitResult:.*?Caused by: \S+ )?)|"
    r"\([\w.$]+\) )?(?:\[SPARK_JOB_CANCELLED\] )?(Job \d+ cancelled [^\n]*|\[OPERATION_CANCELED\][^\n]*)",
    re.S,
)
SHUTDOWN = "because SparkContext was shut down"  # which a failure of the driver also causes
OUT_OF_MEMORY = "java.lang.OutOfMemoryError"
# Spark has found that a repeated task's output differs, if only in its order, and cannot undo the finished tasks.
ROLLBACK = re.compile(r"stage with indeterminate output|indeterminate results from old attempt|cannot rollback")
ROLLBACK_ATTEMPTS = 3
MEMORY_ADVICE = "Restart Spark with a higher spark.driver.memory."


def find_cancellation(error: BaseException) -> Cancelled | None:
    """Return `Cancelled` if a Spark job ended with `error` because it was cancelled, and otherwise None."""
    match = CANCELLATION.match(str(error)) if isinstance(error, SPARK_ERRORS) else None
    if match is None or SHUTDOWN in match[1]:
        return None
    return Cancelled(f"A Spark job was cancelled: {match[1].partition(' SQLSTATE')[0].rstrip('. ')}.")


def is_failed_rollback(error: BaseException) -> bool:
    """Return whether Spark aborted a job because lost shuffle files were recomputed with other contents."""
    return isinstance(error, SPARK_ERRORS) and ROLLBACK.search(str(error)) is not None


def retry_failed_rollbacks[T](run_job: Callable[[], T]) -> T:
    """Run a job, and repeat it after a failed rollback. The caller must verify results that the job has cached."""
    for _ in range(ROLLBACK_ATTEMPTS - 1):
        try:
            return run_job()
        except SPARK_ERRORS as error:
            if not is_failed_rollback(error):
                raise
    return run_job()


def summarize_error(error: BaseException) -> str:
    """Return the root cause of a failed Spark job in a sentence or two, without stack traces."""
    text = str(error)
    if header := HEADER_ERROR.search(text):
        expected, detail, file = header.groups()
        return f"{file} has the column {detail!r} where others have {expected!r}. Use one column order in all files."
    _, trace, tail = text.rpartition("Traceback (most recent call last):")
    if trace and (match := PYTHON_ERROR.search(tail)):
        name, message = match.groups()
        detail = str(message or name).strip()
        if missing := NO_MODULE.match(detail):
            return f"{detail} on an executor{_describe_executor_python()}. {_format_install_advice(missing[1])}"
        return detail
    causes = JAVA_ERROR.findall(text)
    cause = causes[-1].strip() if causes else text.strip().split("\n\n")[0]
    if (file := READ_ERROR.search(text)) and OUT_OF_MEMORY not in text:
        return f"{file[1]} cannot be read. It may be damaged, incomplete or in another format. ({cause})"
    if OUT_OF_MEMORY in text and not HOST.search(text):  # no task has failed
        return f"Spark's driver ran out of memory ({cause}). {MEMORY_ADVICE}"
    if DISK_FULL in cause:
        host = HOST.search(text)
        where = f" of {host[1]}" if host else ""
        return (
            f"no space is left on the scratch disk{where}, which holds Spark's shuffle files. Free some, or set a "
            f"folder on a larger disk in spark.local.dir{_describe_scratch_dir()}."
        )
    return cause


def _describe_scratch_dir() -> str:
    session = SparkSession.getActiveSession()
    folder = "" if session is None else read_setting(session, "spark.local.dir", tempfile.gettempdir(), hidden="")
    return f" (now {folder})" if folder else ""


def convert_ingest_error(error: Exception) -> Exception:
    """Convert a Spark exception raised while writing shards to a DataError or TrainingError."""
    if (cancellation := find_cancellation(error)) is not None:
        return cancellation
    text = str(error)
    is_query_error = isinstance(error, PySparkException) and not isinstance(error, PythonException)
    is_query_error = is_query_error and OUT_OF_MEMORY not in text
    is_data_error = f"{DataError.__module__}.{DataError.__name__}" in text or "UnreadableInputError: " in text
    if is_query_error or is_data_error or READ_ERROR.search(text):
        return DataError(summarize_error(error))
    return TrainingError(f"Spark could not prepare the data: {summarize_error(error)}")


def _describe_executor_python() -> str:
    """Return a clause that names the executors' Python interpreter, or "" if it is unknown."""
    session = SparkSession.getActiveSession()
    with suppress(*SPARK_ENDED):
        python = "" if session is None else get_worker_python(session)
        return f", where {python} runs" if python else ""
    return ""


def _format_install_advice(module: str) -> str:
    """Return advice for a module that is installed on the driver but not on the executors."""
    session = SparkSession.getActiveSession()
    connect = session is not None and is_connect_session(session)
    if module == "sparkdl":
        archive = "dist/sparkdl.zip"
        how = f'call spark.addArtifacts("{archive}", pyfile=True)' if connect else f"submit with --py-files {archive}"
        shipping = f"{how} (`make dist` builds it)"
    else:
        how = "pass its file to spark.addArtifacts(..., pyfile=True)" if connect else "submit it with --py-files"
        shipping = f"if it is pure Python, {how}"
    return f"Install {module} on every node, {shipping}, or set PYSPARK_PYTHON to an interpreter that has it."

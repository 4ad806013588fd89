"""What a failed Spark job says, in a sentence or two."""

from __future__ import annotations

import re
import tempfile
from contextlib import suppress

from pyspark.errors import PySparkException, PythonException
from pyspark.sql import SparkSession

try:
    from py4j.protocol import Py4JError
except ImportError:  # a client of Spark Connect needs none
    Py4JError = PySparkException

from sparkdl.data.spark.session import is_connect, worker_python
from sparkdl.errors import DataError, TrainingError

__all__ = ["SPARK_ENDED", "SPARK_ERRORS", "readable", "spooling_error"]

SPARK_ERRORS: tuple[type[Exception], ...] = (Py4JError, PySparkException)  # what a failed job raises
SPARK_ENDED: tuple[type[Exception], ...] = (
    *SPARK_ERRORS,
    OSError,
)  # what any call may raise where the JVM or the server has ended

READ_FAULT = re.compile(r"Encountered error while reading file (\S+?)\.?\s")
PYTHON_FAULT = re.compile(
    r"^(\w[\w.]*)(?:: (.*?))?(?=\n+ SQLSTATE: |\n+\s+at |\n+(?:JVM|Driver) stacktrace|\s*\Z)", re.M | re.S
)
DISK_FULL = "No space left on device"
HOST = re.compile(r"Lost task \S+ in stage \S+ \(TID \d+\) \((\S+) executor")
NO_MODULE = re.compile(r"No module named '(\w+)[\w.]*'$")
JAVA_FAULT = re.compile(r"^(?:Caused by)?: ?[\w.$]+: (.*)$", re.M)
HEADER_FAULT = re.compile(r"CSV header does not.*?Expected: (.*?) but found: (.*?)\n\s*CSV file: (\S+)", re.DOTALL)


def readable(error: BaseException) -> str:
    """The cause of a failed job in a sentence or two: the Python worker's error or the JVM's, without stack traces."""
    text = str(error)
    if header := HEADER_FAULT.search(text):
        expected, found, file = header.groups()
        return f"{file} has the column {found!r} where others have {expected!r}. Write its columns in their order."
    _, trace, tail = text.rpartition("Traceback (most recent call last):")
    if trace and (match := PYTHON_FAULT.search(tail)):
        name, message = match.groups()
        found = str(message or name).strip()
        missing = NO_MODULE.match(found)
        return found if missing is None else f"{found} on an executor{_python()}. {_remedy(missing[1])}"
    causes = JAVA_FAULT.findall(text)
    cause = causes[-1].strip() if causes else text.strip().split("\n\n")[0]
    if file := READ_FAULT.search(text):
        return f"{file[1]} cannot be read; is it damaged, or not complete? ({cause})"
    if DISK_FULL in cause:
        host = HOST.search(text)
        where = f" of {host[1]}" if host else ""
        return (
            f"no space is left on the scratch disk{where}, where Spark keeps what it shuffles. Free some, or name a "
            f"folder on a larger disk in spark.local.dir{_scratch_setting()}."
        )
    return cause


def _scratch_setting() -> str:
    session = SparkSession.getActiveSession()
    return "" if session is None else f" (now {session.conf.get('spark.local.dir', tempfile.gettempdir())})"


def spooling_error(error: Exception) -> Exception:
    """Spark's exception as one of this package's."""
    text = str(error)
    user = isinstance(error, PySparkException) and not isinstance(error, PythonException)
    if user or f"{DataError.__module__}.{DataError.__name__}" in text or READ_FAULT.search(text):
        return DataError(readable(error))
    return TrainingError(f"Spark could not prepare the data: {readable(error)}")


def _python() -> str:
    """Which interpreter the executors run, as far as it is known, to go into a sentence."""
    session = SparkSession.getActiveSession()
    with suppress(*SPARK_ENDED):
        python = "" if session is None else worker_python(session)
        return f", where {python} runs" if python else ""
    return ""


def _remedy(module: str) -> str:
    """What to do where executors lack a module that the driver has."""
    session = SparkSession.getActiveSession()
    connect = session is not None and is_connect(session)
    if module == "sparkdl":
        archive = "dist/sparkdl.zip"
        sent = f'call spark.addArtifacts("{archive}", pyfile=True)' if connect else f"submit with --py-files {archive}"
        sent += " (`make dist` builds it)"
    else:
        sent = "if it is your own and plain Python, " + (
            "pass its file to spark.addArtifacts(..., pyfile=True)" if connect else "submit it with --py-files"
        )
    return f"Install {module} on every node, {sent}, or name an interpreter that has it in PYSPARK_PYTHON."

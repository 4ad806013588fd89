"""Running sparkdl commands in the test process, where they share its Spark session."""

import contextlib
import io
import signal
from typing import NamedTuple

from sparkdl.__main__ import main


class Result(NamedTuple):
    code: int
    text: str


def run_command(*arguments):
    """Run a command, and return its exit code with everything that it printed."""
    output, handler = io.StringIO(), signal.getsignal(signal.SIGINT)
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = main(list(map(str, arguments)))
    signal.signal(signal.SIGINT, handler)
    return Result(code, output.getvalue())


def require_success(*arguments):
    result = run_command(*arguments)
    assert result.code == 0, result.text
    return result.text


def read_files(folder):
    """Map the relative path of every file below a folder to its contents."""
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}

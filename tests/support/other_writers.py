"""Another job that writes between two phases of a command, at the same point in every run.

with other_writer(append_rows, "after sparkdl.lake.sources.files:FileSource.list_partitions"):
    result = run_command("retrain", config)
"""

import contextlib
import functools
import importlib
import inspect

import pytest

from sparkdl.errors import ConflictError


@contextlib.contextmanager
def other_writer(action, moment, *, call=1):
    """Run `action()` once at a moment, and fail if the block never reaches that moment.

    Args:
        action: What the other job does. It may itself run a command.
        moment: "before MODULE:NAME" or "after MODULE:NAME", where NAME is a function or `Class.method` that runs in
            this process. For an imported function, MODULE is the module that calls it.
        call: Which call of the function counts, starting at 1.
    """
    when, target = moment.split()
    assert when in ("before", "after"), moment
    module, _, path = target.partition(":")
    *parents, name = path.split(".")
    owner = functools.reduce(getattr, parents, importlib.import_module(module))
    original = inspect.getattr_static(owner, name)
    is_wrapped = isinstance(original, staticmethod | classmethod)
    function = original.__func__ if is_wrapped else original
    calls, done = [], []

    @functools.wraps(function)
    def call_with_action(*arguments, **options):
        calls.append(None)
        is_due = len(calls) == call
        if is_due and when == "before":
            done.append(action())
        result = function(*arguments, **options)
        if is_due and when == "after":
            done.append(action())
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, type(original)(call_with_action) if is_wrapped else call_with_action)
        yield
    assert done, f"the other writer did not finish {moment}"


def is_conflict(result):
    """Return whether a command has ended with a conflict. Fail if it has ended with any other error."""
    if result.code != 0:
        assert result.code == ConflictError.exit_code, result.text
        assert "Another writer changed" in result.text, result.text
        assert "Traceback" not in result.text, result.text
    return result.code != 0

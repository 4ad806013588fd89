"""The kinds of messages between workers and driver, and the values that each must hold.

A message that does not fit its schema ends the connection with its sender. So the code that handles messages can rely
on their keys, the types of the values, and the shapes of the run's arrays.

The kinds of messages between the ranks and the driver.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from enum import StrEnum
from itertools import chain
from typing import Any, NamedTuple

from sparkdl._typing import Array
from sparkdl.train.profiling.usage import Usage
from sparkdl.train.sparse.dirty_rows import CUT
from sparkdl.train.state import COUNTERS, Run

__all__ = [
    "ABORT",
    "ALIVE",
    "ANSWERS",
    "GATHER",
    "Message",
    "MessageKind",
    "MessageSchema",
    "report_schemas",
    "violation",
]


class MessageKind(StrEnum):
    """The kind of a message. The comments name the values that it carries."""

    HELLO = "hello"  # host, pid: the rank has connected
    STEPS = "steps"  # steps: counters and figures of the updates since the last report; from rank 0
    USAGE = "usage"  # the fields of a `Usage`; profile, where updates were timed; from every rank, every few seconds
    STATE = "state"  # a `RunState` within an epoch, from rank 0, which then waits for GO
    EPOCH = "epoch"  # the same after an epoch; record: the epoch's figures
    PART = "part"  # what a rank adds to the next state where each holds a part of the model; from every rank
    SURVIVOR = "survivor"  # run: counters; sent when another rank was lost (`recovery`)
    FAILED = "failed"  # the fields of a `RankFailure`
    END = "end"  # profile: the rank has finished
    GO = "go"  # stop: why the fit is to end, or None; the driver's answer to a state
    STOP = "stop"  # the same, sent between two states


ALIVE = "alive"  # what either end sends while it has nothing else to send
GATHER = "gather"  # a rank's text for all ranks; the texts of all of them
ABORT = "abort"  # that a rank has failed


class Message(NamedTuple):
    """`data` holds what JSON can, NaN and infinities too; `arrays` contiguous arrays by name."""

    kind: str
    data: Mapping[str, Any] = {}
    arrays: Mapping[str, Array] = {}


class MessageSchema(NamedTuple):
    """What a kind of message must hold; it may hold more.

    A value's type is said by a class or union of classes (a float may be an integer), `[t]` for a list of t, `{str: t}`
    for a table of t, `{"key": t, ...}` for a table with these keys, and `(t, u)` where t or u will do. arrays: by name,
    arrays of the same shape and dtype; of a state with some rows of large tables (`TableRows`), the dtype and the axes.
    """

    data: Mapping[Any, Any] = {}
    arrays: Mapping[str, Array] = {}


_RUN = {f.name: type(f.default) for f in fields(Run) if f.name in COUNTERS}
_STATE = {"run": _RUN, "schedule": {str: object}, "strategy": {str: object}}
_PROFILE = (None, {str: {"seconds": float, "calls": int}})
_RECORD = {"epoch": int, "step": int, "lr": float, "seconds": float, "samples_per_s": float}

ANSWERS: Mapping[str, MessageSchema] = {
    ALIVE: MessageSchema(),
    GATHER: MessageSchema({"texts": [str]}),
    ABORT: MessageSchema({"culprit": int | None, "reason": str}),
    MessageKind.GO: MessageSchema({"stop": str | None}),
    MessageKind.STOP: MessageSchema({"stop": str}),
}
"""Messages of the driver."""


def report_schemas(state: Mapping[str, Array]) -> dict[str, MessageSchema]:
    """Messages of the ranks. `state`: arrays of a run's state, `metrics` among them, whose shapes do not change."""
    metrics = {name: a for name, a in state.items() if name == "metrics"}
    return {
        ALIVE: MessageSchema(),
        GATHER: MessageSchema({"text": str}),
        MessageKind.HELLO: MessageSchema({"host": str, "pid": int}),
        MessageKind.STEPS: MessageSchema({"steps": [{"run": _RUN, "logs": {str: float}}]}),
        MessageKind.USAGE: MessageSchema(dict.fromkeys(Usage._fields, float) | {"profile": _PROFILE}),
        MessageKind.STATE: MessageSchema(_STATE, state),
        MessageKind.EPOCH: MessageSchema(_STATE | {"record": _RECORD}, state),
        MessageKind.PART: MessageSchema(),
        MessageKind.END: MessageSchema({"profile": _PROFILE}),
        MessageKind.SURVIVOR: MessageSchema({"run": _RUN}, metrics),
        MessageKind.FAILED: MessageSchema(
            {
                "kind": str, "text": str, "traceback": str, "culprit": int | None,
                "own": bool, "missing": bool, "transient": bool,
            }
        ),
    }  # fmt: skip


def violation(message: Message, schemas: Mapping[str, MessageSchema]) -> str | None:
    """Where the message does not fit the schema of its kind; None if it does."""
    if message.kind not in schemas:
        return f"no kind of message is called {message.kind!r}"
    schema = schemas[message.kind]
    found = next(chain(_misfits("", message.data, schema.data), _unlike(message.arrays, schema.arrays)), None)
    return found and f"{message.kind}{found}"


def _misfits(place: str, value: Any, kind: Any) -> Iterator[str]:
    """Where value is not as `MessageSchema` says."""
    if isinstance(kind, tuple):
        if all(any(_misfits(place, value, each)) for each in kind):
            yield from _misfits(place, value, kind[-1])
    elif isinstance(kind, list):
        if not isinstance(value, list):
            yield f"{place} is no list"
            return
        for i, item in enumerate(value):
            yield from _misfits(f"{place}[{i}]", item, kind[0])
    elif isinstance(kind, Mapping):
        if not isinstance(value, Mapping):
            yield f"{place} is no table"
            return
        wanted = dict.fromkeys(value, kind[str]) if str in kind else kind
        for key, each in wanted.items():
            if key in value:
                yield from _misfits(f"{place}.{key}", value[key], each)
            else:
                yield f"{place} has no {key!r}"
    elif not isinstance(value, int | float if kind is float else kind or type(None)):
        yield f"{place} is {value!r:.40}, not {getattr(kind, '__name__', kind)}"


def _unlike(arrays: Mapping[str, Array], wanted: Mapping[str, Array]) -> Iterator[str]:
    for name, like in wanted.items():
        cut = arrays.get(name + CUT)
        a = arrays.get(name, cut)
        if a is None:
            yield f" has no array {name!r}"
        elif a.dtype != like.dtype or (a.ndim != like.ndim if a is cut else a.shape != like.shape):
            yield f" has an array {name!r} of {a.dtype} and shape {a.shape}, not {like.dtype} and {like.shape}"

"""Kinds and schemas of the messages between the ranks and the driver.

A message that violates its schema closes the sender's connection, so handlers can rely on keys, types and shapes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from enum import StrEnum
from itertools import chain
from typing import Any, NamedTuple, get_type_hints

from sparkdl._base.typing import Array
from sparkdl.compiled import KernelStatus
from sparkdl.train.profiling.usage import ResourceUsage
from sparkdl.train.sparse.dirty_rows import CUT
from sparkdl.train.state import COUNTERS, TrainState


class MessageKind(StrEnum):
    """The type of a message between the driver and a worker."""

    KERNELS = "kernels"  # the fields of a `KernelStatus`; from every rank, before and after training
    HELLO = "hello"  # host, pid: the rank has connected
    STEPS = "steps"  # steps: counters and metrics of the updates since the last report; mostly from rank 0
    USAGE = "usage"  # a `ResourceUsage`, and the profile if steps were timed; from every rank, every few seconds
    STATE = "state"  # a `StateSnapshot` within an epoch, from rank 0, which sends no other before GO
    EPOCH = "epoch"  # the same after an epoch; record: the epoch's metrics
    PART = "part"  # a rank's share of a partitioned state; from every rank
    SURVIVOR = "survivor"  # run: counters; sent when another rank was lost (`recovery`)
    FETCH = "fetch"  # name, index: a request for saved per-rank state; the answer has the array "values"
    FAILED = "failed"  # the fields of a `RankFailure`
    END = "end"  # profile: the rank has finished
    GO = "go"  # stop: why the fit is to end, or None; the driver's answer to a state
    STOP = "stop"  # the same, sent between two states


ALIVE = "alive"  # heartbeat, sent by both ends
GATHER = "gather"  # a rank's allgather contribution, or the result
ABORT = "abort"  # tells the ranks that one of them has failed


class Message(NamedTuple):
    """A message with JSON values (NaN and infinities allowed) in `data` and named contiguous `arrays`."""

    kind: str
    data: Mapping[str, Any] = {}
    arrays: Mapping[str, Array] = {}


class MessageSchema(NamedTuple):
    """The required contents of one kind of message. Extra keys are allowed.

    Attributes:
        data: Type of each value: a class or union (float accepts int), `[t]` for a list, `{str: t}` for any mapping,
            `{"key": t}` for a mapping with required keys, or `(t, u)` for either type.
        arrays: Templates for shape and dtype. Arrays reduced to changed embedding rows must match in dtype and ndim.
    """

    data: Mapping[Any, Any] = {}
    arrays: Mapping[str, Array] = {}


_RUN = {f.name: type(f.default) for f in fields(TrainState) if f.name in COUNTERS}
_STATE = {"run": _RUN, "schedule": {str: object}, "strategy": {str: object}}
_PROFILE = (None, {str: {"seconds": float, "calls": int}})
_USAGE = {"profile": _PROFILE, "device": (None, [str | int])}
_RECORD = {"epoch": int, "step": int, "lr": float, "seconds": float, "samples_per_s": float}

ANSWERS: Mapping[str, MessageSchema] = {
    ALIVE: MessageSchema(),
    GATHER: MessageSchema({"texts": [str]}),
    ABORT: MessageSchema({"culprit": int | None, "reason": str}),
    MessageKind.FETCH: MessageSchema(),
    MessageKind.GO: MessageSchema({"stop": str | None}),
    MessageKind.STOP: MessageSchema({"stop": str}),
}
"""Schemas of the messages that the driver sends."""


def build_rank_message_schemas(state: Mapping[str, Array]) -> dict[str, MessageSchema]:
    """Return the schemas of the messages that ranks send. `state` holds the fixed-shape state arrays."""
    metrics = {name: a for name, a in state.items() if name == "metrics"}
    return {
        ALIVE: MessageSchema(),
        GATHER: MessageSchema({"text": str}),
        MessageKind.HELLO: MessageSchema({"host": str, "pid": int}),
        MessageKind.KERNELS: MessageSchema(get_type_hints(KernelStatus)),
        MessageKind.STEPS: MessageSchema({"steps": [{"run": _RUN, "logs": {str: float}}]}),
        MessageKind.USAGE: MessageSchema(dict.fromkeys(ResourceUsage._fields, float) | _USAGE),
        MessageKind.STATE: MessageSchema(_STATE, state),
        MessageKind.EPOCH: MessageSchema(_STATE | {"record": _RECORD}, state),
        MessageKind.FETCH: MessageSchema({"name": str, "index": [int]}),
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


def find_schema_violation(message: Message, schemas: Mapping[str, MessageSchema]) -> str | None:
    """Describe the first schema violation in a message, or return None if it is valid."""
    if message.kind not in schemas:
        return f"unknown message kind {message.kind!r}"
    schema = schemas[message.kind]
    array_errors = _find_array_errors(message.arrays, schema.arrays)
    problem = next(chain(_find_type_errors("", message.data, schema.data), array_errors), None)
    return problem and f"{message.kind}{problem}"


def _find_type_errors(path: str, value: Any, expected_type: Any) -> Iterator[str]:
    """Yield a description of each place where `value` does not have the schema type `expected_type`."""
    if isinstance(expected_type, tuple):
        if all(any(_find_type_errors(path, value, each)) for each in expected_type):
            yield from _find_type_errors(path, value, expected_type[-1])
    elif isinstance(expected_type, list):
        if not isinstance(value, list):
            yield f"{path} must be a list"
            return
        for i, item in enumerate(value):
            yield from _find_type_errors(f"{path}[{i}]", item, expected_type[0])
    elif isinstance(expected_type, Mapping):
        if not isinstance(value, Mapping):
            yield f"{path} must be a mapping"
            return
        wanted = dict.fromkeys(value, expected_type[str]) if str in expected_type else expected_type
        for key, each in wanted.items():
            if key in value:
                yield from _find_type_errors(f"{path}.{key}", value[key], each)
            else:
                yield f"{path} has no {key!r}"
    elif not isinstance(value, int | float if expected_type is float else expected_type or type(None)):
        yield f"{path} is {value!r:.40}, not {getattr(expected_type, '__name__', expected_type)}"


def _find_array_errors(arrays: Mapping[str, Array], templates: Mapping[str, Array]) -> Iterator[str]:
    for name, template in templates.items():
        cut = arrays.get(name + CUT)
        a = arrays.get(name, cut)
        if a is None:
            yield f" has no array {name!r}"
        elif a.dtype != template.dtype or (a.ndim != template.ndim if a is cut else a.shape != template.shape):
            yield f" has an array {name!r} of {a.dtype} and shape {a.shape}, not {template.dtype} and {template.shape}"

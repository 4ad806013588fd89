"""A run's state where no rank holds all of it: every rank gets its part, and the driver puts the parts together.

The driver keeps the whole state under the names and in the order that one process would use. So checkpoints and models
do not show how a net was divided, and another number of workers, or another mode, can go on from them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.distributed.context import BY_RANK
from sparkdl.distributed.driver.coordinator import Report
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.reduce.reduction import MEMORY
from sparkdl.errors import TrainingError
from sparkdl.nn import Layout
from sparkdl.storage.mapped import mapped_zeros
from sparkdl.train import Run

__all__ = ["ModelPart", "ParameterSlice", "PartCollector", "StateParts", "is_divided"]

STATES = (MessageKind.STATE, MessageKind.EPOCH)
MEMORIES = f"strategy/{BY_RANK}{MEMORY}"
"""Names of what compressors remember: rows with an entry for each trainable parameter."""


def is_divided(name: str) -> bool:
    """Whether an array of a `RunState` has an entry for each parameter."""
    return name == "params" or (name.startswith("opt/") and name != "opt/t")  # t counts updates


class ParameterSlice(NamedTuple):
    """The slice `at` of a parameter, seen in another shape if one is given."""

    at: tuple[Any, ...]
    shape: tuple[int, ...] | None = None

    def of(self, whole: Array) -> Array:
        """Returns it as a view of the whole parameter."""
        view: Array = (whole if self.shape is None else whole.reshape(self.shape))[self.at]
        return view


WHOLE = ParameterSlice(())


@dataclass(frozen=True)
class ModelPart:
    """Which parameters a rank holds: `own` is the layout of its flat vector, `whole` that of the model's.

    slices: of parameters, by name, of which the rank has no more than that.
    """

    own: Layout
    whole: Layout
    slices: Mapping[str, ParameterSlice] = field(default_factory=dict)

    def take(self, whole: Array) -> Array:
        """Returns this part of the model's parameters, or of a slot of the optimizer, as a new vector."""
        own = mapped_zeros((self._length(whole),), whole.dtype)
        for here, there in self._views(own, whole):
            here[...] = there
        return own

    def put(self, own: Array, whole: Array) -> None:
        """Writes this part into the whole vector, in place."""
        if own.shape != (self._length(whole),) or own.dtype != whole.dtype:
            raise TrainingError(f"a worker reports {own.dtype} {own.shape} for {self._length(whole):,} {whole.dtype}.")
        for here, there in self._views(own, whole):
            there[...] = here

    def _length(self, whole: Array) -> int:
        return self.own.size if whole.size == self.whole.size else self.own.num_trainable

    def _views(self, own: Array, whole: Array) -> Iterator[tuple[Array, Array]]:
        """The same parameters in both vectors; slots have no buffers."""
        places = {s.name: s for s in self.whole.segments}
        for s in self.own.segments[: None if own.size == self.own.size else len(self.own.trainable_segments)]:
            there = places[s.name]
            view = self.slices.get(s.name, WHOLE).of(whole[there.start : there.stop].reshape(there.shape))
            yield own[s.start : s.stop].reshape(view.shape), view


@dataclass(frozen=True)
class StateParts:
    """How a run's state is spread: rank r holds `parts[of_rank[r]]`. Several ranks may hold the same part.

    rows: where ranks remember something of their own for each parameter, rank r's is a part of row `rows[r]`. No two
    ranks have an entry in common.
    """

    parts: tuple[ModelPart, ...]
    of_rank: tuple[int, ...]
    rows: tuple[int, ...] = ()

    def take(self, part: int, arrays: Mapping[str, Array]) -> Iterator[tuple[str, Array]]:
        """Yields what the ranks of a part need of the arrays of a `RunState`, one after the other."""
        held = self.parts[part]
        for name, a in arrays.items():
            if is_divided(name):
                yield name, held.take(a)
            elif name.startswith(MEMORIES) and a.shape[1:] == (held.whole.num_trainable,):
                yield name, np.stack([held.take(row) for row in a])
            else:
                yield name, a

    def put(self, rank: int, arrays: Mapping[str, Array], whole: dict[str, Array]) -> None:
        """Writes what a rank reports into the whole arrays, in place; adds those for memories."""
        part = self.parts[self.of_rank[rank]]
        for name, a in arrays.items():
            if name.startswith(MEMORIES):
                if name not in whole:
                    whole[name] = np.zeros((max(self.rows) + 1, part.whole.num_trainable), a.dtype)
                part.put(a, whole[name][self.rows[rank]])
            elif is_divided(name):
                part.put(a, whole[name])
            else:
                np.copyto(whole[name], a)


class PartCollector:
    """Receives the parts of a state on the driver. A state counts as reported once all of them are there.

    Every rank sends a message of its own. It has the rank's part, if no rank before it holds the same, and what the
    rank's compressor remembers. The rest of the state comes from rank 0. No rank can be at the next state before the
    driver has answered rank 0.
    """

    def __init__(self, parts: StateParts, run: Run) -> None:
        self._parts, self._run = parts, run
        self._found: dict[int, Mapping[str, Array]] = {}
        self._state: Report | None = None

    def take(self, report: Report) -> Report | None:
        """Returns the report, unless it is a part or must wait for others: then the state, once it is whole, or None.

        The arrays of a whole state are those of the run, which the parts have been written into.
        """
        kind, _, arrays = report.message
        if kind == MessageKind.PART:
            self._found[report.rank] = arrays
        elif kind in STATES:
            self._state = report
        else:
            return report
        if self._state is None or len(self._found) < len(self._parts.of_rank):
            return None
        (rank, message), self._state = self._state, None
        return Report(rank, Message(message.kind, message.data, {**message.arrays, **self._joined()}))

    def _joined(self) -> dict[str, Array]:
        run = self._run
        whole = {"params": run.params} | {f"opt/{name}": slot for name, slot in run.opt_state.items()}
        while self._found:  # each part leaves the memory before the next is copied
            self._parts.put(*self._found.popitem(), whole)
        return whole

"""What an optimizer remembers, such as Adam's moments, from one version of a model to the next."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn import Layout
from sparkdl.storage.files import Files
from sparkdl.storage.tensors import pack, under, unpack
from sparkdl.train import Callback, Run, Task

__all__ = ["OptimizerState", "read_slots"]

log = logging.getLogger(__name__)

Slots = Mapping[str, Array]


class OptimizerState(Callback):
    """Has a fit begin with an optimizer's slots of an earlier one, and keeps those that it ends with.

    The slots are known by parameters' names: those of new classes and categories begin at 0, as new ones do. Where an
    optimizer has other slots than the one before, it starts anew. A fit that resumes has a state of its own already.

    before: what `to_bytes` gave and `read_slots` has read; None for none.
    """

    def __init__(self, before: Slots | None = None) -> None:
        self._before, self._found = before, dict[str, Array]()
        self._layout: Layout | None = None

    def know(self, task: Task) -> None:
        """To be called once the task is known, before the fit begins."""
        self._layout = task.model.layout

    def begin(self, run: Run) -> None:
        """Fill the optimizer's slots, in place."""
        if self._before is None or run.step:
            return
        assert self._layout is not None
        if {name.partition("/")[0] for name in self._before} != run.opt_state.keys():
            log.warning("the optimizer starts anew: the one before had other things to remember")
            return
        for name, slot in run.opt_state.items():
            if name in self._before:
                slot[...] = self._before[name]
            else:
                _fill(self._layout, slot, under(f"{name}/", self._before))

    def end(self, run: Run) -> None:
        """Keep the slots."""
        assert self._layout is not None
        for name, slot in run.opt_state.items():
            if slot.shape == (self._layout.num_trainable,):
                self._found |= {f"{name}/{s.name}": _part(slot, s) for s in self._layout.trainable_segments}
            else:
                self._found[name] = slot

    def to_bytes(self) -> bytes:
        """The slots that the fit ended with, by parameter."""
        return pack(self._found)


def read_slots(files: Files, path: str) -> Slots | None:
    """What was written there of `to_bytes`; None where nothing is. Errors: ValueError for anything else."""
    return unpack(files.read_bytes(path)) if files.exists(path) else None


def _fill(layout: Layout, slot: Array, before: Slots) -> None:
    """Copy what parameters have in common with those before, in place; they may have grown at their ends."""
    for segment in layout.trainable_segments:
        old, new = before.get(segment.name), _part(slot, segment)
        if old is not None and old.ndim == new.ndim and np.all(np.less_equal(old.shape, new.shape)):
            new[tuple(map(slice, old.shape))] = old


def _part(slot: Array, segment: Any) -> Array:
    return slot[segment.start : segment.stop].reshape(segment.shape)

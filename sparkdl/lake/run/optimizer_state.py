"""Transfer of optimizer state, such as Adam's moments, from one model version to the next."""

from __future__ import annotations

import logging
from collections.abc import Mapping

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.nn import Layout
from sparkdl.nn.layout import view_segment
from sparkdl.storage.files import Files
from sparkdl.storage.tensors import from_safetensors, read_metadata, select_and_strip_prefix, to_safetensors
from sparkdl.storage.upgrade import check_format_version
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.weight_average import without_average

log = logging.getLogger(__name__)

FORMAT_VERSION = 1

StateArrays = Mapping[str, Array]


class OptimizerState(Callback):
    """Callback that starts a fit from an earlier fit's optimizer state, and captures the final state.

    State is matched by parameter name, and entries for new classes and categories start at zero. The earlier state is
    ignored if it came from a different optimizer, or if the fit resumes from a checkpoint. A moving average of the
    weights is not transferred: each fit starts its own.

    Args:
        before: State from `read_optimizer_state`, or None.
    """

    def __init__(self, before: StateArrays | None = None) -> None:
        self._before = before
        self._final = dict[str, Array]()
        self._layout: Layout | None = None

    def set_layout(self, fit_spec: FitSpec) -> None:
        """Remember the names, shapes and offsets of the model's parameters. Call this before training starts."""
        self._layout = fit_spec.model.layout

    def begin(self, run: TrainState) -> None:
        """Initialize the optimizer state from that of the previous model version, unless resuming from a checkpoint."""
        if self._before is None or run.step:
            return
        assert self._layout is not None
        state = without_average(run.opt_state)
        if {name.partition("/")[0] for name in self._before} != state.keys():
            inform(log, "Resetting the optimizer state, because the previous version used a different optimizer")
            return
        for name, state_vector in state.items():
            if name in self._before:
                state_vector[...] = self._before[name]
            else:
                saved = select_and_strip_prefix(f"{name}/", self._before)
                _copy_saved_optimizer_state(self._layout, state_vector, saved)

    def end(self, run: TrainState) -> None:
        """Capture the final optimizer state."""
        assert self._layout is not None
        for name, state_vector in without_average(run.opt_state).items():
            if state_vector.shape == (self._layout.num_trainable,):
                self._final |= {
                    f"{name}/{s.name}": view_segment(state_vector, s) for s in self._layout.trainable_segments
                }
            else:
                self._final[name] = state_vector

    def to_bytes(self) -> bytes:
        """Serialize the final optimizer state as safetensors, keyed by state and parameter name."""
        return to_safetensors(self._final, metadata={"format_version": str(FORMAT_VERSION)})


def read_optimizer_state(files: Files, path: str) -> StateArrays | None:
    """Read a stored optimizer state, or return None if the file is missing. Raise ValueError if it is corrupt."""
    try:
        data = files.read_bytes(path)
    except FileNotFoundError:
        return None
    state = from_safetensors(data)
    check_format_version(read_metadata(data), FORMAT_VERSION, path)
    return state


def _copy_saved_optimizer_state(layout: Layout, state_vector: Array, saved_state: StateArrays) -> None:
    """Copy each parameter's saved optimizer state into the flat state vector `state_vector`, in place.

    If a parameter has grown since the state was saved, only its leading entries are filled.
    """
    for segment in layout.trainable_segments:
        old = saved_state.get(segment.name)
        new = view_segment(state_vector, segment)
        if old is not None and old.ndim == new.ndim and np.all(np.less_equal(old.shape, new.shape)):
            new[tuple(map(slice, old.shape))] = old

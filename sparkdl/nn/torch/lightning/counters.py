"""Following a training step whose loss depends on `current_epoch`, `global_step` or `batch_idx`.

The step may compute anything from them in Python, but it affects the loss only through the tensor operations that it
calls and the numbers that it passes to them. The graph therefore holds each sequence of operations, and reads the
numbers from a table, which the driver fills by running the step on a few rows for each epoch or update.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.nn.torch.lightning.shortcuts import Slot, Trace
from sparkdl.nn.torch.lightning.trainer import Counters

SAMPLES = (3, 100_003, 1, 2, 7, 13, 37, 79, 251, 757, 0, 10, 100)  # primes come first, since steps log at round numbers
RULE = (
    "A training_step may use current_epoch, global_step and batch_idx to compute factors of tensors, and in "
    "conditions that keep the same parameters in the loss"
)

torch.library.define("sparkdl::step_value", "(Tensor value, int index) -> Tensor")
torch.library.impl("sparkdl::step_value", "default", lambda value, index: value.clone())


class Variant(NamedTuple):
    """One sequence of operations: counters that lead to it, their trace, and the numbers that vary within it."""

    counters: Counters
    trace: Trace
    slots: set[Slot]


class CounterTable:
    """Finds how a step depends on its counters. `trace` runs the step with the given ones.

    Attributes:
        variants: The variants by their operations.
        columns: The table's columns. Each is a variant with one of its numbers, or with None for whether it applies.
    """

    def __init__(self, trace: Callable[[Counters], Trace]) -> None:
        self._trace = trace
        self.variants: dict[Any, Variant] = {}
        self._varies_in_epoch = False
        for n in SAMPLES:
            in_epoch, later = (self._add(Counters(n, k, k, 10 + n % 3, 1000 + k % 3)) for k in (SAMPLES[0], n))
            self._varies_in_epoch |= in_epoch != later
        if len({variant.trace.parameters for variant in self.variants.values()}) != 1:
            raise ConfigError(f"{RULE}; this one trains other parameters in some steps.")
        slots = [(key, slot) for key, variant in self.variants.items() for slot in sorted(variant.slots)]
        switches = [(key, None) for key in self.variants if len(self.variants) > 1]
        self.columns: list[tuple[Any, Slot | None]] = [*slots, *switches]

    def _add(self, counters: Counters) -> Trace | None:
        with contextlib.suppress(Exception):  # the fit may never reach these counters
            trace = self._trace(counters)
            first = self.variants.setdefault(trace.operations, Variant(counters, trace, set()))
            first.slots.update(slot for slot, value in trace.numbers.items() if value != first.trace.numbers[slot])
            return trace
        return None

    def compute_loss(self, run: Callable[[Counters, dict[Slot, Any]], Any], like: Any) -> Any:
        """Return the loss of the variant that applies. `run` calls the step with tensors in place of some numbers."""
        defaults = self._list_values(next(iter(self.variants.values())).trace)
        values = (torch.ops.sparkdl.step_value(like.new_full((), x), i) for i, x in enumerate(defaults))
        tensors = dict(zip(self.columns, values, strict=True))
        total = None
        for key, variant in self.variants.items():
            loss = run(variant.counters, {slot: tensors[key, slot] for slot in variant.slots})
            total = loss if total is None else torch.where(tensors[key, None] > 0, loss, total)
        return total

    def fill(self, epochs: int, steps: int, accumulate: int) -> Array:
        """Return the values (epochs, steps or 1, columns). Raise ConfigError if a step does not fit the graph."""
        if self._varies_in_epoch and accumulate > 1:
            raise ConfigError("A loss that follows batch_idx or global_step needs training.accumulate = 1. Set that.")
        table = np.empty((epochs, steps if self._varies_in_epoch else 1, len(self.columns)))
        for epoch, step in np.ndindex(table.shape[:2]):
            try:
                table[epoch, step] = self._list_values(
                    self._trace(Counters(epoch, step, epoch * steps + step, epochs, steps))
                )
            except Exception as error:  # the user's code may raise anything
                raise ConfigError(
                    f"{RULE}; in step {step} of epoch {epoch}, {error}. Pass loss= to train forward with another loss."
                ) from error
        return table

    def _list_values(self, trace: Trace) -> list[float]:
        own = self.variants.get(trace.operations)
        if own is None or any(x != own.trace.numbers[s] for s, x in trace.numbers.items() if s not in own.slots):
            raise ConfigError("it changes in a way that its import has not seen")
        numbers = {key: variant.trace.numbers for key, variant in self.variants.items()}
        numbers[trace.operations] = trace.numbers
        return [float(key == trace.operations if slot is None else numbers[key][slot]) for key, slot in self.columns]

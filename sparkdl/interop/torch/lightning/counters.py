"""Importing a `training_step` that depends on Lightning's counters: `current_epoch`, `global_step` and `batch_idx`.

A step may compute anything from the counters in Python, such as the factor `min(1, self.current_epoch / 10)`. That
changes the loss in only two ways: through which tensor operations run, and through the Python numbers that they get.
The imported graph therefore contains every sequence of operations, and reads the varying numbers from a table. The
driver fills the table before training, by running the step on a few rows for each epoch or update.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.interop.torch.lightning.shortcuts import Slot, Trace
from sparkdl.interop.torch.lightning.trainer import Counters
from sparkdl.nn.containers.operator_graph import UPDATE, OperatorGraph
from sparkdl.nn.operators.program import REFERENCE, Step, Variable
from sparkdl.nn.torch_types import COUNTER_BUFFER

SAMPLES = (3, 100_003, 1, 2, 7, 13, 37, 79, 251, 757, 0, 10, 100)  # primes come first, since steps log at round numbers
RULE = (
    "A training_step may use current_epoch, global_step and batch_idx to compute factors of tensors, and in "
    "conditions that keep the same parameters in the loss"
)

torch.library.define("sparkdl::step_value", "(Tensor value, int index) -> Tensor")
torch.library.impl("sparkdl::step_value", "default", lambda value, index: value.clone())


class Variant(NamedTuple):
    """One sequence of tensor operations that `training_step` runs, such as that of a warm-up phase.

    Attributes:
        counters: Values of the counters at which the step runs this sequence.
        trace: The operations, and their numeric arguments at `counters`.
        slots: The numeric arguments that change with the counters.
    """

    counters: Counters
    trace: Trace
    slots: set[Slot]


class CounterTable:
    """The values through which a `training_step` depends on Lightning's counters, as the columns of a table.

    Args:
        trace: Runs the step at the given counters, and returns the operations that compute its loss.

    Attributes:
        variants: The sequences of operations that the step runs at a sample of counters, keyed by their operations.
        columns: The variant's key and the numeric argument that each column holds. A column without an argument is 1
            where its variant runs, and 0 elsewhere.
        follows_batch_index: Whether the loss depends on `batch_idx`.
    """

    def __init__(self, trace: Callable[[Counters], Trace]) -> None:
        self._trace = trace
        self.variants: dict[Any, Variant] = {}
        self._varies_in_epoch = False
        self.follows_batch_index = False
        for n in SAMPLES:
            first = Counters(n, SAMPLES[0], SAMPLES[0], 10 + n % 3)
            later = first._replace(global_step=n, num_training_batches=1000 + n % 3)
            traces = [self._add(each) for each in (first, later, later._replace(batch_idx=n))]
            self.follows_batch_index |= traces[1] != traces[2]
            self._varies_in_epoch |= traces[0] != traces[1] or self.follows_batch_index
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

    def select(
        self, run: Callable[[Counters, dict[Slot, Any]], Any], dtype: Any, at: Counters | None = None
    ) -> dict[str, Any]:
        """Run every variant, and return the results of the one that the table selects.

        Args:
            run: Calls the step at some counters with tensors in place of some numbers, and returns a dict of tensors.
            dtype: The type of the table's tensors.
            at: The counters whose values apply outside a fit. Defaults to those of the first variant.
        """
        defaults = self._list_values(self._trace(at) if at else next(iter(self.variants.values())).trace)
        values = (torch.ops.sparkdl.step_value(torch.full((), x, dtype=dtype), i) for i, x in enumerate(defaults))
        tensors = dict(zip(self.columns, values, strict=True))
        chosen: dict[str, Any] = {}
        for key, variant in self.variants.items():
            results = run(variant.counters, {slot: tensors[key, slot] for slot in variant.slots})
            chosen = {name: torch.where(tensors[key, None] > 0.5, results[name], x) for name, x in chosen.items()}
            chosen = results | chosen
        return chosen

    def add_buffers(self, graph: OperatorGraph) -> OperatorGraph:
        """Return a graph that stores the table's current values in buffers, for validation and prediction."""
        names = [COUNTER_BUFFER.format(i) for i in range(len(self.columns))]
        updates = [Step(UPDATE + x, "step_value", (REFERENCE + x, len(names) + i)) for i, x in enumerate(names)]

        def read_buffer(step: Step) -> Step:
            is_value = step.operator == "step_value"
            return replace(step, args=(REFERENCE + names[step.args[1]], step.args[1])) if is_value else step

        def convert(steps: Sequence[Step]) -> list[Step]:
            return [*map(read_buffer, steps), *updates]

        dtype = next(v.dtype for v in graph.variables if v.role == "parameter")
        variables = [*graph.variables, *(Variable(name, (), "buffer", dtype) for name in names)]
        defaults = map(np.array, self._list_values(next(iter(self.variants.values())).trace))
        values = vars(graph)["_initial_values"] | dict(zip(names, defaults, strict=True))
        return replace(graph, variables=variables).map_steps(convert).with_initial_values(values)

    def fill(self, epochs: int, steps: int, accumulate: int, is_predicted: bool) -> Array:
        """Return the table (epochs, steps or 1, 2 * columns) for a fit with `steps` updates per epoch.

        A row holds the values of one update, followed by those of a validation after it. If the predictions depend on
        the counters (`is_predicted`), one more epoch follows, as `Trainer.fit` ends with `current_epoch == epochs`.

        Raises:
            ConfigError: If the step runs operations that the graph lacks.
        """
        if self.follows_batch_index and accumulate > 1:
            raise ConfigError("A loss that follows batch_idx needs training.accumulate = 1. Use global_step instead.")
        table = np.empty((epochs, steps if self._varies_in_epoch else 1, 2, len(self.columns)))
        for epoch, step in np.ndindex(table.shape[:2]):
            counters = Counters(epoch, step, epoch * steps + step, epochs, steps)
            try:
                table[epoch, step] = self._list_values(self._trace(counters))
            except Exception as error:  # the user's code may raise anything
                raise ConfigError(
                    f"{RULE}; in step {step} of epoch {epoch}, {error}. Pass loss= to train forward with another loss."
                ) from error
            if step + 1 == table.shape[1]:
                after = Counters(epoch, 0, (epoch + 1) * steps, epochs, steps)
                with contextlib.suppress(Exception):  # a list of factors may end with the last update
                    table[epoch, step, 1] = self._list_values(self._trace(after))
        if is_predicted:
            table = np.concatenate([table, table[-1:]])
            table[-1] = table[-1, -1, 1]
            with contextlib.suppress(Exception):  # likewise
                table[-1] = self._list_values(self._trace(Counters(epochs, 0, epochs * steps, epochs, steps)))
        return table.reshape(*table.shape[:2], -1)

    def _list_values(self, trace: Trace) -> list[float]:
        own = self.variants.get(trace.operations)
        if own is None or any(x != own.trace.numbers[s] for s, x in trace.numbers.items() if s not in own.slots):
            raise ConfigError("it changes in a way that its import has not seen")
        numbers = {key: variant.trace.numbers for key, variant in self.variants.items()}
        numbers[trace.operations] = trace.numbers
        return [float(key == trace.operations if slot is None else numbers[key][slot]) for key, slot in self.columns]

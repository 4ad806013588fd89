"""Finding how a module's buffers depend on its batch, and how precisely they must be stored."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.interop.torch.capture import ModuleSource
from sparkdl.interop.torch.comparing import view_as_array
from sparkdl.interop.torch.programs import Program
from sparkdl.interop.torch.trials import draw_inputs, run_program
from sparkdl.nn.containers.operator_graph import NORMALIZATIONS, UPDATE
from sparkdl.nn.operators.buffers import HIGH, HIGH_DIGITS
from sparkdl.nn.operators.program import DOUBLE, REFERENCE, Step, Variable, iter_references, remove_unused_steps

TRIAL_ROWS = 4
SUMS = ("sum", "count_nonzero", "sym_size", "index_add", "scatter_add")
MAX_STEP_COUNT = 1 << 20  # a counter of steps that starts below this stays exact in the parameter vector


def assign_rules(
    source: ModuleSource, programs: Sequence[Program], variables: Sequence[Variable], values: Mapping[str, Array]
) -> Iterator[Variable]:
    """Yield the variables with the rule and the width of each buffer, and the further digits of the wide ones.

    The `programs` are those of all branches in training mode.
    """
    norms = (step for program in programs for step in program.steps if step.operator in NORMALIZATIONS)
    statistics = {name for step in norms for name in iter_references(step.args[3:5])}
    sums = set()
    unbounded = set()
    for program in (each._replace(updated=each.updated - statistics) for each in programs):
        once, twice = _measure_changes(source, program, values)
        for name in program.updated:
            change = once.get(name, np.zeros(()))
            if change.any() and np.isfinite(change).all():
                is_sum = np.allclose(twice[name], 2 * change, 1e-3, 1e-3 * np.abs(change).max())
            else:  # the buffer may count rare events
                is_sum = _adds_sum(program, name)
            sums |= {name} if is_sum else set()
            unbounded |= set() if _counts_steps(source, program, name, values[name], change) else {name}
    for v in variables:
        is_wide = v.name in unbounded and v.dtype in (DOUBLE, "int32", "int64")
        yield replace(v, rule="sum" if v.name in sums else "mean", is_wide=is_wide)
        if is_wide:
            yield Variable(v.name + HIGH, (HIGH_DIGITS, *v.shape), "buffer")


def _adds_sum(program: Program, name: str) -> bool:
    """Return whether the steps compute a buffer's new value by adding a sum or a count to the old one."""
    steps = {REFERENCE + step.name: step for step in program.steps}

    def find_source(reference: Any) -> Step | None:
        step = steps.get(reference) if isinstance(reference, str) else None
        if step is None or step.operator not in ("detach", "to", "reshape", "copy"):
            return step
        return find_source(step.args[step.operator == "copy"])

    if (update := find_source(REFERENCE + UPDATE + name)) is None or REFERENCE + name not in update.args:
        return False
    if update.operator in ("add", "sub"):
        return any(term.operator in SUMS for term in filter(None, map(find_source, update.args)))
    return update.operator in SUMS


def _measure_changes(source: ModuleSource, program: Program, values: Mapping[str, Array]) -> list[dict[str, Array]]:
    """Return the changes of the buffers on a batch, and on the same rows twice."""
    if not program.updated:
        return [{}, {}]
    dtype = view_as_array(source.like).dtype
    inputs = draw_inputs(source.inputs, TRIAL_ROWS, dtype)
    # A decay of zeros would look like a sum, and a change of a large float would be rounded away.
    start = {name: np.ones_like(values[name]) for name in program.updated if values[name].dtype.kind == "f"}
    old = {**values, **start}
    changes: list[dict[str, Array]] = []
    for copies in (1, 2):
        batch = {name: np.concatenate([x] * copies) for name, x in inputs.items()}
        try:
            new = run_program(program, old | batch, True, dtype, has_outputs=False)
        except IndexError, ValueError:  # the inputs are invalid, and the verification will try real rows
            return [{}, {}]
        numeric = (name for name in program.updated if old[name].dtype != bool)
        changes.append({name: np.asarray(new[UPDATE + name] - old[name], np.float64) for name in numeric})
    return changes


def _counts_steps(source: ModuleSource, program: Program, name: str, value: Array, change: Array) -> bool:
    """Return whether a buffer is a small integer that grows by at most 1 per step, whatever the rows."""
    steps = remove_unused_steps([s for s in program.steps if s.operator != "assert_async"], [UPDATE + name])
    reads_rows = {read for step in steps for read in iter_references(step.args)} & {x.name for x in source.inputs}
    is_small = value.dtype.kind != "f" and np.abs(value).max(initial=0) < MAX_STEP_COUNT
    return bool(is_small and not reads_rows and np.abs(change).max(initial=0) <= 1)

"""Measuring whether a minibatch gives what its parts give together, for an imported network with its loss."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.assembly import Imported
from sparkdl.interop.torch.comparing import measure_error
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.layer import Ctx
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.operators.buffers import HIGH, read_buffer
from sparkdl.nn.operators.guards import ROWS, measure_sizes, select_branch
from sparkdl.nn.operators.packing import count_list_bytes, join_outputs, split_inputs, split_outputs
from sparkdl.nn.operators.program import REFERENCE, Step
from sparkdl.nn.operators.registry import Run
from sparkdl.nn.param_tree import ParamTree

MAX_REPEATED_ROWS = 256
MAX_REPEATED_VALUES = 1 << 18
MIN_CHANGE = 1e-12
ROUNDING = 1e-4  # a smaller relative change of a float buffer is lost in the rounding of its value


class Split(NamedTuple):
    """How a fit divides a minibatch: its rows, and the number of forward passes among which they are divided."""

    rows: int
    parts: int


class Differences(NamedTuple):
    """The relative differences between a whole minibatch and its parts.

    Attributes:
        outputs: The relative difference in the network's outputs.
        gradient: The relative difference in the loss's gradient, given equal outputs.
        buffers: The relative difference in each buffer's update, by name.
        padding: The relative difference between a row's predictions with and without padding.
        predictions: The relative difference between a row's predictions with and without the other rows.
    """

    outputs: float
    gradient: float
    buffers: dict[str, float]
    padding: float = 0.0
    predictions: float = 0.0


class _EqualDraws:
    """Stands in for a `np.random.Generator`, and gives every element the same number. Dropout keeps all elements."""

    @property
    def bit_generator(self) -> _EqualDraws:
        return self

    def permutation(self, count: int) -> Array:
        return np.arange(count)[::-1]

    def integers(self, low: int, high: int, size: Any, dtype: Any = np.int64, endpoint: bool = False) -> Array:
        return np.full(size, high if endpoint else low, dtype)

    def normal(self, mean: Any, std: Any, size: Any) -> Array:
        return np.asarray(mean + std * self.standard_normal(size))

    def __getattr__(self, name: str) -> Any:
        return lambda *args: np.full(args[-1], getattr(np.random.default_rng(0), name)(*args[:-1]))


def compare_with_parts(
    imported: Imported, p: ParamTree, loss: Loss, batch: tuple[Array, Array], split: Split
) -> Differences:
    """Run the training steps that the fit's minibatches take on a smaller batch, and on its halves.

    Batch normalization is left out, because strategies and threads have their own ways to share its statistics.
    """
    graph = imported.graph
    programs = iter(imported.other_programs)
    steps = [next(programs).steps if branch.steps else () for branch in graph.branches if branch.train]
    try:
        sizes = measure_sizes(graph.inputs, split_inputs(graph.inputs, batch[0]))
        branch = select_branch(graph.branches, True, sizes | {ROWS: split.rows})
        chosen = (branch is not None and steps[branch]) or imported.programs[True].steps
        single = replace(graph, steps=_skip_batch_norm(chosen), training_steps=(), branches=())
        return _compare(single, p, loss, batch, split)
    except IndexError, ValueError:
        if not graph.branches:
            raise
        return Differences(0.0, 0.0, {})  # the branch does not run on so few rows


def compare_with_other_rows(graph: OperatorGraph, p: ParamTree, x: Array) -> float:
    """Measure how much the predictions for the first and the last row of x depend on the other rows."""
    inputs = split_inputs(graph.inputs, x)
    whole = _run(graph, p, inputs)[0]
    errors = [0.0]
    for i in (0, -1):
        with contextlib.suppress(IndexError, ValueError):  # the module may need more rows
            own = _run(graph, p, [part[[i, i]] for part in inputs])[0]  # a single row often takes another branch
            errors += [measure_error(a[0], b[i]) for a, b in zip(own, whole, strict=True)]
    return max(errors)


def compare_with_padding(graph: OperatorGraph, p: ParamTree, x: Array) -> float:
    """Measure how much padding changes the prediction for the shortest row of x on which the graph runs."""
    longest = measure_sizes(graph.inputs, split_inputs(graph.inputs, x))
    for i in np.argsort(count_list_bytes(x)) if graph.pads_inputs else ():
        own = split_inputs(graph.inputs, x[[i, i]])
        lengths = {name: max(n + 1, longest[name]) for name, n in measure_sizes(graph.inputs, own).items()}
        longer = [replace(a, min_length=lengths[a.length_of]) if a.length_of else a for a in graph.inputs]
        with contextlib.suppress(IndexError, ValueError):  # the lists may be too short or too long
            pairs = zip(_run(graph, p, own)[0], _run(graph, p, split_inputs(longer, x[[i, i]]))[0], strict=True)
            return max(measure_error(b[tuple(map(slice, a.shape))], a) for a, b in pairs)
    return 0.0


def _compare(graph: OperatorGraph, p: ParamTree, loss: Loss, batch: tuple[Array, Array], split: Split) -> Differences:
    x, y = batch
    inputs = split_inputs(graph.inputs, x)  # the parts keep the padding of the whole
    halves = np.array_split(np.arange(len(x)), 2)
    whole, whole_buffers = _run(graph, p, inputs, len(x))
    results = [_run(graph, p, [part[rows] for part in inputs], len(x)) for rows in halves]
    shares = [len(rows) / len(x) for rows in halves]
    errors = []
    for i, value in enumerate(whole):
        joined = np.concatenate([outputs[i] for outputs, _ in results])
        # A scalar, such as a penalty, is repeated for each row. Its parts need only have the right mean.
        is_shared = (value == value[:1]).all()
        errors.append(measure_error(joined.mean(0), value[0]) if is_shared else measure_error(joined, value))
    buffers = {}
    for v in graph.variables:
        if (v.name,) in whole_buffers and not v.name.endswith(HIGH):
            names = [name for (name,) in whole_buffers if name.removesuffix(HIGH) == v.name]
            mean = {n: sum(share * new[n,] for share, (_, new) in zip(shares, results, strict=True)) for n in names}
            old, new, combined = (
                read_buffer(v, stored, np.float64 if v.dtype == "bool" else v.dtype)
                for stored in (p, {n: whole_buffers[n,] for n in names}, mean)
            )
            rounding = ROUNDING * float(np.linalg.norm(old)) if old.dtype.kind == "f" else 0.0
            buffers[v.name] = measure_error(combined - old, new - old, rounding + MIN_CHANGE)
    gradient = 0.0
    with contextlib.suppress(InvalidValueError):  # the labels are invalid, which training will report
        gradient = _compare_gradients(graph, loss, join_outputs(graph.outputs, whole), y, split)
    return Differences(max(errors), gradient, buffers)


def _run(graph: OperatorGraph, p: ParamTree, inputs: Sequence[Array], rows: int = 0) -> tuple[list[Array], Any]:
    """Run a graph on `inputs`, and return its outputs and updated buffers.

    `rows` is the number of rows in the whole training step. 0 selects evaluation mode.
    """
    rng: Any = _EqualDraws()
    trace = TracedPass()
    dtype = next((value.dtype for value in p.values()), np.dtype(np.float32))
    run = Run(Ctx(rows > 0, rng, keep=False, step_rows=rows), dtype)
    return graph.compute_outputs(p, inputs, run, trace), trace.new_buffers


def _skip_batch_norm(steps: Sequence[Step]) -> list[Step]:
    """Replace the three results of each batch normalization with its input and its old statistics."""
    norms = {REFERENCE + step.name: step for step in steps if step.operator == "batch_norm"}
    kept = []
    for step in steps:
        if step.operator == "getitem" and step.args[0] in norms:
            kept.append(Step(step.name, "detach", (norms[step.args[0]].args[(0, 3, 4)[step.args[1]]],)))
        elif step.operator != "batch_norm":
            kept.append(step)
    return kept


def _compare_gradients(graph: OperatorGraph, loss: Loss, z: Array, y: Array, split: Split) -> float:
    """Compare the loss's gradients. The rows are repeated, since a summed term's weight grows with their number."""
    count = max(len(z), min(split.rows, MAX_REPEATED_ROWS, MAX_REPEATED_VALUES // z[0].size))
    order = np.arange(count) * len(z) // count  # the copies of a row stay together, so that the parts differ
    z = z[order]
    y = y[order]
    rng: Any = _EqualDraws()

    def differentiate(parts: int) -> list[Array]:
        rows = np.array_split(np.arange(count), parts)
        if isinstance(loss, GraphLoss):
            _, weights, gradients = zip(*(loss.differentiate_outputs(z[i], y[i], None, rng) for i in rows), strict=True)
        else:
            _, weights, gradients = zip(*(loss(z[i], y[i], None) for i in rows), strict=True)
        dz = np.concatenate(gradients) / (sum(weights) or 1)
        # A value that all rows share may get its gradient in the first row of each part.
        pairs = zip(split_outputs(graph.outputs, z), split_outputs(graph.outputs, dz), strict=True)
        return [(each.sum(0) if (value == value[:1]).all() else each).ravel() for value, each in pairs]

    whole, divided = (np.concatenate(differentiate(parts)) for parts in (1, max(2, min(split.parts, count // 2))))
    return measure_error(divided, whole, MIN_CHANGE)

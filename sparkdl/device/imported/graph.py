"""The forward pass of an `OperatorGraph`: its inputs, variables, branches and outputs."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.imported.buffers import propose_buffer, read_buffer
from sparkdl.device.imported.replay import replay_steps
from sparkdl.device.imported.table import resolve_dtype
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass, Rows, upload
from sparkdl.nn.containers.operator_graph import UPDATE, OperatorGraph
from sparkdl.nn.operators.packing import join_outputs, split_inputs

MAX_VALUES = 1 << 30  # activations in one inference pass over lists


@lowers(OperatorGraph, takes_rows=True)
def _run_graph(graph: OperatorGraph, p: Tensors, x: Rows, c: Pass) -> Tensor:
    graph.out_shape(tuple(x.shape[1:]))
    is_scoring = not (c.train or c.ctx.keep)
    order = None
    if graph.pads_inputs:
        order, *parts = c.stage(partial(_pad_groups, graph, is_scoring), x)
        groups = [parts[i : i + len(graph.inputs)] for i in range(0, len(parts), len(graph.inputs))]
    else:
        if not isinstance(x, Tensor):
            x = c.tensor(x, c.dtype if all(each.dtype == "float" for each in graph.inputs) else torch.float64)
        batches = x.split(1) if is_scoring and graph.scores_alone else [x]
        groups = [split_inputs(graph.inputs, rows) for rows in batches]
    zs = [join_outputs(graph.outputs, compute_outputs(graph, p, inputs, c), torch) for inputs in groups]
    if len(zs) == 1:
        return zs[0]
    c.is_capturable = False  # hardly any other batch has the same groups
    length = max(z.shape[1] for z in zs)
    z = torch.cat([F.pad(z, (0, 0) * (z.ndim - 2) + (0, length - z.shape[1])) for z in zs])
    return z if order is None else z[order]


def _pad_groups(graph: OperatorGraph, is_scoring: bool, x: Array) -> tuple[Any, ...]:
    """Return the order that restores the rows, and the inputs of each group of rows that needs a pass of its own.

    Lists get exactly the length that they have in NumPy, because a module's result may depend on its padding.
    """
    groups = graph.group_for_inference(x, MAX_VALUES) if is_scoring else []
    order = np.argsort(np.concatenate(groups)) if len(groups) > 1 else None
    batches = [x] if order is None else [x[rows] for rows in groups]
    return order, *(np.asarray(part, np.float64) for rows in batches for part in split_inputs(graph.inputs, rows))


def compute_outputs(graph: OperatorGraph, p: Tensors, inputs: Sequence[Tensor], c: Pass) -> list[Tensor]:
    """Run the steps on separate inputs, and propose the new buffers."""
    values = _bind_variables(graph, p, c)
    for argument, part in zip(graph.inputs, inputs, strict=True):
        value = values[argument.name] = part.to(resolve_dtype(c, argument.dtype))
        if not value.is_floating_point() and value is not part:
            rule = f"The input {argument.name!r} takes values of the type {argument.dtype}"
            c.require(value == part, f"{rule}. Convert the values, or import the model with a float input.")
    frozen: frozenset[str] = getattr(p, "constants", frozenset())
    buffers = [(v, values[v.name]) for v in graph.variables if v.role == "buffer" and v.name not in frozen]
    rows = len(inputs[0])
    branch = graph.select_branch(inputs, c.ctx)
    c.is_capturable &= not graph.branches or c.ctx.exchange.allreduce is None  # the branch then follows `step_rows`
    if not rows and branch is not None and not graph.shares_statistics(branch):  # its steps may need a row
        return [torch.zeros((0, *y.shape), dtype=c.dtype, device=c.device) for y in graph.outputs]
    replay_steps(graph.get_interpreter(c.train, frozen, branch), values, c)
    for v, old in buffers:
        if UPDATE + v.name in values and c.ctx.keep:
            propose_buffer(v, p, old, values[UPDATE + v.name].detach(), rows, c)
    dtype = getattr(torch, graph.output_dtype) if graph.output_dtype else c.dtype
    return [values[y.name].to(dtype) for y in graph.outputs]


def _bind_variables(graph: OperatorGraph, p: Tensors, c: Pass) -> dict[str, Any]:
    """Return the variables by name, in the types that the steps expect. Constants are uploaded once."""
    uploaded = vars(graph).setdefault("_device_constants", {})  # a graph does not pickle attributes of this ending
    if (c.device, c.dtype) not in uploaded:
        stored = (v for v in graph.variables if v.data)
        constants = {v.name: upload(v.decode(), c.device).to(resolve_dtype(c, v.dtype)) for v in stored}
        uploaded.setdefault((c.device, c.dtype), constants)
    values: dict[str, Any] = uploaded[c.device, c.dtype] | dict(p)
    converted = (v for v in graph.variables if v.role != "parameter" and not v.data)
    return values | {v.name: read_buffer(v, p, resolve_dtype(c, v.dtype)) for v in converted}

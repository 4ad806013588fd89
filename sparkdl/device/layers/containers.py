"""The layers that combine other layers. Rows stay on the host for as long as they are only rearranged."""

from __future__ import annotations

import copy
import functools
import itertools
import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from sparkdl import nn
from sparkdl.device.layers.shape import to_exact_tensor
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Host, HostRows, Pass, Rows, to_numpy
from sparkdl.nn.containers.fusion import move_relu_after_pooling
from sparkdl.nn.containers.graph import CONCAT_AXES, DEFAULT_INPUT, find_node_owning_parameters
from sparkdl.nn.containers.sequential import assign_layer_names

_REARRANGING = (nn.Flatten, nn.Reshape, nn.Permute, nn.Slice, nn.Take)
_ARITHMETIC = {
    "add": torch.add,
    "subtract": torch.sub,
    "multiply": torch.mul,
    "divide": torch.div,
    "matmul": torch.matmul,
}


@lowers(nn.Sequential, takes_rows=True)
def _run_sequence(layer: nn.Sequential, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return to_exact_tensor(_run_chain(layer, p, x, c), c)


@lowers(nn.Residual, takes_rows=True)
def _run_residual(layer: nn.Residual, p: Tensors, x: Rows, c: Pass) -> Tensor:
    y = run_layer(layer.body, p.get("body", {}), x, c)
    skip = x if layer.shortcut is None else run_layer(layer.shortcut, p.get("shortcut", {}), x, c)
    return c.tensor(y) + c.tensor(skip)


@lowers(nn.Concat, takes_rows=True)
def _run_branches(layer: nn.Concat, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return to_exact_tensor(_join_branches(layer, p, x, c), c)


@lowers(nn.Graph, takes_rows=True)
def _run_graph(layer: nn.Graph, p: Tensors, x: Rows, c: Pass) -> Tensor:
    values = _split_inputs(layer, x)
    layers = {node.name: node.layer for node in layer.nodes if node.layer is not None}
    last_readers = {name: node.name for node in layer.nodes for name in node.inputs if name not in layer.outputs}
    for node in layer.nodes:
        y = _merge(node.merge, [values[name] for name in node.inputs], c)
        values = {name: value for name, value in values.items() if last_readers.get(name) != node.name}
        owner = find_node_owning_parameters(node)
        values[node.name] = _run_child(layers[owner], p.get(owner, {}), y, c) if owner else y
    ys = [values[name] for name in layer.outputs]
    if len(ys) > 1:
        ys = [y.reshape(len(y), math.prod(y.shape[1:])) for y in ys]
    return to_exact_tensor(_merge("concat", ys, c), c)


@lowers(nn.Checkpointed, takes_rows=True)
def _run_checkpointed(layer: nn.Checkpointed, p: Tensors, x: Rows, c: Pass) -> Tensor:
    run = functools.partial(run_layer, layer.block, p.get("block", {}))
    if not torch.is_grad_enabled():
        return run(x, c)
    # The recomputation gets the same staged values and the same noise on the host, and records nothing.
    ctx = c.ctx._replace(rng=copy.deepcopy(c.ctx.rng))
    again = replace(c, ctx=ctx, stages=[], buffers={}, proposals={}, checks=[], on_host=[])
    if c.supplied is not None:
        c.supplied, again.supplied = itertools.tee(c.supplied)
    passes = iter([c, again])
    # A graph cannot rewind the device's generator, so a block that draws from it rules out capturing.
    before = _read_generator(c.device)
    anchor = torch.empty(0, device=c.device)  # tells `checkpoint` the device even if x is on the host
    y = checkpoint(lambda _, x: run(x, next(passes)), anchor, x, use_reentrant=False, preserve_rng_state=bool(before))
    c.is_capturable &= _read_generator(c.device) == before
    return y


def _read_generator(device: torch.device) -> bytes:
    """Return the state of a device's random generator, or nothing during a capture."""
    if device.type == "cpu":
        return to_numpy(torch.get_rng_state()).tobytes()
    is_readable = device.type == "cuda" and not torch.cuda.is_current_stream_capturing()
    return to_numpy(torch.cuda.get_rng_state(device)).tobytes() if is_readable else b""


def _run_child(layer: nn.Layer, p: Tensors, x: Rows, c: Pass) -> Rows:
    """Run a layer, and leave its output on the host if it only rearranges rows there."""
    if isinstance(x, HostRows) and type(layer) in _REARRANGING:
        return HostRows(x.host.map(lambda rows: layer.forward({}, rows, nn.Ctx(keep=False))[0]))
    if type(layer) is nn.Sequential:
        return _run_chain(layer, p, x, c)
    return _join_branches(layer, p, x, c) if type(layer) is nn.Concat else run_layer(layer, p, x, c)


def _run_chain(layer: nn.Sequential, p: Tensors, x: Rows, c: Pass) -> Rows:
    """Run the layers on whole rows. `trim` does not change the result, and its groups of rows would not repeat."""
    for name, inner in move_relu_after_pooling(assign_layer_names(layer.layers)):
        x = _run_child(inner, p.get(name, {}), x, c)
    return x


def _join_branches(layer: nn.Concat, p: Tensors, x: Rows, c: Pass) -> Rows:
    ys = [_run_child(inner, p.get(name, {}), x, c) for name, inner in assign_layer_names(layer.branches)]
    return _merge("concat", ys, c)


def _split_inputs(layer: nn.Graph, x: Rows) -> dict[str, Rows]:
    values = {}
    start = 0
    for each in layer.inputs:
        stop = start + math.prod(each.shape)
        part = x[:, start:stop].reshape(len(x), *each.shape)
        if isinstance(part, HostRows) and not each.sparse:
            part = HostRows(part.host.map(lambda rows: rows if rows.dtype.char in "efdB" else rows.astype(np.float64)))
        values[each.name] = part if isinstance(part, HostRows) or part.is_floating_point() else part.double()
        start = stop
    return values or {DEFAULT_INPUT: x}


def _merge(how: str, xs: Sequence[Rows], c: Pass) -> Rows:
    if len(xs) == 1:
        return xs[0]
    if how in CONCAT_AXES:
        return _concatenate(xs, CONCAT_AXES[how], c)
    first, *others = map(c.tensor, xs)
    return torch.where(first != 0, *others) if how == "select" else functools.reduce(_ARITHMETIC[how], others, first)


def _concatenate(xs: Sequence[Rows], axis: int, c: Pass) -> Rows:
    """Join rows. Columns of the input remain exact if nothing else is among them."""
    hosts = [x.host for x in xs if isinstance(x, HostRows)]
    if len(hosts) == len(xs):
        parts = [host.derive for host in hosts]
        value = np.concatenate([host.value for host in hosts], axis)
        return HostRows(Host(value, lambda x, ctx: np.concatenate([derive(x, ctx) for derive in parts], axis)))
    is_exact = all(isinstance(x, Tensor) and x.dtype == torch.float64 for x in xs)
    return torch.cat(xs if is_exact else [c.tensor(x) for x in xs], axis)

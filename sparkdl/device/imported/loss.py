"""The sums of a `GraphLoss`."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl.device.imported.graph import compute_outputs
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass
from sparkdl.nn.layer import Ctx
from sparkdl.nn.losses.graph import GraphLoss, get_counted_graph
from sparkdl.nn.operators.packing import split_outputs

# A loss runs in evaluation mode, on its own rows. A context with a generator draws on the device instead.
CONTEXT = Ctx(rng=np.random.default_rng(0))


@lowers(GraphLoss)
def _sum_graph_loss(loss: GraphLoss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = shape_targets(loss, y, z.shape[1], c)
    if len(z) and not loss.trims_padding:
        return _sum_rows(loss, z, y, w, c)
    total, weight = z[:0].sum().double(), z.new_zeros((), dtype=torch.float64)
    if len(z):
        c.is_capturable = False  # the lengths of the targets decide the shapes
        lengths = ((y != LABEL_PADDING) * torch.arange(1, y.shape[1] + 1, device=c.device)).amax(1)
        for n in lengths[lengths > 0].unique().tolist():
            rows = lengths == n
            part, share = _sum_rows(loss, z[rows, :n], y[rows, :n], None if w is None else w[rows], c)
            total = total + part
            weight = weight + share
    return total, weight


def _sum_rows(loss: GraphLoss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    if w is not None and loss.is_batch_mean:
        c.require(w == w[0], 'With sample weights, the loss must return one value per row. Use reduction="none".')
    w = z.new_ones(len(z), dtype=torch.float64) if w is None else w.double()
    graph = get_counted_graph(loss)
    inner = replace(c, ctx=CONTEXT)
    losses, weights, *counts = compute_outputs(graph, {}, [*split_outputs(graph.inputs[:-1], z, torch), y], inner)
    c.is_capturable &= inner.is_capturable
    if counts:
        w = w * (torch.stack(counts).detach().double().mean() / len(z))
    shares = w / len(z) if loss.is_sum and loss.is_batch_mean else w  # each row then holds the whole sum
    return (shares * losses).sum(), (w * weights.detach()).sum()


def shape_targets(loss: GraphLoss, y: Tensor, length: int, c: Pass) -> Tensor:
    """Return the targets in the graph's shape. Lists get the `length` of the outputs."""
    if not loss.pads_targets:
        return y.reshape(len(y), *get_counted_graph(loss).inputs[-1].shape)
    message = "A row must have at most one label per position. Truncate the labels like the features."
    c.require(y[:, length:] == LABEL_PADDING, message)
    return F.pad(y[:, :length], (0, max(length - y.shape[1], 0)), value=LABEL_PADDING)

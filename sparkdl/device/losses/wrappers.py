"""The losses that apply other losses to ensemble members, positions or parts of the outputs."""

from __future__ import annotations

import math
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.losses.sums import repeat_rows, scale_weights, sum_weights
from sparkdl.device.lowering import LossSums, find_lowering, lowers, run_loss
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.batch_ensemble import MemberMean
from sparkdl.nn.losses.basic import ElementwiseLoss, Head
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.losses.joint import Joint, Reconstruction
from sparkdl.nn.losses.multitask import MultiTask, list_heads
from sparkdl.nn.losses.pixels import PerPixel, PerPosition, PerStep


@lowers(MemberMean)
def _member_mean(loss: MemberMean, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    members = z.shape[1]
    weights = None if w is None else repeat_rows(w, members)
    total, weight = run_loss(loss.loss, z.flatten(0, 1), repeat_rows(y, members), weights, c)
    return total / members, weight / members


@lowers(PerPixel, PerStep)
def _per_position(loss: PerPosition, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    if isinstance(loss, PerPixel) and loss.takes_masks:
        return _compare_masks(loss, z, y, w, c)
    logits, labels, weights, is_labeled = flatten_positions(loss, z, y, w)
    if isinstance(loss, PerPixel):
        weights = weights / math.prod(y.shape[1:])
    if isinstance(loss.loss, GraphLoss) or find_lowering(type(loss.loss)) is None:
        # A user's loss may count the rows whose weight is 0.
        c.is_capturable = False
        return run_loss(loss.loss, logits[is_labeled], labels[is_labeled], weights[is_labeled], c)
    return run_loss(loss.loss, logits, labels, weights, c)


@lowers(MultiTask)
def _multi_task(loss: MultiTask, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    totals = []
    for head, outputs in zip(list_heads(loss), z.split(list(loss.widths), 1), strict=True):
        is_known = find_known(head, y)
        target = y[:, head.column].where(is_known, 0)
        weights = scale_weights(w, is_known) * head.weight
        totals.append(run_loss(head.loss, outputs, target.long() if head.width > 1 else target, weights, c)[0])
    return torch.stack(totals).sum(), sum_weights(z, w)


@lowers(Joint)
def _joint(loss: Joint, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    totals = []
    terms = zip(loss.iter_loss_terms(), loss.build_output_slices(), loss.build_target_slices(), strict=True)
    for (inner, shape, weight), outputs, targets in terms:
        if inner.target == "classes":
            target = y[:, targets.start].long()
        else:
            target = y[:, targets].reshape(len(y), *shape) if inner.comparable else y[:, targets.start]
        total, _ = run_loss(inner, z[:, outputs].reshape(len(z), *shape), target, w, c)
        totals.append(total * (weight / (math.prod(shape) if isinstance(inner, ElementwiseLoss) else 1)))
    return torch.stack(totals).sum(), sum_weights(z, w)


@lowers(Reconstruction)
def _reconstruction(loss: Reconstruction, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    restored, original = z.chunk(2, 1)
    return run_loss(loss.loss, restored, original.detach(), w, c)


def flatten_positions(loss: PerPosition, z: Tensor, y: Tensor, w: Tensor | None) -> tuple[Tensor, ...]:
    """Return the logits (M, K), classes and weights of all positions, and which have a label. The others hold zeros."""
    if isinstance(loss, PerStep):
        z, y = z[:, : y.shape[1]], y[:, : z.shape[1]]
    elif isinstance(loss, PerPixel) and loss.channels_first:
        z = z.movedim(1, 3)
    is_labeled = y >= 0
    logits = z.where(is_labeled[..., None], 0).flatten(0, -2)
    return logits, y.clamp(min=0).flatten(), scale_weights(w, is_labeled).flatten(), is_labeled.flatten()


def find_known(head: Head, y: Tensor) -> Tensor:
    """Return a mask (N,) of the rows of y (N, L) whose label is neither missing nor an unseen class."""
    return y[:, head.column] < (head.classes or math.inf)


def _compare_masks(loss: PerPixel, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    """Apply a loss of whole masks. The class scores of unlabeled pixels get no gradient."""
    flat = z.flatten(1)
    is_unlabeled = (y < 0).flatten(1).repeat(1, math.prod(loss._outputs[0].shape[:-2]))
    flat = flat.detach().where(F.pad(is_unlabeled, (0, flat.shape[1] - is_unlabeled.shape[1])), flat)
    return run_loss(loss.loss, flat.view(z.shape), y.where(y >= 0, cast(GraphLoss, loss.loss).ignore_index or 0), w, c)

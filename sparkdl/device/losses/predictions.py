"""`Loss.to_predictions` on a device, for the losses whose metrics read the predictions."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from sparkdl.device.applications import look_up_type
from sparkdl.device.losses.embeddings import normalize
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.batch_ensemble import MemberMean
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.losses.contrastive import InBatchContrastive
from sparkdl.nn.losses.graph import GraphLoss, get_counted_graph
from sparkdl.nn.losses.multitask import MultiTask, list_heads
from sparkdl.nn.losses.regression import MAX_LOG_MEAN, LogLinkLoss, Quantile
from sparkdl.nn.losses.standardized import MAX_ASINH, AsinhScaled, Standardized
from sparkdl.nn.losses.vector import KLDivergence

Link = Callable[[Any, Tensor, Pass], Tensor]


def predicts(kind: type[Loss]) -> Callable[[Link], Link]:
    """Register `function(loss, z, c)` for the predictions of an application's loss."""
    return functools.partial(_LINKS.setdefault, kind)


def can_predict(loss: Loss) -> bool:
    """Return whether `predict` supports a loss, which it does not if a user's class computes the predictions."""
    if isinstance(loss, GraphLoss) and loss.predicted is not None:
        return all(output.varying_axis is None for output in get_counted_graph(loss).inputs[:-1])
    inner = [loss.loss] if isinstance(loss, MemberMean | AsinhScaled) else [head.loss for head in list_heads(loss)]
    return _find_link(loss) is not None and all(map(can_predict, inner))


def predict(loss: Loss, z: Tensor, c: Pass) -> Tensor:
    """Convert raw outputs to probabilities or values."""
    link = _find_link(loss)
    assert link is not None
    return link(loss, z, c)


def _find_link(loss: Loss) -> Link | None:
    return look_up_type(_LINKS, next(kind for kind in type(loss).__mro__ if "to_predictions" in vars(kind)))


def _predict_plainly(loss: Loss, z: Tensor, c: Pass) -> Tensor:
    if loss.target == "classes":
        return z.softmax(-1)
    return z.sigmoid() if loss.from_logits else z


def _predict_imported(loss: GraphLoss, z: Tensor, c: Pass) -> Tensor:
    if loss.predicted is not None:
        shape = loss.infer_prediction_shape(tuple(z.shape[1:]))
        z = z[..., None].flatten(1)[:, : math.prod(shape)].reshape(len(z), *shape)
    if loss.link in ("softmax", "last_softmax"):
        return z.softmax(1 if loss.link == "softmax" else -1)
    return z.sigmoid() if loss.link == "sigmoid" else z.exp() if loss.link == "exp" else z


def _predict_quantiles(loss: Quantile, z: Tensor, c: Pass) -> Tensor:
    y = loss.std * z.sort().values.double() + loss.mean
    return (y + c.tensor(loss.offsets, torch.float64)).sort().values if loss.offsets else y


def _invert_asinh(loss: AsinhScaled, z: Tensor, c: Pass) -> Tensor:
    return _rescale(predict(loss.loss, z, c).double().clamp(-MAX_ASINH, MAX_ASINH).sinh(), loss.width, loss.center, c)


def _rescale(z: Tensor, scales: Any, shifts: Any, c: Pass) -> Tensor:
    scales, shifts = (c.tensor(values, torch.float64) for values in (scales, shifts))
    return torch.addcmul(shifts, z[..., None].flatten(1), scales).view(z.shape)


_LINKS: dict[type, Link] = {
    Loss: _predict_plainly,
    GraphLoss: _predict_imported,
    KLDivergence: lambda loss, z, c: z.softmax(-1),
    Quantile: _predict_quantiles,
    LogLinkLoss: lambda loss, z, c: z.clamp(-MAX_LOG_MEAN, MAX_LOG_MEAN).exp() * c.tensor(loss.scale),
    Standardized: lambda loss, z, c: _rescale(z, loss.std, loss.mean, c),
    AsinhScaled: _invert_asinh,
    MemberMean: lambda loss, z, c: predict(loss.loss, z.flatten(0, 1), c).unflatten(0, z.shape[:2]).mean(1),
    MultiTask: lambda loss, z, c: torch.cat([predict(h.loss, z[:, h.outputs], c) for h in list_heads(loss)], 1),
    InBatchContrastive: lambda loss, z, c: (normalize(z[:, :1]) * normalize(z[:, 1:])).sum(2),
}

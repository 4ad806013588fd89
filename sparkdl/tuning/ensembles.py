"""Combine trained models into one model that averages their predictions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array, Shape
from sparkdl.api.model import TrainedModel
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.errors import ConfigError
from sparkdl.fitting.recipes.selection import require_support
from sparkdl.nn.layer import config_name_of
from sparkdl.nn.losses.regression import TargetScalingLoss
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks import Task
from sparkdl.train import History

# Subtracts a stored mean from each channel, and divides by the root of a stored variance.
CONVERTER = nn.BatchNorm(eps=1e-30, affine=False)


def ensemble(models: Sequence[TrainedModel]) -> TrainedModel:
    """Combine trained models into one that averages their probabilities or regression values.

    Args:
        models: Models with the same features, preprocessing, classes and type of loss, such as those from one search.

    Returns:
        An ordinary model that can be scored, evaluated and saved. Its reported loss is the mean of the members' losses.

    Raises:
        ConfigError: If there are no models, or they are incompatible.
    """
    if not models:
        raise ConfigError("An ensemble needs at least one model; got none.")
    first = models[0]
    require_support(first.bound_task, "ensembles")
    losses = [_unwrap_ensemble_loss(model.model.loss) for model in models]
    plain = [unwrap_loss(loss) for loss in losses]
    for i, model in enumerate(models):
        if not have_same_data_encoding(model.data, first.data) or type(plain[i]) is not type(plain[0]):
            raise ConfigError(
                f"Ensemble members must have the same features, preprocessing, classes and loss type; model {i} "
                "differs from the first. Train them together, by fit_ensemble or in one search."
            )
    if any(model.data.threshold != first.data.threshold for model in models):
        raise ConfigError(
            f"Ensemble members must have the same threshold; got {[model.threshold for model in models]}. Remove them "
            "by with_threshold(None), and choose one for the ensemble."
        )
    nets, shape = _align_member_output_shapes([model.model for model in models], first.scorer.bound_task, losses[0])
    data, conversions = _move_default_scalings([model.data for model in models])
    branches = [
        nn.Sequential((*[CONVERTER] * bool(conversion), net, *_build_target_rescaling_layers(losses[0], loss)))
        for net, loss, conversion in zip(nets, losses, conversions, strict=True)
    ]
    joined = nn.Concat(branches)
    stacked = nn.Sequential((joined, *_build_member_stacking_layers(len(nets), shape, models)))
    combined = nn.Model(stacked, nn.MemberMean(losses[0]), first.model.in_shape, precision=first.model.precision)
    params = np.empty(combined.layout.size, first.params.dtype)
    views = combined.layout.view_by_name(params)
    for i, (member, model) in enumerate(zip(nets, models, strict=True)):
        position = int(bool(conversions[i]))
        inner = "" if member is model.model.net else f"{config_name_of(type(model.model.net))}_0/"
        for name, values in model.model.layout.view_by_name(model.params).items():
            views[f"concat_0/sequential_{i}/{config_name_of(type(member))}_{position}/{inner}{name}"][...] = values
        for name, values in conversions[i].items():
            views[f"concat_0/sequential_{i}/batch_norm_0/{name}"][...] = values
    return TrainedModel(combined, params, data, first.metrics, History(), updates=sum(m.updates for m in models))


def have_same_data_encoding(a: DataInfo, b: DataInfo) -> bool:
    """Return whether two datasets have the same features, preprocessing, target shape and classes."""
    same = (a.shape, a.target_shape, a.labels, a.spec.features) == (b.shape, b.target_shape, b.labels, b.spec.features)
    if a.spec.tags != b.spec.tags or (len(a.spec.label_columns) > 1 and a.spec.label != b.spec.label):
        return False
    same = same and a.spec.label_classes == b.spec.label_classes
    return same and _describe_encoding(a) == _describe_encoding(b)


def _describe_encoding(info: DataInfo) -> dict[str, Any]:
    """Return the saved preprocessing without the sums of target statistics, since bagging adds rows to those."""
    saved = (Preprocess(info.spec.dtype) if _get_default_scaling(info) else info.preprocess).to_json()
    saved.get("statistics", {}).pop("totals", None)
    return saved


def _get_default_scaling(info: DataInfo) -> dict[str, Array]:
    """Return a model's default standardization as BatchNorm buffers, or {} if BatchNorm cannot express it."""
    scaling: Any = info.preprocess
    is_convertible = info.has_default_scaling and not scaling.keeps_padding and scaling.mean.ndim == 1
    return {"mean": scaling.mean, "var": np.square(scaling.std)} if is_convertible else {}


def _move_default_scalings(members: Sequence[DataInfo]) -> tuple[DataInfo, list[dict[str, Array]]]:
    """Return the ensemble's data, and the buffers of each member's CONVERTER if the members scale differently."""
    first = members[0]
    buffers = [_get_default_scaling(info) for info in members]
    if not any(buffers) or all(info.preprocess.to_json() == first.preprocess.to_json() for info in members):
        return first, [{}] * len(members)
    return replace(first, preprocess=Preprocess(first.spec.dtype)), buffers


def _unwrap_ensemble_loss(loss: nn.Loss) -> nn.Loss:
    """Return the loss of a single member if `loss` averages over an ensemble, and otherwise `loss` itself."""
    return loss.loss if isinstance(loss, nn.MemberMean) else loss


def _build_target_rescaling_layers(first_loss: nn.Loss, member_loss: nn.Loss) -> tuple[nn.Layer, ...]:
    """Build layers that convert an ensemble member's standardized outputs to the first member's target scale."""
    if first_loss != member_loss and any(
        isinstance(loss, TargetScalingLoss | nn.AsinhScaled) for loss in (first_loss, member_loss)
    ):
        raise ConfigError(
            f"Ensemble members must have equal loss settings; got {first_loss} and {member_loss}. Train them "
            "together, by fit_ensemble or in one search."
        )
    (m, s), (mean, std) = (
        (loss.mean, loss.std) if isinstance(loss, nn.Standardized) else ((0.0,), (1.0,))
        for loss in (first_loss, member_loss)
    )
    if (m, s) == (mean, std):
        return ()
    if len(m) != 1 or len(mean) != 1:
        raise ConfigError(
            "Ensemble members with several targets must standardize them identically. Train them together, by "
            "fit_ensemble or in one search, or with data.standardize_target = false."
        )
    return (nn.Affine(std[0] / s[0], (mean[0] - m[0]) / s[0]),)


def _align_member_output_shapes(models: Sequence[nn.Model], task: Task, loss: nn.Loss) -> tuple[list[nn.Layer], Shape]:
    """Return the networks of an ensemble's members and their common output shape.

    If the shapes differ, each member that is itself an ensemble gets layers that average its predictions.
    """
    if len({model.out_shape for model in models}) == 1:
        return [model.net for model in models], models[0].out_shape
    mean = task.build_averaging_layers(loss)
    nets = [nn.Sequential((m.net, *mean)) if isinstance(m.loss, nn.MemberMean) else m.net for m in models]
    return nets, nets[0].out_shape(models[0].in_shape)


def _build_member_stacking_layers(count: int, shape: Shape, models: Sequence[TrainedModel]) -> list[nn.Layer]:
    """Return the layers that reshape concatenated member outputs to (members, ...)."""
    *outer, last = shape
    layers: list[nn.Layer] = [nn.Reshape((*outer, count, last))]
    if outer:
        layers.append(nn.Permute((len(outer), *range(len(outer)), len(outer) + 1)))
    if len({model.model.out_shape for model in models}) == 1 and isinstance(models[0].model.loss, nn.MemberMean):
        layers.append(nn.Reshape((count * math.prod(shape[:1]), *shape[1:])))  # flatten nested ensembles
    return layers

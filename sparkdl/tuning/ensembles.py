"""Several trained networks as one model, whose predictions are the means of theirs."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from sparkdl._typing import Shape
from sparkdl.api.model import TrainedModel
from sparkdl.data import DataInfo
from sparkdl.errors import ConfigError
from sparkdl.nn import (
    Affine,
    Concat,
    Layer,
    Log,
    Loss,
    MemberMean,
    Model,
    Permute,
    Reduce,
    Reshape,
    Sequential,
    Softmax,
    Standardized,
    plain_loss,
)
from sparkdl.nn.layer import kind_of
from sparkdl.train import History

__all__ = ["ensemble", "same_samples"]


def ensemble(models: Sequence[TrainedModel]) -> TrainedModel:
    """One model that predicts the mean of what these predict: of probabilities, or of values.

    It is a network like any other, in which theirs stand side by side, and is scored, evaluated, saved and loaded as
    such. The models must take the same features, prepared in the same way, as those do that one search or
    `fit_ensemble` has trained. `loss` in its figures is the mean of the members' losses.

    Errors: ConfigError where they do not go together.
    """
    if not models:
        raise ConfigError("An ensemble has at least one model; got none.")
    first = models[0]
    losses = [_inner(model.model.loss) for model in models]
    plain = [plain_loss(loss) for loss in losses]
    for i, model in enumerate(models):
        if not same_samples(model.data, first.data) or type(plain[i]) is not type(plain[0]):
            raise ConfigError(
                f"Models of an ensemble have the same features, preparation, classes and kind of loss; model {i} "
                "differs from the first. Train them together, by fit_ensemble or in one search."
            )
    nets, shape = _of_one_shape([model.model for model in models], losses[0])
    joined = Concat([Sequential((net, *_in_units_of(losses[0], loss))) for net, loss in zip(nets, losses, strict=True)])
    whole = Model(
        Sequential((joined, *_members(len(nets), shape, models))), MemberMean(losses[0]), first.model.in_shape
    )
    params = np.empty(whole.layout.size, first.params.dtype)
    views = whole.layout.views(params)
    for i, (member, model) in enumerate(zip(nets, models, strict=True)):
        inner = "" if member is model.model.net else f"{kind_of(type(model.model.net))}_0/"
        for name, values in model.model.layout.views(model.params).items():
            views[f"concat_0/sequential_{i}/{kind_of(type(member))}_0/{inner}{name}"][...] = values
    return TrainedModel(whole, params, first.data, first.metrics, History(), updates=sum(m.updates for m in models))


def same_samples(a: DataInfo, b: DataInfo) -> bool:
    """Whether models for these data take the same samples and tell the same classes."""
    same = (a.shape, a.target_shape, a.labels, a.spec.features) == (b.shape, b.target_shape, b.labels, b.spec.features)
    return same and a.preprocess.to_json() == b.preprocess.to_json()


def _inner(loss: Loss) -> Loss:
    """The loss of one member, where the model is an ensemble itself."""
    return loss.loss if isinstance(loss, MemberMean) else loss


def _in_units_of(first: Loss, other: Loss) -> tuple[Layer, ...]:
    """What turns the outputs of one network into those of the first, where they are standardised differently."""
    (m, s), (mean, std) = (
        (loss.mean, loss.std) if isinstance(loss, Standardized) else ((0.0,), (1.0,)) for loss in (first, other)
    )
    if (m, s) == (mean, std):
        return ()
    if len(m) != 1 or len(mean) != 1:
        raise ConfigError(
            "Models of an ensemble with several targets have these standardised alike. Train them together, by "
            "fit_ensemble or in one search, or with data.standardize_target = false."
        )
    return (Affine(std[0] / s[0], (mean[0] - m[0]) / s[0]),)


def _of_one_shape(models: Sequence[Model], loss: Loss) -> tuple[list[Layer], Shape]:
    """The networks, and the shape of their outputs. Where shapes differ, networks with members give their mean."""
    if len({model.out_shape for model in models}) == 1:
        return [model.net for model in models], models[0].out_shape
    if loss.target == "values" and loss.from_logits:
        raise ConfigError(f"Networks with other numbers of members do not go together under {type(loss).__name__}.")
    # softmax(log p) = p: the logarithm of the mean probabilities is as good as logits.
    mean = (Softmax(), Reduce("mean", (0,)), Log()) if loss.from_logits else (Reduce("mean", (0,)),)
    nets = [Sequential((m.net, *mean)) if isinstance(m.loss, MemberMean) else m.net for m in models]
    return nets, nets[0].out_shape(models[0].in_shape)


def _members(count: int, shape: Shape, models: Sequence[TrainedModel]) -> list[Layer]:
    """From outputs joined along the last axis to one entry a member, (members, ...)."""
    *outer, last = shape
    layers: list[Layer] = [Reshape((*outer, count, last))]
    if outer:
        layers.append(Permute((len(outer), *range(len(outer)), len(outer) + 1)))
    if len({model.model.out_shape for model in models}) == 1 and isinstance(models[0].model.loss, MemberMean):
        layers.append(Reshape((count * math.prod(shape[:1]), *shape[1:])))  # members of members
    return layers

"""The default scaling of numeric arrays, and the warning for inputs that stay far from unit scale."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from sparkdl.data import DataInfo, DataSpec, Preprocess
from sparkdl.data.stats.input_profile import Scales
from sparkdl.defaults.constraints import Constraints
from sparkdl.defaults.omissions import is_omitted
from sparkdl.defaults.sources import Source
from sparkdl.nn import Affine, BatchNorm, Embedding, EmbeddingBag, LayerNorm, Model
from sparkdl.nn.containers.sequential import Container, iter_layers
from sparkdl.optim import SGD

SOURCE = Source("unit scale, from a sample of the rows", __name__)
MAX_NAMED = 5


def is_scaling_omitted(spec: DataSpec) -> bool:
    """Return whether the user has left the scaling of the features to the fit."""
    return is_omitted(spec.scale) and not spec.standardize and spec.mean is None


def find_scales(info: DataInfo, model: Model) -> Scales | None:
    """Return the scales of the inputs, or None if they are not measured or the network needs their exact values."""
    if info.profile is None:
        return None
    layers = [layer for layer, _ in iter_layers(model.net, model.in_shape)]
    masks = {getattr(layer, "mask_value", None) for layer in layers} - {None}
    if masks - {0.0} or any(isinstance(layer, Embedding | EmbeddingBag) for layer in layers):
        return None
    return info.profile.unpadded_scales if masks or info.spec.pad else info.profile.scales


def is_worth_scaling(scales: Scales, constraints: Constraints) -> bool:
    """Return whether to scale a new model's inputs. An optimizer that the user has set was tuned without that."""
    given = constraints.given
    if given.training.recipe or (given.optimizer is None and not constraints.overrides_optimizer):
        return not scales.is_unit
    # The steps of SGD are proportional to the inputs, so its rate suits only their present scale.
    return len(scales.find_far_channels()) > 0 and not isinstance(given.optimizer, SGD)


def standardize(info: DataInfo, model: Model, scales: Scales) -> DataInfo:
    """Return the description of the data with the preprocessing that brings the inputs to unit scale."""
    is_masked = any(getattr(layer, "mask_value", None) == 0 for layer, _ in iter_layers(model.net, model.in_shape))
    if is_masked and not info.spec.pad:  # the user's own padding stays zero, also in an ensemble
        scales = Scales(np.zeros_like(scales.mean), np.hypot(*scales))
    scaling = Preprocess(info.spec.dtype, 1.0, *scales, keeps_padding=info.spec.pad and len(info.shape) > 1)
    return replace(info, preprocess=scaling)


def explain_far_inputs(info: DataInfo, model: Model, scales: Scales) -> str | None:
    """Name the inputs that are far from unit scale, or return None if there are none."""
    far = scales.find_far_channels()
    if not len(far) or _scales_own_inputs(model):
        return None
    names = info.spec.features
    mean, std = map(np.ravel, scales)
    parts = []
    for i in far[:MAX_NAMED]:
        name = repr(names[i]) if len(names) == len(mean) else f"{names[0]!r}[{i}]"
        parts.append(f"{name} (mean {mean[i]:.3g}, deviation {std[i]:.3g})")
    more = f" and {len(far) - MAX_NAMED:,} more" if len(far) > MAX_NAMED else ""
    return (
        f"networks train poorly on inputs that are far from unit scale: {', '.join(parts)}{more}. For a new model, set "
        "data.standardize = true, or omit data.scale and set training.recipe = true"
    )


def _scales_own_inputs(model: Model) -> bool:
    """Return whether a layer rescales the inputs before any weight multiplies them."""
    for layer, shape in iter_layers(model.net, model.in_shape):
        if isinstance(layer, Affine | BatchNorm | LayerNorm):
            return True
        if not isinstance(layer, Container) and layer.declare_params(shape):
            return False
    return False

"""The default scaling of numeric arrays, and the warning for inputs that stay far from unit scale."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.spec import DataSpec, imply_pixel_scale
from sparkdl.data.stats.input_profile import FAR_STD, Scales
from sparkdl.errors import ConfigError
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.nn import Affine, BatchNorm, Embedding, EmbeddingBag, LayerNorm, Model, OperatorGraph
from sparkdl.nn.containers.sequential import Container, iter_layers
from sparkdl.nn.layers.elementwise import Clip, Elementwise, Power
from sparkdl.nn.operators.program import iter_references
from sparkdl.optim import SGD

SOURCE = SettingSource("unit scale, from a sample of the rows", __name__)
MAX_NAMED = 5
REARRANGING = {"reshape", "permute", "transpose", "expand", "slice", "select", "cat", "pad", "dropout"}


def is_scaling_omitted(spec: DataSpec) -> bool:
    """Return whether the user has left the scaling of the features to the fit."""
    return spec.scale is None and keeps_stored_scaling(spec)


def keeps_stored_scaling(spec: DataSpec) -> bool:
    """Return whether stored weights keep their scaling, because the user has set no other."""
    return spec.resolved_scale == 1 and not spec.standardize and spec.mean is None


def find_scales(info: DataInfo, model: Model) -> Scales | None:
    """Return the scales of the inputs, or None if they are not measured or the network needs their exact values."""
    if info.profile is None or _transforms_own_inputs(model):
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
        scales = scales.without_centering()
    scaling = Preprocess(info.spec.dtype, 1.0, *scales, keeps_padding=info.spec.pad and len(info.shape) > 1)
    return replace(info, preprocess=scaling)


def scale_pixel_arrays(info: DataInfo) -> DataInfo:
    """Set `scale` to 1/255 if it is omitted and the inputs are pixels from 0 to 255, but `mean` and `std` assume 0-1.

    Raise ConfigError if the inputs are too large for `mean` and `std`, but may not be pixels.
    """
    size = 0.0 if info.profile is None else np.hypot(*info.profile.scales).max() * min(info.spec.std or (1,))
    if size <= FAR_STD[1] or (spec := imply_pixel_scale(info.spec)) is info.spec:
        return info
    if size > 255 or 1 in (spec.std or ()):
        raise ConfigError(
            "data.mean and data.std describe values from 0 to 1, but the inputs are far larger. Set data.scale = "
            "1 / 255 for pixels from 0 to 255, or data.scale = 1 to keep the values."
        )
    assert isinstance(info.preprocess, Preprocess)
    return replace(info, spec=spec, preprocess=replace(info.preprocess, scale=spec.resolved_scale))


def explain_far_inputs(info: DataInfo, scales: Scales | None) -> str | None:
    """Name the inputs that are far from unit scale, or return None if there are none."""
    if scales is None or not len(far := scales.find_far_channels()):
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


def _transforms_own_inputs(model: Model) -> bool:
    """Return whether the network computes with its raw inputs, as in x / 255, before any weight multiplies them."""
    for layer, shape in iter_layers(model.net, model.in_shape):
        if isinstance(layer, OperatorGraph):
            return _graph_transforms_inputs(layer)
        if isinstance(layer, Container):
            continue
        if layer.declare_params(shape):
            return isinstance(layer, BatchNorm | LayerNorm)
        if isinstance(layer, Affine | Clip | Elementwise | Power) or not type(layer).__module__.startswith("sparkdl."):
            return True
    return False


def _graph_transforms_inputs(graph: OperatorGraph) -> bool:
    raw = {argument.name for argument in graph.inputs}
    matrices = {each.name for each in graph.variables if each.role == "parameter" and len(each.shape) > 1}
    for step in graph.steps:
        used = set(iter_references(step.args))
        if used.isdisjoint(raw) or used & matrices or "size" in step.operator:
            continue
        if step.operator not in REARRANGING and not (step.operator == "to" and "float" in str(step.args[1])):
            return True
        raw.add(step.name)
    return False

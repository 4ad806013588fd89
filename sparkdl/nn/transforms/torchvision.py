"""Convert torchvision ResNet and VGG state dicts to the parameters of the matching zoo models."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layout import Layout

# Parameter names in sparkdl and in torchvision.
LEAVES = {
    "W": "weight",
    "b": "bias",
    "gamma": "weight",
    "beta": "bias",
    "mean": "running_mean",
    "var": "running_var",
}
COUNTER = "num_batches_tracked"  # a PyTorch BatchNorm buffer with no equivalent here
LAYER_NAME = re.compile(r"(\w+?)_(\d+)")


def is_torchvision_state_dict(state: Mapping[str, Array]) -> bool:
    """Whether a state dict has the names of torchvision's ResNet or VGG."""
    return "features.0.weight" in state or {"conv1.weight", "fc.weight"} <= set(state)


def map_torchvision_names(layout: Layout, strict: bool = True) -> dict[str, str]:
    """Map the parameter names of a zoo ResNet or VGG to the keys of torchvision's state dict.

    A parameter without a counterpart raises ValueError if `strict`, and is skipped otherwise.
    """
    names = list(layout.shapes())
    layers = list(dict.fromkeys(name.rpartition("/")[0] for name in names))
    pairs = dict(
        _map_resnet_names(layers) if any(layer.startswith("residual_") for layer in layers) else _map_vgg_names(layers)
    )
    unknown = [layer for layer in layers if layer not in pairs]
    if unknown and strict:
        raise InvalidValueError(
            f"{unknown[0]} has no counterpart in torchvision's ResNet or VGG. Use a model from sparkdl.nn.zoo."
        )
    split = (name.rpartition("/") for name in names)
    return {f"{layer}/{leaf}": f"{pairs[layer]}.{LEAVES[leaf]}" for layer, _, leaf in split if layer in pairs}


def from_torchvision(
    layout: Layout, state: Mapping[str, Array], head: bool = True, strict: bool = True
) -> dict[str, Array]:
    """Convert the state dict of a torchvision ResNet or VGG to sparkdl parameters.

    Weights are transposed to (kh, kw, C, F) or (D, units). The rows of VGG's first dense layer are reordered for
    channels-last input.

    Args:
        layout: Parameter names and shapes (`model.layout`) of the sparkdl model with the same architecture.
        state: The state dict, as NumPy arrays.
        head: Whether to include the last dense layer. Use False to fine-tune on different classes.
        strict: Whether all names and shapes must match.

    Returns:
        The arrays by sparkdl parameter name.

    Raises:
        ValueError: If `strict` and a name or shape does not match.
    """
    names, shapes = map_torchvision_names(layout, strict), layout.shapes()
    dense = [name.rpartition("/")[0] for name in names if _parse_layer_type(name.rpartition("/")[0]) == "dense"]
    known = set(names.values())
    extra = [name for name in state if name not in known and not name.endswith(COUNTER)]
    missing = [name for name in known if name not in state]
    if strict and (extra or missing):
        problem = f"has no {min(missing)}" if missing else f"holds {min(extra)}, which the network lacks"
        raise InvalidValueError(
            f"The state dict {problem}. Check that the depth and the use of batch normalization match."
        )
    arrays: dict[str, Array] = {}
    for sparkdl_name, torch_name in names.items():
        layer = sparkdl_name.rpartition("/")[0]
        if torch_name in state and (head or layer not in dense[-1:]):
            arrays[sparkdl_name] = _transpose_torch_weight(
                state[torch_name], _count_last_conv_channels(shapes) if layer in dense[:1] else 0
            )
            if strict and arrays[sparkdl_name].shape != shapes[sparkdl_name]:
                raise InvalidValueError(
                    f"The torchvision tensor {torch_name} {state[torch_name].shape} does not fit {sparkdl_name} "
                    f"{shapes[sparkdl_name]}. "
                    "Use the image size and class count that the weights were trained with, or pass head=False."
                )
    return arrays


def _map_resnet_names(layers: list[str]) -> Iterator[tuple[str, str]]:
    """Yield pairs of a ResNet layer's name in sparkdl and its name in torchvision."""
    blocks = list(dict.fromkeys(layer.split("/")[0] for layer in layers if layer.startswith("residual_")))
    stage, index, prefix = 1, -1, dict[str, str]()
    for i, block in enumerate(blocks):
        begins = i > 0 and f"{block}/shortcut/conv2d_0" in layers
        stage, index = (stage + 1, 0) if begins else (stage, index + 1)
        prefix[block] = f"layer{stage}.{index}"
    for layer in layers:
        block, _, inner = layer.partition("/")
        if not inner:
            if torch_name := {"conv2d": "conv1", "batch_norm": "bn1", "dense": "fc"}.get(_parse_layer_type(layer)):
                yield layer, torch_name
        elif block not in prefix:
            continue
        elif inner.startswith("shortcut/"):
            yield layer, f"{prefix[block]}.downsample.{_parse_layer_index(inner)}"
        else:  # conv, norm, ReLU, conv, ...
            yield layer, f"{prefix[block]}.{'conv' if 'conv2d' in inner else 'bn'}{_parse_layer_index(inner) // 3 + 1}"


def _map_vgg_names(layers: list[str]) -> Iterator[tuple[str, str]]:
    """Yield pairs of a VGG layer's name in sparkdl and its name in torchvision."""
    dense = 0
    for layer in layers:
        if _parse_layer_type(layer) in {"conv2d", "batch_norm"}:
            yield layer, f"features.{_parse_layer_index(layer)}"
        elif _parse_layer_type(layer) == "dense":
            yield layer, f"classifier.{3 * dense}"
            dense += 1


def _parse_layer_type(layer: str) -> str:
    match = LAYER_NAME.fullmatch(layer)
    return match[1] if match else ""


def _parse_layer_index(layer: str) -> int:
    """Return the index at the end of a layer path, such as 3 for "body/conv2d_3"."""
    return int(LAYER_NAME.findall(layer)[-1][1])


def _count_last_conv_channels(shapes: Mapping[str, Shape]) -> int:
    """Return the number of output channels of the last convolution."""
    return [shape[3] for name, shape in shapes.items() if name.endswith("/W") and len(shape) == 4][-1]


def _transpose_torch_weight(weight: Array, flattened_channels: int) -> Array:
    """Transpose a PyTorch weight. Pass `flattened_channels` for a dense layer whose input is a flattened image."""
    if weight.ndim == 4:
        return weight.transpose(2, 3, 1, 0)
    if weight.ndim == 2 and flattened_channels and weight.shape[1] % flattened_channels == 0:
        # (units, C H W) -> (H W C, units)
        return weight.reshape(len(weight), flattened_channels, -1).transpose(2, 1, 0).reshape(weight.shape[::-1])
    return weight.T

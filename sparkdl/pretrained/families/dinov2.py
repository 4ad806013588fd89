"""DINOv2 (Oquab et al. 2023): a ViT with LayerScale, whose position embeddings are interpolated to the image size."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.pretrained.architectures import (
    Config,
    Layout,
    Network,
    TensorMapping,
    require_supported_options,
)
from sparkdl.pretrained.families import vit

BLOCK = vit.BLOCK | {"norm1": "norm1", "up": "mlp.fc1", "down": "mlp.fc2", "norm2": "norm2"}
POSITIONS = "embeddings.position_embeddings"
CUBIC = -0.75  # the coefficient of PyTorch's bicubic kernel; Pillow's is -0.5


def _build(config: Config) -> Network:
    require_supported_options(config, use_swiglu_ffn=False)
    hidden = int(config["hidden_size"] * config.get("mlp_ratio", 4))
    net, mappings = vit.build({"layer_norm_eps": 1e-6, **config, "intermediate_size": hidden}, BLOCK, layer_scale=True)
    scales = [
        TensorMapping(f"block_{i}/{name}/scale", (f"encoder.layer.{i}.layer_scale{j}.lambda1",))
        for i in range(net.depth)
        for j, name in enumerate(("out", "down"), 1)
    ]
    return net, [*mappings, *scales]


def _adapt_to_image_size(config: dict[str, Any], tensors: dict[str, Array], size: int) -> None:
    """Interpolate the position embeddings once, in place, as transformers does in every forward pass."""
    config["image_size"] = size
    if POSITIONS in tensors:
        tensors[POSITIONS] = _resize_positions(tensors[POSITIONS], size // config["patch_size"])


def _resize_positions(positions: Array, side: int) -> Array:
    """Interpolate the embeddings (1, 1 + n * n, D) of a class token and a grid of patches to a grid (side, side)."""
    old_side = math.isqrt(positions.shape[1] - 1)
    grid = positions[0, 1:].reshape(old_side, old_side, -1)
    matrix = _build_bicubic_matrix(old_side, side)
    resized = np.einsum("ia,jb,abd->ijd", matrix, matrix, grid, optimize=True).reshape(1, side * side, -1)
    return np.concatenate([positions[:, :1], resized.astype(positions.dtype)], axis=1)


def _build_bicubic_matrix(old: int, new: int) -> Array:
    """Return the weights (new, old) of bicubic interpolation without antialiasing. Edge values are repeated."""
    centers = (np.arange(new)[:, None] + 0.5) * old / new - 0.5
    taps = np.floor(centers).astype(np.intp) + np.arange(-1, 3)
    d = np.abs(centers - taps)
    weights = np.where(d <= 1, ((CUBIC + 2) * d - CUBIC - 3) * d * d + 1, CUBIC * (((d - 5) * d + 8) * d - 4))
    matrix = np.zeros((new, old))
    np.add.at(matrix, (np.arange(new)[:, None], taps.clip(0, old - 1)), weights)
    return matrix


ARCHITECTURE = vit.ARCHITECTURE._replace(
    model_type="dinov2",
    model_class="Dinov2Model",
    prefix="dinov2.",
    build=_build,
    classifier=lambda _: Layout(pooling="cls+mean_after_cls"),
    processor="Bit",
    adapt_tensors=_adapt_to_image_size,
)

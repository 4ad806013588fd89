"""Lazy registries of the functions in `sparkdl.apps` and `sparkdl.ml` that the API imports on first use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sparkdl._base.lazy import LazyRegistry

BINDERS = LazyRegistry[Callable[..., Any]]({"transformers": "sparkdl.apps.text.input_columns:read_suitable_columns"})
LOADERS = LazyRegistry[Callable[..., Any]](
    {
        "transformers": "sparkdl.apps.text.hub_models:load_finished_model",
        "zero_shot": "sparkdl.apps.text.zero_shot:load_zero_shot_model",
    }
)
EXPORTERS = LazyRegistry[Callable[..., Any]](
    {
        "transformers": "sparkdl.apps.text.hub_exports:save_pretrained",
        "spark_ml": "sparkdl.ml._wrapping:wrap_as_stage",
        "pipelines": "sparkdl.ml._wrapping:accept_models_as_stages",
    }
)
# For networks that read images.
IMAGE_RULES = LazyRegistry[Any](
    {
        "files": "sparkdl.apps.images.files:describe_images",
        "range": "sparkdl.apps.images.files:choose_column_range",
        "cropping": "sparkdl.apps.images.files:choose_cropping",
        "augmentations": "sparkdl.apps.images.invariance:choose_augmentations",
    }
)

"""Presets, which are named networks with their own recipe, and the sizes of a stored network."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from sparkdl._base.lazy import LazyRegistry
from sparkdl.config.choices import ModelConfig, names_pretrained_model
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec

SAVED_SIZES = "model"  # the section of a saved network's flat configuration that has the sizes of its weights
SAVED_BAGS = f"{SAVED_SIZES}.bags"  # present if the network is bagged


@dataclass(frozen=True)
class Preset(ABC):
    """Base class of the presets. `args` are the arguments of the network's builder that the user has set."""

    name: ClassVar[str]
    args: Mapping[str, Any] = field(default_factory=dict)

    @property
    @abstractmethod
    def sizes_network(self) -> bool:
        """Whether `args` rule out the network that a task would build instead."""

    def choose_task(self, spec: DataSpec) -> DataSpec:
        """Return `spec` with the task that the network implies, if any."""
        return spec

    @abstractmethod
    def apply_preprocessing_defaults(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Return `spec` with the network's default preprocessing and validation split."""

    @abstractmethod
    def choose_network_arguments(self, info: DataInfo) -> dict[str, Any]:
        """Choose all arguments of the network's builder for a data set."""


def map_layer_types_to_config_keys(net: Settings) -> dict[str, str]:
    """Map each layer type in a flat network configuration, such as "dense", to the dotted key of its last layer."""
    return {str(kind): key.removesuffix(".kind") for key, kind in net.items() if key.endswith(".kind")}


PRETRAINED = "<pretrained>"  # stands for the name of any pretrained model
RECIPES = LazyRegistry[Callable[..., Preset]](
    {
        "tabular": "sparkdl.apps.tabular.preset:TabularModelPreset",
        PRETRAINED: "sparkdl.apps.text.named_models:NamedModel",
    }
)


def find_hyperparameter_preset(model: ModelConfig) -> Preset | None:
    """Return the object that chooses default hyperparameters for a named network, or None if it has none."""
    if model.name in RECIPES:
        return RECIPES[str(model.name)](model.args)
    return RECIPES[PRETRAINED](model.args, name=model.name) if names_pretrained_model(model.name) else None

"""The preset of the network "tabular", which sizes the network and chooses its hyperparameters."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from sparkdl._base.typing import Shape
from sparkdl.apps.tabular import defaults as tabular_defaults
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.arguments.presets import SAVED_SIZES, Preset, map_layer_types_to_config_keys
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.nn import Layer
from sparkdl.nn.zoo import tabular


@dataclass(frozen=True)
class TabularModelPreset(Preset):
    """Chooses default hyperparameters for the `tabular` network from the size of the data set.

    The defaults cover layer sizes, the batch size, the optimizer, warm-up, cosine decay and early stopping.

    A network of over 2 million parameters is not bagged, and neither is a table of over 33 million encoded values. If
    anything but early stopping ends the first network, no others are trained. `model.embed` returns the last hidden
    layer of every network, so set `bags`, `members` and `hidden` for a fixed width. Above 2 million rows, the default
    network is wider.

    With `effort="best"`, eight variants train on four folds each, and their out-of-fold predictions select the
    ensemble. The first network gives the history and the verdict, but is not part of the model. That effort is ignored
    above 100,000 training rows, for very large networks and with n-gram text.

    Args:
        args: Arguments of `nn.zoo.tabular` that override the preset's.
    """

    name = "tabular"

    def apply_preprocessing_defaults(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Return a copy of a `DataSpec` with the tabular network's default preprocessing filled in.

        Numeric features are binned by quantile. If there is no other validation data, 15 % of the rows are held out.
        `has_validation_set` says whether the user passed a separate validation set.
        """
        return tabular_defaults.fill_preprocessing(spec, has_validation_set)

    def make_network_builder(
        self, info: DataInfo, saved_network_config: Settings | None = None
    ) -> Callable[[Shape, int], Layer]:
        """Return a function that builds the tabular network with layer sizes that suit the data.

        When resuming or fine-tuning, the layer sizes in `saved_network_config` are kept.
        """
        sizes = self.choose_network_arguments(info)
        if saved_network_config is not None:
            sizes |= _infer_layer_sizes(saved_network_config, sizes["dropout"]) | dict(self.args)
        return partial(tabular, **sizes)

    def choose_network_arguments(self, info: DataInfo) -> dict[str, Any]:
        """Choose the arguments of `nn.zoo.tabular` for a data set."""
        preset = tabular_defaults.select_hyperparameters(info)
        names = "members", "hidden", "dim", "dropout", "frequency_scale"
        return {**{name: getattr(preset, name) for name in names}, **self.args}

    def fill_unset_components(self, info: DataInfo, components: FitComponents) -> FitComponents:
        """Add the default loss, optimizer, schedule, batch size, epochs and early stopping where the user set none."""
        return tabular_defaults.fill_components(info, components)

    @property
    def sizes_network(self) -> bool:
        """Whether the user has set an argument that only the tabular network has. `bags=1` suits every network."""
        return any((name, value) != ("bags", 1) for name, value in self.args.items())


def _infer_layer_sizes(saved_network_config: Settings, dropout: float) -> dict[str, Any]:
    """Read the sizes from a saved tabular network's flat configuration, and a rate if `dropout` would not fit it."""
    kinds = map_layer_types_to_config_keys(saved_network_config)
    sources = {"members": ("members", "count"), "dense": ("hidden", "units"), "table_embedding": ("dim", "dim")}
    keys = {name: f"{kinds[kind]}.{key}" for kind, (name, key) in sources.items() if kind in kinds}
    sizes = {name: saved_network_config[key] for name, key in keys.items()}
    if "table_embedding" in kinds:  # a stored network may lack the key
        sizes["frequency_scale"] = saved_network_config.get(f"{kinds['table_embedding']}.frequency_scale", 0.0)
    stored = {name: saved_network_config.get(f"{SAVED_SIZES}.{name}") for name in ("bags", "frequency_scale")}
    sizes = {name: value for name, value in stored.items() if value is not None} | sizes
    if "members" in kinds and bool(dropout) != ("dropout" in kinds):  # its layers shift the names of the others
        sizes["dropout"] = 0.0 if dropout else saved_network_config[f"{kinds['dropout']}.rate"]
    return sizes

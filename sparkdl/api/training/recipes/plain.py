"""The recipe of a network that the user brings or names: Adam, unless an encoder is fine-tuned."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from sparkdl.api.training.networks import build_network
from sparkdl.api.training.recipes.base import Origin, Recipe, varies_loss
from sparkdl.api.training.recipes.inputs import choose_input_recipe
from sparkdl.data import DataInfo, DataSpec
from sparkdl.data.text.encoders import list_finetuned_encoders
from sparkdl.defaults.components import FitComponents
from sparkdl.defaults.sources import Source
from sparkdl.nn import Loss
from sparkdl.train import Metric

TABLE_NETWORKS = (
    *("mlp", "wide_deep", "deepfm", "dcn_v2", "dlrm", "ft_transformer"),
    *("list_gru", "list_lstm", "list_transformer"),
)


@dataclass(frozen=True)
class PlainRecipe(Recipe):
    """Trains `net`, a layer or a builder function, whose `name` is set if it comes from the model zoo."""

    net: Any
    name: str | None

    operations = frozenset({"large batches", "ensembles", "distillation", "architecture search"})
    chooses_epochs = False

    @property
    def detects_text(self) -> bool:
        return self.name == "mlp"

    @property
    def infers_kinds(self) -> bool:
        return self.name in TABLE_NETWORKS

    @property
    def chooses_network(self) -> bool:
        return self.name is not None

    def name_rule(self, spec: DataSpec) -> Source:
        return choose_input_recipe(spec).name_rule(spec)

    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        if not list_finetuned_encoders(info):
            return given
        return choose_input_recipe(info).fill_defaults(build_network(self.net, info, 1), info, given)

    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        return self.net

    def choose_search_metric(
        self, spec: DataSpec, loss: Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        return None if varies_loss(searched_keys) else "val_loss", None

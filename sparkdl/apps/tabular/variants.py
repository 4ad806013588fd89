"""The hyperparameters in which the networks of one model differ. All variants have the same parameter shapes."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from sparkdl import nn
from sparkdl.apps.tabular.defaults import NUMBERS
from sparkdl.optim.rule import Rule
from sparkdl.train import FitSpec

OPTIMIZER_FACTORS = ("lr", "weight_decay", "bin_rate")


class Variant(NamedTuple):
    """Factors on the hyperparameters of the first network. `bin_rate` is the learning rate of the bins' embeddings."""

    lr: float = 1.0
    weight_decay: float = 1.0
    bin_rate: float = 1.0
    frequency_scale: float = 1.0
    dropout: float = 1.0
    epochs: float = 1.0

    def without(self, names: Collection[str]) -> Variant:
        """Return the variant that leaves these hyperparameters as they are."""
        return self._replace(**dict.fromkeys(names, 1.0))

    def apply(self, fit_spec: FitSpec) -> FitSpec:
        """Return the fit with the changed hyperparameters."""
        net = fit_spec.model.net
        if isinstance(net, nn.Sequential):
            net = nn.Sequential([self._adapt_layer(layer) for layer in net.layers])
        optimizer = fit_spec.optimizer
        changes_optimizer = self != self.without(OPTIMIZER_FACTORS)
        if changes_optimizer and isinstance(optimizer, Rule):
            bins = f"{NUMBERS}/w"
            rates = {name: rate * self.bin_rate if name == bins else rate for name, rate in optimizer.rates.items()}
            weight_decay = optimizer.weight_decay * self.weight_decay
            optimizer = replace(optimizer, lr=optimizer.lr * self.lr, weight_decay=weight_decay, rates=rates)
        training = replace(fit_spec.training, epochs=round(fit_spec.training.epochs * self.epochs))
        return replace(fit_spec, model=replace(fit_spec.model, net=net), optimizer=optimizer, training=training)

    def _adapt_layer(self, layer: nn.Layer) -> nn.Layer:
        if isinstance(layer, nn.TableEmbedding):
            return replace(layer, frequency_scale=layer.frequency_scale * self.frequency_scale)
        if isinstance(layer, nn.Dropout):
            return replace(layer, rate=layer.rate * self.dropout)
        return layer


# Of the networks after the first, in turn.
DEFAULT_VARIANTS = (
    Variant(frequency_scale=4, bin_rate=0.6, weight_decay=0.5),
    Variant(frequency_scale=2),
    Variant(frequency_scale=0.4, bin_rate=2, lr=1.25),
    Variant(),
)
# The candidates of effort = "best".
BEST_VARIANTS = (
    Variant(),
    Variant(frequency_scale=0.4, bin_rate=2, lr=1.25),
    Variant(frequency_scale=4, bin_rate=0.6, weight_decay=0.3),
    Variant(frequency_scale=0.5, bin_rate=0.2, lr=0.6, weight_decay=3),
    Variant(frequency_scale=0.5, bin_rate=0.6, lr=1.6, weight_decay=4, dropout=3, epochs=1.5),
    Variant(frequency_scale=12, epochs=2),
    Variant(frequency_scale=2.5, bin_rate=2, weight_decay=2, epochs=2.5),
    Variant(bin_rate=2, lr=1.25, weight_decay=0.5, dropout=0.5, epochs=3),
)

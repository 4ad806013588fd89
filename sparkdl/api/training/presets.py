"""Settings that come with a network by its name: what a user gets who names nothing else."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl.config import Config, ModelConfig
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo, DataSpec, Number
from sparkdl.data.info import TargetScale
from sparkdl.fields import DefaultFloat, DefaultInt
from sparkdl.nn import Loss, MemberMean, SoftmaxCrossEntropy
from sparkdl.nn.zoo import tabular
from sparkdl.optim import Adam, AdamW, ConstantRate, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.train import Callback, EarlyStopping, Metric, Training, default_metrics
from sparkdl.train.metrics import LogLoss, MeanSquaredError

__all__ = ["RECIPES", "Choices", "TabularRecipe", "earlier_scale", "recipe_for", "recipe_of"]

FEW_ROWS = 10_000
MANY_COLUMNS = 64
LEAST_EPOCHS, MOST_EPOCHS = 3, 25


class _Rule(NamedTuple):
    """What goes together. updates: of all epochs, as far as LEAST_EPOCHS and MOST_EPOCHS let it be so many."""

    members: int
    hidden: int
    batch_size: int
    lr: float
    updates: int


# Members help where rows are few, and where values are predicted. For many rows of classes one member, which learns
# faster from larger minibatches, comes within 0.002 of their AUC in a third of the time.
FEW = _Rule(members=8, hidden=256, batch_size=128, lr=5e-3, updates=900)
MANY_OF_CLASSES = _Rule(members=1, hidden=128, batch_size=512, lr=8e-3, updates=450)
MANY_OF_VALUES = _Rule(members=4, hidden=128, batch_size=256, lr=2e-3, updates=900)


def _rule_for(info: DataInfo) -> _Rule:
    if info.train_rows + info.valid_rows < FEW_ROWS:
        return FEW
    return MANY_OF_VALUES if info.labels is None else MANY_OF_CLASSES


class Choices(NamedTuple):
    """Parts of a fit; None where the user has said nothing."""

    loss: Loss | None
    optimizer: Optimizer | None
    schedule: Schedule | None
    training: Training
    callbacks: Sequence[Callback]

    def filled(self) -> Choices:
        """With what a network gets that brings nothing of its own."""
        return self._replace(
            loss=self.loss or SoftmaxCrossEntropy(),
            optimizer=self.optimizer or Adam(),
            schedule=self.schedule or ConstantRate(),
        )


@dataclass(frozen=True)
class TabularRecipe:
    """`tabular` with rates by group, warm-up, early stopping, and sizes that follow from those of the table.

    Found on six sets of 5,000 to 81,000 rows, and then frozen.

    args: of the network, which replace the recipe's.
    """

    args: Mapping[str, Any] = field(default_factory=dict)

    def spec(self, spec: DataSpec, held_out: bool) -> DataSpec:
        """Numbers among quantiles, and 15 % of the rows to validate unless there are others."""
        bins = Number(scale="bins", bins=128 if len(spec.features) > MANY_COLUMNS else 256)
        chosen = held_out or spec.valid_column is not None or not isinstance(spec.valid_fraction, DefaultFloat)
        return replace(spec, numbers=spec.numbers or bins, valid_fraction=spec.valid_fraction if chosen else 0.15)

    def net(self, info: DataInfo, known: Settings | None = None) -> Any:
        """The network's builder. known: the settings of the network whose weights training starts from.

        Its sizes stay: the weights mean nothing without them.
        """
        sizes = self.arguments(info)
        return partial(tabular, **(sizes if known is None else {**sizes, **_sizes(known), **self.args}))

    def arguments(self, info: DataInfo) -> dict[str, Any]:
        """What `tabular` is called with for these data."""
        rule, many = _rule_for(info), len(info.spec.features) > MANY_COLUMNS
        sizes: dict[str, Any] = {"members": rule.members, "hidden": rule.hidden}
        sizes |= {"dim": 8 if many else 16, "dropout": 0.0 if info.labels is None else 0.1}
        return {**sizes, **self.args}

    def complete(self, info: DataInfo, chosen: Choices) -> Choices:
        """What the user has not chosen."""
        rule = _rule_for(info)
        training = self._training(chosen.training, info.train_rows, rule)
        many_classes = info.labels is not None and len(info.labels.classes) > 2
        loss = chosen.loss or SoftmaxCrossEntropy(label_smoothing=0.1 if many_classes else 0.0)
        rates = {"table_embedding_*/numbers/*": 10.0}
        optimizer = AdamW(rule.lr, weight_decay=0.01, exclude=("members_*",), rates=rates)
        stops = not info.valid_rows or any(isinstance(c, EarlyStopping) for c in chosen.callbacks)
        return Choices(
            MemberMean(loss),
            chosen.optimizer or optimizer,
            chosen.schedule or WarmUp(epochs=0.05 * training.epochs, then=Cosine()),
            training,
            chosen.callbacks if stops else (*chosen.callbacks, EarlyStopping(_monitor(loss), patience=8)),
        )

    def monitor(self, loss: Loss | None) -> str:
        """The figure by which epochs, and networks, are compared."""
        return _monitor(loss or SoftmaxCrossEntropy())

    def _training(self, given: Training, train_rows: int, rule: _Rule) -> Training:
        rows = rule.batch_size if isinstance(given.batch_size, DefaultInt) else given.batch_size
        usual = min(max(round(rule.updates * rows / train_rows), LEAST_EPOCHS), MOST_EPOCHS)
        return replace(given, batch_size=rows, epochs=usual if isinstance(given.epochs, DefaultInt) else given.epochs)

    def metrics(self, given: Sequence[Metric], chosen: Loss | None) -> Sequence[Metric]:
        """The given metrics, or those of the loss, and the one by which the best epoch is chosen."""
        loss = chosen or SoftmaxCrossEntropy()
        own: Metric = LogLoss() if loss.target == "classes" else MeanSquaredError()
        metrics = tuple(given) or default_metrics(loss)
        return metrics if own in metrics else (*metrics, own)


def _monitor(loss: Loss) -> str:
    """What tells the best epoch: an error of the members' mean prediction.

    The loss is the mean of theirs, which rises long before, as each of them begins to fit the rows by heart. Where
    classes have weights, it alone knows them.
    """
    if getattr(loss, "class_weights", None) is not None:
        return "val_loss"
    return "val_log_loss" if loss.target == "classes" else "val_mse"


def earlier_scale(net: Settings) -> TargetScale | None:
    """Mean and deviation by which older versions of `tabular` turned outputs into values, in their last layer."""
    kinds = _kinds(net)
    if not {"affine", "members"} <= kinds.keys():
        return None
    return (net[f"{kinds['affine']}.shift"],), (net[f"{kinds['affine']}.scale"],)


def _sizes(net: Settings) -> dict[str, Any]:
    """The arguments of `tabular` that a network's settings show."""
    kinds = _kinds(net)
    shown = {"members": ("members", "count"), "dense": ("hidden", "units"), "table_embedding": ("dim", "dim")}
    return {name: net[f"{kinds[kind]}.{key}"] for kind, (name, key) in shown.items() if kind in kinds}


def _kinds(net: Settings) -> dict[str, str]:
    """Where the settings of a network tell of each kind of layer."""
    return {str(kind): key.removesuffix(".kind") for key, kind in net.items() if key.endswith(".kind")}


RECIPES = {"tabular": TabularRecipe}


def recipe_of(config: Config) -> TabularRecipe | None:
    """The recipe that a configuration's network brings, if any."""
    return recipe_for(config.model)


def recipe_for(model: ModelConfig) -> TabularRecipe | None:
    """The recipe that a network of the zoo brings, if any."""
    return RECIPES[model.name](model.args) if model.name in RECIPES else None

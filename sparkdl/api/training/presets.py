"""Hyperparameter presets that come with a named network, currently only "tabular"."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl._typing import Shape
from sparkdl.config import ModelConfig
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo, DataSpec, Number
from sparkdl.data.info import TargetScale
from sparkdl.fields import DefaultFloat, DefaultInt
from sparkdl.nn import Layer, Loss, MemberMean, SoftmaxCrossEntropy
from sparkdl.nn.zoo import tabular
from sparkdl.optim import Adam, AdamW, ConstantRate, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.train import Callback, EarlyStopping, Metric, Training, default_metrics
from sparkdl.train.metrics import LogLoss, MeanSquaredError

__all__ = ["RECIPES", "Choices", "TabularRecipe", "find_legacy_target_scale", "inherit_defaults", "recipe_for"]

FEW_ROWS = 10_000
MANY_COLUMNS = 64
CATEGORY_DEFAULTS = {"min_category_count": DefaultInt(10), "category_dropout": DefaultFloat(10.0)}
MIN_EPOCHS, MAX_EPOCHS = 3, 25


class _Hyperparameters(NamedTuple):
    """Hyperparameters for one type of data set. `updates` is the step budget from which the epochs are derived."""

    members: int
    hidden: int
    batch_size: int
    lr: float
    updates: int


# Ensembles help on small data sets and in regression. For large classification data sets, a single member with larger
# minibatches comes within 0.002 of the ensemble's AUC in a third of the time.
SMALL_DATA = _Hyperparameters(members=8, hidden=256, batch_size=128, lr=5e-3, updates=900)
LARGE_CLASSIFICATION = _Hyperparameters(members=1, hidden=128, batch_size=512, lr=8e-3, updates=450)
LARGE_REGRESSION = _Hyperparameters(members=4, hidden=128, batch_size=256, lr=2e-3, updates=900)


def _select_hyperparameters(info: DataInfo) -> _Hyperparameters:
    if info.train_rows + info.valid_rows < FEW_ROWS:
        return SMALL_DATA
    return LARGE_REGRESSION if info.labels is None else LARGE_CLASSIFICATION


class Choices(NamedTuple):
    """The loss, optimizer, schedule, training options and callbacks of a fit. None means not specified."""

    loss: Loss | None
    optimizer: Optimizer | None
    schedule: Schedule | None
    training: Training
    callbacks: Sequence[Callback]

    def filled(self) -> Choices:
        """Replace unspecified components with softmax cross-entropy, Adam and a constant learning rate."""
        return self._replace(
            loss=self.loss or SoftmaxCrossEntropy(),
            optimizer=self.optimizer or Adam(),
            schedule=self.schedule or ConstantRate(),
        )


@dataclass(frozen=True)
class TabularRecipe:
    """Preset for the `tabular` network: data-dependent sizes, AdamW, warm-up, cosine decay, early stopping.

    The values were tuned on six data sets of 5,000 to 81,000 rows.

    Args:
        args: Arguments of `nn.zoo.tabular` that override the preset's.
    """

    args: Mapping[str, Any] = field(default_factory=dict)

    def spec(self, spec: DataSpec, held_out: bool) -> DataSpec:
        """Default to quantile bins for numeric features and, without other validation data, a 15 % holdout."""
        bins = Number(scale="bins", bins=128 if len(spec.features) > MANY_COLUMNS else 256)
        explicit = held_out or spec.valid_column is not None or not isinstance(spec.valid_fraction, DefaultFloat)
        return replace(spec, numbers=spec.numbers or bins, valid_fraction=spec.valid_fraction if explicit else 0.15)

    def net(self, info: DataInfo, known: Settings | None = None) -> Callable[[Shape, int], Layer]:
        """Return the network builder. When warm-starting, it keeps the layer sizes in the settings `known`."""
        sizes = self.arguments(info)
        return partial(tabular, **(sizes if known is None else {**sizes, **_infer_sizes(known), **self.args}))

    def arguments(self, info: DataInfo) -> dict[str, Any]:
        """Choose the arguments of `nn.zoo.tabular` for a data set."""
        preset, many = _select_hyperparameters(info), len(info.spec.features) > MANY_COLUMNS
        sizes: dict[str, Any] = {"members": preset.members, "hidden": preset.hidden}
        sizes |= {"dim": 8 if many else 16, "dropout": 0.0 if info.labels is None else 0.1}
        return {**sizes, **self.args}

    def complete(self, info: DataInfo, chosen: Choices) -> Choices:
        """Fill in the preset's values for every component that the user did not specify."""
        preset = _select_hyperparameters(info)
        training = self._complete_training(chosen.training, info.train_rows, preset)
        many_classes = info.labels is not None and len(info.labels.classes) > 2
        loss = chosen.loss or SoftmaxCrossEntropy(label_smoothing=0.1 if many_classes else 0.0)
        rates = {"table_embedding_*/numbers/*": 10.0}
        optimizer = AdamW(preset.lr, weight_decay=0.01, exclude=("members_*",), rates=rates)
        keep_callbacks = not info.valid_rows or any(isinstance(c, EarlyStopping) for c in chosen.callbacks)
        return Choices(
            MemberMean(loss),
            chosen.optimizer or optimizer,
            chosen.schedule or WarmUp(epochs=0.05 * training.epochs, then=Cosine()),
            training,
            chosen.callbacks
            if keep_callbacks
            else (*chosen.callbacks, EarlyStopping(_choose_monitor(loss), patience=8)),
        )

    def monitor(self, loss: Loss | None) -> str:
        """Return the name of the validation metric that selects the best epoch or trial."""
        return _choose_monitor(loss or SoftmaxCrossEntropy())

    def _complete_training(self, given: Training, train_rows: int, preset: _Hyperparameters) -> Training:
        rows = preset.batch_size if isinstance(given.batch_size, DefaultInt) else given.batch_size
        epochs = min(max(round(preset.updates * rows / train_rows), MIN_EPOCHS), MAX_EPOCHS)
        return replace(given, batch_size=rows, epochs=epochs if isinstance(given.epochs, DefaultInt) else given.epochs)

    def metrics(self, given: Sequence[Metric], chosen: Loss | None, *, version: int = 2) -> Sequence[Metric]:
        """Return the requested or default metrics, plus the one that early stopping monitors."""
        loss = chosen or SoftmaxCrossEntropy()
        monitored: Metric = LogLoss() if loss.target == "classes" else MeanSquaredError()
        metrics = tuple(given) or default_metrics(loss)
        return metrics if monitored in metrics else (*metrics, monitored)


def _choose_monitor(loss: Loss) -> str:
    """Choose the early stopping metric, which scores the ensemble's mean prediction.

    The validation loss averages over members and rises too early, as soon as individual members overfit. It is used
    only with class weights, which the other metrics ignore.
    """
    if getattr(loss, "class_weights", None) is not None:
        return "val_loss"
    return "val_log_loss" if loss.target == "classes" else "val_mse"


def _fill_defaults(spec: DataSpec, values: Mapping[str, Any]) -> DataSpec:
    """Apply `values` to the fields that the user did not set."""
    unset = [name for name in values if isinstance(getattr(spec, name), DefaultInt | DefaultFloat)]
    return replace(spec, **{name: values[name] for name in unset})


def inherit_defaults(spec: DataSpec, stored: DataSpec) -> DataSpec:
    """Replace the defaults in `spec` with those that a stored model was trained with."""
    spec = _fill_defaults(spec, {name: getattr(stored, name) for name in CATEGORY_DEFAULTS})
    return replace(spec, defaults_version=stored.defaults_version)


def find_legacy_target_scale(net: Settings) -> TargetScale | None:
    """Return the target mean and standard deviation that old `tabular` networks kept in their last layer."""
    kinds = _locate_layers(net)
    if not {"affine", "members"} <= kinds.keys():
        return None
    return (net[f"{kinds['affine']}.shift"],), (net[f"{kinds['affine']}.scale"],)


def _infer_sizes(net: Settings) -> dict[str, Any]:
    """Recover the size arguments of `tabular` from a network's flattened settings."""
    kinds = _locate_layers(net)
    sources = {"members": ("members", "count"), "dense": ("hidden", "units"), "table_embedding": ("dim", "dim")}
    return {name: net[f"{kinds[kind]}.{key}"] for kind, (name, key) in sources.items() if kind in kinds}


def _locate_layers(net: Settings) -> dict[str, str]:
    """Map each layer kind in a network's flattened settings to the key prefix of its last occurrence."""
    return {str(kind): key.removesuffix(".kind") for key, kind in net.items() if key.endswith(".kind")}


RECIPES = {"tabular": TabularRecipe}


def recipe_for(model: ModelConfig) -> TabularRecipe | None:
    """Return the hyperparameter preset of a zoo network, or None if it has none."""
    return RECIPES[model.name](model.args) if model.name in RECIPES else None

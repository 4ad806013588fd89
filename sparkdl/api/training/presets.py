"""Default hyperparameters ("presets") that come with a named network, currently only "tabular"."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

from sparkdl._typing import Shape
from sparkdl.api.training.tabular_rules import MANY_COLUMNS, Hyperparameters, select_hyperparameters
from sparkdl.config import ModelConfig
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo, DataSpec, Number
from sparkdl.data.info import TargetScale
from sparkdl.fields import OverridableDefaultFloat, OverridableDefaultInt
from sparkdl.nn import MSE, Layer, Loss, MemberMean, SoftmaxCrossEntropy, unwrap_loss
from sparkdl.nn.zoo import tabular
from sparkdl.optim import Adam, AdamW, ConstantRate, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.train import Callback, EarlyStopping, Metric, Training, default_metrics
from sparkdl.train.metrics import LogLoss, MeanSquaredError, find_metric_for_loss

__all__ = [
    "RECIPES",
    "FitComponents",
    "TabularModelPreset",
    "find_hyperparameter_preset",
    "find_legacy_target_scale",
    "inherit_preprocessing_defaults",
]

CATEGORY_DEFAULTS = {"min_category_count": OverridableDefaultInt(10), "category_dropout": OverridableDefaultFloat(10.0)}
MIN_LAST_BATCH = 0.25  # an epoch skips its last minibatch if that is a smaller share of the batch size


class FitComponents(NamedTuple):
    """The loss, optimizer, schedule, training options and callbacks of a fit. None means not specified."""

    loss: Loss | None
    optimizer: Optimizer | None
    schedule: Schedule | None
    training: Training
    callbacks: Sequence[Callback]

    def with_defaults(self) -> FitComponents:
        """Replace unspecified components with softmax cross-entropy, Adam and a constant learning rate."""
        return self._replace(
            loss=self.loss or SoftmaxCrossEntropy(),
            optimizer=self.optimizer or Adam(),
            schedule=self.schedule or ConstantRate(),
        )


@dataclass(frozen=True)
class TabularModelPreset:
    """Chooses default hyperparameters for the `tabular` network from the size of the data set.

    The defaults cover layer sizes, AdamW, warm-up, cosine decay and early stopping.

    The values were tuned on data sets of 5,000 to 130,000 rows.

    Args:
        args: Arguments of `nn.zoo.tabular` that override the preset's.
    """

    args: Mapping[str, Any] = field(default_factory=dict)

    def apply_preprocessing_defaults(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Return a copy of a `DataSpec` with the tabular network's default preprocessing filled in.

        Numeric features are binned by quantile. If there is no other validation data, 15 % of the rows are held out.
        `has_validation_set` says whether the user passed a separate validation set.
        """
        current = spec.defaults_version > 1
        spec = _fill_unset_spec_fields(spec, CATEGORY_DEFAULTS) if current else spec
        bins = Number(scale="bins", bins=128 if len(spec.features) > MANY_COLUMNS else 256, adaptive=current)
        explicit = (
            has_validation_set
            or spec.valid_column is not None
            or not isinstance(spec.valid_fraction, OverridableDefaultFloat)
        )
        return replace(spec, numbers=spec.numbers or bins, valid_fraction=spec.valid_fraction if explicit else 0.15)

    def make_network_builder(
        self, info: DataInfo, saved_network_config: Settings | None = None
    ) -> Callable[[Shape, int], Layer]:
        """Return a function that builds the tabular network with layer sizes that suit the data.

        When resuming or fine-tuning, the layer sizes in `saved_network_config` are kept.
        """
        sizes = self.choose_network_arguments(info)
        return partial(
            tabular,
            **(
                sizes
                if saved_network_config is None
                else {**sizes, **_infer_layer_sizes(saved_network_config), **self.args}
            ),
        )

    def choose_network_arguments(self, info: DataInfo) -> dict[str, Any]:
        """Choose the arguments of `nn.zoo.tabular` for a data set."""
        preset = select_hyperparameters(info)
        return {**{name: getattr(preset, name) for name in ("members", "hidden", "dim", "dropout")}, **self.args}

    def fill_unset_components(self, info: DataInfo, components: FitComponents) -> FitComponents:
        """Add the default loss, optimizer, schedule, batch size, epochs and early stopping where the user set none."""
        preset = select_hyperparameters(info)
        training = _fill_batch_size_and_epochs(components.training, info, preset)
        loss = components.loss or SoftmaxCrossEntropy(label_smoothing=preset.label_smoothing)
        optimizer = AdamW(
            preset.lr, beta2=preset.beta2, weight_decay=preset.weight_decay, exclude=("members_*",), rates=preset.rates
        )
        patience = max(8, round(preset.patience_share * training.epochs))
        stopping = EarlyStopping(
            self.choose_monitored_metric(loss, version=info.spec.defaults_version), patience=patience
        )
        keep_callbacks = not info.valid_rows or any(isinstance(c, EarlyStopping) for c in components.callbacks)
        return FitComponents(
            MemberMean(loss),
            components.optimizer or optimizer,
            components.schedule or WarmUp(epochs=0.05 * training.epochs, then=Cosine()),
            training,
            components.callbacks if keep_callbacks else (*components.callbacks, stopping),
        )

    def choose_monitored_metric(self, loss: Loss | None, *, version: int = 2) -> str:
        """Return the name of the validation metric that selects the best epoch or trial.

        The tabular network is an ensemble, so a metric of its averaged prediction is preferred, such as "val_log_loss".
        The fallback is "val_loss", which rises as soon as single members overfit. The fallback applies if the loss has
        class weights or no matching metric.
        """
        metric = _find_metric_matching_loss(loss or SoftmaxCrossEntropy(), version)
        return (
            "val_loss" if metric is None or getattr(loss, "class_weights", None) is not None else f"val_{metric.name}"
        )

    def choose_metrics(
        self, requested: Sequence[Metric], user_loss: Loss | None, *, version: int = 2
    ) -> Sequence[Metric]:
        """Return the requested or default metrics, plus the one that early stopping monitors.

        `requested` holds the metrics that the user asked for, and `version` is the version of the defaults.
        """
        loss = user_loss or SoftmaxCrossEntropy()
        monitored = _find_metric_matching_loss(unwrap_loss(loss), version)
        metrics = tuple(requested) or default_metrics(loss)
        return metrics if monitored is None or monitored in metrics else (*metrics, monitored)


def _find_metric_matching_loss(loss: Loss, defaults_version: int) -> Metric | None:
    """Return the metric that computes the training loss from final predictions, or None if there is none.

    Version 1 of the preset's defaults returns log loss or MSE instead of None.
    """
    metric = find_metric_for_loss(loss)
    if type(loss) in (SoftmaxCrossEntropy, MSE) or (defaults_version == 1 and metric in (None, LogLoss())):
        return LogLoss() if loss.target == "classes" else MeanSquaredError()
    return metric


def _fill_batch_size_and_epochs(training: Training, info: DataInfo, preset: Hyperparameters) -> Training:
    """Fill in the batch size and number of epochs unless the user set them.

    Also drop each epoch's last minibatch if it is so small that its gradient would be mostly noise.
    """
    rows = preset.batch_size if isinstance(training.batch_size, OverridableDefaultInt) else training.batch_size
    epochs = min(max(round(preset.updates * rows / info.train_rows), preset.min_epochs), preset.max_epochs)
    full_steps, rest = divmod(info.train_rows, rows * training.accumulate)
    if info.spec.defaults_version > 1 and full_steps and 0 < rest < MIN_LAST_BATCH * rows:
        training = replace(training, steps_per_epoch=training.steps_per_epoch or full_steps)
    return replace(
        training,
        batch_size=rows,
        epochs=epochs if isinstance(training.epochs, OverridableDefaultInt) else training.epochs,
    )


def _fill_unset_spec_fields(spec: DataSpec, values: Mapping[str, Any]) -> DataSpec:
    """Return a copy of a `DataSpec` in which the fields that the user left unset are taken from `values`."""
    unset = [
        name for name in values if isinstance(getattr(spec, name), OverridableDefaultInt | OverridableDefaultFloat)
    ]
    return replace(spec, **{name: values[name] for name in unset})


def inherit_preprocessing_defaults(spec: DataSpec, saved_spec: DataSpec) -> DataSpec:
    """Copy a saved model's preprocessing defaults into the unset fields of a `DataSpec`, to resume or fine-tune."""
    spec = _fill_unset_spec_fields(spec, {name: getattr(saved_spec, name) for name in CATEGORY_DEFAULTS})
    return replace(spec, defaults_version=saved_spec.defaults_version)


def find_legacy_target_scale(net: Settings) -> TargetScale | None:
    """Read the target mean and standard deviation from a `tabular` network saved by an earlier release.

    Such networks kept both values in their last layer. Return None for any other network.
    """
    kinds = _map_layer_types_to_config_keys(net)
    if not {"affine", "members"} <= kinds.keys():
        return None
    return (net[f"{kinds['affine']}.shift"],), (net[f"{kinds['affine']}.scale"],)


def _infer_layer_sizes(saved_network_config: Settings) -> dict[str, Any]:
    """Read the ensemble size, hidden width and embedding size from a saved tabular network's flat configuration."""
    kinds = _map_layer_types_to_config_keys(saved_network_config)
    sources = {"members": ("members", "count"), "dense": ("hidden", "units"), "table_embedding": ("dim", "dim")}
    sizes = {
        name: saved_network_config[f"{kinds[kind]}.{key}"] for kind, (name, key) in sources.items() if kind in kinds
    }
    return sizes | ({"dropout": 0.0} if "members" in kinds and "dropout" not in kinds else {})  # it shifts layer names


def _map_layer_types_to_config_keys(net: Settings) -> dict[str, str]:
    """Map each layer type in a flat network configuration, such as "dense", to the dotted key of its last layer."""
    return {str(kind): key.removesuffix(".kind") for key, kind in net.items() if key.endswith(".kind")}


RECIPES = {"tabular": TabularModelPreset}


def find_hyperparameter_preset(model: ModelConfig) -> TabularModelPreset | None:
    """Return the object that chooses default hyperparameters for a built-in network, or None if it has none."""
    return RECIPES[model.name](model.args) if model.name in RECIPES else None

"""Resolving the arguments of `fit` into objects, and building the model once the data is known."""

from __future__ import annotations

import inspect
import re
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

from sparkdl._text import format_suggestion
from sparkdl._typing import Shape
from sparkdl.api.training._histories import fill_history_defaults
from sparkdl.api.training._loss_groups import check_groups
from sparkdl.api.training.defaults._large_batch import scale_to_large_batches
from sparkdl.api.training.defaults.finetuning import fill_finetuning_defaults
from sparkdl.api.training.defaults.selection import choose_default_hyperparameters_and_network
from sparkdl.api.training.presets import RECIPES, FitComponents, TabularModelPreset, find_hyperparameter_preset
from sparkdl.api.training.text import (
    check_network_supports_columns,
    list_finetuned_encoders,
    replace_input_layer_with_column_encoders,
)
from sparkdl.config import SCHEMA, ConfigLocation, ModelConfig, apply_overrides, convert_argument_to_config
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import MODULE_FACTORY_RULE, NETWORKS, build_missing_spec_error
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo, DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fields import OverridableDefaultInt
from sparkdl.inputs import Inputs
from sparkdl.nn import (
    FunctionLoss,
    Graph,
    Layer,
    Loss,
    Model,
    OperatorGraph,
    Sequential,
    TableEmbedding,
    unwrap_loss,
)
from sparkdl.nn._bags import get_first_bag
from sparkdl.nn._imported import get_import_record
from sparkdl.nn._torch.importing import is_torch_module
from sparkdl.nn.onnx import ImportedNetwork
from sparkdl.optim import AdamW, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.tasks import Task
from sparkdl.tasks._denoising.network import Denoiser, DenoisingLoss
from sparkdl.tasks._denoising.task import DenoisingTask
from sparkdl.tasks._history import HistoryTask
from sparkdl.tasks._registry import (
    DENOISING_TASKS,
    HISTORY_TASKS,
    INPUT_REGRESSION,
    attach_task,
    choose_loss,
    choose_task,
    find_history_task,
    get_task,
)
from sparkdl.train import Callback, FitSpec, Metric, MetricSet, StopAtValue, TimeBudget, Training

__all__ = [
    "UNNAMED",
    "Build",
    "FitSettings",
    "resolve_callbacks",
    "resolve_component",
    "resolve_loss",
    "resolve_training_options",
]

Table = Mapping[str, Any]
# Sections that accept a dict of overrides without a name, each with an object that has every allowed key.
UNNAMED = {"optimizer": AdamW(), "schedule": WarmUp(epochs=1.0, then=Cosine())}
TABLE_NETWORKS = (
    *("tabular", "mlp", "wide_deep", "deepfm", "dcn_v2", "dlrm", "ft_transformer"),
    *("list_gru", "list_lstm", "list_transformer", "anomaly", "autoencoder"),
)
Build = Callable[[Shape, int], Layer]  # (input shape, number of classes or targets) -> network
LossArgument = Loss | str | Table | Callable[..., Any] | Sequence[Any] | None


@dataclass(frozen=True)
class FitSettings:
    """The model and hyperparameter arguments of `fit`, independent of any data set.

    Names and dicts are converted to objects. None selects the preset's value, if the network has a preset, or else the
    default. An optimizer or schedule dict without a name, such as {"lr": 0.01}, overrides only those keys.

    Raises:
        ConfigError: If a name, key or value is invalid.
    """

    net: Layer | list[Layer] | Build | str | Table | ModelConfig | TabularModelPreset | ImportedNetwork
    loss: LossArgument = None
    optimizer: Optimizer | str | Table | None = None
    schedule: Schedule | str | Table | None = None
    training: Training = field(default_factory=Training)
    metrics: Sequence[Metric | str | Table] = ()
    callbacks: Sequence[Callback] = ()
    scale_lr: bool = False

    def __post_init__(self) -> None:
        if isinstance(self.net, str):
            if self.net not in NETWORKS:
                raise ConfigError(
                    f"There is no network {self.net!r} in the model zoo. "
                    f"{format_suggestion(self.net, NETWORKS, noun='networks')}"
                )
            object.__setattr__(self, "net", RECIPES[self.net]() if self.net in RECIPES else NETWORKS[self.net])
        if isinstance(self.net, Mapping):
            object.__setattr__(self, "net", resolve_component("model", self.net))
        if isinstance(self.net, ModelConfig):
            object.__setattr__(self, "net", find_hyperparameter_preset(self.net) or self.net.build_network)
        if isinstance(self.net, ImportedNetwork):
            object.__setattr__(self, "net", self.net._to_layer())
        elif isinstance(self.net, list | tuple):
            object.__setattr__(self, "net", Sequential(cast("list[Layer]", self.net)))
        if not (callable(self.net) or isinstance(self.net, Layer | TabularModelPreset)):
            raise InvalidTypeError(f'net must be a layer, a function or a name such as "mlp"; got {self.net!r}.')
        object.__setattr__(self, "training", resolve_training_options(self.training))
        object.__setattr__(self, "callbacks", resolve_callbacks(self.callbacks))
        for section in ("loss", "optimizer", "schedule"):
            object.__setattr__(self, section, resolve_component(section, getattr(self, section)))
        metrics = (self.metrics,) if isinstance(self.metrics, str | Mapping | Metric) else self.metrics or ()
        object.__setattr__(self, "metrics", tuple(resolve_component("metrics", metric) for metric in metrics))

    @property
    def hyperparameter_preset(self) -> TabularModelPreset | None:
        """The object that chooses default hyperparameters from the data. None unless the network is "tabular"."""
        return self.net if isinstance(self.net, TabularModelPreset) else None

    @property
    def resolved_components(self) -> FitComponents:
        """The loss, optimizer, schedule, training options and callbacks, as far as known before reading the data.

        A component is None if the network's hyperparameter preset will choose it from the data.
        """
        return (
            self._user_specified_components
            if self.hyperparameter_preset
            else self._apply_defaults(self._user_specified_components)
        )

    @property
    def should_detect_text_columns(self) -> bool:
        """Whether to detect text and sparse vector columns automatically. True for "tabular" and "mlp"."""
        return self._network_name in ("tabular", "mlp")

    @property
    def _is_network_for_tables(self) -> bool:
        """Whether the network is a built-in one that adapts to columns of any kind."""
        return self._network_name in TABLE_NETWORKS

    @property
    def _network_name(self) -> str | None:
        if self.hyperparameter_preset:
            return "tabular"
        config = getattr(self.net, "__self__", None)  # set if the builder is `ModelConfig.build_network`
        if isinstance(config, ModelConfig):
            return config.name
        return next((name for name, build in NETWORKS.items() if build is self.net), None)

    @property
    def _user_specified_components(self) -> FitComponents:
        loss, optimizer, schedule = (
            cast(Any, None if isinstance(v, Mapping) else v) for v in (self.loss, self.optimizer, self.schedule)
        )
        return FitComponents(loss, optimizer, schedule, self.training, self.callbacks)

    @property
    def components_by_config_section(self) -> dict[str, Any]:
        """The loss, optimizer, schedule and training options, as a dict keyed by configuration section name."""
        sections = self.resolved_components._asdict() | (
            self._optimizer_and_schedule_overrides if self.hyperparameter_preset else {}
        )
        return {section: value for section, value in sections.items() if section != "callbacks"}

    def _match_history_task(self, spec: DataSpec, has_validation_set: bool) -> FitSettings:
        """Check that a task over histories and its network come together. For such a task, "tabular" means its own."""
        task = find_history_task(spec)
        if task is None:
            for other in HISTORY_TASKS:
                if other.network == self._network_name or other.name == spec._task_name:
                    raise build_missing_spec_error(other)
            return self
        kind = task.spec_type.__name__
        preset = self.hyperparameter_preset
        if self._network_name != task.network and (preset is None or preset._sizes_network):
            raise ConfigError(
                f"With {kind}, the network must be {task.network!r}; got {self._network_name or self.net!r}."
            )
        if has_validation_set or self.metrics:
            raise ConfigError(
                f"With {kind}, a fit validates on the latest rows with its own metrics. Omit valid and metrics."
            )
        return replace(self, net=task.network)

    def _match_denoising_task(self, spec: DataSpec) -> tuple[DataSpec, FitSettings]:
        """Let the networks "anomaly" and "autoencoder" select their task, and such a task its network.

        With another network than these and the default one, "autoencoder" is a regression on the features.
        """
        name = self._network_name
        if name not in DENOISING_TASKS:
            if spec._task_name not in DENOISING_TASKS:
                return spec, self
            if (preset := self.hyperparameter_preset) is not None and not preset._sizes_network:
                return replace(self, net=str(spec._task_name))._match_denoising_task(spec)
            if spec._task_name == "anomaly":
                raise ConfigError('The task "anomaly" builds its own network. Pass "anomaly" as the network.')
            return replace(spec, task=INPUT_REGRESSION.name), self
        if spec._task_name not in (None, name):
            raise ConfigError(
                f"The network {name!r} cannot be trained for the task {spec._task_name!r}. Omit the task."
            )
        if self.loss is not None and not isinstance(self.loss, DenoisingLoss):
            raise ConfigError(f"The network {name!r} has its own loss; got {self.loss!r}. Omit the loss.")
        self._build_denoising_options(DENOISING_TASKS[name])  # validates them before the data is read
        metrics = tuple(map(DENOISING_TASKS[name]._adapt_metric, cast(Sequence[Metric], self.metrics)))
        return replace(spec, task=name), replace(self, metrics=metrics)

    def _build_denoising_options(self, task: DenoisingTask) -> Any:
        config = getattr(self.net, "__self__", None)
        try:
            return task.options(**(config.args if isinstance(config, ModelConfig) else {}))
        except ValueError as e:
            raise ConfigError(f"[model] {task.name}: {e}") from e

    def adapt_data_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Return a copy of a `DataSpec` with the task's settings, the training dtype and the network's defaults.

        Args:
            spec: The user's specification.
            has_validation_set: Whether there is a separate validation set.

        Raises:
            ConfigError: If the task needs a label column and none is named, or the reverse.
        """
        self._match_history_task(spec, has_validation_set)
        loss = self.resolved_components.loss or choose_task(spec, None).default_loss
        task = choose_task(spec, loss)
        spec = replace(
            spec, target=loss.target, dtype=self.training.dtype, unlabelled=getattr(loss, "ignore_index", None)
        )
        spec = spec._restrict_labels(unwrap_loss(loss))
        if spec.label is not None and not (task.needs_label or task._evaluates_label):
            raise ConfigError(f"The task {task.name!r} takes no label; got {spec.label!r}. Remove data.label.")
        spec = task.adapt_spec(attach_task(spec, task), has_validation_set)
        if self.hyperparameter_preset is not None:
            spec = self.hyperparameter_preset.apply_preprocessing_defaults(spec, has_validation_set)
        if spec.label is None and task.needs_label:
            raise ConfigError(
                "Training needs targets: name their column in DataSpec.label (data.label). To reconstruct the features "
                'instead, set the task "autoencoder".'
            )
        return spec

    def build_fit_spec(
        self, info: DataInfo, workers: int, saved_network_config: Settings | None = None, *, is_warm_start: bool = False
    ) -> tuple[FitSpec, Sequence[Callback]]:
        """Build the model for the data. Return a `FitSpec` (model, optimizer, schedule, metrics) and the callbacks.

        Args:
            info: Description of the prepared data.
            workers: Number of training workers, for `scale_lr`.
            saved_network_config: Flattened settings of the network being resumed or fine-tuned, if any.
            is_warm_start: Whether the fit fine-tunes stored weights.

        Raises:
            ConfigError: If the network, loss or metrics do not fit the data.
        """
        chosen = self.resolved_components
        net = self.net
        metrics = cast(Sequence[Metric], self.metrics) or get_task(info, chosen.loss)._choose_metrics_for_data(info)
        own: Task | None = find_history_task(info.spec) or DENOISING_TASKS.get(info.spec._task_name)
        if isinstance(own, DenoisingTask):
            defaults = own.choose_defaults(info, self.training, is_warm_start)
            net, loss = own.build_model(info, self._build_denoising_options(own))
            chosen = fill_history_defaults(defaults, self._user_specified_components)._replace(loss=loss)
            chosen = self._apply_defaults(chosen)
        elif isinstance(own, HistoryTask):
            defaults = own.choose_defaults(info, is_warm_start)
            chosen = self._apply_defaults(fill_history_defaults(defaults, self._user_specified_components))
            net = cast(Layer, own.build_network(info))
        elif self.hyperparameter_preset is not None:
            chosen, net = choose_default_hyperparameters_and_network(
                self.hyperparameter_preset, info, chosen, saved_network_config
            )
            chosen = self._apply_defaults(chosen)
            metrics = self.hyperparameter_preset.choose_metrics(
                metrics, chosen.loss, version=info.spec.defaults_version, task=get_task(info, chosen.loss)
            )
        elif list_finetuned_encoders(info):
            chosen = self._apply_defaults(
                fill_finetuning_defaults(_build_network(cast(Any, net), info, 1), info, self._user_specified_components)
            )
        assert chosen.loss is not None
        model, metric_set, info = _build_model(net, chosen.loss, metrics, info)
        if self._setting_against_large_batches is None and own is None:
            is_preset = self.hyperparameter_preset is not None
            chosen = scale_to_large_batches(
                chosen, self._user_specified_components, info, model, is_preset=is_preset, is_warm_start=is_warm_start
            )
        _, optimizer, schedule, training, callbacks = chosen
        assert optimizer is not None
        assert schedule is not None
        check_groups(training, model.loss)
        workers = training.virtual_workers or workers
        if self.scale_lr and workers > 1:
            optimizer = apply_overrides("optimizer", optimizer, {"lr": optimizer.lr * workers})
        return FitSpec(uuid.uuid4().hex, model, optimizer, training, info, metric_set, schedule), callbacks

    @property
    def _setting_against_large_batches(self) -> str | None:
        """The name of a setting that the user chose for the small default batch, or None if there is none."""
        is_set = {
            "the optimizer": self.optimizer is not None,
            "the schedule": self.schedule is not None,
            "training.accumulate": self.training.accumulate > 1,
            "training.steps_per_epoch": self.training.steps_per_epoch is not None,
            "training.scale_lr": self.scale_lr,
        }
        return next((name for name, value in is_set.items() if value), None)

    @property
    def _limits_training(self) -> bool:
        """Whether the user has chosen how to optimize or for how long, which rules out bagging by default."""
        training = self.training
        is_sized = not all(isinstance(n, OverridableDefaultInt) for n in (training.epochs, training.batch_size))
        may_stop = any(isinstance(callback, TimeBudget | StopAtValue) for callback in self.callbacks)
        return is_sized or may_stop or self._setting_against_large_batches is not None

    @property
    def _optimizer_and_schedule_overrides(self) -> dict[str, Table]:
        """The optimizer and schedule arguments given as partial dicts, such as {"lr": 0.01}."""
        sections = {"optimizer": self.optimizer, "schedule": self.schedule}
        return {section: value for section, value in sections.items() if isinstance(value, Mapping)}

    def _apply_defaults(self, components: FitComponents) -> FitComponents:
        """Fill in the default loss, optimizer and schedule where unset, then apply overrides such as {"lr": 0.01}."""
        filled = components.with_defaults()
        new = {
            section: apply_overrides(section, getattr(filled, section), keys)
            for section, keys in self._optimizer_and_schedule_overrides.items()
        }
        return filled._replace(**new)


def resolve_component(section: str, value: Any, source: str = "fit") -> Any:
    """Convert a name or dict, such as "adam", to the optimizer, loss or other object that it describes.

    A value that is already such an object is returned unchanged.

    An optimizer or schedule dict without a name is validated and returned as is, to be applied to the default later.

    Args:
        section: Section name, such as "optimizer".
        value: The user's argument.
        source: Name of the caller, for error messages.

    Raises:
        ConfigError: If the value is invalid.
    """
    if isinstance(value, type) and issubclass(value, SECTIONS[section]):
        raise InvalidTypeError(f"{section} must be an instance, not a class. Write {value.__name__}(...).")
    if not isinstance(value, str | Mapping):
        return value
    if section in UNNAMED and isinstance(value, Mapping) and "name" not in value:
        apply_overrides(section, UNNAMED[section], value, source, python=True)  # validates before the data is read
        return value
    return SCHEMA.convert(SECTIONS[section], value, ConfigLocation(source, section, python=True))


def resolve_training_options(value: Training | Mapping[str, Any] | None) -> Training:
    """Convert the `training` argument of `fit` to a `Training` options object. None gives the defaults."""
    return Training() if value is None else convert_argument_to_config(Training, value, "training")


def resolve_callbacks(value: object) -> tuple[Callback, ...]:
    """Convert one callback, several or None to a tuple, rejecting names, classes and plain functions."""
    if value is None:
        return ()
    callbacks = tuple(value) if isinstance(value, Iterable) and not isinstance(value, str) else (value,)
    for callback in callbacks:
        if inspect.isclass(callback) or not hasattr(callback, "epoch_end"):
            raise InvalidTypeError(f"callbacks must be Callback instances, such as EarlyStopping(); got {callback!r}.")
    return cast(tuple[Callback, ...], callbacks)


def resolve_loss(spec: DataSpec, loss: Any) -> Loss | None:
    """Resolve the loss argument. If it is None, return the task's default, or None for classification."""
    return choose_loss(spec, resolve_component("loss", loss))


def _build_model(net: Any, loss: Loss, metrics: Sequence[Metric], info: DataInfo) -> tuple[Model, MetricSet, DataInfo]:
    """Return the model, its metrics and the data description, without target scaling if the model cannot use it.

    Raises:
        ConfigError: If the network, loss or metrics do not fit the data.
    """
    task = get_task(info, loss)
    try:
        built = _build_network(net, info, task.count_outputs(loss, info))
        check_network_supports_columns(built, info)
        loss, info = task.adapt_loss(loss, built, info)
        if isinstance(loss, FunctionLoss):
            loss = loss._for_network(built, info.shape, info.target_shape)
        model = Model(built, loss, info.shape)
        task._check_output_shape(loss, model.out_shape, info)
        return model, MetricSet(loss, tuple(metrics) or task.choose_metrics(loss), model.out_shape), info
    except ValueError as e:
        labels = f" The {len(info.classes)} classes are {info.labels.label_preview}." if info.labels else ""
        reason = str(e)
        if isinstance(net, OperatorGraph):  # the losses advise a layer that an imported network cannot use
            reason = re.sub(r"[A-Z][a-z, ]+ it in Dense\((\w+)\)", r"Make it return the shape (N, \1)", reason)
        raise ConfigError(
            f"The model does not fit the data, whose samples have shape {info.shape}: {reason}{labels}"
        ) from e


def _build_network(net: Layer | Build, info: DataInfo, outputs: int) -> Layer:
    """Build the network. For tabular data, prepend a layer that embeds the columns unless the network has one."""
    shape = info.shape
    built = net if isinstance(net, Layer) else net(shape, outputs)
    if is_torch_module(built):
        raise ConfigError(MODULE_FACTORY_RULE)
    record = get_import_record(built)
    if isinstance(built, OperatorGraph | Denoiser) or (record is not None and record.is_whole):
        return built
    first = get_first_bag(built)
    while isinstance(first, Sequential) and first.layers:
        first = first.layers[0]
    if (
        not isinstance(shape, Inputs)
        or isinstance(first, TableEmbedding)
        or (isinstance(first, Graph) and first.inputs)
    ):
        return replace_input_layer_with_column_encoders(built, info)
    embedding = replace_input_layer_with_column_encoders(TableEmbedding(shape.parts), info)
    rest = net if isinstance(net, Layer) else net(embedding.out_shape(shape), outputs)
    return Sequential((embedding, *(rest.layers if isinstance(rest, Sequential) else (rest,))))

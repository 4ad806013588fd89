"""The contract between a recipe and the steps of a fit."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import Any, ClassVar, Literal, NamedTuple

from sparkdl._base.sources import Decision, SettingSource
from sparkdl.backends import Backend, Shards
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.defaults import components
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.constraints import Constraints
from sparkdl.fitting.defaults.large_batch import MANY_ROWS, BatchRule, choose_network_rule
from sparkdl.fitting.run.finishing import Finisher
from sparkdl.guesses.allowed import ANY_NETWORK, Guesses
from sparkdl.nn import Loss
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.read.source.base import Source
from sparkdl.tasks.registry import TASKS, attach_task, choose_task
from sparkdl.train import FitSpec, Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training

Operation = Literal["large batches", "ensembles", "distillation", "architecture search"]


class Origin(NamedTuple):
    """The stored model that a fit continues, if any.

    Attributes:
        network_config: The flattened configuration of its network.
        is_warm_start: Whether the fit fine-tunes stored weights.
        data: The description of its training data.
        resumed_networks: The number of networks of the fit that wrote the checkpoint, or None without a checkpoint.
        scaling: The default scaling that a standalone file of weights was trained with.
        scores_positive_class: See `RunOptions`.
    """

    network_config: Settings | None = None
    is_warm_start: bool = False
    data: DataInfo | None = None
    resumed_networks: int | None = None
    scaling: Preprocess | None = None
    scores_positive_class: bool = True


class Choice(NamedTuple):
    """The network and the hyperparameters of a fit.

    `notes` tell the user which defaults a setting has switched, and `decisions` say which rule chose each value.
    `warnings` name what keeps the network from training well.
    """

    fit_spec: FitSpec
    callbacks: Sequence[Callback]
    finisher: Finisher = Finisher()
    notes: Sequence[str] = ()
    decisions: Sequence[Decision] = ()
    warnings: Sequence[str] = ()


class Recipe(ABC):
    """Base class for recipes. The arguments of `fit` select one, and `specialize` narrows it to the columns found.

    Attributes:
        operations: What `supports` accepts.
        chooses_epochs: Whether the default number of epochs depends on the data.
    """

    operations: ClassVar[frozenset[Operation]]
    chooses_epochs: ClassVar[bool] = True

    @classmethod
    def supports(cls, operation: Operation) -> bool:
        """Return whether the recipe's models can take part in an operation."""
        return operation in cls.operations

    @classmethod
    def require(cls, operation: Operation, task_name: str) -> None:
        """Raise ConfigError unless the recipe supports an operation."""
        if not cls.supports(operation) or operation in getattr(TASKS.get(task_name), "excluded_operations", ()):
            raise ConfigError(
                f"The task {task_name!r} does not support {operation}. Use the model that sparkdl.fit or "
                "tuning.search returns."
            )

    @property
    def guesses(self) -> Guesses:
        """The guesses whose results the network can read."""
        return ANY_NETWORK

    @property
    def chooses_network(self) -> bool:
        """Whether sparkdl builds the network from a name, so that a resumed fit keeps the checkpoint's network."""
        return True

    def name_rule(self, spec: DataSpec) -> SettingSource:
        """Return the source that a model reports for the values of `prepare_spec` and `fill_defaults`."""
        return components.SOURCE

    def explain_network(self, info: DataInfo, origin: Origin) -> list[Decision]:
        """Return the arguments of the network that the recipe chooses, with their source."""
        return []

    def expand_features(self, data: Source, spec: DataSpec) -> DataSpec:
        """Make each element of a vector column a feature, if the network reads tables."""
        return spec

    def prepare_spec(self, spec: DataSpec, given: FitComponents, has_validation_set: bool) -> DataSpec:
        """Add the task's settings and the training dtype, before any row is read.

        Raises:
            ConfigError: If the task needs a label column and none is named, or the reverse.
        """
        loss = given.loss or choose_task(spec, None).default_loss
        task = choose_task(spec, loss)
        if (unlabelled := getattr(loss, "ignore_index", None)) is None:
            unlabelled = get_label_kind(spec).get_ignored_label(spec)
        spec = replace(spec, dtype=given.training.dtype, unlabelled=unlabelled).with_target(loss.target)
        spec = spec.restrict_labels(unwrap_loss(loss)).with_augmentations(given.training.resolved_augment)
        if spec.label is not None and not (task.needs_label or task.evaluates_label):
            raise ConfigError(f"The task {task.name!r} takes no label; got {spec.label!r}. Remove data.label.")
        spec = task.adapt_spec(attach_task(spec, task), has_validation_set)
        if spec.label is None and task.needs_label_column:
            raise ConfigError(
                "Training needs targets: name their column in DataSpec.label (data.label). To reconstruct the features "
                'instead, set the task "autoencoder".'
            )
        return self.fill_preprocessing(spec, has_validation_set)

    def fill_preprocessing(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        """Add the network's default preprocessing and validation split."""
        return spec

    def takes_images(self, spec: DataSpec) -> bool:
        """Return whether the network's inputs are known to be images before the data is opened."""
        return False

    def describe_arrays(self, spec: DataSpec, source: Source, known: DataInfo | None) -> DataSpec:
        """Infer the shape and decoding of an image or list column. `known` describes the data of a stored model."""
        return spec

    def profile_inputs(self, shards: Shards, backend: Backend) -> None:
        """Compute the `InputProfile` of the training rows if the recipe uses one, and store it in `shards.info`."""
        return

    def follows_network_rules(self, training: Training, spec: DataSpec, is_warm_start: bool) -> bool:
        """Return whether the rules of `defaults.networks` apply."""
        return False

    def specialize(self, info: DataInfo, loss: Loss | None) -> Recipe:
        """Return the recipe for the data that has been read."""
        return self

    @abstractmethod
    def fill_defaults(self, info: DataInfo, given: FitComponents, origin: Origin) -> FitComponents:
        """Add the recipe's hyperparameters where the user set none."""

    @abstractmethod
    def build_network(self, info: DataInfo, origin: Origin) -> Any:
        """Return the network, or a function `(input shape, outputs) -> Layer`."""

    def choose_batch_rule(self, info: DataInfo) -> BatchRule:
        """Return the rule by which the batch size grows on large data, if the recipe supports large batches."""
        return choose_network_rule(info)

    def prefers_large_batches(self, info: DataInfo, given: Training, origin: Origin) -> bool:
        """Return whether the recipe wants large batches. A setting that needs small batches still overrides that."""
        return self.supports("large batches") and info.train_rows > MANY_ROWS

    def adapt_to_large_batches(self, choice: Choice, given: Training, origin: Origin) -> Choice:
        """Return the hyperparameters `choice` adapted to the large batch size that the `BatchRule` has chosen.

        This is called only if the settings allow the Muon optimizer.
        """
        return choice

    def choose(
        self, info: DataInfo, origin: Origin, constraints: Constraints, follow: Callable[[Recipe], Choice]
    ) -> Choice:
        """Make the final choice. `follow` builds a recipe's model, with the user's settings over the defaults."""
        return follow(self)

    def choose_metrics(self, info: DataInfo, requested: Sequence[Metric], loss: Loss) -> Sequence[Metric]:
        """Add any metric that the default callbacks monitor."""
        return requested

    def format_example(self, fit_spec: FitSpec, shards: Shards, backend: Backend) -> str:
        """Format one training row as the network reads it. The default returns "" and reads no data."""
        return ""

    def choose_search_metric(
        self, spec: DataSpec, loss: Loss | None, searched_keys: Collection[str]
    ) -> tuple[str | None, Metric | None]:
        """Return the name and the metric that rank a search's trials. The name is None if the user must choose."""
        return None if varies_loss(searched_keys) else "val_loss", None


def varies_loss(searched_keys: Collection[str]) -> bool:
    """Return whether the trials of a search have different losses."""
    return any(key.partition(".")[0] == "loss" for key in searched_keys)

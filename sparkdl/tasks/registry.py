"""The registered tasks, and the rules that select one for a fit or a trained model."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.text import format_suggestion
from sparkdl.data import DataInfo
from sparkdl.data.spec import MULTITASK, DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.nn import FunctionLoss, GraphLoss, InBatchContrastive, Loss
from sparkdl.tasks._quantile import QuantileRegression
from sparkdl.tasks._regression import Regression
from sparkdl.tasks.base import Task
from sparkdl.tasks.classification import Classification
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.multilabel import MultiLabel
from sparkdl.tasks.network_task import NetworkTask
from sparkdl.train import Metric

if TYPE_CHECKING:
    from sparkdl.tasks.history import HistoryTask


class Application(NamedTuple):
    """A task in `sparkdl.apps`, with all that selects the task before its module is imported.

    Attributes:
        name: The task's name.
        path: The task object, as "module:name".
        network: The name of the task's own network, if any.
        section: The configuration section of a `HistoryTask`.
        loss: The class of the losses that imply the task, if any.
        reads_unlabelled_rows: Whether `sparkdl train --task` offers the task for a table without a label.
    """

    name: str
    path: str
    network: str | None = None
    section: str | None = None
    loss: type[Loss] | None = None
    reads_unlabelled_rows: bool = False


APPLICATIONS = (
    Application("forecasting", "sparkdl.apps.forecasting.task:FORECASTING", "forecaster", "timeseries"),
    Application("recommendation", "sparkdl.apps.recommendation.task:RECOMMENDATION", "recommender", "interactions"),
    Application("anomaly", "sparkdl.apps.anomalies.task:ANOMALY", "anomaly", reads_unlabelled_rows=True),
    Application("autoencoder", "sparkdl.apps.anomalies.task:AUTOENCODER", "autoencoder", reads_unlabelled_rows=True),
    Application("segmentation", "sparkdl.apps.images.segmentation:SEGMENTATION"),
    Application("tagging", "sparkdl.apps.tagging.task:TAGGING"),
    Application("generation", "sparkdl.apps.text.generation:GENERATION", reads_unlabelled_rows=True),
    Application("reconstruction", "sparkdl.apps.anomalies.task:INPUT_REGRESSION"),
    Application(
        "text_pairs", "sparkdl.apps.text.pairs:TEXT_PAIRS", loss=InBatchContrastive, reads_unlabelled_rows=True
    ),
)
CLASSIFICATION = Classification()
MULTILABEL = MultiLabel()
REGRESSION = Regression()
# The first of these that accepts a model's loss is its task, so saved models need no name for them.
IMPLIED_BY_LOSS = (CLASSIFICATION, MULTILABEL, QuantileRegression(), REGRESSION)
_PATHS = {app.name: app.path for app in APPLICATIONS} | {MULTITASK: "sparkdl.tasks.multitask:SEVERAL_LABELS"}
TASKS = LazyRegistry[Task](_PATHS | {task.name: task for task in IMPLIED_BY_LOSS})
BUILT_IN = frozenset(TASKS)
NETWORK_TASKS = LazyRegistry[NetworkTask]({app.network: app.path for app in APPLICATIONS if app.network})
HISTORY_TASKS: LazyRegistry[HistoryTask[Any]] = LazyRegistry({a.section: a.path for a in APPLICATIONS if a.section})


def register_task[TaskType: type[Task]](cls: TaskType) -> TaskType:
    """Make a task available under its name, to `DataSpec.task`, `data.task` and `sparkdl.load`.

    Use it as a class decorator. Executors need no registration. Registering a name again replaces the earlier task,
    as when a notebook cell runs twice.

    Args:
        cls: A subclass of `Task` that is constructed without arguments.

    Returns:
        The class, unchanged.

    Raises:
        TypeError: If the class is not a complete task.
        ConfigError: If its name is that of a built-in task.
    """
    if not (isinstance(cls, type) and issubclass(cls, Task)):
        raise InvalidTypeError(f"register_task takes a subclass of Task; got {cls!r}. Pass the class itself.")
    for name, kind in (("name", str), ("default_loss", Loss), ("primary_metric", Metric)):
        if not isinstance(value := getattr(cls, name, None), kind):
            raise InvalidTypeError(
                f"{cls.__name__}.{name} must be an instance of {kind.__name__}; got {value!r}. Set it on the class."
            )
    if (cls.default_loss.target == "classes") != issubclass(cls, Classification):
        raise InvalidTypeError(
            f"A task must subclass Classification if and only if its loss takes class labels; {cls.__name__} has "
            f"{type(cls.default_loss).__name__}. Change its base class or its default_loss."
        )
    if cls.name in BUILT_IN:
        raise ConfigError(f"{cls.name!r} is the name of a built-in task. Give {cls.__name__} another name.")
    TASKS[cls.name] = cls()
    return cls


def find_named_task(spec: DataSpec) -> Task | None:
    """Return the task that `spec` names. Return None for "classification" and "regression", which a loss overrules."""
    if isinstance(spec.task, Task):
        return spec.task
    if (name := spec.task_name) is None:
        return None
    if name not in TASKS:
        hint = format_suggestion(name, [known for known in TASKS if known != name], noun="tasks")
        raise ConfigError(
            f"data.task must name a registered task; got {name!r}. {hint} For a custom task, first import the "
            "module that registers it."
        )
    return TASKS[name]


def require_task(task: Task, name: str, method: str) -> Any:
    """Return `task` if it is the `HistoryTask` of that name. Otherwise raise ConfigError for the caller `method`."""
    wanted: Any = TASKS[name]
    if not isinstance(task, type(wanted)):
        raise ConfigError(
            f"{method} needs a model of the task {name!r}; got one of {task.name!r}. Train the network "
            f"{wanted.network!r} with sparkdl.{wanted.spec_type.__name__}."
        )
    return task


def describe_histories(source: HistorySpec) -> DataSpec:
    """Return the `DataSpec` of a table of histories, with the task that `source` belongs to."""
    task: Any = TASKS[source.task_name]
    spec: DataSpec = type(task)(source).describe_table()
    return spec


def match_task_and_network(
    spec: DataSpec, network: str | None, is_default: bool
) -> tuple[DataSpec, NetworkTask | None]:
    """Infer the task from a network name such as "anomaly", and check that a given task suits the network.

    `network` is the name of the user's network, if it has one, and `is_default` says that the user chose none.

    Returns:
        The spec with the task, and that task if it builds the network.

    Raises:
        ConfigError: If the task and the network do not belong together.
    """
    owner = NETWORK_TASKS.get(network or "")
    task = find_named_task(spec)
    if task is None:
        return (spec, None) if owner is None else (replace(spec, task=owner.name), owner)
    if isinstance(task, NetworkTask) and (is_default or network == task.network):
        return spec, task
    if isinstance(task, NetworkTask) and owner is None and task.for_other_networks is not None:
        return replace(spec, task=task.for_other_networks.name), None
    if isinstance(task, NetworkTask):
        raise ConfigError(
            f"The task {task.name!r} builds its own network, so the network must be {task.network!r}; got "
            f"{repr(network) if network else 'your own'}. Pass that name."
        )
    if owner is not None:
        raise ConfigError(f"The network {network!r} cannot be trained for the task {task.name!r}. Omit the task.")
    return spec, None


def name_fit(spec: DataSpec) -> str:
    """Return the title of a fit: the network of its task, or else its label."""
    task = spec.task if isinstance(spec.task, Task) else TASKS.get(spec.task_name or "")
    return (task and task.network) or spec.label_name


def find_implied_task(loss: Loss) -> Task:
    """Return the built-in task that a loss implies."""
    for app in APPLICATIONS:
        if app.loss is not None and isinstance(loss, app.loss):
            return TASKS[app.name]
    return next((task for task in IMPLIED_BY_LOSS if task.accepts_loss(loss)), REGRESSION)


def choose_task(spec: DataSpec, loss: Loss | None) -> Task:
    """Choose the task of a new fit. `loss` is None if the user named none.

    Raises:
        ConfigError: If the task is unknown or does not accept the loss.
    """
    if (task := find_named_task(spec)) is not None:
        if loss is not None and not task.accepts_loss(loss):
            raise ConfigError(
                f"The task {task.name!r} cannot be trained with {type(loss).__name__}. Omit the loss to use "
                f"{type(task.default_loss).__name__}, or omit data.task."
            )
        return task
    if loss is not None:
        return find_implied_task(loss)
    if spec.target == "values":
        return REGRESSION
    return MULTILABEL if spec.tags or len(spec.label_columns) > 1 else CLASSIFICATION


def choose_loss(spec: DataSpec, loss: Loss | None) -> Loss | None:
    """Return the user's loss, or else the task's. For classification return None, since the network may choose it."""
    task = choose_task(spec, loss)
    return loss if loss is not None or task is CLASSIFICATION else task.default_loss


def is_fallback_loss(loss: object) -> bool:
    """Return whether `loss` is the `default_loss` object of an inferred task, which a module's own loss overrides."""
    return loss is REGRESSION.default_loss or loss is MULTILABEL.default_loss


def check_loss_suits_labels(spec: DataSpec, loss: Loss | None) -> None:
    """Raise ConfigError if `spec` has tags or several label columns, and the loss predicts only one class or value."""
    task = choose_task(spec, loss)
    has_unsuitable_tags = bool(spec.tags) and not task.collects_tags(loss)
    if has_unsuitable_tags or (len(spec.label_columns) > 1 and isinstance(task, Classification)):
        raise ConfigError(
            f'{type(loss).__name__} cannot predict several labels per row. Use the loss "binary_cross_entropy" for '
            'tags and 0/1 columns, or "mse" for several numeric columns.'
        )


def lacks_label(spec: DataSpec) -> bool:
    """Return whether `spec` names no label although its task needs one. An unregistered task gives False."""
    task = spec.task if isinstance(spec.task, Task) else TASKS.get(spec.task_name or CLASSIFICATION.name)
    return spec.label is None and task is not None and task.needs_label_column


def declares_values(spec: DataSpec) -> bool:
    """Return whether `spec` declares that the labels are numeric targets instead of classes."""
    return spec.target == "values"


def rules_out_classes(spec: DataSpec) -> bool:
    """Return whether `spec` declares that the label holds values or tags, and not one class per row."""
    return declares_values(spec) or bool(spec.tags) or spec.task_name == MULTILABEL.name


def takes_classes(loss: Loss | None) -> bool:
    """Return whether a loss takes one class per row. None stands for the default loss, which does."""
    return loss is None or loss.target == "classes"


def takes_values(loss: object) -> bool:
    """Return whether a built-in loss or loss class takes regression or multi-label targets instead of classes."""
    return getattr(loss, "target", None) == "values"


def takes_logits(loss: Loss) -> bool:
    """Return whether a built-in or custom loss takes logits, so that the model's predictions are probabilities."""
    return loss.from_logits


def applies_activation(loss: Loss) -> bool:
    """Return whether a built-in loss takes logits. A user's function gets the outputs as they are."""
    return loss.from_logits and not isinstance(loss, FunctionLoss | GraphLoss)


def predicts_probabilities(loss: Loss | None) -> bool:
    """Return whether a given loss turns the outputs into probabilities that can be compared with the labels."""
    return loss is not None and loss.from_logits and loss.comparable


def attach_task(spec: DataSpec, task: Task) -> DataSpec:
    """Return `spec` with the task object in place of its name, so that the executors receive the task."""
    implied = spec.task if spec.declares_classification else None
    return replace(spec, task=implied if task in IMPLIED_BY_LOSS else task)


def get_task(data: DataInfo, loss: Loss | None = None) -> Task:
    """Return the task of a model, or of a fit whose data has been read."""
    if (task := find_named_task(data.spec)) is not None:
        return task
    if data.labels is not None:
        return CLASSIFICATION
    if loss is None:
        return MULTILABEL if data.spec.tags else REGRESSION
    task = find_implied_task(loss)
    if task is CLASSIFICATION:  # a model that was assembled by hand, without class labels
        return MULTILABEL if loss.from_logits else REGRESSION
    return task

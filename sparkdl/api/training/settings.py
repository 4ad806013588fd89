"""What a fit is told besides its data, and the task that follows from both."""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

from sparkdl._typing import Shape
from sparkdl.api.training.presets import RECIPES, Choices, TabularRecipe, recipe_for
from sparkdl.config import SCHEMA, ModelConfig, Where, changed
from sparkdl.config.changes import SECTIONS
from sparkdl.config.places import closest
from sparkdl.config.settings import Settings
from sparkdl.data import DataInfo, DataSpec
from sparkdl.errors import ConfigError
from sparkdl.inputs import Inputs
from sparkdl.nn import MSE, Graph, Layer, Loss, Model, Sequential, TableEmbedding, gives_any_value, standardized
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import AdamW, Cosine, Optimizer, Schedule, WarmUp
from sparkdl.train import Callback, Metric, MetricSet, Task, Training, default_metrics

__all__ = ["UNNAMED", "Build", "FitSettings", "loss_for", "named"]

Table = Mapping[str, Any]
# What a table without a name may change, and an example with all the keys that there are then.
UNNAMED = {"optimizer": AdamW(), "schedule": WarmUp(epochs=1.0, then=Cosine())}
Build = Callable[[Shape, int], Layer]  # (shape of a sample, number of classes or of target entries) -> net


@dataclass(frozen=True)
class FitSettings:
    """The arguments of `fit` that say what is computed. They go with any data of the kind, prepared before or not.

    What is None is left to the network, where it brings settings of its own, and else to the usual choice. So are those
    keys of an optimizer or a schedule that a table without a name does not give: {"lr": 0.01} changes the rate alone.

    Errors: ConfigError for a network's name that is none, and for wrong names and tables.
    """

    net: Layer | list[Layer] | Build | str | Table | ModelConfig | TabularRecipe
    loss: Loss | str | Table | None = None
    optimizer: Optimizer | str | Table | None = None
    schedule: Schedule | str | Table | None = None
    training: Training = field(default_factory=Training)
    metrics: Sequence[Metric | str | Table] = ()
    callbacks: Sequence[Callback] = ()
    scale_lr: bool = False

    def __post_init__(self) -> None:
        if isinstance(self.net, str):
            if self.net not in ZOO:
                near = closest(self.net, ZOO)
                hint = f"Did you mean {near!r}? " if near else ""
                raise ConfigError(f"There is no network {self.net!r}. {hint}There are {', '.join(ZOO)}.")
            object.__setattr__(self, "net", RECIPES[self.net]() if self.net in RECIPES else ZOO[self.net])
        if isinstance(self.net, Mapping):
            object.__setattr__(self, "net", named("model", self.net))
        if isinstance(self.net, ModelConfig):
            object.__setattr__(self, "net", recipe_for(self.net) or self.net.net)
        if isinstance(self.net, list):
            object.__setattr__(self, "net", Sequential(self.net))
        for section in ("loss", "optimizer", "schedule"):
            object.__setattr__(self, section, named(section, getattr(self, section)))
        metrics = (self.metrics,) if isinstance(self.metrics, str | Mapping | Metric) else self.metrics
        object.__setattr__(self, "metrics", tuple(named("metrics", metric) for metric in metrics))

    @property
    def recipe(self) -> TabularRecipe | None:
        """The settings that the network brings, if any."""
        return self.net if isinstance(self.net, TabularRecipe) else None

    @property
    def chosen(self) -> Choices:
        """What is known before the data are: all of it, or what the user has said where the network has a recipe."""
        loss, optimizer, schedule = (
            cast(Any, None if isinstance(v, Mapping) else v) for v in (self.loss, self.optimizer, self.schedule)
        )
        chosen = Choices(loss, optimizer, schedule, self.training, self.callbacks)
        return chosen if self.recipe else self._completed(chosen)

    @property
    def computed(self) -> dict[str, Any]:
        """What tells this fit from others, by the sections of a configuration."""
        found = self.chosen._asdict() | (self._changes if self.recipe else {})
        return {section: value for section, value in found.items() if section != "callbacks"}

    def spec(self, spec: DataSpec, held_out: bool) -> DataSpec:
        """How the data must be prepared. held_out: whether validation rows come from a table of their own.

        Errors: ConfigError where no column has the targets.
        """
        loss = self.chosen.loss
        target, unlabelled = loss.target if loss else "classes", getattr(loss, "ignore_index", None)
        spec = replace(spec, target=target, dtype=self.training.dtype, unlabelled=unlabelled)
        spec = spec if self.recipe is None else self.recipe.spec(spec, held_out)
        if spec.label is None:
            raise ConfigError("Training needs targets: name their column in DataSpec.label (data.label).")
        return spec

    def task(self, info: DataInfo, workers: int, known: Settings | None = None) -> tuple[Task, Sequence[Callback]]:
        """Everything that the workers must know of a fit on these data, and the callbacks that watch it.

        known: the settings of the network whose weights training starts from, if any.

        Errors: ConfigError where network, loss, metrics and data do not go together.
        """
        chosen, net, metrics = self.chosen, self.net, cast(Sequence[Metric], self.metrics)
        if self.recipe is not None:
            chosen, net = self._completed(self.recipe.complete(info, chosen)), self.recipe.net(info, known)
            metrics = self.recipe.metrics(metrics, chosen.loss)
        loss, optimizer, schedule, training, callbacks = chosen
        assert loss is not None
        assert optimizer is not None
        assert schedule is not None
        workers = training.virtual_workers or workers
        if self.scale_lr and workers > 1:
            optimizer = changed("optimizer", optimizer, {"lr": optimizer.lr * workers})
        model, measured, info = _model(net, loss, metrics, info)
        return Task(uuid.uuid4().hex, model, optimizer, training, info, measured, schedule), callbacks

    @property
    def _changes(self) -> dict[str, Table]:
        """The keys of an optimizer or a schedule that has no name."""
        found = {"optimizer": self.optimizer, "schedule": self.schedule}
        return {section: value for section, value in found.items() if isinstance(value, Mapping)}

    def _completed(self, chosen: Choices) -> Choices:
        """With the usual for what is left, and the changes of either."""
        filled = chosen.filled()
        new = {section: changed(section, getattr(filled, section), keys) for section, keys in self._changes.items()}
        return filled._replace(**new)


def named(section: str, value: Any, source: str = "fit") -> Any:
    """The object that a name, or a table as in a configuration, stands for; any other value as it is.

    A table of an optimizer or a schedule without a name stays one, for it changes what comes with the network. source:
    names the place in errors. Errors: ConfigError.
    """
    if not isinstance(value, str | Mapping):
        return value
    if section in UNNAMED and isinstance(value, Mapping) and "name" not in value:
        changed(section, UNNAMED[section], value, source)  # for its errors, before the data are read
        return value
    return SCHEMA.convert(SECTIONS[section], value, Where(source, section))


def loss_for(spec: DataSpec, loss: Any) -> Loss | None:
    """The loss that is given, by name or as an object; without one, that of targets which are values."""
    return named("loss", loss) or (MSE() if spec.target == "values" else None)


def _model(net: Any, loss: Loss, metrics: Sequence[Metric], info: DataInfo) -> tuple[Model, MetricSet, DataInfo]:
    """The network for these data and the metrics for it; the data say whether its outputs are standardised values.

    Errors: ConfigError where they do not fit together.
    """
    outputs = len(info.labels.classes) if info.labels is not None else math.prod(info.target_shape)
    try:
        loss = loss if info.labels is None else loss.for_classes(info.labels.classes, info.class_counts)
        built = _with_parts(net, info.shape, outputs)
        if info.target_scale is not None and loss.of_errors and gives_any_value(built):
            loss = standardized(loss, *info.target_scale)
        else:
            info = replace(info, target_scale=None)
        model = Model(built, loss, info.shape)
        classes = None if info.labels is None else outputs
        loss.check(model.out_shape, classes, None if info.labels is not None else info.target_shape)
        return model, MetricSet(loss, tuple(metrics) or default_metrics(loss), model.out_shape), info
    except ValueError as e:
        labels = "" if info.labels is None else f" The {len(info.labels.classes)} classes are {info.labels.listed}."
        raise ConfigError(f"The model does not fit the data, whose samples have shape {info.shape}: {e}{labels}") from e


def _with_parts(net: Layer | Build, shape: Shape, outputs: int) -> Layer:
    """The network for samples of this shape; named parts are made one vector for a net that does not read them."""
    built = net if isinstance(net, Layer) else net(shape, outputs)
    first = built
    while isinstance(first, Sequential) and first.layers:
        first = first.layers[0]
    if (
        not isinstance(shape, Inputs)
        or isinstance(first, TableEmbedding)
        or (isinstance(first, Graph) and first.inputs)
    ):
        return built
    embedding = TableEmbedding(shape.parts)
    rest = net if isinstance(net, Layer) else net(embedding.out_shape(shape), outputs)
    return Sequential((embedding, *(rest.layers if isinstance(rest, Sequential) else (rest,))))

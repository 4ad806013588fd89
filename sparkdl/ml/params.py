"""Spark ML params shared by the estimators and their models."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self, get_args

from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.param.shared import HasMaxIter, HasSeed, HasStepSize, HasValidationIndicatorCol, HasWeightCol

from sparkdl._base.device_jobs import check_device
from sparkdl._base.typing import Shape
from sparkdl.config.choices import ModelConfig
from sparkdl.errors import InvalidValueError
from sparkdl.ml.objects import make_param_converter
from sparkdl.nn import Layer
from sparkdl.train.config import Effort

NameOrDict = str | Mapping[str, Any]
NetworkLike = Layer | NameOrDict | Sequence[Layer | NameOrDict] | ModelConfig | Callable[[Shape, int], Layer]

# The params for those keywords of `sparkdl.fit` that Spark ML names differently.
PARAM_HINTS = {
    "epochs": "maxIter=...",
    "lr": "stepSize=...",
    "label": "labelCol=...",
    "features": "featuresCol=...",
    "net": "network=...",
    "workers": "numWorkers=...",
    "metrics": 'training={"metrics": [...]}',
}


def add_param_getters[C: type](cls: C) -> C:
    """Class decorator that adds a missing `getX` method for each param `x`."""
    return _add_param_accessors(
        cls, "get", lambda name: lambda self: self.getOrDefault(name), "Return the value of `{}`."
    )


def add_param_setters[C: type](cls: C) -> C:
    """Class decorator that adds a missing `setX` method for each param `x`."""
    return _add_param_accessors(
        cls, "set", lambda name: lambda self, value: self._set(**{name: value}), "Set the param `{}`."
    )


def _add_param_accessors[C: type](cls: C, prefix: str, make_accessor: Callable[[str], Any], doc: str) -> C:
    for name in [name for name in dir(cls) if isinstance(getattr(cls, name), Param)]:
        method = f"{prefix}{name[0].upper()}{name[1:]}"
        if not hasattr(cls, method):
            accessor = make_accessor(name)
            accessor.__name__ = method
            accessor.__qualname__ = f"{cls.__name__}.{method}"
            accessor.__doc__ = doc.format(name)
            setattr(cls, method, accessor)
    return cls


def get_param_values(params: Params) -> Mapping[str, Any]:
    """Return param values by name, omitting None and empty strings."""
    values = {param.name: value for param, value in params.extractParamMap().items()}
    return {name: value for name, value in values.items() if value is not None and value != ""}


def declare_param(name: str, doc: str, convert: Callable[[Any], Any]) -> Param[Any]:
    """Declare a class-level Spark ML param with a type converter."""
    return Param(Params._dummy(), name, doc, typeConverter=convert)


def list_feature_columns(params: Params) -> list[str]:
    """Return `featuresCol` as a list of column names."""
    columns = params.getOrDefault("featuresCol")
    return [columns] if isinstance(columns, str) else list(columns)


def _to_column_names(value: Any) -> str | list[str]:
    if isinstance(value, str):
        return TypeConverters.toString(value)
    return TypeConverters.toListString(list(value) if isinstance(value, Iterable) else value)


def _to_layer_sizes(value: Any) -> list[int]:
    sizes = TypeConverters.toListInt(value)
    if len(sizes) < 2 or min(sizes) < 1:
        raise InvalidValueError(f"layers must list at least two positive sizes, from input to output; got {sizes}.")
    return sizes


def _convert_to_class_label(value: Any) -> Any:
    return value if isinstance(value, str | int) else TypeConverters.toFloat(value)


def _validate_solver_name(value: Any) -> str:
    if value != "l-bfgs":
        raise InvalidValueError(f'solver must be "l-bfgs"; got {value!r}. For gradient descent, set optimizer="sgd".')
    return str(value)


def _validate_effort(value: Any) -> str:
    if value not in get_args(Effort):
        raise InvalidValueError(f'effort must be "fast", "default" or "best"; got {value!r}.')
    return str(value)


def _validate_device(value: Any) -> str:
    return str(check_device("Estimator", value))


def _convert_pathlike_to_str(value: Any) -> Any:
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def _declare_object(name: str, doc: str) -> Param[Any]:
    return declare_param(name, doc, make_param_converter(name))


def _declare_count(name: str, doc: str) -> Param[Any]:
    def to_positive_int(value: Any) -> int:
        number = TypeConverters.toInt(value)
        if number < 1:
            raise InvalidValueError(f"{name} must be an integer >= 1; got {number}.")
        return number

    return declare_param(name, doc, to_positive_int)


class SetParamsMixin(Params):
    """Mixin for a stage whose constructor takes its params as keywords."""

    def setParams(self, **params: Any) -> Self:
        """Set any of this stage's params and return the stage. None leaves a param unchanged.

        Args:
            **params: New values, named as in the constructor.
        """
        return self._set(**{name: value for name, value in params.items() if value is not None})


@add_param_getters
class NetworkParams(HasWeightCol, HasValidationIndicatorCol, HasMaxIter, HasStepSize, HasSeed):
    """Params that an estimator passes on to its fitted model."""

    featuresCol = declare_param(
        "featuresCol",
        "a column of vectors, arrays or images, or a list of columns of any kind: numbers, strings, dates, vectors",
        _to_column_names,
    )
    labelCol = declare_param("labelCol", "the label column, or a list of numeric or boolean columns", _to_column_names)
    attributionsCol = declare_param(
        "attributionsCol", "output column that maps each feature to its attribution", TypeConverters.toString
    )
    attributionTarget = declare_param(
        "attributionTarget",
        "the class, tag, label column or quantile that attributionsCol explains",
        _convert_to_class_label,
    )
    maxIter = _declare_count("maxIter", "maximum number of epochs; the default depends on the network")
    batchSize = _declare_count("batchSize", "minibatch size, summed over all workers")
    numWorkers = _declare_count("numWorkers", "number of training tasks; defaults to as many as shorten the fit")
    network = _declare_object(
        "network",
        'a name such as "tabular", "mlp" or "resnet", layers, a dict, "module:function", or a function '
        "(sample shape, outputs) -> layer; the default depends on the feature types",
    )
    data = _declare_object("data", "a dict of DataSpec options, such as {'standardize': True}")
    training = _declare_object(
        "training", "a sparkdl.Training, or a dict of training options, such as {'clip_norm': 1.0}"
    )
    loss = _declare_object("loss", "a loss, its name or a dict")
    optimizer = _declare_object("optimizer", "an optimizer, its name or a dict")
    schedule = _declare_object("schedule", "a learning rate schedule, its name or a dict")
    strategy = _declare_object("strategy", "a distributed training strategy, its name or a dict")
    layers = declare_param("layers", "layer sizes of a sigmoid MLP from input to output, as in MLlib", _to_layer_sizes)
    solver = declare_param(
        "solver", '"l-bfgs" for full-batch training, which is the default with layers', _validate_solver_name
    )
    tol = declare_param("tol", "convergence tolerance of L-BFGS", TypeConverters.toFloat)
    blockSize = _declare_count("blockSize", "accepted for compatibility with MLlib, and ignored")

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(seed=0, attributionsCol="")  # Spark's default seed differs from one session to the next


@add_param_getters
class FitParams(Params):
    """Params that only apply during `fit` and are not copied to the model."""

    effort = declare_param(
        "effort",
        'networks for a small table: "fast" (1), "default" (5) or "best" (12, selected by cross-validation)',
        _validate_effort,
    )
    device = declare_param("device", '"cuda" trains on GPUs, "cpu" without, and "auto" decides', _validate_device)
    callbacks = _declare_object("callbacks", "a list of callbacks, as objects or dicts")
    initialModel = declare_param(
        "initialModel",
        "model to fine-tune: a fitted Spark ML model, a TrainedModel, or the path of a TrainedModel",
        _convert_pathlike_to_str,
    )

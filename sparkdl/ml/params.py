"""The params of estimators and their models: Spark ML's own where it has them, else objects of this package."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.param.shared import HasMaxIter, HasSeed, HasStepSize, HasValidationIndicatorCol, HasWeightCol

from sparkdl.errors import InvalidValueError
from sparkdl.ml.objects import converter

__all__ = ["FitParams", "NetworkParams", "said", "with_getters", "with_setters"]

C = TypeVar("C", bound=type)


def with_getters(cls: C) -> C:
    """Adds `getX` for each param x that has none."""
    return _with_methods(cls, "get", lambda name: lambda self: self.getOrDefault(name), "Gets the value of {}.")


def with_setters(cls: C) -> C:
    """Adds `setX` for each param x that has none."""
    return _with_methods(cls, "set", lambda name: lambda self, value: self._set(**{name: value}), "Sets {}.")


def _with_methods(cls: C, verb: str, make: Callable[[str], Any], doc: str) -> C:
    for name in [name for name in dir(cls) if isinstance(getattr(cls, name), Param)]:
        method = f"{verb}{name[0].upper()}{name[1:]}"
        if not hasattr(cls, method):
            found = make(name)
            found.__name__, found.__qualname__, found.__doc__ = method, f"{cls.__name__}.{method}", doc.format(name)
            setattr(cls, method, found)
    return cls


def said(params: Params) -> Mapping[str, Any]:
    """The values of all params that have one; columns with an empty name count as left out."""
    found = {param.name: value for param, value in params.extractParamMap().items()}
    return {name: value for name, value in found.items() if value is not None and value != ""}


def _param(name: str, doc: str, convert: Callable[[Any], Any]) -> Param[Any]:
    return Param(Params._dummy(), name, doc, typeConverter=convert)


def _columns(value: Any) -> str | list[str]:
    """One column, or several."""
    return TypeConverters.toString(value) if isinstance(value, str) else TypeConverters.toListString(value)


def _count(name: str) -> Callable[[Any], int]:
    def convert(value: Any) -> int:
        number = TypeConverters.toInt(value)
        if number < 1:
            raise InvalidValueError(f"{name} must be an integer >= 1; got {number}.")
        return number

    return convert


class NetworkParams(HasWeightCol, HasValidationIndicatorCol, HasMaxIter, HasStepSize, HasSeed):
    """What an estimator and its model have in common, beside Spark ML's own for predictors."""

    featuresCol = _param(
        "featuresCol",
        "a column of vectors, arrays or images, or a list of columns of any kind: numbers, strings, dates, vectors",
        _columns,
    )
    maxIter = _param("maxIter", "number of epochs, at most; chosen by the network where not set", _count("maxIter"))
    batchSize = _param("batchSize", "rows of a minibatch, over all workers", _count("batchSize"))
    numWorkers = _param(
        "numWorkers", "tasks that train at the same time; all slots where not set", _count("numWorkers")
    )
    network = _param(
        "network",
        'a name such as "tabular", "mlp" or "resnet", layers, a [model] table, "module:function", or a function '
        "(sample shape, outputs) -> layer; chosen by the features where not set",
        converter("network"),
    )
    data = _param(
        "data", "how features are read: a table of the keys of [data], as {'standardize': True}", converter("data")
    )
    training = _param(
        "training",
        "a sparkdl.Training, or a table of the keys of [training], as {'clip_norm': 1.0}",
        converter("training"),
    )
    loss = _param("loss", "a loss, its name or its table", converter("loss"))
    optimizer = _param("optimizer", "an optimizer, its name or its table", converter("optimizer"))
    schedule = _param("schedule", "a schedule of the learning rate, its name or its table", converter("schedule"))
    strategy = _param("strategy", "a training mode, its name or its table", converter("strategy"))

    def __init__(self) -> None:
        super().__init__()
        self._setDefault(seed=0)  # Spark's default differs from one session to the next


with_getters(NetworkParams)


class FitParams(Params):
    """What only an estimator has."""

    callbacks = _param("callbacks", "a list of callbacks, or of their tables", converter("callbacks"))
    initialModel = _param(
        "initialModel",
        "what training starts from: the path of a trained model, a TrainedModel, or the model of an estimator",
        TypeConverters.identity,
    )


with_getters(FitParams)

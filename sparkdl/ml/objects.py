"""Values of params that are objects of this package: given as such or as a configuration has them, and saved so."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import Any, NamedTuple

from sparkdl.api.training.settings import named
from sparkdl.config import SCHEMA, ModelConfig, Named, Schema, TrainingConfig, Where
from sparkdl.config.schema import slots
from sparkdl.data import DataSpec
from sparkdl.errors import InvalidTypeError
from sparkdl.nn import Layer, Loss, Sequential, decode_layer, decode_loss, encode
from sparkdl.nn.codec import LOSSES
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import Optimizer, Schedule
from sparkdl.strategies import STRATEGIES, PeerStrategy, Strategy
from sparkdl.train import BestModel, Callback, EarlyStopping, StopAtValue, TimeBudget, Training

__all__ = ["OBJECTS", "SOURCE", "as_object", "converter"]

SOURCE = "estimator"  # begins the messages about wrong values
CALLBACKS = {
    "early_stopping": EarlyStopping,
    "best_model": BestModel,
    "stop_at": StopAtValue,
    "time_budget": TimeBudget,
}
WATCHING = Schema({Callback: Named(CALLBACKS)})


class _Section(NamedTuple):
    """A param like a section of a configuration: its type there, and what an object must be."""

    kind: Any
    base: tuple[type, ...]


SECTIONS = {
    "loss": _Section(Loss, (Loss,)),
    "optimizer": _Section(Optimizer, (Optimizer,)),
    "schedule": _Section(Schedule, (Schedule,)),
    "strategy": _Section(Strategy, (PeerStrategy, *STRATEGIES.values())),
}
OBJECTS = (*SECTIONS, "network", "callbacks")  # params whose values stand for objects
# Params that are tables; some of their keys are params of their own.
TABLES: dict[str, tuple[type, tuple[str, ...]]] = {
    "data": (DataSpec, ("features", "label", "weight", "valid_column", "target", "dtype", "entries")),
    "training": (TrainingConfig, ("master", "workers")),
}


def converter(name: str) -> Callable[[Any], Any]:
    """What makes the value of a param of what a user gives for it: plain data, as Spark ML saves them.

    What only this session knows, such as a function of a notebook, stays the object that it is. Errors: ValueError or
    TypeError, naming the key.
    """

    def convert(value: Any) -> Any:
        found = as_object(name, value)
        if name == "callbacks":
            return [_plain(name, item) for item in found]
        return _plain(name, found)

    return convert


def as_object(name: str, value: Any) -> Any:
    """What a param stands for. Errors: as `converter`."""
    where = Where(SOURCE, name)
    if name in TABLES:
        return _table(value, *TABLES[name], where)
    if name == "network":
        return _network(value, where)
    if name == "callbacks":
        return [_callback(item, where.at(i)) for i, item in enumerate(value)]
    section = SECTIONS[name]
    if isinstance(value, section.base):
        return value
    if name == "loss" and isinstance(value, Mapping) and "kind" in value:
        return decode_loss(value)
    if not isinstance(value, str | Mapping):
        raise InvalidTypeError(f"{name} is one of sparkdl's, a name or a table; got {type(value).__name__}.")
    return named(name, value, SOURCE)


def _plain(name: str, value: Any) -> Any:
    """An object as plain data, or itself where there is none."""
    try:
        if name == "callbacks":
            return WATCHING.dump(value, Callback)
        if name == "network":
            return _plain_network(value)
        if name == "loss" and type(value) not in LOSSES.values():
            return encode(value)
        return SCHEMA.dump(value, SECTIONS[name].kind) if name in SECTIONS else value
    except (StopIteration, ValueError):  # of no class that configurations know, or with a function among its fields
        return value


def _table(value: Any, cls: type, without: tuple[str, ...], where: Where) -> dict[str, Any]:
    """A table of plain values, each of them checked."""
    if isinstance(value, Training):
        value = {f.name: getattr(value, f.name) for f in fields(Training) if getattr(value, f.name) != f.default}
        clip = value.pop("clip")
        value |= {f"clip_{f.name}": found for f in fields(clip) if (found := getattr(clip, f.name)) is not None}
    if not isinstance(value, Mapping):
        raise where.must_be("a table", value)
    known = {key: slot.kind for key, slot in slots(cls).items() if key not in without}
    for key in value:
        if key not in known:
            raise where.unknown(key, known)
    converted = {key: SCHEMA.convert(known[key], item, where.at(key)) for key, item in value.items()}
    return {key: SCHEMA.dump(item, known[key]) for key, item in converted.items()}


def _callback(value: Any, where: Where) -> Callback:
    if isinstance(value, Callback):
        return value
    return WATCHING.convert(Callback, value, where)  # type: ignore[no-any-return]


def _network(value: Any, where: Where) -> Any:
    """A name of the zoo, a layer, a builder, or a [model]."""
    if isinstance(value, str) and ":" not in value:
        if value not in ZOO:
            raise where.not_one_of(ZOO, value)
        return value
    if isinstance(value, str):
        value = {"function": value}
    if isinstance(value, Mapping) and "kind" in value:
        return decode_layer(value)
    if isinstance(value, Mapping):
        module = str(value.get("function", "")).partition(":")[0]  # named by Python code, which may run it
        return SCHEMA.convert(ModelConfig, value, where._replace(allow_code=(module,)))
    if isinstance(value, list | tuple):
        layers = enumerate(value)
        return Sequential(
            tuple(item if isinstance(item, Layer) else SCHEMA.convert(Layer, item, where.at(i)) for i, item in layers)
        )
    if isinstance(value, Layer | ModelConfig) or callable(value):
        return value
    raise where.must_be('a name, layers, "module:function", or a function (in_shape, classes) -> layer', value)


def _plain_network(value: Any) -> Any:
    if isinstance(value, str):
        return value
    if isinstance(value, Layer):
        return encode(value)
    if isinstance(value, ModelConfig):
        return SCHEMA.dump(value, ModelConfig)
    module, name = getattr(value, "__module__", None), getattr(value, "__qualname__", "")
    can_be_imported = module != "__main__" and getattr(sys.modules.get(module or ""), name, None) is value
    return {"function": f"{module}:{name}"} if can_be_imported else value

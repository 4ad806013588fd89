"""Convert estimator params between sparkdl objects and the plain data that Spark ML persists."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

from sparkdl._base.codec.annotations import list_config_keys
from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.text import match_name
from sparkdl.config.changes import SECTIONS
from sparkdl.config.choices import NETWORKS, SCHEMA, ModelConfig, names_pretrained_model
from sparkdl.config.sections import TrainingConfig
from sparkdl.data.spec import DataSpec
from sparkdl.errors import InvalidTypeError
from sparkdl.fitting.arguments.function_losses import is_foreign_loss
from sparkdl.fitting.arguments.settings import resolve_component
from sparkdl.fitting.arguments.torch.optimizers import is_torch_optimization
from sparkdl.nn import Layer, Loss, Sequential
from sparkdl.nn.codec import LOSSES, decode_layer, decode_loss, encode
from sparkdl.nn.keras_types import reject_keras_model
from sparkdl.optim import Optimizer, Schedule
from sparkdl.strategies import PeerStrategy
from sparkdl.strategies.registry import STRATEGIES
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.config import Training
from sparkdl.train.metrics.function import wrap_function
from sparkdl.train.metrics.metric_set import METRICS

SOURCE = "estimator"  # prefix of error messages
BASE_CLASSES: dict[str, tuple[type, ...]] = {
    "loss": (Loss,),
    "optimizer": (Optimizer,),
    "schedule": (Schedule,),
    "strategy": (PeerStrategy, *STRATEGIES.values()),
}
OBJECTS = (*BASE_CLASSES, "network", "callbacks")  # params whose values represent objects
# Params that stay dicts: the dataclass that defines their keys, and the keys that are set through other params.
DICT_PARAMS: dict[str, tuple[type, tuple[str, ...]]] = {
    "data": (DataSpec, ("features", "label", "weight", "valid_column", "dtype", "entries")),
    "training": (TrainingConfig, ("backend", "workers")),
}


def make_param_converter(name: str) -> Callable[[Any], Any]:
    """Create the Spark ML type converter that validates the param `name` and turns its value into plain data.

    An object that cannot be serialized, such as a function defined in a notebook, is kept unchanged.
    """

    def validate_and_serialize(value: Any) -> Any:
        obj = build_param_object(name, value)
        if name == "callbacks":
            return [_serialize_param_value(name, item) for item in obj]
        return _serialize_param_value(name, obj)

    return validate_and_serialize


def build_param_object(name: str, value: Any) -> Any:
    """Convert a Spark ML param's value to its sparkdl object, such as an optimizer.

    Raise ValueError or TypeError if the value is invalid.
    """
    location = ConfigLocation(SOURCE, name, python=True)
    location.check_nesting_depth(value)
    if name in DICT_PARAMS:
        return _normalize_dict_param(value, *DICT_PARAMS[name], location)
    if name == "network":
        return _parse_network_param(value, location)
    if name == "callbacks":
        return SCHEMA.convert(list[Callback], list(value), location)
    if isinstance(value, BASE_CLASSES[name]) or (name == "loss" and is_foreign_loss(value)):
        return value
    if name in ("optimizer", "schedule") and is_torch_optimization(value):
        return value
    if name == "loss" and isinstance(value, Mapping) and "kind" in value:
        return decode_loss(value)
    if not isinstance(value, str | Mapping):
        raise InvalidTypeError(f"{name} must be a sparkdl {name} object, a name or a dict; got {type(value).__name__}.")
    return resolve_component(name, value, SOURCE)


def _serialize_param_value(name: str, value: Any) -> Any:
    """Convert a param value, such as an optimizer, to JSON-compatible data. Return it unchanged if that fails."""
    is_imported = isinstance(value, Layer) and (value.is_imported or bool(getattr(value, "_initial_values", None)))
    if isinstance(value, str | Mapping) or is_imported or (name == "loss" and is_foreign_loss(value)):
        return value  # an imported network would lose its weights
    if is_torch_optimization(value):
        return value
    try:
        if isinstance(value, Layer | Loss) and type(value) not in LOSSES.values():
            return encode(value)
        if name != "network" or isinstance(value, ModelConfig):
            return SCHEMA.dump(value, {**SECTIONS, "callbacks": Callback, "network": ModelConfig}[name])
    except NotSerializableError:
        return value
    module = getattr(value, "__module__", None)
    function = getattr(value, "__qualname__", "")
    importable = module != "__main__" and getattr(sys.modules.get(module or ""), function, None) is value
    return {"function": f"{module}:{function}"} if importable else value


def _normalize_dict_param(
    value: Any, cls: type, excluded_keys: tuple[str, ...], location: ConfigLocation
) -> dict[str, Any]:
    """Validate a dict that sets some fields of a dataclass, and convert its values to plain data."""
    if isinstance(value, Training):
        value = value.to_dict()
        value |= {f"clip_{key}": limit for key, limit in value.pop("clip", {}).items()}
    if not isinstance(value, Mapping):
        raise location.build_value_error("a dict", value)
    kinds = {name: key.kind for name, key in list_config_keys(cls).items() if name not in excluded_keys}
    for key in value:
        if key not in kinds:
            raise location.build_unknown_key_error(key, kinds)
    if isinstance(value.get("metrics"), list | tuple):
        value = {**value, "metrics": list(map(wrap_function, value["metrics"]))}
    converted = {key: SCHEMA.convert(kinds[key], item, location.locate_child(key)) for key, item in value.items()}
    metrics = [SCHEMA.dump(m, Metric) if type(m) in METRICS.values() else m for m in converted.pop("metrics", ())]
    plain = {key: SCHEMA.dump(item, kinds[key]) for key, item in converted.items() if item is not None}
    return plain | {"metrics": metrics} if "metrics" in value else plain


def _parse_network_param(value: Any, location: ConfigLocation) -> Any:
    """Convert the `network` param to a zoo name, a layer, a builder function or a ModelConfig."""
    reject_keras_model(value)
    if hasattr(value, "to_layer"):  # an `ImportedNetwork`
        return value.to_layer()
    if isinstance(value, str) and names_pretrained_model(value):
        return value
    if isinstance(value, str) and ":" not in value:
        value = match_name(value, NETWORKS)
        if value not in NETWORKS:
            raise location.build_choice_error(NETWORKS, value)
        return value
    if isinstance(value, str):
        value = {"function": value}
    if isinstance(value, Mapping) and "kind" in value:
        return decode_layer(value)
    if isinstance(value, Mapping):
        module = str(value.get("function", "")).partition(":")[0]  # the caller could import this module anyway
        return SCHEMA.convert(ModelConfig, value, location._replace(allow_code=(module,)))
    if isinstance(value, list | tuple):
        return Sequential(SCHEMA.convert(tuple[Layer, ...], value, location))
    if isinstance(value, Layer | ModelConfig) or callable(value):
        return value
    raise location.build_value_error(
        'a name, layers, "module:function", or a function (in_shape, classes) -> layer', value
    )

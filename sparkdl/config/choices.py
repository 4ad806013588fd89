"""The configuration schema: the classes that can be selected by name, and parsers for [model] and [schedule]."""

from __future__ import annotations

import importlib
import inspect
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Annotated, Any, Literal, get_type_hints

from sparkdl._base.codec.annotations import describe_type, list_config_keys
from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.codec.schema import ClassRegistry, Codec, Schema
from sparkdl._base.fields import PATH, PretrainedName
from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.text import find_closest_choice, match_name, suggest_name
from sparkdl._base.typing import Shape
from sparkdl.columns.column_types import KINDS
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.vision.augment import AUGMENTATIONS, Augmentation
from sparkdl.comm.compress import Compressor
from sparkdl.comm.compress.registry import COMPRESSORS
from sparkdl.comm.gossip import Topology
from sparkdl.comm.gossip.topologies import TOPOLOGIES
from sparkdl.config.search_space import parse_search_space, serialize_search_space
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import Layer, Loss, Sequential
from sparkdl.nn.codec import INITIALIZERS, LAYERS, LOSSES
from sparkdl.nn.layer import Initializer
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.nn.zoo import ZOO
from sparkdl.optim import Optimizer, OuterOptimizer, Schedule, WarmUp
from sparkdl.optim.outer import OUTER
from sparkdl.optim.registry import OPTIMIZERS, SCHEDULES
from sparkdl.samplers import Sampler
from sparkdl.samplers.registry import SAMPLERS
from sparkdl.samplers.space import Space
from sparkdl.strategies import Strategy
from sparkdl.strategies.registry import SHORT_NAMES, STRATEGIES
from sparkdl.tasks.registry import APPLICATIONS
from sparkdl.train import StopAtValue, TimeBudget
from sparkdl.train.callbacks.base import BestModel, Callback, EarlyStopping
from sparkdl.train.config import Training
from sparkdl.train.metrics import Metric
from sparkdl.train.metrics.metric_set import AVERAGE_NAMES, METRICS

FORMS = ("name", "function", "layers")
DEFAULT = "tabular"  # the model used if none is named
TRANSFER_KEYS = {"weights": Annotated[str, PATH], "freeze": tuple[str, ...]}  # allowed with every form
INFERRED_ARGUMENTS = ("in_shape", "classes")  # builder arguments that are inferred from the data
MODULE_FACTORY_RULE = (
    "A PyTorch module is built before the data are read, so its factory cannot take their shape. Annotate the "
    "function with -> torch.nn.Module, and give its arguments defaults."
)
PRETRAINED_HINT = (
    'the Hugging Face name of a pretrained model as the network, such as "timm/resnet18.a1_in1k", or as the encoder of '
    "a column in data.columns"
)
WARM_UP = {"warmup_steps": "steps", "warmup_epochs": "epochs"}
CALLBACKS = {
    "early_stopping": EarlyStopping,
    "best_model": BestModel,
    "stop_at": StopAtValue,
    "time_budget": TimeBudget,
}
NETWORKS = LazyRegistry[Callable[..., Any]](
    {**ZOO, **{app.network: f"{app.path}.options" for app in APPLICATIONS if app.network}}
)


def names_pretrained_model(name: str | None) -> bool:
    """Return whether a network's name is a folder or a Hub name, as opposed to a zoo name or a misspelled one."""
    if name is None or match_name(name, NETWORKS) in NETWORKS:
        return False
    is_known = isinstance(name, PretrainedName) or "/" in name or os.path.isdir(name)
    return is_known or ("-" in name and not resembles_network(name))


def resembles_network(name: str) -> bool:
    """Return whether `name` is a built-in network's name or a misspelling of one."""
    return match_name(name, NETWORKS) in NETWORKS or suggest_name(name, NETWORKS, cutoff=0.7) is not None


def describe_pretrained(
    *,
    tune: Literal["lora", "full"] | None = None,
    revision: str = "",
    max_length: int = 0,
    size: int = 0,
    lora_rank: int = 0,
    max_new_tokens: int = 0,
    prompt_format: Literal["text", "chat"] | None = None,
    language: str = "",
) -> None:
    """Placeholder whose signature declares the [model] keys of a pretrained model.

    The values are passed to the column kind `Text`, `Image`, `Audio`, `Chat` or `Speech`.
    """


@dataclass(frozen=True)
class ModelConfig:
    """The [model] section. Exactly one of `name`, `function` and `layers` defines the network.

    Args:
        name: Name of a model in `sparkdl.nn.zoo`, or the Hugging Face name or the folder of a pretrained model.
        function: A builder function as "module:function". It receives `in_shape` and `classes` if it has parameters
            with those names. It may also be a PyTorch module class, or a function that returns such a module.
        layers: Layers of a sequential network.
        args: Further keyword arguments for the builder. In TOML they are written directly under [model].
        weights: Model directory, or safetensors, .pt or .pth file, with initial weights. The zoo's ResNet and VGG
            models also accept a torchvision state dict.
        freeze: Glob patterns of the parameters or layers that are not trained.
    """

    name: str | None = None
    function: str | None = None
    layers: tuple[Layer, ...] = ()
    args: Mapping[str, Any] = field(default_factory=dict)
    weights: str | None = None
    freeze: tuple[str, ...] = ()

    @property
    def builder_arguments(self) -> dict[str, Any]:
        """Keyword arguments, including defaults, of the function that builds the network.

        Empty if the network is given as a list of layers.
        """
        if self.layers:
            return {}
        builder = find_model_builder(self, allow_model_function_import(self))
        return {**get_parameter_defaults(builder), **self.args}

    def build_network(self, in_shape: Shape, classes: int) -> Layer:
        """Build the network that this [model] section describes.

        Args:
            in_shape: Shape of one sample.
            classes: Number of classes or regression outputs.

        Returns:
            The network as a single Layer.

        Raises:
            ConfigError: If the builder rejects its arguments or does not return a Layer.
        """
        if self.layers:
            return Sequential(self.layers)
        builder = find_model_builder(self, allow_model_function_import(self))
        inferred = dict(zip(INFERRED_ARGUMENTS, (in_shape, classes), strict=True))
        given = {key: value for key, value in inferred.items() if _accepts_keyword(builder, key)}
        try:
            net = builder(**given, **self.args)
        except (TypeError, ValueError) as e:
            raise ConfigError(f"[model] {self.name or self.function}: {e}") from e
        except OverflowError as e:
            raise ConfigError(f"[model] {self.name or self.function}: a size in {dict(self.args)} is too large.") from e
        if is_torch_module(net):
            raise ConfigError(f"[model] {self.function}: {MODULE_FACTORY_RULE}")
        if not isinstance(net, Layer):
            raise ConfigError(f"[model] {self.function} must return a Layer; got {type(net).__name__}.")
        return net


def get_parameter_defaults(function: Callable[..., Any]) -> dict[str, Any]:
    """Return the default values of a function's parameters, by name."""
    parameters = inspect.signature(function).parameters.values()
    return {p.name: p.default for p in parameters if p.default is not p.empty}


def import_allowed_function(text: str, where: ConfigLocation) -> Callable[..., Any]:
    """Import "module:function". Raise ConfigError unless the module is allowed, since importing runs code."""
    module_name, _, name = text.partition(":")
    if not module_name or not name:
        raise where.build_value_error('"module:function"', text)
    if module_name not in where.allow_code:
        raise where.error(
            f"runs code of the module {module_name}, which you have not allowed. If you trust it, add "
            f'--allow-code {module_name} (in Python: allow_code=["{module_name}"]).'
        )
    module = _import_user_module(module_name, where)
    function = getattr(module, name, None)
    if not callable(function):
        closest = find_closest_choice(name, (n for n, f in vars(module).items() if callable(f)))
        hint = f" Did you mean {module_name}:{closest}?" if closest else ""
        raise where.error(f"was not found: the module {module_name} has no function {name}.{hint}")
    return function  # type: ignore[no-any-return]


def _import_user_module(name: str, where: ConfigLocation) -> ModuleType:
    try:
        return importlib.import_module(name)
    except Exception as e:  # importing user code can raise anything
        raise where.error(
            f"names the module {name}, which cannot be imported ({type(e).__name__}: {e}). "
            "Put its folder on PYTHONPATH, or ship it with --py-files."
        ) from e


def _accepts_keyword(builder: Callable[..., Any], key: str) -> bool:
    parameters = inspect.signature(builder).parameters
    return key in parameters or any(p.kind is p.VAR_KEYWORD for p in parameters.values())


def find_keys_defining_network(table: Mapping[str, Any]) -> list[str]:
    """Return which of the keys "name", "function" and "layers" define the network in a [model] section.

    An integer `layers` does not count, because it is an argument of builders such as `lstm_classifier`.
    """
    return [key for key in FORMS if key in table and not (key == "layers" and isinstance(table[key], int))]


def _parse_model_section(value: Any, where: ConfigLocation) -> ModelConfig:
    if not isinstance(value, str | Mapping):
        raise where.build_value_error(f"a name or {where.mapping_type_name}", value)
    table = {"name": value} if isinstance(value, str) else value
    forms = find_keys_defining_network(table)
    if where.key in where.overridden and (new := where.overridden[where.key].keys & {*forms}):
        table = {key: value for key, value in table.items() if key not in forms or key in new}
    table = table if forms else {"name": DEFAULT, **table}
    forms = find_keys_defining_network(table)
    if len(forms) != 1:
        raise where.error(f"must have exactly one of {', '.join(FORMS)}; got {' and '.join(forms)}.")
    form, rest = forms[0], {key: value for key, value in table.items() if key not in (*forms, *TRANSFER_KEYS)}
    kinds = {"name": str, "function": str, "layers": tuple[Layer, ...], **TRANSFER_KEYS}
    fields = {key: SCHEMA.convert(kinds[key], table[key], where.locate_child(key)) for key in table if key not in rest}
    if form == "layers":
        for name in where.drop_keys_of_replaced_class({**rest, form: table[form]}, form, ()).keys() - {form}:
            raise where.build_unknown_key_error(name, ("layers", *TRANSFER_KEYS))
        if not fields["layers"]:
            raise where.locate_child("layers").build_value_error("a list of at least one layer", table["layers"])
        return ModelConfig(**fields)
    if form == "name":
        fields["name"] = match_name(fields["name"], NETWORKS)
        if fields["name"] not in NETWORKS and not names_pretrained_model(fields["name"]):
            raise where.locate_child("name").build_choice_error(NETWORKS, fields["name"])
    builder = find_model_builder(ModelConfig(**fields), where)
    known = [key for key in rest if _accepts_keyword(builder, key)]
    kept = where.drop_keys_of_replaced_class({**rest, form: table[form]}, form, known).items()
    rest = {key: value for key, value in kept if key != form}
    return ModelConfig(**fields, args=_convert_network_builder_arguments(builder, rest, where))


def _convert_network_builder_arguments(
    builder: Callable[..., Any], table: Mapping[str, Any], where: ConfigLocation
) -> dict[str, Any]:
    """Validate and convert [model] options against the signature of the function that builds the network."""
    parameters, hints = inspect.signature(builder).parameters, _resolve_type_hints(builder)
    explicit = {n: p for n, p in parameters.items() if p.kind not in (p.VAR_KEYWORD, p.VAR_POSITIONAL)}
    named = {n: p for n, p in explicit.items() if n not in INFERRED_ARGUMENTS}
    for name in table:
        if name == "pretrained" and not _accepts_keyword(builder, name):
            raise where.locate_child(name).error(f"is no argument of this network. Write {PRETRAINED_HINT}.")
        if not _accepts_keyword(builder, name) or name in INFERRED_ARGUMENTS:
            raise where.build_unknown_key_error(name, (*named, *TRANSFER_KEYS))
    for name, parameter in named.items():
        if parameter.default is parameter.empty and name not in table:
            rule = describe_type(hints[name]) if name in hints else f"an argument of {where.key}"
            raise where.locate_child(name).build_missing_key_error(rule)
    return {
        name: SCHEMA.convert(hints.get(name, Any), value, where.locate_child(name)) for name, value in table.items()
    }


def _resolve_type_hints(builder: Callable[..., Any]) -> dict[str, Any]:
    try:
        return get_type_hints(builder, include_extras=True)
    except NameError, TypeError:  # the annotations are missing or cannot be resolved at run time
        return {}


def _serialize_model_section(model: ModelConfig) -> dict[str, Any]:
    fields = {"name": model.name, "function": model.function, "weights": model.weights, "freeze": list(model.freeze)}
    table = {key: value for key, value in fields.items() if value}
    if model.layers:
        return table | {"layers": SCHEMA.dump(model.layers, tuple[Layer, ...])}
    hints = _resolve_type_hints(find_model_builder(model, allow_model_function_import(model)))
    return table | {key: SCHEMA.dump(value, hints.get(key, Any)) for key, value in model.args.items()}


def find_model_builder(model: ModelConfig, where: ConfigLocation) -> Callable[..., Any]:
    """Return the function that `model.name` or `model.function` selects."""
    if model.name:
        return NETWORKS.get(model.name, describe_pretrained)
    return import_allowed_function(model.function or "", where.locate_child("function"))


def allow_model_function_import(model: ModelConfig) -> ConfigLocation:
    """Return a parsing context (`ConfigLocation`) that permits importing the module named in `model.function`.

    The user already allowed this import when the configuration was loaded.
    """
    return ConfigLocation("configuration", "model", allow_code=((model.function or "").partition(":")[0],))


def _parse_lr_schedule(value: Any, where: ConfigLocation) -> Schedule:
    """Parse the [schedule] section into a learning rate schedule, with a warm-up if one is configured."""
    if not isinstance(value, Mapping):
        return _SCHEDULES.convert(Schedule, value, where)  # type: ignore[no-any-return]
    rest = {key: item for key, item in value.items() if key not in WARM_UP} or {"name": "constant"}
    name = match_name(str(rest.get("name")), SCHEDULES)
    if name in SCHEDULES:
        rest = {"name": name, **ClassRegistry(SCHEDULES).drop_keys_of_replaced_class(name, rest, where)}
        known = ("name", *list_config_keys(SCHEDULES[name]), *WARM_UP)
        for key in rest:
            if key not in known:
                raise where.build_unknown_key_error(key, known)
    schedule: Schedule = _SCHEDULES.convert(Schedule, rest, where)
    kinds = {name: config_key.kind for name, config_key in list_config_keys(WarmUp).items()}
    present = {n: key for key, n in WARM_UP.items() if key in value}
    warm = {n: _SCHEDULES.convert(kinds[n], value[key], where.locate_child(key)) for n, key in present.items()}
    try:
        return WarmUp(**warm, then=schedule) if warm else schedule
    except ValueError as e:
        raise where.wrap_error(e, WARM_UP) from e


def _serialize_lr_schedule(schedule: Schedule) -> dict[str, Any]:
    if not isinstance(schedule, WarmUp):
        return _SCHEDULES.dump(schedule, Schedule)  # type: ignore[no-any-return]
    warm = {key: n for key, name in WARM_UP.items() if (n := getattr(schedule, name))} or {"warmup_steps": 0}
    return {**_SCHEDULES.dump(schedule.then, Schedule), **warm}


_SCHEDULES = Schema({Schedule: ClassRegistry(SCHEDULES)})
SCHEMA = Schema(
    {
        Callback: ClassRegistry(CALLBACKS),
        Compressor: ClassRegistry(COMPRESSORS),
        Augmentation: ClassRegistry(AUGMENTATIONS),
        Initializer: ClassRegistry(INITIALIZERS, tag="kind"),
        Kind: ClassRegistry(KINDS, tag="kind"),
        Layer: ClassRegistry(LAYERS, tag="kind"),
        Loss: ClassRegistry(LOSSES, usual="softmax_cross_entropy"),
        Metric: ClassRegistry(METRICS),
        ModelConfig: Codec(_parse_model_section, _serialize_model_section),
        Optimizer: ClassRegistry(OPTIMIZERS, usual="adam"),
        OuterOptimizer: ClassRegistry(OUTER),
        Sampler: ClassRegistry(SAMPLERS),
        Schedule: Codec(_parse_lr_schedule, _serialize_lr_schedule),
        Space: Codec(parse_search_space, serialize_search_space),
        Strategy: ClassRegistry(STRATEGIES),
        Topology: ClassRegistry(TOPOLOGIES),
    },
    short_names={**SHORT_NAMES, **AVERAGE_NAMES},
)
BRIEF_SCHEMA = Schema(SCHEMA.choices, omit_defaults=True)  # dumps only what is set
# It writes no omitted option of a strategy, because the number of replicas decides those only at launch.
FULL_SCHEMA = Schema(SCHEMA.choices, spelled_out=(DataSpec, Kind, Training, Loss))

"""Serialization of layers, losses and initializers to and from JSON-compatible dicts.

An object is stored as `{"kind": "conv2d", "filters": 8, ...}`, with the fields that differ from their defaults. A
custom class is stored with its module, as `{"kind": "my_layers:Scale"}`, and must be defined before loading.
`{"kind": ":scale"}` names a custom class of any module. Stored data imports only the modules of registered kinds, and
runs nothing but constructors.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any

from sparkdl._base.codec.location import ConfigLocation
from sparkdl._base.codec.schema import ClassRegistry, Schema
from sparkdl._base.inputs import Input
from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.text import format_suggestion
from sparkdl.errors import ConfigError
from sparkdl.nn.layer import Layer, config_name_of, to_snake_case
from sparkdl.nn.losses.basic import Loss
from sparkdl.storage.upgrade import KINDS_BY_PATH

CustomClasses = Mapping[str, type] | Iterable[type]


def _register(*paths: str) -> LazyRegistry[type[Any]]:
    """Build a lazy registry of the classes at `paths`, which are "module:Class" names within `sparkdl.nn`."""
    return LazyRegistry({to_snake_case(path.partition(":")[2]): f"sparkdl.nn.{path}" for path in paths})


LAYERS = _register(
    "layers.activation:LogSoftmax",
    "layers.activation:ReLU",
    "layers.activation:Sigmoid",
    "layers.activation:Softmax",
    "layers.activation:Tanh",
    "layers.pooling:AdaptiveAvgPool1D",
    "layers.pooling:AdaptiveAvgPool2D",
    "layers.pooling:AdaptiveMaxPool1D",
    "layers.pooling:AdaptiveMaxPool2D",
    "layers.attention:MultiHeadAttention",
    "layers.attention:PositionalEncoding",
    "containers.checkpointed:Checkpointed",
    "containers.sequential:Concat",
    "containers.sequential:Residual",
    "containers.sequential:Sequential",
    "layers.conv:Conv2D",
    "layers.conv1d:AvgPool1D",
    "layers.conv1d:Conv1D",
    "layers.conv1d:Conv1DTranspose",
    "layers.conv1d:MaxPool1D",
    "layers.conv:Conv2DTranspose",
    "layers.cross_attention:CrossAttention",
    "layers.dense:Dense",
    "layers.dropout:Dropout",
    "layers.elementwise:Affine",
    "layers.elementwise:Clip",
    "layers.elementwise:Elementwise",
    "layers.elementwise:HardSwish",
    "layers.elementwise:PReLU",
    "layers.elementwise:Power",
    "layers.embedding:Embedding",
    "layers.embedding_bag:EmbeddingBag",
    "layers.events:EventPooling",
    "layers.encoders:ImageEncoder",
    "layers.audio:AudioEncoder",
    "layers.speech:SpeechDecoder",
    "layers.encoders:TextEncoder",
    "layers.decoder:TextDecoder",
    "layers.encoder_decoder:EncoderDecoder",
    "layers.encoder_decoder:EncoderDecoderPooler",
    "layers.text_readers:HypothesisScorer",
    "layers.text_readers:PairEncoder",
    "layers.text_readers:WordEncoder",
    "layers.encoders:VisionTransformer",
    "containers.graph:Graph",
    "containers.operator_graph:OperatorGraph",
    "layers.layer_norm:GroupNorm",
    "layers.layer_norm:LayerNorm",
    "layers.layer_norm:RMSNorm",
    "layers.locally_connected:LocallyConnected2D",
    "layers.normalization:BatchNorm",
    "layers.parameter:Expand",
    "layers.parameter:Parameter",
    "layers.pooling:AvgPool2D",
    "layers.pooling:GlobalAvgPool",
    "layers.pooling:MaxPool2D",
    "layers.activation:ELU",
    "layers.activation:GELU",
    "layers.activation:Arctan",
    "layers.activation:Arctanh",
    "layers.activation:LeakyReLU",
    "layers.activation:Log",
    "layers.activation:LogSigmoid",
    "layers.activation:SiLU",
    "layers.activation:Softplus",
    "layers.recurrent:GRU",
    "layers.recurrent:LSTM",
    "layers.recurrent:SimpleRNN",
    "layers.shape:Reduce",
    "layers.resize:Crop2D",
    "layers.resize:PadChannels",
    "layers.resize:UpSample2D",
    "layers.resize:ZeroPad2D",
    "layers.shape:Pad",
    "layers.shape:Slice",
    "layers.shape:Take",
    "layers.shape:Flatten",
    "layers.shape:Permute",
    "layers.batch_ensemble:MemberDense",
    "layers.batch_ensemble:Members",
    "layers.shape:Reshape",
    "layers.tabular:TableEmbedding",
    "layers.tokens:FeatureTokens",
    "layers.tokens:ListTokens",
    "layers.tokens:MarkSteps",
    "layers.transformer:TransformerBlock",
    "layers.conv3d:AvgPool3D",
    "layers.conv3d:Conv3D",
    "layers.conv3d:MaxPool3D",
    "layers.next_item:NextItem",
)
LOSSES = _register(
    "losses.joint:Joint",
    "losses.multitask:MultiTask",
    "losses.joint:Reconstruction",
    "losses.basic:BinaryCrossEntropy",
    "losses.basic:Huber",
    "losses.basic:MAE",
    "losses.basic:MSE",
    "losses.basic:SoftmaxCrossEntropy",
    "losses.focal:Focal",
    "losses.pixels:PerPixel",
    "losses.pixels:PerStep",
    "losses.token_mean:TokenMean",
    "losses.function:FunctionLoss",
    "losses.graph:GraphLoss",
    "losses.margin:BinaryHinge",
    "losses.margin:Hinge",
    "losses.margin:Triplet",
    "losses.contrastive:InBatchContrastive",
    "layers.batch_ensemble:MemberMean",
    "losses.regression:Poisson",
    "losses.regression:Quantile",
    "losses.regression:Tweedie",
    "losses.standardized:Standardized",
    "losses.standardized:AsinhScaled",
    "losses.vector:CosineDistance",
    "losses.vector:KLDivergence",
    "losses.sampled_softmax:SampledSoftmax",
)
INITIALIZERS = _register(
    "initializers:Constant",
    "initializers:GlorotNormal",
    "initializers:GlorotUniform",
    "initializers:HeNormal",
    "initializers:HeUniform",
    "initializers:LecunNormal",
    "initializers:LecunUniform",
    "initializers:MemberUniform",
    "initializers:Ones",
    "initializers:Orthogonal",
    "initializers:RandomNormal",
    "initializers:Signs",
    "initializers:Zeros",
)

# Other dataclasses that appear in layer fields.
PARTS = LazyRegistry[type[Any]]({"input": Input}) | _register(
    "containers.graph:Node",
    "operators.program:Step",
    "operators.program:Variable",
    "operators.program:Argument",
    "operators.guards:Guard",
    "operators.guards:Branch",
)
# Built-in tasks and importers also store classes of their own, which configurations cannot name.
_STORED_LAYERS = LAYERS | LazyRegistry[type[Any]](
    {
        "denoiser": "sparkdl.apps.anomalies.network:Denoiser",
        "runtime_graph": "sparkdl.api.inference.runtime_graph:RuntimeGraph",
    }
)
_STORED_LOSSES = LOSSES | LazyRegistry[type[Any]](
    {
        "denoising_loss": "sparkdl.apps.anomalies.network:DenoisingLoss",
        "forecast_loss": "sparkdl.apps.forecasting.loss:ForecastLoss",
    }
)
BUILT_IN = _STORED_LAYERS | _STORED_LOSSES | INITIALIZERS | PARTS
_LOSS_PARTS = _STORED_LOSSES | _register("containers.operator_graph:OperatorGraph") | PARTS


def encode(obj: object) -> dict[str, Any]:
    """Convert a layer, loss or initializer to JSON-compatible data.

    Args:
        obj: A frozen dataclass whose fields are numbers, strings, sequences or other such dataclasses.

    Returns:
        A dict with the object's "kind" and the fields that differ from their defaults.

    Raises:
        ValueError: If `obj` is not a dataclass, or a field holds a function, an array or similar.

    Example:
        >>> from sparkdl import nn
        >>> encode(nn.Dense(3, bias=False))
        {'kind': 'dense', 'units': 3, 'bias': False}
    """
    family = _build_class_registry(BUILT_IN, None, None)
    data: dict[str, Any] = Schema({Layer: family}, tagged=family, omit_defaults=True).dump(obj, Layer)
    return data


def decode_layer(data: Mapping[str, Any], custom: CustomClasses | None = None) -> Layer:
    """Rebuild a layer from the output of `encode`.

    Args:
        data: The encoded layer.
        custom: Custom classes, as a list or as a dict keyed by kind. Classes that are not given here are looked up
            among those already defined in this process.

    Returns:
        The layer.

    Raises:
        ConfigError: If a kind or field is unknown, a value is invalid, or a custom class is not available.
    """
    nested = _build_class_registry(_STORED_LAYERS | INITIALIZERS | PARTS, None, custom)
    schema = Schema({Layer: _build_class_registry(_STORED_LAYERS, Layer, custom)}, tagged=nested)
    layer: Layer = schema.convert(Layer, data, ConfigLocation("", "layer", python=True))
    return layer


def decode_loss(data: Mapping[str, Any], custom: CustomClasses | None = None) -> Loss:
    """Rebuild a loss from the output of `encode`.

    Args:
        data: The encoded loss.
        custom: Custom classes, as a list or as a dict keyed by kind.

    Returns:
        The loss.

    Raises:
        ConfigError: If a kind or field is unknown, a value is invalid, or a custom class is not available.
    """
    nested = _build_class_registry(_LOSS_PARTS, None, custom)
    schema = Schema({Loss: _build_class_registry(_STORED_LOSSES, Loss, custom)}, tagged=nested)
    loss: Loss = schema.convert(Loss, data, ConfigLocation("", "loss", python=True))
    return loss


def _build_class_registry(
    classes: LazyRegistry[type[Any]], base: type | None, custom: CustomClasses | None
) -> ClassRegistry:
    """Build the registry that maps stored class names to built-in and custom classes.

    Custom classes must derive from `base`. If `base` is None, layers, losses and initializers are all allowed.
    """
    supplied = dict(custom) if isinstance(custom, Mapping) else {config_name_of(cls): cls for cls in custom or ()}

    def find_custom_class(stored_name: str, location: ConfigLocation) -> type:
        if (kind := KINDS_BY_PATH.get(stored_name, "")) in classes:
            return classes[kind]
        module, _, qualname = stored_name.rpartition(":")
        name = qualname.rpartition(".")[2]
        for key, cls in supplied.items():
            if key in (stored_name, name, to_snake_case(name)) or (module and cls.__name__ == name):
                return cls
        argument = "losses" if classes is _STORED_LOSSES or classes is _LOSS_PARTS else "layers"
        if ":" not in stored_name:
            suggestion = format_suggestion(stored_name, sorted(classes), noun="kinds")
            raise ConfigError(f"{location.key}: unknown kind {stored_name!r}. {suggestion}")
        candidates = [cls for cls in _list_candidate_classes(module, qualname) if _is_loadable_class(cls, base)]
        if not module and len(modules := {cls.__module__ for cls in candidates}) > 1:
            raise ConfigError(
                f"{location.key}: the custom class {name!r} is ambiguous; it is defined in "
                f"{', '.join(sorted(modules))}. "
                f"Pass the right class explicitly: load(path, {argument}={{{name!r}: YourClass}})."
            )
        if candidates:
            return candidates[0]
        origin = {"": "", "__main__": " from a notebook or main script"}.get(module, f" from the module {module}")
        raise ConfigError(
            f"{location.key}: the custom class {name!r}{origin} is not defined in this process. Import or define it "
            f"before loading, or pass it explicitly: load(path, {argument}={{{to_snake_case(name)!r}: YourClass}})."
        )

    return ClassRegistry(classes, tag="kind", find_custom=find_custom_class)


def _list_candidate_classes(module: str, qualname: str) -> list[type]:
    """List the classes in this process that a stored class name may refer to.

    The exact match comes first. Other classes with the same name follow, most recently defined first.
    """
    exact: Any = sys.modules.get(module)  # importing it would run code
    for part in qualname.split("."):
        exact = getattr(exact, part, None)
    name = qualname.rpartition(".")[2]
    defined = [cls for base in (Layer, Loss) for cls in _walk_subclasses(base)]
    namesakes = [cls for cls in defined if (cls.__name__ if module else to_snake_case(cls.__name__)) == name]
    namesakes.sort(key=lambda cls: (cls.__module__, cls.__qualname__) != (module, qualname))
    # A user's class must never resolve to a sparkdl class of the same name, even if their module imports that class.
    internal = module.startswith("sparkdl.")
    return [c for c in (exact, *namesakes) if isinstance(c, type) and c.__module__.startswith("sparkdl.") == internal]


def _is_loadable_class(cls: type, base: type | None) -> bool:
    """Return whether a class may be instantiated when a saved model is loaded.

    Only layers, losses and initializers that are dataclasses are allowed.
    """
    return is_dataclass(cls) and (issubclass(cls, base or (Layer, Loss)) or (base is None and "__call__" in dir(cls)))


def _walk_subclasses(cls: type[Any]) -> Iterator[type[Any]]:
    """Yield all direct and indirect subclasses, newest first."""
    for subclass in reversed(cls.__subclasses__()):
        yield from _walk_subclasses(subclass)
        yield subclass

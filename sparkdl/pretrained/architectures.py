"""The `Architecture` that each module in `families/` declares, and helpers that read a transformers config.json."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.packed_transformer import PackedTransformer

Config = Mapping[str, Any]
Modules = tuple[Mapping[str, str], str, Mapping[str, str]]

ACTIVATIONS = {"gelu": "gelu", "gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "relu": "relu"}
ACTIVATIONS |= {"gelu_tanh": "gelu_tanh", "silu": "silu", "swish": "silu"}
CHANNELS_LAST = (2, 3, 1, 0)  # (F, C, kh, kw) -> (kh, kw, C, F)
LLAMA_3_SCALING = ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings")
GLOBAL = "full_attention"  # like the next, one of the `layer_types`
LOCAL = "sliding_attention"


class TensorMapping(NamedTuple):
    """Describes how to build one sparkdl parameter from the tensors of a Hugging Face checkpoint.

    The tensors named in `sources` are concatenated and then transposed to the axis order `axes`. `shape` is the shape
    of that result. It is set only if it differs from the parameter's shape. `shares` are the relative lengths of the
    sources, if they differ. `offset` is added to their values.
    """

    parameter: str
    sources: tuple[str, ...]
    axes: tuple[int, ...] | None = None
    shape: Shape | None = None
    shares: tuple[int, ...] = ()
    offset: float = 0.0


Network = tuple[Any, list[TensorMapping]]  # a layer, and the tensors of its parameters


class Layout(NamedTuple):
    """The structure of a transformers classification head: its pooling, and the names of its modules.

    Attributes:
        pooling: The pooling of the encoder.
        output: The output layer.
        hidden: The dense layer between the pooling and the output layer, if any.
        activation: The activation after `hidden`.
        has_bias: Whether `hidden` has a bias.
        norm: The LayerNorm without bias after the activation, if any.
        is_in_encoder: Whether the `hidden` module is stored under the encoder's name prefix, as BERT's pooler is.
        serves_taggers: Whether the token classification head has the same modules. Otherwise it has only the output
            layer "classifier".
        is_probed: Whether a new output layer for few classes starts from a linear probe, instead of small weights.
    """

    pooling: str = "cls"
    output: str = "classifier"
    hidden: str = ""
    activation: nn.Layer = nn.Tanh()
    has_bias: bool = True
    norm: str = ""
    is_in_encoder: bool = False
    serves_taggers: bool = False
    is_probed: bool = True


class Architecture(NamedTuple):
    """A supported family of Hugging Face models, such as BERT.

    Attributes:
        model_class: The transformers class named in config.json when the model is exported without a classification
            head.
        prefix: The start of the names of the encoder's tensors, in a checkpoint that also has a head.
        modality: "text", "image", "audio", or "chat" for a language model.
        build: Maps config.json to the network and its tensors. Raises ValueError for an unsupported setting.
        takes_lora: Whether the network is a transformer.
        model_type: The family's name in config.json.
        classifier: Maps config.json to the layout of the head. Language models have none.
        processor: The class of the tokenizer or the image processor, if the model's files name none.
        settings: A regular expression of the keys in config.json that `build` applies or checks, or that have no
            effect. Any other key that may change the computation must be disabled; see `registry.check_config`.
        is_strict: Whether such unknown keys are rejected. It is false for families whose stored models may
            have unknown keys.
        unused: A regular expression of further tensors that only pretraining uses.
        rename: Maps a tensor's name in another checkpoint format to the name that `build` uses.
        adapt_tensors: Fits config.json and the tensors to an image size, in place.
        has_own_code: Whether checkpoints name Python code in `auto_map` that transformers has since built in.
        needs_prefix_space: Whether a new tagger's tokenizer must put a space before the first word.
        encoder_class: The class of a language model without its output layer, if that is not the usual name.
        generator_classes: For an encoder-decoder model, a regular expression of the classes that generate text.
        sequence_classifier: For an encoder-decoder model, the `Architecture` of the checkpoints that classify text or
            only encode audio, if any.
        unexported: A regular expression of tensors that `adapt_tensors` adds. They have no effect and are not exported.
    """

    model_class: str
    prefix: str
    modality: str
    build: Callable[[Config], Network]
    takes_lora: bool = True
    model_type: str = ""
    classifier: Callable[[Config], Layout] | None = None
    processor: str = "PreTrainedTokenizer"
    settings: str = ""
    is_strict: bool = True
    unused: str = ""
    rename: Callable[[str], str] = str
    adapt_tensors: Callable[[dict[str, Any], dict[str, Array], int], None] | None = None
    has_own_code: bool = False
    needs_prefix_space: bool = False
    encoder_class: str = ""
    generator_classes: str = ""
    sequence_classifier: Any = None
    unexported: str = ""


def require_supported_options(config: Config, **supported: Any) -> None:
    """Raise ValueError if a Hugging Face configuration sets an option to a value other than the one in `supported`."""
    for key, value in supported.items():
        if config.get(key) not in (None, value):
            raise InvalidValueError(f"{key} must be {value!r}; got {config[key]!r} in config.json")


def read_activation(config: Config, key: str, default: str) -> str:
    """Return sparkdl's name for the activation function under `key` in config.json. Raise ValueError if unsupported."""
    if (name := config.get(key) or default) not in ACTIVATIONS:
        raise InvalidValueError(f"{key} must be one of {', '.join(ACTIVATIONS)}; got {name!r} in config.json")
    return ACTIVATIONS[name]


def read_rotation(config: Config, default_base: float = 10_000) -> dict[str, Any]:
    """Return the layer arguments for the rotary position embeddings (RoPE) in config.json.

    Llama 3's RoPE scaling is supported. Raise ValueError for any other scaling.
    """
    rotary = {**config, **(config.get("rope_parameters") or {}), **(config.get("rope_scaling") or {})}
    is_scaled = rotary.get("rope_type") == "llama3"
    require_supported_options(rotary, partial_rotary_factor=1, type="default")
    require_supported_options(rotary, rope_type="llama3" if is_scaled else "default")
    scaling = tuple(float(rotary[key]) for key in LLAMA_3_SCALING if is_scaled)
    return {"rotary_base": float(rotary.get("rope_theta", default_base)), "rotary_scaling": scaling}


def read_local_attention(
    config: Config, is_global: Sequence[bool], window: int, global_base: float, local_base: float
) -> dict[str, Any]:
    """Return each block's attention window and RoPE base, for a model that alternates global and local attention.

    `layer_types` and `rope_parameters` in config.json take precedence. The other arguments are the fallback values for
    older files that lack these keys.
    """
    kinds = config.get("layer_types") or [GLOBAL if each else LOCAL for each in is_global]
    bases = {}
    for kind, base in ((GLOBAL, global_base), (LOCAL, local_base)):
        rotary = {**((config.get("rope_parameters") or {}).get(kind) or {}), **(config.get("rope_scaling") or {})}
        require_supported_options(rotary, rope_type="default")
        bases[kind] = read_rotation(rotary, base)["rotary_base"]
    for kind in set(kinds) - {GLOBAL}:
        require_supported_options({"layer_types": kind}, layer_types=LOCAL)
    windows = tuple(window if kind == LOCAL else 0 for kind in kinds)
    return {"windows": windows, "rotary_bases": tuple(bases[kind] for kind in kinds)}


def map_transformer(
    net: PackedTransformer, modules: Mapping[str, str], stack: str, block: Mapping[str, str], in_shape: Shape = (1,)
) -> list[TensorMapping]:
    """Map the parameters of a transformer's sublayers to the weights and biases of Hugging Face modules.

    Args:
        net: The transformer. Parameters of sublayers that are not listed are left out.
        modules: The module of each sublayer outside the blocks, such as "tokens" or "norm".
        stack: The name of the list of blocks.
        block: The module of each sublayer of a block. Several modules, separated by spaces, are concatenated.
        in_shape: Any shape of a sample that the transformer accepts.
    """
    sources = {path: [module] for path, module in modules.items()}
    for i in range(net.depth):
        sources |= {f"block_{i}/{path}": [f"{stack}.{i}.{m}" for m in names.split()] for path, names in block.items()}
    mappings = []
    for name in net.declare_params(in_shape):
        path = re.sub(r"/(W|E|b|gamma|beta)$", "", name)
        if path in sources:
            own = (f"{each}.{'bias' if name.endswith(('/b', '/beta')) else 'weight'}" for each in sources[path])
            tensors = tuple(own)
            shares = (net.heads, *[net.key_heads or net.heads] * 2) if len(tensors) == 3 else ()
            mappings.append(TensorMapping(name, tensors, (1, 0) if name.endswith("/W") else None, shares=shares))
    return mappings


def map_encoder_decoder(net: Any, encoder: Modules, decoder: Modules, in_shape: Shape = (1,)) -> list[TensorMapping]:
    """Return the tensor mappings of an encoder-decoder model.

    `encoder` and `decoder` each hold the arguments `modules`, `stack` and `block` of `map_transformer`. `in_shape` is
    any sample shape that the encoder accepts.
    """
    inner = map_transformer(net.encoder, *encoder, in_shape)
    return map_transformer(net, *decoder) + [each._replace(parameter=f"encoder/{each.parameter}") for each in inner]


def merge_tied_embeddings(tensors: dict[str, Array], name: str) -> None:
    """Replace the encoder's and the decoder's token embeddings in `tensors` with one tensor `name`, in place.

    Raise ValueError if the embeddings differ.
    """
    for alias in [each for each in tensors if each.endswith("coder.embed_tokens.weight")]:
        table = tensors.pop(alias)
        if not np.array_equal(table, tensors.setdefault(name, table)):
            raise InvalidValueError(f"{alias} must equal the shared embeddings, but differs")

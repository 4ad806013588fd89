"""The supported architectures: how a transformers configuration and its tensors map to sparkdl layers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple, cast

from sparkdl import nn
from sparkdl._typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.encoders import TextEncoder, VisionTransformer
from sparkdl.nn.layers.packed_attention import RELATIVE_BUCKETS
from sparkdl.nn.layers.text_readers import TOKEN_TABLE

Config = Mapping[str, Any]

ACTIVATIONS = {"gelu": "gelu", "gelu_new": "gelu_tanh", "gelu_pytorch_tanh": "gelu_tanh", "relu": "relu"}
CHANNELS_LAST = (2, 3, 1, 0)  # (F, C, kh, kw) -> (kh, kw, C, F)
BERT_BLOCK = {
    "qkv": "attention.self.query attention.self.key attention.self.value",
    "out": "attention.output.dense",
    "norm1": "attention.output.LayerNorm",
    "up": "intermediate.dense",
    "down": "output.dense",
    "norm2": "output.LayerNorm",
}
DISTILBERT_BLOCK = {
    "qkv": "attention.q_lin attention.k_lin attention.v_lin",
    "out": "attention.out_lin",
    "norm1": "sa_layer_norm",
    "up": "ffn.lin1",
    "down": "ffn.lin2",
    "norm2": "output_layer_norm",
}
MPNET_BLOCK = BERT_BLOCK | {
    "qkv": "attention.attn.q attention.attn.k attention.attn.v",
    "out": "attention.attn.o",
    "norm1": "attention.LayerNorm",
}
VIT_BLOCK = BERT_BLOCK | {
    "qkv": "attention.attention.query attention.attention.key attention.attention.value",
    "norm1": "layernorm_before",
    "norm2": "layernorm_after",
}
DINOV2_BLOCK = VIT_BLOCK | {"norm1": "norm1", "up": "mlp.fc1", "down": "mlp.fc2", "norm2": "norm2"}


class TensorMapping(NamedTuple):
    """Describes how to build one sparkdl parameter from the tensors of a Hugging Face checkpoint.

    The tensors named in `sources` are concatenated and then transposed to the axis order `axes`. `shape` is the shape
    of that result. It is set only if it differs from the parameter's shape. `shares` are the relative lengths of the
    sources, if they differ.
    """

    parameter: str
    sources: tuple[str, ...]
    axes: tuple[int, ...] | None = None
    shape: Shape | None = None
    shares: tuple[int, ...] = ()


class Architecture(NamedTuple):
    """A supported family of Hugging Face models, such as BERT.

    In a checkpoint that also has a task head, the names of the encoder's tensors begin with `prefix`.
    """

    model_class: str
    prefix: str
    modality: str
    build: Callable[[Config], tuple[nn.Layer, list[TensorMapping]]]
    takes_lora: bool = True


def require_supported_options(config: Config, **supported: Any) -> None:
    """Raise ValueError if a Hugging Face configuration sets an option to a value other than the one in `supported`."""
    for key, value in supported.items():
        if config.get(key) not in (None, value):
            raise InvalidValueError(
                f"{key} must be {value!r}; got {config[key]!r} in config.json. Choose another model"
            )


def _read_transformer_options(config: Config) -> dict[str, Any]:
    """Read the hyperparameters common to all transformer architectures from a Hugging Face configuration."""
    require_supported_options(
        config, position_embedding_type="absolute", is_decoder=False, qkv_bias=True, pruned_heads={}
    )
    activation = config.get("hidden_act", "gelu")
    return {
        "width": config["hidden_size"],
        "depth": config["num_hidden_layers"],
        "heads": config["num_attention_heads"],
        "hidden": config["intermediate_size"],
        "activation": ACTIVATIONS.get(activation, activation),
        "eps": config.get("layer_norm_eps", 1e-12),
        "dropout": float(config.get("hidden_dropout_prob", 0.0)),
    }


def _map_weight_and_bias_names(path: str, *modules: str) -> Iterator[TensorMapping]:
    """Map the weight and bias of a dense or normalization layer to their Hugging Face tensor names."""
    weights, biases = (tuple(f"{module}.{name}" for module in modules) for name in ("weight", "bias"))
    if "norm" in path:
        yield from (TensorMapping(f"{path}/gamma", weights), TensorMapping(f"{path}/beta", biases))
    else:
        yield from (TensorMapping(f"{path}/W", weights, (1, 0)), TensorMapping(f"{path}/b", biases))


def _map_transformer_block_weight_names(
    depth: int, stack_prefix: str, module_names: Mapping[str, str]
) -> Iterator[TensorMapping]:
    """Map the parameters of `depth` transformer blocks to the Hugging Face tensors under `stack_prefix`.

    `module_names` maps each sublayer of a block to its Hugging Face modules, separated by spaces.
    """
    for i in range(depth):
        for name, modules in module_names.items():
            yield from _map_weight_and_bias_names(
                f"block_{i}/{name}", *(f"{stack_prefix}.layer.{i}.{module}" for module in modules.split())
            )


def _build_bert(
    config: Config, stack_prefix: str = "encoder", module_names: Mapping[str, str] = BERT_BLOCK, first_position: int = 0
) -> tuple[nn.Layer, list[TensorMapping]]:
    net = TextEncoder(
        vocabulary=config["vocab_size"],
        positions=config["max_position_embeddings"],
        first_position=first_position,
        token_types=config.get("type_vocab_size", 2),
        **_read_transformer_options(config),
    )
    tables = {TOKEN_TABLE: "word", "positions": "position"} | ({"types": "token_type"} if net.token_types else {})
    mappings = [TensorMapping(name, (f"embeddings.{table}_embeddings.weight",)) for name, table in tables.items()]
    return net, [
        *mappings,
        *_map_weight_and_bias_names("norm", "embeddings.LayerNorm"),
        *_map_transformer_block_weight_names(net.depth, stack_prefix, module_names),
    ]


def _build_roberta(config: Config) -> tuple[nn.Layer, list[TensorMapping]]:
    return _build_bert(config, first_position=config.get("pad_token_id", 1) + 1)


def _build_mpnet(config: Config) -> tuple[nn.Layer, list[TensorMapping]]:
    require_supported_options(config, relative_attention_num_buckets=RELATIVE_BUCKETS)
    net, mappings = _build_bert({**config, "type_vocab_size": 0}, module_names=MPNET_BLOCK, first_position=2)
    bias = TensorMapping("relative_bias", ("encoder.relative_attention_bias.weight",))
    return replace(cast(TextEncoder, net), relative_bias=True), [*mappings, bias]


def _build_distilbert(config: Config) -> tuple[nn.Layer, list[TensorMapping]]:
    keys = {"hidden_size": "dim", "num_hidden_layers": "n_layers", "num_attention_heads": "n_heads"}
    keys |= {"intermediate_size": "hidden_dim", "hidden_act": "activation", "hidden_dropout_prob": "dropout"}
    as_bert = {**config, **{bert: config[key] for bert, key in keys.items()}, "type_vocab_size": 0}
    return _build_bert(as_bert, "transformer", DISTILBERT_BLOCK)


def _build_vit(config: Config, module_names: Mapping[str, str] = VIT_BLOCK) -> tuple[nn.Layer, list[TensorMapping]]:
    require_supported_options(config, num_channels=3)
    net = VisionTransformer(patch=config["patch_size"], pooling="cls", **_read_transformer_options(config))
    tokens, patches = 1 + (config["image_size"] // net.patch) ** 2, "embeddings.patch_embeddings.projection"
    return net, [
        TensorMapping("class_token", ("embeddings.cls_token",), shape=(1, 1, net.width)),
        TensorMapping("positions", ("embeddings.position_embeddings",), shape=(1, tokens, net.width)),
        TensorMapping("patches/W", (f"{patches}.weight",), CHANNELS_LAST, (net.patch, net.patch, 3, net.width)),
        TensorMapping("patches/b", (f"{patches}.bias",)),
        *_map_weight_and_bias_names("norm", "layernorm"),
        *_map_transformer_block_weight_names(net.depth, "encoder", module_names),
    ]


def _build_dinov2(config: Config) -> tuple[nn.Layer, list[TensorMapping]]:
    require_supported_options(config, use_swiglu_ffn=False)
    hidden = int(config["hidden_size"] * config.get("mlp_ratio", 4))
    net, mappings = _build_vit({"layer_norm_eps": 1e-6, **config, "intermediate_size": hidden}, DINOV2_BLOCK)
    assert isinstance(net, VisionTransformer)
    scales = [
        TensorMapping(f"block_{i}/{name}/scale", (f"encoder.layer.{i}.layer_scale{j}.lambda1",))
        for i in range(net.depth)
        for j, name in enumerate(("out", "down"), 1)
    ]
    return replace(net, layer_scale=True), [*mappings, *scales]


def _build_resnet(config: Config) -> tuple[nn.Layer, list[TensorMapping]]:
    require_supported_options(
        config, num_channels=3, hidden_act="relu", downsample_in_first_stage=False, downsample_in_bottleneck=False
    )
    mappings = list[TensorMapping]()

    def build_conv_batch_norm(
        path: str, layer_index: int, module: str, filters: int, kernel: int, stride: int
    ) -> list[nn.Layer]:
        """Build a convolution with BatchNorm, and map their parameters to Hugging Face tensor names."""
        norm, source = f"{path}batch_norm_{layer_index + 1}", f"{module}.normalization"
        mappings.append(
            TensorMapping(f"{path}conv2d_{layer_index}/W", (f"{module}.convolution.weight",), CHANNELS_LAST)
        )
        mappings.extend(_map_weight_and_bias_names(norm, source))
        mappings.extend(TensorMapping(f"{norm}/{name}", (f"{source}.running_{name}",)) for name in ("mean", "var"))
        return [nn.Conv2D(filters, kernel, stride, kernel // 2, bias=False), nn.BatchNorm()]

    channels = config["embedding_size"]
    layers = [*build_conv_batch_norm("", 0, "embedder.embedder", channels, 7, 2), nn.ReLU(), nn.MaxPool2D(3, 2, 1)]
    for stage, (width, depth) in enumerate(zip(config["hidden_sizes"], config["depths"], strict=True)):
        for i in range(depth):
            path, module = f"residual_{len(layers)}", f"encoder.stages.{stage}.layers.{i}"
            stride, body, shortcut = 2 if stage and not i else 1, list[nn.Layer](), None
            convs = [(width, 3, stride), (width, 3, 1)]
            if config["layer_type"] == "bottleneck":
                convs = [(width // 4, 1, 1), (width // 4, 3, stride), (width, 1, 1)]
            for j, conv in enumerate(convs):
                body += [*build_conv_batch_norm(f"{path}/body/", len(body), f"{module}.layer.{j}", *conv), nn.ReLU()]
            if stride > 1 or channels != width:
                shortcut = nn.Sequential(
                    build_conv_batch_norm(f"{path}/shortcut/", 0, f"{module}.shortcut", width, 1, stride)
                )
            layers += [nn.Residual(nn.Sequential(body[:-1]), shortcut), nn.ReLU()]
            channels = width
    return nn.Sequential([*layers, nn.GlobalAvgPool()]), mappings


ARCHITECTURES = {  # by the model_type in config.json
    "bert": Architecture("BertModel", "bert.", "text", _build_bert),
    "distilbert": Architecture("DistilBertModel", "distilbert.", "text", _build_distilbert),
    "roberta": Architecture("RobertaModel", "roberta.", "text", _build_roberta),
    "xlm-roberta": Architecture("XLMRobertaModel", "roberta.", "text", _build_roberta),
    "mpnet": Architecture("MPNetModel", "mpnet.", "text", _build_mpnet),
    "resnet": Architecture("ResNetModel", "resnet.", "image", _build_resnet, takes_lora=False),
    "vit": Architecture("ViTModel", "vit.", "image", _build_vit),
    "dinov2": Architecture("Dinov2Model", "dinov2.", "image", _build_dinov2),
}

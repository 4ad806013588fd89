"""T5 (Raffel et al. 2020), with the gated MLP and the separate output layer of T5 1.1 and Flan-T5."""

from __future__ import annotations

from typing import Any

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.nn.layers.packed_attention import RELATIVE_BUCKETS, RELATIVE_DISTANCE
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Network,
    TensorMapping,
    map_encoder_decoder,
    merge_tied_embeddings,
    read_activation,
    require_supported_options,
)

POSITIONS = 1 << 15  # distances are relative, so only time and memory limit the length
SETTINGS = "layer_norm_epsilon|relative_attention_(num_buckets|max_distance)|is_gated_act|scale_decoder_outputs"
SELF_ATTENTION = {
    "norm1": "layer.0.layer_norm",
    "qkv": "layer.0.SelfAttention.q layer.0.SelfAttention.k layer.0.SelfAttention.v",
    "out": "layer.0.SelfAttention.o",
}
CROSS_ATTENTION = {
    "cross_norm": "layer.1.layer_norm",
    "cross_query": "layer.1.EncDecAttention.q",
    "cross_kv": "layer.1.EncDecAttention.k layer.1.EncDecAttention.v",
    "cross_out": "layer.1.EncDecAttention.o",
}


def _read_options(config: Config) -> dict[str, Any]:
    """Return the layer arguments that the encoder and the decoder share."""
    distances = {
        "relative_attention_num_buckets": RELATIVE_BUCKETS,
        "relative_attention_max_distance": RELATIVE_DISTANCE,
    }
    require_supported_options(config, is_decoder=False, is_encoder_decoder=True, **distances)
    projection = config.get("feed_forward_proj", "relu")
    activation = "gelu_new" if projection == "gated-gelu" else projection.removeprefix("gated-")
    sizes = {
        "vocabulary": "vocab_size",
        "width": "d_model",
        "hidden": "d_ff",
        "heads": "num_heads",
        "head_size": "d_kv",
    }
    return {name: config[key] for name, key in sizes.items()} | {
        "key_heads": config["num_heads"],
        "positions": POSITIONS,
        "activation": read_activation(config, "dense_act_fn", activation),
        "gated": config.get("is_gated_act", projection.startswith("gated-")),
        "eps": config.get("layer_norm_epsilon", 1e-6),
        "dropout": float(config.get("dropout_rate", 0.1)),
        "bias": False,
        "norm": "rms",
        "pre_norm": True,
        "learned_positions": False,
        "relative_bias": True,
        "attention_scale": 1.0,
    }


def _map_mlp(index: int, is_gated: bool) -> dict[str, str]:
    module = f"layer.{index}.DenseReluDense"
    up = f"{module}.wi_0 {module}.wi_1" if is_gated else f"{module}.wi"
    return {"norm2": f"layer.{index}.layer_norm", "up": up, "down": f"{module}.wo"}


def _scales_outputs(config: Config) -> bool:
    return bool(config.get("scale_decoder_outputs", config.get("tie_word_embeddings") is not False))


def build(config: Config) -> Network:
    """Build T5's encoder and decoder. Return the network with its tensor mappings."""
    options = _read_options(config)
    net = nn.EncoderDecoder(
        encoder=nn.TextEncoder(depth=config["num_layers"], pooling="none", **options),
        depth=config.get("num_decoder_layers") or config["num_layers"],
        start_token=config.get("decoder_start_token_id") or 0,
        rotary_base=0.0,
        tied=config.get("tie_word_embeddings") is not False,
        logit_scale=config["d_model"] ** -0.5 if _scales_outputs(config) else 1.0,
        **options,
    )
    modules = {"tokens": "shared", "norm": "decoder.final_layer_norm", "head": "lm_head"}
    mappings = map_encoder_decoder(
        net,
        encoder=({"norm": "encoder.final_layer_norm"}, "encoder.block", SELF_ATTENTION | _map_mlp(1, net.gated)),
        decoder=(modules, "decoder.block", SELF_ATTENTION | CROSS_ATTENTION | _map_mlp(2, net.gated)),
    )
    for path, half in (("encoder/", "encoder"), ("", "decoder")):
        tensor = f"{half}.block.0.layer.0.SelfAttention.relative_attention_bias.weight"
        mappings.append(TensorMapping(f"{path}relative_bias", (tensor,)))
    return net, mappings


def _adapt_tensors(config: dict[str, Any], tensors: dict[str, Array], _: int) -> None:
    config["scale_decoder_outputs"] = _scales_outputs(config)  # which stays if the output layer turns out to be untied
    merge_tied_embeddings(tensors, "shared.weight")
    tensors.setdefault("lm_head.weight", tensors["shared.weight"])


ARCHITECTURE = Architecture(
    "T5ForConditionalGeneration",
    "",
    "chat",
    build,
    model_type="t5",
    processor="T5Tokenizer",
    settings=SETTINGS,
    unused=r"decoder\.block\.0\.layer\.1\.EncDecAttention\.relative_attention_bias",
    adapt_tensors=_adapt_tensors,
    generator_classes="ForConditionalGeneration|T5Model|WithLMHeadModel",
)

"""DeBERTa-v3 (He et al. 2023), whose `model_type` is "deberta-v2": BERT with disentangled attention."""

from __future__ import annotations

import re
from typing import Any

from sparkdl import nn
from sparkdl.errors import InvalidValueError
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Layout,
    Network,
    map_transformer,
    require_supported_options,
)
from sparkdl.pretrained.families import bert

EMBEDDINGS = bert.EMBEDDINGS | {"distances": "encoder.rel_embeddings", "distance_norm": "encoder.LayerNorm"}
BLOCK = bert.BLOCK | {"qkv": "attention.self.query_proj attention.self.key_proj attention.self.value_proj"}
DEFAULTS: dict[str, Any] = {"layer_norm_eps": 1e-7, "type_vocab_size": 0, "hidden_dropout_prob": 0.1}
DEFAULTS |= {"position_biased_input": True, "relative_attention": False, "share_att_key": False, "norm_rel_ebd": "none"}
VERSION_3 = {"relative_attention": True, "share_att_key": True, "norm_rel_ebd": "layer_norm"}
MIN_BUCKETS = 4


def _build(config: Config) -> Network:
    config = DEFAULTS | dict(config)
    size = config["hidden_size"] // config["num_attention_heads"]
    require_supported_options(config, **VERSION_3, attention_head_size=size, embedding_size=config["hidden_size"])
    terms = config.get("pos_att_type") or []
    terms = sorted(re.findall(r"\w+", terms.lower()) if isinstance(terms, str) else terms)
    require_supported_options({"pos_att_type": terms}, pos_att_type=["c2p", "p2c"])
    if (buckets := config.get("position_buckets", -1)) < MIN_BUCKETS:
        raise InvalidValueError(f"position_buckets must be at least {MIN_BUCKETS}; got {buckets}")
    farthest = config.get("max_relative_positions", -1)
    net = bert.build_encoder(
        config,
        learned_positions=bool(config["position_biased_input"]),
        distance_buckets=buckets,
        max_distance=farthest if farthest > 0 else config["max_position_embeddings"],
        attention_scale=(3 * size) ** -0.5,  # a score has three terms
        has_outliers=True,
    )
    return net, map_transformer(net, EMBEDDINGS, "encoder.layer", BLOCK)


def _describe_classifier(config: Config) -> Layout:
    require_supported_options(config, pooler_hidden_act="gelu", pooler_hidden_size=config["hidden_size"])
    return Layout(hidden="pooler.dense", activation=nn.GELU())


ARCHITECTURE = Architecture(
    "DebertaV2Model",
    "deberta.",
    "text",
    _build,
    model_type="deberta-v2",
    classifier=_describe_classifier,
    processor="DebertaV2Tokenizer",
    settings=f"{bert.SETTINGS}|{'|'.join(VERSION_3)}|position_biased_input|max_relative_positions|pooler_hidden_act"
    "|attention_head_size|embedding_size|conv_act",
    unused=r"(lm|mask)_predictions|embeddings\.(position_embeddings|word_embeddings\._weight)",
)

"""DistilBERT (Sanh et al. 2019): BERT with different tensor names, and without token type embeddings."""

from __future__ import annotations

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    Config,
    Layout,
    Network,
    map_transformer,
)
from sparkdl.pretrained.families import bert

KEYS = {"hidden_size": "dim", "num_hidden_layers": "n_layers", "num_attention_heads": "n_heads"}
KEYS |= {"intermediate_size": "hidden_dim", "hidden_act": "activation", "hidden_dropout_prob": "dropout"}
BLOCK = {
    "qkv": "attention.q_lin attention.k_lin attention.v_lin",
    "out": "attention.out_lin",
    "norm1": "sa_layer_norm",
    "up": "ffn.lin1",
    "down": "ffn.lin2",
    "norm2": "output_layer_norm",
}


def _build(config: Config) -> Network:
    net = bert.build_encoder({**config, **{name: config[key] for name, key in KEYS.items()}}, token_types=0)
    return net, map_transformer(net, bert.EMBEDDINGS, "transformer.layer", BLOCK)


ARCHITECTURE = bert.ARCHITECTURE._replace(
    model_type="distilbert",
    model_class="DistilBertModel",
    prefix="distilbert.",
    build=_build,
    classifier=lambda _: Layout(hidden="pre_classifier", activation=nn.ReLU()),
)

"""MPNet (Song et al. 2020): RoBERTa with a relative bias of the attention scores."""

from __future__ import annotations

from sparkdl.nn.layers.packed_attention import RELATIVE_BUCKETS
from sparkdl.pretrained.architectures import (
    Config,
    Network,
    map_transformer,
    require_supported_options,
)
from sparkdl.pretrained.families import bert, xlm_roberta

BLOCK = bert.BLOCK | {
    "qkv": "attention.attn.q attention.attn.k attention.attn.v",
    "out": "attention.attn.o",
    "norm1": "attention.LayerNorm",
}
EMBEDDINGS = bert.EMBEDDINGS | {"relative_bias": "encoder.relative_attention_bias"}


def _build(config: Config) -> Network:
    require_supported_options(config, relative_attention_num_buckets=RELATIVE_BUCKETS)
    net = bert.build_encoder(config, token_types=0, first_position=2, relative_bias=True)
    return net, map_transformer(net, EMBEDDINGS, "encoder.layer", BLOCK)


ARCHITECTURE = xlm_roberta.ARCHITECTURE._replace(
    model_type="mpnet", model_class="MPNetModel", prefix="mpnet.", build=_build, processor="MPNetTokenizer"
)

"""ELECTRA (Clark et al. 2020): BERT whose embeddings may be narrower than its blocks."""

from __future__ import annotations

from sparkdl import nn
from sparkdl.pretrained.architectures import (
    Architecture,
    Config,
    Layout,
    Network,
    map_transformer,
)
from sparkdl.pretrained.families import bert

EMBEDDINGS = bert.EMBEDDINGS | {"projection": "embeddings_project"}


def _build(config: Config) -> Network:
    size = config.get("embedding_size", 128)
    net = bert.build_encoder(config, embedding_width=0 if size == config["hidden_size"] else size)
    return net, map_transformer(net, EMBEDDINGS, "encoder.layer", bert.BLOCK)


ARCHITECTURE = Architecture(
    "ElectraModel",
    "electra.",
    "text",
    _build,
    model_type="electra",
    classifier=lambda _: Layout(output="classifier.out_proj", hidden="classifier.dense", activation=nn.GELU()),
    processor="BertTokenizer",
    settings=f"{bert.SETTINGS}|embedding_size|summary_activation",
    unused="discriminator_predictions|generator_|embeddings_project",
)

"""RoBERTa (Liu et al. 2019): BERT whose positions start after the ID of the padding token."""

from __future__ import annotations

from sparkdl.pretrained.architectures import (
    Layout,
)
from sparkdl.pretrained.families import bert

ARCHITECTURE = bert.ARCHITECTURE._replace(
    model_type="roberta",
    model_class="RobertaModel",
    prefix="roberta.",
    build=lambda config: bert.build(config, first_position=config.get("pad_token_id", 1) + 1),
    classifier=lambda _: Layout(output="classifier.out_proj", hidden="classifier.dense"),
    processor="RobertaTokenizer",
    needs_prefix_space=True,
)

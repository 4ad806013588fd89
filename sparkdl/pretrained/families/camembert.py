"""CamemBERT (Martin et al. 2020): RoBERTa with a French SentencePiece vocabulary."""

from __future__ import annotations

from sparkdl.pretrained.families import bert, xlm_roberta

ARCHITECTURE = xlm_roberta.ARCHITECTURE._replace(
    model_type="camembert",
    model_class="CamembertModel",
    processor="CamembertTokenizer",
    settings=bert.SETTINGS,
    is_strict=True,
)

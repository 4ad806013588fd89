"""XLM-RoBERTa (Conneau et al. 2020): RoBERTa with a multilingual SentencePiece vocabulary."""

from __future__ import annotations

from sparkdl.pretrained.families import roberta

ARCHITECTURE = roberta.ARCHITECTURE._replace(
    model_type="xlm-roberta", model_class="XLMRobertaModel", processor="XLMRobertaTokenizer", needs_prefix_space=False
)

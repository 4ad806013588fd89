"""mT5 (Xue et al. 2021): T5 1.1 with a multilingual vocabulary."""

from __future__ import annotations

from sparkdl.pretrained.families import t5

ARCHITECTURE = t5.ARCHITECTURE._replace(
    model_type="mt5",
    model_class="MT5ForConditionalGeneration",
    build=lambda config: t5.build({"feed_forward_proj": "gated-gelu", **config, "scale_decoder_outputs": False}),
)

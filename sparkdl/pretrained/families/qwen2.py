"""Qwen2 (Yang et al. 2024): Llama whose queries, keys and values have a bias."""

from __future__ import annotations

from functools import partial

from sparkdl.pretrained.families import llama

ARCHITECTURE = llama.ARCHITECTURE._replace(
    model_type="qwen2",
    model_class="Qwen2ForCausalLM",
    build=partial(llama.build, qkv_bias=True),
    settings=f"{llama.SETTINGS}|sliding_window|max_window_layers|layer_types",  # which need use_sliding_window
)

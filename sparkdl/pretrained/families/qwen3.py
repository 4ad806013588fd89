"""Qwen3 (Yang et al. 2025): Llama that normalizes each head of the queries and keys."""

from __future__ import annotations

from functools import partial

from sparkdl.pretrained.families import llama, qwen2

ARCHITECTURE = qwen2.ARCHITECTURE._replace(
    model_type="qwen3", model_class="Qwen3ForCausalLM", build=partial(llama.build, head_norms=True)
)

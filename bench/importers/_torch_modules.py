"""The PyTorch modules of imported.py, with one minibatch for each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
import torchvision
import transformers
from torch import nn

TABLES = 26
TABLE_ROWS = 4000
BAG = 4
WIDTH = 32
VOCABULARY = 8192


class Workload(NamedTuple):
    """A module's constructor, and a function that draws its arguments and the column "labels"."""

    build: Callable[[], nn.Module]
    draw: Callable[[np.random.Generator], dict[str, Any]]


class DLRM(nn.Module):
    """The recommendation model of Naumov et al. (2019): bags of embeddings, their dot products, and two MLPs."""

    def __init__(self) -> None:
        super().__init__()
        self.bags = nn.ModuleList(nn.EmbeddingBag(TABLE_ROWS, WIDTH, mode="sum") for _ in range(TABLES))
        self.bottom = nn.Sequential(nn.Linear(13, 256), nn.ReLU(), nn.Linear(256, WIDTH), nn.ReLU())
        pairs = TABLES * (TABLES + 1) // 2
        self.top = nn.Sequential(nn.Linear(WIDTH + pairs, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU())
        self.head = nn.Linear(128, 2)
        self.register_buffer("pairs", torch.tril_indices(TABLES + 1, TABLES + 1, -1), persistent=False)

    def forward(self, numbers: Any, ids: Any) -> Any:
        """Compute logits from numbers (N, 13) and ids (N, TABLES, BAG)."""
        dense = self.bottom(numbers)
        vectors = torch.stack([dense, *(bag(ids[:, i]) for i, bag in enumerate(self.bags))], 1)
        products = torch.bmm(vectors, vectors.transpose(1, 2))[:, self.pairs[0], self.pairs[1]]
        return self.head(self.top(torch.cat([dense, products], 1)))


def draw_clicks(rng: np.random.Generator) -> dict[str, Any]:
    """Draw 512 rows of numbers and ids."""
    numbers = rng.standard_normal((512, 13), np.float32)
    return {"numbers": numbers, "ids": rng.integers(TABLE_ROWS, size=(512, TABLES, BAG)), "labels": np.arange(512) % 2}


def draw_tokens(rng: np.random.Generator) -> dict[str, Any]:
    """Draw 8 sequences of 128 tokens, which are their own labels."""
    ids = rng.integers(1, VOCABULARY, (8, 128))
    return {"input_ids": ids, "labels": ids}


def draw_images(rng: np.random.Generator) -> dict[str, Any]:
    """Draw 20 images of 64 x 64 pixels in 10 classes."""
    return {"x": rng.standard_normal((20, 3, 64, 64), np.float32), "labels": np.arange(20) % 10}


def build_gpt2() -> nn.Module:
    """Build a GPT-2 of four layers, 256 wide, with its usual dropout."""
    sizes = {"n_layer": 4, "n_embd": 256, "n_head": 4, "n_positions": 128, "vocab_size": VOCABULARY}
    return transformers.GPT2LMHeadModel(
        transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, use_cache=False)
    )


def build_llama() -> nn.Module:
    """Build a Llama of four layers, 256 wide, with grouped queries."""
    sizes = {"num_hidden_layers": 4, "hidden_size": 256, "intermediate_size": 704, "vocab_size": VOCABULARY}
    config = transformers.LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2, use_cache=False)
    return transformers.LlamaForCausalLM(config)


WORKLOADS = {
    "dlrm": Workload(DLRM, draw_clicks),
    "gpt2": Workload(build_gpt2, draw_tokens),
    "llama": Workload(build_llama, draw_tokens),
    "resnet18": Workload(lambda: torchvision.models.resnet18(num_classes=10), draw_images),
    "mobilenet_v3": Workload(lambda: torchvision.models.mobilenet_v3_large(num_classes=10), draw_images),
    "convnext": Workload(lambda: torchvision.models.convnext_tiny(num_classes=10), draw_images),
}

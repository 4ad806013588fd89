"""A language model's weights on a device, and its passes over whole prompts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.checks import raise_failed_check
from sparkdl.device.passes import HostRows, Pass, upload, upload_arrays
from sparkdl.device.transformer import models
from sparkdl.device.transformer.blocks import Blocks, scale
from sparkdl.device.transformer.packing import Bounds, Packing, pack_lengths, pad_to
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.encoder_decoder import select_encoder
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.param_tree import iter_parameters, map_parameters
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.packed_histories import concat_ranges

PASS_TOKENS = 32_768
SAMPLED_WEIGHTS = 4096


class DeviceMemory(NamedTuple):
    """The encoder's outputs `states` (T, D), with each row's first index in them and its token count."""

    states: Tensor
    starts: Array
    counts: Array

    def select(self, rows: Any) -> DeviceMemory:
        """Return the memory of only these rows, which shares the states."""
        return DeviceMemory(self.states, self.starts[rows], self.counts[rows])


def choose_dtype(net: Any, p: Params, precision: str, stored: str, device: torch.device) -> torch.dtype:
    """Return the type in which to generate.

    `precision` is "float32", "bfloat16", or "auto". On a GPU, "auto" means bfloat16 for int8 weights, and otherwise the
    type `stored` of the checkpoint, unless training has made its weights more precise.
    """
    W = p["block_0"]["qkv"]["W"]
    if W.dtype == np.float64:
        return torch.float64
    if precision != "auto" or device.type != "cuda":
        return torch.bfloat16 if precision == "bfloat16" else torch.float32
    usable = {"bfloat16": torch.bfloat16} if torch.cuda.get_device_capability(device) >= (8, 0) else {}
    if isinstance(W, Int8Matrix):
        return usable.get("bfloat16", torch.float32)
    usable |= {} if net.relative_bias else {"float16": torch.float16}  # in which T5 overflows
    dtype = usable.get(stored, torch.float32)
    sample = torch.tensor(W.flat[:SAMPLED_WEIGHTS])
    return dtype if sample.to(dtype).float().equal(sample) else torch.float32


def iter_passes(sizes: Array, tokens: int) -> Iterator[slice]:
    """Divide rows of these token counts into passes of at most so many tokens with padding, or of one row."""
    start = 0
    while start < len(sizes):
        padded = np.maximum.accumulate(sizes[start:]) * np.arange(1, len(sizes) - start + 1)
        count = max(1, int(np.count_nonzero(padded <= tokens)))
        yield slice(start, start + count)
        start += count


class DeviceWeights:
    """A language model with all of its parameters in one type. `is_checked` says whether a step has been verified."""

    def __init__(self, net: Any, p: Params, dtype: torch.dtype, device: torch.device) -> None:
        self.net = net
        self.dtype = dtype
        self.device = device
        self.is_checked = False
        self.p = map_parameters(p, (upload(np.asarray(value), device).to(dtype) for _, value, _ in iter_parameters(p)))
        self.size_bytes = sum(value.nbytes for _, value, _ in iter_parameters(self.p))
        table = models.get_output_table(net, self.p)
        self._table = F.pad(table, (0, 0, 0, extra)) if (extra := -len(table) % models.ALIGNMENT) else table

    def start_pass(self) -> Pass:
        """Create the state of a pass."""
        return Pass(self.device, self.dtype, Ctx(keep=False))

    def run(self, blocks: Blocks) -> Tensor:
        """Return the final states of the decoder's blocks for the tokens of their packing."""
        return blocks.run(self.p, models.embed(self.net, self.p, None, blocks.packing, blocks.c))

    def compute_logits(self, h: Tensor) -> Tensor:
        """h (R, D) -> (R, V), in at least 32 bits."""
        logits = F.linear(scale(h, self.net.logit_scale), self._table)[:, : self.net.vocabulary]
        return logits.to(torch.promote_types(self.dtype, torch.float32)).contiguous()

    def encode(self, sources: Array, counts: Array, tokens: int) -> DeviceMemory:
        """Run the encoder on its inputs, which have `counts` tokens, in passes of up to `tokens`."""
        net, c = self.net, self.start_pass()
        is_speech = isinstance(net, SpeechDecoder)
        encoder = replace(net.adapted_encoder, padding_stride=1) if is_speech else net.adapted_encoder
        parts = []
        for rows in iter_passes(counts, tokens):
            longest = int(counts[rows].max())
            x = HostRows.from_batch(sources[rows] if is_speech else sources[rows, :longest])
            states, _ = models.compute_results(encoder, select_encoder(self.p), x, longest, c)
            parts.append(states[: counts[rows].sum()])
        raise_failed_check(c)
        return DeviceMemory(torch.cat(parts), np.cumsum(counts) - counts, counts)

    def read_prompts(
        self, prompts: Array, memory: DeviceMemory | None, create: Callable[..., Blocks] = Blocks
    ) -> Tensor:
        """Return the final state (N, D) of each of the prompts (N, L), which are padded with -1."""
        lengths = (prompts >= 0).sum(axis=1)
        packing = pack_lengths(self.net, Bounds(prompts.shape[1], True), lengths)
        tokens = pad_to(prompts[prompts >= 0] + 1, len(packing.owners))
        packing = packing._replace(tokens=tokens, kept=np.cumsum(lengths) - 1)
        c = self.start_pass()
        h = self.run(create(self.net, self._upload(packing), c, None if memory is None else self._pack(memory)))
        raise_failed_check(c)
        return h

    def _pack(self, memory: DeviceMemory) -> tuple[Tensor, Packing]:
        packing = pack_lengths(self.net, Bounds(int(memory.counts.max()), True), memory.counts)
        indices = pad_to(concat_ranges(memory.starts, memory.counts), len(packing.owners))
        return memory.states.index_select(0, upload(indices, self.device)), self._upload(packing)

    def _upload(self, packing: Packing) -> Any:
        return upload_arrays(packing._replace(owners=None, places=None), self.device)

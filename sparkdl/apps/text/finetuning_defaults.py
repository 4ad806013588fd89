"""Defaults for fine-tuning pretrained encoders.

Many workers need few, large updates. AdamW then loses accuracy, and Muon on the adapters does not. The part `updates`
of `bench/deep/finetune.py` compares both.
"""

from __future__ import annotations

import glob
import math
from dataclasses import replace
from typing import NamedTuple

from sparkdl.data import DataInfo
from sparkdl.defaults.components import FitComponents
from sparkdl.defaults.large_batch import set_batch_size
from sparkdl.defaults.omissions import apply_defaults
from sparkdl.defaults.sources import Source
from sparkdl.nn import Layer
from sparkdl.nn.layers.encoders import ImageEncoder, find_encoders
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.optim import AdamW, Muon, Polynomial, WarmUp
from sparkdl.train import FitSpec, Training

SOURCE = Source("fine-tuned encoders", __name__)
EPOCHS = 2
WARM_UP_FRACTION = 0.1
# wider transformers get a proportionally lower rate
FULL_LR = 5e-5
FULL_LR_WIDTH = 384
LORA_LR = 5e-4
RESNET_LR = 5e-5
NEW_LAYER_LR = 1e-3

FEW_UPDATES = Source("few, large updates of adapters", __name__)
ADAPTERS = "*/lora_?"
MIN_ROWS = 4800  # on fewer, small batches with AdamW are more accurate
MIN_UPDATES = 75
MIN_UPDATES_SAMPLES = 20_000  # beyond this many rows in all epochs, the updates grow with their cube root
MIN_LARGE_BATCH = 128
MAX_LARGE_BATCH = 4096
RATE_UPDATES = 100  # the length of a fit that gets the rates as they are
MAX_RATE_FACTOR = 2.0
MOMENTUM = 0.8  # few updates cannot average over many


class Rates(NamedTuple):
    """The learning rates of LoRA adapters, of a whole transformer and of the other layers."""

    lora: float = LORA_LR
    full: float = FULL_LR
    others: float = NEW_LAYER_LR
    scales_lora: bool = False  # whether the rate of adapters also falls with the width


COLUMN_RATES = Rates()


def fill_finetuning_defaults(
    net: Layer, info: DataInfo, components: FitComponents, own: Rates = COLUMN_RATES
) -> FitComponents:
    """Fill in fine-tuning defaults for the optimizer, schedule and epochs if the network has a pretrained encoder."""
    encoders = find_encoders(net, info.shape)
    if not encoders:
        return components
    lrs = {f"{glob.escape(prefix)}*": _choose_finetuning_lr(child.layer, own) for prefix, child in encoders.items()}
    base = min(lrs.values())
    training = apply_defaults(components.training, epochs=EPOCHS)
    rates = {pattern: lr / base for pattern, lr in (lrs | {"*": own.others}).items()}
    return components._replace(
        optimizer=components.optimizer or AdamW(base, weight_decay=0.0, rates=rates),
        schedule=components.schedule or _build_schedule(training),
        training=training,
    )


def choose_large_batch_size(rows: int, epochs: int) -> int:
    """Return the largest power of two that leaves enough updates."""
    samples = rows * min(epochs, EPOCHS)
    updates = MIN_UPDATES * max(samples / MIN_UPDATES_SAMPLES, 1.0) ** (1 / 3)
    return min(1 << int(math.log2(max(samples / updates, 1.0))), MAX_LARGE_BATCH)


def take_few_updates(small: FitSpec, training: Training, batch_size: int, own: Rates) -> FitSpec:
    """Return the fit of one encoder's adapters with this batch size and Muon.

    Muon's updates all have the same size, so their noise adds up like a random walk. The rates therefore fall with the
    square root of the number of updates, whether the rows, the epochs or the batch size have raised it.
    """
    training = set_batch_size(training, batch_size, small.info, small.model)
    updates = replace(small, training=training).total_steps
    factor = min(math.sqrt(RATE_UPDATES / updates), MAX_RATE_FACTOR)
    (encoder,) = find_encoders(small.model.net, small.info.shape).values()
    lr = _choose_finetuning_lr(encoder.layer, own)
    rates = {ADAPTERS: 1.0, "*": own.others / lr}
    return replace(
        small,
        optimizer=Muon(factor * lr, weight_decay=0.0, momentum=MOMENTUM, matrices=(ADAPTERS,), rates=rates),
        schedule=_build_schedule(training),
        training=training,
        update_settings=(small.optimizer.lr, small.training.batch_size),
        _local_steps=small.local_steps._replace(batch_factor=1),  # a larger batch would leave too few updates
    )


def _build_schedule(training: Training) -> WarmUp:
    return WarmUp(epochs=WARM_UP_FRACTION * training.epochs, then=Polynomial())


def _choose_finetuning_lr(encoder: Layer, rates: Rates) -> float:
    body = encoder.body if isinstance(encoder, ImageEncoder) else encoder
    if not isinstance(body, PackedTransformer):
        return RESNET_LR
    factor = min(1.0, FULL_LR_WIDTH / body.width)
    if not body.lora_rank:
        return rates.full * factor
    return rates.lora * factor if rates.scales_lora else rates.lora

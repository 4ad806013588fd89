"""Defaults for fine-tuning pretrained encoders."""

from __future__ import annotations

import glob
from typing import NamedTuple

from sparkdl._base.omissions import apply_defaults
from sparkdl._base.sources import SettingSource
from sparkdl.data import DataInfo
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.nn import Layer
from sparkdl.nn.layers.encoders import ImageEncoder, find_encoders
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.optim import AdamW, Polynomial, WarmUp
from sparkdl.train.config import Training

SOURCE = SettingSource("fine-tuned encoders", __name__)
EPOCHS = 2
WARM_UP_FRACTION = 0.1
# wider transformers get a proportionally lower rate
FULL_LR = 5e-5
FULL_LR_WIDTH = 384
LORA_LR = 5e-4
RESNET_LR = 5e-5
NEW_LAYER_LR = 1e-3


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
    lrs = {f"{glob.escape(prefix)}*": choose_finetuning_lr(child.layer, own) for prefix, child in encoders.items()}
    base = min(lrs.values())
    training = apply_defaults(components.training, epochs=EPOCHS)
    rates = {pattern: lr / base for pattern, lr in (lrs | {"*": own.others}).items()}
    optimizer = components.optimizer or AdamW(base, weight_decay=0.0, rates=rates)
    schedule = components.schedule or build_finetuning_schedule(training)
    return components._replace(optimizer=optimizer, schedule=schedule, training=training)


def build_finetuning_schedule(training: Training) -> WarmUp:
    """Return a warm-up followed by a linear decay."""
    return WarmUp(epochs=WARM_UP_FRACTION * training.resolved_epochs, then=Polynomial())


def choose_finetuning_lr(encoder: Layer, rates: Rates) -> float:
    """Return the learning rate of an encoder's adapters, or of its own weights if it has no adapters."""
    body = encoder.body if isinstance(encoder, ImageEncoder) else encoder
    if not isinstance(body, PackedTransformer):
        return RESNET_LR
    factor = min(1.0, FULL_LR_WIDTH / body.width)
    if not body.lora_rank:
        return rates.full * factor
    return rates.lora * factor if rates.scales_lora else rates.lora

"""The rules that derive the hyperparameters of the "tabular" preset from the size of a data set and its task.

Stored models resume and fine-tune with the rules of their `DataSpec.defaults_version`, so released rules never change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from sparkdl.data import DataInfo

__all__ = ["MANY_COLUMNS", "Hyperparameters", "select_hyperparameters"]

FEW_ROWS, MANY_ROWS = 10_000, 100_000
MANY_COLUMNS, MANY_CLASSES = 64, 10
NUMBERS = "table_embedding_*/numbers"


class Hyperparameters(NamedTuple):
    """Hyperparameters for one data set.

    `updates` is the step budget from which the epochs are derived, `rates` holds learning rate multipliers by parameter
    name, and `patience_share` is the patience of early stopping as a share of the epochs.
    """

    members: int
    hidden: int
    batch_size: int
    lr: float
    updates: int
    dim: int
    dropout: float
    rates: Mapping[str, float]
    weight_decay: float
    beta2: float
    max_epochs: int
    min_epochs: int = 3
    patience_share: float = 0.0
    label_smoothing: float = 0.0


def select_hyperparameters(info: DataInfo) -> Hyperparameters:
    """Choose the tabular network's hyperparameters from the numbers of rows, columns and classes.

    The high learning rate and Adam's low beta2 follow arXiv:2407.04491.
    """
    rows, wide = info.train_rows + info.valid_rows, len(info.spec.features) > MANY_COLUMNS
    classes = 0 if info.labels is None else len(info.labels.classes)
    if info.spec.defaults_version == 1:
        return _select_legacy_hyperparameters(rows, wide, classes)
    scale = min(1.0, MANY_ROWS / rows)  # beyond MANY_ROWS, the number of updates grows with the rows
    return Hyperparameters(
        members=4 if rows < FEW_ROWS else 2,
        hidden=192 if classes > MANY_CLASSES else 128,
        batch_size=512 if rows > MANY_ROWS else min(max(32 * (rows // 512), 32), 256),
        lr=0.003 if wide or rows > MANY_ROWS else 0.015,
        updates=500 if rows < FEW_ROWS else 800 if classes == 2 or wide else 1200,
        dim=4 if wide else 8,
        dropout=0.1 if classes else 0.0,
        # A fast output bias learns the class frequencies. Otherwise the hidden units do, and die on a rare class.
        rates={f"{NUMBERS}/w": 1.0 if wide else 2.0, f"{NUMBERS}/l": 10.0 if wide else 5.0, "member_dense_*/b": 10.0},
        weight_decay=0.1 * scale,
        beta2=0.95,
        max_epochs=30,
        patience_share=0.4,  # much of the gain comes late, when the learning rate has decayed
    )


def _select_legacy_hyperparameters(num_rows: int, has_many_columns: bool, num_classes: int) -> Hyperparameters:
    large = (1, 128, 512, 8e-3, 450) if num_classes else (4, 128, 256, 2e-3, 900)
    members, hidden, batch_size, lr, updates = (8, 256, 128, 5e-3, 900) if num_rows < FEW_ROWS else large
    return Hyperparameters(
        members=members,
        hidden=hidden,
        batch_size=batch_size,
        lr=lr,
        updates=updates,
        dim=8 if has_many_columns else 16,
        dropout=0.1 if num_classes else 0.0,
        rates={f"{NUMBERS}/*": 10.0},
        weight_decay=0.01,
        beta2=0.999,
        max_epochs=25,
        label_smoothing=0.1 if num_classes > 2 else 0.0,
    )

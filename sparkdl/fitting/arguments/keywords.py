"""The keywords of `fit` that abbreviate a setting, and hints for the keywords of other frameworks."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from dataclasses import fields, replace
from typing import Any

from sparkdl._base.hints import PRETRAINED_KEYWORDS, WITHOUT
from sparkdl._base.omissions import apply_defaults
from sparkdl.api.specs import require_agreement
from sparkdl.config.choices import PRETRAINED_HINT, describe_pretrained
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.settings import resolve_training_options
from sparkdl.fitting.plan.resume import CheckpointPlan
from sparkdl.train.config import Training

# Keywords that `fit` takes in other frameworks, and where they belong here.
ARGUMENT_HINTS = {
    **PRETRAINED_KEYWORDS,
    **{f.name: f'spec={{"{f.name}": ...}}, or set it in your DataSpec' for f in fields(DataSpec)},
    **{f.name: f"checkpoints=sparkdl.CheckpointPlan({f.name}=...)" for f in fields(CheckpointPlan)},
    **{f.name: f"training=sparkdl.Training({f.name}=...)" for f in fields(Training)},
    **{name: f'net={{"name": "mlp", "{name}": ...}}' for name in ("hidden", "dropout")},
    "x y": 'fit((x, y)) for arrays, or fit(df, label="column") for a table',
    "verbose quiet": "callbacks=[sparkdl.Progress(quiet=True)] to hide the progress",
    "early_stopping early_stopping_rounds patience": "callbacks=[sparkdl.EarlyStopping(patience=...)]",
    "time_budget_s time_limit": "callbacks=[sparkdl.train.TimeBudget(seconds)]",
    **{name: f'net={{"name": NAME, "{name}": ...}}' for name in inspect.signature(describe_pretrained).parameters},
    "peft_config lora_config lora_alpha": 'net={"name": NAME, "lora_rank": ...}',
    "max_seq_length": 'net={"name": NAME, "max_length": ...}',
    "args": "epochs=..., batch_size=..., lr=... and training={...}",
    "warmup_steps warmup_ratio lr_scheduler_type": 'schedule={"name": ...}',
    "output_dir": "model.save(path) after the fit, or checkpoints=path",
    "compute_metrics": 'metrics=["f1", ...]',
    "tokenizer processing_class data_collator num_labels": f"{WITHOUT} the fit derives that itself",
    "pretrained": PRETRAINED_HINT,
    "target": "label=...",
    "text": 'features=... for the column of texts, or spec={"text": ...} for columns of a file that must stay strings',
    "weight": 'spec={"weight": "column"}, with the name of a column of sample weights',
    "class_weight": 'loss={"name": "cross_entropy", "class_weights": [...]}, in the order of the classes',
    "weight_decay": 'optimizer={"weight_decay": ...}',
    "momentum": 'optimizer={"name": "sgd", "momentum": ...}',
    "shuffle": "the call without it, because every epoch shuffles the rows",
}


def merge_training(training: Training | Mapping[str, Any] | None, **keywords: int | None) -> Training:
    """Return the training options with those `keywords` that are not None. Raise ConfigError for a conflict."""
    given = {name: value for name, value in keywords.items() if value is not None}
    if given.get("epochs") == 0:
        raise ConfigError("epochs must be at least 1; got 0. To score without training, call sparkdl.from_pretrained.")
    checked = resolve_training_options(given)
    merged = apply_defaults(resolve_training_options(training), **{name: getattr(checked, name) for name in given})
    for name, value in given.items():
        require_agreement(name, value, "training", getattr(merged, name))
    return merged


def merge_learning_rate(optimizer: Any, lr: float | None) -> Any:
    """Return the optimizer argument with the rate `lr`, unless that is None. Raise ConfigError for a conflict."""
    if lr is None:
        return optimizer
    if not isinstance(optimizer, str | Mapping | None):
        raise ConfigError(
            f"An optimizer object has its own learning rate; got one and lr={lr!r}. Pass lr to its constructor, or "
            'name the optimizer, as in optimizer="adam".'
        )
    lr = lr.item() if hasattr(lr, "item") else lr
    keys: dict[str, Any] = {"name": optimizer} if isinstance(optimizer, str) else dict(optimizer or {})
    require_agreement("lr", lr, "optimizer", keys.setdefault("lr", lr))
    return keys


def keep_recipe(training: Training, optimizer: Any, weights: Any) -> Training:
    """Enable `training.recipe` if it is omitted, and the user passes only `weights` or optimizer keys such as `lr`."""
    sets_keys = isinstance(optimizer, Mapping) and "name" not in optimizer
    fine_tunes = optimizer is None and weights is not None
    return replace(training, recipe=True) if (sets_keys or fine_tunes) and training.recipe is None else training

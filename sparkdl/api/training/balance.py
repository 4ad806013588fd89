"""Deciding whether a fit balances each minibatch among the workers by token count.

A fit is not balanced if it has batch normalization, a fine-tuned image encoder or a teacher for distillation, or if its
defaults are older than version 10.
"""

from __future__ import annotations

from sparkdl.data.vision.augmenter import find_tuned_images
from sparkdl.defaults.balance import BALANCE
from sparkdl.nn import BatchNorm
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.train import FitSpec


def has_large_batches(task: FitSpec) -> bool:
    """Return whether the training set and the global batch are large enough to balance tokens among workers."""
    rules = BALANCE.select(task.info.spec)
    update_rows = task.training.batch_size * task.training.accumulate
    return task.info.train_rows >= rules.least_rows and update_rows >= rules.least_batch


def can_balance(task: FitSpec, strategy: Strategy | None) -> bool:
    """Return whether a fit can balance its minibatches among the workers by token count."""
    info = task.info
    if info.lengths is None or not has_large_batches(task):
        return False
    if task.teacher is not None:  # each worker keeps the teacher's predictions for its own rows
        return False
    # Images and batch normalization need equal numbers of rows instead.
    layers = iter_layers(task.model.net, task.model.in_shape)
    if find_tuned_images(info) or any(isinstance(layer, BatchNorm) for layer, _ in layers):
        return False
    # Virtual workers promise the same weights under every strategy that has them.
    return is_built_in(strategy) and (get_traits(strategy).balances_tokens or bool(task.training.virtual_workers))

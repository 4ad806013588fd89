"""Deciding whether a fit balances each minibatch among the workers by token count.

A fit is not balanced on a device, or if it has batch normalization, a fine-tuned image encoder or a teacher.
"""

from __future__ import annotations

from sparkdl.columns.vision.augmenter import find_tuned_images
from sparkdl.nn import BatchNorm
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.strategies import Strategy
from sparkdl.strategies.traits import get_traits, is_built_in
from sparkdl.train import FitSpec

MIN_ROWS = 1000  # of training
MIN_BATCH = 64


def has_large_batches(fit_spec: FitSpec) -> bool:
    """Return whether the training set and the global batch are large enough to balance tokens among workers."""
    update_rows = fit_spec.training.batch_size * fit_spec.training.accumulate
    return (
        fit_spec.info.spec.reading.balances_tokens and fit_spec.info.train_rows >= MIN_ROWS and update_rows >= MIN_BATCH
    )


def can_balance(fit_spec: FitSpec, strategy: Strategy | None) -> bool:
    """Return whether a fit can balance its minibatches among the workers by token count."""
    info = fit_spec.info
    if info.lengths is None or not has_large_batches(fit_spec) or fit_spec.training.device != "cpu":
        return False
    if fit_spec.teacher is not None:  # each worker keeps the teacher's predictions for its own rows
        return False
    # Images and batch normalization need equal numbers of rows instead.
    layers = iter_layers(fit_spec.model.net, fit_spec.model.in_shape)
    if find_tuned_images(info) or any(isinstance(layer, BatchNorm) for layer, _ in layers):
        return False
    # Virtual workers promise the same weights under every strategy that has them.
    return is_built_in(strategy) and (get_traits(strategy).balances_tokens or bool(fit_spec.training.virtual_workers))

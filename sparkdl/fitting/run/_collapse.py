"""Checks that a loss which compares a network's outputs with each other cannot fall to 0 regardless of the data."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.nn import Joint, Loss, MemberMean, Model, Reconstruction, Triplet

PROBES = 2
ROWS = 4
ROUNDING = 1e-3  # relative to the largest output of a row


def check_loss_cannot_collapse(model: Model, params: Array) -> None:
    """Raise ConfigError if the network could minimize `Reconstruction` or `Triplet` without learning anything."""
    terms = _split_outputs(model.loss, np.empty((0, *model.out_shape)))
    if not any(isinstance(loss, Reconstruction | Triplet) for loss, _ in terms):
        return
    model = replace(model, constants=model.constants and model.constants.exact)  # int8 would exceed ROUNDING
    rng = np.random.default_rng(0)
    x = rng.integers(0, 2, (ROWS, *model.in_shape)).astype(np.float64)  # valid as indices too
    x[0] = 1
    x[1] = 0
    count = model.layout.num_trainable
    with np.errstate(all="ignore"):
        try:
            z = model.predict_raw(params, x)
        except TypeError, ValueError, IndexError:  # the network takes only real texts or images
            return
        _check_halves(model.loss, z, x.reshape(ROWS, -1))
        for _ in range(PROBES):
            moved = params.copy()
            moved[:count] += 0.1 * rng.standard_normal(count, np.float32)
            probed = _split_outputs(model.loss, model.predict_raw(moved, x))
            for (loss, before), (_, after) in zip(_split_outputs(model.loss, z), probed, strict=True):
                if isinstance(loss, Reconstruction):
                    _check_target_is_fixed(before, after)
                elif isinstance(loss, Triplet):
                    _check_encoder_is_shared(after[:2])


def _check_halves(loss: Loss, z: Array, x: Array) -> None:
    """Raise ConfigError if the outputs z end in the input x (N, D), but the part before it has another size."""
    size = x.shape[1]
    if isinstance(loss, Reconstruction) and z.shape[1] != 2 * size and np.array_equal(z[:, -size:], x):
        raise ConfigError(
            f"Reconstruction needs a reconstruction of the input's size, {size}, before the input; the network gives "
            f"{z.shape[1] - size} values. End that branch in Dense({size})."
        )


def _check_target_is_fixed(before: Array, after: Array) -> None:
    """Raise ConfigError if the second half of the outputs (N, 2 D) changed with the trainable parameters."""
    half = before.shape[1] // 2
    if not np.array_equal(before[:, half:], after[:, half:], equal_nan=True):
        raise ConfigError(
            "Reconstruction takes the second half of the network's output as the target, but here that half "
            "depends on trainable parameters, so the loss would fall to 0 without a reconstruction. For an "
            'ordinary network, omit the loss and the label and set the task "autoencoder". Otherwise, use a '
            'Graph whose outputs are the reconstruction and then "input".'
        )


def _check_encoder_is_shared(z: Array) -> None:
    """Raise ConfigError if the positive and the negative embedding differ for all constant rows, whose outputs are z.

    One row on which they agree suffices, since a network may derive the negative from the input. Outputs that are all
    0 show nothing.
    """
    _, positive, negative = np.split(z.reshape(len(z), -1), 3, axis=1)
    sizes = np.maximum(np.abs(positive), np.abs(negative)).max(axis=1)
    differs = np.abs(positive - negative).max(axis=1) > ROUNDING * sizes
    if differs.any() and differs[sizes > 0].all():
        raise ConfigError(
            "Triplet needs the same weights for the positive and the negative embedding, but this network embeds "
            "equal inputs differently in the two places, so the loss would fall to 0 whatever the data. Use a Graph "
            "whose nodes share one encoder (Node(..., shares=...)), or start the network with Reshape((3, size))."
        )


def _split_outputs(loss: Loss, z: Array) -> Iterator[tuple[Loss, Array]]:
    """Yield each loss within `loss`, and the part of the outputs z (N, ...) that it reads."""
    if isinstance(loss, MemberMean):
        for member in np.moveaxis(z, 1, 0):
            yield from _split_outputs(loss.loss, member)
    elif isinstance(loss, Joint):
        for each, shape, at in zip(loss.losses, loss.shapes, loss.build_output_slices(), strict=True):
            yield from _split_outputs(each, z[:, at].reshape(len(z), *shape))
    else:
        yield loss, z

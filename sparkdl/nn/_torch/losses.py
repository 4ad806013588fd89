"""Conversion of PyTorch losses: to a built-in loss where one is equal, and otherwise to a graph."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.nn import functional
from torch.utils._pytree import tree_flatten, tree_unflatten

from sparkdl._typing import Array, Shape
from sparkdl.errors import ConfigError
from sparkdl.nn._torch.assembly import import_module
from sparkdl.nn.losses._graph import GraphLoss
from sparkdl.nn.losses._probing import ROWS, draw_outputs, takes_class_indices
from sparkdl.nn.losses.basic import MAE, MSE, BinaryCrossEntropy, Huber, Loss, SoftmaxCrossEntropy

CLASSES_BY_FUNCTION = {
    functional.binary_cross_entropy: torch.nn.BCELoss,
    functional.binary_cross_entropy_with_logits: torch.nn.BCEWithLogitsLoss,
    functional.cross_entropy: torch.nn.CrossEntropyLoss,
    functional.huber_loss: torch.nn.HuberLoss,
    functional.kl_div: torch.nn.KLDivLoss,
    functional.l1_loss: torch.nn.L1Loss,
    functional.mse_loss: torch.nn.MSELoss,
    functional.nll_loss: torch.nn.NLLLoss,
    functional.poisson_nll_loss: torch.nn.PoissonNLLLoss,
    functional.smooth_l1_loss: torch.nn.SmoothL1Loss,
}
CLASS_LOSSES = (torch.nn.CrossEntropyLoss, torch.nn.NLLLoss)
BINARY_LOSSES = (torch.nn.BCEWithLogitsLoss, torch.nn.BCELoss)


class Targets(NamedTuple):
    """What is known of the labels.

    Attributes:
        shape: Shape of one row's targets, or None if it follows from the outputs.
        are_classes: Whether they are class labels, or None if the loss decides.
        are_binary: Whether the user has declared them to be 0 or 1, with one logit each.
    """

    shape: Shape | None = None
    are_classes: bool | None = None
    are_binary: bool = False


class NotTorchLossError(ConfigError):
    """A function does not work on PyTorch tensors."""


class TorchLoss(torch.nn.Module):  # type: ignore[misc]
    """Computes each row's loss and weight. The loss is no submodule, so its tensors become constants of the graph.

    Errors of the import show the name of this class.
    """

    def __init__(self, compute: Callable[..., tuple[Any, Any]]) -> None:
        super().__init__()
        self.compute = compute

    def forward(self, *tensors: Any) -> tuple[Any, Any]:
        return self.compute(tensors[:-1], tensors[-1])


def to_standard_loss(loss: Any) -> Any | None:
    """Return a common `torch.nn` loss, also for its functional form, or None. Raise ConfigError unless it is a mean."""
    is_partial = isinstance(loss, functools.partial) and not loss.args
    function = loss.func if is_partial else loss
    if cls := next((cls for known, cls in CLASSES_BY_FUNCTION.items() if known is function), None):
        try:
            loss = cls(**(loss.keywords if is_partial else {}))
        except TypeError:  # only the function has this option
            return None
    is_from_torch = type(loss).__module__.startswith("torch.")
    if is_from_torch and getattr(loss, "reduction", "mean") not in ("mean", "batchmean"):
        raise ConfigError(
            f"The loss must be a mean, because workers average their gradients; got {type(loss).__name__} with "
            f'reduction="{loss.reduction}". Use reduction="mean" ("batchmean" for KLDivLoss), and data.weight for '
            "sample weights."
        )
    return loss if type(loss) in CLASSES_BY_FUNCTION.values() else None


def find_equal_loss(loss: Any) -> Loss | None:
    """Return the built-in loss that equals a standard loss on class indices or on targets of the outputs' shape."""
    if isinstance(loss, torch.nn.CrossEntropyLoss):
        weights = None if loss.weight is None else loss.weight.tolist()
        return SoftmaxCrossEntropy(loss.ignore_index, weights, loss.label_smoothing)
    if isinstance(loss, torch.nn.BCEWithLogitsLoss) and loss.weight is None and loss.pos_weight is None:
        return BinaryCrossEntropy()
    if isinstance(loss, torch.nn.HuberLoss):
        return Huber(loss.delta)
    return {torch.nn.MSELoss: MSE(), torch.nn.L1Loss: MAE()}.get(type(loss))


def import_loss(loss: Any, outputs: Any, targets: Targets) -> Loss:
    """Convert a PyTorch loss module or function, given the module's outputs for an example batch.

    Raises:
        ConfigError: If the loss does not suit the outputs and the targets, or is not a mean over the rows.
    """
    tensors = [leaf for leaf in tree_flatten(outputs)[0] if isinstance(leaf, torch.Tensor)]
    if (standard := to_standard_loss(loss)) is None:
        return _import_function(loss, outputs, targets)
    if len(tensors) > 1:
        raise ConfigError(
            f"{type(standard).__name__} takes one output, but the module returns {len(tensors)}. Pass a list with one "
            "loss per output, or a function of the outputs and the targets."
        )
    shape = tuple(tensors[0].shape[1:])
    has_indices = isinstance(standard, CLASS_LOSSES) and (
        targets.shape is None or math.prod(targets.shape) != math.prod(shape) or isinstance(standard, torch.nn.NLLLoss)
    )
    expected = shape[1:] if has_indices else shape
    given = expected if targets.shape is None else targets.shape
    is_misshapen = math.prod(given) != math.prod(expected) or (len(given) > 1 and _squeeze(given) != _squeeze(expected))
    if is_misshapen or (isinstance(standard, CLASS_LOSSES) and shape[:1] < (2,)):
        raise ConfigError(
            f"{type(standard).__name__} cannot compare outputs of shape {shape} per row with labels of shape {given}. "
            "Check the label columns and the last layer. With one logit per label, use BCEWithLogitsLoss."
        )
    is_binary = isinstance(standard, BINARY_LOSSES)
    has_classes = (has_indices and not expected) or (is_binary and math.prod(shape) == 1 and bool(targets.are_classes))
    fits_built_in = has_classes if isinstance(standard, CLASS_LOSSES) else not has_classes
    if fits_built_in and given in (expected, expected == (1,) and ()) and (equal := find_equal_loss(standard)):
        return equal
    compute = functools.partial(_compute_standard_terms, standard, tensors[0].dtype, has_indices)
    y = np.zeros((ROWS, *expected), np.int64 if has_indices else np.float32)
    return GraphLoss(
        import_module(TorchLoss(compute), [draw_outputs(shape), y]),
        expected,
        target="classes" if has_classes else "values",
        link=_choose_link(standard),
        from_logits=has_classes or is_binary,
        comparable=has_classes or is_binary or (not has_indices and given in (shape, ())),
        ignore_index=standard.ignore_index if has_classes and has_indices else None,
    )


def _squeeze(shape: Shape) -> Shape:
    return tuple(n for n in shape if n != 1)


def _choose_link(loss: Any) -> Any:
    if isinstance(loss, CLASS_LOSSES):
        return "softmax"
    if isinstance(loss, torch.nn.KLDivLoss):
        return "identity" if loss.log_target else "exp"
    if isinstance(loss, torch.nn.PoissonNLLLoss) and loss.log_input:
        return "exp"
    return "sigmoid" if isinstance(loss, torch.nn.BCEWithLogitsLoss) else "identity"


def _compute_standard_terms(loss: Any, dtype: Any, has_indices: bool, zs: Sequence[Any], y: Any) -> tuple[Any, Any]:
    """Return the rows' terms of the numerator and the denominator of a standard loss's mean."""
    unreduced = copy.copy(loss)
    unreduced.reduction = "none"
    losses = unreduced(zs[0].to(dtype), y if has_indices else y.to(dtype))
    if not has_indices:
        rows = _flatten_rows(losses).sum(1) if loss.reduction == "batchmean" else _flatten_rows(losses).mean(1)
        return rows, torch.ones_like(rows)
    kept = y != loss.ignore_index
    weights = torch.ones(zs[0].shape[1]) if loss.weight is None else loss.weight
    return _flatten_rows(losses).sum(1), _flatten_rows(weights[y * kept] * kept).sum(1)


def _flatten_rows(x: Any) -> Any:
    return x.unsqueeze(1).flatten(1)


def _import_function(function: Any, outputs: Any, targets: Targets) -> Loss:
    leaves, structure = tree_flatten(outputs)
    tensors = [leaf for leaf in leaves if isinstance(leaf, torch.Tensor)]
    dtype = tensors[0].dtype
    shapes = [tuple(t.shape[1:]) for t in tensors]
    zs = [torch.tensor(draw_outputs(shape)).to(t.dtype) for shape, t in zip(shapes, tensors, strict=True)]

    def call(zs: Sequence[Any], y: Any) -> Any:
        # A scalar output of the module has been repeated for each row.
        parts = iter((z if t.ndim else z.mean()).to(t.dtype) for z, t in zip(zs, tensors, strict=True))
        z = tree_unflatten([next(parts) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves], structure)
        return function(z, y.to(dtype) if y.is_floating_point() else y)

    def evaluate(y: Array) -> Any:
        return call(zs, torch.tensor(y)).detach()

    given = shapes[0] if targets.shape is None else targets.shape
    has_scores = len(shapes) == 1 and len(shapes[0]) == 1 and shapes[0] != (1,) and not targets.shape
    has_classes = has_scores and (takes_class_indices(evaluate) if targets.are_classes is None else targets.are_classes)
    y = _choose_example_targets(call, zs, () if has_classes else given, shapes[0], has_classes)
    value = call(zs, y)
    if value.requires_grad:
        raise ConfigError(
            "The loss must depend only on the outputs and the targets, but it uses trainable parameters. Compute that "
            "term in the module's forward and return it as another output, or use the optimizer's weight_decay."
        )
    if not value.ndim:
        _check_mean(float(value), float(call([torch.cat([z, z]) for z in zs], torch.cat([y, y]))))

    def compute(zs: Sequence[Any], y: Any) -> tuple[Any, Any]:
        losses = call(zs, y)
        rows = _flatten_rows(losses).mean(1) if losses.ndim else losses
        return rows, torch.ones_like(rows)

    is_binary = targets.are_binary and not has_classes
    return GraphLoss(
        import_module(TorchLoss(compute), [*zs, y]),
        tuple(y.shape[1:]),
        target="classes" if has_classes else "values",
        link="softmax" if has_classes else "sigmoid" if is_binary else "identity",
        from_logits=has_classes or is_binary,
        comparable=has_classes or (len(shapes) == 1 and (given or (1,)) == (shapes[0] or (1,))),
        is_batch_mean=not value.ndim,
    )


def _choose_example_targets(
    call: Callable[..., Any], zs: Sequence[Any], shape: Shape, out_shape: Shape, has_classes: bool
) -> Any:
    """Find a shape and a type of targets that a function accepts without broadcasting rows against each other."""
    shapes = [shape]
    if math.prod(shape) == 1 and not has_classes:
        shapes = [(1,), ()] if out_shape == (1,) else [(), (1,)]
    errors: list[Exception] = []
    for dtype in (torch.int64,) if has_classes else (torch.float32, torch.int64):
        for candidate in shapes:
            y = (torch.arange(ROWS * math.prod(candidate)) % 2).reshape(ROWS, *candidate).to(dtype)
            try:
                with _RejectRowPairs() if len(shapes) > 1 and not errors else torch.enable_grad():
                    value = call([z.clone().requires_grad_(z.is_floating_point()) for z in zs], y)
                if not (isinstance(value, torch.Tensor) and value.requires_grad and value.shape[:1] in ((), (ROWS,))):
                    raise TypeError("it must return a differentiable tensor, with one loss per row or their mean")
            except Exception as error:  # the user's code may raise anything
                errors.append(error)
            else:
                return y
    raise NotTorchLossError(
        f"The loss must accept outputs of the shapes {[tuple(z.shape) for z in zs]} and targets of shape "
        f"{(ROWS, *shapes[0])}; with tensors, it raised {type(errors[0]).__name__}: {str(errors[0]).rstrip('.')}. "
        "Check the module's outputs and the label columns."
    ) from errors[0]


class _RejectRowPairs(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Raises ValueError where a column (N, 1) is broadcast against a vector (N,)."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if {(ROWS,), (ROWS, 1)} <= {tuple(x.shape) for x in args if isinstance(x, torch.Tensor)}:
            raise ValueError("it combines the shapes (N,) and (N, 1)")
        return func(*args, **(kwargs or {}))


def _check_mean(once: float, twice: float) -> None:
    """Raise ConfigError if a loss doubles, or nearly so, when each row of the batch is repeated."""
    if abs(twice) > 1.5 * abs(once) > 0:
        raise ConfigError(
            f"The loss must be a mean over the rows, because workers average their gradients; it grew from {once:.4g} "
            f"to {twice:.4g} when the batch was repeated. Divide the sum by the batch size, as in z.shape[0]."
        )

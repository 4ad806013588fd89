"""Conversion of PyTorch losses: to a built-in loss where one is equal, and otherwise to a graph."""

from __future__ import annotations

import contextlib
import copy
import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch._subclasses import FakeTensorMode
from torch.fx.experimental.symbolic_shapes import ShapeEnv
from torch.nn import functional
from torch.utils._pytree import tree_flatten, tree_unflatten

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.errors import ConfigError
from sparkdl.interop.torch.assembly import import_module
from sparkdl.interop.torch.calling import Arrangement, Call, list_tensors
from sparkdl.interop.torch.converter import name_dtype
from sparkdl.interop.torch.isolation import isolate
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.losses.basic import MAE, MSE, BinaryCrossEntropy, Huber, Loss, SoftmaxCrossEntropy
from sparkdl.nn.losses.graph import GraphLoss, Link
from sparkdl.nn.losses.graph_probing import depends_on_padding
from sparkdl.nn.losses.probing import ROWS, Targets, draw_outputs, takes_class_indices
from sparkdl.nn.operators.program import Argument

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
MAX_PROBED_VALUES = 1 << 14  # per row; larger outputs, such as a language model's, are probed without data
SUM_TOLERANCE = 0.1
MAX_COMPARED_CLASSES = 1024  # for an own loss that may be the default one; each class takes a row


class NotTorchLossError(ConfigError):
    """A function does not work on PyTorch tensors."""


class TorchLoss(torch.nn.Module):  # type: ignore[misc]
    """Computes each row's loss and weight. The loss is no submodule, so its tensors become constants of the graph."""

    def __init__(self, compute: Callable[..., tuple[Any, Any]]) -> None:
        super().__init__()
        self.compute = compute

    def forward(self, *tensors: Any) -> tuple[Any, Any]:
        return self.compute(tensors[:-1], tensors[-1])


def to_standard_loss(loss: Any) -> Any | None:
    """Return a standard `torch.nn` loss module for a module or its functional form, or None for any other loss.

    Raise ConfigError if the loss does not reduce to a scalar.
    """
    is_partial = isinstance(loss, functools.partial) and not loss.args
    function = loss.func if is_partial else loss
    if cls := next((cls for known, cls in CLASSES_BY_FUNCTION.items() if known is function), None):
        try:
            loss = cls(**(loss.keywords if is_partial else {}))
        except TypeError:  # only the function has this option
            return None
    is_from_torch = type(loss).__module__.startswith("torch.")
    if is_from_torch and getattr(loss, "reduction", "mean") not in ("mean", "batchmean", "sum"):
        raise ConfigError(
            f"The loss must be a mean or a sum; got {type(loss).__name__} with "
            f'reduction="{loss.reduction}". Use reduction="mean" ("batchmean" for KLDivLoss), and data.weight for '
            "sample weights."
        )
    return loss if type(loss) in CLASSES_BY_FUNCTION.values() else None


def find_equal_loss(loss: Any) -> Loss | None:
    """Return the built-in loss that equals a standard loss on class indices or on targets of the outputs' shape."""
    if getattr(loss, "reduction", None) == "sum":
        return None
    if isinstance(loss, torch.nn.CrossEntropyLoss):
        weights = None if loss.weight is None else loss.weight.tolist()
        return SoftmaxCrossEntropy(loss.ignore_index, weights, loss.label_smoothing, _is_from_torch=True)
    if isinstance(loss, torch.nn.BCEWithLogitsLoss) and loss.weight is None and loss.pos_weight is None:
        return BinaryCrossEntropy()
    if isinstance(loss, torch.nn.HuberLoss):
        return Huber(loss.delta)
    return {torch.nn.MSELoss: MSE(), torch.nn.L1Loss: MAE()}.get(type(loss))


def import_loss(loss: Any, outputs: Any, targets: Targets) -> Loss:
    """Convert a PyTorch loss module or function, given the module's outputs for an example batch.

    Raises:
        ConfigError: If the loss does not suit the outputs and the targets, or does not reduce them.
    """
    tensors = list_tensors(outputs)
    if (standard := to_standard_loss(loss)) is None or targets.are_masks:
        return _import_function(loss, outputs, targets)
    if len(tensors) > 1:
        raise ConfigError(
            f"{type(standard).__name__} takes one output, but the module returns {len(tensors)}. Pass a list with one "
            "loss per output, or a function of the outputs and the targets."
        )
    shape = tuple(tensors[0].shape[1:])
    is_per_token = len(shape) == 2 and targets.shape == shape[:1] != shape[1:] and isinstance(standard, CLASS_LOSSES)
    if is_per_token or any(axis is not None for axis in targets.varying_axes):
        return _import_token_loss(standard, tensors[0], targets)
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
    y = Argument("", expected, "int64" if has_indices else "float")
    return GraphLoss(
        _export(standard, compute, tensors, y, targets),
        expected,
        target="classes" if has_classes else "values",
        link=_choose_link(standard),
        from_logits=has_classes or is_binary,
        comparable=has_classes or is_binary or (not has_indices and given in (shape, ())),
        ignore_index=standard.ignore_index if has_classes and has_indices else None,
        is_sum=standard.reduction == "sum",
    )


def _export(loss: Any, compute: Callable[..., Any], zs: Sequence[Any], y: Argument, targets: Targets) -> OperatorGraph:
    """Import a function from the outputs and the targets to each row's loss and weight."""
    inputs = [Argument(str(i), tuple(z.shape[1:]), name_dtype(z.dtype)) for i, z in enumerate(zs)]
    inputs.append(replace(y, name="targets"))
    axes = [*(targets.varying_axes or [None] * len(zs)), 0 if targets.are_padded else None]
    first = next((x.name for x, axis in zip(inputs, axes, strict=True) if axis is not None), "")
    with_axes = zip(inputs, axes, strict=True)
    inputs = [x if axis is None else replace(x, varying_axis=axis, length_of=first) for x, axis in with_axes]
    dtype = torch.float64 if zs[0].dtype == torch.float64 else torch.float32
    return import_module(TorchLoss(compute), Arrangement(inputs, Call(tuple(range(len(inputs))))), loss, dtype).graph


def _import_token_loss(loss: Any, z: Any, targets: Targets) -> Loss:
    """Import a standard loss as the mean over the positions whose label is not padding."""
    shape = tuple(z.shape[1:])
    axis = next(iter(targets.varying_axes), None)
    has_classes = isinstance(loss, CLASS_LOSSES)
    width = math.prod(shape) // shape[axis or 0]
    if (axis is not None and not targets.are_padded) or len(shape) > 2 or (width > 1) != has_classes:
        raise ConfigError(
            f"{type(loss).__name__} takes one label per position, and one output per position or per position and "
            f"class; got outputs of shape {shape} per row and labels of shape {targets.shape}. Pool the outputs, or "
            "pass a function of the outputs and the targets."
        )

    def compute(zs: Sequence[Any], y: Any) -> tuple[Any, Any]:
        unreduced = copy.copy(loss)
        unreduced.reduction = "none"
        scores = zs[0].movedim(-1, 1) if axis else zs[0]
        kept = y != LABEL_PADDING
        if not has_classes:
            return (unreduced(scores.reshape(y.shape), y * kept) * kept).sum(1), kept.sum(1).to(y.dtype)
        y = torch.where(kept, y, loss.ignore_index)
        kept = y != loss.ignore_index
        weights = kept.to(scores.dtype) if loss.weight is None else loss.weight[y * kept] * kept
        return unreduced(scores.flatten(0, 1), y.flatten()).reshape(y.shape).sum(1), weights.sum(1)

    y = Argument("", (shape[axis or 0],), "int64" if has_classes else "float")
    link: Link = "last_softmax" if has_classes else _choose_link(loss)
    return GraphLoss(
        _export(loss, compute, [z], y, targets), y.shape, link=link, comparable=False, is_sum=loss.reduction == "sum"
    )


def create_token_loss() -> Any:
    """Return the default loss for scores (N, T, classes) and one class per position."""
    return torch.nn.CrossEntropyLoss()


def wrap_own_loss(graph: OperatorGraph, allows_classes: bool) -> Loss | None:
    """Describe the loss that a module computes from its labels. Return None if it is the default for classes."""
    prediction, *others, labels = graph.inputs
    if labels.varying_axis is not None and all(y.varying_axis is None for y in (prediction, *others)):
        raise ConfigError(
            "Lists of labels that vary in length need one output per position; the module returns the shape "
            f"{prediction.shape} per row. Pad the labels to one length."
        )
    are_indices = labels.dtype == "int64" and prediction.shape[-1:] > (1,)
    has_classes = allows_classes and are_indices and len(prediction.shape) == 1 and math.prod(labels.shape) == 1
    has_tokens = are_indices and len(prediction.shape) == 2 and labels.shape == prediction.shape[:1]
    loss = GraphLoss(
        graph,
        labels.shape,
        target="classes" if has_classes else "values",
        link="softmax" if has_classes else "last_softmax" if has_tokens else "identity",
        from_logits=has_classes,
        comparable=has_classes,
        is_batch_mean=True,
        predicted=1 if others else None,
    )
    if has_classes and not others and (classes := prediction.shape[0]) <= MAX_COMPARED_CLASSES:
        y = np.arange(ROWS + classes) % classes
        z = 4 * np.resize(draw_outputs(prediction.shape), (len(y), classes))
        if _agree(loss, SoftmaxCrossEntropy(), z, y):
            return None
    return loss


def computes_same_loss(own: Loss | None, other: Loss) -> bool:
    """Return whether a module's own loss equals a built-in one that takes one target per output."""
    if not isinstance(own, GraphLoss) or own.predicted or own.pads_targets:
        return False
    z = 4 * draw_outputs(own.operator_graph.inputs[0].shape or (1,))
    return z[0].size == math.prod(own.target_shape) and _agree(own, other, z, (z[::-1] > 0).astype(z.dtype))


def _agree(first: Loss, second: Loss, z: Array, y: Array) -> bool:
    with use_numpy_in_thread():
        a, b = (each(z, y, None) for each in (first, second))
    return np.allclose(a[:2], b[:2]) and np.allclose(a[2], b[2])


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
        rows = _flatten_rows(losses).mean(1) if loss.reduction == "mean" else _flatten_rows(losses).sum(1)
        return rows, torch.ones_like(rows)
    kept = y != loss.ignore_index
    weights = torch.ones(zs[0].shape[1]) if loss.weight is None else loss.weight
    return _flatten_rows(losses).sum(1), _flatten_rows(weights[y * kept] * kept).sum(1)


def _flatten_rows(x: Any) -> Any:
    return x.unsqueeze(1).flatten(1)


def _import_function(function: Any, outputs: Any, targets: Targets) -> Loss:
    leaves, structure = tree_flatten(outputs)
    tensors = list_tensors(outputs)
    dtype = tensors[0].dtype
    shapes = [tuple(t.shape[1:]) for t in tensors]

    def call(zs: Sequence[Any], y: Any) -> Any:
        # A scalar output of the module has been repeated for each row.
        parts = iter((z if t.ndim else z.mean()).to(t.dtype) for z, t in zip(zs, tensors, strict=True))
        z = tree_unflatten([next(parts) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves], structure)
        return function(z, y.to(dtype) if y.is_floating_point() else y)

    given = shapes[0] if targets.shape is None else targets.shape
    has_scores = len(shapes) == 1 and len(shapes[0]) == 1 and shapes[0] != (1,) and not targets.shape
    has_scores &= all(axis is None for axis in targets.varying_axes)
    is_large = sum(map(math.prod, shapes)) > MAX_PROBED_VALUES and not has_scores
    no_data = FakeTensorMode(allow_non_fake_inputs=True, shape_env=ShapeEnv()) if is_large else contextlib.nullcontext()
    with isolate(function), no_data:
        values = (torch.empty(ROWS, *shape) if is_large else torch.tensor(draw_outputs(shape)) for shape in shapes)
        zs = [z.to(t.dtype) for z, t in zip(values, tensors, strict=True)]
        has_classes = has_scores and bool(targets.are_classes)
        if has_scores and targets.are_classes is None:
            has_classes = takes_class_indices(lambda y: call(zs, torch.tensor(y)).detach())
        candidates = _list_target_shapes(() if has_classes else given, shapes[0], has_classes, targets.are_masks)
        y = _choose_example_targets(call, zs, candidates, shapes[0], has_classes)
        value = call(zs, y)
        if value.requires_grad:
            raise ConfigError(
                "The loss must depend only on the outputs and the targets, but it uses trainable parameters. Compute "
                "that term in forward and return it as another output, or use the optimizer's weight_decay."
            )
        is_sum = getattr(function, "reduction", None) == "sum"
        if not value.ndim and not is_large:
            y = y if has_classes or value.isfinite() else y + 1  # a relative error divides by the targets
            is_sum = is_summed(lambda n: float(call([torch.cat([z] * n) for z in zs], torch.cat([y] * n))))

    def compute(zs: Sequence[Any], y: Any) -> tuple[Any, Any]:
        losses = call(zs, y)
        rows = _flatten_rows(losses).mean(1) if losses.ndim else losses
        return rows, torch.ones_like(rows)

    is_binary = targets.are_binary and not has_classes
    is_fixed = all(axis is None for axis in targets.varying_axes)
    loss = GraphLoss(
        _export(function, compute, tensors, Argument("", tuple(y.shape[1:]), name_dtype(y.dtype)), targets),
        tuple(y.shape[1:]),
        target="classes" if has_classes else "values",
        link="softmax" if has_classes else "sigmoid" if is_binary else "identity",
        from_logits=has_classes or is_binary,
        comparable=has_classes or (is_fixed and len(shapes) == 1 and (given or (1,)) == (shapes[0] or (1,))),
        is_batch_mean=not value.ndim,
        is_sum=is_sum,
    )
    return replace(loss, trims_padding=loss.pads_targets and depends_on_padding(loss))


def _list_target_shapes(shape: Shape, out_shape: Shape, has_classes: bool, are_masks: bool) -> list[Shape]:
    """List the per-row target shapes that a loss function may expect. A shape equal to `out_shape` comes first."""
    if not are_masks and (has_classes or math.prod(shape) != 1):
        return [shape]
    plain = shape if are_masks else ()
    return sorted([plain, (1, *plain)], key=lambda candidate: candidate != out_shape)


def _choose_example_targets(
    call: Callable[..., Any], zs: Sequence[Any], shapes: Sequence[Shape], out_shape: Shape, has_classes: bool
) -> Any:
    """Find a shape and a type of targets that a function accepts without broadcasting rows against each other."""
    errors: list[Exception] = []
    for dtype in (torch.int64,) if has_classes else (torch.float32, torch.int64):
        for allows_pairs in (False, True) if len(shapes) > 1 else (True,):
            accepted = {}
            for candidate in shapes:
                y = (torch.arange(ROWS * math.prod(candidate)) % 2).reshape(ROWS, *candidate).to(dtype)
                try:
                    accepted[y] = _call_on_example(call, zs, y, allows_pairs)
                except Exception as error:  # the user's code may raise anything
                    errors.append(error)
            if accepted:
                # A function for targets (N,) may accept a column by chance, and then sort or sum along the wrong axis.
                is_unclear = len(accepted) > 1 and out_shape == (1,) and not torch.allclose(*accepted.values())
                return list(accepted)[is_unclear]
    raise NotTorchLossError(
        f"The loss must accept outputs of the shapes {[tuple(z.shape) for z in zs]} and targets of shape "
        f"{(ROWS, *shapes[0])}; with tensors, it raised {type(errors[0]).__name__}: {str(errors[0]).rstrip('.')}. "
        "Check the module's outputs and the label columns."
    ) from errors[0]


def _call_on_example(call: Callable[..., Any], zs: Sequence[Any], y: Any, allows_pairs: bool) -> Any:
    """Return the mean loss. Raise TypeError if the result is no loss."""
    with torch.enable_grad() if allows_pairs else _RejectRowPairs():
        value = call([z.clone().requires_grad_(z.is_floating_point()) for z in zs], y)
    if not (isinstance(value, torch.Tensor) and value.requires_grad and value.shape[:1] in ((), (ROWS,))):
        raise TypeError("it must return a differentiable tensor, with one loss per row or their mean")
    return value.detach().double().mean()


class _RejectRowPairs(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Raises ValueError where a column (N, 1) is broadcast against a vector (N,)."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if has_row_pairs(args, ROWS):
            raise ValueError("it combines the shapes (N,) and (N, 1)")
        return func(*args, **(kwargs or {}))


def has_row_pairs(arguments: Sequence[Any], rows: int) -> bool:
    """Return whether an operation has tensors (N, ...) and (N, 1, ...), which broadcast each row against all others."""
    shapes = {tuple(x.shape) for x in arguments if isinstance(x, torch.Tensor)}
    return any(shape[:1] == (rows,) and (rows, 1, *shape[1:]) in shapes for shape in shapes)


def check_reduction(loss: GraphLoss, z: Array, y: Array) -> None:
    """Raise ConfigError if a loss that returns one number is a sum over these rows."""

    def compute_value(copies: int) -> float:
        total, weight, _ = loss(np.concatenate([z] * copies), np.concatenate([y] * copies), None)
        return total / (weight or 1)

    if is_summed(compute_value):
        raise ConfigError(
            "This loss must be a mean over the rows, but it doubles when the batch is repeated. Divide the sum by the "
            "batch size, as in z.shape[0]."
        )


def is_summed(compute_value: Callable[[int], float]) -> bool:
    """Return whether a loss sums over rows, by testing if it is proportional to the number of copies of a batch."""
    once = compute_value(1)
    multiples = (math.isclose(compute_value(n), n * once, rel_tol=SUM_TOLERANCE) for n in (2, 4))
    return 0 < abs(once) < math.inf and all(multiples)

"""Conversion to `Loss` objects of NumPy functions, PyTorch losses, and lists with one loss per output."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np

from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.typing import Label, Shape
from sparkdl.api.importing.column_types import Column
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, InvalidTypeError
from sparkdl.fitting.arguments.settings import resolve_component
from sparkdl.nn import FunctionLoss, GraphLoss, Joint, Loss, OperatorGraph, SoftmaxCrossEntropy
from sparkdl.nn.losses.probing import ROWS, Targets, draw_outputs, takes_class_indices
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.tasks.registry import choose_task, rules_out_classes

MAX_PROBED_CLASSES = 100


def is_foreign_loss(loss: object) -> bool:
    """Return whether a `loss` argument needs `convert_loss`."""
    return not isinstance(loss, Loss) and (callable(loss) or isinstance(loss, list | tuple))


def convert_loss(
    loss: Any,
    spec: DataSpec,
    labels: Sequence[Column],
    classes: Sequence[Label] | None,
    graph: OperatorGraph | None = None,
    outputs: Any = None,
    are_padded: bool = False,
) -> Loss:
    """Convert a loss. `graph` is the network if it was imported, and `outputs` is what its module returned.

    `are_padded` says that the labels are lists with one value per position of outputs of varying length.

    Raises:
        ConfigError: If the loss does not suit the network or the labels.
    """
    if isinstance(loss, type):
        raise InvalidTypeError(f"loss must be an instance, not a class. Write {loss.__name__}(...).")
    if isinstance(loss, list | tuple):
        return _join(loss, graph)
    are_classes = _are_classes(spec, labels, classes)
    are_binary = choose_task(spec, None).has_tags and spec.task_name is not None
    if graph is None:
        if (equal := _find_equal_loss(loss)) is not None:
            return equal
        counts = range(2, MAX_PROBED_CLASSES + 1)
        if are_classes is None:
            are_classes = any(takes_class_indices(partial(loss, draw_outputs((k,)))) for k in counts)
        return FunctionLoss.from_function(loss, target="classes" if are_classes else "values", from_logits=are_binary)
    shape: Shape | None = (len(labels),) if len(labels) != 1 else labels[0].shape
    takes_tags = are_binary or type(loss).__name__ == "BCEWithLogitsLoss"
    if len(labels) == 1 and (labels[0].element == "string" or (takes_tags and len(set(labels[0].lengths)) > 1)):
        shape = None  # a class, or tags for all outputs
    if are_padded:
        shape = graph.out_shape(graph.in_shape)[:1]
    if labels[0].is_mask:
        from sparkdl.interop.torch.losses import import_loss

        return import_loss(loss, outputs, Targets(shape, are_masks=True))
    targets = Targets(shape, are_classes, are_binary, are_padded, [y.varying_axis for y in graph.outputs])
    return _convert_for_outputs(loss, [y.shape for y in graph.outputs], outputs, targets)


def resolve_position_loss(spec: DataSpec, loss: Any) -> Loss:
    """Return the classification loss for one pixel or sequence step, which defaults to softmax cross-entropy.

    Raise ConfigError if `loss` does not take class targets, or if its `ignore_index` conflicts with `data.unlabelled`.
    """
    if isinstance(loss, GraphLoss) and len(loss.target_shape) > 1:  # it has been imported for these masks
        return loss
    if is_foreign_loss(loss):
        loss = convert_pixel_loss(loss)
    loss = loss or SoftmaxCrossEntropy()
    if loss.target != "classes":
        raise ConfigError(
            f"Masks and tags hold classes, which {type(loss).__name__} does not take. Use cross-entropy with one "
            "output per class, also for two classes. Or pass nested lists of numbers, without data.task."
        )
    if spec.unlabelled is not None and (ignored := getattr(loss, "ignore_index", spec.unlabelled)) != spec.unlabelled:
        if ignored not in (None, LABEL_PADDING):
            raise ConfigError(
                f"Masks have one ignored value; got ignore_index={ignored} and data.unlabelled = {spec.unlabelled}. "
                "Remove one of them."
            )
        loss = replace(loss, ignore_index=spec.unlabelled)
    return cast(Loss, loss)


def takes_whole_masks(loss: Any, classes: int) -> bool:
    """Return whether a loss takes whole masks, as a Dice loss does, instead of the logits of single pixels."""
    if not callable(loss) or isinstance(loss, Loss | type):
        return False
    try:
        converted = convert_pixel_loss(loss)
    except ConfigError:
        return True
    if isinstance(converted, FunctionLoss):
        return not _can_call(partial(converted, draw_outputs((max(2, classes),)), np.arange(ROWS) % 2, None))
    return converted.target != "classes"


def convert_pixel_loss(loss: Any) -> Loss:
    """Convert the loss of a segmentation. A function receives the logits (M, K) and classes of the labeled pixels."""
    try:
        return _find_equal_loss(loss) or FunctionLoss.from_function(loss, target="classes")
    except ConfigError:
        raise ConfigError(
            f"Segmentation takes CrossEntropyLoss, a loss from sparkdl.nn or a NumPy function; got {loss!r}. Write it "
            "with NumPy, for the logits (pixels, classes) and the classes (pixels,), or train a PyTorch module."
        ) from None


def _are_classes(spec: DataSpec, labels: Sequence[Column], classes: Sequence[Label] | None) -> bool | None:
    """Return whether the labels are classes, or None if that depends on the loss."""
    if rules_out_classes(spec) or len(labels) != 1 or labels[0].shape:
        return False
    return True if classes is not None or labels[0].element == "string" else None


def _find_equal_loss(loss: Any) -> Loss | None:
    """Convert a PyTorch loss for a network of sparkdl's layers. Return None for any other function."""
    if "torch" not in sys.modules:
        return None
    from sparkdl.interop.torch import losses

    standard = losses.to_standard_loss(loss)
    equal = losses.find_equal_loss(standard)
    if equal is None and (standard is not None or is_torch_module(loss) or _demands_tensors(loss)):
        raise ConfigError(
            f"This PyTorch loss, a {type(standard or loss).__name__}, has no built-in equivalent, so the network "
            "must be a PyTorch module. With sparkdl's layers, use a loss from sparkdl.nn or a NumPy function."
        )
    return equal


def _demands_tensors(function: Any) -> bool:
    """Return whether a function calls methods of tensors, or passes its arguments to PyTorch, which rejects arrays."""
    try:
        with np.errstate(all="ignore"):
            function(draw_outputs((2,)), np.zeros(ROWS, int))
    except AttributeError as error:
        return isinstance(error.obj, np.ndarray) and hasattr(sys.modules["torch"].Tensor, str(error.name))
    except Exception as error:  # the user's code may raise anything
        return isinstance(error, TypeError) and "Tensor" in str(error)
    return False


def _convert_for_outputs(loss: Any, shapes: Sequence[Shape], outputs: Any, targets: Targets) -> Loss:
    """Export a loss if it works on PyTorch's tensors, so that it can be saved. Otherwise wrap it as a function."""
    function = FunctionLoss.from_function(loss, output_shapes=shapes if len(shapes) > 1 else ())
    shape = shapes[0] or (1,) if len(shapes) == 1 else (sum(int(np.prod(s)) for s in shapes),)
    has_scores = len(shapes) == 1 and len(shape) == 1 and shape[0] > 1 and not targets.shape
    z = draw_outputs(shape) if has_scores else np.broadcast_to(np.float32(0.5), (ROWS, *shape))  # it takes no memory
    has_classes = has_scores and targets.are_classes
    if has_scores and targets.are_classes is None:
        has_classes = takes_class_indices(partial(loss, z))
    if (torch := sys.modules.get("torch")) is not None:
        from sparkdl.interop.torch.losses import import_loss

        if outputs is None:
            tensors = tuple(torch.zeros(()).expand(ROWS, *shape) for shape in shapes)
            outputs = tensors if len(tensors) > 1 else tensors[0]
        y = np.zeros(ROWS, int) if has_classes else np.zeros((ROWS, *(targets.shape or ())))
        try:
            return import_loss(loss, outputs, targets)
        except ValueError as error:
            # A NumPy function reports its own errors, which PyTorch's refusal to become an array would hide.
            uses_numpy = "numpy" in str(error.__cause__).lower()
            if not (uses_numpy or _can_call(partial(loss, z, y) if has_classes else partial(function, z, y, None))):
                raise
    options = {"target": "classes" if has_classes else "values", "output_shapes": function.output_shapes}
    return FunctionLoss.from_function(loss, from_logits=targets.are_binary, **options)


def _can_call(function: Callable[[], Any]) -> bool:
    try:
        with np.errstate(all="ignore"):
            function()
    except Exception:  # the user's code may raise anything
        return False
    return True


def _join(losses: Sequence[Any], graph: OperatorGraph | None) -> Loss:
    if graph is None or len(losses) != len(graph.outputs):
        found = "is not one" if graph is None else f"has {len(graph.outputs)} outputs"
        raise ConfigError(
            f"A list of losses needs a PyTorch module with one output per loss; got {len(losses)} losses, and the "
            f"network {found}. Correct the list, or use nn.Joint."
        )
    shapes = [y.shape or (1,) for y in graph.outputs]
    parts = []
    for loss, shape in zip(losses, shapes, strict=True):
        is_foreign = is_foreign_loss(loss)
        part = _convert_for_outputs(loss, [shape], None, Targets()) if is_foreign else resolve_component("loss", loss)
        has_own_mean = part.target == "classes" and getattr(loss, "weight", None) is not None
        if is_foreign and (has_own_mean or getattr(part, "is_sum", False) or not part.comparable):
            raise ConfigError(
                f"A list averages each loss over the rows, unlike this {type(loss).__name__}. Pass a function of the "
                "outputs and the targets that adds the losses."
            )
        parts.append(part)
    return Joint(parts, shapes)

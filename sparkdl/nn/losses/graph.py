"""An imported loss, which is stored as a graph of operators.

A batch is weighted by the count that its mean divides by, such as its tokens, so that the parts of a minibatch give the
mean of the whole.
"""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, cast

import numpy as np

from sparkdl._base.fields import check_fields
from sparkdl._base.inputs import LABEL_PADDING
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.losses.basic import Loss, check_target_count, resolve_sample_weights
from sparkdl.nn.losses.counts import add_counts
from sparkdl.nn.operators.lookups import SHAPE_READERS
from sparkdl.nn.operators.packing import infer_joined_shape, join_outputs, split_outputs
from sparkdl.nn.operators.program import iter_references
from sparkdl.nn.operators.registry import Run
from sparkdl.ops.activation import sigmoid

WITHOUT_GRADIENT = SHAPE_READERS | {"argmax", "argmin", "argsort", "detach", "eq", "ge", "gt", "le", "lt", "ne"}

Link = Literal["identity", "sigmoid", "softmax", "last_softmax", "exp"]


@dataclass(frozen=True)
class GraphLoss(Loss):
    """A loss that `fit` has imported from PyTorch. It trains, and is saved and loaded, without PyTorch.

    Args:
        graph: An `OperatorGraph` from the network's outputs and the targets to each row's loss and weight.
        target_shape: Shape of one row's targets.
        target: "values" for real-valued targets, or "classes" for class indices (N,).
        link: The function from outputs to predictions. "softmax" normalizes axis 1, and "last_softmax" the last axis.
        from_logits: Whether the predictions are probabilities.
        comparable: Whether predictions can be compared with the targets. If False, no metrics are available.
        ignore_index: A class label whose rows are ignored. `fit` drops them from the data.
        is_batch_mean: Whether the graph gives every row the mean loss of its batch, which rules out sample weights.
        predicted: Number of leading outputs that are predictions, if the others serve only the loss.
        class_names: The names of the classes, if there is one class per position.
        is_sum: Whether a step follows the gradient of the sum over its minibatch. The reported loss is still a mean.
        has_choices: Whether the outputs are K probabilities followed by a one-hot encoding of the predicted class,
            which need not be the most probable one.
        trims_padding: Whether rows are grouped by length and passed without padding, because padding would change the
            loss.
    """

    graph: Layer
    target_shape: Shape = ()
    target: Literal["classes", "values"] = field(default="values", kw_only=True)  # type: ignore[misc]
    link: Link = field(default="identity", kw_only=True)
    from_logits: bool = field(default=False, kw_only=True)  # type: ignore[misc]
    comparable: bool = field(default=True, kw_only=True)  # type: ignore[misc]
    ignore_index: int | None = field(default=None, kw_only=True)
    is_batch_mean: bool = field(default=False, kw_only=True)
    predicted: int | None = field(default=None, kw_only=True)
    class_names: tuple[str, ...] = field(default=(), kw_only=True)
    is_sum: bool = field(default=False, kw_only=True)
    has_choices: bool = field(default=False, kw_only=True)
    trims_padding: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        check_fields(self)
        object.__setattr__(self, "target_shape", tuple(self.target_shape))

    @property
    def pads_targets(self) -> bool:
        """Whether the targets are lists of varying length, which are filled up with -100."""
        return self.operator_graph.inputs[-1].varying_axis is not None

    @cached_property
    def operator_graph(self) -> OperatorGraph:
        """The graph. A mean that is not over the rows has its counts as further outputs."""
        graph = cast(OperatorGraph, self.graph)
        return add_counts(graph) if self.is_batch_mean and not self.is_sum else graph

    def list_differentiated_outputs(self) -> list[int]:
        """Return the positions of the network's outputs that get a gradient."""
        reached = {self.operator_graph.outputs[0].name}
        for step in reversed(self.operator_graph.steps):
            if step.name in reached and step.operator not in WITHOUT_GRADIENT:
                reached.update(iter_references(step.args))
        return [i for i, y in enumerate(self.operator_graph.inputs[:-1]) if y.name in reached]

    def __call__(self, z: Array, y: Array, w: Array | None) -> tuple[float, float, Array]:
        # A loss gets no generator. Its arguments change with every step, and are the same after resuming.
        is_random = self.operator_graph.is_random_in_evaluation
        rng = np.random.default_rng([zlib.crc32(a.tobytes()) for a in (z, y)]) if is_random else None
        if not self.trims_padding:
            return self.differentiate_outputs(z, y, w, rng)
        y = self.shape_targets(y, z)
        w = resolve_sample_weights(w, len(z))
        lengths = ((y != LABEL_PADDING) * np.arange(1, y.shape[1] + 1)).max(axis=1, initial=0)
        total, weight, dz = 0.0, 0.0, np.zeros_like(z)
        for n in np.unique(lengths[lengths > 0]):
            rows = lengths == n
            part, share, dz[rows, :n] = self.differentiate_outputs(z[rows, :n], y[rows, :n], w[rows], rng)
            total += part
            weight += share
        return total, weight, dz

    def differentiate_outputs(
        self, z: Array, y: Array, w: Array | None, rng: np.random.Generator | None
    ) -> tuple[float, float, Array]:
        rows = len(z)
        self.check_shapes(z.shape[1:], target_shape=y.shape[1:])
        check_target_count("GraphLoss", z, y)
        if not rows:
            return 0.0, 0.0, np.zeros_like(z)
        w = resolve_sample_weights(w, rows)
        if self.is_batch_mean and (w != w[0]).any():
            raise InvalidValueError(
                'With sample weights, the loss must return one value per row; got one number. Use reduction="none".'
            )
        trace = TracedPass()
        inputs = [*split_outputs(self.operator_graph.inputs[:-1], trace.trace_input(z)), self.shape_targets(y, z)]
        losses, weights, *counts = self.operator_graph.compute_outputs({}, inputs, Run(Ctx(rng=rng), z.dtype), trace)
        if counts:
            w = w * (float(np.mean(counts)) / rows)
        shares = w / rows if self.is_sum and self.is_batch_mean else w  # each row then holds the whole sum
        losses = trace.finish(losses)
        with np.errstate(all="ignore"):
            dz = trace.compute_input_gradient(shares.astype(z.dtype))
        return float(shares @ losses), float(w @ stop_gradient(weights)), dz

    def shape_targets(self, y: Array, z: Array) -> Array:
        """Return the targets in the graph's shape. Lists get the length of the outputs z (N, T, ...)."""
        if not self.pads_targets:
            return y.reshape(len(y), *self.operator_graph.inputs[-1].shape)
        length = z.shape[1]
        if (y[:, length:] != LABEL_PADDING).any():
            raise InvalidValueError(
                f"A row must have at most one label per position; got more than {length} labels for {length} "
                "positions. Truncate the labels like the features."
            )
        return np.pad(y[:, :length], ((0, 0), (0, max(length - y.shape[1], 0))), constant_values=LABEL_PADDING)

    def to_predictions(self, z: Array) -> Array:
        if self.predicted is not None:
            outputs = self.operator_graph.inputs[:-1]
            z = join_outputs(outputs[: self.predicted], split_outputs(outputs, z)[: self.predicted])
        if self.link in ("softmax", "last_softmax"):
            axis = 1 if self.link == "softmax" else -1
            e = np.exp(z - z.max(axis=axis, keepdims=True))
            return np.asarray(e / e.sum(axis=axis, keepdims=True))
        return sigmoid(z) if self.link == "sigmoid" else np.exp(z) if self.link == "exp" else z

    def infer_prediction_shape(self, out_shape: Shape) -> Shape:
        return out_shape if self.predicted is None else infer_joined_shape(self.operator_graph.inputs[: self.predicted])

    def check_shapes(self, out_shape: Shape, classes: int | None = None, target_shape: Shape | None = None) -> None:
        if classes not in (None, expected := max(2, math.prod(self.infer_prediction_shape(out_shape)))):
            raise InvalidValueError(f"The network's outputs {out_shape} stand for {expected} classes; got {classes}.")
        has_fixed_targets = target_shape is not None and not self.pads_targets
        if has_fixed_targets and math.prod(target_shape or ()) != math.prod(self.target_shape):
            raise InvalidValueError(f"GraphLoss takes targets of shape {self.target_shape}; got {target_shape}.")
        outputs = self.operator_graph.inputs[:-1]
        first = int(any(y.varying_axis is not None for y in outputs))
        if math.prod(out_shape[first:]) != math.prod((shape := infer_joined_shape(outputs))[first:]):
            raise InvalidValueError(f"GraphLoss takes outputs of shape {shape}; got {out_shape}.")


def get_counted_graph(loss: GraphLoss) -> OperatorGraph:
    """Return the graph that a loss runs. Its outputs are the losses, the weights and the counts of any means."""
    return loss.operator_graph


def has_choices(loss: Loss) -> bool:
    """Return whether the network outputs its predicted class besides the probabilities, as an imported SVM does."""
    return isinstance(loss, GraphLoss) and loss.has_choices


def decode_positions(y: Array, class_names: tuple[str, ...]) -> Array:
    """Probabilities y (N, T, classes), NaN for padding -> each row's list of classes, or None if it is invalid."""
    names = np.array(class_names or range(y.shape[-1]), object)
    rows = (names[p.argmax(-1)[~np.isnan(p[:, 0])]].tolist() or None for p in y)
    return np.fromiter(rows, object, len(y))

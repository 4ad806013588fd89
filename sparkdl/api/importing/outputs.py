"""The meaning of the outputs of a network that was trained elsewhere: plain values, or scores of classes."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Label, Shape
from sparkdl.api.importing.columns import Network
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data import DataInfo
from sparkdl.data.spec import SEGMENTATION
from sparkdl.errors import ConfigError
from sparkdl.nn import MSE, BinaryCrossEntropy, GraphLoss, Layer, Loss, OperatorGraph, Softmax, SoftmaxCrossEntropy
from sparkdl.nn.operators.program import Argument, Step, iter_references
from sparkdl.nn.transforms.logits import split_final_activation
from sparkdl.tasks.registry import rules_out_classes

log = logging.getLogger(__name__)

OUTPUT_REMEDY = "Select one by its name or its index, as in output=0"
# Operators of PyTorch and ONNX, in lower case and without underscores.
SELECTING = {"cast", "clone", "flatten", "gather", "getitem", "identity", "index", "permute", "reshape", "select"}
SELECTING |= {"dequantizelinear", "quantizelinear", "slice", "split", "squeeze", "to", "transpose", "unsqueeze", "view"}
COMBINING = {"add", "cat", "concat", "mean", "mul", "reducemean", "reducesum", "sub", "sum"}
LINEAR = ("addmm", "batchnorm", "bmm", "conv", "einsum", "embedding", "gemm", "layernorm", "linear", "matmul", "mm")


def name_final_operator(producers: Mapping[str, tuple[str, Sequence[str]]], output: str) -> str:
    """Return the name of the operator that computes a graph's output, or "linear" if the output is unbounded.

    `producers` maps each computed value to its operator and that operator's inputs.
    """
    operator, inputs = producers.get(output, ("", ()))
    operator = operator.lower().replace("_", "")
    if operator in SELECTING:
        return name_final_operator(producers, inputs[0])
    if operator in COMBINING and {name_final_operator(producers, x) for x in inputs} - {""} == {"linear"}:
        return "linear"
    return "linear" if operator.startswith(LINEAR) else operator


def describe_outputs(
    network: Network, info: DataInfo, classes: Sequence[Label], from_logits: bool | None
) -> tuple[Layer, Loss, DataInfo]:
    """Return the network, the loss and the `DataInfo` for an imported model that predicts `classes`.

    If `classes` is empty, the model predicts the network's raw outputs.

    Raises:
        ConfigError: If the outputs do not suit the classes.
    """
    count = len(classes)
    has_choices = bool(network.classes) and len(network.graph.outputs) == 2
    shape = network.graph.outputs[0].shape if has_choices else network.net.out_shape(info.shape)
    if (outputs := len(network.graph.outputs) - has_choices) > 1:
        if classes:
            raise ConfigError(f"classes needs one output; the network has {outputs}. {OUTPUT_REMEDY}.")
        inform(log, "the network has %d outputs, which are flattened and concatenated. %s", outputs, OUTPUT_REMEDY)
    if not classes:
        spec = replace(info.spec, task="regression")
        net = network.net
        if isinstance(net, OperatorGraph) and any(y.dtype in ("int32", "int64") for y in net.outputs):
            net = replace(net, output_dtype="float64").with_initial_values(vars(net)["_initial_values"])
        return net, MSE(), replace(info, spec=spec, target_shape=() if shape == (1,) else shape)
    has_pixels = len(shape) == 3 and count > 1 and all(type(label) is int for label in classes)
    is_binary = count == 2 and (shape == (1,) or (has_pixels and shape[0] == 1))
    has_channels = has_pixels and count in shape[::2] and not network.ends_in_sigmoid
    if not (is_binary or has_channels or shape == (count,)) or network.graph.has_varying_outputs:
        raise ConfigError(
            "classes needs one output per class, or one output for two classes. Masks also need integer classes that "
            f"exclude each other. Got {count} classes for the shape {shape}. Omit classes to get the plain outputs."
        )
    net, activation = split_final_activation(network.net)
    are_independent = count == 1 or network.ends_in_sigmoid or rules_out_classes(info.spec)
    has_tags = shape == (count,) and are_independent and not isinstance(activation, Softmax)
    axis = 1 if is_binary or shape[0] == count else -1
    are_probabilities = _has_probabilities(network, axis, from_logits) and activation is None
    loss: Loss = BinaryCrossEntropy() if has_tags else SoftmaxCrossEntropy()
    if are_probabilities or is_binary:
        loss = _build_log_loss(shape if is_binary else (count,), has_tags, are_probabilities, has_choices)
    if has_tags:
        spec = replace(info.spec, tags=tuple(classes), task="regression")  # type: ignore[arg-type]
        return net, loss, replace(info, spec=spec, target_shape=shape)
    spec = replace(info.spec, tags=(), task=SEGMENTATION if has_pixels else None).with_target("classes")
    target_shape = shape[1:] if axis == 1 else shape[:-1]
    return net, loss, replace(info, spec=spec, labels=LabelMap(tuple(classes)), target_shape=target_shape)


def _has_probabilities(network: Network, axis: int, from_logits: bool | None) -> bool:
    """Return whether a network outputs probabilities. Raise ConfigError if they may equally be logits."""
    steps = {step.name: (step.operator, [*iter_references(step.args)]) for step in network.graph.steps}
    final = network.final_operator or name_final_operator(steps, network.graph.outputs[0].name)
    y = network.sample if network.sample.ndim > 1 else network.sample[:, None]
    is_in_range = bool(((y >= 0) & (y <= 1)).all())
    is_normalized = is_in_range and np.allclose(y.sum(axis=axis), 1, atol=1e-4)
    is_known = network.ends_in_sigmoid or final in ("sigmoid", "softmax") or is_normalized
    if from_logits and is_known:
        raise ConfigError("from_logits=True needs logits, but the network already returns probabilities. Omit it.")
    if from_logits is None and is_in_range and not is_known and final != "linear":
        raise ConfigError(
            "The outputs may be probabilities or logits: those for random rows lie between 0 and 1. Pass "
            "from_logits=False for probabilities, or from_logits=True for logits."
        )
    return is_known or from_logits is False


def _build_log_loss(shape: Shape, has_tags: bool, are_probabilities: bool, has_choices: bool) -> GraphLoss:
    """Build a cross-entropy loss for an imported classifier whose output has `shape`.

    The output is either K probabilities (K,), or a binary classifier's single score (1,) or mask channel (1, H, W).
    """
    has_index = shape[0] > 1 and not has_tags
    steps = [Step("p", "clamp", ("%z", 0.0, 1.0)) if are_probabilities else Step("p", "sigmoid", ("%z",))]
    if has_index:
        steps += [Step("chosen", "gather", ("%p", 1, "%y")), Step("one", "ones_like", ("%chosen", None))]
    steps += [
        Step("terms", "binary_cross_entropy", (*(("%chosen", "%one") if has_index else ("%p", "%y")), None, 0)),
        Step("loss", "mean", ("%terms", tuple(range(1, len(shape) + 1)), False)),
        Step("weight", "ones_like", ("%loss", None)),
    ]
    inputs = [Argument("z", shape), Argument("y", (1,), "int64") if has_index else Argument("y", shape)]
    inputs[1:1] = [Argument("choices", shape)] * has_choices
    return GraphLoss(
        OperatorGraph(inputs, [Argument("loss", ()), Argument("weight", ())], (), steps),
        shape if has_tags else shape[1:],
        target="values" if has_tags else "classes",
        link="identity" if are_probabilities else "sigmoid",
        from_logits=True,
        predicted=1 if has_choices else None,
        has_choices=has_choices,
    )

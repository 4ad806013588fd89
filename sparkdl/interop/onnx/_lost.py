"""Describe the training behavior that an ONNX file has lost, or has probably lost."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.interop.onnx._initializers import FOLDED_PREFIX, read_folded_sources, read_metadata, read_torch_state
from sparkdl.interop.onnx._origins import SELECTING_OPS, get_origin
from sparkdl.interop.onnx.source import LoadedGraph
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.embedding import Embedding

MAX_NAMES = 5
TORCH_ADVICE = (
    "Pass the torch.nn.Module to fit instead, or export it in training mode without optimization: "
    "torch.onnx.export(module.train(), ..., dynamo=True, optimize=False)."
)
ADVICE = {"pytorch": TORCH_ADVICE, "tf2onnx": 'See "Keras models" in docs/networks.md.'}


def describe_lost_training_behavior(source: LoadedGraph, nodes: Sequence[Node], weights: Iterable[Array]) -> str:
    """Return the warning for training the network that was imported as `nodes`, or "" if there is nothing to report."""
    is_torch = source.producer == "pytorch"
    lost = []
    dropouts = sum(node.op_type == "Dropout" for node in source.graph.node)
    active = any(isinstance(node.layer, Dropout) for node in nodes)
    if dropouts and not active and source.producer != "sparkdl":
        lost.append("its Dropout nodes are in inference mode, so they do nothing")
    elif is_torch and not active:
        lost.append("it has no dropout, so any that the module had is lost")
    if _has_folded_batch_norm(source.graph) or (source.producer == "tf2onnx" and _has_fused_convolution(source.graph)):
        lost.append("BatchNorm was probably folded into the layers before it")
    if names := source.resolved.folded_copies:
        lost.append(f"constant folding may have untied {_join(names)}, which equal other weights")
    if names := _list_removed_parameters(source):
        lost.append(f"the exporter's optimizer folded, merged or removed the parameters {_join(names)}")
    if names := _list_computed_weights(weights):
        lost.append(f"weights that are computed from {_join(names)} are trained directly, without the computation")
    if is_torch:
        lost.append("it does not record requires_grad, so all weights and most buffers are trained unless frozen")
    if is_torch and any(isinstance(node.layer, Embedding) for node in nodes):
        lost.append("it does not record padding_idx, so all rows of an embedding are trained")
    if source.producer == "tf2onnx":
        lost += _list_lost_keras_layers(source)
    advice = ADVICE.get(source.producer, "Export the model in training mode, without constant folding.")
    return f"The ONNX file may not train like its source model: {'; '.join(lost)}. {advice}" if lost else ""


def _list_lost_keras_layers(source: LoadedGraph) -> list[str]:
    """Describe what Keras leaves out of its export. Nodes are named "model/layer/operation"."""
    nodes = source.graph.node
    lost = ["it records no dropout, random augmentation, regularizers or trainable=False"]
    scopes = (re.search(r"([^/]+)/batchnorm/", str(node.name)) for node in nodes if node.op_type in ("Mul", "Add"))
    if names := dict.fromkeys(match[1] for match in scopes if match):
        lost.append(f"BatchNorm ({_join(names)}) has become a scale and a shift, without batch statistics")
    biased = {str(node.name).rpartition("/")[0] for node in nodes if node.op_type == "Add"}
    products = [node for node in nodes if node.op_type in ("MatMul", "Conv") and len(node.input) == 2]
    linear = [str(node.name).replace("/Tensordot", "") for node in products]
    scopes = (re.fullmatch(r"((?:.*/)?([^/]+))/(MatMul|convolution)", name) for name in linear)
    if names := dict.fromkeys(match[2] for match in scopes if match and match[1] not in biased):
        lost.append(
            f"there is no bias in {_join(names)}, as biases of zero are not exported (to keep them, first call "
            "model.set_weights([w + 1e-6 for w in model.get_weights()]))"
        )
    if names := dict.fromkeys(name for name in source.inputs if re.search(r"/(Sub/y|Sqrt/x):0$", str(name))):
        lost.append(
            f"the constant {_join(names)} has become an input (remove the Normalization layer, and set "
            "data.standardize)"
        )
    return lost


def _has_folded_batch_norm(graph: Any) -> bool:
    return any(
        "FuseBatchNorm" in read_metadata(node, "rule_name")
        or (node.op_type == "Conv" and sum(str(name).startswith(FOLDED_PREFIX + "Conv") for name in node.input[1:]) > 1)
        for node in graph.node
    )


def _has_fused_convolution(graph: Any) -> bool:
    """Return whether tf2onnx has merged later nodes into a Conv. Into a depthwise one, it merges only the bias."""
    fused = (node for node in graph.node if re.fullmatch(r"Conv__\d+", str(node.name)))
    return any(all(each.name != "group" or each.i == 1 for each in node.attribute) for node in fused)


def _list_removed_parameters(source: LoadedGraph) -> list[str]:
    """List the module's parameters that have no initializer in an optimized file."""
    # The optimizer turns Constant nodes into initializers. In other files, only a tied parameter's alias is missing.
    is_optimized = bool(read_folded_sources(source.graph))
    is_optimized |= not any(node.op_type == "Constant" for node in source.graph.node)
    state = read_torch_state(source.graph) if is_optimized else {}
    return [name for key, name in state.items() if key.startswith("p_") and name not in source.resolved.weights]


def _list_computed_weights(weights: Iterable[Array]) -> list[str]:
    """Name the weights from which the importer precomputed a parameter, as for weight normalization."""
    names: dict[str, None] = {}
    for origin in filter(None, map(get_origin, weights)):
        for leaf in origin.leaves.values():
            is_precomputed = leaf.operator[:1].isupper() and leaf.operator not in (*SELECTING_OPS, "Concat")
            if is_precomputed or not origin.only_rearranges:
                names[str(leaf.name).partition("#")[0]] = None
    return list(names)


def _join(names: Collection[str]) -> str:
    shown = ", ".join(map(str, list(names)[:MAX_NAMES]))
    return shown if len(names) <= MAX_NAMES else f"{shown} and {len(names) - MAX_NAMES} more"

"""Describe the training behavior that an ONNX file has lost, or has probably lost."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any

from sparkdl._typing import Array
from sparkdl.nn.containers.graph import Node
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.embedding import Embedding
from sparkdl.nn.onnx._initializers import FOLDED_PREFIX, read_folded_sources, read_metadata, read_torch_state
from sparkdl.nn.onnx._origins import SELECTING_OPS, get_origin
from sparkdl.nn.onnx.source import LoadedGraph

MAX_NAMES = 5
TORCH_ADVICE = (
    "Pass the torch.nn.Module to fit instead, or export it in training mode without optimization: "
    "torch.onnx.export(module.train(), ..., dynamo=True, optimize=False)."
)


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
    if _has_folded_batch_norm(source.graph):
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
    advice = TORCH_ADVICE if is_torch else "Export the model in training mode, without constant folding."
    return f"The ONNX file may not train like its source model: {'; '.join(lost)}. {advice}" if lost else ""


def _has_folded_batch_norm(graph: Any) -> bool:
    return any(
        "FuseBatchNorm" in read_metadata(node, "rule_name")
        or (node.op_type == "Conv" and sum(str(name).startswith(FOLDED_PREFIX + "Conv") for name in node.input[1:]) > 1)
        for node in graph.node
    )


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

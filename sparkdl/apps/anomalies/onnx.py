"""The ONNX graphs of anomaly detectors and autoencoders, which repeat `Denoiser.forward` and the decoders."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.anomalies.network import (
    DETECTION_WEIGHT,
    MAX_STATES,
    PRESENT,
    STATE_WEIGHT,
    VALUE_SHARE,
    Denoiser,
    DenoisingLoss,
)
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.numeric import AsinhFeatureEncoder
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.interop.onnx.common import DOUBLE, FLOAT, INT64, ExportedTensor, GraphOutput
from sparkdl.interop.onnx.writer import GraphWriter
from sparkdl.nn.layer import Params


@dataclass(frozen=True)
class _Matrices:
    """Adds nodes whose results are matrices with one row per sample. Operands are tensors or constants."""

    writer: GraphWriter

    def emit(self, op: str, *operands: Any, width: int | None = None, **options: Any) -> ExportedTensor:
        """Add a node. By default, its result is as wide as its widest tensor operand."""
        names = [x.name if isinstance(x, ExportedTensor) else self._add_constant(x) for x in operands]
        width = width or max(x.shape[0] for x in operands if isinstance(x, ExportedTensor))
        return self.writer.add_node(op, names, (width,), **options)

    def take(self, x: ExportedTensor, columns: Any) -> ExportedTensor:
        return self.emit("Gather", x, np.array(columns, np.int64), width=len(columns), axis=1)

    def multiply(self, x: ExportedTensor, W: Array) -> ExportedTensor:
        return self.emit("MatMul", x, W.astype(np.float32), width=W.shape[1])

    def apply_dense(self, x: ExportedTensor, p: Params) -> ExportedTensor:
        return self.emit("Add", self.multiply(x, p["W"]), p["b"].astype(np.float32))

    def sum(self, x: ExportedTensor) -> ExportedTensor:
        return self.emit("ReduceSum", x, np.array([1], np.int64), width=1)

    def _add_constant(self, value: Array | float) -> str:
        array = value if isinstance(value, np.ndarray) else np.array([value], np.float32)
        return self.writer.add_weight(f"denoiser/constant_{len(self.writer.weights)}", array, keep_dtype=True)


class DenoiserGraph:
    """Adds the nodes of a denoiser in evaluation mode for the encoded rows x (N, D)."""

    def __init__(self, writer: GraphWriter, net: Denoiser, p: Params, x: ExportedTensor) -> None:
        self._graph = graph = _Matrices(writer)
        self._net = net
        self._value_count = len(net.positions)
        # The column of each state, and the state's index within that column.
        self._state_owners = np.repeat(np.arange(len(net.inputs)), net._counts)
        indices = np.arange(len(self._state_owners)) - net._starts[self._state_owners]
        self._states = self._emit_states(x)
        is_marked = graph.emit("Equal", graph.take(self._states, self._state_owners), indices.astype(np.float32))
        self._marks = graph.emit("Cast", is_marked, to=FLOAT)
        self._clean = graph.take(x, net.positions) if net.positions else None
        self._z, h = self._emit_network(p)
        self._log_odds = graph.apply_dense(h, p["detect"]) if net.detects else None

    def _emit_states(self, x: ExportedTensor) -> ExportedTensor:
        graph = self._graph
        net = self._net
        first = graph.take(x, net._input_starts)
        categories = graph.emit("Where", graph.emit("Less", first, MAX_STATES), first, UNSEEN)
        membership = np.eye(len(net.inputs)).repeat([column.width for column in net.inputs], axis=0)
        is_present = graph.emit("Sign", graph.multiply(graph.emit("Abs", x), membership))
        return graph.emit("Where", net._is_category, categories, is_present)

    def _emit_network(self, p: Params) -> tuple[ExportedTensor, ExportedTensor]:
        """Return the restored values with the logits of the states, and the last hidden layer."""
        graph = self._graph
        net = self._net
        inputs = self._marks
        if self._clean is not None:
            bounds = net._bounds.astype(np.float32)
            values = graph.emit("Min", graph.emit("Max", self._clean, -bounds), bounds)
            inputs = graph.writer.concatenate([values, inputs])
        table = net._join_tables(p)
        width = net._head_width
        input_weights = table[:, :width].copy()
        input_weights[self._value_count + net._starts[~net._is_category] + PRESENT] = 0
        first = graph.apply_dense(inputs, {"W": input_weights, "b": p["input"]["b"]})
        h = graph.emit("Relu", graph.take(first, range(net.hidden)))
        h = graph.emit("Relu", graph.apply_dense(h, p["hidden"]))
        if net.dim:
            code = graph.emit("Add", graph.apply_dense(h, p["code"]), graph.take(first, range(net.hidden, width)))
            h = graph.emit("Relu", graph.apply_dense(code, p["expand"]))
            h = graph.writer.concatenate([graph.emit("Relu", graph.apply_dense(h, p["decode"])), code])
        z = graph.apply_dense(h, {"W": table[:, width:-1].T, "b": table[:, -1]})
        bypass = np.append(np.full(self._value_count, not net.dim), net._evidence[self._state_owners])
        return graph.emit("Add", z, graph.emit("Mul", inputs, bypass.astype(np.float32))), h

    def _emit_logits(self, column: int, first_state: int = 0) -> ExportedTensor:
        start = self._value_count + self._net._starts[column]
        return self._graph.take(self._z, range(start + first_state, start + self._net._counts[column]))

    def emit_score(self, loss: DenoisingLoss) -> dict[str, GraphOutput]:
        """Add the nodes of `DenoisingLoss.to_predictions`."""
        graph = self._graph
        columns = range(len(loss.counts))
        log_p = graph.writer.concatenate([graph.emit("LogSoftmax", self._emit_logits(i), axis=1) for i in columns])
        log_p = graph.emit("Mul", log_p, self._marks)
        state_errors = graph.emit("Mul", graph.emit("Sub", graph.emit("Exp", log_p), 1), log_p)
        total = graph.emit("Mul", graph.sum(state_errors), STATE_WEIGHT)
        if self._clean is not None:
            residuals = graph.emit("Sub", graph.take(self._z, range(self._value_count)), self._clean)
            tails = graph.emit("Relu", graph.emit("Sub", graph.emit("Abs", self._clean), loss.tail_start))
            priors = graph.emit("Mul", graph.emit("Pow", tails, 2), loss.prior)
            terms = graph.emit("Add", graph.emit("Pow", residuals, 2), priors)
            if self._log_odds is not None:
                surprise = graph.emit("Mul", graph.emit("Softplus", self._log_odds), DETECTION_WEIGHT)
                terms = graph.emit("Mul", graph.emit("Add", terms, surprise), VALUE_SHARE)
            weights = graph.emit("Mul", graph.take(self._states, loss.owners), loss._value_weights)
            total = graph.emit("Add", total, graph.sum(graph.emit("Mul", terms, weights)))
        score = graph.emit("Div", total, len(columns))
        flat = graph.writer.add_node("Squeeze", [score.name, graph.writer.add_int_constant(1)], ())
        return {"output": GraphOutput(flat)}

    def emit_rows(self, encoder: TableEncoder) -> dict[str, GraphOutput]:
        """Add an output for each kind of column: numbers in their units, and the others as their inputs take them."""
        graph = self._graph
        kinds = {"numbers": DOUBLE, "categories": INT64, "times": FLOAT}
        parts: dict[str, dict[str, ExportedTensor]] = {kind: {} for kind in kinds}
        for i, feature in enumerate(encoder.features):
            name = feature.column.name
            if self._net._is_category[i]:
                best = graph.emit("ArgMax", self._emit_logits(i, UNSEEN), width=1, axis=1)
                parts["categories"][name] = graph.emit("Add", best, np.array([UNSEEN], np.int64))
                continue
            values = graph.take(self._z, np.flatnonzero(self._net._owners == i))
            if isinstance(feature, AsinhFeatureEncoder):
                parts["numbers"][name] = self._emit_number(feature, values)
            else:
                parts["times"][name] = values
        joined = {kind: graph.writer.concatenate(list(columns.values())) for kind, columns in parts.items() if columns}
        return {kind: GraphOutput(tensor, kinds[kind], tuple(parts[kind])) for kind, tensor in joined.items()}

    def _emit_number(self, feature: AsinhFeatureEncoder, values: ExportedTensor) -> ExportedTensor:
        """Invert the asinh encoding. The last steps use float64, because a column's mean may far exceed its spread."""
        graph = self._graph
        ratios = graph.emit("Sinh", graph.emit("Add", graph.emit("Mul", values, feature.std), feature.mean))
        x = graph.emit("Cast", ratios, to=DOUBLE)
        steps = {"Mul": feature.width, "Add": feature.center, "Max": feature.low, "Min": feature.high}
        for op, operand in steps.items():
            x = graph.emit(op, x, np.array([operand], np.float64))
        return graph.emit("Add", x, np.array([np.nan])) if feature.is_empty else x

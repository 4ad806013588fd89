"""Runs ONNX's operator conformance cases through `from_onnx`."""

from __future__ import annotations

import importlib
import pkgutil
import warnings
from collections.abc import Collection
from typing import Any

import numpy as np
import onnx
from onnx import numpy_helper

from sparkdl._base.typing import Array
from sparkdl.interop.onnx.read import CONVERTERS
from sparkdl.nn import Ctx, Layout
from sparkdl.nn.onnx import ImportedNetwork, from_onnx

__all__ = ["assert_outputs_match", "collect_supported_cases", "list_import_errors", "outputs"]

SEQUENCES = {"GRU", "LSTM", "RNN"}  # their batch axis is axis 1


def collect_supported_cases(without: Collection[str] = ()) -> list[Any]:
    """Collect the cases of all supported operators, except those in the ONNX test modules `without`."""
    import onnx.backend.test.case.node as cases

    kinds = {kind.lower() for kind in CONVERTERS}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for module in pkgutil.iter_modules(cases.__path__):
            if module.name.replace("_", "") in kinds and module.name not in without:
                importlib.import_module(f"{cases.__name__}.{module.name}")
    supported = [case for case in cases._NodeTestCases if {n.op_type for n in case.model.graph.node} <= set(CONVERTERS)]
    # An imported network applies dropout only while it is trained.
    supported = [case for case in supported if not case.name.startswith("test_training_dropout")]
    return sorted(supported, key=lambda case: case.name)


def outputs(got: ImportedNetwork, x: Array) -> Array:
    """Run an imported network on x."""
    y: Array = got.net.forward(Layout(got.net.declare_params(got.in_shape)).view_by_layer(got.params), x, Ctx())[0]
    return y


def list_import_errors(case: Any) -> list[str]:
    """Return the import errors of a case, or [] if some import succeeds. Assert that all outputs are correct.

    The case is tried with and without a batch axis, and with later inputs as weights or as graph inputs.
    """
    kind, reasons = case.model.graph.node[0].op_type, list[str]()
    given = len(case.data_sets[0][0])
    for rows in (1, 0) if kind in SEQUENCES else (None, 0):
        for count in sorted({1, given} if given else set()):
            try:
                assert_outputs_match(case, rows, count)
                return []
            except ValueError as e:
                reasons.append(str(e))
    return reasons


def assert_outputs_match(case: Any, rows: int | None, count: int) -> None:
    """Import a case with its first `count` inputs as graph inputs, and assert that the outputs match."""
    model = onnx.ModelProto()
    model.CopyFrom(case.model)
    inputs, expected = ([_real(a) for a in arrays] for arrays in case.data_sets[0])
    for info, value in list(zip(model.graph.input, case.data_sets[0][0], strict=True))[count:]:
        tensor = value if isinstance(value, onnx.TensorProto) else numpy_helper.from_array(np.asarray(value))
        tensor.name = info.name
        model.graph.initializer.append(tensor)
    got = from_onnx(model, rows=rows)
    parts = [a[None] if rows is None else np.moveaxis(a, rows, 0) for a in inputs[:count]]
    n = len(parts[0])
    x = parts[0] if count == 1 else np.concatenate([a.reshape(n, -1) for a in parts], axis=1)
    y = outputs(got, np.ascontiguousarray(x)).reshape(n, -1)
    if rows == 1:  # imported networks are batch-first
        expected = [np.moveaxis(a, -2, 0) for a in expected]
    rtol = 1e-2 if "bfloat16" in case.name else 1e-3  # as many digits as the expected values have
    np.testing.assert_allclose(y, np.concatenate([a.reshape(n, -1) for a in expected], axis=1), rtol=rtol, atol=1e-5)


def _real(value: Any) -> Array:
    array = numpy_helper.to_array(value) if isinstance(value, onnx.TensorProto) else np.asarray(value)
    return array.astype(np.float32)

"""The public test cases of ONNX's operators, as networks that are read and run."""

from __future__ import annotations

import importlib
import pkgutil
import warnings
from collections.abc import Collection
from typing import Any

import numpy as np
import onnx
from onnx import numpy_helper

from sparkdl._typing import Array
from sparkdl.nn import Ctx, Layout
from sparkdl.nn.onnx import Imported, from_onnx
from sparkdl.nn.onnx.read import TAKERS

__all__ = ["claimed", "difference", "outputs", "refusals"]

SEQUENCES = {"GRU", "LSTM", "RNN"}  # have their rows on the second axis


def claimed(without: Collection[str] = ()) -> list[Any]:
    """The cases of all operators that are read, but for the files `without`: pooling in 3-D takes seconds to make."""
    import onnx.backend.test.case.node as cases

    kinds = {kind.lower() for kind in TAKERS}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for module in pkgutil.iter_modules(cases.__path__):
            if module.name.replace("_", "") in kinds and module.name not in without:
                importlib.import_module(f"{cases.__name__}.{module.name}")
    found = [case for case in cases._NodeTestCases if {n.op_type for n in case.model.graph.node} <= set(TAKERS)]
    return sorted(found, key=lambda case: case.name)


def outputs(got: Imported, x: Array) -> Array:
    """What an imported network makes of x."""
    y: Array = got.net.forward(Layout(got.net.specs(got.in_shape)).tree(got.params), x, Ctx())[0]
    return y


def refusals(case: Any) -> list[str]:
    """Why a case is not read, each way of giving its inputs; [] where the outputs are right.

    The first input alone is the network's, and the others are weights, or all are. The whole tensor is a sample, or it
    has rows. Raises AssertionError where outputs are wrong, whichever way.
    """
    kind, reasons = case.model.graph.node[0].op_type, list[str]()
    given = len(case.data_sets[0][0])
    for rows in (1, 0) if kind in SEQUENCES else (None, 0):
        for count in sorted({1, given} if given else set()):
            try:
                difference(case, rows, count)
                return []
            except ValueError as e:
                reasons.append(str(e))
    return reasons


def difference(case: Any, rows: int | None, count: int) -> None:
    """Raise AssertionError unless the network over the first `count` inputs gives what the case expects."""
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
    if rows == 1:  # rows come first in what the network gives
        expected = [np.moveaxis(a, -2, 0) for a in expected]
    rtol = 1e-2 if "bfloat16" in case.name else 1e-3  # as many digits as the expected values have
    np.testing.assert_allclose(y, np.concatenate([a.reshape(n, -1) for a in expected], axis=1), rtol=rtol, atol=1e-5)


def _real(value: Any) -> Array:
    array = numpy_helper.to_array(value) if isinstance(value, onnx.TensorProto) else np.asarray(value)
    return array.astype(np.float32)

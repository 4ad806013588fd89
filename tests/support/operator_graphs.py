"""Operator graphs that are written as expressions, without PyTorch's exporter."""

import numpy as np

from sparkdl import nn
from sparkdl.nn.operators.program import Argument, Interpreter, Step, Variable
from sparkdl.nn.operators.registry import Run

ROWS = 5
X = "%x"  # the input (N, 4, 6)
W = "%w"  # a parameter (6, 6)
H = ["matmul", X, W]


def emit(expression, steps):
    """Append the steps of a call, which is a list of an operator and its arguments, and return its reference."""
    if isinstance(expression, tuple):
        return tuple(emit(item, steps) for item in expression)
    if not isinstance(expression, list):
        return expression
    args = emit(tuple(expression[1:]), steps)
    steps.append(Step(str(len(steps)), expression[0], args))
    return f"%{steps[-1].name}"


def write_steps(**results):
    """Return the steps that compute the named calls."""
    steps = []
    for name, call in results.items():
        steps.append(Step(name, "to", (emit(call, steps), None)))
    return steps


def build_case(*calls):
    """Return (model, parameters, x, y) for a network in which each row outputs all elements of all calls."""
    rng = np.random.default_rng(0)
    x, w = rng.normal(size=(ROWS, 4, 6)), rng.normal(size=(6, 6)) / 2
    parts = tuple(["reshape", ["to", call, "float"], (-1,)] for call in calls)
    steps = write_steps(y=["expand", ["cat", parts, 0], (ROWS, -1)])
    values = {"x": x, "w": w}
    Interpreter(steps, ["y"]).run(values, Run(nn.Ctx(rng=rng), x.dtype))
    shape = values["y"].shape
    net = nn.OperatorGraph([Argument("x", (4, 6))], [Argument("y", shape[1:])], [Variable("w", (6, 6))], steps)
    return nn.Model(net, nn.MSE(), (4, 6)), w.ravel(), x, rng.normal(size=shape)

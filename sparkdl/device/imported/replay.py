"""Replaying the steps of an `OperatorGraph` on tensors."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_any, tree_map_only

from sparkdl.device.imported import arithmetic, creation, indexing, networks, recurrent  # noqa: F401 - they register
from sparkdl.device.imported.table import find_operator, widen
from sparkdl.device.passes import Pass, to_numpy, upload
from sparkdl.nn.containers.operator_graph import is_random
from sparkdl.nn.operators.program import Interpreter, Step, iter_references
from sparkdl.nn.operators.registry import Run

# Prefixes of the operators that autocast computes in bfloat16.
PRODUCTS = ("addmm", "attend", "bilinear", "bmm", "conv", "dense", "einsum", "linear", "matmul", "mm", "scaled_dot")
ON_HOST = ("bound_layer", "call")  # their arguments are NumPy code
EXTREMES = (float(np.finfo(np.float32).max), sys.float_info.max)  # with which modules mask scores


class _Call(NamedTuple):
    step: Step
    function: Any
    fixed: list[Any]
    getters: list[tuple[int, Callable[[Any], Any]]]
    released: set[str]
    is_last_product: bool
    is_random: bool


def replay_steps(interpreter: Interpreter, values: dict[str, Any], c: Pass) -> None:
    """Compute the results from the inputs and variables in `values`, in place."""
    narrowest = torch.get_autocast_dtype(c.device.type) if torch.is_autocast_enabled(c.device.type) else c.dtype
    # A prediction draws NumPy's numbers from a fixed seed, so that it is repeatable and equal on every device.
    rng = np.random.default_rng(0) if c.ctx.rng is None and not c.train else None
    for call in _compile(interpreter, torch.finfo(narrowest).max):
        args = call.fixed.copy()
        for i, get in call.getters:
            args[i] = get(values)
        draws_on_host = call.is_random and rng is not None and not tree_any(_needs_gradient, args)
        if draws_on_host or call.step.operator in ON_HOST:
            y = _run_on_host(call.step.operator, args, rng, c)
        else:
            y = call.function(c, *args)
        if c.dtype == torch.float64 and isinstance(y, Tensor) and y.dtype == torch.float32:  # promoted integers
            y = call.function(c, *tree_map_only(Tensor, Tensor.double, args))
        values[call.step.name] = widen(c, y) if call.is_last_product else y
        for dead in call.released:
            del values[dead]


@functools.lru_cache(maxsize=64)
def _compile(interpreter: Interpreter, largest: float) -> list[_Call]:
    """Resolve each step's function. `largest` replaces the extremes of wider types, which would overflow.

    What follows the last products is computed in full precision, since a probability in bfloat16 soon rounds to 1.
    """
    calls = []
    multiplied = set[str]()
    for step, (_, _, fixed, getters, _, released) in zip(interpreter.steps[::-1], interpreter.calls[::-1], strict=True):
        is_product = step.operator.startswith(PRODUCTS)
        if is_product or step.name in multiplied:
            multiplied.update(iter_references(step.args))
        fixed = [max(-largest, min(x, largest)) if type(x) is float and abs(x) in EXTREMES else x for x in fixed]
        function = None if step.operator in ON_HOST else find_operator(step.operator)
        is_last = is_product and step.name not in multiplied
        draws = (is_random(step) and step.operator != "layer") or step.operator.startswith("new_rand")
        calls.append(_Call(step, function, fixed, getters, released, is_last, draws))
    return calls[::-1]


def _needs_gradient(x: Any) -> bool:
    return isinstance(x, Tensor) and x.requires_grad


def _run_on_host(name: str, args: list[Any], rng: np.random.Generator | None, c: Pass) -> Any:
    """Run a NumPy operator, without a gradient."""
    c.is_capturable = False
    run = Run(c.ctx._replace(rng=rng or c.ctx.rng, keep=False), to_numpy(torch.zeros(0, dtype=c.dtype)).dtype)
    values = {str(i): arg for i, arg in enumerate(tree_map_only(Tensor, to_numpy, args))}
    Interpreter([Step("y", name, [f"%{key}" for key in values])], ["y"]).run(values, run)
    return tree_map_only(np.ndarray, lambda y: upload(y, c.device), values["y"])

"""Operator fusion by pattern matching: a subgraph such as a tanh GELU becomes one operator with a fused kernel.

This happens when a graph is about to run, so stored graphs keep their steps. A pattern is an operator's name followed
by patterns of its arguments. A list matches a tuple of arguments, a `Slot` matches anything, and other values match
themselves. A replacement must handle all arguments that the steps do, if only by running their operators.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sparkdl.nn.operators.fusion import NEW_RESULTS
from sparkdl.nn.operators.program import REFERENCE, Step, iter_references, remove_unused_steps


@dataclass(frozen=True)
class Slot:
    """A placeholder, which must match the same value wherever it occurs in a pattern."""

    name: str


X, Y, W, DIM, AXIS, HALF, EPS = map(Slot, ("x", "y", "w", "dim", "axis", "half", "eps"))
SCALE, BIAS, RATE = map(Slot, ("scale", "bias", "rate"))
END = (1 << 63) - 1  # of a slice
_CUBIC = ("add", X, ("mul", ("pow", X, 3), 0.044715), 1)
_TANH = ("add", ("tanh", ("mul", _CUBIC, math.sqrt(2 / math.pi))), 1, 1)
_RECIPROCAL_RMS = ("rsqrt", ("add", ("mean", ("pow", X, 2), [-1], True), EPS, 1))
_TURNED = ("cat", [("neg", ("slice", X, 3, HALF, END, 1)), ("slice", X, 3, 0, HALF, 1)], -1)
# Attention that is written out as products, with or without a scale, a bias and a dropout that does nothing.
_ATTENTION_RULES = [
    (("matmul", weights, W), ("attend_by_products", X, Y, W, scale, bias, DIM))
    for scaled, scale in ((("matmul", X, Y), 1.0), (("mul", ("matmul", X, Y), SCALE), SCALE))
    for scores, bias in ((scaled, None), (("add", scaled, BIAS, 1), BIAS))
    for softmax in [("softmax", scores, DIM)]
    for weights in (softmax, ("dropout", softmax, RATE, False), ("dropout", softmax, 0, True))
]

# Each pattern, with the operator and the arguments that replace it.
RULES: tuple[tuple[Any, tuple[Any, ...]], ...] = (
    (("mul", ("mul", X, 0.5), _TANH), ("gelu", X, "tanh")),
    (("mul", W, ("to", ("mul", X, _RECIPROCAL_RMS), "float")), ("scale_by_rms", X, W, EPS)),
    (("add", ("mul", X, Y), ("mul", _TURNED, W), 1), ("rotate_halves", X, Y, W, HALF)),
    (("mul", ("silu", X), Y), ("gate_by_silu", X, Y)),
    (("mul", Y, ("silu", X)), ("gate_by_silu", X, Y)),
    (("gather", ("log_softmax", X, DIM), AXIS, Y), ("gather_log_softmax", X, DIM, AXIS, Y)),
    *_ATTENTION_RULES,
)
VIEWS = ("slice", "select", "permute", "transpose")  # they copy nothing, whatever the memory order
# The operators that batch normalization can apply, and their names among the `FUSED_ACTIVATIONS`.
ACTIVATIONS = {"hardswish": "hard_swish", "relu6": "relu6", "sigmoid": "sigmoid", "silu": "silu"}


def replace_patterns(steps: Sequence[Step], results: Sequence[str]) -> tuple[Step, ...]:
    """Replace each subgraph that matches one of the `RULES` by its fused operator, and drop the unused steps."""
    # A value with another reader would be computed twice.
    uses = Counter([*results, *(name for step in steps for name in iter_references(step.args))])
    merged = {step.name: step for step in steps}
    for step in steps:
        _merge_into_batch_norm(step, uses, merged)
    inner = {name: step for name, step in merged.items() if uses[name] == 1}
    replaced = tuple(_replace_step(step, inner) for step in merged.values())
    if all(new is old for new, old in zip(replaced, steps, strict=True)):
        return replaced
    return remove_unused_steps(replaced, results)


def _merge_into_batch_norm(step: Step, uses: Mapping[str, int], steps: dict[str, Step]) -> None:
    """If a step is the only reader of a batch normalization and activates it, merge the two in `steps`, in place."""
    is_relu6 = step.operator == "hardtanh" and tuple(step.args[1:]) == (0, 6)
    activation = "relu6" if is_relu6 else ACTIVATIONS.get(step.operator)
    output = steps.get(step.args[0][1:]) if activation else None
    if output is None or uses[output.name] > 1 or (output.operator, *output.args[1:]) != ("getitem", 0):
        return
    norm = steps.get(output.args[0][1:])
    if norm is not None and norm.operator == "batch_norm" and not norm.args[8]:
        steps[norm.name] = Step(norm.name, "activated_batch_norm", (norm.args, activation))
        steps[step.name] = replace(output, name=step.name)


def _replace_step(step: Step, steps: Mapping[str, Step]) -> Step:
    for pattern, (operator, *args) in RULES:
        found: dict[Slot, Any] = {}
        if step.operator == pattern[0] and _match(list(pattern[1:]), step.args, steps, found):
            return Step(step.name, operator, tuple(found.get(arg, arg) for arg in args))
    is_exact_gelu = step.operator == "gelu" and step.args[1] != "tanh"
    if is_exact_gelu and (source := steps.get(step.args[0][1:])) and source.operator in NEW_RESULTS:
        return Step(step.name, "gelu_into", step.args[:1])
    return _follow_views(step, steps) if step.operator == "put" else step


def _follow_views(put: Step, steps: Mapping[str, Step]) -> Step:
    """Rewrite an indexed assignment to a slice as `put_into_view`, which needs no index per element."""
    views: list[tuple[Any, ...]] = []
    step = steps.get(put.args[1][1:])
    while step is not None and step.operator in VIEWS:
        views.insert(0, (step.operator, *step.args[1:]))
        step = steps.get(step.args[0][1:])
    is_view = step is not None and (step.operator, *step.args) == ("number_elements", put.args[0])
    return Step(put.name, "put_into_view", (put.args[0], tuple(views), put.args[2])) if is_view else put


def _match(pattern: Any, value: Any, steps: Mapping[str, Step], found: dict[Slot, Any]) -> bool:
    """Return whether an argument matches a pattern, and add the values of its slots to `found`."""
    if isinstance(pattern, Slot):
        return bool(found.setdefault(pattern, value) == value)
    if isinstance(pattern, list):
        is_sequence = isinstance(value, tuple | list) and len(value) == len(pattern)
        return is_sequence and all(_match(*pair, steps, found) for pair in zip(pattern, value, strict=True))
    if not isinstance(pattern, tuple):
        return bool(value == pattern)
    step = steps.get(value[1:]) if isinstance(value, str) and value.startswith(REFERENCE) else None
    return step is not None and step.operator == pattern[0] and _match(list(pattern[1:]), step.args, steps, found)

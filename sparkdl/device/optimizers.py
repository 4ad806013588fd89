"""The built-in optimizers on a device. No step reads a tensor, so a graph can repeat it, except Nadam's."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.device.muon import MuonStep
from sparkdl.device.parameter_sets import ParameterSet
from sparkdl.nn.layout import ParameterSegment
from sparkdl.optim import LAMB, LARS, Adam, AdamW, Muon, Nadam, Optimizer
from sparkdl.optim.groups import GroupedOptimizer
from sparkdl.optim.registry import OPTIMIZERS
from sparkdl.optim.rule import ElementwiseRule


def runs_on_device(optimizer: Optimizer) -> bool:
    """Return whether an optimizer is built in. A user's own runs in NumPy."""
    rules = [group.rule for group in optimizer.groups] if type(optimizer) is GroupedOptimizer else [optimizer]
    return all(type(rule) in OPTIMIZERS.values() for rule in rules)


def separate_rates(optimizer: Optimizer) -> tuple[Optimizer, list[float]]:
    """Return the optimizer without its groups' rate multipliers, which a schedule may change, and those multipliers."""
    if not isinstance(optimizer, GroupedOptimizer):
        return optimizer, [1.0]
    groups = tuple(replace(group, lr_multiplier=1.0) for group in optimizer.groups)
    return replace(optimizer, groups=groups), [group.lr_multiplier for group in optimizer.groups]


class _Group(NamedTuple):
    """Parameters with the same options. `position` selects their learning rate, and `factor` multiplies it."""

    rule: Any
    position: int
    factor: float
    is_exempt: bool


class DeviceOptimizer:
    """An optimizer from `separate_rates`, for one layout.

    Attributes:
        is_capturable: Whether a graph can repeat `step`.
    """

    def __init__(
        self, optimizer: Any, segments: Sequence[ParameterSegment], like: Tensor, *, is_bfloat16: bool
    ) -> None:
        segments = [segment for segment in segments if segment.stop > segment.start]
        self._muon = None
        if type(optimizer) is Muon and (stacks := optimizer.list_matrices(segments)):
            self._muon = MuonStep(optimizer, stacks, like, is_bfloat16)
            segments = sorted(set(segments) - {stack.segment for stack in stacks}, key=lambda s: s.start)
        groups = _group_segments(optimizer.other_rule if type(optimizer) is Muon else optimizer, segments)
        self._groups = {group: ParameterSet(members, like) for group, members in groups.items()}
        self.is_capturable = not any(type(group.rule) is Nadam for group in groups)

    def step(self, params: Tensor, grad: Tensor, state: Mapping[str, Tensor], rates: Tensor, accepted: Tensor) -> None:
        """Update the parameters and the state in place, with a rate for each group, if `accepted` is true."""
        t = state["t"].add_(accepted)[0]
        if self._muon is not None:
            self._muon.step(params, grad, state, rates[0], accepted)
        for (rule, position, factor, is_exempt), members in self._groups.items():
            lr = rates[position] * factor
            decay = 0.0 if is_exempt else rule.weight_decay
            vectors = [params, *(state[name] for name in rule.state_vector_names)]
            if type(rule) in (Adam, AdamW):
                _run_fused_adam(rule, *map(members.view, (*vectors, grad)), lr, decay, t, accepted)
                continue
            with members.edit(vectors, accepted) as (w, *slots):
                if isinstance(rule, ElementwiseRule):
                    _run_numpy_rule(rule, w, members.gather(grad), slots, lr, decay, t)
                else:
                    norms = None if is_exempt else members.compute_norms
                    w -= lr * _compute_layerwise_direction(rule, w, members.gather(grad), slots, decay, t, norms)


def _group_segments(optimizer: Any, segments: Sequence[ParameterSegment]) -> dict[_Group, list[ParameterSegment]]:
    groups = defaultdict(list)
    if isinstance(optimizer, GroupedOptimizer):
        by_name = {name: _Group(g.rule, i, 1.0, False) for i, g in enumerate(optimizer.groups) for name in g.names}
    else:
        options = optimizer.get_lr_multiplier, optimizer.is_exempt_from_decay
        by_name = {s.name: _Group(optimizer, 0, *(option(s) for option in options)) for s in segments}
    for segment in segments:
        if segment.name in by_name:
            groups[by_name[segment.name]].append(segment)
    return groups


def _run_fused_adam(
    rule: Adam | AdamW, w: list[Tensor], m: list[Tensor], v: list[Tensor], g: list[Tensor], *scalars: Any
) -> None:
    lr, decay, t, accepted = scalars
    kernel = torch._fused_adamw_ if rule.decoupled else torch._fused_adam_
    options = {"beta1": rule.beta1, "beta2": rule.beta2, "eps": rule.eps, "amsgrad": False, "maximize": False}
    steps = [t.float()] * len(w)
    kernel(w, g, m, v, [], steps, lr=lr.float(), weight_decay=decay, found_inf=(~accepted).float(), **options)


def _run_numpy_rule(
    rule: ElementwiseRule, w: Tensor, g: Tensor, slots: list[Tensor], lr: Tensor, decay: float, t: Tensor
) -> None:
    """Run the rule's own `update` on tensors. Only Nadam's depends on the step number."""
    if decay and rule.decoupled:
        w *= 1.0 - lr * decay
    elif decay:
        g.add_(w, alpha=decay)
    arrays: list[Any] = list(map(_AsArray, (w, g, torch.empty_like(w), lr, *slots)))
    state = dict(zip(rule.state_vector_names, arrays[4:], strict=True))
    with use_numpy_in_thread():
        rule.update(arrays[0], arrays[1], state, arrays[2], arrays[3], max(1, int(t)) if type(rule) is Nadam else 1)


def _compute_layerwise_direction(
    rule: LARS | LAMB, w: Tensor, g: Tensor, slots: list[Tensor], decay: float, t: Tensor, norms: Any
) -> Tensor:
    """Update the state of LARS or LAMB in place, and return the step per unit of the learning rate."""

    def trust(w_norm: Tensor, other: Tensor, ratio: Tensor) -> Tensor:
        return torch.where((w_norm > 0) & (other > 0), ratio, 1.0)

    if isinstance(rule, LARS):
        direction = g + decay * w
        if norms is not None:
            w_norm, g_norm = norms(w), norms(g)
            direction *= trust(w_norm, g_norm, rule.trust * w_norm / (g_norm + decay * w_norm))
        return slots[0].mul_(rule.momentum).add_(direction)
    m, v = slots[0].lerp_(g, 1 - rule.beta1), slots[1].lerp_(g * g, 1 - rule.beta2)
    direction = m / (1 - rule.beta1 ** t.double()) / ((v / (1 - rule.beta2 ** t.double())).sqrt() + rule.eps)
    direction += decay * w
    if norms is not None:
        w_norm, norm = norms(w), norms(direction)
        direction *= trust(w_norm, norm, w_norm / norm)
    return direction


class _AsArray(np.lib.mixins.NDArrayOperatorsMixin):
    """Lets the NumPy code of an update rule run on a tensor."""

    def __init__(self, tensor: Tensor) -> None:
        self.tensor = tensor
        self.dtype = np.dtype(str(tensor.dtype).removeprefix("torch."))

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *operands: Any, out: Any = None) -> _AsArray:
        values = (each.tensor if isinstance(each, _AsArray) else float(each) for each in operands)
        call = functools.partial(getattr(torch, ufunc.__name__), *values)
        return _AsArray(call() if out is None else call(out=out[0].tensor))

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> None:
        assert function is np.copyto, function
        args[0].tensor.masked_fill_(kwargs["where"].tensor, args[1])

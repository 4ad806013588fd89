"""How the inputs of a graph reach the arguments of `forward`."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves, tree_map

from sparkdl.errors import ConfigError
from sparkdl.nn.operators.program import Argument

Slot = int | dict[str, int]  # the index of an input, or a dict of them


class NoOwnLossError(Exception):
    """A module returns no loss for the labels. If it fails on them, that error is the cause."""


class Call(NamedTuple):
    """The arguments of `forward`, with the index of an input in place of each tensor.

    Attributes:
        labels: The arguments that take the last input, or one of its columns each, if the module computes its loss.
    """

    args: tuple[Slot, ...]
    kwargs: Mapping[str, Slot] = {}
    labels: tuple[str, ...] = ()

    def run(self, module: Any, inputs: Sequence[Any]) -> Any:
        """Call the module, and return its result."""
        args, kwargs = tree_map(inputs.__getitem__, (self.args, dict(self.kwargs)))
        if self.labels:
            kwargs |= zip(self.labels, inputs[-1].unbind(1) if len(self.labels) > 1 else inputs[-1:], strict=True)
        return module(*args, **kwargs)

    def list_outputs(self, result: Any) -> list[Any]:
        """Return the tensors of a result. With labels, they are the loss and the predictions, if there are any.

        Raises:
            NoOwnLossError: If there are labels, but no scalar.
            ConfigError: If several scalars may be the loss.
        """
        tensors = list_tensors(result)
        if not self.labels:
            return tensors
        named = result if isinstance(result, Mapping) else {n: getattr(result, n, None) for n in ("loss", "logits")}
        tensors = [x for x in (named.get("loss"), named.get("logits")) if isinstance(x, torch.Tensor)] + tensors
        losses = [x for x in tensors if x.is_floating_point() and not x.ndim]
        if not losses:
            raise NoOwnLossError
        if losses[0] is not named.get("loss") and (count := len(set(map(id, losses)))) > 1:
            raise ConfigError(
                f"A module that gets the labels must return one loss; got {count} scalars. Return a dict with the keys "
                '"loss" and "logits".'
            )
        return [losses[0], *[x for x in tensors if x.ndim][:1]]

    def name_inputs(self, module: Any, count: int) -> list[str]:
        """Name each input after its argument."""
        parameters = inspect.signature(module.forward).parameters.values()
        positional = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
        slots = {positional[i] if i < len(positional) else str(i): slot for i, slot in enumerate(self.args)}
        names = {count - 1: ",".join(self.labels)}
        for name, slot in {**slots, **self.kwargs}.items():
            names |= {slot: name} if isinstance(slot, int) else {i: f"{name}.{key}" for key, i in slot.items()}
        return [f"input:{names[i]}" for i in range(count)]


class Arrangement(NamedTuple):
    """One way to pass columns to a module. Each input covers one or several consecutive columns."""

    inputs: Sequence[Argument]
    call: Call


def list_tensors(result: Any) -> list[Any]:
    """Return the tensors in nested tuples, lists and dicts."""
    return [leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]


def list_gradient_functions(outputs: Sequence[Any]) -> list[Any]:
    """Return the nodes of the autograd graph behind some tensors. Those of leaves have the attribute `variable`."""
    pending = [torch.autograd.graph.get_gradient_edge(y).node for y in outputs if y.requires_grad]
    seen = {}
    while pending:
        if (function := pending.pop()) is not None and function not in seen:
            seen[function] = True
            pending += [parent for parent, _ in function.next_functions]
    return list(seen)


def find_leaves(outputs: Sequence[Any]) -> set[int]:
    """Return the `id` of each leaf tensor that would get a gradient from some tensors."""
    return {id(function.variable) for function in list_gradient_functions(outputs) if hasattr(function, "variable")}

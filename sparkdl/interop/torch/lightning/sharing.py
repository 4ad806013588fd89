"""Sharing the tensor operations of a training step with the prediction that follows it.

A step returns only its loss. Calling `forward` again would double the work, draw other dropout masks and update the
statistics of BatchNorm twice, so the repeated operations return their recorded results instead.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_flatten, tree_map

from sparkdl.interop.torch.calling import list_tensors

IN_PLACE = re.compile(r"\w*[^_]_|__(i(add|sub|mul|truediv|pow)|setitem)__")
PLAIN = (int, float, str, slice, torch.SymInt, torch.SymFloat, torch.Size, torch.dtype, torch.device)


class Operation(NamedTuple):
    """A recorded call of a PyTorch function, with its flattened arguments and their nesting structure."""

    function: Any
    structure: str
    arguments: list[Any]
    result: Any = None

    @property
    def key(self) -> tuple[Any, ...]:
        """A cache key that is equal for calls of one function with equal plain values and identical tensor objects."""
        return self.function, self.structure, *(repr(x) if isinstance(x, PLAIN) else id(x) for x in self.arguments)


class Recording(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """A context manager that records the PyTorch operations in its `with` block, so that their results can be reused.

    Attributes:
        calls: The operations, in order.
        may_be_spoiled: Whether a replay has run a new operation in place, which may have changed a recorded result.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Operation] = []
        self._results: dict[Any, list[Any]] = {}  # of a replay, by the key of their operation
        self.may_be_spoiled = False
        self._buffers: set[int] | None = None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        arguments, structure = tree_flatten((args, kwargs or {}))
        operation = Operation(function, str(structure), arguments)
        if (buffers := self._buffers) is None:
            result = function(*args, **kwargs or {})
            if list_tensors(result) or function is torch.Tensor.__setitem__:
                self.calls.append(operation._replace(result=result))
            return result
        if results := self._results.get(operation.key):
            return results.pop(0) if len(results) > 1 else results[0]  # later operations know each result by its id
        args, kwargs = tree_map(lambda x: x.clone() if id(x) in buffers else x, (args, kwargs or {}))
        self.may_be_spoiled |= bool(kwargs.get("inplace") or IN_PLACE.fullmatch(getattr(function, "__name__", "")))
        return function(*args, **kwargs)

    @contextlib.contextmanager
    def replay(self, module: Any) -> Iterator[None]:
        """Return a context in which repeated operations return their recorded results.

        Other operations run without gradients and leave the buffers of `module` unchanged.
        """
        # The keys are computed only now, because an export renames a symbolic size that it finds equal to another.
        self._results = {}
        for operation in self.calls:
            self._results.setdefault(operation.key, []).append(operation.result)
        self._buffers = set(map(id, module.buffers()))
        saved = [(part._buffers, dict(part._buffers)) for part in module.modules()]
        with torch.no_grad(), self:
            yield
        for buffers, contents in saved:
            buffers.update(contents)

    def list_weighted_results(self) -> list[Any]:
        """Return the output tensors of the recorded operations that take a model parameter, in call order."""
        weighted = (call for call in self.calls if any(isinstance(x, torch.nn.Parameter) for x in call.arguments))
        return [y for call in weighted for y in list_tensors(call.result)]

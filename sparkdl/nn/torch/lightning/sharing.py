"""Sharing the tensor operations of a training step with the prediction that follows it.

A step returns only its loss. Calling `forward` again would double the work, draw other dropout masks and update the
statistics of BatchNorm twice, so the repeated operations return their recorded results instead.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_map

from sparkdl.nn.torch.calling import list_tensors

IN_PLACE = re.compile(r"\w*[^_]_|__(i(add|sub|mul|truediv|pow)|setitem)__")
PLAIN = (int, float, str, slice, torch.SymInt, torch.SymFloat, torch.Size, torch.dtype, torch.device)


class Recording(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Records the operations within its block.

    Attributes:
        calls: The arguments and the result of each distinct operation.
        may_be_spoiled: Whether a replay has run a new operation in place, which may have changed a recorded result.
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: dict[Any, tuple[list[Any], Any]] = {}
        self.may_be_spoiled = False
        self._buffers: set[int] | None = None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        arguments, structure = tree_flatten((args, kwargs or {}))
        key = (function, str(structure), *(repr(x) if isinstance(x, PLAIN) else id(x) for x in arguments))
        if (buffers := self._buffers) is None:
            result = function(*args, **kwargs or {})
            if list_tensors(result) or function is torch.Tensor.__setitem__:
                self.calls.setdefault(key, (arguments, result))
            return result
        if key in self.calls:
            return self.calls[key][1]
        args, kwargs = tree_map(lambda x: x.clone() if id(x) in buffers else x, (args, kwargs or {}))
        self.may_be_spoiled |= bool(kwargs.get("inplace") or IN_PLACE.fullmatch(getattr(function, "__name__", "")))
        return function(*args, **kwargs)

    @contextlib.contextmanager
    def replay(self, module: Any) -> Iterator[None]:
        """Reuse the recorded results within the block. Other operations get no gradient and change no buffer."""
        self._buffers = set(map(id, module.buffers()))
        saved = [(part._buffers, dict(part._buffers)) for part in module.modules()]
        with torch.no_grad(), self:
            yield
        for buffers, contents in saved:
            buffers.update(contents)

    def list_weighted_results(self) -> list[Any]:
        """Return the results of the operations on parameters, in order."""
        calls = self.calls.values()
        return [y for xs, ys in calls if any(isinstance(x, torch.nn.Parameter) for x in xs) for y in list_tensors(ys)]

"""The state of a module outside its parameters and buffers, of which an exported graph keeps only one value."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import pickle
import random
import re
import types
from collections import ChainMap, deque
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

from sparkdl.interop.torch.isolation import SHARED, read_slots

MAX_DEPTH = 4  # of containers and helper objects below a module
MAX_ITEMS = 1000  # a larger container holds data
LIBRARIES = ("abc", "builtins", "lightning", "pytorch_lightning", "sparkdl", "torch", "typing")
MODULE_ATTRIBUTES = frozenset(vars(torch.nn.Module()))


class PythonState:
    """A snapshot of the numbers, tensors and random generators that modules or other objects reach.

    Attributes:
        stores_sizes: Whether a number has become a symbolic size, or a tensor.
    """

    def __init__(self, module: Any, others: Sequence[Any] = ()) -> None:
        self._roots = [*module.named_modules(), *((type(other).__name__, other) for other in others)]
        self._values = self._read_values()
        self._generators = read_generators()
        self._drawn: list[str] = []
        self._changed: dict[str, Any] = {}
        self.stores_sizes = False

    def record_changes(self) -> None:
        """Note what has changed since the snapshot. Call this before `torch.export` resets the attributes."""
        self._drawn = [name for name, state in read_generators().items() if state != self._generators[name]]
        values = self._read_values()
        for name, old in self._values.items():
            new = values.get(name)
            if (new is not old) if isinstance(old, torch.Tensor) else (isinstance(new, str) and new != old):
                self._changed[name] = old
            self.stores_sizes |= isinstance(old, str) and not isinstance(new, str)

    def _read_values(self) -> dict[str, Any]:
        seen = {id(root) for _, root in self._roots}
        pairs = (pair for name, root in self._roots for pair in _iter_values(name, root, seen, 0))
        return {name.lstrip("."): value for name, value in pairs}

    def describe_lost_changes(self, program: Any) -> list[str]:
        """Describe the module's attribute updates and random draws that the exported program will not repeat.

        An updated attribute is reported only if it is also read.
        """
        lost = [
            f"it draws from {name}, so every batch gets the same draw (use torch.rand and torch.where)"
            for name in self._drawn
        ]
        for name, old in self._changed.items():
            if f"module.{name}" in program.constants if isinstance(old, torch.Tensor) else self._is_read(name):
                lost.append(f"it updates the attribute {name}, which keeps its present value (use register_buffer)")
        return lost

    def _is_read(self, path: str) -> bool:
        """Return False for a mere counter: an attribute that the classes' source increments, and never reads."""
        classes = {cls for _, root in self._roots for cls in type(root).__mro__}
        try:
            source = "".join(inspect.getsource(c) for c in classes if c.__module__.split(".")[0] not in LIBRARIES)
        except OSError, TypeError:
            return True
        uses = re.findall(rf"\b{re.escape(path.rpartition('.')[2])}\b( \+= | = )?", source)
        return " += " not in uses or "" in uses


def _iter_values(name: str, owner: Any, seen: set[int], depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the paths and the values of the numbers and tensors below an object, and the states of its generators."""
    for key, value in _list_members(owner):
        path = name + key
        if isinstance(value, torch.Tensor):
            yield path, value
        elif type(value) in (int, float) or isinstance(value, np.integer | np.floating):
            yield path, repr(value if isinstance(value, int) else float(value))
        elif isinstance(value, np.ndarray) and value.size <= MAX_ITEMS:
            yield path, value.tobytes().hex()
        elif isinstance(value, random.Random | np.random.RandomState | np.random.Generator | itertools.count):
            yield path, repr(value) if isinstance(value, itertools.count) else pickle.dumps(value).hex()
        elif depth < MAX_DEPTH and id(value) not in seen and not isinstance(value, (str, torch.nn.Module, *SHARED)):
            seen.add(id(value))
            yield from _iter_values(path, value, seen, depth + 1)


def _list_members(owner: Any) -> list[tuple[str, Any]]:
    """List what an object holds, each with the end of its path. A function holds the variables that it can assign."""
    if isinstance(owner, dict | list | tuple | deque):
        items = owner.items() if isinstance(owner, dict) else enumerate(owner)
        return [(f"[{key!r}]", value) for key, value in items] if len(owner) <= MAX_ITEMS else []
    if isinstance(owner, types.MethodType):
        return [("", owner.__self__), ("", owner.__func__)]
    if isinstance(owner, types.FunctionType):
        with contextlib.suppress(ValueError):  # a variable has no value yet
            variables = inspect.getclosurevars(owner)
            return [(f".{key}", value) for key, value in (*variables.nonlocals.items(), *variables.globals.items())]
    if not hasattr(owner, "__dict__") or isinstance(owner, types.FunctionType):
        return [(f".{key}", value) for key, value in read_slots(owner).items()]
    # `self.step += 1` reads an attribute of the class the first time.
    inherited = ChainMap(*(dict(vars(cls)) for cls in type(owner).__mro__))
    members = {key: value for key, value in inherited.items() if type(value) in (int, float)} | vars(owner)
    if isinstance(owner, torch.nn.Module):
        members = {key: value for key, value in members.items() if key not in MODULE_ATTRIBUTES}
        members |= {} if type(owner).__module__.startswith("torch.") else {"forward": type(owner).forward}
    return [(f".{key}", value) for key, value in members.items()]


def describe_inactive_dropout(module: Any) -> list[str]:
    """Describe the trainable submodules of a training module whose dropout is off, as after `from_pretrained`."""
    lost = []
    for name, part in module.named_children() if module.training else ():
        if part.training:
            lost += describe_inactive_dropout(part)
        elif any(p.requires_grad for p in part.parameters()) and any(map(_is_inactive_dropout, part.modules())):
            lost.append(f"its submodule {name} is in evaluation mode, so it has no dropout (call train() first)")
    return lost


def _is_inactive_dropout(part: Any) -> bool:
    return isinstance(part, torch.nn.modules.dropout._DropoutNd) and part.p > 0 and not part.training


def read_generators() -> dict[str, Any]:
    """Return the states of the global random generators that an export does not see, by name."""
    return {"Python's random": random.getstate(), "np.random": repr(np.random.get_state())}  # noqa: NPY002

"""Running a user's module on a private copy of its state.

A deep copy of the module itself would not do: lambdas, hooks and losses that refer to the module would still reach the
original. So every object keeps its identity, tensors get new memory, and everything is put back afterwards.
"""

from __future__ import annotations

import contextlib
import enum
import functools
import logging
import random
import threading
import types
from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch

NARROW = (torch.float16, torch.bfloat16)
MAX_OBJECT_DEPTH = 2  # of objects that are not modules, which may lead to the whole process
SHARED = (type, types.ModuleType, logging.Logger, enum.Enum)  # these belong to the process, and are not restored
LOCK = threading.RLock()  # an import changes global state of PyTorch


class Snapshot:
    """The attributes, containers, closures and tensors that some objects reach.

    Attributes:
        tensors: The leaf tensors.
        owners: The modules and the other objects with attributes.
    """

    def __init__(self, *roots: Any) -> None:
        self.tensors: list[Any] = []
        self.owners: list[Any] = []
        self._containers: list[tuple[Any, Any]] = []
        self._slots: list[tuple[Any, str, Any]] = []
        self._seen: set[int] = set()
        for root in roots:
            self._visit(root, 0)

    def restore(self) -> None:
        """Put the earlier contents back into all containers, in place."""
        for owner, name, value in self._slots:
            if getattr(owner, name, None) is not value:
                setattr(owner, name, value)
        for container, contents in self._containers:
            if isinstance(container, types.CellType):
                container.cell_contents = contents
            elif not _has_contents(container, contents):
                container.clear()
                (container.extend if isinstance(container, list | deque) else container.update)(contents)

    def _visit(self, value: Any, depth: int) -> None:
        if id(value) in self._seen or isinstance(value, (str | int | float | None, *SHARED)):
            return
        self._seen.add(id(value))
        children: list[Any] = []
        if isinstance(value, torch.Tensor):
            if _is_writable(value):
                self.tensors.append(value)
        elif isinstance(value, dict | list | set | deque | tuple):
            children = list(value.values() if isinstance(value, dict) else value)
            if not isinstance(value, tuple):
                self._containers.append((value, dict(value) if isinstance(value, dict) else children))
        elif isinstance(value, types.CellType):
            with contextlib.suppress(ValueError):  # the variable has no value yet
                children = [value.cell_contents]
                self._containers.append((value, value.cell_contents))
        elif isinstance(value, types.FunctionType):
            children = list(value.__closure__ or ())
        elif isinstance(value, types.MethodType):
            children = [value.__self__]
        elif isinstance(value, functools.partial):
            children = [value.func, *value.args, *value.keywords.values()]
        elif hasattr(value, "__dict__") and (depth < MAX_OBJECT_DEPTH or isinstance(value, torch.nn.Module)):
            depth = 0 if isinstance(value, torch.nn.Module) else depth + 1
            self.owners.append(value)
            children = [vars(value)]
        else:
            self._slots += [(value, name, item) for name, item in read_slots(value).items()]
        for child in children:
            self._visit(child, depth)


def read_slots(owner: Any) -> dict[str, Any]:
    """Return the attributes that an object keeps in the `__slots__` of its classes."""
    members = (member for cls in type(owner).__mro__ if "__slots__" in vars(cls) for member in vars(cls).items())
    names = (name for name, member in members if isinstance(member, types.MemberDescriptorType))
    return {name: getattr(owner, name) for name in names if hasattr(owner, name)}


def _is_writable(tensor: Any) -> bool:
    """Return whether a tensor is a leaf that may change in place. An expanded one cannot, and its copy may be huge."""
    if torch.nn.parameter.is_lazy(tensor) or not tensor.is_leaf or tensor.is_inference():
        return False
    axes = zip(tensor.shape, tensor.stride(), strict=True) if tensor.layout == torch.strided else ()
    return tensor.requires_grad or all(stride or n < 2 for n, stride in axes)


def _has_contents(container: Any, contents: Any) -> bool:
    if isinstance(container, dict):
        return list(container) == list(contents) and all(container[key] is contents[key] for key in contents)
    return len(container) == len(contents) and all(a is b for a, b in zip(container, contents, strict=True))


@contextlib.contextmanager
def isolate(*roots: Any, dtype: Any = None) -> Iterator[Snapshot]:
    """Undo all changes to the objects and to the global random generators when the block ends.

    Inside the block, floating-point tensors have the type `dtype`. By default, those of 16 bits become float32.
    """
    with LOCK, contextlib.ExitStack() as undo, torch.random.fork_rng(devices=()):
        snapshot = Snapshot(*roots)
        undo.callback(snapshot.restore)
        undo.callback(random.setstate, random.getstate())
        undo.callback(np.random.set_state, np.random.get_state())  # noqa: NPY002
        for tensor in snapshot.tensors:
            undo.callback(_restore_tensor, tensor, tensor.data, tensor.grad, tensor.requires_grad)
            default = torch.float32 if tensor.dtype in NARROW else tensor.dtype
            tensor.grad = None
            tensor.data = tensor.data.to(dtype if dtype and tensor.is_floating_point() else default, copy=True)
        yield snapshot


def _restore_tensor(tensor: Any, data: Any, grad: Any, requires_grad: bool) -> None:
    tensor.grad = None
    tensor.data = data
    if tensor.is_leaf:  # an operation in place may have given it a history
        tensor.requires_grad_(requires_grad)
        tensor.grad = grad
    elif not requires_grad:
        tensor.detach_()


def start_training(module: Any) -> None:
    """Call `train()`, in place. If the module is in training mode, its submodules in evaluation mode stay there."""
    kept = {part for part in module.modules() if not part.training} if module.training else set()
    module.train()
    for part, mode in [(part, part.training and part not in kept) for part in module.modules()]:
        if part.training != mode:
            part.train(mode)

"""Finding the hooks of a `LightningModule` that change its training. They are read, since a call may load data."""

from __future__ import annotations

import dis
import inspect
import re
from collections.abc import Iterator
from types import CodeType
from typing import Any

import torch

from sparkdl.nn.torch_types import list_overrides

# Names that a hook uses to change weights or gradients, and the namespaces of functions that work in place.
CHANGES = re.compile(r"clip_gradients|(un)?freeze\w*|load_state_dict|update_parameters")
IN_PLACE = (torch.Tensor, torch.nn.init, torch.nn.utils, torch)
LOOP_HOOKS = re.compile(
    r"on_(fit|train|train_epoch|train_batch)_\w+|on_(before|after)_(backward|optimizer_step|zero_grad)|setup"
    r"|on_validation_(epoch_)?end|configure_(callbacks|gradient_clipping|model)|optimizer_(step|zero_grad)|backward"
)


def changes_training(module: Any, hook: str) -> bool:
    """Return whether a hook changes weights, gradients or rates, or an attribute that `training_step` depends on."""
    if not LOOP_HOOKS.fullmatch(hook):
        return False
    if hook in ("backward", "optimizer_zero_grad", "configure_callbacks"):
        return True
    read, assigned = _list_names(module, hook)
    in_place = (name for name in read if name.endswith("_") and not name.endswith("__"))
    if any(map(CHANGES.fullmatch, read)) or any(hasattr(space, name) for name in in_place for space in IN_PLACE):
        return True
    if assigned & {"requires_grad", "grad", *(["data"] if hook != "setup" else [])}:
        return True
    if read & {"eval", "train"} == {"eval"} or (hook != "optimizer_step" and sets_rate(module, hook)):
        return True
    step_reads, step_assigns = _list_names(module, "training_step", "forward")
    kinds = (int, float, torch.Tensor, *(() if "compile" in read else (torch.nn.Module,)))
    changed = (getattr(module, name, 0) for name in assigned & step_reads - step_assigns)
    return any(isinstance(x, kinds) for x in changed)


def sets_rate(module: Any, method: str) -> bool:
    """Return whether a method assigns a learning rate or steps a scheduler."""
    read, assigned = _list_names(module, method)
    steps_scheduler = "step" in read and any("sched" in name for name in read)
    return steps_scheduler or ("param_groups" in read and "[lr]" in assigned)


def reads_batch_index(module: Any) -> bool:
    """Return whether `training_step` uses an argument other than the batch."""
    function = inspect.unwrap(module.training_step)
    names = list(inspect.signature(function).parameters)[1:]
    return any(name in each.argrepr for each in _iter_instructions(function.__code__) for name in names)


def _list_names(module: Any, *methods: str) -> tuple[set[str], set[str]]:
    """Return the attributes that methods read and assign, including those of the own methods that they use."""
    own = set(list_overrides(module))
    read = set(methods)
    assigned = set()
    while pending := own & read:
        own -= pending
        functions = (inspect.unwrap(vars(c)[name]) for c in type(module).__mro__ for name in pending & vars(c).keys())
        for function in filter(inspect.isfunction, functions):
            key = None
            for each in () if "lightning." in function.__module__ else _iter_instructions(function.__code__):
                if each.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL"):
                    read.add(each.argval)
                elif each.opname in ("STORE_ATTR", "STORE_SUBSCR"):
                    assigned.add(each.argval or f"[{key}]")
                key = each.argval if each.opname == "LOAD_CONST" and isinstance(each.argval, str) else key
    return read, assigned


def _iter_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    for each in dis.get_instructions(code):
        yield from _iter_instructions(each.argval) if isinstance(each.argval, CodeType) else [each]

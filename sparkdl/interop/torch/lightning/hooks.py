"""Finding the hooks of a `LightningModule` that change its training, by reading their code and by running them.

Reading the bytecode covers the branches that a trial run does not take. The trial run finds the changes that the names
in the code do not reveal.
"""

from __future__ import annotations

import contextlib
import dis
import inspect
import re
import sys
from collections.abc import Iterator
from itertools import zip_longest
from types import CodeType, SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch.utils._pytree import tree_leaves

from sparkdl.interop.torch.isolation import isolate, start_training
from sparkdl.interop.torch.lightning.trainer import Counters, create_view, mute_metrics

# Names that a hook uses to change weights or gradients, and the namespaces of functions that work in place.
CHANGES = re.compile(r"clip_gradients|(un)?freeze\w*|load_state_dict|update_parameters")
IN_PLACE = (torch.Tensor, torch.nn.init, torch.nn.utils, torch)
LIBRARIES = re.compile(r"(torch\w*|(pytorch_)?lightning\w*|numpy|pandas|sklearn|matplotlib|wandb|mlflow|os|logging)\b")
LOOP_HOOKS = re.compile(
    r"on_(fit|train|train_epoch|train_batch)_\w+|on_(before|after)_(backward|optimizer_step|zero_grad)|setup"
    r"|on_validation_(epoch_)?end|configure_(callbacks|gradient_clipping|model)|optimizer_(step|zero_grad)|backward"
)
# A trial of a hook ends before it calls compiled code of other modules, a tool that keeps records, or a system call.
COMPUTING = re.compile(
    r"_?(builtins|torch|numpy|math|operator|functools|itertools|collections|abc|random|re|sys|thread|time|weakref)\b"
)
RECORDING = re.compile(r"(matplotlib|wandb|mlflow|optuna|ray|tqdm|threading|concurrent|multiprocessing)\b")
SYSTEM_CALLS = re.compile(
    r"_?(open|save|dump|write|send|put|connect|export|download|sleep|exit|show|find_and_load|tofile|start_new).*|input"
)
TRIAL_POSITIONS = (*range(12), 15, 20, 25, 30, 50, 100, 1000, 100_000)  # of both the epoch and the step


class _SystemCallReached(BaseException):
    """Ends the trial of a hook. The hook's own `except Exception` does not catch it."""


class _Code(NamedTuple):
    """The names that some methods read and assign, and the values of the global and class variables they read."""

    read: set[str]
    assigned: set[str]
    values: list[Any]


def changes_training(module: Any, hook: str) -> bool:
    """Return whether a hook changes weights, gradients or rates, or an attribute that `training_step` depends on."""
    if not LOOP_HOOKS.fullmatch(hook):
        return False
    if hook in ("backward", "optimizer_zero_grad", "configure_callbacks"):
        return True
    read, assigned, _ = _read_code(module, hook)
    in_place = (name for name in read if name.endswith("_") and not name.endswith("__"))
    if any(map(CHANGES.fullmatch, read)) or any(hasattr(space, name) for name in in_place for space in IN_PLACE):
        return True
    if assigned & {"requires_grad", "grad", *(["data"] if hook != "setup" else [])}:
        return True
    if read & {"eval", "train"} == {"eval"} or (hook != "optimizer_step" and sets_rate(module, hook)):
        return True
    step_reads, step_assigns, _ = _read_code(module, "training_step", "forward")
    kinds = (int, float, torch.Tensor, *(() if "compile" in read else (torch.nn.Module,)))
    changed = (getattr(module, name, 0) for name in assigned & step_reads - step_assigns)
    if any(isinstance(x, kinds) for x in changed):
        return True
    return hook.startswith("on_") and _changes_state(module, hook, step_reads - step_assigns)


def _changes_state(module: Any, hook: str, attributes: set[str]) -> bool:
    """Run a hook on a copy of the module's state. Return whether it changes a tensor, a layer or these attributes."""
    view = create_view(module)
    optimizer = SimpleNamespace(param_groups=[{"params": list(module.parameters()), "lr": 0.1, "weight_decay": 0.1}])
    view.optimizers.return_value = optimizer
    view.trainer.optimizers = [optimizer]
    function = getattr(view, hook)
    arguments = {name: mock.MagicMock() for name in inspect.signature(function).parameters}

    def list_settings() -> list[Any]:
        layers = [part for part in module.modules() if not type(part).__module__.startswith("torchmetrics")]
        values = [x for part in layers[1:] for name, x in vars(part).items() if name[0] != "_" and type(x) is not list]
        values += [x for name in attributes if not isinstance(x := vars(module).get(name), list)]
        values += [(p.requires_grad, p.grad is None) for p in module.parameters()]
        return [x for x in tree_leaves([values, optimizer.param_groups]) if isinstance(x, int | float | str)]

    def list_tensors() -> list[Any]:
        return [*module.parameters(), *module.buffers(), *(p.grad for p in module.parameters() if p.requires_grad)]

    outer = _read_code(module, hook).values
    with isolate(module, *outer), mute_metrics(module), mock.patch("builtins.print"):
        start_training(module)
        for p in module.parameters():
            p.grad = torch.full_like(p, 1000) if p.requires_grad else None  # large enough to be clipped
        settings = list_settings()
        tensors = [x.clone() for x in list_tensors()]
        for n in TRIAL_POSITIONS:
            view.trainer.counters = Counters(n, n, n)
            known = {"batch_idx": n, "optimizer": optimizer}
            with contextlib.suppress(Exception, _SystemCallReached), _stop_at_system_calls():  # it may need real data
                function(*(known.get(name, value) for name, value in arguments.items()))
            if repr(list_settings()) != repr(settings):
                return True
        pairs = zip_longest(tensors, list_tensors(), fillvalue=torch.zeros(0))
        return not all(x.shape == y.shape and torch.allclose(x, y, 0, 0, equal_nan=True) for x, y in pairs)


@contextlib.contextmanager
def _stop_at_system_calls() -> Iterator[None]:
    """Raise _SystemCallReached before this thread touches a file, a socket, a process or a global variable."""

    def check(frame: Any, event: str, builtin: Any) -> None:
        if event == "c_call":
            owner = builtin.__module__ or type(builtin.__self__).__module__
            if SYSTEM_CALLS.fullmatch(builtin.__name__) or not COMPUTING.match(owner):
                raise _SystemCallReached
        elif event == "call":
            sets_global = dis.opmap["STORE_GLOBAL"] in frame.f_code.co_code[::2]
            is_recording = RECORDING.match(frame.f_globals.get("__name__", ""))
            if sets_global or is_recording or SYSTEM_CALLS.fullmatch(frame.f_code.co_name):
                raise _SystemCallReached

    def renew(*_: Any) -> Any:
        """Reinstall the profile function `check`. Python removes it when it raises, but handlers still run."""
        if is_active:
            sys.setprofile(check)
        return renew

    is_active = True
    profile, trace = sys.getprofile(), sys.gettrace()
    sys.settrace(renew)
    try:
        yield
    finally:
        is_active = False
        sys.settrace(trace)
        sys.setprofile(profile)


def reads_counters(module: Any, method: str) -> bool:
    """Return whether a method reads `current_epoch` or `global_step`."""
    return not _read_code(module, method).read.isdisjoint(("current_epoch", "global_step"))


def sets_rate(module: Any, method: str) -> bool:
    """Return whether a method assigns a learning rate or steps a scheduler."""
    read, assigned, _ = _read_code(module, method)
    steps_scheduler = "step" in read and any("sched" in name for name in read)
    return steps_scheduler or ("param_groups" in read and "[lr]" in assigned)


def reads_batch_index(module: Any) -> bool:
    """Return whether `training_step` uses an argument other than the batch."""
    function = inspect.unwrap(module.training_step)
    names = list(inspect.signature(function).parameters)[1:]
    return any(name in each.argrepr for each in _iter_instructions(function.__code__) for name in names)


def _read_code(module: Any, *methods: str) -> _Code:
    """Collect the names that `methods` read and assign, including in the user-defined functions that they refer to."""
    read = set(methods)
    assigned = set()
    spaces: list[Any] = [vars(cls) for cls in type(module).__mro__]
    seen = set[Any]()
    while pending := {f for space in spaces for name in read if (f := _find_own_function(space.get(name)))} - seen:
        seen |= pending
        for function in pending:
            key = None
            for each in _iter_instructions(function.__code__):
                if each.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL"):
                    read.add(each.argval)
                elif each.opname in ("STORE_ATTR", "STORE_SUBSCR", "STORE_GLOBAL"):
                    assigned.add(each.argval or f"[{key}]")
                key = each.argval if each.opname == "LOAD_CONST" and isinstance(each.argval, str) else key
                if each.opname == "LOAD_GLOBAL":
                    value = function.__globals__.get(each.argval)
                    spaces.append(vars(value) if inspect.ismodule(value) else {each.argval: value})
    return _Code(read, assigned, [space[name] for space in spaces for name in read if name in space])


def _find_own_function(value: Any) -> Any:
    """Return the function behind a method or a decorator, or None if it belongs to a library or is no function."""
    value = value.__func__ if isinstance(value, staticmethod | classmethod) else value
    function = inspect.unwrap(value) if inspect.isfunction(value) else None
    is_own = inspect.isfunction(function) and not LIBRARIES.match(function.__module__ or "")
    return function if is_own else None


def _iter_instructions(code: CodeType) -> Iterator[dis.Instruction]:
    for each in dis.get_instructions(code):
        yield from _iter_instructions(each.argval) if isinstance(each.argval, CodeType) else [each]

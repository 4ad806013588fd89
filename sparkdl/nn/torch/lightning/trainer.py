"""Running the methods of a `LightningModule` without a `Trainer`, and without its logging and its metrics."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from types import FunctionType, SimpleNamespace
from typing import Any
from unittest import mock

import torch

from sparkdl.nn.torch.isolation import LOCK, Snapshot

# The length of a fit that has not been planned yet.
ASSUMED_EPOCHS = 10
ASSUMED_STEPS_PER_EPOCH = 1000


def create_view(module: Any, epochs: int = ASSUMED_EPOCHS, steps_per_epoch: int = ASSUMED_STEPS_PER_EPOCH) -> Any:
    """Return a proxy of a `LightningModule` that shares its attributes, but logs nothing and has a fake `trainer`."""
    batches = range(steps_per_epoch)
    trainer = SimpleNamespace(
        max_epochs=epochs,
        num_training_batches=steps_per_epoch,
        train_dataloader=batches,
        datamodule=SimpleNamespace(train_dataloader=lambda: batches),
        **dict.fromkeys(("estimated_stepping_batches", "max_steps"), epochs * steps_per_epoch),
        **dict.fromkeys(("accumulate_grad_batches", "num_devices", "num_nodes", "world_size", "is_global_zero"), 1),
        **dict.fromkeys(("current_epoch", "global_step", "global_rank", "local_rank", "sanity_checking"), 0),
        **{name: mock.MagicMock() for name in ("logger", "loggers", "optimizers", "lr_scheduler_configs")},
    )
    members = {
        "trainer": trainer,
        "train_dataloader": lambda _: batches,
        "current_epoch": property(lambda _: trainer.current_epoch),
        "global_step": property(lambda _: trainer.global_step),
        **dict.fromkeys(("log", "log_dict", "print"), lambda *_, **__: None),
        **{name: mock.MagicMock() for name in ("logger", "loggers", "optimizers", "lr_schedulers")},
    }
    return share_attributes(module, type(module), members)


def share_attributes(module: Any, base: type, members: dict[str, Any]) -> Any:
    """Return a proxy that shares the `__dict__` and class name of `module`.

    The proxy's class derives from `base` and defines `members`.
    """
    twin: Any = object.__new__(type(type(module).__name__, (base,), members))
    object.__setattr__(twin, "__dict__", vars(module))
    return twin


@contextlib.contextmanager
def mute_metrics(module: Any) -> Iterator[None]:
    """Make torchmetrics objects and functions return NaN within the block, because their checks cannot be exported."""
    with LOCK, contextlib.ExitStack() as undo:
        if (torchmetrics := sys.modules.get("torchmetrics")) is not None:
            for function in _list_metric_functions():
                _mute_in_this_thread(function, undo)
            for part in Snapshot(module).owners:
                names = ["update"] if isinstance(part, torchmetrics.MetricCollection) else []
                names += ["forward", "update", "compute", "reset"] if isinstance(part, torchmetrics.Metric) else []
                if names:
                    undo.enter_context(mock.patch.dict(vars(part), dict.fromkeys(names, _return_nan)))
        yield


def _list_metric_functions() -> set[Any]:
    packages = [m for name, m in list(sys.modules.items()) if name.startswith("torchmetrics.functional")]
    members = (value for package in packages for name, value in vars(package).items() if not name.startswith("_"))
    functions = (value for value in members if isinstance(value, FunctionType) and not value.__closure__)
    return {function for function in functions if function.__module__.startswith("torchmetrics.functional")}


def _mute_in_this_thread(function: Any, undo: contextlib.ExitStack) -> None:
    """Make `function` return NaN in this thread until `undo` is closed.

    Its code object is patched, because the user's code may have imported the function under any name.
    """
    original = FunctionType(function.__code__, function.__globals__, None, function.__defaults__)
    original.__kwdefaults__ = function.__kwdefaults__
    thread = threading.get_ident()
    undo.callback(setattr, function, "__kwdefaults__", function.__kwdefaults__)
    undo.callback(setattr, function, "__code__", function.__code__)
    choose = {"_choose": lambda: _return_nan if threading.get_ident() == thread else original}
    function.__kwdefaults__ = (function.__kwdefaults__ or {}) | choose
    function.__code__ = (lambda *args, _choose, **kwargs: _choose()(*args, **kwargs)).__code__


def _return_nan(*_: Any, **__: Any) -> Any:
    return torch.full((), float("nan"))

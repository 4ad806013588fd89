"""Running the methods of a `LightningModule` without a `Trainer`, and without its logging and its metrics."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator
from types import FunctionType, SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch

from sparkdl.interop.torch.isolation import LOCK, Snapshot

# The length of a fit that has not been planned yet.
ASSUMED_EPOCHS = 10
ASSUMED_STEPS_PER_EPOCH = 1000


class Counters(NamedTuple):
    """The position of a step in a fit and the length of that fit, under the names that Lightning gives them."""

    current_epoch: int = 0
    batch_idx: int = 0
    global_step: int = 0
    max_epochs: int = ASSUMED_EPOCHS
    num_training_batches: int = ASSUMED_STEPS_PER_EPOCH


class TrainerStandIn(SimpleNamespace):
    """Stands in for Lightning's `Trainer`. `is_counter_read` becomes true when a counter or a length is read."""

    counters = Counters()
    is_counter_read = False

    def __getattr__(self, name: str) -> Any:
        counters = self.counters
        values = counters._asdict() | {"train_dataloader": range(counters.num_training_batches)}
        total = counters.max_epochs * counters.num_training_batches
        values |= dict.fromkeys(("estimated_stepping_batches", "max_steps"), total)
        values["is_last_batch"] = counters.batch_idx + 1 == counters.num_training_batches
        if name not in values:
            raise AttributeError(f"the trainer of a fit has no attribute {name!r}")
        self.is_counter_read = True
        return values[name]


def create_view(module: Any) -> Any:
    """Return a proxy of a `LightningModule` that shares its attributes, and has a fake `trainer`.

    What the proxy logs goes to the dict `trainer.logged`, and the keyword arguments to `trainer.log_options`.
    """
    trainer: TrainerStandIn = TrainerStandIn(
        datamodule=SimpleNamespace(train_dataloader=lambda: trainer.train_dataloader),
        logged={},
        log_options={},
        **dict.fromkeys(("model", "lightning_module"), module),
        **dict.fromkeys(("accumulate_grad_batches", "num_devices", "num_nodes", "world_size", "is_global_zero"), 1),
        **dict.fromkeys(("global_rank", "local_rank", "sanity_checking", "testing"), 0),
        **{name: mock.MagicMock() for name in ("logger", "loggers", "optimizers", "lr_scheduler_configs")},
    )

    def log_dict(_: Any, dictionary: Any, *args: Any, **options: Any) -> None:
        for name, value in getattr(dictionary, "items", list)():  # a muted metric returns NaN in place of its dict
            trainer.logged[name] = value
            trainer.log_options[name] = options

    members = {
        "trainer": trainer,
        "train_dataloader": lambda _: trainer.train_dataloader,
        "current_epoch": property(lambda _: trainer.current_epoch),
        "global_step": property(lambda _: trainer.global_step),
        "log": lambda _, name, value, *args, **options: log_dict(_, {name: value}, **options),
        "log_dict": log_dict,
        "print": lambda *_, **__: None,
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

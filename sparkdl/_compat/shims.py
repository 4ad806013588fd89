"""Shims for parts of the first release's API that need more than a new name.

Each `restore_*` function is a decorator that the import hook applies as listed in `aliases.SHIMS`.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Any

from sparkdl._compat.deprecation import adapt_calls, warn_deprecated

EXCHANGE_HOOKS = {"ready": "ready", "sync": "allreduce", "outer": "outer"}  # field of Ctx -> hook name


def digest(config: Any) -> str:
    """Hash the sections of a configuration that affect training to 16 hexadecimal digits."""
    sections = import_module("sparkdl.config").to_dict(config)
    relevant = {name: keys for name, keys in sections.items() if name not in ("checkpoint", "output", "simulate")}
    return hashlib.sha256(json.dumps(relevant, sort_keys=True).encode()).hexdigest()[:16]


def restore_exchange_hooks(cls: Any) -> Any:
    """Add the deprecated arguments and attributes `ready`, `sync` and `outer` to the layer context class `Ctx`.

    They forward to the communication callbacks in `Ctx.exchange`.
    """

    def adapt(args: list[Any], kwargs: dict[str, Any]) -> None:
        for old in EXCHANGE_HOOKS.keys() & kwargs.keys():
            warn_deprecated(f"Ctx({old}=...)", f"exchange=CommunicationHooks({EXCHANGE_HOOKS[old]}=...)")
            exchange = kwargs.get("exchange") or import_module("sparkdl.nn").CommunicationHooks()
            kwargs["exchange"] = dataclasses.replace(exchange, **{EXCHANGE_HOOKS[old]: kwargs.pop(old)})

    cls.__init__ = adapt_calls(cls.__init__, adapt, dict.fromkeys(EXCHANGE_HOOKS))
    for old, new in EXCHANGE_HOOKS.items():
        _add_deprecated_property(cls, old, f"exchange.{new}", lambda ctx, new=new: getattr(ctx.exchange, new))
    return cls


def restore_config_digest(cls: Any) -> Any:
    """Let a class accept the deprecated `config` argument, a hash of the configuration.

    The hash has no effect, because checkpoints now compare the hyperparameters themselves.
    """
    replacement = "the hyperparameters that fit() stores in checkpoints"

    def adapt(args: list[Any], kwargs: dict[str, Any]) -> None:
        if "config" in kwargs:
            warn_deprecated(f"{cls.__name__}(config=...)", replacement)
            vars(args[0])["_config"] = kwargs.pop("config")

    cls.__init__ = adapt_calls(cls.__init__, adapt, {"config": None})
    _add_deprecated_property(cls, "config", replacement, lambda self: getattr(self, "_config", ""))
    return cls


def restore_flush(cls: Any) -> Any:
    """Add `Memory.flush`, which drains a compressor's error-feedback residual."""

    def flush(self: Any, vec: Any, state: dict[str, Any]) -> None:
        """Deprecated: add the unsent residual to `vec` in place, and reset the state."""
        warn_deprecated("Memory.flush", 'state["residual"]')
        vec += state.get("residual", 0)
        for name in state.keys() & {"residual", "momentum"}:
            state[name].fill(0)

    cls.flush = flush
    return cls


def restore_label_check(cls: Any) -> Any:
    """Add `LabelMap.check`, which rejects unknown labels."""

    def check(self: Any, labels: Iterable[Any]) -> None:
        """Deprecated: raise DataError if a label is not one of the classes."""
        warn_deprecated("LabelMap.check", "LabelMap.encode")
        self.encode(import_module("numpy").array(sorted(labels)))

    cls.check = check
    return cls


def restore_spare(cls: Any) -> Any:
    """Add `Strategy.spare`, the number of ranks that hold no rows."""
    _add_deprecated_property(
        cls, "spare", "placement()", lambda self: self.servers if getattr(self, "dedicated", False) else 0
    )
    return cls


def restore_spare_shards(function: Callable[..., Any]) -> Any:
    """Let `write_local_shards` take the shard count as `parts` and the number of empty shards as `spare`."""

    def adapt(args: list[Any], kwargs: dict[str, Any]) -> None:
        if "spare" in kwargs:
            warn_deprecated("spool_local(spare=...)", "Placement.of(shards, idle)")
            values, key = _find_call_argument(args, kwargs, 2, "shards")
            values[key] = import_module("sparkdl.data").Placement.of(values[key], kwargs.pop("spare"))

    return adapt_calls(function, adapt, {"parts": "shards", "spare": None})


def restore_handle_argument(cls: Any) -> Any:
    """Let `ShardWorker` still accept a shard's file locations (`ShardHandle`) where it now takes a `ShardReader`."""

    def adapt(args: list[Any], kwargs: dict[str, Any]) -> None:
        data = import_module("sparkdl.data")
        values, key = _find_call_argument(args, kwargs, 2, "reader")
        if isinstance(values[key], data.ShardHandle):
            warn_deprecated("Passing a Handle to ShardWorker", "a ShardReader")
            values[key] = data.ShardReader(values[key], (kwargs.get("task") or args[1]).info)

    cls.__init__ = adapt_calls(cls.__init__, adapt, {"handle": "reader"})
    return cls


def restore_array_argument(function: Callable[..., Any]) -> Any:
    """Let `apply_update` take a plain array in place of a `StepVector`."""

    def adapt(args: list[Any], kwargs: dict[str, Any]) -> None:
        values, key = _find_call_argument(args, kwargs, 2, "sums")
        if hasattr(values[key], "dtype"):
            warn_deprecated("Passing an array to apply_update", "a StepVector")
            layout = (kwargs.get("task") or args[0]).model.layout
            values[key] = import_module("sparkdl.train").StepVector.over(layout, values[key])

    return adapt_calls(function, adapt, {"vec": "sums"})


def _find_call_argument(args: list[Any], kwargs: dict[str, Any], position: int, name: str) -> tuple[Any, int | str]:
    """Find an argument in a call, whether it was passed by position or by keyword.

    Return `(args, position)` or `(kwargs, name)`, so that the caller can replace the value. If the argument is missing,
    return a placeholder dict instead of `kwargs`.
    """
    if position < len(args):
        return args, position
    return kwargs if name in kwargs else {name: None}, name


def _add_deprecated_property(cls: type, name: str, replacement: str, getter: Callable[..., Any]) -> None:
    def get(self: Any) -> Any:
        warn_deprecated(f"{cls.__name__}.{name}", replacement)
        return getter(self)

    setattr(cls, name, property(get, doc=f"Deprecated; use {replacement}."))

"""Backward compatibility for deprecated APIs whose signature or behavior changed, so that an alias is not enough.

Each `restore_*` function patches a class or function on import. `aliases.SHIMS` lists the patched objects.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
from collections.abc import Callable, Iterable
from importlib import import_module
from typing import Any

from sparkdl._compat.deprecation import accept_deprecated_arguments, warn_deprecated

EXCHANGE_HOOKS = {"ready": "ready", "sync": "allreduce", "outer": "outer"}  # field of Ctx -> hook name


def digest(config: Any) -> str:
    """Hash the sections of a configuration that affect training to 16 hexadecimal digits."""
    sections = import_module("sparkdl.config").to_dict(config)
    relevant = {name: keys for name, keys in sections.items() if name not in ("checkpoint", "output", "simulate")}
    return hashlib.sha256(json.dumps(relevant, sort_keys=True).encode()).hexdigest()[:16]


def write_parquet(df: Any, path: str, overwrite: bool = False) -> None:
    """Write scored rows as a folder of Parquet files."""
    predicting = import_module("sparkdl.cli.predicting")
    inputs = [name for name in df.columns if name not in ("prediction", "probability")]
    predicting.write_predictions(df, inputs, predicting.PredictionOutputOptions(path, overwrite=overwrite))


def _add_subcommand(name: str, commands: Any) -> Any:
    """Add the parser of a sparkdl command to the subparsers of another program, and return that parser."""
    command = import_module(f"sparkdl.cli.commands.{name}")
    options = import_module("sparkdl.cli.command")
    parser = commands.add_parser(name, description=command.__doc__)
    command._add_arguments(parser)
    options.add_master_option(parser)
    options.add_verbose_option(parser)
    return parser


add_doctor_command = functools.partial(_add_subcommand, "doctor")
add_plan_command = functools.partial(_add_subcommand, "plan")
add_report_command = functools.partial(_add_subcommand, "report")


def restore_deprecated_communication_hooks(cls: Any) -> Any:
    """Add the deprecated arguments and attributes `ready`, `sync` and `outer` to the layer context class `Ctx`.

    They forward to the communication callbacks in `Ctx.exchange`.
    """

    def convert_deprecated_hook_arguments(args: list[Any], kwargs: dict[str, Any]) -> None:
        for old in EXCHANGE_HOOKS.keys() & kwargs.keys():
            warn_deprecated(f"Ctx({old}=...)", f"exchange=CommunicationHooks({EXCHANGE_HOOKS[old]}=...)")
            exchange = kwargs.get("exchange") or import_module("sparkdl.nn").CommunicationHooks()
            kwargs["exchange"] = dataclasses.replace(exchange, **{EXCHANGE_HOOKS[old]: kwargs.pop(old)})

    cls.__init__ = accept_deprecated_arguments(
        cls.__init__, convert_deprecated_hook_arguments, dict.fromkeys(EXCHANGE_HOOKS)
    )
    for old, new in EXCHANGE_HOOKS.items():
        _add_deprecated_property(cls, old, f"exchange.{new}", lambda ctx, new=new: getattr(ctx.exchange, new))
    return cls


def restore_deprecated_config_hash_argument(cls: Any) -> Any:
    """Let a class accept the deprecated `config` argument, a hash of the configuration.

    The hash has no effect, because checkpoints now compare the hyperparameters themselves.
    """
    replacement = "the hyperparameters that fit() stores in checkpoints"

    def pop_deprecated_config_argument(args: list[Any], kwargs: dict[str, Any]) -> None:
        if "config" in kwargs:
            warn_deprecated(f"{cls.__name__}(config=...)", replacement)
            vars(args[0])["_config"] = kwargs.pop("config")

    cls.__init__ = accept_deprecated_arguments(cls.__init__, pop_deprecated_config_argument, {"config": None})
    _add_deprecated_property(cls, "config", replacement, lambda self: getattr(self, "_config", ""))
    return cls


def restore_deprecated_residual_flush(cls: Any) -> Any:
    """Add the deprecated `flush` method to `ErrorFeedbackPolicy`, the error-feedback class of gradient compression."""

    def flush(self: Any, vec: Any, state: dict[str, Any]) -> None:
        """Deprecated: add the gradient that compression has held back to `vec` in place, and zero that residual."""
        warn_deprecated("Memory.flush", 'state["residual"]')
        vec += state.get("residual", 0)
        for name in state.keys() & {"residual", "momentum"}:
            state[name].fill(0)

    cls.flush = flush
    return cls


def restore_deprecated_label_check(cls: Any) -> Any:
    """Add the deprecated method `LabelMap.check`, which raises an error for unknown class labels."""

    def check(self: Any, labels: Iterable[Any]) -> None:
        """Deprecated: raise DataError if a label is not one of the classes."""
        warn_deprecated("LabelMap.check", "LabelMap.encode")
        self.encode(import_module("numpy").array(sorted(labels)))

    cls.check = check
    return cls


def restore_deprecated_server_count(cls: Any) -> Any:
    """Add the deprecated property `spare`, the number of dedicated parameter servers, to a training strategy class."""
    _add_deprecated_property(
        cls, "spare", "placement()", lambda self: self.servers if getattr(self, "dedicated", False) else 0
    )
    return cls


def restore_deprecated_shard_count_arguments(function: Callable[..., Any]) -> Any:
    """Wrap `write_local_shards` to accept the deprecated arguments `parts` and `spare`.

    `parts` is the number of data shards, and `spare` is the number of empty shards.
    """

    def convert_empty_shard_count(args: list[Any], kwargs: dict[str, Any]) -> None:
        if "spare" in kwargs:
            warn_deprecated("spool_local(spare=...)", "Placement.from_rank_count(shards, idle)")
            values, key = _find_call_argument(args, kwargs, 2, "shards")
            values[key] = import_module("sparkdl.data").Placement.from_rank_count(values[key], kwargs.pop("spare"))

    return accept_deprecated_arguments(function, convert_empty_shard_count, {"parts": "shards", "spare": None})


def restore_deprecated_shard_handle_argument(cls: Any) -> Any:
    """Let `ShardWorker` still accept a shard's file locations (`ShardHandle`) where it now takes a `ShardReader`."""

    def wrap_in_shard_reader(args: list[Any], kwargs: dict[str, Any]) -> None:
        data = import_module("sparkdl.data")
        values, key = _find_call_argument(args, kwargs, 2, "reader")
        if isinstance(values[key], data.ShardHandle):
            warn_deprecated("Passing a Handle to ShardWorker", "a ShardReader")
            values[key] = data.ShardReader(values[key], (kwargs.get("task") or args[1]).info)

    cls.__init__ = accept_deprecated_arguments(cls.__init__, wrap_in_shard_reader, {"handle": "reader"})
    return cls


def restore_deprecated_gradient_array_argument(function: Callable[..., Any]) -> Any:
    """Wrap `apply_update` to accept summed gradients as a plain array (deprecated) instead of a `StepVector`."""

    def wrap_gradient_array(args: list[Any], kwargs: dict[str, Any]) -> None:
        values, key = _find_call_argument(args, kwargs, 2, "sums")
        if hasattr(values[key], "dtype"):
            warn_deprecated("Passing an array to apply_update", "a StepVector")
            layout = (kwargs.get("task") or args[0]).model.layout
            values[key] = import_module("sparkdl.train").StepVector.wrap_array(layout, values[key])

    return accept_deprecated_arguments(function, wrap_gradient_array, {"vec": "sums"})


def _find_call_argument(args: list[Any], kwargs: dict[str, Any], position: int, name: str) -> tuple[Any, int | str]:
    """Find an argument in a call, whether it was passed by position or by keyword.

    Return `(args, position)` or `(kwargs, name)`, so that the caller can replace the value. If the argument is missing,
    return a placeholder dict instead of `kwargs`.
    """
    if position < len(args):
        return args, position
    return kwargs if name in kwargs else {name: None}, name


def _add_deprecated_property(cls: type, name: str, replacement: str, getter: Callable[..., Any]) -> None:
    def warn_and_get_value(self: Any) -> Any:
        warn_deprecated(f"{cls.__name__}.{name}", replacement)
        return getter(self)

    setattr(cls, name, property(warn_and_get_value, doc=f"Deprecated; use {replacement}."))

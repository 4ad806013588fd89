"""Import of a `LightningModule`'s optimizer and scheduler, and the warning about its parts that a fit ignores."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from sparkdl._base.sources import SettingSource
from sparkdl.config import apply_overrides
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.optimizers import convert_torch_optimization
from sparkdl.fitting.arguments.torch.schedulers import (
    DeferredSchedule,
    convert_scheduler,
    is_torch_scheduler,
    record_schedule,
)
from sparkdl.nn.torch_types import is_lightning_module, list_overrides
from sparkdl.optim import ConstantRate, Schedule
from sparkdl.optim.groups import GroupedOptimizer, GroupPlateau
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

CONFIGURED = SettingSource("configure_optimizers of the module", __name__)
HOOKS = re.compile(
    r"on_\w+|(validation|test|optimizer|lr_scheduler)_step|\w+_(step_end|epoch_end|dataloader)|optimizer_zero_grad"
    r"|configure_(callbacks|gradient_clipping|model)|setup|teardown|prepare_data|backward|transfer_batch_to_device"
)
METRIC_NAMES = {"acc": "accuracy", "iou": "mean_iou", "miou": "mean_iou", "jaccard": "mean_iou", "auroc": "auc"}


def follow_lightning(imported: Any, settings: FitSettings, strategy: Strategy) -> tuple[FitSettings, list[str]]:
    """Add the optimizer and scheduler from a `LightningModule`'s `configure_optimizers` to the fit's settings.

    Warn once about the hooks and other parts of the module that the fit ignores.

    Returns:
        The settings, and patterns of the parameters that the module's optimizer leaves out.
    """
    if imported is None or imported.unused is None or not is_lightning_module(module := imported.original):
        return settings, []
    methods = list_overrides(module)
    unused = [*filter(HOOKS.fullmatch, methods), *imported.unused]
    frozen: list[str] = []
    if "configure_optimizers" in methods and (isinstance(settings.optimizer, Mapping | None) or not settings.schedule):
        try:
            settings, frozen = _follow_optimizer(module, settings, strategy, unused)
        except Exception as error:  # the user's code may raise anything
            unused.append(f"configure_optimizers ({error})")
    if unused and not imported.is_announced:
        imported.is_announced = True
        log.warning("%s trains without:\n- %s", type(module).__name__, "\n- ".join(unused))
    return settings, frozen


def _configure(module: Any, *length: int) -> tuple[Any, list[dict[str, Any]]]:
    """Call `configure_optimizers`, and return the optimizer and a dict of options for each scheduler.

    `length` optionally gives the number of epochs and of updates per epoch that the module's trainer reports.
    """
    from sparkdl.nn.torch.isolation import isolate
    from sparkdl.nn.torch.lightning.trainer import create_view

    with isolate(module):
        result = create_view(module, *length).configure_optimizers()
    entries = _to_list(result)
    if len(entries) == 2 and isinstance(entries[0], list | tuple):
        entries = [{"optimizer": optimizer, "lr_scheduler": entries[1]} for optimizer in entries[0]]
    if len(entries) != 1:
        raise ConfigError(f"a fit has one optimizer, but it returns {len(entries)}")
    entry = entries[0] if isinstance(entries[0], Mapping) else {"optimizer": entries[0]}
    defaults = {"interval": "epoch", "frequency": 1, "monitor": entry.get("monitor")}
    schedulers = (x if isinstance(x, Mapping) else {"scheduler": x} for x in _to_list(entry.get("lr_scheduler")))
    return entry["optimizer"], [defaults | dict(options) for options in schedulers]


def _to_list(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def _follow_optimizer(
    module: Any, settings: FitSettings, strategy: Strategy, unused: list[str]
) -> tuple[FitSettings, list[str]]:
    """Add the module's optimizer and scheduler to settings that lack them. List the ignored parts in `unused`."""
    if not getattr(module, "automatic_optimization", True):
        raise ConfigError("the module uses manual optimization")
    if get_traits(strategy).is_full_batch:
        raise ConfigError(f"{type(strategy).__name__} takes no optimizer")
    source, schedulers = _configure(module)
    if not isinstance(settings.optimizer, Mapping | None):
        if schedulers and not settings.schedule:
            unused.append("its scheduler (it belongs to the optimizer that the argument of fit replaces)")
        return settings, []
    for group in source.param_groups:  # `lr` then means the peak of a one-cycle schedule, and not its start
        group["lr"] = float(group.get("max_lr", group.pop("initial_lr", group["lr"])))
    converted = convert_torch_optimization(module, {"optimizer": source, "training": settings.training})
    optimizer = _override(converted["optimizer"], dict(settings.optimizer or {}))
    check_compatibility(strategy, converted["training"], optimizer=optimizer)
    settings = replace(settings, optimizer=optimizer, training=converted["training"])
    if schedulers and not settings.schedule:
        try:
            settings = replace(settings, schedule=_defer_scheduler(module, converted["optimizer"].lr, unused))
        except ConfigError as error:
            unused.append(f"its scheduler ({error})")
    return settings, converted["freeze"]


def _override(optimizer: Any, keys: dict[str, Any]) -> Any:
    """Return `optimizer` with the user's overrides in `keys`, such as {"lr": 0.01}, applied.

    With several parameter groups, `lr` sets the largest learning rate, and the other keys apply to each group.
    """
    if isinstance(optimizer, GroupedOptimizer):
        groups = tuple(replace(g, rule=apply_overrides("optimizer", g.rule, keys)) for g in optimizer.groups)
        return GroupedOptimizer(keys.get("lr", optimizer.lr), groups)
    return apply_overrides("optimizer", optimizer, keys)


def _defer_scheduler(module: Any, base_lr: float, unused: list[str]) -> Schedule:
    """Return a schedule that calls `configure_optimizers` again when the length of the fit is known."""

    def convert(*length: int) -> tuple[Any, dict[str, Any]]:
        options, *others = _configure(module, *length)[1]
        if others or not is_torch_scheduler(options):
            raise ConfigError("a fit takes one LRScheduler, such as a SequentialLR or a ChainedScheduler")
        is_plateau = type(options["scheduler"]).__name__ == "ReduceLROnPlateau"
        keys = ("scheduler", "monitor" if is_plateau else "interval")
        return convert_scheduler({key: options[key] for key in keys}, base_lr), options

    def record(fit_spec: FitSpec) -> Schedule:
        try:
            schedule, options = convert(fit_spec.training.epochs, fit_spec.steps_per_epoch)
            if isinstance(schedule, GroupPlateau):
                return _find_monitored_metric(schedule, fit_spec)
            return record_schedule(replace(fit_spec, schedule=schedule), options["frequency"]).schedule
        except Exception as error:  # the user's code may raise anything
            log.warning("%s trains without its scheduler: %s", type(module).__name__, error)
            return ConstantRate()

    assumed, options = convert()
    if isinstance(assumed, GroupPlateau) and (options["interval"], options["frequency"]) != ("epoch", 1):
        unused.append("the interval and the frequency of ReduceLROnPlateau (it steps after each validation)")
    return DeferredSchedule(assumed, options["frequency"], record)


def _find_monitored_metric(schedule: GroupPlateau, fit_spec: FitSpec) -> GroupPlateau:
    """Return `schedule` with its monitored name, such as "val/acc", mapped to the fit's name for the metric."""
    words = [METRIC_NAMES.get(word, word) for word in re.split(r"[\W_]+", schedule.monitor.lower())]
    name = next((name for name in fit_spec.metrics.names if name in words or schedule.monitor.endswith(name)), None)
    needs_validation = any(word.startswith("val") for word in words)
    prefix = "val_" if needs_validation and fit_spec.info.valid_rows else ""
    if name is None or needs_validation != bool(prefix):
        found = prefix + (name or "loss")
        log.warning("the fit has no metric %r, so ReduceLROnPlateau monitors %r", schedule.monitor, found)
    return replace(schedule, monitor=prefix + (name or "loss"), mode=schedule.mode if name else "min")

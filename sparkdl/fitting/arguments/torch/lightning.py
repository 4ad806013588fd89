"""Import of a `LightningModule`'s optimizer and scheduler, and the check of its hooks."""

from __future__ import annotations

import logging
import re
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any, cast

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.sources import SettingSource
from sparkdl._base.typing import Array
from sparkdl.config import apply_overrides
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.optimizers import convert_torch_optimization
from sparkdl.fitting.arguments.torch.schedulers import (
    DeferredSchedule,
    build_schedule,
    convert_scheduler,
    is_torch_scheduler,
    read_group,
)
from sparkdl.nn import Model
from sparkdl.nn.torch_types import COUNTER_BUFFER, is_lightning_module, list_overrides
from sparkdl.optim import ConstantRate, Schedule
from sparkdl.optim.groups import GroupedOptimizer, GroupPlateau
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.traits import get_traits
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

CONFIGURED = SettingSource("configure_optimizers of the module", __name__)
HOOKS = re.compile(
    r"on_(?!\w+_batch_transfer)\w+|(validation|test)_step|\w+_(step_end|epoch_end|dataloader)"
    r"|configure_(callbacks|model)|setup|teardown|prepare_data"
)
VALIDATION = re.compile(r"val\w*|eval\w*|dev")
METRIC_NAMES = {"acc": "accuracy", "iou": "mean_iou", "miou": "mean_iou", "jaccard": "mean_iou", "auroc": "auc"}


def follow_lightning(imported: Any, settings: FitSettings, strategy: Strategy) -> tuple[FitSettings, list[str]]:
    """Add the optimizer and scheduler from a `LightningModule`'s `configure_optimizers` to the fit's settings.

    Warn once about the hooks and other parts of the module that the fit does not run.

    Returns:
        The settings, and patterns of the parameters that the module's optimizer leaves out.

    Raises:
        ConfigError: If the fit cannot follow a hook, the optimizer or the scheduler.
    """
    if imported is None or imported.unused is None or not is_lightning_module(module := imported.original):
        return settings, []
    from sparkdl.interop.torch.lightning.hooks import changes_training, reads_counters

    name = type(module).__name__
    methods = [method for method in list_overrides(module) if getattr(module, method, None) is not None]
    if hook := next((method for method in methods if changes_training(module, method)), None):
        raise ConfigError(
            f"The hook {hook} of {name} changes the training, but a fit cannot run it. To train without it, set "
            f"module.{hook} = None. The arguments freeze, schedule and training.clip_norm replace common hooks."
        )
    if imported.step is None and reads_counters(module, "forward"):
        raise ConfigError(f"With a loss, {name}.forward cannot follow current_epoch or global_step. Pass no loss.")
    if imported.step and imported.step.table and imported.step.table.columns:
        if get_traits(strategy).is_full_batch:
            raise ConfigError(f"{type(strategy).__name__} needs a fixed loss, but that of {name} changes. Pass a loss.")
        settings = replace(settings, net=imported.step.table.add_buffers(settings.net))
    unused = [*filter(HOOKS.fullmatch, methods), *imported.unused]
    frozen: list[str] = []
    if "configure_optimizers" in methods and get_traits(strategy).is_full_batch:
        unused.append(f"configure_optimizers ({type(strategy).__name__} takes no optimizer)")
    elif "configure_optimizers" in methods and not isinstance(settings.optimizer, Mapping | None):
        with suppress(ConfigError), _configure(module, "optimizer") as (view, _, schedulers):
            if (schedulers or _has_own_step(view)) and not settings.schedule:
                unused.append("its scheduler (it belongs to the optimizer that the argument of fit replaces)")
    elif "configure_optimizers" in methods:
        settings, frozen = _follow_optimizer(imported, settings, strategy)
    if unused and not imported.is_announced:
        imported.is_announced = True
        inform(log, "%s trains without:\n- %s", name, "\n- ".join(unused))
    return settings, frozen


def add_step_values(imported: Any, fit_spec: FitSpec) -> FitSpec:
    """Return `fit_spec` with the numbers that a `training_step` computes from `current_epoch` and `global_step`."""
    if imported is None or imported.step is None:
        return fit_spec
    training = fit_spec.training
    values = imported.step.list_step_values(training.epochs, fit_spec.steps_per_epoch, training.accumulate)
    return replace(fit_spec, step_values=values)


def count_last_epoch(model: Model, params: Array, fit_spec: FitSpec, epochs: int) -> Array:
    """Return `params` with the buffers derived from `current_epoch` and `global_step` set for `epochs` epochs.

    The result is a copy, or `params` itself if the module's predictions do not depend on those counters.
    """
    table = fit_spec.step_values
    if table is None or len(table) <= max(epochs, fit_spec.training.epochs):
        return params
    params = params.copy()
    values = model.layout.view_by_name(params)
    for i in range(table.shape[2] // 2):
        values[COUNTER_BUFFER.format(i)][...] = table[epochs, 0, i]
    return params


@contextmanager
def _configure(module: Any, argument: str, *length: int) -> Iterator[tuple[Any, Any, list[dict[str, Any]]]]:
    """Call `configure_optimizers`. Yield the module's proxy, the optimizer and a dict of options for each scheduler.

    `length` optionally gives the number of epochs and of updates per epoch that the module's trainer reports. Any error
    becomes a ConfigError that names the `argument` of `fit` that avoids it.
    """
    from sparkdl.interop.torch.isolation import isolate
    from sparkdl.interop.torch.lightning.trainer import Counters, create_view

    view = create_view(module)
    view.trainer.counters = Counters(0, 0, 0, *length)
    try:
        with isolate(module):
            entries = _to_list(view.configure_optimizers())
            if len(entries) == 2 and isinstance(entries[0], list | tuple):
                entries = [{"optimizer": optimizer, "lr_scheduler": entries[1]} for optimizer in entries[0]]
            if len(entries) != 1:
                raise ConfigError(f"A fit has one optimizer, but configure_optimizers returns {len(entries)}")
            entry = entries[0] if isinstance(entries[0], Mapping) else {"optimizer": entries[0]}
            defaults = {"interval": "epoch", "frequency": 1, "monitor": entry.get("monitor")}
            given = (x if isinstance(x, Mapping) else {"scheduler": x} for x in _to_list(entry.get("lr_scheduler")))
            yield view, entry["optimizer"], [defaults | dict(options) for options in given]
    except Exception as error:  # the user's code may raise anything
        example = "sparkdl.optim.Adam()" if argument == "optimizer" else '"constant"'
        raise ConfigError(
            f"The {argument} of {type(module).__name__} cannot be followed. {str(error).rstrip('.')}. To replace it, "
            f"pass your own, as in {argument}={example}."
        ) from error


def _to_list(value: Any) -> list[Any]:
    return [] if value is None else list(value) if isinstance(value, list | tuple) else [value]


def _has_own_step(module: Any) -> bool:
    return "optimizer_step" in list_overrides(module) and module.optimizer_step is not None


def _follow_optimizer(imported: Any, settings: FitSettings, strategy: Strategy) -> tuple[FitSettings, list[str]]:
    """Add the module's optimizer to the settings, and also its scheduler if the settings have no schedule."""
    module = imported.original
    with _configure(module, "optimizer") as (_, source, schedulers):
        if not getattr(module, "automatic_optimization", True):
            raise ConfigError("The module uses manual optimization")
        for group in source.param_groups:  # `lr` then means the peak of a one-cycle schedule, and not its start
            start = group.pop("initial_lr", group["lr"])
            group["lr"] = float(group.get("max_lr", start))
        converted = convert_torch_optimization(module, {"optimizer": source, "training": settings.training})
    optimizer = _override(converted["optimizer"], dict(cast(Any, settings.optimizer) or {}))
    check_compatibility(strategy, converted["training"], optimizer=optimizer)
    settings = replace(settings, optimizer=optimizer, training=converted["training"])
    if (schedulers or _has_own_step(module)) and not settings.schedule:
        settings = replace(settings, schedule=_defer_scheduler(imported, converted["optimizer"].lr, strategy))
    return settings, converted["freeze"]


def _override(optimizer: Any, keys: dict[str, Any]) -> Any:
    """Return `optimizer` with the user's overrides in `keys`, such as {"lr": 0.01}, applied.

    With several parameter groups, `lr` sets the largest learning rate, and the other keys apply to each group.
    """
    if isinstance(optimizer, GroupedOptimizer):
        groups = tuple(replace(g, rule=apply_overrides("optimizer", g.rule, keys)) for g in optimizer.groups)
        return GroupedOptimizer(keys.get("lr", optimizer.lr), groups)
    return apply_overrides("optimizer", optimizer, keys)


def _defer_scheduler(imported: Any, base_lr: float, strategy: Strategy) -> Schedule:
    """Return a schedule that calls `configure_optimizers` again when the length of the fit is known."""
    module = imported.original

    def convert(schedulers: list[dict[str, Any]]) -> Schedule:
        if not any(type(options["scheduler"]).__name__ == "ReduceLROnPlateau" for options in schedulers):
            if not schedulers or not is_torch_scheduler(schedulers[0]):
                return ConstantRate()
            return convert_scheduler({key: schedulers[0][key] for key in ("scheduler", "interval")}, base_lr)
        options, *others = schedulers
        if others or _has_own_step(module):
            raise ConfigError("ReduceLROnPlateau must set the rate alone, without other schedulers or optimizer_step")
        return convert_scheduler({key: options[key] for key in ("scheduler", "monitor")}, base_lr)

    def record(fit_spec: FitSpec) -> Schedule:
        with _configure(module, "schedule", fit_spec.training.epochs, fit_spec.steps_per_epoch) as configured:
            if isinstance(schedule := convert(configured[2]), GroupPlateau):
                timed = replace(schedule, **{key: configured[2][0][key] for key in ("interval", "frequency")})
                return _find_monitored_metric(timed, fit_spec, imported.step.logged if imported.step else {}, strategy)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # PyTorch warns that the optimizer has not stepped
                table = _run_loop(*configured, fit_spec)
            if all((values == values[:, :1]).all() for values in table.values()):
                return build_schedule("It", {key: values[:, 0] for key, values in table.items()}, "epoch", base_lr)
            return build_schedule("It", {key: np.concatenate(values) for key, values in table.items()}, "step", base_lr)

    with _configure(module, "schedule") as (_, _, schedulers):
        return DeferredSchedule(convert(schedulers), schedulers[0]["frequency"] if schedulers else 1, record)


def _run_loop(view: Any, optimizer: Any, schedulers: list[dict[str, Any]], fit_spec: FitSpec) -> dict[str, Any]:
    """Run Lightning's loop without data, and return each optimizer option's values (epochs, updates, groups)."""
    columns: dict[str, list[float]] = defaultdict(list)

    def record(*_: Any, **__: Any) -> None:
        for group in optimizer.param_groups:
            for name, value in read_group(group).items():
                columns[name].append(value)

    optimizer.step = record
    trainer = view.trainer
    trainer.optimizers = [optimizer]
    view.optimizers.return_value = optimizer
    view.lr_schedulers.return_value = schedulers[0]["scheduler"] if schedulers else None
    shape = fit_spec.training.epochs, fit_spec.steps_per_epoch
    accumulate = fit_spec.training.accumulate
    has_own_step = _has_own_step(view)
    for count, (epoch, step) in enumerate(np.ndindex(shape), 1):
        batches = min((step + 1) * accumulate, fit_spec.batch_plan.steps)
        trainer.counters = trainer.counters._replace(current_epoch=epoch, batch_idx=batches - 1)
        if has_own_step:
            view.optimizer_step(epoch, batches - 1, optimizer, lambda: None)
        else:
            record()
        if len(columns["lr"]) != count * len(optimizer.param_groups):
            raise ConfigError("optimizer_step must call optimizer.step once")
        trainer.counters = trainer.counters._replace(global_step=count)
        for interval, position in [("step", batches), ("epoch", epoch + 1)][: 1 + (step + 1 == shape[1])]:
            for options in schedulers if count < shape[0] * shape[1] else ():
                if options["interval"] == interval and position % options["frequency"] == 0:
                    view.lr_scheduler_step(options["scheduler"], None)
    return {name: np.reshape(values, (*shape, -1)) for name, values in columns.items()}


def _find_monitored_metric(
    schedule: GroupPlateau, fit_spec: FitSpec, logged: Mapping[str, Any], strategy: Strategy
) -> GroupPlateau:
    """Return `schedule` with its monitored key, such as "val/acc", mapped to the fit's name for the metric.

    `logged` describes the keys that the module's steps log. Whatever it leaves open is inferred from the key's name.
    """
    from sparkdl.interop.torch.lightning.training import Logged

    key = schedule.monitor
    words = [METRIC_NAMES.get(word, word) for word in re.split(r"[\W_]+", key.lower())]
    guessed = Logged(any(map(VALIDATION.fullmatch, words)))
    is_validation, is_loss, on_step, on_epoch = logged.get(key) or logged.get(
        re.sub("_(epoch|step)$", "", key), guessed
    )
    names = [name for name in fit_spec.metrics.names if name != "loss" or is_loss is None]
    name = "loss" if is_loss else next((name for name in names if name in words or key.endswith(name)), None)
    if name is None:
        raise ConfigError(
            f"ReduceLROnPlateau must monitor the loss of training_step or a metric of the fit; got {key!r}. Add it to "
            "the metrics"
        )
    if is_validation and not fit_spec.info.valid_rows:
        raise ConfigError(f'ReduceLROnPlateau needs validation rows for {key!r}. Pass spec={{"valid_fraction": 0.1}}')
    if is_validation and fit_spec.info.spec.valid_time is not None:
        raise ConfigError(f"The refit of data.valid_time has no validation rows for {key!r}. Use data.valid_column")
    is_stepwise = schedule.interval == "step"
    reads_batches = not is_validation and (is_stepwise or not on_epoch or key.endswith("_step"))
    is_exact = fit_spec.training.accumulate == 1 and not get_traits(strategy).has_local_updates
    if (reads_batches and (name != "loss" or not on_step)) or ((reads_batches or is_stepwise) and not is_exact):
        raise ConfigError(
            "ReduceLROnPlateau can follow single batches only for the training loss, with a synchronous strategy and "
            f'without accumulation. Log {key!r} with on_epoch=True, and use the interval "epoch"'
        )
    return replace(schedule, monitor="val_" * is_validation + name, reads_batches=reads_batches)

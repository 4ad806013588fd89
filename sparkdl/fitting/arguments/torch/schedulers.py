"""Conversion of PyTorch's learning rate schedulers. A copy of the scheduler runs ahead, and its values are recorded."""

from __future__ import annotations

import copy
import logging
import sys
import warnings
import zlib
from array import array
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from sparkdl._base.logs import question
from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.optim import Schedule
from sparkdl.optim.groups import GroupPlateau, RecordedSchedule
from sparkdl.train import FitSpec

log = logging.getLogger(__name__)

OPTION_NAMES = {name: name for name in ("lr", "weight_decay", "momentum", "eps", "rho")} | {"alpha": "rho"}
VANISHED_RATE = 1e-3  # of the highest rate
MAX_VANISHED_SHARE = 0.25  # of the updates; a decay to 0 over the whole fit stays below it
IDENTIFYING_STEPS = 1000  # whose values tell a resumed fit whether the scheduler is the same


@dataclass(frozen=True)
class PendingSchedule(Schedule):
    """A PyTorch scheduler, until the length of the fit is known. It stays on the driver.

    Args:
        name: The scheduler's class.
        options: Its numeric attributes, for the comparison with a checkpoint.
        checksum: The checksum of its first values, for the same purpose.
        interval: Whether the scheduler steps after each update or each epoch.
        is_interval_assumed: Whether the user left the interval to the default.
        scheduler: A private copy of the scheduler.
        base_lr: The learning rate to which the recorded ones are relative.
    """

    name: str
    options: Mapping[str, float] = field(hash=False)
    checksum: int
    interval: Literal["step", "epoch"]
    is_interval_assumed: bool = field(metadata={"is_derived": True})
    scheduler: Any = field(repr=False, compare=False, metadata={"is_derived": True})
    base_lr: float = field(metadata={"is_derived": True})

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        raise AssertionError("A scheduler is recorded before training.")


@dataclass(frozen=True)
class DeferredSchedule(Schedule):
    """A placeholder for a scheduler that is created on the driver once the fit's length and metrics are known.

    Args:
        assumed: The schedule created for an assumed fixed length, which is used to compare settings with a checkpoint.
        frequency: The number of epochs or updates between two steps of the scheduler.
        create: Returns the schedule for a fit.
    """

    assumed: Schedule
    frequency: int
    create: Callable[[FitSpec], Schedule] = field(repr=False, compare=False, metadata={"is_derived": True})

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        raise AssertionError("A scheduler is created before training.")


def is_torch_scheduler(value: object) -> bool:
    """Return whether a value is a PyTorch scheduler, or a dict with one under "scheduler"."""
    torch = sys.modules.get("torch")
    scheduler = value.get("scheduler") if isinstance(value, Mapping) else value
    return torch is not None and isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler)


def read_group(group: Mapping[str, Any]) -> dict[str, float]:
    """Return the numeric options of a PyTorch parameter group under sparkdl's names."""
    options = {name: float(group[key]) for key, name in OPTION_NAMES.items() if key in group}
    return options | dict(zip(("beta1", "beta2"), map(float, group.get("betas", ())), strict=False))


def convert_scheduler(argument: Any, base_lr: float) -> Schedule:
    """Convert a dict with a "scheduler", and its "interval" or "monitor". Raise ConfigError if it is invalid."""
    scheduler = argument["scheduler"]
    name = type(scheduler).__name__
    is_plateau = type(scheduler) is sys.modules["torch"].optim.lr_scheduler.ReduceLROnPlateau
    keys = ("scheduler", "interval", *(("monitor",) if is_plateau else ()))
    for key in argument:
        if key not in keys:
            raise ConfigError(f"schedule has no key {key!r} for {name}. {format_suggestion(key, keys, noun='keys')}")
    interval = argument.get("interval")
    intervals = ("epoch",) if is_plateau else ("step", "epoch")
    if interval not in (None, *intervals):
        allowed = " or ".join(map(repr, intervals))
        raise ConfigError(f"schedule.interval must be {allowed} for {name}; got {interval!r}.")
    if is_plateau:
        return _convert_plateau(scheduler, argument.get("monitor"), base_lr)
    options = {k: v for k, v in vars(scheduler).items() if isinstance(v, int | float) and not k.startswith("_")}
    table, _ = _record(scheduler, IDENTIFYING_STEPS)
    if type(scheduler.optimizer).__name__ == "NAdam" and np.ptp(table["beta1"], axis=0).any():
        raise ConfigError(f"The betas of NAdam must be constant; {name} changes them. Pass cycle_momentum=False.")
    checksum = zlib.crc32(b"".join(values.tobytes() for values in table.values()))
    return PendingSchedule(name, options, checksum, interval or "step", interval is None, _copy(scheduler), base_lr)


def _convert_plateau(scheduler: Any, monitor: str | None, base_lr: float) -> GroupPlateau:
    if monitor is None and scheduler.mode == "max":
        raise ConfigError(
            'ReduceLROnPlateau(mode="max") needs a metric, since the default is val_loss. Write '
            'schedule={"scheduler": scheduler, "monitor": "val_accuracy"}.'
        )
    if scheduler.last_epoch > 0:
        question(log, "ReduceLROnPlateau has seen earlier epochs, but the fit starts without their best value")
    return GroupPlateau(
        monitor or "val_loss",
        scheduler.mode,
        scheduler.factor,
        scheduler.patience,
        scheduler.threshold,
        scheduler.threshold_mode,
        scheduler.cooldown,
        tuple(float(group["lr"]) / base_lr for group in scheduler.optimizer.param_groups),
        tuple(lr / base_lr for lr in scheduler.min_lrs),
        scheduler.eps / base_lr,
    )


def record_schedule(fit_spec: FitSpec) -> FitSpec:
    """Run the fit's PyTorch scheduler in advance, and return `fit_spec` with the recorded values as its schedule.

    Raise ConfigError if the scheduler fails before the end of the fit.
    """
    pending = fit_spec.schedule
    if isinstance(pending, DeferredSchedule):
        return replace(fit_spec, schedule=pending.create(fit_spec))
    if not isinstance(pending, PendingSchedule):
        return fit_spec
    epochs = fit_spec.training.epochs
    interval = pending.interval
    count = epochs if interval == "epoch" else fit_spec.total_steps
    table, error = _record(pending.scheduler, count)
    if error is not None:
        raise ConfigError(
            f"{pending.name} must last for {count:,} {interval}s ({epochs} epochs of {fit_spec.steps_per_epoch:,} "
            f"updates), but it fails after {len(table['lr']):,} with {error!r}. Create it for that length."
        ) from error
    schedule = build_schedule(pending.name, table, interval, pending.base_lr)
    if pending.is_interval_assumed and fit_spec.steps_per_epoch > 1:
        _reject_if_meant_for_epochs(pending.name, table["lr"].max(1), fit_spec.steps_per_epoch)
    return replace(fit_spec, schedule=schedule)


def build_schedule(
    name: str, table: Mapping[str, Array], interval: Literal["step", "epoch"], base_lr: float
) -> Schedule:
    """Build a schedule that replays `table`, which holds each optimizer option's values (steps or epochs, groups).

    Raise ConfigError if a learning rate is negative or not finite, or if a momentum that changes starts at 0.
    """
    rates = table["lr"] / base_lr
    if not (np.isfinite(rates) & (rates >= 0)).all():
        raise ConfigError(
            f"{name} must give finite learning rates >= 0 for {len(rates):,} {interval}s; got "
            f"{table['lr'].min():g} to {table['lr'].max():g}. Create it for that length."
        )
    varying = {key: values for key, values in table.items() if (values != values[0]).any()}
    if "momentum" in varying and (varying["momentum"].any(0) & (varying["momentum"][0] == 0)).any():
        raise ConfigError(f"{name} must start from a positive momentum to change it; got 0. Set a small one.")
    return RecordedSchedule(interval, varying | {"lr": rates})


def _reject_if_meant_for_epochs(name: str, rates: Array, steps_per_epoch: int) -> None:
    """Raise ConfigError if a scheduler that is stepped after each update appears to be designed for epochs.

    That is so if the rate halves within as many updates as the fit has epochs, or is near 0 for much of the fit.
    """
    peaks = np.maximum.accumulate(rates)
    is_halved = ((rates <= peaks / 2) & (peaks > 0))[: len(rates) // steps_per_epoch]
    is_vanished = rates < VANISHED_RATE * peaks
    if is_halved.any():
        effect = f"halved the learning rate after {is_halved.argmax()}"
    elif is_vanished.mean() > MAX_VANISHED_SHARE:
        effect = f"lowered the learning rate a thousandfold after {is_vanished.argmax()} of {len(rates)}"
    else:
        return
    raise ConfigError(
        f"{name} needs an interval. A step after each update would have {effect}, with {steps_per_epoch:,} updates per "
        'epoch. If it counts epochs, pass schedule={"scheduler": scheduler, "interval": "epoch"}; if not, '
        '"interval": "step".'
    )


def _copy(scheduler: Any) -> Any:
    """Copy a scheduler and its optimizer, without the parameters and the optimizer's state."""
    optimizer = scheduler.optimizer
    shared: dict[int, Any] = {id(p): p for group in optimizer.param_groups for p in group["params"]}
    return copy.deepcopy(scheduler, shared | {id(optimizer.state): defaultdict(dict)})


def _record(scheduler: Any, count: int) -> tuple[dict[str, Array], Exception | None]:
    """Step a copy of a scheduler. Return each option's values (count, groups), or fewer rows and the error."""
    scheduler = _copy(scheduler)
    groups = scheduler.optimizer.param_groups
    columns: dict[str, array[float]] = defaultdict(lambda: array("d"))
    error = None
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # PyTorch warns that the optimizer has not stepped
        for step in range(count):
            try:
                if step:
                    scheduler.step()
            except Exception as e:  # the user's code may raise anything
                error = e
                break
            for group in groups:
                for name, value in read_group(group).items():
                    columns[name].append(value)
    return {name: np.array(values).reshape(-1, len(groups)) for name, values in columns.items()}, error

"""An optimizer with parameter groups, and schedules that set each group's options, as in `torch.optim`."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import groupby
from typing import Any, Literal

import numpy as np

from sparkdl._base.fields import POSITIVE, check_fields
from sparkdl._base.typing import Array, Segment
from sparkdl.errors import InvalidValueError
from sparkdl.optim.base import Optimizer, State
from sparkdl.optim.rule import ElementwiseRule, ParameterGroups, decay_and_update_weights, increment_step
from sparkdl.optim.schedules import Schedule


@dataclass(frozen=True)
class Group:
    """Parameters that share an update rule.

    Args:
        names: The full names of the parameters.
        rule: The update and its weight decay, which applies to every parameter. Its `lr` and patterns are not used.
        lr_multiplier: The factor on the learning rate.
    """

    names: tuple[str, ...]
    rule: ElementwiseRule
    lr_multiplier: float


@dataclass(frozen=True)
class GroupedOptimizer(Optimizer):
    """Updates each group of parameters with its own rule. Parameters outside the groups keep their values.

    Args:
        lr: Base learning rate, which each group multiplies.
        groups: The groups, which share no parameter.
    """

    lr: float = field(metadata=POSITIVE)
    groups: tuple[Group, ...]

    def __post_init__(self) -> None:
        check_fields(self)

    def init(self, params: Array) -> State:
        return {name: slot for group in self.groups for name, slot in group.rule.init(params).items()}

    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        t = increment_step(state)
        located = _locate_groups(tuple(group.names for group in self.groups), params.size, tuple(segments))
        for index, bounds in located:
            group = self.groups[index]
            slots = {name: state[name] for name in group.rule.state_vector_names}
            options = ParameterGroups(bounds, np.array([group.lr_multiplier]), np.array([group.rule.weight_decay]))
            decay_and_update_weights(group.rule, params, grad, slots, options, float(lr), t)


@lru_cache(maxsize=32)
def _locate_groups(
    names: tuple[tuple[str, ...], ...], size: int, segments: tuple[Segment, ...]
) -> list[tuple[int, Array]]:
    """List the group index and the bounds (2,) of each run of parameters in the first `size` elements."""
    indices = {name: index for index, group in enumerate(names) for name in group}
    runs = groupby((s for s in segments if s.start < size), lambda s: indices.get(s.name))
    listed = [(index, list(run)) for index, run in runs if index is not None]
    return [(index, np.array([run[0].start, min(run[-1].stop, size)], np.int64)) for index, run in listed]


# Optimizers that can update any range of the parameter vector independently.
ElementwiseOptimizer = ElementwiseRule | GroupedOptimizer


class GroupSchedule(Schedule):
    """Base class of schedules with a rate for each parameter group. The schedule's factor is that of the largest."""

    @abstractmethod
    def get_options(self, step: int, steps_per_epoch: int, state: Mapping[str, Any]) -> dict[str, Sequence[float]]:
        """Return each group's value of the scheduled options. "lr" is relative to the base learning rate."""

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return max(self.get_options(step, steps_per_epoch, state)["lr"])

    def apply_to(self, optimizer: Any, step: int, steps_per_epoch: int, state: Mapping[str, Any]) -> Optimizer:
        """Return the optimizer of one update. Raise ValueError if the schedule is for another optimizer."""
        options = self.get_options(step, steps_per_epoch, state)
        rates = options.pop("lr")
        is_grouped = isinstance(optimizer, GroupedOptimizer)
        rules = [group.rule for group in optimizer.groups] if is_grouped else [optimizer]
        if len(rules) != len(rates) or not all(hasattr(rule, name) for rule in rules for name in options):
            raise InvalidValueError(
                f"A PyTorch scheduler needs the optimizer that it was created for; got {type(optimizer).__name__}. "
                "Keep that optimizer, or use a schedule from sparkdl.optim."
            )
        if options:
            rules = [replace(rule, **{name: row[i] for name, row in options.items()}) for i, rule in enumerate(rules)]
        if not is_grouped:
            return rules[0]  # type: ignore[no-any-return]
        largest = max(rates) or 1.0
        groups = zip(optimizer.groups, rules, rates, strict=True)
        return GroupedOptimizer(optimizer.lr, tuple(Group(g.names, rule, rate / largest) for g, rule, rate in groups))


@dataclass(frozen=True)
class RecordedSchedule(GroupSchedule):
    """Replays a table of options. The last row stays in effect after the table ends.

    Args:
        interval: Whether a row lasts for one update or one epoch.
        table: The values (rows, groups) of each option.
    """

    interval: Literal["step", "epoch"]
    table: Mapping[str, Array] = field(repr=False, hash=False)

    def get_options(self, step: int, steps_per_epoch: int, state: Mapping[str, Any]) -> dict[str, Sequence[float]]:
        row = step // steps_per_epoch if self.interval == "epoch" else step
        return {name: values[min(max(row, 0), len(values) - 1)].tolist() for name, values in self.table.items()}


@dataclass(frozen=True)
class GroupPlateau(GroupSchedule):
    """Reduces each group's rate when a metric stops improving, by the rules of PyTorch's `ReduceLROnPlateau`.

    The arguments are that class's, with `gamma` for its `factor`. `lrs`, `min_lrs` and `eps` are relative to the base
    learning rate. As in Lightning, the scheduler steps after every `frequency` epochs or updates (`interval`). With
    `reads_batches`, it monitors the loss of the latest minibatch instead of a metric of the latest epoch.
    """

    monitor: str
    mode: Literal["min", "max"]
    gamma: float
    patience: int
    threshold: float
    threshold_mode: Literal["rel", "abs"]
    cooldown: int
    lrs: tuple[float, ...]
    min_lrs: tuple[float, ...]
    eps: float
    interval: Literal["step", "epoch"] = "epoch"
    frequency: int = 1
    reads_batches: bool = False

    def init(self) -> dict[str, Any]:
        return {"lrs": list(self.lrs), "best": None, "bad": 0, "cooldown": 0}

    @property
    def monitored_metric(self) -> str | None:
        return self.monitor

    def get_options(self, step: int, steps_per_epoch: int, state: Mapping[str, Any]) -> dict[str, Sequence[float]]:
        return {"lr": state["lrs"]}

    def observe_update(self, state: dict[str, Any], loss: float, updates: int, steps_per_epoch: int) -> None:
        """Update the state in place with a minibatch's loss, after the given number of updates in an epoch."""
        if self.reads_batches:
            state["value"] = loss
        state["updates"] = updates
        if self.interval == "step" and updates < steps_per_epoch:  # the last update waits for the validation
            self._step(state, updates)

    def observe(self, state: dict[str, Any], logs: Mapping[str, Any]) -> None:
        if self.monitor not in logs:
            return
        if not self.reads_batches:
            state["value"] = float(logs[self.monitor])
        self._step(state, state["updates"] if self.interval == "step" else logs.get("epoch", 0))

    def _step(self, state: dict[str, Any], position: int) -> None:
        if position % self.frequency or (value := state.get("value")) is None:
            return
        state["bad"] += 1
        if self._is_improvement(value, state["best"]):
            state.update(best=value, bad=0)
        if state["cooldown"]:
            state.update(cooldown=state["cooldown"] - 1, bad=0)
        if state["bad"] > self.patience:
            state.update(lrs=list(map(self._reduce, state["lrs"], self.min_lrs)), cooldown=self.cooldown, bad=0)

    def _reduce(self, lr: float, min_lr: float) -> float:
        reduced = max(lr * self.gamma, min_lr)
        return reduced if lr - reduced > self.eps else lr

    def _is_improvement(self, value: float, best: float | None) -> bool:
        if best is None or not math.isfinite(value):
            return math.isfinite(value)
        margin = self.threshold * best if self.threshold_mode == "rel" else self.threshold
        return value < best - margin if self.mode == "min" else value > best + margin

"""Conversion of a `torch.optim` optimizer and its scheduler on the driver. Neither is modified."""

from __future__ import annotations

import glob
import logging
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from sparkdl._base.logs import question
from sparkdl.config.load import convert_argument_to_config
from sparkdl.errors import ConfigError, reraise_as
from sparkdl.fitting.arguments.torch.schedulers import convert_scheduler, is_torch_scheduler, read_group
from sparkdl.optim import SGD, Adadelta, AdaGrad, Adam, AdamW, Nadam, Optimizer, RMSProp, WarmUp
from sparkdl.optim.groups import Group, GroupedOptimizer
from sparkdl.optim.rule import ElementwiseRule
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

RULES: dict[str, type[ElementwiseRule]] = {
    "SGD": SGD,
    "Adam": Adam,
    "AdamW": AdamW,
    "RMSprop": RMSProp,
    "Adagrad": AdaGrad,
    "Adadelta": Adadelta,
    "NAdam": Nadam,
}
# The options that sparkdl reproduces only at these values.
FIXED_OPTIONS = {
    **dict.fromkeys(("amsgrad", "dampening", "differentiable", "maximize", "lr_decay", "initial_accumulator_value"), 0),
    "momentum_decay": 0.004,
}


class TorchOptimizer(Protocol):
    """A `torch.optim.Optimizer`, for annotations that must not import PyTorch."""

    param_groups: list[dict[str, Any]]


class TorchScheduler(Protocol):
    """A `torch.optim.lr_scheduler.LRScheduler`, for annotations that must not import PyTorch."""

    def get_last_lr(self) -> Any:
        """Return the learning rate of each parameter group."""


def is_torch_optimization(value: object) -> bool:
    """Return whether a value is a PyTorch optimizer, a scheduler or a dict with one, without importing PyTorch."""
    torch = sys.modules.get("torch")
    return torch is not None and (isinstance(value, torch.optim.Optimizer) or is_torch_scheduler(value))


def convert_torch_optimization(net: Any, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a PyTorch optimizer and scheduler among the arguments of `fit` with sparkdl's equivalents.

    Args:
        net: The network of the fit.
        arguments: Keyword arguments of `fit`. Only `optimizer`, `schedule`, `training` and `freeze` are read.

    Returns:
        A copy of the arguments. It also freezes the parameters that the optimizer lacks.

    Raises:
        ConfigError: If training could not follow PyTorch's.
    """
    source: Any = arguments.get("optimizer")
    schedule: Any = arguments.get("schedule")
    if isinstance(schedule, WarmUp) and is_torch_scheduler(schedule.then):
        raise ConfigError("WarmUp cannot wrap a PyTorch scheduler. Put a LinearLR before it with SequentialLR.")
    scheduler = None
    if is_torch_scheduler(schedule):
        schedule = schedule if isinstance(schedule, Mapping) else {"scheduler": schedule}
        scheduler = schedule["scheduler"]
        if source is not None and source is not scheduler.optimizer:
            raise ConfigError(
                f"A {type(scheduler).__name__} needs the optimizer that it was created for; got another "
                f"({type(source).__name__}). Pass optimizer=scheduler.optimizer, or a schedule from sparkdl.optim."
            )
        source = scheduler.optimizer
    if not is_torch_optimization(source) or is_torch_scheduler(source):
        return dict(arguments)
    names = _name_groups(source, net)
    rules = [_convert_group(source, group) for group in source.param_groups]
    optimizer = _combine_groups(names, rules, _read_base_rates(source, is_scheduled=scheduler is not None))
    _check_state(source)
    if scheduler is not None:
        schedule = convert_scheduler(schedule, optimizer.lr)
    training = convert_argument_to_config(Training, arguments.get("training"), "training") or Training()
    # A sparse update skips the momentum and the weight decay of the rows that a minibatch does not use.
    if training.embedding_updates == "auto" and any(rule.state_vector_names or rule.weight_decay for rule in rules):
        training = replace(training, embedding_updates="dense")
    given = arguments.get("freeze", ())
    freeze = [*([given] if isinstance(given, str) else given), *_list_left_out(net, names)]
    return {**arguments, "optimizer": optimizer, "schedule": schedule, "training": training, "freeze": freeze}


def _name_parameters(module: Any) -> dict[Any, str]:
    """Map a module's parameters to their names in the imported network. A tied one has its first name."""
    return {parameter: name.replace("/", ".").replace(":", ".") for name, parameter in module.named_parameters()}


def _name_groups(optimizer: Any, module: Any) -> list[tuple[str, ...]]:
    """List the parameter names of each group."""
    kind = type(optimizer).__name__
    if not isinstance(module, sys.modules["torch"].nn.Module):
        raise ConfigError(
            f"A PyTorch {kind} trains the torch.nn.Module that owns its parameters, but the network is a "
            f"{type(module).__name__}. Pass that module, or an optimizer from sparkdl.optim."
        )
    names = _name_parameters(module)
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if foreign := [parameter for parameter in parameters if parameter not in names]:
        raise ConfigError(
            f"The parameters of {kind} must belong to the {type(module).__name__} that is trained; {len(foreign)} of "
            f"{len(parameters)} do not, the first with the shape {tuple(foreign[0].shape)}. Create the optimizer from "
            "this module, after any copy or replacement of its layers."
        )
    if repeated := [names[parameter] for parameter, count in Counter(parameters).items() if count > 1]:
        raise ConfigError(f"{kind} must hold each parameter once; got {repeated[0]} repeatedly. Remove the duplicate.")
    return [tuple(names[parameter] for parameter in group["params"]) for group in optimizer.param_groups]


def _list_left_out(module: Any, groups: Sequence[Sequence[str]]) -> list[str]:
    """List patterns of the parameters that have gradients, but are in no group."""
    trained = {name for names in groups for name in names}
    by_parameter = _name_parameters(module).items()
    return [glob.escape(name) for p, name in by_parameter if p.requires_grad and name not in trained]


def _convert_group(optimizer: Any, group: Mapping[str, Any]) -> ElementwiseRule:
    """Return the update rule of a parameter group, with the default learning rate."""
    kind = type(optimizer).__name__
    if kind not in RULES or type(optimizer) is not getattr(sys.modules["torch"].optim, kind):
        raise ConfigError(
            f"A PyTorch optimizer must be one of torch.optim's {', '.join(RULES)}; got "
            f"{type(optimizer).__module__}.{kind}. Use one of those, an optimizer from sparkdl.optim, or for L-BFGS "
            'strategy="lbfgs".'
        )
    for name, value in FIXED_OPTIONS.items():
        if group.get(name, value) != value:
            raise ConfigError(f"sparkdl cannot reproduce {kind}({name}={group[name]!r}). Remove that option.")
    options: dict[str, Any] = read_group(group)
    del options["lr"]
    options |= {name: bool(group[name]) for name in ("nesterov", "centered") if name in group}
    rule = RULES[kind]
    if rule is Nadam:
        options["decoupled"] = bool(group["decoupled_weight_decay"])
    elif "decoupled_weight_decay" in group:
        rule = AdamW if group["decoupled_weight_decay"] else Adam
    with reraise_as(ConfigError, f"sparkdl cannot reproduce this {kind}", ValueError):
        return rule(**options, exclude_vectors=False)


def _read_base_rates(optimizer: Any, is_scheduled: bool) -> list[float]:
    """Return each group's learning rate. A scheduler has already replaced it with that of the first step."""
    groups = optimizer.param_groups
    rates = [float(group.get("initial_lr", group["lr"]) if is_scheduled else group["lr"]) for group in groups]
    if is_scheduled:  # the base rate is only a unit, and CyclicLR may start from zero
        return rates if any(rates) else [1.0] * len(rates)
    kind = type(optimizer).__name__
    if not any(rates):
        raise ConfigError(f"{kind} needs lr > 0; got 0. If a scheduler set it, pass schedule=scheduler.")
    if any("initial_lr" in group for group in groups):
        raise ConfigError(
            f"{kind} has a scheduler, which has set its rate to that of one step. Pass schedule=scheduler, or an "
            "optimizer without a scheduler."
        )
    return rates


def _combine_groups(
    names: Sequence[tuple[str, ...]], rules: Sequence[ElementwiseRule], rates: Sequence[float]
) -> Optimizer:
    """Build the optimizer, whose base learning rate is the largest group's. One group needs only its rule."""
    lr = max(rates)
    if len(rules) == 1:
        return replace(rules[0], lr=lr)
    return GroupedOptimizer(lr, tuple(map(Group, names, rules, [rate / lr for rate in rates])))


def _check_state(optimizer: Any) -> None:
    kind = type(optimizer).__name__
    if any(state and float(state.get("step", 1)) for state in optimizer.state.values()):  # Adagrad starts with zeros
        question(
            log,
            "%s has state from earlier steps, but the fit starts with zero moments and step counts. To continue a "
            "fit with its optimizer state, use checkpoints=",
            kind,
        )
    if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise ConfigError(
            f"A fit cannot run the step hooks of {kind}. Remove them. To clip gradients, set training.clip_norm."
        )

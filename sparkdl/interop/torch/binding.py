"""The ways in which feature columns can be bound to the arguments of `forward`, most likely first."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from inspect import Parameter
from itertools import takewhile
from typing import Any

from sparkdl._base.text import format_suggestion
from sparkdl.errors import ConfigError
from sparkdl.interop.torch.calling import Arrangement, Call, Slot
from sparkdl.nn.operators.program import Argument

POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Signature:
    """The parameters of a module's `forward`, without those that take the labels."""

    def __init__(self, module: Any, labels: Sequence[str] = ()) -> None:
        self.text = f"{type(module).__name__}.forward{_format_parameters(module)}"
        self._labels = tuple(labels)
        declared = inspect.signature(module.forward).parameters.values()
        parameters = [p for p in declared if p.name not in labels]
        self._kinds = {p.kind for p in parameters}
        self.named = {p.name: p for p in parameters if p.kind not in VARIADIC}
        self._positional = [name for name, p in self.named.items() if p.kind in POSITIONAL]
        self._required = [name for name, p in self.named.items() if p.default is Parameter.empty]
        # An argument after the labels cannot be passed by position.
        self._leading = [p.name for p in takewhile(lambda p: p.name in self._positional, declared)]

    def arrange_columns(self, columns: Sequence[Argument], groups: Mapping[str, Sequence[str]]) -> list[Arrangement]:
        """Give each column, or each group of columns, its own argument. A group is one tensor or a dict.

        Raises:
            ConfigError: If a group names no argument.
        """
        for name in groups:
            if name not in self.named and Parameter.VAR_KEYWORD not in self._kinds:
                hint = format_suggestion(name, self.named, noun="arguments")
                raise ConfigError(f"data.arguments must name arguments of {self.text}; got {name!r}. {hint}")
        several = [name for name, members in groups.items() if len(members) > 1]
        found: list[Arrangement] = []
        for as_dicts in dict.fromkeys([(), *((name,) for name in groups), tuple(several)]):
            if (collected := _collect_inputs(columns, groups, as_dicts)) is not None:
                inputs, slots = collected
                for call in self._bind(slots, set(groups)):
                    found += [] if (inputs, call) in found else [Arrangement(inputs, call)]
        return found

    def arrange_as_one(self, inputs: Sequence[Argument], slot: Slot = 0) -> list[Arrangement]:
        """Pass one tensor, or one dict, as the first argument."""
        return [Arrangement(inputs, call) for call in self._bind({"": slot}, set())][:1]

    def _bind(self, slots: Mapping[str, Slot], declared: set[str]) -> Iterator[Call]:
        """Yield the candidate calls that assign `slots` to the function's parameters.

        Slots are matched by name, ignoring case. The remaining slots fill the free parameters in order, or go to
        `**kwargs`.
        """
        spellings = {name.lower(): name for name in self.named if name not in slots}
        slots = {name if name in self.named else spellings.pop(name.lower(), name): x for name, x in slots.items()}
        matched = {name: slot for name, slot in slots.items() if name in self.named or name in declared}
        rest = {name: slot for name, slot in slots.items() if name not in matched}
        free = [name for name in self.named if name not in matched]
        required = [name for name in free if name in self._required]
        if len(rest) < len(required):
            if not declared and self._takes_in_order(len(slots)):  # the name of an optional argument matches by chance
                yield self._build_call(dict(zip(self._positional, slots.values(), strict=False)), [])
            return
        matched |= zip(required, list(rest.values()), strict=False)
        rest = dict(list(rest.items())[len(required) :])
        optional = [name for name in free if name in self._positional and name not in required]
        overflow = list(rest.values())[len(optional) :]
        calls = []
        if not overflow or Parameter.VAR_POSITIONAL in self._kinds:
            calls.append(self._build_call(matched | dict(zip(optional, rest.values(), strict=False)), overflow))
        if rest and "" not in rest and Parameter.VAR_KEYWORD in self._kinds:
            is_in_order = bool(self._positional) and any(list(c.args) == list(slots.values()) for c in calls)
            calls.insert(is_in_order, self._build_call(matched | rest, []))
        yield from calls

    def _takes_in_order(self, count: int) -> bool:
        return count <= len(self._positional) and set(self._required) <= set(self._positional[:count])

    def _build_call(self, bound: Mapping[str, Slot], overflow: Sequence[Slot]) -> Call:
        count = next((i for i, name in enumerate(self._leading) if name not in bound), len(self._leading))
        args = [bound[name] for name in self._positional[:count]]
        kwargs = {name: slot for name, slot in bound.items() if name not in self._positional[:count]}
        return Call((*args, *overflow), kwargs, self._labels)


def _format_parameters(module: Any) -> str:
    parameters = inspect.signature(module.forward).parameters.values()
    return str(inspect.Signature([p.replace(annotation=Parameter.empty) for p in parameters]))


def _collect_inputs(
    columns: Sequence[Argument], groups: Mapping[str, Sequence[str]], as_dicts: Sequence[str]
) -> tuple[list[Argument], dict[str, Slot]] | None:
    """Return the inputs, and their indices by column or group. Return None if a group cannot be stacked."""
    owners = {column: name for name, members in groups.items() for column in members}
    members: dict[str, list[Argument]] = {}
    for column in columns:
        members.setdefault(owners.get(column.name, column.name), []).append(column)
    inputs: list[Argument] = []
    slots: dict[str, Slot] = {}
    for name, parts in members.items():
        slots[name] = {x.name: i for i, x in enumerate(parts, len(inputs))} if name in as_dicts else len(inputs)
        if name in as_dicts or len(parts) == 1:
            inputs += parts
        elif len({x.shape for x in parts}) == 1 and all(x.varying_axis is None for x in parts):
            inputs.append(replace(stack_columns(parts), name=name))
        else:
            return None
    return inputs, slots


def stack_columns(columns: Sequence[Argument]) -> Argument:
    """Describe columns of one shape as one input (N, columns, ...), in the type that holds them all."""
    dtype = next(dtype for dtype in ("float", "int64", "bool") if any(x.dtype == dtype for x in columns))
    return Argument("", (len(columns), *columns[0].shape), dtype)

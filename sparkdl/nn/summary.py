"""Text summaries of a model's layers, costs and parameters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from sparkdl._base.text import format_table
from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Container, NamedSublayer
from sparkdl.nn.cost import Cost
from sparkdl.nn.layer import config_name_of
from sparkdl.nn.model import Model
from sparkdl.ops.int8 import Int8Matrix

INDENT = "  "
ITEM_BYTES = 4  # of a float32
Row = tuple[str, ...]


class UnquotedReprString(str):
    """A multi-line string that notebooks display without quotes or escapes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def summary(model: Model, cost: bool = False) -> UnquotedReprString:
    """Format a table of a model's layers, with output shapes, parameter counts and multiply-adds per sample.

    Sublayers are indented below their container, whose own row excludes them.

    Args:
        model: The model to describe.
        cost: Whether to add operations, critical-path depth, memory traffic and parameter bytes in float32. See `Cost`.

    Returns:
        The table, followed by totals.
    """
    net, layout = model.net, model.layout
    head: Row = ("layer", "output", "parameters", "multiply-adds")
    if cost:
        head += ("operations", "depth", "bytes moved", "parameter bytes")
    rows: list[Row] = [("input", _format_shape(model.in_shape), *[""] * (len(head) - 2))]
    if isinstance(net, Container):
        rows += _build_layer_rows(net, model.in_shape, "", cost)
    else:
        rows.append(_build_layer_row(NamedSublayer(config_name_of(type(net)), net, model.in_shape), "", cost))
    total = ("total", "", *(f"{n:,}" for n in _list_cost_columns(net.estimate_cost(model.in_shape), cost)))
    note = f"{layout.num_trainable:,} trainable parameters"
    if layout.size > layout.num_trainable:
        note += f", {layout.size - layout.num_trainable:,} statistics"
    int8_count = sum(value.size for value in layout.constants.values() if isinstance(value, Int8Matrix))
    if frozen := layout.num_parameters - layout.size - int8_count:
        note += f", {frozen:,} frozen"
    if int8_count:
        note += f", {int8_count:,} in int8"
    return UnquotedReprString(_format_table_with_totals(head, rows, total, "<<" + ">" * (len(head) - 2)) + "\n" + note)


def format_parameter_table(model: Model) -> UnquotedReprString:
    """Format a table of each parameter's name, shape, size and trainability. Frozen parameters come last.

    Args:
        model: The model whose parameters are listed.

    Returns:
        The table as a multi-line string.
    """
    layout = model.layout
    rows: list[Row] = [
        (s.name, _format_shape(s.shape), f"{s.stop - s.start:,}", "yes" if s.trainable else "no")
        for s in layout.segments
    ]
    rows += [
        (name, _format_shape(value.shape), f"{value.size:,}", "int8" if isinstance(value, Int8Matrix) else "frozen")
        for name, value in layout.constants.items()
    ]
    total = ("total", "", f"{layout.num_parameters:,}", "")
    table = _format_table_with_totals(("parameter", "shape", "size", "trainable"), rows, total, "<<><")
    return UnquotedReprString(table)


def _build_layer_rows(container: Container, in_shape: Shape, indent: str, detailed_cost: bool) -> Iterator[Row]:
    shown: set[str] = set()
    for child in container.children(in_shape):
        shared = child.name in shown  # a shared layer: its parameters are counted once, its work each time
        shown.add(child.name)
        yield _build_layer_row(child, indent, detailed_cost, shared)
        if isinstance(child.layer, Container) and not shared:
            yield from _build_layer_rows(child.layer, child.in_shape, indent + INDENT, detailed_cost)


def _build_layer_row(child: NamedSublayer, indent: str, detailed_cost: bool, shared: bool = False) -> Row:
    name, layer, in_shape = child
    if shared:
        name, cost = f"{name} (shared)", replace(layer.estimate_cost(in_shape), parameters=0)
    else:
        estimate = layer.estimate_cost_excluding_children if isinstance(layer, Container) else layer.estimate_cost
        cost = estimate(in_shape)
    counts = (f"{n:,}" if n else "" for n in _list_cost_columns(cost, detailed_cost))
    return (indent + name, _format_shape(layer.out_shape(in_shape)), *counts)


def _list_cost_columns(cost: Cost, detailed: bool) -> list[int]:
    """Return the numbers, such as parameters and multiply-adds, for one layer's row of the summary table."""
    numbers = [cost.parameters, cost.madds]
    if detailed:
        numbers += [cost.work, cost.depth, ITEM_BYTES * cost.moved, ITEM_BYTES * cost.parameters]
    return numbers


def _format_shape(shape: Shape) -> str:
    return " x ".join(map(str, shape)) or "scalar"


def _format_table_with_totals(header: Row, rows: Sequence[Row], total: Row, align: str) -> str:
    """Format a text table with horizontal lines below the header row and above the row of totals."""
    lines = format_table([header, *rows, total], align=align).split("\n")
    rule = "-" * max(map(len, lines))
    return "\n".join([lines[0], rule, *lines[1:-1], rule, lines[-1]])

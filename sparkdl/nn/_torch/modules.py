"""Copies of a user's module, and the search for the shapes and types in which it takes its inputs."""

from __future__ import annotations

import copy
import inspect
import itertools
import math
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn._operators.program import Argument
from sparkdl.nn._torch.assembly import import_module
from sparkdl.nn._torch.capture import BATCH_SIZE, UnsupportedModuleError
from sparkdl.nn.containers._operator_graph import OperatorGraph

MAX_SUBSETS = 32  # of the inputs, for each kind of change
MAX_EXPORTS = 4


def copy_module(module: Any) -> Any:
    """Deep-copy a module, including one that keeps computed tensors as attributes, as `weight_norm` does."""
    values = tree_leaves([vars(part) for part in module.modules()])
    computed = {id(v): v.detach().clone() for v in values if isinstance(v, torch.Tensor) and not v.is_leaf}
    return copy.deepcopy(module, computed)


def to_tensors(state: Mapping[str, Array]) -> dict[str, Any]:
    """Convert a state dict of arrays to tensors that share their memory."""
    return {name: torch.from_numpy(array) for name, array in state.items()}


def count_arguments(module: Any) -> tuple[int, float]:
    """Return the least and the greatest number of positional arguments of a module's `forward`."""
    parameters = inspect.signature(module.forward).parameters.values()
    positional = [p for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    is_variadic = any(p.kind is p.VAR_POSITIONAL for p in parameters)
    return sum(p.default is p.empty for p in positional), math.inf if is_variadic else len(positional)


def import_for_inputs(
    module: Any, arrangements: Sequence[Sequence[Argument]], fixed: Iterable[str] = ()
) -> tuple[OperatorGraph, Any]:
    """Import a module with the first inputs that it accepts. Return the graph and the outputs for an example batch.

    Each arrangement is also tried with scalars as columns (N, 1), and with integers as floats or the reverse, except
    for the inputs named in `fixed`. Exporting is slow and checks few types, so a copy of the module is called first.
    """
    probe = copy_module(module).eval()
    like = next((t for t in probe.parameters() if t.is_floating_point()), torch.zeros(()))
    errors: list[InvalidValueError] = []
    for inputs in itertools.chain.from_iterable(_vary(inputs, set(fixed)) for inputs in arrangements):
        try:
            with torch.no_grad(), torch.random.fork_rng(devices=()), warnings.catch_warnings():
                warnings.simplefilter("ignore")
                outputs = probe(*_make_examples(inputs, like))
        except Exception:  # the user's code may raise anything
            continue
        try:
            return import_module(module, _make_examples(inputs, like)), outputs
        except UnsupportedModuleError:
            raise
        except InvalidValueError as error:
            errors.append(error)
        if len(errors) == MAX_EXPORTS:
            break
    if errors:
        raise errors[0]
    graph = import_module(module, _make_examples(arrangements[0], like))  # its error has the user's source line
    return graph, make_example_outputs(graph, like.dtype)


def make_example_outputs(graph: OperatorGraph, dtype: Any = torch.float32) -> Any:
    """Return a tensor with the shape of a network's output, or a tuple of them if there are several."""
    tensors = tuple(torch.zeros(BATCH_SIZE, *y.shape, dtype=dtype) for y in graph.outputs)
    return tensors if len(tensors) > 1 else tensors[0]


def _make_examples(inputs: Sequence[Argument], like: Any) -> list[Any]:
    dtypes = [like.dtype if x.dtype == "float" else getattr(torch, x.dtype) for x in inputs]
    return [
        torch.ones(BATCH_SIZE, *x.shape, dtype=dtype, device=like.device)
        for x, dtype in zip(inputs, dtypes, strict=True)
    ]


def _vary(inputs: Sequence[Argument], fixed: set[str]) -> Iterator[list[Argument]]:
    free = [x for x in inputs if x.name not in fixed]
    scalars = [x for x in free if not x.shape]
    for retyped in _list_subsets(free, [x for x in free if x.dtype != "float"]):
        typed = [replace(x, dtype="int64" if x.dtype == "float" else "float") if x in retyped else x for x in inputs]
        floats = [old for old, new in zip(inputs, typed, strict=True) if old in scalars and new.dtype == "float"]
        for widened in _list_subsets(scalars, floats):
            yield [replace(new, shape=(1,)) if old in widened else new for old, new in zip(inputs, typed, strict=True)]


def _list_subsets(items: Sequence[Argument], likely: Sequence[Argument]) -> list[tuple[Argument, ...]]:
    """List the smallest subsets, followed by a likely one and the whole set."""
    subsets = (subset for size in range(len(items) + 1) for subset in itertools.combinations(items, size))
    return list(dict.fromkeys([*itertools.islice(subsets, MAX_SUBSETS), tuple(likely), tuple(items)]))

"""Assembly of an `OperatorGraph` from a module's state and its graphs in both modes."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.interop.torch.branches import Point, cover_sizes
from sparkdl.interop.torch.buffer_rules import assign_rules
from sparkdl.interop.torch.calling import Arrangement, Call
from sparkdl.interop.torch.capture import Capture, ModuleSource, UnsupportedModuleError, capture
from sparkdl.interop.torch.converter import name_dtype
from sparkdl.interop.torch.isolation import NARROW, Snapshot, isolate, start_training
from sparkdl.interop.torch.own_loss import split_off_loss
from sparkdl.interop.torch.programs import Program, State, convert_capture, list_own_tensors
from sparkdl.interop.torch.python_state import describe_inactive_dropout
from sparkdl.interop.torch.size_tests import describe_tails
from sparkdl.interop.torch.trials import describe_growing_attributes
from sparkdl.nn.containers.operator_graph import OperatorGraph
from sparkdl.nn.operators.buffers import store_buffer
from sparkdl.nn.operators.creation import encode_array
from sparkdl.nn.operators.fusion import fuse_steps
from sparkdl.nn.operators.guards import Guard
from sparkdl.nn.operators.program import DOUBLE, Argument, Variable, iter_references, remove_unused_steps

log = logging.getLogger(__name__)


class Imported(NamedTuple):
    """The result of importing a PyTorch module as an operator graph.

    Attributes:
        graph: The network.
        source: The module that was captured, with its inputs and its calling convention.
        programs: The steps of the network in evaluation and in training mode, with their source lines.
        loss: The graph of the loss, if the module computes it.
        returns_predictions: Whether the module returns the network's first output together with such a loss.
        plain: The network without size branches and buffer updates, for checkpoints that hold this form.
        other_programs: The programs of the training branches that have their own steps, in order.
        lost: Descriptions of the module's behavior that the graph cannot reproduce, in evaluation and in training mode.
        tails: The results of `describe_tails` in training mode.
    """

    graph: OperatorGraph
    source: ModuleSource
    programs: tuple[Program, Program]
    loss: OperatorGraph | None
    returns_predictions: bool
    plain: OperatorGraph
    other_programs: Sequence[Program]
    lost: tuple[Sequence[str], Sequence[str]]
    tails: Mapping[Guard, str]


def import_for_examples(module: Any, examples: Sequence[Any]) -> OperatorGraph:
    """Implement `from_torch`."""
    tensors = [x if isinstance(x, torch.Tensor) else torch.tensor(np.asarray(x)) for x in examples]
    for x, tensor in zip(examples, tensors, strict=True):
        if tensor.ndim == 0:
            raise InvalidValueError(
                f"An example input must have a batch axis; got the scalar {x!r}. Pass a batch (N, ...)."
            )
    inputs = [Argument(str(i), tuple(x.shape[1:]), name_dtype(x.dtype)) for i, x in enumerate(tensors)]
    imported = import_module(module, Arrangement(inputs, Call(tuple(range(len(inputs))))))
    reject_lost_behavior(module, [*imported.lost[False], *imported.lost[True]])
    return imported.graph


def reject_lost_behavior(module: Any, lost: Sequence[str], remedy: str = "") -> None:
    """Raise ConfigError if `lost` lists any behavior of a module or a loss that its imported graph cannot reproduce."""
    if lost:
        reasons = "; ".join(dict.fromkeys(lost))
        raise ConfigError(f"{type(module).__name__} must run as it does in PyTorch, but {reasons}.{remedy}")


def describe_source(module: Any, arrangement: Arrangement) -> ModuleSource:
    """Name the inputs after the arguments of `forward`, and find the precision. Raise ValueError for lazy layers."""
    if any(map(torch.nn.parameter.is_lazy, list_own_tensors(module).values())):
        raise UnsupportedModuleError(
            f"{type(module).__name__} must have its parameters, but it has lazy layers. Call the module on one batch."
        )
    floats = [t for t in list_own_tensors(module).values() if t.is_floating_point()]
    first = floats[0] if floats else torch.zeros(())
    like = torch.zeros((), dtype=torch.float32 if first.dtype in NARROW else first.dtype, device=first.device)
    names = arrangement.call.name_inputs(module, len(arrangement.inputs))
    renamed = {x.name: name for x, name in zip(arrangement.inputs, names, strict=True)}
    named_inputs = zip(arrangement.inputs, names, strict=True)
    inputs = [replace(x, name=name, length_of=x.length_of and renamed[x.length_of]) for x, name in named_inputs]
    return ModuleSource(module, arrangement.call, inputs, like, any(t.dtype in NARROW for t in floats))


def import_module(module: Any, arrangement: Arrangement, loss: Any = None, dtype: Any = None) -> Imported:
    """Import a module, and leave it unchanged. If it only wraps `loss`, it has one mode and the type `dtype`.

    Raises:
        ValueError: If the module cannot be imported with these inputs.
    """
    title = type(module if loss is None else loss).__name__
    source = describe_source(module, arrangement)
    with isolate(module, loss):
        if loss is not None:
            source = source._replace(watched=Snapshot(loss).owners, like=torch.zeros((), dtype=dtype))
        start_training(module)
        state = State(module)
        inactive = describe_inactive_dropout(module)
        # Both stay alive, because their constants are identified by `id`.
        captures = [capture(source, train=True)]
        training = convert_capture(source, captures[0], state, train=True)
        first_names = list(state.tensors)
        coverages = [cover_sizes(source, captures[0], training, state, train=True)]
        growing = describe_growing_attributes(source, state, captures[0]) if captures[0].stores_sizes else []
        # eval() may change the tensors, so they are read before.
        arrays = {name: (to_array(tensor), tensor.requires_grad) for name, tensor in state.tensors.items()}
        evaluation = training
        if loss is None:
            captures.append(capture(source, train=False))
            evaluation = convert_capture(source, captures[1], state, train=False)
            first_names += list(state.tensors)[len(arrays) :]
            coverages.append(cover_sizes(source, captures[1], evaluation, state, train=False))
        arrays |= {name: (to_array(tensor), False) for name, tensor in state.tensors.items() if name not in arrays}
    if inactive:
        question(log, "%s may not train as intended: %s.", title, "; ".join(dict.fromkeys(inactive)))
    lost = captures[-1].lost, [*captures[0].lost, *growing]
    tails = dict(describe_tails(captures[0].program, captures[0].sizes.names))
    if loss is not None:
        sizes = {x.length_of: x.shape[x.varying_axis] for x in source.inputs if x.varying_axis is not None}
        reject_lost_behavior(loss, [*lost[True], *(why for guard, why in tails.items() if not guard.holds(sizes))])
    values = {name: array for name, (array, _) in arrays.items()}
    first_variables = _describe_variables(source, state, {name: arrays[name] for name in first_names}, [training])
    variables = _describe_variables(source, state, arrays, [training, *coverages[0].programs])
    variables = list(assign_rules(source, [training, *coverages[0].programs], variables, values))
    own_loss = None
    returns_predictions = True
    if source.call.labels:
        cut = split_off_loss(source, (evaluation, training), [each.sizes for each in captures[::-1]], first_variables)
        (evaluation, training), own_loss, returns_predictions = cut
    _check_outputs(title, training.outputs, evaluation.outputs)
    steps = fuse_steps(remove_unused_steps(evaluation.steps, [y.name for y in evaluation.outputs]))
    training_steps = () if (fused := fuse_steps(training.steps)) == steps else fused
    features = source.inputs[: -1 if source.call.labels else None]
    inputs = [_limit_length(x, captures) for x in features]
    plain = OperatorGraph(
        inputs, evaluation.outputs, first_variables, steps, training_steps=training_steps, cost=evaluation.cost
    )
    # A loss runs in evaluation mode.
    branches = [replace(branch, train=branch.train and loss is None) for each in coverages for branch in each.branches]
    inputs = [_limit_length(x, captures, [each.running for each in coverages]) for x in features]
    graph = replace(plain, inputs=inputs, variables=variables, branches=branches)
    graph, plain = (_attach_values(each, values) for each in (graph, plain))
    return Imported(
        graph, source, (evaluation, training), own_loss, returns_predictions, plain, coverages[0].programs, lost, tails
    )


def _attach_values(graph: OperatorGraph, values: Mapping[str, Array]) -> OperatorGraph:
    stored = (store_buffer(v, values[v.name]) for v in graph.variables if v.name in values and not v.data)
    return graph.with_initial_values({name: value for entries in stored for name, value in entries.items()})


def train_only_outputs(imported: Imported, positions: Collection[int]) -> Imported:
    """Turn the parameters that only affect the other outputs into constants, since PyTorch gives them no gradient."""
    reached = set[str]().union(*(imported.programs[True].trained[i] for i in positions))
    used = {name for step in imported.programs[True].steps for name in iter_references(step.args)}

    def freeze_others(graph: OperatorGraph) -> OperatorGraph:
        others = {v.name for v in graph.variables if v.role == "parameter" and v.name in used - reached}
        variables = [replace(v, role="constant") if v.name in others else v for v in graph.variables]
        return replace(graph, variables=variables).with_initial_values(vars(graph)["_initial_values"])

    return imported._replace(graph=freeze_others(imported.graph), plain=freeze_others(imported.plain))


def to_array(tensor: Any) -> Array:
    """Copy a tensor to a NumPy array."""
    return np.array((tensor.float() if tensor.dtype in NARROW else tensor).detach().cpu().numpy(), order="C")


def _limit_length(x: Argument, captures: Sequence[Capture], running: Sequence[Sequence[Point]] = ()) -> Argument:
    """Bound a length as the exports of both modes do, unless the module also runs at the `running` sizes beyond."""
    if x.varying_axis is None:
        return x
    leasts = []
    mosts = []
    for each, points in zip(captures, running or [()] * len(captures), strict=True):
        least, most = each.sizes.find_bounds(x.length_of)
        lengths = [point[x.length_of] for point in points]
        leasts.append(min([least, *lengths]))
        mosts += [most] if most is not None and max(lengths, default=0) <= most else []
    return replace(x, min_length=max(leasts), max_length=min(mosts, default=None))


def _describe_variables(
    source: ModuleSource, state: State, arrays: dict[str, tuple[Array, bool]], programs: Sequence[Program]
) -> list[Variable]:
    """Describe the tensors, given the programs of the branches in training mode."""
    own_dtype = source.like.dtype
    updated = set[str]().union(*(program.updated for program in programs))
    trained = set[str]()
    for program in programs:
        used = {name for step in program.steps for name in iter_references(step.args)}
        trained |= used & set[str]().union(*program.trained[: 1 if source.call.labels else None])
    variables = []
    for name, (array, requires_grad) in arrays.items():
        is_trained = isinstance(state.tensors[name], torch.nn.Parameter) and requires_grad and name in trained
        role = "buffer" if name in updated else "parameter" if is_trained else "constant"
        is_double = role != "parameter" and array.dtype == np.float64 and own_dtype != torch.float64
        variable = Variable(name, array.shape, role, DOUBLE if is_double else array.dtype.name, tuple(state.keys[name]))
        # The parameter vector holds finite floating-point numbers of one precision, and only those of the state.
        is_plain = array.dtype.kind == "f" and not is_double and variable.keys
        if role == "constant" and not (is_plain and np.isfinite(array).all()):
            variable = replace(variable, data=encode_array(array))
        variables.append(variable)
    return variables


def _check_outputs(title: str, training: Sequence[Argument], evaluation: Sequence[Argument]) -> None:
    if [y.shape for y in training] != [y.shape for y in evaluation]:
        raise UnsupportedModuleError(
            f"{title} must return the same shapes in training and evaluation; got {[y.shape for y in training]} and "
            f"{[y.shape for y in evaluation]} per row. Turn off auxiliary outputs, or return them in both modes."
        )
    if len(sources := {y.length_of for y in evaluation if y.varying_axis is not None}) > 1:
        raise UnsupportedModuleError(
            f"The outputs of {title} may follow the length of one input; they follow {' and '.join(sorted(sources))}. "
            "Drop or pool the other outputs."
        )

"""Assembly of an `OperatorGraph` from a module's state and its graphs in both modes."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn._operators.creation import encode_array
from sparkdl.nn._operators.fusion import fuse_steps
from sparkdl.nn._operators.program import REFERENCE, Argument, Step, Variable, iter_references, remove_unused_steps
from sparkdl.nn._torch.capture import BATCH_SIZE, UnsupportedModuleError, capture
from sparkdl.nn._torch.converter import UNSUPPORTED, Converter, Value, name_dtype
from sparkdl.nn._torch.cost import estimate_cost
from sparkdl.nn._torch.python_state import describe_inactive_dropout
from sparkdl.nn.containers._operator_graph import UPDATE, OperatorGraph

log = logging.getLogger(__name__)


class _Program(NamedTuple):
    steps: tuple[Step, ...]
    outputs: list[Argument]
    updated: set[str]
    cost: tuple[int, int, int]


class _State:
    """A module's tensors under one name each, which is the first of their keys in the `state_dict`."""

    def __init__(self, module: Any) -> None:
        self.tensors: dict[str, Any] = {}
        self.keys: dict[str, list[str]] = {}
        self._names: dict[Any, str] = {}
        for key, tensor in module.state_dict(keep_vars=True).items():
            if isinstance(tensor, torch.Tensor):
                self.keys[self.find_name(tensor, key)].append(key)

    def find_name(self, tensor: Any, proposal: str) -> str:
        """Return the name of a tensor, after adding the tensor if it is new."""
        if id(tensor) not in self._names:
            name = proposal.replace("/", ".").replace(":", ".")
            while name in self.tensors and not torch.equal(self.tensors[name], tensor):
                name += "_"  # the two modes number their constants separately
            self._names[id(tensor)] = name
            self.tensors.setdefault(name, tensor)
            self.keys.setdefault(name, [])
        return self._names[id(tensor)]


def import_module(module: Any, examples: Sequence[Any]) -> OperatorGraph:
    """Implement `from_torch`."""
    state = _State(module)
    if any(torch.nn.parameter.is_lazy(tensor) for tensor in state.tensors.values()):
        raise UnsupportedModuleError(
            f"{type(module).__name__} must have its parameters, but it has lazy layers. Call the module on one batch."
        )
    like = next((t for t in state.tensors.values() if t.is_floating_point()), torch.zeros(()))
    tensors = [_to_example(x, like) for x in examples]
    names = _name_inputs(module, len(tensors))
    inputs = [Argument(n, tuple(x.shape[1:]), name_dtype(x.dtype)) for n, x in zip(names, tensors, strict=True)]
    # Both stay alive, because their constants are identified by `id`.
    exported = [capture(module, tensors, train) for train in (True, False)]
    training, evaluation = (_convert(module, program, inputs, state) for program, _ in exported)
    if [y.shape for y in training.outputs] != [y.shape for y in evaluation.outputs]:
        raise UnsupportedModuleError(
            f"{type(module).__name__} must return the same shapes in training and evaluation; got "
            f"{[y.shape for y in training.outputs]} and {[y.shape for y in evaluation.outputs]} per row. Turn off "
            "auxiliary outputs, or return them in both modes."
        )
    if lost := dict.fromkeys([*(text for _, texts in exported for text in texts), *describe_inactive_dropout(module)]):
        log.warning("%s may not train as it does in PyTorch: %s.", type(module).__name__, "; ".join(lost))
    steps = remove_unused_steps(evaluation.steps, [y.name for y in evaluation.outputs])
    trained = {name for step in training.steps for name in iter_references(step.args)}
    variables = []
    values = {}
    for name, tensor in state.tensors.items():
        is_trained = isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad and name in trained
        role = "buffer" if name in training.updated else "parameter" if is_trained else "constant"
        array = _to_array(tensor)
        variable = Variable(name, array.shape, role, array.dtype.name, tuple(state.keys[name]))
        # The parameter vector holds finite floating-point numbers, and only those of the state.
        if role == "constant" and not (array.dtype.kind == "f" and variable.keys and np.isfinite(array).all()):
            variable = replace(variable, data=encode_array(array))
        else:
            values[name] = array
        variables.append(variable)
    training_steps = () if training.steps == steps else training.steps
    graph = OperatorGraph(
        inputs, evaluation.outputs, variables, steps, training_steps=training_steps, cost=evaluation.cost
    )
    return graph._with_initial_values(values)


def _to_example(x: Any, like: Any) -> Any:
    tensor = x if isinstance(x, torch.Tensor) else torch.tensor(np.asarray(x))
    if tensor.ndim == 0:
        raise InvalidValueError(
            f"An example input must have a batch axis; got the scalar {x!r}. Pass a batch (N, ...)."
        )
    return tensor.to(like.device, like.dtype if tensor.is_floating_point() else tensor.dtype)


def _to_array(tensor: Any) -> Array:
    is_narrow = tensor.is_floating_point() and tensor.dtype != torch.float64
    return np.array((tensor.float() if is_narrow else tensor).detach().cpu().numpy(), order="C")


def _name_inputs(module: Any, count: int) -> list[str]:
    parameters = inspect.signature(module.forward).parameters.values()
    names = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    return [f"input:{names[i] if i < len(names) else i}" for i in range(count)]


def _convert(module: Any, program: Any, inputs: Sequence[Argument], state: _State) -> _Program:
    converter = Converter(inputs[0].name)
    names = _name_placeholders(module, program, inputs, state)
    values = {name: Value(REFERENCE + name) for name in names}
    results = converter.convert_graph(program.graph_module, [values[name] for name in names])
    outputs = []
    for i, (node, result) in enumerate(zip(program.graph.output_node().args[0], results, strict=True)):
        shape = [
            n if isinstance(n, int) else "N" if n.node.hint == BATCH_SIZE else str(n) for n in node.meta["val"].shape
        ]
        if shape and (shape[0] != "N" or not all(isinstance(n, int) for n in shape[1:])):
            raise InvalidValueError(
                f"{type(module).__name__} must return scalars, or tensors with the batch as their first axis and fixed "
                f"other axes; output {i} has the shape {tuple(shape)} for N rows. Transpose or drop that output."
            )
        reference = result.read() if shape else converter.broadcast_to_rows(result.read())
        outputs.append(Argument(f"output:{i}", tuple(shape[1:]), name_dtype(node.meta["val"].dtype)))  # type: ignore[arg-type]
        converter.steps.append(Step(outputs[-1].name, "to", (reference, None)))
    if not outputs:
        raise UnsupportedModuleError(f"{type(module).__name__} must return a tensor; got none. Return the outputs.")
    updated = {name for name, value in values.items() if name in state.tensors and value.read() != REFERENCE + name}
    for name in sorted(updated):
        if state.tensors[name].requires_grad:
            raise UnsupportedModuleError(
                f"{type(module).__name__} must leave its parameters to the optimizer, but forward modifies {name}. "
                "Compute a new tensor instead; for an Embedding with max_norm, normalize its output."
            )
        converter.steps.append(Step(UPDATE + name, "detach", (values[name].read(),)))
    kept = [y.name for y in outputs] + [UPDATE + name for name in updated]
    steps = remove_unused_steps(converter.steps, kept)
    if problems := dict.fromkeys(f"{s.args[0]}{s.args[1]}" for s in steps if s.operator == UNSUPPORTED):
        raise UnsupportedModuleError(
            f"{type(module).__name__} uses operators that sparkdl cannot run. Replace them with other operators:\n"
            + "\n".join(problems)
        )
    return _Program(fuse_steps(steps), outputs, updated, estimate_cost(converter.nodes))


def _name_placeholders(module: Any, program: Any, inputs: Sequence[Argument], state: _State) -> list[str]:
    own = dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))
    arguments = iter(inputs)
    names = []
    for spec in program.graph_signature.input_specs:
        if spec.target is None:
            names.append(next(arguments).name)
        else:
            key = spec.target.removeprefix("module.")
            names.append(state.find_name(own[key] if key in own else program.constants[spec.target], key))
    return names

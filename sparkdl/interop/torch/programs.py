"""The steps of a module in one mode, over the names of its state."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.capture import Capture, ModuleSource, UnsupportedModuleError, resize_inputs
from sparkdl.interop.torch.converter import UNSUPPORTED, Converter, Value, name_dtype
from sparkdl.interop.torch.cost import estimate_cost
from sparkdl.nn.containers.operator_graph import UPDATE
from sparkdl.nn.operators.guards import ROWS
from sparkdl.nn.operators.program import REFERENCE, Argument, Step, remove_unused_steps


class Program(NamedTuple):
    """A converted capture.

    Attributes:
        steps: The steps before fusion. The last ones compute the outputs and the updates of the buffers.
        updated: The names of the buffers that change.
        trained: For each output, the names of the parameters that its gradient reaches.
        examples: A tensor without data for most references.
        locations: The source line of each result that the module itself computes, by reference.
        roots: The references to the batch size and to the lengths of the inputs.
    """

    steps: tuple[Step, ...]
    outputs: list[Argument]
    updated: set[str]
    trained: list[set[str]]
    cost: tuple[int, int, int]
    examples: Mapping[str, Any]
    locations: Mapping[str, str]
    roots: Mapping[str, str]


class State:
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


def list_own_tensors(module: Any) -> dict[str, Any]:
    """Return a module's parameters and buffers under all their keys, including those that it does not save."""
    return dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))


def convert_capture(
    source: ModuleSource, captured: Capture, state: State, train: bool, expected: Sequence[Argument] = ()
) -> Program:
    """Convert an exported program. Raise ValueError if its outputs or its operators are not supported.

    A further branch must have the `expected` outputs, at the sizes of `source`.
    """
    title = type(source.module).__name__
    converter = Converter(source, captured.sizes)
    own = list_own_tensors(source.module)
    arguments = iter(source.inputs)
    names = []
    unregistered = set()  # parameters that the module also keeps in a list or a closure, whose gradient is not seen
    for spec in captured.program.graph_signature.input_specs:
        key = (spec.target or "").removeprefix("module.")
        if spec.target is None:
            names.append(next(arguments).name)
        else:
            names.append(state.find_name(own[key] if key in own else captured.program.constants[spec.target], key))
            unregistered |= set() if key in own else {names[-1]}
    values = {name: Value(REFERENCE + name) for name in names}
    placeholders = (node for node in captured.program.graph.nodes if node.op == "placeholder")
    converter.examples |= {REFERENCE + name: node.meta["val"] for name, node in zip(names, placeholders, strict=True)}
    results = converter.convert_graph(captured.program.graph_module, [values[name] for name in names])
    outputs = _add_outputs(source, captured, converter, results, expected)
    updated = {name for name, value in values.items() if name in state.tensors and value.read() != REFERENCE + name}
    for name in sorted(updated if train else ()):
        if state.tensors[name].requires_grad:
            raise UnsupportedModuleError(
                f"{title} must leave its parameters to the optimizer, but forward modifies {name}. "
                "Compute a new tensor instead; for an Embedding with max_norm, normalize its output."
            )
        converter.steps.append(Step(UPDATE + name, "detach", (values[name].read(),)))
    steps = remove_unused_steps(converter.steps, [y.name for y in outputs] + [UPDATE + name for name in updated])
    if problems := dict.fromkeys(f"{s.args[0]}{s.args[1]}" for s in steps if s.operator == UNSUPPORTED):
        raise UnsupportedModuleError(
            f"{title} uses operators that sparkdl cannot run. Replace them with other operators:\n"
            + "\n".join(problems)
        )
    trained = [unregistered | {state.find_name(own[key], key) for key in keys} for keys in captured.trained]
    cost = estimate_cost(converter.nodes)
    return Program(steps, outputs, updated, trained, cost, converter.examples, converter.locations, converter.roots)


def _add_outputs(
    source: ModuleSource, captured: Capture, converter: Converter, results: Any, expected: Sequence[Argument]
) -> list[Argument]:
    title = type(source.module).__name__
    if expected and len(expected) != len(results):
        raise InvalidValueError(f"All branches of {title} must have {len(expected)} outputs; got {len(results)}.")
    outputs = []
    for i, (node, result) in enumerate(zip(captured.program.graph.output_node().args[0], results, strict=True)):
        example = node.meta["val"]
        output: Argument | None = Argument(f"output:{i}", (), name_dtype(example.dtype))
        if source.sizes is not None:
            shape = [n if isinstance(n, int) else n.node.hint for n in example.shape] or [source.sizes[ROWS]]
            fits = shape == [source.sizes[ROWS], *resize_inputs(expected, source.sizes)[i].shape]
            output = expected[i] if fits else None
        elif example.ndim:
            output = captured.sizes.describe_output(f"output:{i}", example, name_dtype(example.dtype))
        if output is None:
            raise InvalidValueError(
                f"{title} must return scalars, or tensors with the batch as their first axis and fixed other axes, of "
                f"which one may be as long as an input; output {i} has the shape "
                f"{tuple(captured.sizes.name_axes(example))} for N rows. Transpose or drop that output."
            )
        reference = result.read() if example.ndim else converter.broadcast_to_rows(result.read())
        outputs.append(output)
        converter.steps.append(Step(output.name, "to", (reference, None)))
    if not outputs:
        raise UnsupportedModuleError(f"{title} must return a tensor; got none. Return the outputs.")
    return outputs

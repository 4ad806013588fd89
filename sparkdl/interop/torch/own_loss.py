"""Splitting the steps of a module that computes its own loss into a network, which needs no labels, and a loss.

The network returns the predictions, and any other value that the loss reads, such as a mask or a penalty.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from sparkdl.interop.torch.capture import ModuleSource, UnsupportedModuleError, locate_class
from sparkdl.interop.torch.converter import name_dtype
from sparkdl.interop.torch.programs import Program
from sparkdl.interop.torch.sizes import Sizes
from sparkdl.nn.containers.operator_graph import UPDATE, OperatorGraph, is_random
from sparkdl.nn.losses.counts import FIRST_ROW
from sparkdl.nn.operators.fusion import fuse_steps
from sparkdl.nn.operators.guards import ROWS
from sparkdl.nn.operators.lookups import REARRANGING
from sparkdl.nn.operators.program import REFERENCE, Argument, Step, Variable, iter_references, remove_unused_steps

MAX_SHARED_VALUES = 1 << 16  # of the values without a batch axis that the loss reads, which each row repeats
TARGETS = "input:targets"


class Cut(NamedTuple):
    """The network in both modes, the loss, and whether the module returns the network's first output."""

    programs: tuple[Program, Program]
    loss: OperatorGraph
    returns_predictions: bool


def split_off_loss(
    source: ModuleSource, programs: Sequence[Program], sizes: Sequence[Sizes], variables: Sequence[Variable]
) -> Cut:
    """Split the programs of both modes, whose outputs are the loss and optionally the predictions.

    Raises:
        ValueError: If the loss differs between the modes, or most of the module needs the labels.
    """
    first, second = (_Cutter(source, *pair, variables) for pair in zip(programs, sizes, strict=True))
    if first.loss != second.loss:
        raise UnsupportedModuleError(
            f"{type(source.module).__name__} must compute its loss from the labels in the same way in training and "
            f"evaluation. Return the outputs instead, and pass a function as the loss{locate_class(source.module)}"
        )
    return Cut((first.network, second.network), first.loss, first.returns_predictions)


class _Cutter:
    """Copies steps into the loss, backwards from its result, until it meets values that the network can return."""

    def __init__(self, source: ModuleSource, program: Program, sizes: Sizes, variables: Sequence[Variable]) -> None:
        self._source = source
        self._program = program
        self._sizes = sizes
        self._steps = {REFERENCE + step.name: step for step in program.steps}
        self._constants = {REFERENCE + v.name: v for v in variables if v.data}
        labels = source.inputs[-1]
        self._labelled = self._find_dependents(REFERENCE + labels.name)
        self._from_rows = self._find_dependents(*(REFERENCE + x.name for x in source.inputs))
        self._names = {REFERENCE + labels.name: REFERENCE + TARGETS}  # the references in the loss
        self._loss_steps: list[Step] = []
        self._loss_variables: list[Variable] = []
        self._outputs: list[Argument] = []
        self._output_steps: list[Step] = []
        self._shared_values = 0
        results = [self._steps[REFERENCE + y.name].args[0] for y in program.outputs]
        self.returns_predictions = len(results) > 1 and results[1] not in self._labelled
        if self.returns_predictions:
            self._pass_on(results[1])
        self._derived = self._find_derived({*self._names, *self._constants, *program.roots.values()})
        losses = self._copy(results[0])
        self.network = self._build_network()
        self.loss = self._build_loss(losses, labels)

    def _find_dependents(self, *references: str) -> set[str]:
        found = set(references)
        for name, step in self._steps.items():
            if any(REFERENCE + used in found for used in iter_references(step.args)):
                found.add(name)
        return found

    def _find_derived(self, known: set[str]) -> set[str]:
        """Add the steps that the loss can compute by itself from the known values. It must not draw anew."""
        for name, step in self._steps.items():
            needs_context = is_random(step) or step.operator == "step_value"
            if not needs_context and all(REFERENCE + used in known for used in iter_references(step.args)):
                known.add(name)
        return known

    def _copy(self, arg: Any) -> Any:
        """Return an argument of a step as the loss sees it, after adding what it depends on."""
        if isinstance(arg, tuple):
            return tuple(map(self._copy, arg))
        if not (isinstance(arg, str) and arg.startswith(REFERENCE)):
            return arg
        if arg not in self._names:
            self._names[arg] = self._add_value(arg)
        return self._names[arg]

    def _add_value(self, reference: str) -> str:
        if reference in self._constants:
            name = f"constant:{len(self._loss_variables)}"
            self._loss_variables.append(replace(self._constants[reference], name=name, keys=()))
            return REFERENCE + name
        if reference == self._program.roots[ROWS]:
            return self._emit("sym_size", REFERENCE + TARGETS, 0)
        if reference == self._program.roots.get(self._source.inputs[-1].length_of):
            return self._emit("sym_size", REFERENCE + TARGETS, 1)
        step = self._steps.get(reference)
        is_own = reference in self._labelled or reference in self._derived
        is_view = step is not None and step.operator in {*REARRANGING, "to"} - {"cat", "stack", "index", "getitem"}
        is_inner = reference not in self._program.locations  # such as the log_softmax within cross_entropy
        if step is None:  # a feature or a parameter
            self._pass_on(reference)
        elif is_own or is_view or is_inner or not self._pass_on(reference):
            return self._emit(step.operator, *self._copy(tuple(step.args)))
        return self._names[reference]

    def _emit(self, operator: str, *args: Any) -> str:
        self._loss_steps.append(Step(f"{operator}:{len(self._loss_steps)}", operator, args))
        return REFERENCE + self._loss_steps[-1].name

    def _pass_on(self, reference: str) -> bool:
        """Make a value an output of the network and an input of the loss. Return False if its shape forbids that."""
        if (example := self._program.examples.get(reference)) is None:
            return False
        name = f"output:{len(self._outputs)}"
        dtype = name_dtype(example.dtype)
        shape = self._sizes.name_axes(example)
        if (output := self._sizes.describe_output(name, example, dtype)) is not None:
            self._output_steps.append(Step(name, "to", (reference, None)))
            self._names[reference] = REFERENCE + name
        elif all(isinstance(n, int) for n in shape):
            output = Argument(name, tuple(map(int, shape)), dtype)
            self._shared_values += math.prod(output.shape)
            self._output_steps.append(Step(name, "expand", (reference, (self._program.roots[ROWS], *shape))))
            is_mean = dtype == "float" and reference in self._from_rows
            reduction = ("mean", (0,), False) if is_mean else ("select", *FIRST_ROW)
            self._names[reference] = self._emit(reduction[0], REFERENCE + name, *reduction[1:])
        else:
            return False
        self._outputs.append(output)
        return True

    def _build_network(self) -> Program:
        program = self._program
        updates = [UPDATE + name for name in program.updated]
        is_labelled = any(REFERENCE + name in self._labelled for name in updates)
        if is_labelled or not self._outputs or self._shared_values > MAX_SHARED_VALUES or self._has_deep_labels():
            raise UnsupportedModuleError(
                f"{type(self._source.module).__name__} must use the labels only for its loss, but its layers or "
                "buffers depend on them too. Pass what they need as a feature column; for an encoder-decoder model, "
                f"that is decoder_input_ids{locate_class(self._source.module)}"
            )
        old = {y.name for y in program.outputs}
        steps = [s for s in program.steps if s.name not in old and REFERENCE + s.name not in self._labelled]
        steps = list(remove_unused_steps([*steps, *self._output_steps], [*(y.name for y in self._outputs), *updates]))
        return program._replace(steps=tuple(steps), outputs=self._outputs)

    def _has_deep_labels(self) -> bool:
        """Return whether the labels are embedded or attended to, as the inputs of a decoder are."""
        return any(step.operator in ("embedding", "scaled_dot_product_attention") for step in self._loss_steps)

    def _build_loss(self, losses: str, labels: Argument) -> OperatorGraph:
        results = [Step("loss", "to", (losses, None)), Step("weight", "ones_like", (losses, None))]
        inputs = [*self._outputs, replace(labels, name=TARGETS)]
        outputs = [Argument(step.name, ()) for step in results]
        return OperatorGraph(inputs, outputs, self._loss_variables, fuse_steps([*self._loss_steps, *results]))

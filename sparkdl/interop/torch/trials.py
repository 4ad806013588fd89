"""Running a module and its converted program on random inputs, to compare them during an import."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.interop.torch.capture import BATCH_SIZE, Capture, ModuleSource
from sparkdl.interop.torch.comparing import view_as_array
from sparkdl.interop.torch.draws import RestartingGenerator
from sparkdl.interop.torch.isolation import Snapshot
from sparkdl.interop.torch.programs import Program, State
from sparkdl.interop.torch.python_state import PythonState
from sparkdl.interop.torch.rewrites import simplify_torch, widen_results
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.autodiff.traced import stop_gradient
from sparkdl.nn.containers.operator_graph import UPDATE
from sparkdl.nn.layer import Ctx
from sparkdl.nn.operators.program import Argument, Interpreter, remove_unused_steps
from sparkdl.nn.operators.registry import Run

MAX_VARIED_SIZE = 1 << 16  # of a tensor that gets random changes, so that it hides no difference
GRADIENT = "gradient:"  # the prefix of a result


def draw_inputs(arguments: Sequence[Argument], rows: int, dtype: Any, *, has_zeros: bool = True) -> dict[str, Array]:
    """Draw a batch by input name. Integers are 0 or 1, which suits indices and masks, and each row starts with 1."""
    rng = np.random.default_rng(0)
    inputs = {}
    for x in arguments:
        values = rng.uniform(0.1, 1, (rows, *x.shape))
        if x.dtype not in ("float", "double"):
            values = np.rint(values) if has_zeros else np.ceil(values)
            values.reshape(rows, -1)[: rows if x.shape else 1, 0] = 1
        inputs[x.name] = values.astype(dtype if x.dtype == "float" else x.dtype)
    return inputs


def run_program(
    program: Program,
    values: Mapping[str, Array],
    train: bool,
    dtype: Any,
    *,
    has_outputs: bool = True,
    differentiated: Collection[str] = (),
) -> dict[str, Array]:
    """Return copies of the outputs and, in training, of the new buffers, given the inputs and the variables by name.

    The results include the gradients of the outputs' mean arctangents for the values that are `differentiated`.
    """
    outputs = [y.name for y in program.outputs if has_outputs]
    results = outputs + [UPDATE + name for name in program.updated if train]
    trace = TracedPass()
    computed = {**values, **trace.trace_parameters({name: values[name] for name in differentiated})}
    gradients = {name: np.zeros_like(values[name]) for name in differentiated}
    rng: Any = RestartingGenerator(0)
    with use_numpy_in_thread(), np.errstate(all="ignore"):
        interpreter = Interpreter(remove_unused_steps(program.steps, results), results)
        interpreter.run(computed, Run(Ctx(train, rng, keep=bool(differentiated)), np.dtype(dtype)))
        found = {name: np.array(stop_gradient(computed[name])) for name in results}
        if differentiated:
            total = trace.finish(sum(np.arctan(computed[name]).mean() for name in outputs))
            trace.backpropagate(np.ones_like(total), gradients, False)
    return found | {GRADIENT + name: gradient for name, gradient in gradients.items()}


def run_module(
    source: ModuleSource, state: State, inputs: Mapping[str, Array], differentiated: Sequence[str] = ()
) -> dict[str, Array]:
    """Return the module's outputs and gradients, as `run_program` does."""
    tensors = {name: torch.tensor(x, device=source.like.device) for name, x in inputs.items()}
    leaves = [tensors[name].requires_grad_() if name in tensors else state.tensors[name] for name in differentiated]
    with (
        simplify_torch(),
        sdpa_kernel(SDPBackend.MATH),
        torch.set_grad_enabled(bool(leaves)),
        widen_results(source.was_narrow),
    ):
        outputs = source.call.list_outputs(source.call.run(source.module, list(tensors.values())))
        terms = [output.atan().mean() for output in outputs if output.requires_grad and leaves]
        gradients = list(map(torch.zeros_like, leaves))
        if terms:
            gradients = list(torch.autograd.grad(sum(terms), leaves, materialize_grads=True))
    results = {f"output:{i}": output for i, output in enumerate(outputs)}
    results |= {GRADIENT + name: gradient for name, gradient in zip(differentiated, gradients, strict=True)}
    return {name: view_as_array(tensor) for name, tensor in results.items()}


def describe_growing_attributes(source: ModuleSource, state: State, captured: Capture) -> list[str]:
    """Describe the attributes that a second equal batch changes. A count of rows does, unlike a stored batch size."""
    inputs = draw_inputs(source.inputs, BATCH_SIZE, view_as_array(source.like).dtype, has_zeros=False)
    with vary_state(source, state), contextlib.suppress(Exception):  # the random inputs may be invalid
        run_module(source, state, inputs)
        attributes = PythonState(source.module, source.watched)
        run_module(source, state, inputs)
        attributes.record_changes()
        return attributes.describe_lost_changes(captured.program)
    return []


@contextlib.contextmanager
def vary_state(source: ModuleSource, state: State) -> Iterator[None]:
    """Give the small parameters and the running statistics random changes, and undo all changes to the module."""
    snapshot = Snapshot(source.module, *source.watched)
    rng = np.random.default_rng(0)
    buffers = {id(buffer) for buffer in source.module.buffers()}
    saved = []
    for tensor in state.tensors.values():
        is_varied = tensor.is_floating_point() and tensor.numel() <= MAX_VARIED_SIZE
        is_varied &= isinstance(tensor, torch.nn.Parameter) or (id(tensor) in buffers and tensor.ndim == 1)
        if is_varied or id(tensor) in buffers:
            saved.append((tensor, tensor.data))
            tensor.data = tensor.data.clone()
        if is_varied:
            tensor.data += torch.tensor(rng.uniform(0, 0.1, tuple(tensor.shape))).to(tensor.data)
    try:
        yield
    finally:
        snapshot.restore()
        for tensor, data in saved:
            tensor.data = data

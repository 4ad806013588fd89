"""Capture of a module's ATen graph with `torch.export`, and errors that point to the user's source line."""

from __future__ import annotations

import builtins
import contextlib
import inspect
import io
import logging
import os
import re
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch._subclasses import FakeTensor

from sparkdl.compiled.dispatch import pause_compiler
from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.calling import Call, find_leaves, list_gradient_functions
from sparkdl.interop.torch.exportable import EXPORTABLE_FORMS, skip_recurrence
from sparkdl.interop.torch.isolation import Snapshot
from sparkdl.interop.torch.python_state import PythonState
from sparkdl.interop.torch.rewrites import simplify_torch, widen_results
from sparkdl.interop.torch.size_tests import SizeTests, list_slice_guards
from sparkdl.interop.torch.sizes import Sizes
from sparkdl.nn.operators.guards import ROWS, Guard, iter_leaves
from sparkdl.nn.operators.program import Argument

BATCH_SIZE = 7
MIN_BATCH_LIMIT = 1 << 15  # PyTorch's own choices of kernels set higher limits on the batch size
# Frames in these places are not the user's.
LIBRARIES = (
    os.path.dirname(torch.__file__) + os.sep,
    os.path.dirname(__file__) + os.sep,
    contextlib.__file__,
    "<frozen",
    "<string>",
    "<eval_with_key",
)
GRADIENT_REMEDY = "Write the gradient with detach() instead; for example, (2 * x).detach() - x reverses it"
FRAME = re.compile(r'File "([^"]+)", line (\d+), in [^\n]*(?:\n {4,}([^\n]*))?')


class UnsupportedModuleError(InvalidValueError):
    """A module cannot be imported with any inputs."""


class FixedLengthError(InvalidValueError):
    """The export of a module holds only for the sizes of its examples, although their lists vary in length."""


class _ExportableCalls(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Rewrites or rejects the tensor operations that `torch.export` cannot capture, or would drop without an error."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function == torch.Tensor.data.__get__:
            return args[0].detach()
        if function == torch.Tensor.data.__set__:
            return args[0].detach().copy_(args[1].detach())
        if function is torch.Tensor.register_hook:
            raise UnsupportedModuleError(
                f"The module registers a hook on a gradient, which cannot be exported. {GRADIENT_REMEDY}."
                + locate("".join(traceback.format_stack()))
            )
        return EXPORTABLE_FORMS.get(function, function)(*args, **kwargs or {})


class ModuleSource(NamedTuple):
    """What to capture.

    Attributes:
        module: The module, inside `isolate` and in training mode.
        call: How it takes its inputs.
        inputs: Their names, sample shapes and types.
        like: A tensor with the floating-point type and the device of the parameters.
        was_narrow: Whether `isolate` has widened tensors of 16 bits.
        watched: Other objects whose attributes should not change.
        sizes: The batch size and the lengths to export with, by name, for a branch that the typical ones do not take.
    """

    module: Any
    call: Call
    inputs: Sequence[Argument]
    like: Any
    was_narrow: bool = False
    watched: Sequence[Any] = ()
    sizes: Mapping[str, int] | None = None


class Capture(NamedTuple):
    """An exported program, with what the program itself does not show.

    Attributes:
        lost: What the program loses of the module.
        trained: The keys of the parameters that each output trains.
        guards: The module's own conditions on sizes, under which the program holds.
        stores_sizes: Whether the module has assigned a value that depends on a size to an attribute.
    """

    program: Any
    sizes: Sizes
    lost: list[str]
    trained: list[set[str]]
    guards: tuple[Guard, ...]
    stores_sizes: bool


class _Wrapper(torch.nn.Module):  # type: ignore[misc]
    """Flattens a module's outputs, and rejects backward passes that the exported graph would lose."""

    def __init__(self, source: ModuleSource, calls_eval: bool) -> None:
        super().__init__()
        self.module = source.module
        state = PythonState(source.module, source.watched)
        trained: list[set[str]] = []
        tests = SizeTests()
        # torch.export resets the attributes of modules, so the findings are kept in a closure.
        self.get_findings: Callable[[], Any] = lambda: (source, calls_eval, state, trained, tests)

    def forward(self, inputs: Sequence[Any]) -> list[Any]:
        source, calls_eval, state, trained, tests = self.get_findings()
        buffers = [(part, name, b) for part in self.module.modules() for name, b in part.named_buffers(recurse=False)]
        with (
            _keep_lengths_symbolic(),
            _ExportableCalls(),
            widen_results(source.was_narrow),
            tests.record(source.inputs, inputs),
        ):
            if calls_eval:
                self.module.eval()
            outputs: list[Any] = source.call.list_outputs(source.call.run(self.module, inputs))
        state.record_changes()
        # torch.export sees a buffer that is modified in place, but not one that is replaced.
        for part, name, old in buffers:
            if (new := part._buffers[name]) is not old:
                part._buffers[name] = old
                old.copy_(new.detach())
        _reject_custom_gradients(outputs)
        parameters = list(self.module.named_parameters(remove_duplicate=False))
        trained[:] = [{key for key, p in parameters if id(p) in ids} for ids in (find_leaves([y]) for y in outputs)]
        return outputs


def make_examples(inputs: Sequence[Argument], like: Any, rows: int, create: Any = torch.ones) -> list[Any]:
    """Create a batch for each input."""
    dtypes = [like.dtype if x.dtype == "float" else getattr(torch, x.dtype) for x in inputs]
    return [create(rows, *x.shape, dtype=dtype, device=like.device) for x, dtype in zip(inputs, dtypes, strict=True)]


def resize_inputs(arguments: Sequence[Argument], sizes: Mapping[str, int] | None) -> list[Argument]:
    """Give the arguments of varying length the lengths in `sizes`, if there are any."""
    resized = []
    for x in arguments:
        shape = list(x.shape)
        if sizes is not None and x.varying_axis is not None:
            shape[x.varying_axis] = sizes[x.length_of]
        resized.append(replace(x, shape=tuple(shape)))
    return resized


def capture(source: ModuleSource, train: bool) -> Capture:
    """Export a module in one mode, with a dynamic batch axis. Raise ValueError if that fails.

    What `eval()` does to the weights, such as merging an adapter, becomes part of the graph for evaluation.
    """
    methods = ((getattr(type(part), name), name) for part in source.module.modules() for name in ("train", "eval"))
    if not train and any(method is not getattr(torch.nn.Module, name) for method, name in methods):
        with contextlib.suppress(InvalidValueError):  # eval() may do what cannot be exported
            return _export(source, calls_eval=True)
    if not train:
        source.module.eval()
    return _export(source, calls_eval=False)


def _export(source: ModuleSource, calls_eval: bool) -> Capture:
    module = source.module
    rows = BATCH_SIZE if source.sizes is None else source.sizes[ROWS]
    examples = make_examples(resize_inputs(source.inputs, source.sizes), source.like, rows, torch.empty)  # never read
    axes = ([0] if x.varying_axis is None else [0, x.varying_axis + 1] for x in source.inputs)
    # A branch may hold for only one size.
    dimension = torch.export.Dim.DYNAMIC if source.sizes is None else torch.export.Dim.AUTO
    dynamic = [dict.fromkeys(each, dimension) for each in axes]
    wrapper = _Wrapper(source, calls_eval)
    snapshot = Snapshot(module, *source.watched)
    try:
        # An export replaces built-ins such as `len`, which numba could not work with in another thread.
        with pause_compiler(), simplify_torch(), skip_recurrence(), _silence_torch():
            program = torch.export.export(wrapper, (examples,), dynamic_shapes=(dynamic,), strict=False)
    except UnsupportedModuleError:
        raise
    except Exception as error:  # the user's code may raise anything
        raise _explain_failure(source, examples, error) from error
    finally:
        snapshot.restore()  # attributes may hold tensors without data
    _, _, state, trained, tests = wrapper.get_findings()
    sizes = Sizes(program, source.inputs, tests.positions)
    if source.sizes is None:
        _check_sizes(source, sizes, tests)
    lost = [f"it tests a size in a way that cannot be stored, so it keeps one branch{line}" for line in tests.unknown]
    lost = [*state.describe_lost_changes(program), *lost]
    slices = list(list_slice_guards(program, sizes.names))
    guards = dict.fromkeys([*tests.guards.values(), *(guard for _, guard in slices)])
    return Capture(program, sizes, lost, trained, tuple(guards), state.stores_sizes)


def _check_sizes(source: ModuleSource, sizes: Sizes, tests: SizeTests) -> None:
    """Reject the conditions on sizes that come from PyTorch's operators, and not from the module's own tests."""
    module = source.module
    least, most = sizes.find_bounds(ROWS)
    is_tested = any(ROWS in iter_leaves(condition) for condition in tests.guards)
    if not is_tested and (least > 1 or (most or MIN_BATCH_LIMIT) < MIN_BATCH_LIMIT):
        allowed = f"at least {least}" if least > 1 else f"at most {most}"
        raise UnsupportedModuleError(
            f"{type(module).__name__} must run the same operations for any batch size; its graph holds only for "
            f"{allowed} rows. Remove the condition on the batch size{locate_class(module)}"
        )
    for x in source.inputs:
        if x.varying_axis is not None and (condition := sizes.find_condition(x.length_of, x.shape[x.varying_axis])):
            raise UnsupportedModuleError(
                f"{type(module).__name__} must run the same operations for lists of any length; its graph holds only "
                f"if {condition}. Pad the lists to one length, or remove the condition{locate_class(module)}"
            )


def locate(stack: str | None) -> str:
    """Format the innermost frame of the user's code in a stack trace, as the end of an error message."""
    frames = [frame for frame in FRAME.findall(stack or "") if not frame[0].startswith(LIBRARIES)]
    return '\n  File "{}", line {}\n    {}'.format(*frames[-1]) if frames else ""


def locate_error(error: Exception) -> str:
    """Format the innermost frame of the user's code that an exception passed, as the end of an error message."""
    return "." + locate("".join(traceback.format_tb(error.__traceback__)))


def locate_class(owner: Any) -> str:
    """Format the definition of a `forward` method or of a function, as the end of an error message."""
    function = inspect.unwrap(getattr(owner, "forward", owner))
    code = getattr(function, "__code__", None)
    return "." if code is None else f'.\n  File "{code.co_filename}", line {code.co_firstlineno}'


def _explain_failure(source: ModuleSource, inputs: Sequence[Any], error: Exception) -> InvalidValueError:
    module = source.module
    name = type(module).__name__
    where = locate("".join(traceback.format_tb(error.__traceback__)))
    variables = (value for frame, _ in traceback.walk_tb(error.__traceback__) for value in frame.f_locals.values())
    if any(type(value) is torch.nn.utils.rnn.PackedSequence for value in variables):
        return UnsupportedModuleError(
            f"{name} uses packed sequences, which torch.export cannot capture. Run the recurrent layer on the padded "
            f"batch, and select each row's last step, as in output[torch.arange(output.shape[0]), lengths - 1].{where}"
        )
    if "DataDependent" in type(error).__name__ or "data-dependent" in str(error):
        return UnsupportedModuleError(
            f"{name} must run the same operations for any data, but its control flow depends on the values of a "
            f"tensor. Use torch.where or a mask instead of the branch, loop or item().{where}"
        )
    given = ", ".join(f"{str(x.dtype).removeprefix('torch.')} {('N', *x.shape[1:])}".replace("'", "") for x in inputs)
    if "specialized" in str(error) and any(x.varying_axis is not None for x in source.inputs):
        return FixedLengthError(
            f"{name} must accept any batch size N and lists of any length, but it fixes one of them for the inputs "
            f"{given}. Pad the lists to one length, or do not loop over the rows or the positions{locate_class(module)}"
        )
    if "specialized" in str(error):
        return InvalidValueError(
            f"{name} must accept any batch size N, but it fixes N for the inputs {given}. Check the shapes of the "
            f"inputs, and do not write the batch size as a number or loop over the rows{locate_class(module)}"
        )
    reason = str(error).strip().partition("\n")[0].rstrip(".")
    return InvalidValueError(
        f"{name} must be exportable with torch.export; for the inputs {given}, it raised {type(error).__name__}: "
        f"{reason}. Check that the inputs have the shapes and the types that forward expects.{where}"
    )


def _reject_custom_gradients(outputs: Sequence[Any]) -> None:
    for function in list_gradient_functions(outputs):
        if (cls := getattr(function, "_forward_cls", None)) is not None:
            raise UnsupportedModuleError(
                f"The module uses the torch.autograd.Function {cls.__name__}, whose backward pass cannot be exported. "
                f"{GRADIENT_REMEDY}{locate_class(cls)}"
            )


def reject_torchscript(module: Any) -> None:
    """Raise UnsupportedModuleError for a scripted or traced module."""
    if isinstance(module, torch.jit.ScriptModule):
        raise UnsupportedModuleError(
            "torch.export cannot capture TorchScript. Pass an instance of the original class, after "
            "load_state_dict(scripted.state_dict()), or the file from torch.onnx.export(scripted, ..., dynamo=False)."
        )


@contextlib.contextmanager
def _keep_lengths_symbolic() -> Iterator[None]:
    """Make `len(x)` mean `x.shape[0]` for a traced tensor. The built-in would fix the batch size to an integer."""
    original = builtins.len

    def measure(value: Any) -> Any:
        return value.shape[0] if type(value) is FakeTensor and value.ndim else original(value)

    builtins.len = measure
    try:
        yield
    finally:
        builtins.len = original


@contextlib.contextmanager
def _silence_torch() -> Iterator[None]:
    with contextlib.ExitStack() as restore, contextlib.redirect_stderr(io.StringIO()):  # a failure prints the graph
        restore.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.ERROR)
        yield

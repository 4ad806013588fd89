"""Capture of a module's ATen graph with `torch.export`, and errors that point to the user's source line."""

from __future__ import annotations

import builtins
import contextlib
import inspect
import io
import logging
import math
import os
import re
import traceback
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch._subclasses import FakeTensor
from torch.utils._pytree import tree_leaves

from sparkdl.errors import InvalidValueError
from sparkdl.nn._torch.python_state import PythonState

BATCH_SIZE = 7
MIN_BATCH_LIMIT = 1 << 15  # PyTorch's own choices of kernels set higher limits on the batch size
# Frames in these places are not the user's.
LIBRARIES = (
    os.path.dirname(torch.__file__) + os.sep,
    os.path.dirname(__file__) + os.sep,
    contextlib.__file__,
    "<frozen",
    "<eval_with_key",
)
GRADIENT_REMEDY = "Write the gradient with detach() instead; for example, (2 * x).detach() - x reverses it"
FRAME = re.compile(r'File "([^"]+)", line (\d+), in [^\n]*\n *([^\n]*)')


class UnsupportedModuleError(InvalidValueError):
    """A module cannot be imported with any inputs."""


def _cdist(x1: Any, x2: Any, p: float = 2.0, compute_mode: str | None = None) -> Any:
    """`torch.cdist`, without its choice of an algorithm by the batch size."""
    return torch.cdist(x1, x2, p, "donot_use_mm_for_euclid_dist")


def _gaussian_nll_loss(input: Any, target: Any, var: Any, full: bool, eps: float, reduction: str) -> Any:
    """`F.gaussian_nll_loss`, with an assertion in place of its branch on the sign of the variances."""
    var = torch.full_like(input, var) if isinstance(var, float) else var
    torch._assert_async((var >= 0).all(), "the variances of gaussian_nll_loss must not be negative")
    if var.ndim == input.ndim - 1:
        var = var.unsqueeze(-1)
    var = var.detach().clamp(min=eps) + (var - var.detach())  # the lower bound does not stop the gradient
    losses = 0.5 * (var.log() + (input - target) ** 2 / var + (math.log(2 * math.pi) if full else 0.0))
    return losses if reduction == "none" else losses.sum() if reduction == "sum" else losses.mean()


EXPORTABLE_FORMS: dict[Any, Any] = {torch.cdist: _cdist, torch.nn.functional.gaussian_nll_loss: _gaussian_nll_loss}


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


class _Wrapper(torch.nn.Module):  # type: ignore[misc]
    """Flattens a module's outputs, and rejects backward passes that the exported graph would lose."""

    def __init__(self, module: Any, state: PythonState) -> None:
        super().__init__()
        self.module = module
        self.state = state

    def forward(self, inputs: Sequence[Any]) -> list[Any]:
        buffers = [(part, name, b) for part in self.module.modules() for name, b in part.named_buffers(recurse=False)]
        with _keep_lengths_symbolic(), _ExportableCalls():
            result = self.module(*inputs)
        self.state.record_changes()
        # torch.export sees a buffer that is modified in place, but not one that is replaced.
        for part, name, old in buffers:
            if (new := part._buffers[name]) is not old:
                part._buffers[name] = old
                old.copy_(new.detach())
        outputs = [leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]
        _reject_custom_gradients(outputs)
        return outputs


def capture(module: Any, examples: Sequence[Any], train: bool) -> tuple[Any, list[str]]:
    """Export a module in one mode, with a dynamic batch axis, and list what is lost. Raise ValueError if that fails."""
    inputs = [x.new_zeros(BATCH_SIZE, *x.shape[1:]) for x in examples]
    dynamic = [{0: torch.export.Dim.DYNAMIC} for _ in inputs]
    try:
        with _set_mode(module, train), _prepare_torch():
            state = PythonState(module)
            try:
                wrapper = _Wrapper(module, state)
                program = torch.export.export(wrapper, (inputs,), dynamic_shapes=(dynamic,), strict=False)
            finally:
                state.remove_new_attributes()
    except UnsupportedModuleError:
        raise
    except Exception as error:  # the user's code may raise anything
        raise _explain_failure(module, inputs, error) from error
    for symbol, bounds in program.range_constraints.items():
        if str(symbol).startswith("s") and symbol.is_Symbol and (bounds.lower > 2 or bounds.upper < MIN_BATCH_LIMIT):
            allowed = f"at least {bounds.lower}" if bounds.lower > 2 else f"at most {bounds.upper}"
            raise UnsupportedModuleError(
                f"{type(module).__name__} must run the same operations for any batch size; its graph holds only for "
                f"{allowed} rows. Remove the condition on the batch size{_locate_class(module)}"
            )
    return program, state.describe_lost_changes(program)


def locate(stack: str | None) -> str:
    """Format the innermost frame of the user's code in a stack trace, as the end of an error message."""
    frames = [frame for frame in FRAME.findall(stack or "") if not frame[0].startswith(LIBRARIES)]
    return '\n  File "{}", line {}\n    {}'.format(*frames[-1]) if frames else ""


def _locate_class(owner: Any) -> str:
    function = inspect.unwrap(owner.forward)
    code = getattr(function, "__code__", None)
    return "." if code is None else f'.\n  File "{code.co_filename}", line {code.co_firstlineno}'


def _explain_failure(module: Any, inputs: Sequence[Any], error: Exception) -> InvalidValueError:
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
    if "specialized" in str(error):
        return InvalidValueError(
            f"{name} must accept any batch size N, but it fixes N for the inputs {given}. Check the shapes of the "
            f"inputs, and do not write the batch size as a number or loop over the rows{_locate_class(module)}"
        )
    reason = str(error).strip().partition("\n")[0].rstrip(".")
    return InvalidValueError(
        f"{name} must be exportable with torch.export; for the inputs {given}, it raised {type(error).__name__}: "
        f"{reason}. Check that the inputs have the shapes and the types that forward expects.{where}"
    )


def _reject_custom_gradients(outputs: Sequence[Any]) -> None:
    pending = [y.grad_fn for y in outputs]
    seen = {None}
    while pending:
        if (function := pending.pop()) in seen:
            continue
        seen.add(function)
        if (cls := getattr(function, "_forward_cls", None)) is not None:
            raise UnsupportedModuleError(
                f"The module uses the torch.autograd.Function {cls.__name__}, whose backward pass cannot be exported. "
                f"{GRADIENT_REMEDY}{_locate_class(cls)}"
            )
        pending += [parent for parent, _ in function.next_functions]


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
def _set_mode(module: Any, train: bool) -> Iterator[None]:
    modes = [(part, part.training) for part in module.modules()]
    try:
        if not (train and module.training):
            module.train(train)
        yield
    finally:
        for part, mode in modes:
            part.training = mode


@contextlib.contextmanager
def _prepare_torch() -> Iterator[None]:
    """Turn off fused inference paths, checks of values and diagnostics, none of which belong in the graph."""
    distribution = torch.distributions.Distribution
    with contextlib.ExitStack() as restore, warnings.catch_warnings(), torch.enable_grad():
        warnings.simplefilter("ignore")
        restore.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        restore.callback(distribution.set_default_validate_args, distribution._validate_args)
        restore.callback(logging.disable, logging.root.manager.disable)
        restore.enter_context(contextlib.redirect_stderr(io.StringIO()))  # a failed export prints its partial graph
        torch.backends.mha.set_fastpath_enabled(False)
        distribution.set_default_validate_args(False)
        logging.disable(logging.ERROR)
        yield

"""Prepare a trained PyTorch module for export, and check that the exported graph predicts the same."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.torch.assembly import reject_lost_behavior
from sparkdl.interop.torch.calling import list_tensors
from sparkdl.interop.torch.capture import UnsupportedModuleError, locate_class, reject_torchscript
from sparkdl.interop.torch.comparing import NARROW_TOLERANCE, TOLERANCE, measure_error, view_as_array
from sparkdl.interop.torch.isolation import LOCK, Snapshot, isolate
from sparkdl.interop.torch.lightning.predicting import (
    Columns,
    build_adapter,
    count_rows,
    list_batch_hooks,
    list_forward_calls,
    list_predict_steps,
)
from sparkdl.interop.torch.lightning.trainer import create_view, mute_metrics, share_attributes
from sparkdl.interop.torch.modules import ImportedModule
from sparkdl.interop.torch.programs import State
from sparkdl.interop.torch.trials import draw_inputs, run_module
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.layer import Ctx
from sparkdl.nn.operators.program import Argument
from sparkdl.nn.operators.registry import Run
from sparkdl.nn.param_tree import ParamTree
from sparkdl.nn.torch_types import is_lightning_module, list_overrides

ROWS = 3


def guess_input(module: Any) -> Argument | None:
    """Guess a module's input shape and dtype from its first layer with parameters, or return None."""
    first = next((part for part in module.modules() if list(part.parameters(recurse=False))), None)
    if isinstance(first, torch.nn.Embedding | torch.nn.EmbeddingBag) or hasattr(module, "get_input_embeddings"):
        return Argument("", (1,), "int64", varying_axis=0)
    if isinstance(first, torch.nn.RNNBase):
        return Argument("", (1, first.input_size), varying_axis=0)
    if isinstance(first, torch.nn.Linear):
        return Argument("", (first.in_features,))
    is_normalization = isinstance(first, torch.nn.BatchNorm1d | torch.nn.LayerNorm)
    return Argument("", tuple(first.weight.shape)) if first is not None and is_normalization else None


def follow_predict_step(module: Any, spec: Any) -> Any:
    """Return a module whose `forward` calls a LightningModule's batch hooks and `predict_step`, or else `module`."""
    has_step = "predict_step" in list_overrides(module)
    if not is_lightning_module(module) or not (has_step or list_batch_hooks(module)):
        return module
    view = create_view(module)
    accepted: list[int] = []

    def predict(columns: Columns, labels: None) -> Any:
        calls = (list_predict_steps if has_step else list_forward_calls)(view, columns)
        errors: list[Exception] = []
        # A call that fails can still fix the batch size of an export, so an export repeats the last call that worked.
        for i in accepted[-1:] if accepted and torch.compiler.is_exporting() else range(len(calls)):
            try:
                with mute_metrics(view):
                    result = calls[i]()
                if list_tensors(result)[0].shape[0] == count_rows(columns):
                    accepted.append(i)
                    return result
            except Exception as error:  # the user's code may raise anything
                errors.append(error)
        raise errors[0] if errors else InvalidValueError("predict_step must return one prediction per row")

    return build_adapter(module, view, spec, predict)


@contextlib.contextmanager
def prepare_module(module: Any, output: str | int | None, *, allows_training: bool) -> Iterator[Any]:
    """Yield the module for export, reduced to the selected `output` if one is given. Restore its state afterwards.

    Without `allows_training`, the parameters are frozen and the module stays in evaluation mode.
    """
    reject_torchscript(module)

    def call_and_select(_: Any, *args: Any, **kwargs: Any) -> Any:
        return _select_output(module(*args, **kwargs), output or 0)

    with LOCK, contextlib.ExitStack() as undo:
        undo.callback(Snapshot(module).restore)
        if not allows_training:
            switch = functools.partial(type(module).train, module, False)
            module.train = module.eval = lambda mode=True: switch()
            for p in module.parameters():
                undo.callback(p.requires_grad_, p.requires_grad)
                p.requires_grad_(False)
        yield module if output is None else share_attributes(module, type(module), {"__call__": call_and_select})


def _select_output(result: Any, output: str | int) -> Any:
    is_sequence = isinstance(result, tuple | list)
    values = dict(result) if isinstance(result, Mapping) else dict(enumerate(result if is_sequence else [result]))
    named = dict(zip(getattr(result, "_fields", values), values.values(), strict=True))
    if output in named:
        return named[output]
    if output not in range(-len(named), len(named)):
        raise UnsupportedModuleError(f"output must be one of {list(named)} or its index; got {output!r}.")
    return list(named.values())[int(output)]


def accepts_images(module: Any, shape: Shape) -> bool:
    """Return whether a module runs on images of this shape."""
    with isolate(module), torch.no_grad(), contextlib.suppress(Exception):  # the user's code may raise anything
        module.eval()
        module(torch.zeros(2, *shape).to(next(module.parameters())))
        return True
    return False


def verify_predictions(imported: ImportedModule) -> Array:
    """Check on random rows that the imported graph predicts like its PyTorch module in evaluation mode.

    Return the first output (N, ...).

    Raises:
        ValueError: If the predictions differ, or depend on other rows.
    """
    graph = imported.graph
    source = imported._imported.source
    title = type(source.module).__name__
    reject_lost_behavior(source.module, imported._imported.lost[False])
    dtype = view_as_array(source.like).dtype
    tolerance = NARROW_TOLERANCE if source.was_narrow else TOLERANCE
    inputs = draw_inputs(source.inputs, ROWS, dtype, has_zeros=False)
    with isolate(source.module):
        source.module.eval()
        state = State(source.module)
        expected = list(run_module(source, state, inputs).values())
        others = {name: x[1:] for name, x in inputs.items()}
        without_first = list(run_module(source, state, others).values())
    if not graph.is_random_in_evaluation:
        if any(y.ndim and measure_error(z, y[1:]) > tolerance for z, y in zip(without_first, expected, strict=True)):
            raise UnsupportedModuleError(
                f"A row's prediction must not depend on the other rows of its batch, but that of {title} does. Check "
                f"that recurrent and attention layers have batch_first=True{locate_class(source.module)}"
            )
        p = ParamTree({name: x.astype(dtype, copy=False) for name, x in vars(graph)["_initial_values"].items()})
        actual = graph.compute_outputs(p, list(inputs.values()), Run(Ctx(keep=False), dtype), TracedPass())
        error = max(measure_error(z if y.ndim else z[0], y) for z, y in zip(actual, expected, strict=True))
        if error > tolerance:
            raise InvalidValueError(
                f"The import of {title} must predict as the module does, but differs by {100 * error:.3g} %. Keep its "
                f"state in parameters and buffers{locate_class(source.module)}"
            )
    return expected[0]

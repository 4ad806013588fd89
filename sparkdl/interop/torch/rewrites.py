"""Features of PyTorch that an import replaces with plainer ones, both for the export and for the comparison."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Collection, Iterator
from typing import Any

import torch
from torch.nn.modules import transformer
from torch.utils import checkpoint

from sparkdl.interop.torch.isolation import NARROW


class _Widen(torch.overrides.TorchFunctionMode):  # type: ignore[misc]
    """Converts each result of some floating-point types to a wider type."""

    def __init__(self, sources: Collection[Any], target: Any) -> None:
        super().__init__()
        self.sources = sources
        self.target = target

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        return result.to(self.target) if isinstance(result, torch.Tensor) and result.dtype in self.sources else result


def widen_results(has_narrow_state: bool, dtype: Any = None) -> contextlib.AbstractContextManager[Any]:
    """Return a context in which explicit casts fit the tensors that `isolate` has converted to `dtype`."""
    if dtype is not None:
        return _Widen({*NARROW, torch.float32} - {dtype}, dtype)
    return _Widen(NARROW, torch.float32) if has_narrow_state else contextlib.nullcontext()


def _enter_inference_mode(self: Any) -> None:
    self.previous = torch.is_grad_enabled()
    torch._C._set_grad_enabled(not self.mode)


def _exit_inference_mode(self: Any, *_: object) -> None:
    torch._C._set_grad_enabled(self.previous)


def _call_reentrant(function: Any, preserve_rng_state: bool, *args: Any) -> Any:
    """Run a checkpointed block. As in PyTorch, it gets no gradient unless one of its inputs needs one."""
    if any(isinstance(x, torch.Tensor) and x.requires_grad for x in args):
        return function(*args)
    with torch.no_grad():
        return function(*args)


def _skip_recomputation(*_: object, **__: object) -> Iterator[None]:
    yield


def _trust_causal_hint(mask: Any, is_causal: bool | None = None, size: int | None = None) -> bool:
    """Apply a mask as it is. PyTorch would read its values, only to choose a faster kernel."""
    return is_causal is True


def _do_nothing(*_: object) -> None:
    pass


REPLACEMENTS = (
    (torch.inference_mode, "__enter__", _enter_inference_mode),
    (torch.inference_mode, "__exit__", _exit_inference_mode),
    (torch.autocast, "__enter__", _do_nothing),
    (torch.autocast, "__exit__", _do_nothing),
    (checkpoint.CheckpointFunction, "apply", staticmethod(_call_reentrant)),
    (checkpoint, "_checkpoint_without_reentrant_generator", _skip_recomputation),
    (transformer, "_detect_is_causal_mask", _trust_causal_hint),
    (torch.distributions.Distribution, "_validate_args", False),
)


@contextlib.contextmanager
def simplify_torch() -> Iterator[None]:
    """Make `inference_mode` mean `no_grad`, and turn off autocast, checkpointing, fused inference paths and checks."""
    with contextlib.ExitStack() as undo, warnings.catch_warnings(), torch.enable_grad():
        warnings.simplefilter("ignore")
        undo.callback(torch.backends.mha.set_fastpath_enabled, torch.backends.mha.get_fastpath_enabled())
        torch.backends.mha.set_fastpath_enabled(False)
        for owner, name, replacement in REPLACEMENTS:
            if name in vars(owner):
                undo.callback(setattr, owner, name, vars(owner)[name])
            else:
                undo.callback(delattr, owner, name)
            setattr(owner, name, replacement)
        yield

"""Operators that create constant or random arrays, and dropout."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.autodiff.layers import apply_transposed
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.operators.registry import OPERATORS, Run, register

Fill = Callable[[Sequence[int], Run], Any]

FILLS: dict[str, Fill] = {
    "empty": lambda size, run: np.zeros(size),
    "zeros": lambda size, run: np.zeros(size),
    "ones": lambda size, run: np.ones(size),
    "rand": lambda size, run: run.get_rng().random(size),
    "randn": lambda size, run: run.get_rng().standard_normal(size),
}


def encode_array(array: Array) -> str:
    """Compress the elements of an array to text."""
    return base64.b64encode(zlib.compress(array.astype(array.dtype.newbyteorder("<")).tobytes())).decode()


def decode_array(text: str, dtype: str, shape: Sequence[int]) -> Array:
    """Restore a read-only array from the output of `encode_array`."""
    stored = np.dtype(dtype).newbyteorder("<")
    size = stored.itemsize * int(np.prod(shape))
    return np.frombuffer(zlib.decompressobj().decompress(base64.b64decode(text), size + 1), stored).reshape(shape)


def _register_fill(name: str, fill: Fill) -> None:
    def create(size: Sequence[int], dtype: str | None, *, run: Run) -> Any:
        return np.asarray(fill(size, run), run.resolve_dtype(dtype or "float"))

    def create_like(x: Any, dtype: str | None, *, run: Run) -> Any:
        return create_new(x, x.shape, dtype, run=run)

    def create_new(x: Any, size: Sequence[int], dtype: str | None, *, run: Run) -> Any:
        return np.asarray(fill(size, run), run.resolve_dtype(dtype, x.dtype))

    OPERATORS.update({name: create, f"{name}_like": create_like, f"new_{name}": create_new})


for _entry in FILLS.items():
    _register_fill(*_entry)


@register()
def _full(size: Sequence[int], fill_value: Any, dtype: str | None, *, run: Run) -> Any:
    return np.full(size, fill_value, run.resolve_dtype(dtype))


@register()
def _step_value(value: Any, index: int, *, run: Run) -> Any:
    return value if run.ctx.step_values is None else np.asarray(run.ctx.step_values[index], value.dtype)


@register()
def _new_full(x: Any, size: Sequence[int], fill_value: Any, dtype: str | None, *, run: Run) -> Any:
    return np.full(size, fill_value, run.resolve_dtype(dtype, x.dtype))


@register()
def _full_like(x: Any, fill_value: Any, dtype: str | None, *, run: Run) -> Any:
    return _new_full(x, x.shape, fill_value, dtype, run=run)


@register()
def _scalar_tensor(s: Any, dtype: str | None, *, run: Run) -> Any:
    return np.asarray(s, run.resolve_dtype(dtype or "float"))


@register()
def _copy(x: Any, src: Any) -> Any:
    return np.broadcast_to((src if hasattr(src, "dtype") else np.asarray(src)).astype(x.dtype), x.shape)


@register()
def _fill(x: Any, value: Any) -> Any:
    return _copy(x, value)


@register()
def _zero(x: Any) -> Any:
    return _copy(x, 0)


@register()
def _arange(first: float, end: float | None, step: float | None, dtype: str | None, *, run: Run) -> Any:
    values = np.arange(first) if end is None else np.arange(first, end, step or 1)
    return values.astype(run.resolve_dtype(dtype, values.dtype))


@register()
def _linspace(start: float, end: float, steps: int, dtype: str | None, *, run: Run) -> Any:
    return np.linspace(start, end, steps).astype(run.resolve_dtype(dtype or "float"))


@register()
def _eye(n: int, m: int | None, dtype: str | None, *, run: Run) -> Any:
    return np.eye(n, m, dtype=run.resolve_dtype(dtype or "float"))


@register()
def _tril_indices(row: int, col: int, offset: int, dtype: str | None, *, run: Run) -> Any:
    return np.array(np.tril_indices(row, offset, col), run.resolve_dtype(dtype or "int64"))


@register()
def _triu_indices(row: int, col: int, offset: int, dtype: str | None, *, run: Run) -> Any:
    return np.array(np.triu_indices(row, offset, col), run.resolve_dtype(dtype or "int64"))


@register()
def _bernoulli(x: Any, p: Any, *, run: Run) -> Any:
    return (run.get_rng().random(x.shape) < (x if p is None else p)).astype(x.dtype)


@register()
def _uniform(x: Any, from_: float, to: float, *, run: Run) -> Any:
    return run.get_rng().uniform(from_, to, x.shape)


@register()
def _normal(x: Any, mean: float | None, std: Any, size: Sequence[int] | None, *, run: Run) -> Any:
    """Draw in the shape of x if `mean` is given. Otherwise x is the mean. As in PyTorch, there is no gradient."""
    loc = OPERATORS["detach"](x) if mean is None else mean
    return np.asarray(run.get_rng().normal(loc, OPERATORS["detach"](std), size if mean is None else x.shape))


@register()
def _exponential(x: Any, lambd: float, *, run: Run) -> Any:
    return run.get_rng().exponential(1 / lambd, x.shape)


@register()
def _randperm(n: int, *, run: Run) -> Any:
    return run.get_rng().permutation(n)


@register()
def _randint(first: int, high: int | None, size: Sequence[int], dtype: str | None, *, run: Run) -> Any:
    return run.get_rng().integers(first, high, size).astype(run.resolve_dtype(dtype or "int64"))


@register()
def _dropout(x: Any, p: float, train: bool, *, run: Run) -> Any:
    if not train or not p:
        return x
    ctx = run.ctx if run.ctx.train else type(run.ctx)(True, run.get_rng(), keep=run.ctx.keep)
    return apply_transposed(Dropout(p), {}, x.reshape(x.shape or 1), ctx).reshape(x.shape)


@register()
def _feature_dropout(x: Any, p: float, train: bool, *, run: Run) -> Any:
    if not train or not p:
        return x
    return x * _dropout(np.ones(x.shape[:2] + (1,) * (x.ndim - 2), x.dtype), p, train, run=run)

"""The array type that records NumPy operations on a tape.

Only floating-point values that depend on a parameter or an input are traced. Masks, indices and constants stay plain
arrays. Backward functions hold plain arrays only, so that a tape is freed without the garbage collector.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidTypeError
from sparkdl.nn.autodiff.tape import CONSTANT, Backward, Node, Tape
from sparkdl.ops.embedding import embed_grad

RULES: dict[Any, Callable[..., Any]] = {}  # NumPy function or ufunc -> its traced version
UFUNC_REDUCTIONS = {np.add: np.sum, np.multiply: np.prod, np.maximum: np.max, np.minimum: np.min}
MIN_ELEMENTS_PER_INDEX = 16  # from which sorting the indices is faster than `np.add.at`
REMEDY = "Use other NumPy functions, call other layers through nn.apply_layer, or write the gradient by hand."


def _make_augmented_assignment(ufunc: Any) -> Callable[..., Any]:
    """Let `a += b` mean `a = a + b`, except where the same line would change the weights during prediction."""

    def apply(self: Traced, other: Any) -> Any:
        if any(np.may_share_memory(self.value, parameter) for parameter in self.tape.parameters):
            raise InvalidTypeError(
                f"A forward pass must not modify its parameters, but it applies np.{ufunc.__name__} in place to one of "
                f"shape {self.shape}. Write `a = a + b` instead of `a += b`."
            )
        return ufunc(self, other)

    return apply


def _make_method(function: Any) -> Callable[..., Any]:
    return lambda *args, **kwargs: function(*args, **kwargs)


class Traced(NDArrayOperatorsMixin):
    """An array whose operations are recorded. It has the operators and the common methods of `numpy.ndarray`."""

    __slots__ = ("index", "tape", "value")

    def __init__(self, value: Array, tape: Tape, node: Node | None = None) -> None:
        self.value = value
        self.tape = tape
        self.index = len(tape.nodes)
        tape.nodes.append(node or Node(value.shape, value.dtype))

    shape = property(attrgetter("value.shape"))
    ndim = property(attrgetter("value.ndim"))
    size = property(attrgetter("value.size"))
    dtype = property(attrgetter("value.dtype"))
    T = property(lambda self: np.transpose(self))
    mT = property(lambda self: np.swapaxes(self, -1, -2))

    __iadd__ = _make_augmented_assignment(np.add)
    __isub__ = _make_augmented_assignment(np.subtract)
    __imul__ = _make_augmented_assignment(np.multiply)
    __itruediv__ = _make_augmented_assignment(np.divide)
    __ifloordiv__ = _make_augmented_assignment(np.floor_divide)
    __imod__ = _make_augmented_assignment(np.remainder)
    __ipow__ = _make_augmented_assignment(np.power)
    __imatmul__ = _make_augmented_assignment(np.matmul)

    all = _make_method(np.all)
    any = _make_method(np.any)
    argmax = _make_method(np.argmax)
    argmin = _make_method(np.argmin)
    argsort = _make_method(np.argsort)
    cumsum = _make_method(np.cumsum)
    diagonal = _make_method(np.diagonal)
    dot = _make_method(np.dot)
    flatten = _make_method(np.ravel)
    max = _make_method(np.max)
    mean = _make_method(np.mean)
    min = _make_method(np.min)
    prod = _make_method(np.prod)
    ravel = _make_method(np.ravel)
    repeat = _make_method(np.repeat)
    round = _make_method(np.round)
    squeeze = _make_method(np.squeeze)
    std = _make_method(np.std)
    sum = _make_method(np.sum)
    swapaxes = _make_method(np.swapaxes)
    take = _make_method(np.take)
    trace = _make_method(np.trace)
    var = _make_method(np.var)

    def __repr__(self) -> str:
        return f"Traced({self.value!r})"

    def __len__(self) -> int:
        return len(self.value)

    def __bool__(self) -> bool:
        return bool(self.value)

    def __iter__(self) -> Iterator[Any]:
        return (self[i] for i in range(len(self)))

    def __array__(self, *_: Any, **__: Any) -> Array:
        raise InvalidTypeError(
            f"A differentiated array of shape {self.shape} cannot become a plain array or number, because its gradient "
            "would be lost. Replace np.array with np.stack, np.zeros with np.zeros_like, and SciPy or math functions "
            "with those of NumPy. Call other layers through nn.apply_layer, and use nn.stop_gradient for a constant."
        )

    __float__ = __int__ = item = __array__

    def __array_ufunc__(self, ufunc: Any, method: str, *inputs: Any, out: Any = None, **kwargs: Any) -> Any:
        if out is not None:
            raise InvalidTypeError(
                f"np.{ufunc.__name__} cannot write a differentiated value into an existing array. Write `a = a + b` "
                "instead of `a += b` or `out=a`."
            )
        if method == "reduce" and ufunc in UFUNC_REDUCTIONS:
            return UFUNC_REDUCTIONS[ufunc](*inputs, **{"axis": 0, **kwargs})  # type: ignore[operator]
        if method == "__call__" and not kwargs and ufunc in RULES:
            return RULES[ufunc](*inputs)
        name = ufunc.__name__ if method == "__call__" else f"{ufunc.__name__}.{method}"
        return _call_without_gradient(getattr(ufunc, method), name, inputs, kwargs)

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in RULES:
            return RULES[function](*args, **kwargs)
        return _call_without_gradient(function, function.__name__, args, kwargs)

    def __getitem__(self, key: Any) -> Any:
        return record(self.value[key], (self, lambda dy: lambda total: _add_at(total.get_initialized_array(), key, dy)))

    def __setitem__(self, key: Any, new: Any) -> None:
        if self.value.base is not None or not self.tape.nodes[self.index].backward:
            raise InvalidTypeError(
                f"An input, a parameter or a view of shape {self.shape} cannot be assigned to while it is "
                "differentiated. Assign to its copy(), or use np.where."
            )
        result = assign(self, key, new)
        self.value = result.value
        self.index = result.index

    def reshape(self, *shape: Any) -> Any:
        """Return the array in another shape."""
        before = self.value.shape
        value = self.value.reshape(*shape)
        return self if value.shape == before else record(value, (self, lambda dy: dy.reshape(before)))

    def transpose(self, *axes: Any) -> Any:
        """Permute the axes, or reverse them by default."""
        order = axes[0] if len(axes) == 1 and not isinstance(axes[0], int) else axes or None
        if order is None:
            return record(self.value.transpose(), (self, np.transpose))
        inverse = invert_permutation(tuple(order))
        return record(self.value.transpose(order), (self, lambda dy: dy.transpose(inverse)))

    def astype(self, dtype: Any, *, copy: bool = True) -> Any:
        """Convert the values. Integers and booleans are not traced."""
        if (value := self.value.astype(dtype, copy=copy)) is self.value:
            return self
        return record(value, (self, pass_through)) if value.dtype.kind == "f" else value

    def copy(self) -> Any:
        """Return a copy, which may be assigned to."""
        return self.astype(self.dtype)

    def clip(self, min: Any = None, max: Any = None) -> Any:
        """Limit the values to an interval."""
        return np.clip(self, min, max)


def stop_gradient(x: Any) -> Any:
    """Treat an array as a constant in an automatically differentiated layer or loss, like `Tensor.detach` in PyTorch.

    Args:
        x: An array that the forward pass received or computed.

    Returns:
        The values of x as a plain NumPy array, without a copy.
    """
    return x.value if type(x) is Traced else x


def pass_through(dy: Array) -> Array:
    """Return the gradient of the identity."""
    return dy


@functools.lru_cache(maxsize=1024)
def invert_permutation(order: Shape) -> Shape:
    """Return the axes that undo a transpose by `order`."""
    return tuple(sorted(range(len(order)), key=lambda i: order[i] % len(order)))


def record(y: Any, *rules: tuple[Any, Callable[[Array], Any]]) -> Any:
    """Trace the result y of an operation. Each rule is an input and the function from dy to that input's gradient.

    A gradient may have the broadcast shape. If no input is traced, y is returned as a plain array.
    """
    y = np.asarray(y)
    parents = []
    functions = []
    for x, function in rules:
        if type(x) is Traced:
            tape = x.tape
            parents.append(x.index)
            functions.append(function)
    if not parents:
        return y

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        return [function(dys[0]) if need else None for function, need in zip(functions, needs, strict=True)]

    return Traced(y, tape, Node(y.shape, y.dtype, parents, backward))


def record_jointly(ys: Sequence[Array], inputs: Sequence[Any], backward: Backward) -> Sequence[Any]:
    """Trace the results of an operation whose gradients are computed together."""
    tape = next((x.tape for x in inputs if type(x) is Traced), None)
    if tape is None:
        return ys
    parents = [x.index if type(x) is Traced else CONSTANT for x in inputs]
    return [
        Traced(y, tape, Node(y.shape, y.dtype, parents, None if i else backward, len(ys))) for i, y in enumerate(ys)
    ]


def assign(x: Any, key: Any, new: Any) -> Any:
    """Return a copy of x after `x[key] = new`."""
    y = np.array(stop_gradient(x))
    y[key] = stop_gradient(new)
    if y.dtype.kind != "f":
        return y
    ndim = np.ndim(new)

    def zero_assigned(dy: Array) -> Array:
        dx = dy.copy()
        dx[key] = 0
        return dx

    def select_assigned(dy: Array) -> Array:
        dnew: Array = dy[key]
        return dnew.reshape((1,) * (ndim - dnew.ndim) + dnew.shape)

    return record(y, (x, zero_assigned), (new, select_assigned))


def _add_at(dx: Array, key: Any, dy: Array) -> None:
    """Compute dx[key] += dy in place, counting repeated indices."""
    parts = key if isinstance(key, tuple) else (key,)
    if not any(isinstance(part, np.ndarray | list | tuple | range) for part in parts):
        dx[key] += dy
    elif isinstance(key, np.ndarray) and key.dtype.kind == "i" and dx.ndim == 2:
        embed_grad(dx, key.reshape(-1).astype(np.intp) % len(dx), dy.reshape(key.size, dx.shape[1]))
    elif _has_few_distinct_indices(parts, dx.shape, dy.size):
        dx[key] += dy
    else:
        np.add.at(dx, key, dy)


def _has_few_distinct_indices(parts: tuple[Any, ...], shape: Shape, selected: int) -> bool:
    """Return whether an index of slices and integer arrays has no duplicates. False if the check costs too much."""
    axes = [axis for axis, part in enumerate(parts) if not isinstance(part, slice)]
    if not all(isinstance(parts[axis], np.ndarray) and parts[axis].dtype.kind == "i" for axis in axes):
        return False
    if not 0 < MIN_ELEMENTS_PER_INDEX * np.broadcast(*(parts[axis] for axis in axes)).size <= selected:
        return False
    flat = np.ravel_multi_index([parts[axis] for axis in axes], [shape[axis] for axis in axes], mode="wrap")
    return len(np.unique(flat)) == np.size(flat)


def _call_without_gradient(function: Any, name: str, args: Any, kwargs: Any) -> Any:
    """Call a function that has no rule, such as `np.argmax`. Raise TypeError if its result would need a gradient."""
    result = function(*_strip_tracing(args), **{key: _strip_tracing(value) for key, value in kwargs.items()})
    parts = result if isinstance(result, tuple | list) else [result]
    if result is None or any(np.asarray(part).dtype.kind in "fc" for part in parts):
        options = f" with {', '.join(kwargs)}" if kwargs else ""
        raise InvalidTypeError(f"Automatic differentiation does not support {name}{options}. {REMEDY}")
    return result


def _strip_tracing(value: Any) -> Any:
    return type(value)(map(_strip_tracing, value)) if type(value) in (tuple, list) else stop_gradient(value)

"""Decorators and argument annotations for writing numba kernels.

A kernel is a plain loop over C-contiguous arrays. All of its `Real` arguments share one dtype, float32 or float64. The
annotations give the signature for ahead-of-time compilation.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeVar, cast

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled.cache import KernelCache
from sparkdl.compiled.fingerprint import hash_source
from sparkdl.compiled.jit import create_dispatcher

__all__ = [
    "KERNELS",
    "KERNEL_DTYPES",
    "Bool1",
    "Byte2",
    "Double1",
    "Double2",
    "Index1",
    "Index2",
    "Kernel",
    "Real",
    "Real1",
    "Real2",
    "Real3",
    "Real4",
    "Real6",
    "exact_kernel",
    "flat_view",
    "float32_kernel",
    "inline",
    "kernel",
    "supports_dtypes",
]

F = TypeVar("F", bound=Callable[..., Any])

KERNEL_DTYPES = ("float32", "float64")

# Each annotation names the element type and the number of axes. `Real` stands for the kernel's floating-point dtype.
Real = Any
Real1 = np.ndarray[Any, np.dtype[Any]]
Real2 = np.ndarray[Any, np.dtype[Any]]
Real3 = np.ndarray[Any, np.dtype[Any]]
Real4 = np.ndarray[Any, np.dtype[Any]]
Real6 = np.ndarray[Any, np.dtype[Any]]
Double1 = np.ndarray[Any, np.dtype[Any]]
Double2 = np.ndarray[Any, np.dtype[Any]]
Byte2 = np.ndarray[Any, np.dtype[Any]]
Bool1 = np.ndarray[Any, np.dtype[Any]]
Index1 = np.ndarray[Any, np.dtype[Any]]
Index2 = np.ndarray[Any, np.dtype[Any]]
ELEMENT_TYPES = {"Double": "float64", "Byte": "uint8", "Bool": "bool", "Index": "int64"}

# Allow reordering sums so that they vectorize, but preserve NaN and infinity.
FAST_MATH = {"arcp", "contract", "nsz", "reassoc"}

KERNELS: list[Kernel] = []  # the kernels of all modules imported so far


@dataclass(frozen=True)
class Kernel:
    """A function that numba compiles on its first call. It must not write to its input-only arrays."""

    function: Callable[..., Any]
    exact: bool
    dtypes: tuple[str, ...]
    cache: KernelCache | None = None

    def __call__(self, *args: Any) -> Any:
        """Run the kernel, first loading or compiling its machine code if necessary."""
        return self.compiled(*map(_as_writable, args))

    @cached_property
    def compiled(self) -> Any:
        """The numba dispatcher of this kernel."""
        fastmath = False if self.exact else FAST_MATH
        return create_dispatcher(self.function, self.cache, nogil=True, error_model="numpy", fastmath=fastmath)

    def load_or_compile(self, dtype: str) -> None:
        """Load or compile the machine code for `dtype`. Do nothing if the kernel does not support that dtype."""
        if dtype in self.dtypes:
            self.compiled.compile(self.signature(dtype))

    def signature(self, dtype: str) -> tuple[Any, ...]:
        """Return the numba types of the kernel's arguments for `dtype`."""
        names = [text for name, text in self.function.__annotations__.items() if name != "return"]
        return tuple(_to_numba_type(text, dtype) for text in names)


def kernel(function: F) -> F:
    """Turn a function into a numba kernel for float32 and float64, with fast-math optimizations.

    Args:
        function: A function with arguments annotated as `Real1`, `Index2`, `int` and so on.

    Returns:
        A callable that compiles the function on first use and releases the GIL while it runs.
    """
    return _register_kernel(function)


def exact_kernel(function: F) -> F:
    """Turn a function into a numba kernel without fast-math, so that it rounds identically on every CPU.

    Args:
        function: A function annotated as for `kernel`.

    Returns:
        The kernel.
    """
    return _register_kernel(function, exact=True)


def float32_kernel(function: F) -> F:
    """Turn a function into a numba kernel for float32 only.

    Args:
        function: A function annotated as for `kernel`.

    Returns:
        The kernel.
    """
    return _register_kernel(function, dtypes=("float32",))


def inline(function: F) -> F:
    """Compile a helper function into the kernels that call it.

    Args:
        function: The helper. Its qualified name must be unique, because the linker merges symbols of the same name.

    Returns:
        A numba function that kernels can call.
    """
    import numba

    return cast(F, numba.njit(fastmath=FAST_MATH, error_model="numpy")(function))


def supports_dtypes(*arrays: Array) -> bool:
    """Check whether kernels support the dtypes of the given arrays.

    Args:
        *arrays: One or more arrays.

    Returns:
        True if the arrays are all float32 or all float64, in native byte order.
    """
    dtype = arrays[0].dtype
    for array in arrays[1:]:
        if array.dtype is not dtype and array.dtype != dtype:
            return False
    return dtype.char in "fd" and dtype.isnative


def _register_kernel(function: F, exact: bool = False, dtypes: tuple[str, ...] = KERNEL_DTYPES) -> F:
    module, cache = function.__module__, None
    if module.startswith("sparkdl."):  # hash now, in case the package is upgraded before the first call
        cache = KernelCache(f"{module}.{function.__qualname__}-{hash_source(module)}")
    wrapper = Kernel(function, exact, dtypes, cache)
    KERNELS.append(wrapper)
    return cast(F, wrapper)


def _to_numba_type(text: str, dtype: str) -> Any:
    import numba

    if text == "int":
        return numba.int64
    if text == "Real":
        return getattr(numba, dtype)
    entry, axes = ELEMENT_TYPES.get(text[:-1], dtype), int(text[-1])
    return numba.types.Array(numba.from_dtype(np.dtype(entry)), axes, "C")


def _as_writable(arg: Any) -> Any:
    """Return a writable view of a read-only array, so that numba does not compile a second signature for it."""
    if isinstance(arg, np.ndarray) and not arg.flags.writeable:
        return np.asarray(_WritableView(arg))
    return arg


def flat_view(array: Array) -> Array:
    """Expose the memory of a strided array to a kernel that does its own index arithmetic.

    Args:
        array: An array without negative strides.

    Returns:
        A writable 1-D view from the array's first element to its last, including any gaps.
    """
    flags = array.flags
    if (flags.c_contiguous or flags.f_contiguous) and flags.writeable:
        return (array if flags.c_contiguous else array.T).reshape(-1)
    span_bytes = sum((n - 1) * step for n, step in zip(array.shape, array.strides, strict=True))
    return np.asarray(_WritableView(array, shape=(span_bytes // array.itemsize + 1,), strides=None))


class _WritableView:
    """Expose an array's memory as writable through NumPy's array interface."""

    def __init__(self, array: Array, **changes: Any) -> None:
        address, _ = array.__array_interface__["data"]
        self.array = array
        self.__array_interface__ = array.__array_interface__ | {"data": (address, False)} | changes

"""Decorators and argument annotations for writing numba kernels.

A kernel is a plain loop over C-contiguous arrays. All of its `Real` arguments share one dtype, float32 or float64. The
annotations give the signature for ahead-of-time compilation.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled.cache import KernelCache
from sparkdl.compiled.fingerprint import hash_source
from sparkdl.compiled.jit import create_dispatcher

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
Strided3 = np.ndarray[Any, np.dtype[Any]]  # any strides; call the kernel through `get_entry_point`
Strided4 = np.ndarray[Any, np.dtype[Any]]
# Subroutines also take raw pointers, and tuples of a pointer and one to three strides in elements.
Pointer = Any
Operand1 = tuple[Any, int]
Operand2 = tuple[Any, int, int]
Operand3 = tuple[Any, int, int, int]
ELEMENT_TYPES = {"Double": "float64", "Byte": "uint8", "Bool": "bool", "Index": "int64"}

# Allow reordering sums so that they vectorize, but preserve NaN and infinity.
FAST_MATH = {"arcp", "contract", "nsz", "reassoc"}

KERNELS: list[Kernel] = []  # the kernels of all modules imported so far
_SUBROUTINES: dict[int, Kernel] = {}  # by the id of the intrinsic through which kernels call them


@dataclass(frozen=True)
class Kernel:
    """A function that numba compiles on its first call. It must not write to its input-only arrays."""

    function: Callable[..., Any]
    exact: bool
    dtypes: tuple[str, ...]
    cache: KernelCache | None = None
    _entry_points: dict[str, Callable[..., Any]] = field(default_factory=dict, init=False, compare=False, repr=False)

    def __call__(self, *args: Any) -> Any:
        """Run the kernel, first loading or compiling its machine code if necessary."""
        for arg in args:
            if isinstance(arg, np.ndarray) and not arg.flags.writeable:
                return self.numba_dispatcher(*map(_as_writable, args))
        return self.numba_dispatcher(*args)

    @cached_property
    def numba_dispatcher(self) -> Any:
        """The numba dispatcher of this kernel."""
        fastmath = False if self.exact else FAST_MATH
        dispatcher = create_dispatcher(
            self.function,
            self.cache,
            prepare=self._link_subroutines,
            nogil=True,
            error_model="numpy",
            fastmath=fastmath,
        )
        # From Python 3.12, cached_property has no lock. Threads must share one dispatcher, which owns the machine code.
        return vars(self).setdefault("numba_dispatcher", dispatcher)

    def load_or_compile(self, dtype: str) -> None:
        """Load or compile the machine code for `dtype`. Do nothing if the kernel does not support that dtype."""
        if dtype in self.dtypes:
            self.numba_dispatcher.compile(self.signature(dtype))

    def signature(self, dtype: str) -> tuple[Any, ...]:
        """Return the numba types of the kernel's arguments for `dtype`."""
        names = [text for name, text in self.function.__annotations__.items() if name != "return"]
        return tuple(_to_numba_type(text, dtype) for text in names)

    def get_symbol_name(self, dtype: str) -> str:
        """Return the linker symbol under which other kernels call this kernel's machine code for `dtype`."""
        return f"{self.function.__module__}.{self.function.__qualname__}.{dtype}"

    def get_address(self, dtype: str) -> int:
        """Return the address of the machine code for `dtype`, which is loaded or compiled if necessary."""
        if self.signature(dtype) not in self.numba_dispatcher.overloads:
            self.load_or_compile(dtype)
        code = self.numba_dispatcher.overloads[self.signature(dtype)]
        return int(code.library.get_pointer_to_function(code.fndesc.llvm_func_name))

    def _link_subroutines(self, signature: tuple[Any, ...]) -> None:
        """Load the separately compiled functions that this kernel calls, and give their addresses to LLVM's linker."""
        from llvmlite import binding

        for callee in _find_called_subroutines(self.function):
            dtype = _find_float_dtype(signature)
            binding.add_symbol(callee.get_symbol_name(dtype), callee.get_address(dtype))


def get_entry_point(function: Callable[..., Any], dtype: np.dtype[Any]) -> Callable[..., Any]:
    """Return a kernel's machine code for its annotated signature, as a function that checks no argument types.

    Args:
        function: The kernel or subroutine. Its arrays may be read-only, and must match the annotations.
        dtype: The dtype of the kernel's floating-point arguments.

    Returns:
        The compiled function.
    """
    wrapper = _SUBROUTINES.get(id(function)) or cast(Kernel, function)
    if dtype.char not in wrapper._entry_points:
        wrapper._entry_points[dtype.char] = wrapper.numba_dispatcher.compile(wrapper.signature(dtype.name))
    return wrapper._entry_points[dtype.char]


def kernel[F: Callable[..., Any]](function: F) -> F:
    """Turn a function into a numba kernel for float32 and float64, with fast-math optimizations.

    Args:
        function: A function with arguments annotated as `Real1`, `Index2`, `int` and so on.

    Returns:
        A callable that compiles the function on first use and releases the GIL while it runs.
    """
    return _register_kernel(function)


def kernel_without_fastmath[F: Callable[..., Any]](function: F) -> F:
    """Turn a function into a numba kernel without fast-math, so that it rounds identically on every CPU.

    Args:
        function: A function annotated as for `kernel`.

    Returns:
        The kernel.
    """
    return _register_kernel(function, exact=True)


def float32_kernel[F: Callable[..., Any]](function: F) -> F:
    """Turn a function into a numba kernel for float32 only.

    Args:
        function: A function annotated as for `kernel`.

    Returns:
        The kernel.
    """
    return _register_kernel(function, dtypes=("float32",))


def subroutine[F: Callable[..., Any]](function: F) -> F:
    """Compile a large helper function once, instead of into every kernel that calls it.

    Args:
        function: A function annotated as for `kernel`, which returns nothing and allocates no arrays. Callers must
            refer to it by a global name, and the dtype of their first argument must be the helper's dtype.

    Returns:
        A function that only kernels can call.
    """
    return _register_subroutine(function, KERNEL_DTYPES)


def float32_subroutine[F: Callable[..., Any]](function: F) -> F:
    """Define a `subroutine` for float32 only."""
    return _register_subroutine(function, ("float32",))


def get_subroutine_address(function: Callable[..., Any], dtype: str) -> int:
    """Return the address of a subroutine, through which a kernel can call it without always having to load it."""
    return _SUBROUTINES[id(function)].get_address(dtype)


def _register_subroutine[F: Callable[..., Any]](function: F, dtypes: tuple[str, ...]) -> F:
    from numba import types
    from numba.core import cgutils
    from numba.extending import intrinsic

    callee = cast(Kernel, _register_kernel(function, dtypes=dtypes))

    def infer_types(typing_context: Any, *given: Any) -> Any:
        def generate_call(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            dtype = _find_float_dtype(given)
            declared, values = callee.signature(dtype), cgutils.unpack_tuple(builder, args[0])
            values = [context.cast(builder, *each) for each in zip(values, given, declared, strict=True)]
            kind = context.call_conv.get_function_type(types.void, declared)
            external = cgutils.get_or_insert_function(builder.module, kind, callee.get_symbol_name(dtype))
            context.call_conv.call_function(builder, external, types.void, declared, values)
            return context.get_dummy_value()

        return types.void(types.StarArgTuple.from_types(given)), generate_call

    operation = intrinsic(infer_types)
    _SUBROUTINES[id(operation)] = callee
    return cast(F, operation)


def inline[F: Callable[..., Any]](function: F) -> F:
    """Compile a helper function into the kernels that call it.

    Args:
        function: The helper. Its qualified name must be unique, because the linker merges symbols of the same name.

    Returns:
        A numba function that kernels can call.
    """
    from numba.extending import register_jitable

    return register_jitable(fastmath=FAST_MATH, error_model="numpy", forceinline=True, no_cfunc_wrapper=True)(function)


def exact_inline[F: Callable[..., Any]](function: F) -> F:
    """Define an `inline` function without fast-math."""
    from numba.extending import register_jitable

    return register_jitable(fastmath=False, error_model="numpy", forceinline=True, no_cfunc_wrapper=True)(function)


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


def _register_kernel[F: Callable[..., Any]](
    function: F, exact: bool = False, dtypes: tuple[str, ...] = KERNEL_DTYPES
) -> F:
    module, cache = function.__module__, None
    if module.startswith("sparkdl."):  # hash now, in case the package is upgraded before the first call
        variant = function.__globals__.get("CACHE_VARIANT", "")
        cache = KernelCache(f"{module}.{function.__qualname__}{variant}-{hash_source(module)}")
    wrapper = Kernel(function, exact, dtypes, cache)
    KERNELS.append(wrapper)
    return cast(F, wrapper)


def _find_called_subroutines(function: Callable[..., Any]) -> Iterator[Kernel]:
    """Yield the `@subroutine` functions that a kernel calls, directly or through its inlined helpers."""
    for name in function.__code__.co_names:
        value = function.__globals__.get(name)
        if id(value) in _SUBROUTINES:
            yield _SUBROUTINES[id(value)]
        elif inspect.isfunction(value) and value is not function:
            yield from _find_called_subroutines(value)


def _find_float_dtype(signature: tuple[Any, ...]) -> str:
    """Return the dtype name of a signature's first argument: an array, a pointer, or a tuple that starts with one."""
    first = signature[0]
    return str(first[0].dtype if hasattr(first, "types") else first.dtype)


def _to_numba_type(text: str, dtype: str) -> Any:
    import numba

    if text == "int":
        return numba.int64
    if text == "float":
        return numba.float64
    if text == "Real":
        return getattr(numba, dtype)
    if text.startswith(("Pointer", "Operand")):
        from sparkdl.compiled.simd import PointerType

        pointer = PointerType(getattr(numba, dtype))
        return pointer if text == "Pointer" else numba.types.Tuple((pointer, *[numba.int64] * int(text[-1])))
    entry, axes = ELEMENT_TYPES.get(text[:-1], dtype), int(text[-1])
    return numba.types.Array(numba.from_dtype(np.dtype(entry)), axes, "A" if text.startswith("Strided") else "C")


def _as_writable(value: Any) -> Any:
    """Replace a read-only array by a writable view, so that numba does not compile a second signature for it."""
    return np.asarray(_WritableView(value)) if isinstance(value, np.ndarray) and not value.flags.writeable else value


class _WritableView:
    """Expose an array's memory as writable through NumPy's array interface."""

    def __init__(self, array: Array) -> None:
        address, _ = array.__array_interface__["data"]
        self.array = array
        self.__array_interface__ = array.__array_interface__ | {"data": (address, False)}

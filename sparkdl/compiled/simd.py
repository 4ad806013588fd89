"""Raw pointers and explicit SIMD vectors for numba kernels.

LLVM's automatic vectorization needs long loops over arrays that cannot overlap, and cannot keep a partial sum in a
register across an outer loop. These types express both directly:

    source, target = get_pointer(x), get_pointer(y)
    for i in range(0, x.size, count_lanes(x)):
        v = load_vector(source + i, x.size - i)
        store_vector(target + i, v * v, x.size - i)

Vectors support +, - and *, and are never reordered or fused, so their results are the same on every CPU. Pointers
support + and indexing. A pointer has no bounds checks and does not keep its array alive: take pointers only to a
kernel's arguments, never to an array that the kernel allocates.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from typing import Any

from llvmlite import binding, ir
from numba import types
from numba.extending import intrinsic, lower_builtin, models, register_model, type_callable

from sparkdl.compiled.emitter import BYTES, VectorEmitter
from sparkdl.compiled.pairs import PairEmitter
from sparkdl.compiled.precision import has_bfloat16_instruction

# Every kernel with inline assembly imports this module. Without the parser, compiling such a kernel aborts the process.
binding.initialize_native_asmparser()


class PointerType(types.CPointer):
    """The numba type of a raw pointer to which an element offset can be added."""


class VectorType(types.Type):
    """The numba type of a SIMD vector of float32 or float64 values."""

    def __init__(self, dtype: Any) -> None:
        self.dtype = dtype
        super().__init__(f"simd{BYTES}_{dtype}")


class _VectorDataModel(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: VectorType) -> None:
        element = manager.lookup(kind.dtype).get_value_type()
        super().__init__(manager, kind, ir.VectorType(element, 8 * BYTES // kind.dtype.bitwidth))


def _register_operator(operation: Any, left: type, right: type, emit: Callable[..., Any]) -> None:
    """Make a binary operator available in kernels for two numba types. The result has the left operand's type."""
    type_callable(operation)(lambda _: lambda a, b: a if isinstance(a, left) and isinstance(b, right) else None)
    lower_builtin(operation, left, right)(lambda context, builder, signature, args: emit(builder, *args))


register_model(PointerType)(models.PointerModel)
register_model(VectorType)(_VectorDataModel)
for _add in (operator.add, operator.iadd):
    _register_operator(_add, PointerType, types.Integer, lambda builder, start, offset: builder.gep(start, [offset]))
    _register_operator(_add, VectorType, VectorType, ir.IRBuilder.fadd)
_register_operator(operator.sub, VectorType, VectorType, ir.IRBuilder.fsub)
_register_operator(operator.mul, VectorType, VectorType, ir.IRBuilder.fmul)


class _IntrinsicCallEmitter(VectorEmitter):
    """Emits the LLVM IR of one call of an intrinsic, for the element type of the call's first argument."""

    def __init__(self, context: Any, builder: Any, argument_types: tuple[Any, ...]) -> None:
        super().__init__(context, builder, argument_types[0].dtype)
        self.argument_types = argument_types


def _define_intrinsic(result_type: Callable[[Any], Any]) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Decorate a function that emits LLVM IR, so that numba kernels can call it without the emitter argument.

    `result_type` maps the element type of the first argument to the numba type of the result.
    """

    def create_intrinsic(emit: Callable[..., Any]) -> Callable[..., Any]:
        def infer_types(typing_context: Any, *argument_types: Any) -> Any:
            def generate_ir(context: Any, builder: Any, signature: Any, args: Any) -> Any:
                values = [builder.extract_value(args[0], i) for i in range(len(argument_types))]
                result = emit(_IntrinsicCallEmitter(context, builder, argument_types), *values)
                return context.get_dummy_value() if result is None else result

            result = result_type(argument_types[0].dtype)
            return result(types.StarArgTuple.from_types(argument_types)), generate_ir

        infer_types.__name__, infer_types.__doc__ = emit.__name__, emit.__doc__
        operation: Callable[..., Any] = intrinsic(infer_types)
        return operation

    return create_intrinsic


_returns_vector = _define_intrinsic(VectorType)
_returns_scalar = _define_intrinsic(lambda dtype: dtype)
_returns_integer = _define_intrinsic(lambda _: types.int64)
_returns_none = _define_intrinsic(lambda _: types.void)


@_define_intrinsic(PointerType)
def get_pointer(emitter: _IntrinsicCallEmitter, array: Any) -> Any:
    """Return a raw pointer to an array's first element."""
    return emitter.context.make_array(emitter.argument_types[0])(emitter.context, emitter.builder, array).data


@_define_intrinsic(lambda _: PointerType(types.int64))
def as_int64_pointer(emitter: _IntrinsicCallEmitter, pointer: Any) -> Any:
    """Reinterpret a pointer as a pointer to int64 values."""
    return emitter.builder.bitcast(pointer, emitter.index.as_pointer())


@_returns_integer
def get_address(emitter: _IntrinsicCallEmitter, pointer: Any) -> Any:
    """Return a pointer's memory address as an integer."""
    return emitter.builder.ptrtoint(pointer, emitter.index)


@_returns_integer
def count_lanes(emitter: _IntrinsicCallEmitter, array_or_pointer: Any) -> Any:
    """Return the number of elements in a SIMD vector of the argument's dtype: 16 for float32, 8 for float64."""
    return emitter.index(emitter.lanes)


@_returns_vector
def fill_vector(emitter: _IntrinsicCallEmitter, like: Any, value: Any) -> Any:
    """Return a SIMD vector with `value` in every element, in the dtype of the array or pointer `like`."""
    like_type, value_type = emitter.argument_types
    return emitter.broadcast_scalar(emitter.context.cast(emitter.builder, value, value_type, like_type.dtype))


@_returns_vector
def load_vector(emitter: _IntrinsicCallEmitter, pointer: Any, count: Any = None) -> Any:
    """Load a SIMD vector. If `count` is given, at most that many elements are read and the rest are zero."""
    return emitter.load_vector(pointer, count)


@_returns_none
def store_vector(emitter: _IntrinsicCallEmitter, pointer: Any, vector: Any, count: Any = None) -> None:
    """Store a SIMD vector, or at most its first `count` elements."""
    emitter.store_vector(pointer, vector, count)


@_returns_vector
def load_bytes_as_vector(emitter: _IntrinsicCallEmitter, like: Any, pointer: Any, count: Any) -> Any:
    """Load up to `count` uint8 values, and convert them to a SIMD vector in the dtype of `like`."""
    return emitter.builder.uitofp(emitter.load_vector(pointer, count), emitter.vector)


@_returns_none
def store_vector_as_bytes(emitter: _IntrinsicCallEmitter, vector: Any, pointer: Any, count: Any) -> None:
    """Convert a SIMD vector of whole numbers from 0 to 255 to uint8, and store up to `count` of them."""
    emitter.store_vector(pointer, emitter.builder.fptoui(vector, ir.VectorType(ir.IntType(8), emitter.lanes)), count)


@_returns_none
def add_to_float64(emitter: _IntrinsicCallEmitter, vector: Any, totals: Any, count: Any) -> None:
    """Add up to `count` elements of a SIMD vector to the float64 values at the pointer `totals`, in place."""
    previous = emitter.load_vector(totals, count)
    emitter.store_vector(totals, emitter.builder.fadd(previous, emitter.builder.fpext(vector, previous.type)), count)


@_returns_vector
def multiply_add(emitter: _IntrinsicCallEmitter, a: Any, b: Any, addend: Any) -> Any:
    """Return `a * b + addend` for SIMD vectors, rounded once if the CPU has fused multiply-add."""
    return emitter.multiply_add(a, b, addend)


@_returns_vector
def round_and_pair(emitter: _IntrinsicCallEmitter, even: Any, odd: Any) -> Any:
    """Round two float32 vectors to bfloat16, and return the pairs `(even[i], odd[i])`."""
    return PairEmitter(emitter).round_and_pair(even, odd, are_neighbors=False, is_native=has_bfloat16_instruction())


@_returns_vector
def round_and_pair_neighbors(emitter: _IntrinsicCallEmitter, first: Any, second: Any) -> Any:
    """Round the concatenation x of two float32 vectors to bfloat16, and return the pairs `(x[2 i], x[2 i + 1])`."""
    return PairEmitter(emitter).round_and_pair(first, second, are_neighbors=True, is_native=has_bfloat16_instruction())


@_returns_vector
def select_if_greater(emitter: _IntrinsicCallEmitter, a: Any, b: Any, if_true: Any, if_false: Any) -> Any:
    """Return `np.where(a > b, if_true, if_false)` for SIMD vectors."""
    return emitter.builder.select(emitter.builder.fcmp_ordered(">", a, b), if_true, if_false)


@_returns_vector
def select_if_equal(emitter: _IntrinsicCallEmitter, a: Any, b: Any, if_true: Any, if_false: Any) -> Any:
    """Return `np.where(a == b, if_true, if_false)` for SIMD vectors."""
    return emitter.builder.select(emitter.builder.fcmp_ordered("==", a, b), if_true, if_false)


@_returns_vector
def divide_vectors(emitter: _IntrinsicCallEmitter, a: Any, b: Any) -> Any:
    """Return `a / b` for SIMD vectors."""
    return emitter.builder.fdiv(a, b)


@_returns_vector
def round_vector(emitter: _IntrinsicCallEmitter, vector: Any) -> Any:
    """Round the elements of a SIMD vector to the nearest whole numbers."""
    return emitter._call_llvm_intrinsic(f"llvm.rint.v{emitter.lanes}f{8 * emitter.bytes}", emitter.vector, [vector])


@_returns_vector
def raise_two_to(emitter: _IntrinsicCallEmitter, exponents: Any) -> Any:
    """Return `2 ** exponents` for a float32 SIMD vector of whole numbers from -126 to 127."""
    builder = emitter.builder
    integers = ir.VectorType(emitter.int32, emitter.lanes)
    # Adding 2^23 leaves the biased exponent in the lowest bits.
    biased = builder.bitcast(builder.fadd(exponents, emitter.make_constant_vector(2**23 + 127)), integers)
    return builder.bitcast(builder.shl(biased, ir.Constant(integers, [23] * emitter.lanes)), emitter.vector)


@_returns_scalar
def sum_of_elements(emitter: _IntrinsicCallEmitter, vector: Any) -> Any:
    """Return the sum of a SIMD vector's elements."""
    return _reduce_vector(emitter, vector, emitter.builder.fadd)


@_returns_scalar
def max_of_elements(emitter: _IntrinsicCallEmitter, vector: Any) -> Any:
    """Return the largest element of a SIMD vector. NaN may be ignored."""
    is_greater = functools.partial(emitter.builder.fcmp_ordered, ">")
    return _reduce_vector(emitter, vector, lambda a, b: emitter.builder.select(is_greater(a, b), a, b))


@_returns_none
def prefetch(emitter: _IntrinsicCallEmitter, pointer: Any) -> None:
    """Start loading the cache line at `pointer` into the L2 cache. The address need not be valid."""
    emitter.prefetch(pointer, cache_level=2)


@_returns_none
def prefer_widest_vectors(emitter: _IntrinsicCallEmitter, array: Any) -> None:
    """Let LLVM vectorize the calling kernel's loops with 64-byte registers, which it avoids on Intel CPUs."""
    set.add(emitter.builder.function.attributes, '"prefer-vector-width"="512"')  # llvmlite's `add` rejects the name


@_returns_none
def call_by_address(emitter: _IntrinsicCallEmitter, like: Any, address: Any, *args: Any) -> None:
    """Call the subroutine at an address from `get_subroutine_address`. `args` must have exactly its declared types."""
    declared = emitter.argument_types[2:]
    convention = emitter.context.call_conv
    function = emitter.builder.inttoptr(address, convention.get_function_type(types.void, declared).as_pointer())
    convention.call_function(emitter.builder, function, types.void, declared, args)


def _reduce_vector(emitter: VectorEmitter, vector: Any, combine: Callable[[Any, Any], Any]) -> Any:
    while half := vector.type.count // 2:
        vector = combine(*(emitter.shuffle_vectors(vector, vector, [*range(i, i + half)]) for i in (0, half)))
    return emitter.builder.extract_element(vector, emitter.int32(0))

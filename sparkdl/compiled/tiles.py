"""LLVM intrinsics for register-tiled matrix multiplication and block transposition.

A tile keeps its accumulators in vector registers for the whole inner product. numba cannot express this, because it
writes array elements back to memory after each innermost loop, so tiles are generated as LLVM IR. Each accumulator is a
64-byte vector: one AVX-512 register, or several narrower registers.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any

from sparkdl.compiled.fingerprint import cpu_features

__all__ = ["BYTES", "build_tile_intrinsic", "has_avx512", "make_block_copy"]

BYTES = 64  # size of one vector


@functools.cache
def has_avx512() -> bool:
    """Return whether numba targets AVX-512, which has 32 registers of 64 bytes."""
    return "avx512f" in cpu_features()


def build_tile_intrinsic(rows: int, vectors: int, whole: bool = False, lanewise: bool = False) -> Callable[..., None]:
    """Build a numba intrinsic that computes one tile of a matrix product: an output block held in SIMD registers.

    The intrinsic is called as tile(a, b, c, d, (I, K), width) and computes:

        C[c0 + t ct + f] = sum_ik A[a0 + t at + i ai + k ak] B[b0 + i bi + k bk + f] + D[d0 + t dt + f]

    for t < rows and f < min(width, lanes of the vectors), i < I and k < K. Terms are added in that order, with fused
    multiply-add where available, so results are bitwise independent of the tile size. The operands are the tuples
    a = (A, a0, at, ai, ak), b = (B, b0, bi, bk), c = (C, c0, ct) and d = (D, d0, dt), which may equal c. All arrays are
    1-D and share a dtype.

    Args:
        rows: Number of output rows.
        vectors: Number of vectors per output row.
        whole: Assume that all lanes are used, which saves the mask register.
        lanewise: Multiply elementwise, reading A[a0 + t at + i ai + k ak + f].
    """
    from numba import types
    from numba.extending import intrinsic

    def infer_types(context: Any, a: Any, b: Any, c: Any, d: Any, size: Any, width: Any) -> Any:
        def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            _TileEmitter(context, builder, signature, rows, vectors, whole, lanewise).emit_tile(*args)
            return context.get_dummy_value()

        return types.void(a, b, c, d, size, width), generate

    operation: Callable[..., None] = intrinsic(infer_types)
    return operation


def make_block_copy(turned: bool) -> Callable[..., None]:
    """Build a numba intrinsic that copies or transposes a square matrix block as wide as one SIMD vector.

    The intrinsic is called as square(a, b) and computes:

        B[b0 + k bk + i] = A[a0 + k ak + i], or if `turned` A[a0 + i ak + k]

    a = (A, a0, ak), b = (B, b0, bk); both arrays are 1-D and share a dtype.
    """
    from numba import types
    from numba.extending import intrinsic

    def infer_types(context: Any, a: Any, b: Any) -> Any:
        def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            _VectorEmitter(context, builder, signature).emit_block_copy(args[0], args[1], turned)
            return context.get_dummy_value()

        return types.void(a, b), generate

    operation: Callable[..., None] = intrinsic(infer_types)
    return operation


class _VectorEmitter:
    """Emit LLVM IR for vector loads, stores and shuffles of one dtype."""

    def __init__(self, context: Any, builder: Any, signature: Any) -> None:
        from llvmlite import ir

        self.ir, self.context, self.builder, self.signature = ir, context, builder, signature
        dtype = signature.args[0][0].dtype
        self.bytes = dtype.bitwidth // 8
        self.lanes = BYTES // self.bytes
        self.number, self.index = context.get_value_type(dtype), ir.IntType(64)
        self.vector, self.mask = (ir.VectorType(kind, self.lanes) for kind in (self.number, ir.IntType(1)))
        self.zero = ir.Constant(self.vector, [0.0] * self.lanes)

    def emit_block_copy(self, a: Any, b: Any, turned: bool) -> None:
        """Emit a copy of a square block from `a` to `b`, optionally transposed."""
        (pa, a0, ak), (pb, b0, bk) = map(self._unpack_operand, range(2), (a, b))
        rows = [
            self._load_vector(pa, self._emit_element_offset(a0, (self.index(k), ak)), None) for k in range(self.lanes)
        ]
        for k, row in enumerate(self._transpose(rows) if turned else rows):
            self._store_vector(row, pb, self._emit_element_offset(b0, (self.index(k), bk)), None)

    def _transpose(self, rows: list[Any]) -> list[Any]:
        """Transpose a block in registers by swapping off-diagonal sub-blocks of size 1, 2, 4 and so on."""
        n, rows = self.lanes, list(rows)
        for d in (1 << i for i in range(n.bit_length() - 1)):
            upper = self._build_shuffle_mask([n + lane - d if lane & d else lane for lane in range(n)])
            lower = self._build_shuffle_mask([n + lane if lane & d else lane + d for lane in range(n)])
            for i in range(n):
                if not i & d:
                    pair = rows[i], rows[i + d]
                    rows[i], rows[i + d] = (self.builder.shuffle_vector(*pair, order) for order in (upper, lower))
        return rows

    def _build_shuffle_mask(self, lanes: list[int]) -> Any:
        return self.ir.Constant(self.ir.VectorType(self.ir.IntType(32), len(lanes)), lanes)

    def _unpack_operand(self, place: int, value: Any) -> list[Any]:
        """Unpack an operand tuple into the array's data pointer, offset and strides."""
        from numba.core import cgutils

        array, *steps = cgutils.unpack_tuple(self.builder, value)
        kind = self.signature.args[place][0]
        return [self.context.make_array(kind)(self.context, self.builder, array).data, *steps]

    def _emit_element_offset(self, start: Any, step: tuple[Any, Any]) -> Any:
        return self.builder.add(start, self.builder.mul(*step))

    def _load_vector(self, memory: Any, place: Any, mask: Any) -> Any:
        if mask is None:
            return self.builder.load(self._emit_vector_pointer(memory, place), align=self.bytes)
        kinds = [self.vector.as_pointer(), self.ir.IntType(32), self.mask, self.vector]
        call = self._declare_masked_intrinsic("load", self.vector, kinds)
        return self.builder.call(
            call, [self._emit_vector_pointer(memory, place), self.ir.IntType(32)(self.bytes), mask, self.zero]
        )

    def _store_vector(self, value: Any, memory: Any, place: Any, mask: Any) -> None:
        if mask is None:
            self.builder.store(value, self._emit_vector_pointer(memory, place), align=self.bytes)
            return
        kinds = [self.vector, self.vector.as_pointer(), self.ir.IntType(32), self.mask]
        call = self._declare_masked_intrinsic("store", self.ir.VoidType(), kinds)
        self.builder.call(
            call, [value, self._emit_vector_pointer(memory, place), self.ir.IntType(32)(self.bytes), mask]
        )

    def _prefetch(self, memory: Any, place: Any) -> None:
        """Prefetch the address that the result will be written to."""
        from numba.core import cgutils

        byte, number = self.ir.IntType(8).as_pointer(), self.ir.IntType(32)
        kind = self.ir.FunctionType(self.ir.VoidType(), [byte, number, number, number])
        function = cgutils.get_or_insert_function(self.builder.module, kind, "llvm.prefetch.p0")
        where = self.builder.bitcast(self.builder.gep(memory, [place]), byte)
        self.builder.call(function, [where, number(1), number(3), number(1)])  # for writing, all levels, data cache

    def _declare_masked_intrinsic(self, what: str, result: Any, kinds: list[Any]) -> Any:
        from numba.core import cgutils

        name = f"llvm.masked.{what}.v{self.lanes}f{8 * self.bytes}.p0"
        return cgutils.get_or_insert_function(self.builder.module, self.ir.FunctionType(result, kinds), name)

    def _emit_vector_pointer(self, memory: Any, place: Any) -> Any:
        return self.builder.bitcast(self.builder.gep(memory, [place]), self.vector.as_pointer())


class _TileEmitter(_VectorEmitter):
    """Emits LLVM IR that computes one tile, a small block of the output, of a matrix product.

    In the methods, `t` indexes the tile's rows and `q` the SIMD vectors within a row.
    """

    def __init__(
        self, context: Any, builder: Any, signature: Any, rows: int, vectors: int, whole: bool, lanewise: bool
    ) -> None:
        super().__init__(context, builder, signature)
        self.places = list(itertools.product(range(rows), range(vectors)))
        self.rows, self.vectors, self.whole, self.lanewise = rows, vectors, whole, lanewise

    def emit_tile(self, a: Any, b: Any, c: Any, d: Any, size: Any, width: Any) -> None:
        """Emit code that zeroes the accumulators, runs the multiply-add loops and stores the results."""
        from numba.core import cgutils

        (pa, a0, at, ai, ak), (pb, b0, bi, bk), (pc, c0, ct), (pd, d0, dt) = map(
            self._unpack_operand, range(4), (a, b, c, d)
        )
        (count_i, count_k), builder = cgutils.unpack_tuple(self.builder, size), self.builder
        masks = [None if self.whole else self._build_lane_mask(width, q) for q in range(self.vectors)]
        sums = {place: cgutils.alloca_once(builder, self.vector) for place in self.places}
        for (t, q), place in sums.items():
            builder.store(self.zero, place)
            self._prefetch(pc, self._emit_vector_offset(self._emit_element_offset(c0, (self.index(t), ct)), q))
        with cgutils.for_range(builder, count_i) as i:
            first, second = self._emit_element_offset(a0, (i.index, ai)), self._emit_element_offset(b0, (i.index, bi))
            lines = [builder.gep(pa, [self._emit_element_offset(first, (self.index(t), at))]) for t in range(self.rows)]
            with cgutils.for_range(builder, count_k) as k:
                here = self._emit_element_offset(second, (k.index, bk))
                factors = [
                    self._load_vector(pb, self._emit_vector_offset(here, q), masks[q]) for q in range(self.vectors)
                ]
                for t, line in enumerate(lines):
                    others = self._load_left_operands(line, builder.mul(k.index, ak), masks)
                    for q, (other, factor) in enumerate(zip(others, factors, strict=True)):
                        self._add_product(sums[t, q], other, factor)
        for (t, q), place in sums.items():
            row, addend = (
                self._emit_element_offset(c0, (self.index(t), ct)),
                self._emit_element_offset(d0, (self.index(t), dt)),
            )
            total = builder.fadd(
                builder.load(place), self._load_vector(pd, self._emit_vector_offset(addend, q), masks[q])
            )
            self._store_vector(total, pc, self._emit_vector_offset(row, q), masks[q])

    def _load_left_operands(self, line: Any, step: Any, masks: list[Any]) -> list[Any]:
        """Emit loads of the left matrix's values for one output row.

        An element-wise product loads one SIMD vector per accumulator. A matrix product broadcasts a single scalar.
        """
        if self.lanewise:
            return [self._load_vector(line, self._emit_vector_offset(step, q), mask) for q, mask in enumerate(masks)]
        return [self._broadcast_scalar(self.builder.load(self.builder.gep(line, [step])), self.vector)] * self.vectors

    def _emit_vector_offset(self, start: Any, q: int) -> Any:
        return self.builder.add(start, self.index(q * self.lanes))

    def _build_lane_mask(self, width: Any, q: int) -> Any:
        """Build the SIMD mask for a row's q-th vector, which disables the columns at or beyond `width`."""
        indices = self.ir.VectorType(self.index, self.lanes)
        lanes = self.ir.Constant(indices, [q * self.lanes + lane for lane in range(self.lanes)])
        return self.builder.icmp_signed("<", lanes, self._broadcast_scalar(width, indices))

    def _broadcast_scalar(self, value: Any, kind: Any) -> Any:
        """Broadcast a scalar to all lanes of a vector."""
        unset, first = self.ir.Constant(kind, self.ir.Undefined), self.ir.IntType(32)(0)
        return self.builder.shuffle_vector(
            self.builder.insert_element(unset, value, first), unset, self._build_shuffle_mask([0] * self.lanes)
        )

    def _add_product(self, place: Any, other: Any, factor: Any) -> None:
        product = self.builder.fmul(other, factor, flags=("contract",))
        self.builder.store(self.builder.fadd(self.builder.load(place), product, flags=("contract",)), place)

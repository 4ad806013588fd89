"""LLVM intrinsics for int8 matrix multiplication tiles on AVX2 and AVX-512.

pmaddubsw multiplies unsigned by signed bytes and adds adjacent products in 16 bits. The weights are scaled so that four
such sums still fit 16 bits; pmaddwd then adds adjacent sums in 32 bits. This takes 9 instructions where float32 takes
16, and reads a quarter of the bytes.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from sparkdl.compiled.emitter import VectorEmitter
from sparkdl.compiled.fingerprint import cpu_features

COLUMNS, GROUP = 16, 16  # columns per tile, and products accumulated per iteration
INSTRUCTIONS = {  # by register size in bytes
    32: ("llvm.x86.avx2.pmadd.ub.sw", "llvm.x86.avx2.pmadd.wd"),
    64: ("llvm.x86.avx512.pmaddubs.w.512", "llvm.x86.avx512.pmaddw.d.512"),
}


@functools.cache
def get_int8_register_bytes() -> int:
    """Return the register size for int8 instructions: 64 for AVX-512, 32 for AVX2, otherwise 0."""
    return 64 if "avx512bw" in cpu_features() else 32 if "avx2" in cpu_features() else 0


def build_int8_tile_intrinsic(rows: int) -> Callable[..., None]:
    """Build a numba intrinsic that computes one block of `rows` x 16 entries of an int8 matrix product.

    The intrinsic is called as tile(a, b, c, d, e, count) and computes:

        Y[c0 + t ct + f] = (S[t, f] - zero[t] totals[f]) step[t] scale[f] + bias[f]
        S[t, f] = sum_k A[a0 + t at + k] B[b0 + 64 (k // 4) + 4 f + k % 4], k < 16 count

    a = (A, a0, at) holds unsigned bytes and b = (B, b0) signed bytes. c = (Y, c0, ct) is the output.
    d = (step, zero, t0) holds the rows' quantization parameters, starting at t0. e = (E, f0, stride) holds scale,
    totals and bias as three rows, starting at column f0. All arrays are 1-D.
    """
    from numba import types
    from numba.extending import intrinsic

    def infer_types(context: Any, a: Any, b: Any, c: Any, row_params: Any, column_params: Any, num_groups: Any) -> Any:
        def generate_ir(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            _TileEmitter(context, builder, signature, rows).emit_tile(*args)
            return context.get_dummy_value()

        return types.void(a, b, c, row_params, column_params, num_groups), generate_ir

    operation: Callable[..., None] = intrinsic(infer_types)
    return operation


class _TileEmitter(VectorEmitter):
    """Emits LLVM IR that computes one tile, a small block of the output, of an int8 matrix product.

    In the methods, `t` indexes the tile's rows and `q` the SIMD registers that hold its 16 columns.
    """

    def __init__(self, context: Any, builder: Any, signature: Any, rows: int) -> None:
        from numba import types

        self.register_bytes = get_int8_register_bytes() or 32
        super().__init__(context, builder, types.float32, nbytes=self.register_bytes)  # one lane per 32-bit sum
        self.signature = signature
        self.rows = rows
        self.instructions = INSTRUCTIONS.get(get_int8_register_bytes())
        self.parts = COLUMNS // self.lanes
        self.bytes_of, self.shorts_of, self.ints_of = (
            self.ir.VectorType(self.ir.IntType(8 * size), self.register_bytes // size) for size in (1, 2, 4)
        )

    def emit_tile(self, a: Any, b: Any, c: Any, row_params: Any, column_params: Any, num_groups: Any) -> None:
        """Emit the multiply-add loop, which keeps all accumulators in registers."""
        from numba.core import cgutils

        builder, ir = self.builder, self.ir
        (pa, a0, at), (pb, b0) = self._unpack_operand(0, a), self._unpack_operand(1, b)
        places = [(t, q) for t in range(self.rows) for q in range(self.parts)]
        sums = {place: cgutils.alloca_once(builder, self.ints_of) for place in places}
        for place in sums.values():
            builder.store(ir.Constant(self.ints_of, [0] * self.ints_of.count), place)
        with cgutils.for_range(builder, num_groups) as group:
            fours = [self._emit_element_offset(a0, group.index, GROUP, k) for k in range(0, GROUP, 4)]
            factors = [
                [
                    self._emit_load(
                        pb,
                        self._emit_element_offset(b0, group.index, GROUP * COLUMNS, COLUMNS * k + here),
                        self.ints_of,
                    )
                    for k in range(0, GROUP, 4)
                ]
                for here in range(0, 4 * COLUMNS, self.register_bytes)
            ]
            for t in range(self.rows):
                row = builder.mul(self.index(t), at)
                xs = [
                    self.broadcast_scalar(self._emit_load(pa, builder.add(place, row), self.int32)) for place in fours
                ]
                for q, others in enumerate(factors):
                    self._add_products(sums[t, q], xs, others)
        self._dequantize(sums, c, row_params, column_params)

    def _dequantize(self, sums: dict[tuple[int, int], Any], out: Any, row_params: Any, column_params: Any) -> None:
        """Dequantize the integer accumulators, add the bias and store the results."""
        (pc, c0, ct), (steps, zeros, t0), (pe, f0, line) = (
            self._unpack_operand(place, value) for place, value in ((2, out), (3, row_params), (4, column_params))
        )
        builder, number = self.builder, self.context.get_value_type(self.signature.args[2][0].dtype)
        numbers_of = self.ir.VectorType(number, self.lanes)
        for (t, q), place in sums.items():
            f, row = self.index(q * self.lanes), builder.add(t0, self.index(t))
            step, zero = (self.broadcast_scalar(self._emit_load(each, row, number)) for each in (steps, zeros))
            scale, total, bias = (
                self._emit_load(pe, builder.add(builder.add(f0, f), builder.mul(line, self.index(i))), numbers_of)
                for i in range(3)
            )
            output = builder.sitofp(builder.load(place), numbers_of)
            output = builder.fsub(output, builder.fmul(zero, total))
            output = builder.fadd(builder.fmul(output, builder.fmul(step, scale)), bias)
            where = builder.gep(pc, [builder.add(builder.add(c0, builder.mul(self.index(t), ct)), f)])
            builder.store(output, builder.bitcast(where, numbers_of.as_pointer()), align=1)

    def _add_products(self, accumulator: Any, inputs: list[Any], weights: list[Any]) -> None:
        """Emit IR that multiplies a group of int8 operands and adds the products to one accumulator."""
        builder = self.builder
        pairs = [
            self._multiply_add_pairs(0, self.shorts_of, *(builder.bitcast(v, self.bytes_of) for v in operands))
            for operands in zip(inputs, weights, strict=True)
        ]
        ones = self.ir.Constant(self.shorts_of, [1] * self.shorts_of.count)
        group = self._multiply_add_pairs(1, self.ints_of, functools.reduce(builder.add, pairs), ones)
        builder.store(builder.add(builder.load(accumulator), group), accumulator)

    def _multiply_add_pairs(self, instruction_index: int, result_type: Any, a: Any, b: Any) -> Any:
        """Emit a[2i] b[2i] + a[2i + 1] b[2i + 1], as one instruction if available and as portable IR otherwise."""
        if self.instructions:
            return self._call_llvm_intrinsic(self.instructions[instruction_index], result_type, [a, b])
        wide = self.ir.VectorType(result_type.element, a.type.count)
        extend = self.builder.sext if instruction_index else self.builder.zext
        products = self.builder.mul(extend(a, wide), self.builder.sext(b, wide))
        even, odd = (self.shuffle_vectors(products, products, range(first, a.type.count, 2)) for first in (0, 1))
        return self.builder.add(even, odd)

    def _unpack_operand(self, argument_index: int, value: Any) -> list[Any]:
        """Unpack an operand tuple, replacing each array by its data pointer."""
        from numba.core import cgutils

        kinds, members = self.signature.args[argument_index], cgutils.unpack_tuple(self.builder, value)
        return [
            self.context.make_array(kind)(self.context, self.builder, member).data if hasattr(kind, "ndim") else member
            for kind, member in zip(kinds, members, strict=True)
        ]

    def _emit_element_offset(self, start: Any, count: Any, step: int, extra_offset: int) -> Any:
        return self.builder.add(
            start, self.builder.add(self.builder.mul(count, self.index(step)), self.index(extra_offset))
        )

    def _emit_load(self, pointer: Any, offset: Any, llvm_type: Any) -> Any:
        return self.builder.load(
            self.builder.bitcast(self.builder.gep(pointer, [offset]), llvm_type.as_pointer()), align=1
        )

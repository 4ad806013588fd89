"""LLVM intrinsics for int8 matrix multiplication tiles on AVX2 and AVX-512, with and without VNNI.

pmaddubsw multiplies unsigned by signed bytes and adds adjacent products in 16 bits. The weights are scaled so that four
such sums still fit 16 bits; pmaddwd then adds adjacent sums in 32 bits. This takes 9 instructions where float32 takes
16, and reads a quarter of the bytes. VNNI's vpdpbusd gives the same sums in 4 instructions.

Machine code contains both versions, and a flag selects one at run time. vpdpbusd is inline assembly, so that portable
code has it too.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from typing import Any

from sparkdl.compiled.emitter import BYTES, VectorEmitter
from sparkdl.compiled.fingerprint import cpu_features

COLUMNS, GROUP = 16, 16  # columns per strip of weights, and products accumulated per iteration
INSTRUCTIONS = {  # by register size in bytes
    32: ("llvm.x86.avx2.pmadd.ub.sw", "llvm.x86.avx2.pmadd.wd"),
    64: ("llvm.x86.avx512.pmaddubs.w.512", "llvm.x86.avx512.pmaddw.d.512"),
}
VNNI_ASSEMBLY = {32: ("{vex} vpdpbusd $3, $2, $0", "=x,0,x,x"), 64: ("vpdpbusd $3, $2, $0", "=v,0,v,v")}


@functools.cache
def get_int8_register_bytes() -> int:
    """Return the register size for int8 instructions: 64 for AVX-512, 32 for AVX2, otherwise 0."""
    return 64 if "avx512bw" in cpu_features() else 32 if "avx2" in cpu_features() else 0


def has_vnni() -> bool:
    """Return whether the processor has vpdpbusd for the registers that the tiles use."""
    return {32: "avxvnni", 64: "avx512vnni"}.get(get_int8_register_bytes()) in cpu_features()


def build_int8_tile_intrinsic(rows: int, strips: int) -> Callable[..., None]:
    """Build a numba intrinsic that computes `rows` rows and `strips` times 16 columns of an int8 matrix product.

    The intrinsic is called as tile(a, b, c, d, e, count, is_vnni) and computes, for strip s and f < 16:

        Y[c0 + t ct + s cs + f] = (S[t, s, f] - zero[t] totals[s cs + f]) step[t] scale[s cs + f] + bias[s cs + f]
        S[t, s, f] = sum_k A[row[t0 + t] + ag[k // 16] + k % 16] B[b0 + s bs + 64 (k // 4) + 4 f + k % 4], k < 16 count

    a = (A, row, ag) holds unsigned bytes, and the offsets of their rows and groups. If ag is a number, the groups are
    that far apart, and the rows of a tile 16. b = (B, b0, bs, ahead) holds signed bytes, of which `count` cache lines
    from `ahead` on are prefetched. c = (Y, c0, ct, cs) is the output. d = (step, zero, t0) holds the rows' quantization
    parameters, starting at t0. e = (E, f0, stride) holds scale, totals and bias as three rows, starting at column f0.
    All arrays are 1-D. Only a process with `has_vnni` may set `is_vnni`.
    """
    from numba import types
    from numba.extending import intrinsic

    def infer_types(context: Any, a: Any, b: Any, c: Any, d: Any, e: Any, count: Any, is_vnni: Any) -> Any:
        def generate_ir(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            _TileEmitter(context, builder, signature, rows, strips).emit_tile(*args)
            return context.get_dummy_value()

        return types.void(a, b, c, d, e, count, is_vnni), generate_ir

    operation: Callable[..., None] = intrinsic(infer_types)
    return operation


class _TileEmitter(VectorEmitter):
    """Emits LLVM IR that computes one tile, a small block of the output, of an int8 matrix product.

    In the methods, `t` indexes the tile's rows, `s` its strips, and `f` is the first column of a register in a strip.
    """

    def __init__(self, context: Any, builder: Any, signature: Any, rows: int, strips: int) -> None:
        from numba import types
        from numba.core import cgutils

        self.register_bytes = get_int8_register_bytes() or 32
        super().__init__(context, builder, types.float32, nbytes=self.register_bytes)  # one lane per 32-bit sum
        self.signature = signature
        self.rows = rows
        self.instructions = INSTRUCTIONS.get(get_int8_register_bytes())
        self.parts = list(itertools.product(range(strips), range(0, COLUMNS, self.lanes)))
        self.bytes_of, self.shorts_of, self.ints_of = (
            self.ir.VectorType(self.ir.IntType(8 * size), self.register_bytes // size) for size in (1, 2, 4)
        )
        places = [(t, s, f) for t in range(rows) for s, f in self.parts]
        self.short_sums: dict[Any, Any] = {}  # of the current group
        self.sums = {place: cgutils.alloca_once_value(builder, self.ints_of(None)) for place in places}

    def emit_tile(self, a: Any, b: Any, c: Any, d: Any, e: Any, num_groups: Any, is_vnni: Any) -> None:
        """Emit the multiply-add loop, which keeps all accumulators in registers, and the stores of the results."""
        from numba.core import cgutils

        advance = self.advance_pointer
        a, b, (pc, c0, ct, cs), d, e = (self._unpack_operand(i, value) for i, value in enumerate((a, b, c, d, e)))
        targets = {(t, s, f): advance(advance(advance(advance(pc, c0), t, ct), s, cs), f) for t, s, f in self.sums}
        for target in targets.values():
            self.prefetch(target, cache_level=2)
        a[1] = advance(a[1], d[2])
        with self.builder.if_else(cgutils.as_bool_bit(self.builder, is_vnni)) as (vnni, portable):
            with vnni:
                self._emit_loop(a, b, num_groups, self._add_with_vnni if self.instructions else self._add_products, 4)
            with portable:  # 16 registers cannot hold the weights of a whole group
                self._emit_loop(a, b, num_groups, self._add_products, GROUP if self.register_bytes == 64 else 4)
        self._dequantize(targets, d, e, cs)

    def _emit_loop(self, a: Any, b: Any, num_groups: Any, add_products: Callable[..., Any], terms: int) -> None:
        """Emit the loop over the groups. `add_products` takes `terms` terms of a group at a time."""
        from numba.core import cgutils

        builder, advance = self.builder, self.advance_pointer
        pa, starts, ag = a
        pb, b0, bs, ahead = b
        has_table = isinstance(ag.type, self.ir.PointerType)
        rows = [
            advance(pa, builder.load(advance(starts, t)))
            if has_table
            else advance(advance(pa, builder.load(starts)), GROUP * t)
            for t in range(self.rows)
        ]
        with cgutils.for_range(builder, num_groups) as group:
            self.prefetch(advance(advance(pb, ahead), group.index, BYTES), cache_level=2)
            offset = builder.load(advance(ag, group.index)) if has_table else builder.mul(group.index, ag)
            right = advance(advance(pb, b0), group.index, GROUP * COLUMNS)
            for first in range(0, GROUP, terms):
                fours = range(first, first + terms, 4)
                weights = {
                    (s, f): [self._emit_load(advance(right, s, bs), COLUMNS * k + 4 * f, self.ints_of) for k in fours]
                    for s, f in self.parts
                }
                for t, row in enumerate(rows):
                    left = advance(row, offset)
                    inputs = [self.broadcast_scalar(self._emit_load(left, k, self.int32)) for k in fours]
                    for s, f in self.parts:
                        add_products((t, s, f), inputs, weights[s, f], first + terms == GROUP)

    def _dequantize(self, targets: dict[Any, Any], row_params: Any, column_params: Any, strip_stride: Any) -> None:
        """Dequantize the integer accumulators, add the bias and store the results."""
        builder, advance = self.builder, self.advance_pointer
        steps, zeros, t0 = row_params
        pe, f0, line = column_params
        numbers_of = self.ir.VectorType(pe.type.pointee, self.lanes)
        columns = {
            (s, f): [
                self._emit_load(advance(advance(advance(pe, f0), s, strip_stride), i, line), f, numbers_of)
                for i in range(3)
            ]
            for s, f in self.parts
        }
        for (t, s, f), target in targets.items():
            step, zero = (self.broadcast_scalar(builder.load(advance(advance(each, t0), t))) for each in (steps, zeros))
            scale, total, bias = columns[s, f]
            output = builder.sitofp(builder.load(self.sums[t, s, f]), numbers_of)
            output = builder.fsub(output, builder.fmul(zero, total))
            self.store_vector(target, builder.fadd(builder.fmul(output, builder.fmul(step, scale)), bias))

    def _add_products(self, place: Any, inputs: list[Any], weights: list[Any], ends_group: bool) -> None:
        """Emit IR that adds products of int8 operands in 16 bits, and a group's sum to the accumulator of `place`."""
        builder = self.builder
        pairs = [
            self._multiply_add_pairs(0, self.shorts_of, *(builder.bitcast(v, self.bytes_of) for v in operands))
            for operands in zip(inputs, weights, strict=True)
        ]
        total = functools.reduce(builder.add, pairs + self.short_sums.pop(place, []))
        if self.instructions and len(inputs) == 1:  # keeps LLVM from loading ahead, and then spilling registers
            total = builder.asm(self.ir.FunctionType(total.type, [total.type]), "", "=x,0", [total], side_effect=True)
        if ends_group:
            ones = self.ir.Constant(self.shorts_of, [1] * self.shorts_of.count)
            total = self._multiply_add_pairs(1, self.ints_of, total, ones)
            builder.store(builder.add(builder.load(self.sums[place]), total), self.sums[place])
        else:
            self.short_sums[place] = [total]

    def _add_with_vnni(self, place: Any, inputs: list[Any], weights: list[Any], ends_group: bool) -> None:
        kind = self.ir.FunctionType(self.ints_of, [self.ints_of] * 3)
        operands = [self.builder.load(self.sums[place]), *inputs, *weights]
        # The side effect keeps LLVM from moving the instruction out of its branch.
        total = self.builder.asm(kind, *VNNI_ASSEMBLY[self.register_bytes], operands, side_effect=True)
        self.builder.store(total, self.sums[place])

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

    def _emit_load(self, pointer: Any, offset: int, llvm_type: Any) -> Any:
        address = self.builder.bitcast(self.advance_pointer(pointer, offset), llvm_type.as_pointer())
        return self.builder.load(address, align=1)

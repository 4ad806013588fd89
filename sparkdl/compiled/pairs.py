"""LLVM IR for pairs of bfloat16 values, which occupy one float32 element each.

The even term of an inner product is in the lower half of a pair, and the odd term in the upper half. Pairs are loaded,
stored, broadcast and transposed as float32 values.
"""

from __future__ import annotations

from typing import Any

from sparkdl.compiled.emitter import VectorEmitter
from sparkdl.compiled.precision import has_bfloat16_instruction

UPPER_HALF = -(1 << 16)
EXPONENT = 0x7F80_0000
QUIET_NAN = 0x7FC0_0000


class PairEmitter(VectorEmitter):
    """Emits the rounding and the products of float32 SIMD vectors that hold bfloat16 pairs."""

    def __init__(self, base: VectorEmitter) -> None:
        super().__init__(base.context, base.builder, base.dtype)
        self.integers = self.ir.VectorType(self.int32, self.lanes)

    def round_and_pair(self, first: Any, second: Any, *, are_neighbors: bool, is_native: bool) -> Any:
        """Emit pairs of the elements of two vectors, each rounded to the nearest bfloat16 value.

        A pair is `(first[i], second[i])`, or with `are_neighbors`, two consecutive elements of their concatenation.
        `is_native` selects the instruction of `avx512_bf16` instead of its emulation.
        """
        builder = self.builder
        size = 2 * self.lanes
        if is_native:
            kind = self.ir.FunctionType(self.vector, [self.vector] * 2)
            # The side effect keeps LLVM from moving the instruction out of a branch that guards it.
            pairs = builder.asm(kind, "vcvtne2ps2bf16 $1, $2, $0", "=v,v,v", [first, second], side_effect=True)
            words = builder.bitcast(pairs, self.ir.VectorType(self.ir.IntType(16), size))
            order = [i if are_neighbors else i // 2 + self.lanes * (i % 2) for i in range(size)]
            return builder.bitcast(self.shuffle_vectors(words, words, order), self.vector)
        if are_neighbors:
            first, second = (self.shuffle_vectors(first, second, range(start, size, 2)) for start in (0, 1))
        lower = builder.lshr(self._round(first), self._fill(16))
        upper = builder.and_(self._round(second), self._fill(UPPER_HALF))
        return builder.bitcast(builder.or_(lower, upper), self.vector)

    def multiply_add_pairs(self, a: Any, b: Any, addend: Any) -> Any:
        """Emit `addend + a.odd * b.odd + a.even * b.even`, rounded after each addition.

        That is the definition of `vdpbf16ps`, so the emulation has the same bits, unless a sum is subnormal.
        """
        builder = self.builder
        words = [builder.bitcast(x, self.integers) for x in (a, b)]
        if has_bfloat16_instruction():
            # LLVM converts this older signature to its bfloat type, which llvmlite lacks.
            return self._call_llvm_intrinsic("llvm.x86.avx512bf16.dpbf16ps.512", self.vector, [addend, *words])
        odd = [builder.bitcast(builder.and_(x, self._fill(UPPER_HALF)), self.vector) for x in words]
        even = [builder.bitcast(builder.shl(x, self._fill(16)), self.vector) for x in words]
        return self.multiply_add(even[0], even[1], self.multiply_add(odd[0], odd[1], addend))

    def _round(self, x: Any) -> Any:
        """Emit integers whose upper halves are the elements of x, rounded to bfloat16 with ties to even."""
        builder = self.builder
        bits = builder.bitcast(x, self.integers)
        is_odd = builder.and_(builder.lshr(bits, self._fill(16)), self._fill(1))
        rounded = builder.add(builder.add(bits, self._fill(0x7FFF)), is_odd)
        # The instruction reads subnormal numbers as zero.
        is_subnormal = builder.icmp_signed("==", builder.and_(bits, self._fill(EXPONENT)), self._fill(0))
        rounded = builder.select(is_subnormal, self._fill(0), rounded)
        return builder.select(builder.fcmp_unordered("uno", x, x), self._fill(QUIET_NAN), rounded)

    def _fill(self, value: int) -> Any:
        return self.ir.Constant(self.integers, [value] * self.lanes)

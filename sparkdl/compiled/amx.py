"""LLVM IR for Intel's matrix units (AMX), and an emulation with the same bits for other processors.

A tile register holds 16 rows of 16 float32 values or bfloat16 pairs. Machine code for AVX-512 contains both versions,
and a flag selects one at run time. Cached and portable code is therefore safe on every host, because only a process
that the operating system has granted the registers sets the flag. The instructions are inline assembly, since LLVM
allocates tile registers only for a target that has them.
"""

# numba's extension API is only partly annotated.
# mypy: allow-untyped-calls

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from llvmlite import ir
from numba.core import cgutils

from sparkdl.compiled.emitter import VectorEmitter, has_avx512
from sparkdl.compiled.pairs import EXPONENT, UPPER_HALF, PairEmitter
from sparkdl.compiled.simd import _returns_none, _returns_vector

SIDE = 16  # rows of a tile, and elements per row
TILE = SIDE * SIDE


class _NativeTiles:
    """Emits the processor's instructions. Strides are in elements."""

    def __init__(self, emitter: VectorEmitter) -> None:
        self._emitter = emitter

    def run(self, text: str, *operands: Any) -> None:
        """Emit an instruction whose operands are in general registers."""
        kind = ir.FunctionType(ir.VoidType(), [operand.type for operand in operands])
        self._emitter.builder.asm(kind, text, "r," * len(operands) + "~{memory}", operands, side_effect=True)

    def load(self, tile: int, source: Any, stride: Any, *, is_streamed: bool = False) -> None:
        """Emit a load. A streamed tile does not displace others from the L1 cache."""
        self.run(f"{'tileloaddt1' if is_streamed else 'tileloadd'} ($0,$1,4), %tmm{tile}", source, stride)

    def store(self, tile: int, target: Any, stride: Any) -> None:
        """Emit a store."""
        self.run(f"tilestored %tmm{tile}, ($0,$1,4)", target, stride)

    def multiply_add(self, c: int, a: int, b: int) -> None:
        """Emit c += a @ b for the numbers of three tiles."""
        self.run(f"tdpbf16ps %tmm{b}, %tmm{a}, %tmm{c}")


class _EmulatedTiles:
    """Emits vector instructions with the methods of `_NativeTiles`. The tiles are on the stack."""

    def __init__(self, emitter: VectorEmitter) -> None:
        self._emitter = emitter
        self._tiles = [cgutils.alloca_once(emitter.builder, emitter.number, size=TILE) for _ in range(8)]

    def load(self, tile: int, source: Any, stride: Any, *, is_streamed: bool = False) -> None:
        self._copy(source, stride, self._tiles[tile], SIDE)

    def store(self, tile: int, target: Any, stride: Any) -> None:
        self._copy(self._tiles[tile], SIDE, target, stride)

    def multiply_add(self, c: int, a: int, b: int) -> None:
        """Sum the even and the odd terms separately, as the processor does. Only the processor flushes the sums."""
        emitter = self._emitter
        builder = emitter.builder
        with cgutils.for_range(builder, emitter.index(SIDE)) as row:
            pairs = emitter.advance_pointer(self._tiles[a], row.index, SIDE)
            sums = [emitter.zero, emitter.zero]
            for k in range(SIDE):
                left = self._split(emitter.broadcast_scalar(builder.load(emitter.advance_pointer(pairs, k))))
                right = self._split(emitter.load_vector(emitter.advance_pointer(self._tiles[b], k, SIDE)))
                sums = [emitter.multiply_add(*operands) for operands in zip(left, right, sums, strict=True)]
            target = emitter.advance_pointer(self._tiles[c], row.index, SIDE)
            # numba would let LLVM reorder an addition that has no flags.
            total = builder.fadd(*sums, flags=["contract"])
            emitter.store_vector(target, builder.fadd(emitter.load_vector(target), total, flags=["contract"]))

    def _split(self, pairs: Any) -> list[Any]:
        """Return the even and the odd terms of a vector of pairs, as float32 vectors. Subnormal terms become 0."""
        builder = self._emitter.builder
        integers = ir.VectorType(self._emitter.int32, SIDE)
        bits = builder.bitcast(pairs, integers)
        halves = builder.shl(bits, integers([16] * SIDE)), builder.and_(bits, integers([UPPER_HALF] * SIDE))
        zero = integers(None)
        terms = []
        for half in halves:
            is_subnormal = builder.icmp_signed("==", builder.and_(half, integers([EXPONENT] * SIDE)), zero)
            terms.append(builder.bitcast(builder.select(is_subnormal, zero, half), pairs.type))
        return terms

    def _copy(self, source: Any, source_stride: Any, target: Any, target_stride: Any) -> None:
        emitter = self._emitter
        with cgutils.for_range(emitter.builder, emitter.index(SIDE)) as row:
            values = emitter.load_vector(emitter.advance_pointer(source, row.index, source_stride))
            emitter.store_vector(emitter.advance_pointer(target, row.index, target_stride), values)


def _emit_either(
    emitter: VectorEmitter, flag: Any, emit_native: Callable[[], Any], emit_emulated: Callable[[], Any]
) -> None:
    """Emit a branch on the flag. Code for a target without AVX-512 only emulates."""
    if not has_avx512():
        emit_emulated()
        return
    with emitter.builder.if_else(cgutils.as_bool_bit(emitter.builder, flag)) as (native, emulated):
        with native:
            emit_native()
        with emulated:
            emit_emulated()


@_returns_none
def configure_tiles(emitter: VectorEmitter, config: Any, is_native: Any) -> None:
    """Give the tiles the shapes in the 64 bytes at `config`. Other libraries change the shapes of this thread too."""
    _emit_either(emitter, is_native, lambda: _NativeTiles(emitter).run("ldtilecfg ($0)", config), lambda: None)


@_returns_none
def release_tiles(emitter: VectorEmitter, like: Any, is_native: Any) -> None:
    """Clear the tiles, so that the operating system need not save them."""
    _emit_either(emitter, is_native, lambda: _NativeTiles(emitter).run("tilerelease"), lambda: None)


@_returns_vector
def pair_terms(emitter: VectorEmitter, even: Any, odd: Any, is_native: Any) -> Any:
    """Round two float32 vectors to bfloat16, and return the pairs `(even[i], odd[i])`."""
    return _emit_pairs(emitter, even, odd, is_native, are_neighbors=False)


@_returns_vector
def pair_neighbors(emitter: VectorEmitter, first: Any, second: Any, is_native: Any) -> Any:
    """Round the concatenation x of two float32 vectors to bfloat16, and return the pairs `(x[2 i], x[2 i + 1])`."""
    return _emit_pairs(emitter, first, second, is_native, are_neighbors=True)


def _emit_pairs(emitter: VectorEmitter, first: Any, second: Any, is_native: Any, *, are_neighbors: bool) -> Any:
    builder = emitter.builder
    result = cgutils.alloca_once(builder, emitter.vector)

    def convert(is_native: bool) -> None:
        pairs = PairEmitter(emitter).round_and_pair(first, second, are_neighbors=are_neighbors, is_native=is_native)
        builder.store(pairs, result)

    _emit_either(emitter, is_native, lambda: convert(True), lambda: convert(False))
    return builder.load(result)


@_returns_none
def multiply_square(
    emitter: VectorEmitter, a: Any, a_half: Any, a_offsets: Any, b: Any, b_half: Any, steps: Any, c: Any, d: Any,
    is_native: Any,
) -> None:  # fmt: skip
    """Compute 32 x 32 values of c = a @ b + d in four tiles, from 32 terms in each step.

    Step s reads the upper tile of a at `a + a_offsets[s]`, and the left tile of b at `b + s * TILE`. The lower and the
    right tile follow after `a_half` and `b_half` elements. c and d are (pointer, row stride).
    """
    builder = emitter.builder
    advance = emitter.advance_pointer
    packed = emitter.index(SIDE)
    out = cgutils.unpack_tuple(builder, c)
    addend = cgutils.unpack_tuple(builder, d)

    def locate_quarter(matrix: list[Any], tile: int) -> tuple[Any, Any]:
        start, stride = matrix
        return advance(advance(start, tile // 2 * SIDE, stride), tile % 2 * SIDE), stride

    def emit(tiles: _NativeTiles | _EmulatedTiles) -> None:
        for tile in range(4):
            tiles.load(tile, *locate_quarter(addend, tile))
        rows_per_step = builder.udiv(builder.add(steps, emitter.index(2 * SIDE - 1)), steps)
        with cgutils.for_range(builder, steps) as step:
            upper = advance(a, builder.load(advance(a_offsets, step.index)))
            left = advance(b, step.index, TILE)
            tiles.load(4, upper, packed)
            tiles.load(6, left, packed, is_streamed=True)
            tiles.multiply_add(0, 4, 6)
            tiles.load(7, advance(left, b_half), packed, is_streamed=True)
            tiles.multiply_add(1, 4, 7)
            tiles.load(5, advance(upper, a_half), packed)
            tiles.multiply_add(2, 5, 6)
            tiles.multiply_add(3, 5, 7)
            # Meanwhile, some rows of the next square of c are prefetched.
            with cgutils.for_range(builder, rows_per_step) as row:
                start = advance(out[0], builder.add(builder.mul(step.index, rows_per_step), row.index), out[1])
                emitter.prefetch(advance(start, 2 * SIDE), cache_level=2)
                emitter.prefetch(advance(start, 3 * SIDE), cache_level=2)
        for tile in range(4):
            tiles.store(tile, *locate_quarter(out, tile))

    _emit_either(emitter, is_native, lambda: emit(_NativeTiles(emitter)), lambda: emit(_EmulatedTiles(emitter)))

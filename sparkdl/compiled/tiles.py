"""LLVM intrinsics for register-tiled matrix multiplication, block transposition and Winograd transforms.

A tile keeps its accumulators in vector registers for the whole inner product. numba cannot express this, because it
writes array elements back to memory after each innermost loop, so tiles are generated as LLVM IR. Each accumulator is a
64-byte vector: one AVX-512 register, or several narrower registers.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

from sparkdl._base.typing import Array
from sparkdl.compiled.emitter import BYTES, VectorEmitter
from sparkdl.compiled.pairs import PairEmitter

MIN_PREFETCHING_ROWS = 6  # lower tiles only handle leftover rows, so their code is kept small
FMAS_PER_PREFETCH = 48  # fused multiply-adds that take about as long as reading one cache line from memory


def build_tile_intrinsic(rows: int, vectors: int, whole: bool = False, lanewise: bool = False) -> Callable[..., None]:
    """Build a numba intrinsic that computes one tile of a matrix product: an output block held in SIMD registers.

    The intrinsic is called as tile(a, b, c, d, (I, K), width) and computes:

        C[c0 + t ct + f] = sum_ik A[a0 + t at + i ai + k ak] B[b0 + i bi + k bk + f] + D[d0 + t dt + f]

    for t < rows and f < min(width, lanes of the vectors), i < I and k < K. Terms are added in that order, with fused
    multiply-add where available, so results are bitwise independent of the tile size. The operands are the tuples
    a = (A, a0, at, ai, ak), b = (B, b0, bi, bk), c = (C, c0, ct) and d = (D, d0, dt), which may equal c. A, B, C and D
    are pointers or 1-D arrays of one dtype. If `at` or `ai` points to a table, the offset is at[t] or ai[i].
    A fourth member of d is a lower limit for the results.

    Args:
        rows: Number of output rows.
        vectors: Number of vectors per output row.
        whole: Assume that all lanes are used, which saves the mask register.
        lanewise: Multiply elementwise, reading A[a0 + t at + i ai + k ak + f].
    """

    def emit_single_tile(emitter: VectorEmitter, *operands: Any) -> None:
        _TileEmitter(emitter, rows, vectors, whole, lanewise).emit_tile(*operands)

    return _create_intrinsic(emit_single_tile, operands=4)


def build_row_loop_intrinsic(
    heights: tuple[int, ...],
    vectors: int,
    whole: bool = False,
    lanewise: bool = False,
    *,
    paired: bool = False,
    nbytes: int = BYTES,
) -> Callable[..., None]:
    """Build a numba intrinsic that computes a few columns of a matrix product for any number of rows.

    The intrinsic is called as multiply(a, b, c, d, (I, K), rows, width), optionally followed by a queue of addresses to
    prefetch. It covers the rows with register tiles of the given `heights`, in decreasing order, which must
    leave no row over. The other arguments are those of `build_tile_intrinsic`. With `paired`, each element of A and B
    holds two bfloat16 terms. `nbytes` is the size of a vector.
    """
    from numba.core import cgutils

    def emit_row_loops(
        emitter: VectorEmitter,
        a: Any,
        b: Any,
        c: Any,
        d: Any,
        inner_shape: Any,
        rows: Any,
        width: Any,
        queue: Any = None,
    ) -> None:
        builder, done = emitter.builder, emitter.index(0)
        for height in heights:
            stop = builder.sub(rows, builder.urem(builder.sub(rows, done), emitter.index(height)))
            with cgutils.for_range_slice(builder, done, stop, emitter.index(height)) as (t, _):
                left, out, addend = (
                    [*x[:2], emitter.advance_pointer(x[2], t), *x[3:]]
                    if isinstance(x[2].type, emitter.ir.PointerType)
                    else [emitter.advance_pointer(x[0], t, x[2]), *x[1:]]
                    for x in (a, c, d)
                )
                tile = _TileEmitter(emitter, height, vectors, whole, lanewise, paired)
                tile.emit_tile(
                    left, b, out, addend, inner_shape, width, queue if height >= MIN_PREFETCHING_ROWS else None
                )
            done = stop

    return _create_intrinsic(emit_row_loops, operands=4, nbytes=nbytes)


def build_block_copy_intrinsic(turned: bool) -> Callable[..., None]:
    """Build a numba intrinsic that copies or transposes a square matrix block as wide as one SIMD vector.

    The intrinsic is called as square(a, b) and computes:

        B[b0 + k bk + i] = A[a0 + k ak + i], or if `turned` A[a0 + i ak + k]

    a = (A, a0, ak), b = (B, b0, bk); A and B are pointers or 1-D arrays of one dtype.
    """

    def emit_block_copy(emitter: VectorEmitter, a: Any, b: Any) -> None:
        source, target = emitter.advance_pointer(a[0], a[1]), emitter.advance_pointer(b[0], b[1])
        rows = [emitter.load_vector(emitter.advance_pointer(source, k, a[2])) for k in range(emitter.lanes)]
        for k, row in enumerate(_transpose_in_registers(emitter, rows) if turned else rows):
            emitter.store_vector(emitter.advance_pointer(target, k, b[2]), row)

    return _create_intrinsic(emit_block_copy, operands=2)


def build_winograd_transform_intrinsic(matrix: Array) -> Callable[..., None]:
    """Build a numba intrinsic that computes `matrix @ patch @ matrix.T + bias` for a small square patch of an image.

    The intrinsic is called as transform(source, target, bias, channels), and processes one SIMD vector of channels, or
    `channels` if that is less. `bias` is a SIMD vector. `source` and `target` are (pointer, row stride, column stride),
    optionally followed by (row, column, height, width): the patch's position in its image, and the image's size. Pixels
    outside the image are read as zero and are not written.

    Args:
        matrix: Constant coefficients. Their zeros cost nothing.
    """
    return _create_intrinsic(
        lambda base, *args: _WinogradTransformEmitter(base.context, base.builder, base.dtype).emit_transform(
            matrix, *args
        ),
        operands=2,
    )


def _create_intrinsic(emit: Callable[..., None], operands: int, nbytes: int = BYTES) -> Callable[..., None]:
    """Wrap an IR-emitting function as a numba intrinsic whose first `operands` arguments are (memory, integers...)."""
    from numba import types
    from numba.extending import intrinsic

    def infer_types(typing_context: Any, *kinds: Any) -> Any:
        def generate_ir(context: Any, builder: Any, signature: Any, args: Any) -> Any:
            values = [builder.extract_value(args[0], i) for i in range(len(kinds))]
            emitter = VectorEmitter(context, builder, kinds[0][0].dtype, nbytes=nbytes)
            emit(emitter, *map(emitter.unpack_operand, kinds[:operands], values), *values[operands:])
            return context.get_dummy_value()

        return types.void(types.StarArgTuple.from_types(kinds)), generate_ir

    operation: Callable[..., None] = intrinsic(infer_types)
    return operation


def _transpose_in_registers(emitter: VectorEmitter, rows: list[Any]) -> list[Any]:
    """Transpose a square block of SIMD vectors by swapping off-diagonal sub-blocks of size 1, 2, 4 and so on."""
    n, rows = emitter.lanes, list(rows)
    for d in (1 << i for i in range(n.bit_length() - 1)):
        upper = [n + lane - d if lane & d else lane for lane in range(n)]
        lower = [n + lane if lane & d else lane + d for lane in range(n)]
        for i in range(n):
            if not i & d:
                pair = rows[i], rows[i + d]
                rows[i], rows[i + d] = (emitter.shuffle_vectors(*pair, order) for order in (upper, lower))
    return rows


class _WinogradTransformEmitter(VectorEmitter):
    """Emits the LLVM IR of a Winograd transform, which multiplies an image patch by a constant matrix on both sides."""

    def emit_transform(self, matrix: Array, source: list[Any], target: list[Any], bias: Any, channels: Any) -> None:
        """Emit `target = matrix @ source @ matrix.T + bias`, where each entry is a SIMD vector of channels."""
        from numba.core import cgutils

        zeros = cgutils.alloca_once_value(self.builder, self.zero)
        discarded = cgutils.alloca_once(self.builder, self.vector)
        inputs, columns = range(matrix.shape[1]), []
        for j in inputs:
            column = [self.load_vector(self._locate_pixel(source, i, j, zeros), channels) for i in inputs]
            columns.append([self._emit_weighted_sum(weights, column) for weights in matrix])
        for i, row in enumerate(zip(*columns, strict=True)):
            for j, weights in enumerate(matrix):
                total = self.builder.fadd(self._emit_weighted_sum(weights, list(row)), bias, flags=("nsz",))
                self.store_vector(self._locate_pixel(target, i, j, discarded), total, channels)

    def _locate_pixel(self, patch: list[Any], i: int, j: int, outside: Any) -> Any:
        """Emit a pointer to pixel (i, j) of an image patch, or to `outside` if the pixel is beyond the image's edge."""
        builder, (start, row_stride, column_stride, *bounds) = self.builder, patch
        pixel = self.advance_pointer(self.advance_pointer(start, i, row_stride), j, column_stride)
        if not bounds:
            return pixel
        inside = [
            builder.icmp_unsigned("<", builder.add(bounds[a], self.index(k)), bounds[a + 2])
            for a, k in enumerate((i, j))
        ]
        return builder.select(builder.and_(*inside), pixel, builder.bitcast(outside, pixel.type))

    def _emit_weighted_sum(self, weights: Array, vectors: list[Any]) -> Any:
        terms = [(weight, vector) for weight, vector in zip(weights, vectors, strict=True) if weight]
        (weight, first), *rest = sorted(terms, key=lambda term: term[0] != 1)  # starting at a 1 saves a multiplication
        total = self.builder.fmul(self.make_constant_vector(weight), first)
        for weight, vector in rest:
            total = self.multiply_add(self.make_constant_vector(weight), vector, total)
        return total


class _TileEmitter(VectorEmitter):
    """Emits LLVM IR that computes one tile, a small block of the output, of a matrix product.

    In the methods, `t` indexes the tile's rows and `q` the SIMD vectors within a row.
    """

    def __init__(
        self, base: VectorEmitter, rows: int, vectors: int, whole: bool, lanewise: bool, paired: bool = False
    ) -> None:
        from numba.core import cgutils

        super().__init__(base.context, base.builder, base.dtype, nbytes=base.lanes * base.bytes)
        self.rows, self.vectors, self.whole, self.lanewise = rows, vectors, whole, lanewise
        self.add_product = PairEmitter(base).multiply_add_pairs if paired else self.multiply_add
        positions = itertools.product(range(rows), range(vectors))
        self.sums = {position: cgutils.alloca_once_value(self.builder, self.zero) for position in positions}
        self.counts: list[Any] = [None] * vectors  # the number of columns in use, for each SIMD vector of a row

    def emit_tile(self, a: Any, b: Any, c: Any, d: Any, inner_shape: Any, width: Any, queue: Any = None) -> None:
        """Emit the multiply-add loops of one output block of `c = a @ b + d`, and the stores of the results."""
        from numba.core import cgutils

        (pa, a0, at, ai, ak), (pb, b0, bi, bk), advance, builder = a, b, self.advance_pointer, self.builder
        count_i, count_k = cgutils.unpack_tuple(builder, inner_shape)
        if not self.whole:
            self.counts = [builder.sub(width, self.index(q * self.lanes)) for q in range(self.vectors)]
        for t, q in self.sums:
            self.prefetch(self._locate_output_vector(c, t, q))
        with cgutils.for_range(builder, count_i) as i:
            left = [self._move(self._move(advance(pa, a0), i.index, ai), t, at) for t in range(self.rows)]
            right = advance(advance(pb, b0), i.index, bi)

            def emit_kth_term(k: Any) -> None:
                self._accumulate_outer_product([advance(row, k, ak) for row in left], advance(right, k, bk))

            done = None if queue is None else self._emit_prefetching_loop(emit_kth_term, count_k, queue)
            with cgutils.for_range(builder, count_k, start=done) as k:
                emit_kth_term(k.index)
        for (t, q), accumulator in self.sums.items():
            addend = self.load_vector(self._locate_output_vector(d, t, q), self.counts[q])
            total = builder.fadd(builder.load(accumulator), addend)
            for floor in map(self.broadcast_scalar, d[3:]):
                total = builder.select(builder.fcmp_ordered(">", floor, total), floor, total)
            self.store_vector(self._locate_output_vector(c, t, q), total, self.counts[q])

    def _move(self, pointer: Any, index: Any, stride: Any) -> Any:
        """Emit `pointer + index * stride`, or `pointer + stride[index]` for a table of offsets."""
        if isinstance(stride.type, self.ir.PointerType):
            return self.advance_pointer(pointer, self.builder.load(self.advance_pointer(stride, index)))
        return self.advance_pointer(pointer, index, stride)

    def _emit_prefetching_loop(self, emit_term: Callable[[Any], None], terms: Any, queue: Any) -> Any:
        """Emit a loop that adds terms of an inner product while it prefetches queued addresses at a steady rate.

        The loop ends when the terms or the addresses run out. Return the number of terms that it added.
        """
        from numba.core import cgutils

        builder, unroll = self.builder, min(4, FMAS_PER_PREFETCH // len(self.sums))
        head, tail = builder.load(queue), builder.load(self.advance_pointer(queue, 1))
        pending, rounds = builder.sub(tail, head), builder.udiv(terms, self.index(unroll))
        rounds = builder.select(builder.icmp_signed("<", pending, rounds), pending, rounds)
        builder.store(builder.add(head, rounds), queue)
        with cgutils.for_range(builder, rounds) as loop:
            address = builder.load(self.advance_pointer(queue, builder.add(head, loop.index)))
            self.prefetch(builder.inttoptr(address, self.number.as_pointer()), cache_level=2)
            for k in range(unroll):
                emit_term(builder.add(builder.mul(loop.index, self.index(unroll)), self.index(k)))
        return builder.mul(rounds, self.index(unroll))

    def _accumulate_outer_product(self, left_rows: list[Any], right_row: Any) -> None:
        builder, factors = self.builder, self._load_row_vectors(right_row)
        for t, pointer in enumerate(left_rows):
            if self.lanewise:
                others = self._load_row_vectors(pointer)
            else:
                others = [self.broadcast_scalar(builder.load(pointer))] * self.vectors
            for q, (other, factor) in enumerate(zip(others, factors, strict=True)):
                builder.store(self.add_product(other, factor, builder.load(self.sums[t, q])), self.sums[t, q])

    def _load_row_vectors(self, row: Any) -> list[Any]:
        return [self.load_vector(self.advance_pointer(row, q, self.lanes), n) for q, n in enumerate(self.counts)]

    def _locate_output_vector(self, operand: list[Any], t: int, q: int) -> Any:
        (memory, offset, stride, *_), advance = operand, self.advance_pointer
        return advance(advance(advance(memory, offset), t, stride), q, self.lanes)

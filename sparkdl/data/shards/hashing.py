"""64-bit row hashes, which determine each row's order, shard and validation split.

Duplicates share a hash, and the rows of a key sort together. A sample must therefore never take the smallest hashes: it
ranks the rows by `hash_copies`, or takes evenly spaced positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.read.io.normalize import to_numpy_vector

KEY_BITS = 40  # leading bits taken from the key; the rest distinguish rows with the same key
CHUNK_WORDS = 1 << 15  # words mixed at once: stays in a core's cache
GOLDEN = np.uint64(0x9E3779B97F4A7C15)
SPLIT = np.uint64(0x5851F42D4C957F2D)  # makes the split independent of the order

# NumPy's operators take arrays without axes sooner than scalars.
MIX_ROUNDS = [
    (np.array(shift, np.uint64), np.array(factor, np.uint64))
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB))
]
LAST_SHIFT = np.array(31, np.uint64)


def mix64(z: Array) -> Array:
    """Hash a uint64 array in place with the invertible SplitMix64 bit mixer (Steele, Lea and Flood 2014)."""
    t = np.empty_like(z)
    for shift, factor in MIX_ROUNDS:
        z ^= np.right_shift(z, shift, t)
        z *= factor
    z ^= np.right_shift(z, LAST_SHIFT, t)
    return z


def hash_rows(x: Array) -> Array:
    """Compute a fast, non-cryptographic 64-bit hash of each row of a uint8 matrix.

    Each 8-byte word is XORed with a constant for its position and hashed. The sum of these hashes is hashed again.
    """
    n, width = x.shape
    words = -(-width // 8)
    keys = mix64(np.arange(1, words + 1, dtype=np.uint64) * GOLDEN)
    rows = max(1, min(n, CHUNK_WORDS // max(1, words)))
    padded = np.zeros((rows, 8 * words), np.uint8)
    out = np.empty(n, np.uint64)
    for start in range(0, n, rows):
        m = min(rows, n - start)
        padded[:m, :width] = x[start : start + m]
        z = padded.view(np.uint64)[:m] ^ keys
        out[start : start + m] = mix64(z).sum(axis=1, dtype=np.uint64)
    return mix64(out)


def hash_column(values: pa.Array) -> Array:
    """Hash each value of a column without nulls. The result does not depend on the other values in the batch."""
    values = _cast_to_spark_time_units(values)
    kind = values.type
    if pa.types.is_decimal128(kind) and kind.scale == 0:
        return _hash_integer_decimals(values)
    if pa.types.is_temporal(kind):
        values = values.cast(pa.int32() if kind.bit_width == 32 else pa.int64())
    elif not (pa.types.is_primitive(kind) or pa.types.is_decimal(kind)):
        coded = values.dictionary_encode()
        digests = b"".join(blake2b(_arrow_scalar_to_bytes(v), digest_size=8).digest() for v in coded.dictionary)
        hashes: Array = np.frombuffer(digests, "<u8").astype(np.uint64)[coded.indices.to_numpy()]
        return hashes
    if pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        floats = to_numpy_vector(values, np.float64) + 0.0  # -0.0 equals 0.0
        return mix64(floats.view(np.uint64))
    return mix64(to_numpy_vector(values, np.uint64 if pa.types.is_uint64(kind) else np.int64).astype(np.uint64))


def _cast_to_spark_time_units(values: pa.Array) -> pa.Array:
    """Cast temporal values to Spark's units, so that they hash equally with and without Spark."""
    kind, target = values.type, None
    if pa.types.is_timestamp(kind):
        target = pa.timestamp("us", kind.tz)
    elif pa.types.is_time(kind):
        target = pa.time64("us")
    elif pa.types.is_duration(kind):
        target = pa.duration("us")
    elif pa.types.is_date64(kind):
        target = pa.date32()
    return values if target in (None, kind) else values.cast(target, safe=False)


def _hash_integer_decimals(values: pa.Array) -> Array:
    """Hash integer-valued 128-bit decimals. Values that fit in 64 bits hash like the equal integers."""
    words = np.frombuffer(values.buffers()[1], np.uint64)[2 * values.offset : 2 * (values.offset + len(values))]
    low, high = words[::2], words[1::2]
    small = (high == 0) | (high == np.uint64(2**64 - 1))
    return mix64(np.where(small, low, low ^ mix64(high.copy())))


def _arrow_scalar_to_bytes(value: pa.Scalar) -> bytes:
    buffer = value.as_buffer()
    return b"" if buffer is None else buffer.to_pybytes()


def combine_hashes(hashes: Sequence[Array]) -> Array:
    """Combine several hashes per row into one. The result depends on their order."""
    h = hashes[0].copy()
    for part in hashes[1:]:
        h *= GOLDEN
        h += part
        mix64(h)
    return h


def combine_key_and_content_hashes(key: Array, content: Array) -> Array:
    """Build row hashes that sort rows with the same group key next to each other.

    The top KEY_BITS bits come from the hash of the key columns, and the rest from the hash of the row's content.
    """
    rest = np.uint64((1 << (64 - KEY_BITS)) - 1)
    return (key & ~rest) | (content & rest)


def hash_copies(h: Array, earlier_duplicates: Array) -> Array:
    """Return unrelated hashes for rows, also if they are copies or share a key."""
    return mix64(h + earlier_duplicates.astype(np.uint64) * GOLDEN)


def assign_shards(h: Array, parts: int) -> Array:
    """Map 64-bit row hashes to shard indices, by dividing the hash space into `parts` equal, consecutive ranges."""
    return (((h >> np.uint64(32)) * np.uint64(parts)) >> np.uint64(32)).astype(np.int64)


def hash_for_validation_split(h: Array) -> Array:
    """Map row hashes (N,) to uniform uint64 values that decide the training/validation split.

    The rows with the lowest values go to validation. Rows with the same group key get the same value.
    """
    return mix64((h >> np.uint64(64 - KEY_BITS)) ^ SPLIT)


def validation_mask(
    h: Array,
    fraction: float,
    earlier_duplicates: Array | None = None,
    *,
    moved: Sequence[int] = (),
    follows_first: Array | bool = False,
) -> Array:
    """Return a deterministic mask (N,) that selects about `fraction` of the rows or group keys for validation.

    h (N,) holds the row hashes. If `earlier_duplicates` (N,) gives the number of earlier duplicates of each row,
    duplicates are split in the same proportion: of n identical rows, n * fraction are selected, rounded up or down.
    Rows whose `hash_for_validation_split` is in `moved` change sides; of duplicates, only the first does.
    Duplicates in the mask `follows_first` (N,) are not split.
    """
    position, share = hash_for_validation_split(h), np.uint64(int(fraction * 2.0**64))
    is_moved = np.isin(position, np.array(moved, np.uint64))
    if earlier_duplicates is not None:
        is_moved &= earlier_duplicates == 0
        position -= np.where(follows_first, 0, earlier_duplicates).astype(np.uint64) * share
    return np.asarray((position < share) != is_moved)

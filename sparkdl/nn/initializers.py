"""Parameter initializers: frozen callables `(rng, shape) -> float64 array`.

Weights have the output axis last, as in (D, units) or (kh, kw, C, F), so `fan_in = prod(shape[:-1])` and `fan_out =
prod(shape[:-2]) * shape[-1]`. A vector has fan_in = 1.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.fields import check_not_negative
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Initializer

CHUNK_SIZE = 1 << 22  # values drawn at once


def compute_fan_in_out(shape: Shape) -> tuple[int, int]:
    """Return the fan-in and fan-out of a weight shape, each at least 1."""
    fan_in, fan_out = math.prod(shape[:-1]), math.prod(shape[:-2]) * math.prod(shape[-1:])
    return max(fan_in, 1), max(fan_out, 1)


def initialize_in_place(parameter: Array, init: Initializer, rng: np.random.Generator) -> None:
    """Initialize a parameter in place.

    If the initializer has a `rows` method, a large array is drawn in chunks to avoid a full float64 copy.
    """
    if not hasattr(init, "rows") or parameter.size <= CHUNK_SIZE:
        parameter[...] = init(rng, parameter.shape)
        return
    step = max(1, CHUNK_SIZE * len(parameter) // parameter.size)
    for offset in range(0, len(parameter), step):
        chunk = parameter[offset : offset + step]
        chunk[...] = init.rows(rng, offset, chunk.shape)


def skip_draws(parameter: Array, init: Initializer, rng: np.random.Generator) -> None:
    """Advance `rng` as `initialize_in_place` would. The parameter's values are undefined afterwards."""
    bits = rng.bit_generator
    # A uniform value takes one step, but a normal one a varying number. `advance` would drop a buffered half word.
    is_uniform = type(init) in (GlorotUniform, HeUniform, LecunUniform)
    if is_uniform and isinstance(bits, np.random.PCG64) and not bits.state["has_uint32"]:
        bits.advance(parameter.size)
    else:
        initialize_in_place(parameter, init, rng)


def _draw_uniform(rng: np.random.Generator, shape: Shape, variance: float) -> Array:
    limit = math.sqrt(3 * variance)  # U(-a, a) has variance a^2 / 3
    return rng.uniform(-limit, limit, shape)


def _draw_normal(rng: np.random.Generator, shape: Shape, variance: float) -> Array:
    return math.sqrt(variance) * rng.standard_normal(shape)


@dataclass(frozen=True)
class GlorotUniform:
    """Xavier uniform initializer with variance 2 / (fan_in + fan_out) (Glorot and Bengio 2010)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_uniform(rng, shape, 2 / sum(compute_fan_in_out(shape)))


@dataclass(frozen=True)
class GlorotNormal:
    """Xavier normal initializer with variance 2 / (fan_in + fan_out) (Glorot and Bengio 2010)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_normal(rng, shape, 2 / sum(compute_fan_in_out(shape)))


@dataclass(frozen=True)
class HeUniform:
    """Kaiming uniform initializer with variance 2 / fan_in, suited to ReLU (He et al. 2015)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_uniform(rng, shape, 2 / compute_fan_in_out(shape)[0])


@dataclass(frozen=True)
class HeNormal:
    """Kaiming normal initializer with variance 2 / fan_in, suited to ReLU (He et al. 2015)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_normal(rng, shape, 2 / compute_fan_in_out(shape)[0])


@dataclass(frozen=True)
class LecunUniform:
    """Uniform initializer with variance 1 / fan_in, which preserves the input variance (LeCun et al. 1998)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_uniform(rng, shape, 1 / compute_fan_in_out(shape)[0])


@dataclass(frozen=True)
class LecunNormal:
    """Normal initializer with variance 1 / fan_in, which preserves the input variance (LeCun et al. 1998)."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return _draw_normal(rng, shape, 1 / compute_fan_in_out(shape)[0])


@dataclass(frozen=True)
class Orthogonal:
    """Initializer that draws a random semi-orthogonal matrix (Saxe et al. 2014).

    The weight is treated as a matrix of shape (prod(shape[:-1]), shape[-1]). Correcting the signs of the QR
    decomposition makes the distribution uniform (Mezzadri 2007).

    Args:
        gain: Factor applied to the matrix.
    """

    gain: float = 1.0

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        if len(shape) < 2:
            raise InvalidValueError(
                f"Orthogonal() needs a weight of 2 or more axes; got shape {shape}. Use another initializer, such as "
                "RandomNormal."
            )
        rows, cols = math.prod(shape[:-1]), shape[-1]
        q, r = np.linalg.qr(rng.standard_normal((max(rows, cols), min(rows, cols))))
        q *= np.where(np.diagonal(r) < 0, -1.0, 1.0)
        return self.gain * (q if rows >= cols else q.T).reshape(shape)


@dataclass(frozen=True)
class Zeros:
    """Initializer that fills a parameter with zeros."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return np.zeros(shape)


@dataclass(frozen=True)
class Ones:
    """Initializer that fills a parameter with ones."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return np.ones(shape)


@dataclass(frozen=True)
class Constant:
    """Initializer that fills a parameter with `value`.

    Args:
        value: The number that every element starts with.
    """

    value: float

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return np.full(shape, float(self.value))


@dataclass(frozen=True)
class RandomNormal:
    """Normal initializer with mean 0 and the fixed standard deviation `std`.

    Args:
        std: Standard deviation. It must be finite and at least 0.
    """

    std: float = 0.05

    def __post_init__(self) -> None:
        check_not_negative("RandomNormal", "std", self.std)

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return self.rows(rng, 0, shape)

    def rows(self, rng: np.random.Generator, start: int, shape: Shape) -> Array:
        """Draw initial values for consecutive rows of a parameter, so that a large one can be filled in chunks.

        Args:
            rng: Random generator to draw the values from.
            start: Index of the chunk's first row. It does not affect this initializer.
            shape: Shape of the chunk.

        Returns:
            A float64 array of that shape.
        """
        return self.std * rng.standard_normal(shape)


@dataclass(frozen=True)
class Signs:
    """Initializer that draws +1 or -1 with equal probability."""

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return rng.integers(0, 2, shape) * 2.0 - 1.0


@dataclass(frozen=True)
class MemberUniform:
    """Initializer for the stacked dense weights of an ensemble, of shape (members, fan_in, units).

    Values are drawn uniformly between -1 / sqrt(fan_in) and 1 / sqrt(fan_in).
    """

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        limit = 1 / math.sqrt(shape[-2]) if len(shape) > 1 else 1.0
        return rng.uniform(-limit, limit, shape)


@dataclass(frozen=True)
class BlockwiseInitializer:
    """Initializer for a weight made of concatenated blocks, such as LSTM gates.

    `parts` is the number of blocks. Each block is drawn separately, with its own fan-out.
    """

    init: Initializer
    parts: int

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return np.concatenate([self.init(rng, (shape[0], shape[1] // self.parts)) for _ in range(self.parts)], axis=1)


@dataclass(frozen=True)
class PerPositionInitializer:
    """Initializer for shape (H, W, ...) that draws a separate weight for each spatial position."""

    init: Initializer

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        drawn = [self.init(rng, shape[2:]) for _ in range(shape[0] * shape[1])]
        return np.stack(drawn).reshape(shape)

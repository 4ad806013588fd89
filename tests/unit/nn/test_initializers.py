"""Initializers against their variances, bounds and orthogonality."""

from __future__ import annotations

import math
import pickle

import numpy as np
import pytest

from sparkdl.nn import initializers as init
from sparkdl.nn.layers.tabular import _CategoryEmbeddingInitializer
from tests.support.case_groups import within

DENSE, CONV = (300, 200), (3, 3, 40, 60)
FANS = {DENSE: (300, 200), CONV: (3 * 3 * 40, 3 * 3 * 60)}
VARIANCE = {  # from fan_in and fan_out, as the papers have it
    init.GlorotUniform(): lambda i, o: 2 / (i + o),
    init.GlorotNormal(): lambda i, o: 2 / (i + o),
    init.HeUniform(): lambda i, o: 2 / i,
    init.HeNormal(): lambda i, o: 2 / i,
    init.LecunUniform(): lambda i, o: 1 / i,
    init.LecunNormal(): lambda i, o: 1 / i,
    init.RandomNormal(0.3): lambda i, o: 0.09,
    init.Signs(): lambda i, o: 1.0,
}


def draw(initializer: init.GlorotUniform, shape: tuple[int, ...], seed: int = 0) -> np.ndarray:
    return initializer(np.random.default_rng(seed), shape)


@pytest.mark.parametrize(
    ("shape", "expected"),
    [(DENSE, FANS[DENSE]), (CONV, FANS[CONV]), ((7,), (1, 7)), ((), (1, 1)), ((0, 5), (1, 5))],
    ids=str,
)
def test_fan_in_and_fan_out_follow_shape(shape: tuple[int, ...], expected: tuple[int, int]) -> None:
    assert init.compute_fan_in_out(shape) == expected


@within("shape", [DENSE, CONV])
@within("initializer", VARIANCE)
def test_mean_and_variance(initializer: init.GlorotUniform, shape: tuple[int, ...]) -> None:
    a, variance = draw(initializer, shape), VARIANCE[initializer](*FANS[shape])
    # At least 60,000 draws: both estimates are within 4 standard errors.
    assert abs(a.mean()) < 4 * math.sqrt(variance / a.size)
    assert a.var() == pytest.approx(variance, rel=4 * math.sqrt(2 / a.size))


@pytest.mark.parametrize("initializer", [init.GlorotUniform(), init.HeUniform(), init.LecunUniform()], ids=repr)
def test_uniform_draws_fill_their_interval(initializer: init.GlorotUniform) -> None:
    limit = math.sqrt(3 * VARIANCE[initializer](*FANS[DENSE]))
    a = draw(initializer, DENSE)
    assert 0.999 * limit < a.max() <= limit
    assert -limit <= a.min() < -0.999 * limit


@pytest.mark.parametrize("shape", [(8, 5), (5, 8), (6, 6), (3, 3, 2, 7), (1, 1, 2, 7)], ids=str)
def test_orthogonal_gives_orthonormal_vectors(shape: tuple[int, ...]) -> None:
    a = draw(init.Orthogonal(gain=2.0), shape)
    assert a.shape == shape
    m = a.reshape(-1, shape[-1])
    gram = m.T @ m if len(m) >= shape[-1] else m @ m.T
    np.testing.assert_allclose(gram, 4 * np.eye(len(gram)), atol=1e-12)


def test_orthogonal_draws_both_orientations() -> None:
    signs = {round(np.linalg.det(draw(init.Orthogonal(), (2, 2), seed))) for seed in range(20)}
    assert signs == {-1, 1}


def test_orthogonal_rejects_vectors() -> None:
    with pytest.raises(ValueError, match=r"Orthogonal\(\) needs a weight of 2 or more axes; got shape \(4,\)"):
        draw(init.Orthogonal(), (4,))


def test_constant_initializers_fill_array() -> None:
    assert draw(init.Zeros(), (2, 2)).tolist() == [[0, 0], [0, 0]]
    assert draw(init.Ones(), (2,)).tolist() == [1, 1]
    assert draw(init.Constant(3), (2,)).tolist() == [3, 3]


@pytest.mark.parametrize("std", [-1.0, float("nan"), float("inf")])
def test_random_normal_rejects_invalid_std(std: float) -> None:
    with pytest.raises(ValueError, match=r"std .* at least 0"):
        init.RandomNormal(std)


OTHERS = [init.Orthogonal(), init.Constant(1), init.Zeros(), init.Ones()]


@within("initializer", [*VARIANCE, *OTHERS])
def test_initializers_compare_by_value(initializer: init.GlorotUniform) -> None:
    assert pickle.loads(pickle.dumps(initializer)) == initializer
    first, again = draw(initializer, (4, 3)), draw(initializer, (4, 3))
    assert first.dtype == np.float64
    assert np.array_equal(first, again)


def test_member_uniform_uses_per_member_fan_in() -> None:
    a = draw(init.MemberUniform(), (4, 25, 300))
    assert 0.19 < a.max() <= 0.2  # 1 / sqrt(25)
    assert -0.2 <= a.min() < -0.19
    assert set(draw(init.Signs(), (50,))) == {-1.0, 1.0}


@pytest.mark.parametrize("initializer", [init.RandomNormal(0.5), _CategoryEmbeddingInitializer(), init.GlorotUniform()])
def test_chunked_initialization_is_bitwise_identical(
    initializer: init.GlorotUniform, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = draw(initializer, (11, 3), 1).astype(np.float32)
    monkeypatch.setattr(init, "CHUNK_SIZE", 7)
    actual = np.empty((11, 3), np.float32)
    init.initialize_in_place(actual, initializer, np.random.default_rng(1))
    np.testing.assert_array_equal(actual, whole)

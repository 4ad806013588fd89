"""The contract of every layer in the catalogue: gradients, shapes, dtypes, purity and serialization."""

from __future__ import annotations

import copy
import json
import pickle
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import pytest

from sparkdl._base.typing import Array
from sparkdl.nn import BatchNorm, Ctx, Layout
from sparkdl.nn.codec import decode_layer, encode
from tests.catalogue import LAYERS, LayerCase
from tests.contract.shortcuts import assert_close
from tests.support.case_groups import within

ROWS = 5
each_mode = within("train", (True, False))


class Result(NamedTuple):
    y: Array
    dx: Array
    g: Array


class Subject:
    """A catalogue layer with all parameters randomized, including those normally initialized to 0 or 1."""

    def __init__(self, case: LayerCase) -> None:
        self.case, self.layer = case, case.layer
        self.layout = Layout(case.layer.declare_params(case.in_shape))
        self.rng = np.random.default_rng(7)
        self.vec = self.layout.init(self.rng, np.float64)
        self.vec += 0.1 * self.rng.standard_normal(self.vec.shape)
        self.vec[self.layout.num_trainable :] = 0.5 + self.rng.random(self.layout.size - self.layout.num_trainable)
        self._x, self._dy = self.draw_batch(ROWS)
        # The results for `batch()`, by training mode.
        self.expected = {train: self.run_read_only(train) for train in (True, False)}

    def draw_batch(self, rows: int) -> tuple[Array, Array]:
        """Draw a new x and dy."""
        x = self.case.make_x(self.rng, (rows, *self.case.in_shape)).astype(np.float64)
        return x, self.rng.standard_normal((rows, *self.infer_out_shape(x)))

    def infer_out_shape(self, x: Array) -> tuple[int, ...]:
        """Return the declared shape of a row's output. An axis that varies is as long as the longest row."""
        shape = tuple(self.layer.out_shape(self.case.in_shape))
        return (self.layer.measure_outputs(x).max(initial=1), *shape[1:]) if self.layer.has_varying_outputs else shape

    def batch(self) -> tuple[Array, Array]:
        """Copy the x and dy of the expected results."""
        return self._x.copy(), self._dy.copy()

    def astype(self, dtype: Any) -> Subject:
        """Return the subject with a copy of its parameters in the given dtype."""
        other = copy.copy(self)
        other.vec = self.vec.astype(dtype)
        return other

    def forward(self, vec: Array, x: Array, train: bool) -> tuple[Array, Any]:
        ctx = Ctx(train=train, rng=np.random.default_rng(3))  # the same draws in every pass
        return self.layer.forward(self.layout.view_by_layer(vec), x, ctx)

    def run(self, x: Array, dy: Array, train: bool = True, g: Array | None = None) -> Result:
        g = np.zeros_like(self.vec) if g is None else g
        y, cache = self.forward(self.vec, x, train)
        dx = self.layer.backward(
            self.layout.view_by_layer(self.vec), cache, dy, self.layout.view_by_layer(g), Ctx(train=train)
        )
        return Result(y, dx, g)

    def run_read_only(self, train: bool) -> Result:
        """Run on `batch()`, and check that the layer modifies neither its inputs nor its parameters."""
        frozen = self.astype(np.float64)
        x, dy = self.batch()
        for array in (x, dy, frozen.vec):
            array.flags.writeable = False
        result = frozen.run(x, dy, train)
        assert all(map(np.array_equal, (x, dy, frozen.vec), (self._x, self._dy, self.vec)))
        return result


def assert_same_slope(numeric: float, analytic: float) -> None:
    assert abs(numeric - analytic) <= 1e-6 * max(1.0, abs(numeric)), f"numeric {numeric!r}, analytic {analytic!r}"


CHECKS: list[Callable[..., None]] = []


def check(clause: Callable[..., None]) -> Callable[..., None]:
    """Add a clause to the contract. A layer's clauses run as one test, so that they can share its subject."""
    CHECKS.append(clause)
    return clause


@pytest.mark.parametrize("case", LAYERS, ids=lambda case: case.id)
def test_layer_meets_the_contract(case: LayerCase) -> None:
    subject = Subject(case)
    for clause in CHECKS:
        clause(s=subject)


@check
@each_mode
def input_gradient_is_the_adjoint(s: Subject, train: bool) -> None:
    dx, eps = s.expected[train].dx, 1e-6
    if s.case.discrete:
        assert not dx.any()
        return
    x, u = s.batch()
    v = np.where(x == s.case.mark, 0, s.rng.standard_normal(x.shape))  # a perturbed mask value no longer masks
    up, down = (s.forward(s.vec, x + e * v, train)[0] for e in (eps, -eps))
    assert_same_slope(np.vdot(u, (up - down) / (2 * eps)), np.vdot(dx, v))


@check
@each_mode
def parameter_gradient_is_the_adjoint(s: Subject, train: bool) -> None:
    n, eps = s.layout.num_trainable, 1e-6
    if n == 0:
        return
    x, u = s.batch()
    v = np.zeros_like(s.vec)
    v[:n] = s.rng.standard_normal(n)
    up, down = (s.forward(s.vec + e * v, x, train)[0] for e in (eps, -eps))
    assert_same_slope(np.vdot(u, (up - down) / (2 * eps)), np.vdot(s.expected[train].g[:n], v[:n]))


@check
@each_mode
def outputs_are_bitwise_equal_without_cache(s: Subject, train: bool) -> None:
    x, _ = s.batch()
    y, _ = s.layer.forward(s.layout.view_by_layer(s.vec), x, Ctx(train=train, rng=np.random.default_rng(3), keep=False))
    assert y.tobytes() == s.expected[train].y.tobytes()


def assert_finite_with_declared_shapes(s: Subject, result: Result, x: Array) -> None:
    assert result.y.shape == (len(x), *s.infer_out_shape(x))
    assert result.dx.shape == (len(x), *s.case.in_shape)
    assert np.isfinite(result.y).all()
    assert np.isfinite(result.dx).all()


@check
@each_mode
def output_and_gradient_shapes_match_declaration(s: Subject, train: bool) -> None:
    assert_finite_with_declared_shapes(s, s.expected[train], s.batch()[0])
    x, dy = s.draw_batch(1)
    assert_finite_with_declared_shapes(s, s.run(x, dy, train), x)


@check
@each_mode
def empty_batch_adds_no_gradient(s: Subject, train: bool) -> None:
    before = s.rng.standard_normal(s.layout.size)
    x, dy = s.draw_batch(0)
    result = s.run(x, dy, train, before.copy())
    assert_finite_with_declared_shapes(s, result, x)
    assert np.array_equal(result.g, before)


@check
def gradients_are_added(s: Subject) -> None:
    before = s.rng.standard_normal(s.layout.size)
    after = s.run(*s.batch(), g=before.copy()).g
    assert_close(after, before + s.expected[True].g, rtol=1e-12, atol=1e-12)


@check
@each_mode
def parameters_get_the_same_gradient_where_dx_is_not_wanted(s: Subject, train: bool) -> None:
    x, dy = s.batch()
    g = np.zeros_like(s.vec)
    _, cache = s.forward(s.vec, x, train)
    s.layer.backward(s.layout.view_by_layer(s.vec), cache, dy, s.layout.view_by_layer(g), Ctx(train=train, dx=False))
    assert np.array_equal(g, s.expected[train].g)
    assert all(map(np.array_equal, (x, dy), s.batch()))


@check
def rows_are_independent_in_evaluation(s: Subject) -> None:
    x, _ = s.batch()
    parts = [s.forward(s.vec, part, train=False)[0] for part in np.split(x, [1, 3])]
    assert_close(s.expected[False].y, np.concatenate(parts), rtol=1e-12, atol=1e-12)


@check
@each_mode
def float32_stays_float32(s: Subject, train: bool) -> None:
    x, dy = (array.astype(np.float32) for array in s.batch())
    y, dx, _ = s.astype(np.float32).run(x, dy, train)
    assert (y.dtype, dx.dtype) == (np.float32, np.float32)
    if not train:  # in training, dropout draws other masks in another dtype
        assert_close(y, s.expected[train].y, rtol=1e-4, atol=1e-4)
        assert_close(dx, s.expected[train].dx, rtol=1e-4, atol=1e-4)


def strided(a: Array) -> list[Array]:
    """Arrays equal to a that are not contiguous: every other element of a larger one, reversed, and axes swapped."""
    wide = np.full((*a.shape[:-1], 2 * a.shape[-1]), np.nan, a.dtype)
    wide[..., ::2] = a
    tall = np.full((2 * len(a), *a.shape[1:]), np.nan, a.dtype)
    tall[::2] = a
    return [wide[..., ::2], tall[::2], a[:, ::-1].copy()[:, ::-1], a.T.copy().T]


@check
@within("how", range(4))  # the last axis, rows, reversed, transposed
def strides_do_not_matter(s: Subject, how: int) -> None:
    x, dy = s.batch()
    for got, expected in zip(s.run(strided(x)[how], strided(dy)[how]), s.expected[True], strict=True):
        assert_close(got, expected, rtol=1e-12, atol=1e-12)


@check
def layers_are_hashable_and_pickle_small(s: Subject) -> None:
    pickled = pickle.dumps(s.layer)
    restored = pickle.loads(pickled)
    assert restored == s.layer
    assert hash(restored) == hash(s.layer)
    assert len(pickled) < 4096
    with pytest.raises((AttributeError, TypeError)):
        s.layer.anything = 1


@check
def layers_round_trip_through_json(s: Subject) -> None:
    data = json.loads(json.dumps(encode(s.layer)))
    assert decode_layer(data) == s.layer


@check
def multiply_adds_are_counted(s: Subject) -> None:
    madds = s.layer.count_multiply_adds(s.case.in_shape)
    assert isinstance(madds, int)
    names = {name.split("/")[-1] for name in s.layer.declare_params(s.case.in_shape)}
    assert (madds > 0) == any(name.startswith(("W", "U")) for name in names)  # weight matrices, not embeddings


NORMS = [case for case in LAYERS if isinstance(case.layer, BatchNorm)]


@pytest.mark.parametrize("case", NORMS, ids=lambda case: case.id)
@within("rows", [1, 2, 5])
def test_buffers_get_rows_times_their_new_value(case: LayerCase, rows: int) -> None:
    s = Subject(case)
    x, dy = s.draw_batch(rows)
    added, old = s.layout.view_by_layer(s.run(x, dy).g), s.layout.view_by_layer(s.vec)
    values, kept = x.reshape(-1, x.shape[-1]), case.layer.momentum
    mean = kept * old["mean"] + (1 - kept) * values.mean(axis=0)
    var = kept * old["var"] + (1 - kept) * values.var(axis=0, ddof=1) if len(values) > 1 else old["var"]
    np.testing.assert_allclose(added["mean"], rows * mean, rtol=1e-12)
    np.testing.assert_allclose(added["var"], rows * var, rtol=1e-12)

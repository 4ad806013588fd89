"""The pooling of event histories."""

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import split_histories
from sparkdl.ops import events as plain
from sparkdl.ops.fast import events as compiled

LENGTHS = np.array([3, 0, 1, 40, 0])


def draw_events(rng):
    """Draw events with two distances, three numbers and two of seven categories."""
    count = LENGTHS.sum()
    return np.float32(np.hstack([rng.random((count, 2)), rng.normal(size=(count, 3)), rng.integers(0, 7, (count, 2))]))


@pytest.mark.parametrize(("dim", "heads"), [(16, 5), (32, 19)])
def test_the_kernels_agree_with_numpy(dim, heads):
    rng = np.random.default_rng(0)
    shapes = (4, dim), (7, dim), (3, heads), (5, heads, dim), (5, heads)
    U, E, rates, dsums, dtotals = (rng.standard_normal(shape, np.float32) for shape in shapes)
    arguments = draw_events(rng), np.append(0, LENGTHS.cumsum()), U, E, np.abs(rates)
    for name, more in (("pool_events", ()), ("pool_events_grad", (dsums, dtotals))):
        expected = getattr(plain, name).__wrapped__(*arguments, *more)
        for found, wanted in zip(getattr(compiled, name)(*arguments, *more), expected, strict=True):
            np.testing.assert_allclose(found, wanted, rtol=1e-3, atol=1e-3)


def test_gradients_match_finite_differences():
    rng = np.random.default_rng(0)
    layer = nn.EventPooling(3, [3, 4], has_age=True, matches=1, dim=4)
    x = np.array(split_histories(draw_events(rng), LENGTHS), object)[:, None]
    p = {name: rng.normal(size=spec.shape) for name, spec in layer.declare_params((1,)).items()}
    y, cache = layer.forward(p, x, nn.Ctx())
    dy = rng.normal(size=y.shape)
    g = {name: np.zeros_like(value) for name, value in p.items()}
    layer.backward(p, cache, dy, g, nn.Ctx())
    assert not y[LENGTHS == 0].any()
    for name, value in p.items():
        step = 1e-6 * rng.normal(size=value.shape)
        high, low = (layer.forward({**p, name: value + sign * step}, x, nn.Ctx())[0] for sign in (1, -1))
        assert np.vdot(dy, high - low) / 2 == pytest.approx(np.vdot(g[name], step), rel=1e-4)


def test_an_index_outside_the_table_is_refused():
    layer = nn.EventPooling(0, [7])
    p = {name: np.zeros(spec.shape, np.float32) for name, spec in layer.declare_params((1,)).items()}
    with pytest.raises(ValueError, match=r"indices in 0\.\.6; got 7"):
        layer.forward(p, np.array([[7.0]]), nn.Ctx())

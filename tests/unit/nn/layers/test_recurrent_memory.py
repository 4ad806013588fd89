"""Recurrent layers under a memory budget: equal gradients, bounded memory and little recomputation."""

import functools
import math
import tracemalloc
from collections import Counter
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.nn import GRU, LSTM, Ctx, Dense, Layout, Sequential, SimpleRNN
from sparkdl.nn.layers._time_segments import MemoryBudget, plan_segments


def prepare(layer, rows, steps):
    """Return parameters, zero gradients and their flat vector, and an input with padding."""
    rng = np.random.default_rng(0)
    layout = Layout(layer.declare_params((steps, 1)))
    grad = np.zeros(layout.size)
    x = rng.standard_normal((rows, steps, 1))
    x[0, steps // 2 :] = 9
    return layout.view_by_layer(layout.init(rng, np.float64)), layout.view_by_layer(grad), grad, x


def train_context():
    return Ctx(train=True, rng=np.random.default_rng(1))


def count_runs(start, stop, budget):
    """Count how often each step runs forward."""
    runs = Counter(range(start, stop))
    for segment in plan_segments(start, stop, None, budget):
        if segment.is_recomputed:
            runs += count_runs(segment.start, segment.stop, segment.budget)
    return runs


@functools.cache
def search_exhaustively(steps, slots, step_slots):
    """Return the least total of forward steps, and the least runs of one step, over all placements of states."""
    if steps * step_slots <= slots:
        return steps, 1
    totals, depths = [math.inf], [math.inf]
    for first in range(1, steps if slots > step_slots else 0):
        before = search_exhaustively(first, slots, step_slots)
        after = search_exhaustively(steps - first, slots - 1, step_slots)
        totals.append(first + before[0] + after[0])
        depths.append(max(1 + before[1], after[1]))
    return min(totals), min(depths)


@pytest.mark.parametrize("step_slots", [1, 2, 5])
@pytest.mark.quick_sample
def test_plan_against_exhaustive_search(step_slots):
    for slots in range(step_slots + 1, 13):
        for steps in range(1, 25):
            runs = count_runs(0, steps, MemoryBudget(8 * slots, 8, 8 * step_slots))
            total, depth = search_exhaustively(steps, slots, step_slots)
            assert max(runs.values()) == depth
            assert total <= runs.total() <= 1.1 * total


@pytest.mark.parametrize(
    "plain",
    [
        SimpleRNN(4, 2, truncate=1, recompute=True),
        GRU(4, 2, mask_value=9.0, dropout=0.3, return_sequences=True),
        GRU(4, 2, bidirectional=True, truncate=7, return_sequences=True),
        LSTM(4, 2, bidirectional=True, mask_value=9.0, dropout=0.3),
    ],
)
@pytest.mark.quick_sample
def test_budget_changes_no_gradient(plain):
    results = []
    for memory_mb in (None, 0.013, 1):
        layer = replace(plain, memory_mb=memory_mb)
        p, g, grad, x = prepare(layer, 3, 40)
        y, cache = layer.forward(p, x, train_context())
        # The second backward pass finds a cache that the first has emptied.
        results.append([y, *(layer.backward(p, cache, np.cos(y), g, train_context()) for _ in range(2)), grad])
    for result in results[1:]:
        for actual, expected in zip(result, results[0], strict=True):
            np.testing.assert_allclose(actual, expected, rtol=1e-10, atol=1e-13)


def measure_peak_mb(layer, steps):
    p, g, _, x = prepare(layer, 32, steps)
    ctx = replace(train_context(), dx=False)
    layer.backward(p, layer.forward(p, x[:, :2], ctx)[1], np.ones((32, *layer.out_shape((2, 1)))), g, ctx)  # compiles
    tracemalloc.start()
    y, cache = layer.forward(p, x, ctx)
    layer.backward(p, cache, y, g, ctx)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 2**20


@pytest.mark.parametrize(
    "layer",
    [
        SimpleRNN(32, 3, truncate=1),
        GRU(32, 2, mask_value=9.0, dropout=0.3),
        GRU(32, bidirectional=True),
        LSTM(32, 2),
    ],
)
@pytest.mark.quick_sample
def test_peak_memory_is_within_the_budget(layer):
    steps = 64
    inputs_and_masks_mb = steps * 32 * (2 * 8 + 1 + 32 * (layer.dropout > 0)) / 2**20
    assert measure_peak_mb(layer, steps) > 2
    assert measure_peak_mb(replace(layer, memory_mb=1), steps) < 1 + inputs_and_masks_mb


@pytest.mark.parametrize("memory_mb", [0, -1, math.nan, math.inf, True, "1"])
def test_invalid_budget(memory_mb):
    with pytest.raises(ValueError, match="memory_mb"):
        LSTM(4, memory_mb=memory_mb)


def test_too_small_budget_stops_training_but_not_prediction():
    layer = LSTM(4, memory_mb=0.001)
    p, _, _, x = prepare(layer, 8, 5)
    with pytest.raises(ValueError, match=r"memory_mb=0.001.* 8 rows.* 0\.007\b"):
        layer.forward(p, x, train_context())
    expected = LSTM(4).forward(p, x, Ctx())[0]
    np.testing.assert_allclose(layer.forward(p, x, Ctx())[0], expected)
    np.testing.assert_allclose(replace(layer, memory_mb=0.007).forward(p, x, train_context())[0], expected)


@pytest.mark.long
def test_fit_and_saved_model(tmp_path):
    x = np.random.default_rng(0).standard_normal((32, 30))
    rows = pa.table({"x": x.tolist(), "y": (x[:, -1] > 0).astype(int)})
    spec = sparkdl.DataSpec("x", "y", shape=(30, 1), dtype="float64")
    training = {"epochs": 2, "batch_size": 8, "dtype": "float64", "dashboard": False}
    plain, limited = (
        sparkdl.fit(rows, Sequential([GRU(4, 2, dropout=0.2, memory_mb=mb), Dense(2)]), spec, training=training)
        for mb in (None, 0.02)
    )
    np.testing.assert_allclose(limited.params, plain.params, rtol=1e-8)
    limited.save(tmp_path / "model")
    assert sparkdl.load(tmp_path / "model").model.net == limited.model.net != plain.model.net

"""Test that replicas with and without numba make identical optimizer updates."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl import optim
from sparkdl.compiled import use_compiled_kernels
from sparkdl.nn import Layout, ParamSpec, Zeros
from tests.catalogue import OPTIMIZERS, OptimizerCase


@pytest.mark.parametrize("case", [pytest.param(c, id=c.id) for c in OPTIMIZERS])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_compiled_update_is_bitwise_identical_to_numpy(case: OptimizerCase, dtype: str) -> None:
    ends = []
    for on in (False, True):
        rng = np.random.default_rng(0)
        params = rng.standard_normal(1003).astype(dtype)
        state = case.optimizer.init(params)
        with use_compiled_kernels(on):
            for _ in range(5):
                grad = rng.standard_normal(1003).astype(dtype)
                case.optimizer.step(params, grad, state, 0.013, ())
        ends.append((params, state))
    (plain, slots), (fast, fast_slots) = ends
    assert plain.tobytes() == fast.tobytes()
    assert {n: a.tobytes() for n, a in slots.items()} == {n: a.tobytes() for n, a in fast_slots.items()}


@pytest.mark.parametrize("kind", [optim.SGD, optim.Adam, optim.AdamW])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("compiled", [False, True])
def test_each_parameter_group_is_updated_as_by_its_own_optimizer(kind, dtype, compiled):
    shapes = {"body/W": (9, 5), "body/b": (5,), "head/W": (5, 7), "head/b": (7,)}
    options = {"body/W": (1.0, 0.1), "body/b": (1.0, 0.0), "head/W": (3.0, 0.1), "head/b": (3.0, 0.0)}
    layout = Layout({name: ParamSpec(shape, Zeros()) for name, shape in shapes.items()})
    start, *grads = np.random.default_rng(0).standard_normal((4, layout.size)).astype(dtype)

    def train(at, lr, segments, **arguments):
        optimizer, params = kind(lr, 0.9, **arguments), start[at].copy()
        state = optimizer.init(params)
        for grad in grads:
            optimizer.step(params, grad[at].copy(), state, lr, segments)
        return params

    with use_compiled_kernels(compiled):
        together = train(slice(None), 0.013, layout.segments, weight_decay=0.1, rates={"head/*": 3})
    for segment in layout.segments:
        at, (multiplier, decay) = slice(segment.start, segment.stop), options[segment.name]
        with use_compiled_kernels(False):
            assert together[at].tobytes() == train(at, 0.013 * multiplier, (), weight_decay=decay).tobytes()

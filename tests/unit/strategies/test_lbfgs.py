"""L-BFGS against SciPy, across worker counts and across checkpoints."""

import math

import numpy as np
import pytest
from scipy.optimize import LbfgsInvHessProduct, minimize
from scipy.special import log_softmax, softmax

import sparkdl
from sparkdl import nn
from sparkdl.backends.base import TaskSlots
from sparkdl.errors import ConfigError
from sparkdl.optim.lbfgs import CurvatureHistory, LineSearchTrial, search_strong_wolfe
from sparkdl.strategies import LBFGS
from tests.contract.shortcuts import untimed_allreduce as untimed_allreduce
from tests.support.callbacks import Does
from tests.support.reference import blobs, mlp

pytestmark = pytest.mark.usefixtures("one_core", "untimed_allreduce")

ROWS = blobs(1500, weights=True)  # more than one chunk on one worker
FEW_ROWS = ROWS[:90]
THROUGH = pytest.mark.parametrize("through", ["peers", "driver"])


def train(strategy, net=None, epochs=8, workers=3, data=ROWS, dtype="float64", **options):
    spec = sparkdl.DataSpec(features=("features",), label="label", weight="weight")
    training = sparkdl.Training(epochs=epochs, dtype=dtype)
    return sparkdl.fit(data, net or mlp(), spec, strategy=strategy, training=training, workers=workers, **options)


@pytest.mark.parametrize(("through", "dtype", "atol"), [("peers", "float64", 1e-6), ("driver", "float32", 2e-3)])
@pytest.mark.long
def test_reaches_scipy_optimum_of_regularized_logistic_regression(through, dtype, atol):
    x, y, w = (np.array(ROWS[name].to_pylist()) for name in ("features", "label", "weight"))

    def logits(theta):
        return x @ theta[:18].reshape(6, 3) + theta[18:]

    def objective(theta):
        losses = -log_softmax(logits(theta), axis=1)[np.arange(len(y)), y]
        return np.average(losses, weights=w) + 0.005 * theta[:18] @ theta[:18]

    best = minimize(objective, np.zeros(21), method="BFGS", jac="3-point", tol=1e-10)
    model = train(LBFGS(l2=0.01, tol=0, through=through), [nn.Dense(3)], epochs=200, dtype=dtype)
    assert "converged" in model.stop_reason
    assert model.updates == len(model.history) < 60
    assert model.history["objective"][-1] == pytest.approx(best.fun, abs=atol**2)
    np.testing.assert_allclose(model.predict(x), softmax(logits(best.x), axis=1), atol=atol)


@pytest.fixture(scope="module")
def one():
    return train(LBFGS(), epochs=4, workers=1, valid=ROWS)


@THROUGH
def test_three_workers_equal_one(through, one):
    three = train(LBFGS(through=through), epochs=4)
    np.testing.assert_allclose(three.params, one.params, atol=1e-10)
    np.testing.assert_allclose(three.history["loss"], one.history["val_loss"], atol=1e-10)
    assert (np.diff(three.history["loss"]) < 0).all()


@THROUGH
def test_resume_is_bitwise_identical(through, tmp_path):
    def train_until(epochs, **options):
        return train(LBFGS(history=2, through=through), epochs=epochs, workers=2, data=FEW_ROWS, **options)

    checkpoints = sparkdl.CheckpointPlan(str(tmp_path))
    train_until(3, checkpoints=checkpoints)
    resumed = train_until(5, checkpoints=checkpoints)
    assert resumed.updates == 2
    np.testing.assert_array_equal(resumed.params, train_until(5).params)


def test_converged_fit_does_not_continue(tmp_path):
    checkpoints = sparkdl.CheckpointPlan(str(tmp_path))
    first, second = (train(LBFGS(tol=0.1), workers=2, checkpoints=checkpoints) for _ in range(2))
    assert 0 == second.updates < first.updates < 8


def test_too_few_slots_fall_back_to_lbfgs_on_the_driver():
    assert LBFGS(l2=1).plan(4, TaskSlots(2)) == (LBFGS(l2=1, through="driver"), 4)


@pytest.mark.parametrize("layer", [nn.Dropout(0.1), nn.Sequential((nn.BatchNorm(),))], ids=["dropout", "nested"])
def test_stochastic_layer_is_rejected_before_data_is_read(layer):
    with pytest.raises(ConfigError, match=r"LBFGS .* dropout"):
        train(LBFGS(), [layer, nn.Dense(3)], data="absent.parquet")


def test_custom_stochastic_layer_is_rejected():
    with pytest.raises(ConfigError, match="draws random numbers"):
        train(LBFGS(), [Does(lambda ctx: ctx.train and ctx.rng.random()), nn.Dense(3)])


def test_direction_matches_scipy_inverse_hessian_product():
    rng = np.random.default_rng(0)
    s, gradient = rng.normal(size=(5, 7)), rng.normal(size=7)
    y = s * rng.uniform(1, 9, 7)
    history = CurvatureHistory(np.zeros((3, 7)), np.zeros((3, 7)), np.zeros(3))
    for pair in [*zip(s, y, strict=True), (s[0], -y[0])]:  # the last pair has negative curvature
        history.append(*pair)
    scale = s[-1] @ y[-1] / (y[-1] @ y[-1])  # SciPy starts from the identity
    expected = -scale * LbfgsInvHessProduct(s[-3:], scale * y[-3:]).matvec(gradient)
    np.testing.assert_allclose(history.compute_direction(gradient), expected)


@pytest.mark.parametrize("minimum", [1e-3, 0.3, 0.505, 1, 500])
def test_line_search_satisfies_strong_wolfe_conditions(minimum):
    def probe(step):
        u = step / minimum - 1
        return (
            LineSearchTrial(step, math.cosh(u), math.sinh(u) / minimum)
            if u < 50
            else LineSearchTrial(step, math.nan, math.nan)
        )

    start = probe(0.0)
    point = search_strong_wolfe(probe, start, 20)
    assert point.value <= start.value + 1e-4 * point.step * start.slope
    assert abs(point.slope) <= 0.9 * abs(start.slope)

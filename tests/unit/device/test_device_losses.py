"""The losses on a device, against NumPy's sums and gradients."""

import functools
import importlib
import inspect
import pkgutil
from dataclasses import dataclass

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from sparkdl import nn  # noqa: E402
from sparkdl.device.lowering import find_lowering, run_loss  # noqa: E402
from sparkdl.device.passes import to_numpy  # noqa: E402
from sparkdl.nn.operators.program import Argument, Step  # noqa: E402
from tests.catalogue import LOSSES  # noqa: E402
from tests.support import device_losses as apps  # noqa: E402
from tests.support.device_losses import assert_stays_on_device, run_batch  # noqa: E402
from tests.support.devices import relative_error  # noqa: E402

pytestmark = pytest.mark.long

ROWS = 12


@dataclass(frozen=True)
class _Quartic(nn.MSE):
    def compute_losses_and_grads(self, z, y):
        return (z - y) ** 4, 4 * (z - y) ** 3


@dataclass(frozen=True)
class _CountsRows(nn.Loss):
    target = "classes"

    def forward(self, z, y):
        return z[np.arange(len(z)), y] ** 2 * len(z)


def differentiate_outputs(loss, z, y, w, c):
    z = z.detach().requires_grad_()
    total, weight = run_loss(loss, z, y, w, c)
    assert total.shape == weight.shape == ()
    return total.detach(), weight.detach(), *torch.autograd.grad(total, z)


def _assert_matches(loss, z, y, *, is_on_host=False):
    function = functools.partial(differentiate_outputs, loss)
    weights = np.random.default_rng(1).random(len(z)) * (np.arange(len(z)) != 1)
    for w, dtype, tolerance in ((None, float, 1e-9), (weights, float, 1e-9), (weights, np.float32, 1e-4)):
        actual, c = run_batch(function, z.astype(dtype), y, w)
        for value, expected in zip(actual, loss(z.astype(dtype), y, w), strict=True):
            assert relative_error(to_numpy(value), expected) < tolerance
        assert bool(c.on_host) == is_on_host
        assert all(bool(holds) for holds, _ in c.checks)


@pytest.mark.parametrize("case", LOSSES, ids=lambda case: case.id)
def test_a_loss_matches_numpy(case):
    rng = np.random.default_rng(0)
    z, y = rng.standard_normal((ROWS, *case.out_shape)), case.make_targets(rng, ROWS)
    _assert_matches(case.loss, z, y, is_on_host=isinstance(case.loss, nn.FunctionLoss))
    if not isinstance(case.loss, nn.FunctionLoss | nn.GraphLoss):  # a graph needs autocast, which "meta" lacks
        for w in (None, np.ones(ROWS)):
            assert_stays_on_device(functools.partial(differentiate_outputs, case.loss), z, y, w)


@pytest.mark.parametrize(
    ("loss", "draw"),
    [
        (apps.FORECAST_LOSS, apps.draw_forecasts),
        (apps.FORECAST_LOSS, functools.partial(apps.draw_forecasts, has_simple=False)),
        (apps.DENOISING_LOSS, apps.draw_denoised),
    ],
)
def test_the_loss_of_an_application_matches_numpy(loss, draw):
    z, y = draw(np.random.default_rng(0), ROWS)
    _assert_matches(loss, z, y)
    assert_stays_on_device(functools.partial(differentiate_outputs, loss), z, y, None)


def test_every_built_in_loss_has_a_lowering():
    for module in pkgutil.iter_modules(nn.losses.__path__, "sparkdl.nn.losses."):
        importlib.import_module(module.name)
    kinds = [nn.Loss]
    for kind in kinds:
        kinds += kind.__subclasses__()
    concrete = {kind for kind in kinds[1:] if kind.__module__.startswith("sparkdl.") and not inspect.isabstract(kind)}
    assert {kind for kind in concrete if find_lowering(kind) is None} == {nn.FunctionLoss}


_MULTI_TASK = nn.MultiTask(
    (nn.BinaryCrossEntropy(), nn.SoftmaxCrossEntropy()), names=("a", "b"), widths=(1, 3), units=(1.0, 2.0)
)


@pytest.mark.parametrize(
    ("loss", "z", "y"),
    [
        (nn.MAE(), [[1.0], [0.0]], [1.0, 2.0]),
        (nn.Quantile(0.9), [[1.0], [0.0]], [1.0, 2.0]),
        (nn.BinaryCrossEntropy(), [[0.0], [200.0], [-200.0]], [1.0, 0.0, 0.5]),
        (nn.Poisson(), [[40.0], [0.0], [-40.0]], [1.0, 0.0, 2.0]),
        (nn.Tweedie(2.0), [[1.0], [0.0], [-40.0]], [1.0, 3.0, 2.0]),
        (nn.Focal(0.5), [[200.0, 0.0], [1.0, 0.0], [0.0, 2.0]], [0, 1, 1]),
        (nn.Triplet(), [[1.0, 1.0, 1.5], [0.0, 1.0, 0.0], [2.0, 2.0, 2.0]], [0.0, 0.0, 0.0]),
        (nn.CosineDistance(), [[0.0, 0.0], [1.0, 2.0], [1e-5, 0.0]], [[1.0, 2.0], [0.0, 0.0], [1.0, 1.0]]),
        (nn.KLDivergence(), [[1.0, 2.0], [0.0, 1.0]], [[0.0, 1.0], [0.3, 0.7]]),
        (nn.InBatchContrastive(), [[[0.0, 0.0], [1.0, 2.0]], [[1.0, 0.0], [0.0, 0.0]]], [[1.0, 2.0], [3.0, 4.0]]),
        (nn.SoftmaxCrossEntropy(-1), [[1.0, 2.0], [0.0, 1.0], [np.nan, 0.0]], [0, 1, -1]),
        (nn.PerStep(), [[[1.0, 2.0], [-np.inf, 0.0]]], [[0, -100, 1]]),
        (nn.PerStep(), [[[1.0, 2.0]]], [[-100]]),
        (nn.Standardized(nn.MSE(), (1.7e9,), (1.0,)), [[0.5], [0.1]], [1.7e9 + 1, 1.7e9]),
        (_MULTI_TASK, [[1.0, 2.0, 0.0, 1.0]] * 3, [[np.nan, 2.0], [1.0, np.nan], [0.0, 3.0]]),
    ],
    ids=lambda value: type(value).__name__,
)
def test_kinks_zeros_and_missing_labels_follow_numpy(loss, z, y):
    _assert_matches(loss, np.array(z), np.array(y))


@pytest.mark.parametrize(
    ("loss", "out_shape", "y"),
    [
        (nn.MemberMean(_Quartic()), (3, 1), [0.5, 1.0, 2.0]),
        (nn.Standardized(_Quartic(), (1.0,), (2.0,)), (1,), [0.5, 1.0, 2.0]),
        (nn.PerStep(_CountsRows()), (2, 3), [[0, -100], [2, 1], [-100, 1]]),
    ],
)
def test_a_users_loss_inside_a_wrapper_runs_on_the_host(loss, out_shape, y):
    _assert_matches(loss, np.random.default_rng(0).standard_normal((3, *out_shape)), np.array(y), is_on_host=True)


def test_a_loss_of_whole_masks_gives_unlabeled_pixels_no_gradient():
    steps = [
        Step("scores", "reshape", ("%z", (-1, 12))),
        Step("squares", "mul", ("%scores", "%scores")),
        Step("first", "sum", ("%squares", (1,), False)),
        Step("second", "sum", ("%y", (1, 2), False)),
        Step("loss", "mul", ("%first", "%second")),
        Step("weight", "ones_like", ("%loss", None)),
    ]
    inputs = [Argument("z", (2, 2, 3)), Argument("y", (2, 3))]
    graph = nn.OperatorGraph(inputs, [Argument("loss", ()), Argument("weight", ())], [], steps)
    loss = nn.PerPixel(nn.GraphLoss(graph, (2, 3), target="classes"), channels_first=True)
    rng = np.random.default_rng(0)
    _assert_matches(loss, rng.standard_normal((4, 2, 2, 3)), rng.integers(-1, 2, (4, 2, 3)))


@pytest.mark.parametrize(
    ("loss", "width", "y"),
    [
        (nn.SoftmaxCrossEntropy(), 2, [2]),
        (nn.SoftmaxCrossEntropy(-100, (1.0, 2.0)), 2, [-1]),
        (nn.Focal(), 2, [2]),
        (nn.Hinge(), 2, [-1]),
        (nn.BinaryCrossEntropy(), 1, [2.0]),
        (nn.BinaryCrossEntropy(), 1, [np.nan]),
        (nn.BinaryHinge(), 1, [0.5]),
        (nn.KLDivergence(), 2, [[0.5, 0.6]]),
        (nn.Poisson(), 1, [-1.0]),
        (nn.Tweedie(2.0), 1, [0.0]),
    ],
)
def test_an_invalid_target_fails_a_check_of_the_pass(loss, width, y):
    z = np.zeros((1, width))
    with pytest.raises(ValueError, match=r"targets|Labels|probabilities"):
        loss(z, np.array(y), None)
    _, c = run_batch(functools.partial(differentiate_outputs, loss), z, np.array(y), None)
    assert not all(bool(holds) for holds, _ in c.checks)


@pytest.mark.parametrize(
    ("loss", "y", "w", "message"),
    [
        (nn.MSE(), np.zeros(2), None, "equal shape"),
        (nn.MSE(), np.zeros((1, 2)), None, "one target for each row"),
        (nn.MSE(), np.zeros((2, 2)), np.ones(1), "Sample weights"),
        (nn.SoftmaxCrossEntropy(), np.array([0.5, 1.0]), None, "integer labels"),
    ],
)
def test_targets_that_would_broadcast_or_round_are_refused(loss, y, w, message):
    with pytest.raises(ValueError, match=message):
        run_batch(functools.partial(differentiate_outputs, loss), np.zeros((2, 2)), y, w)

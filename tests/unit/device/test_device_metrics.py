"""The sums of the training metrics on a device, against those of `MetricSet.update`."""

import functools
from dataclasses import dataclass

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from sparkdl import nn  # noqa: E402
from sparkdl.apps.anomalies.metrics import ReconstructionError  # noqa: E402
from sparkdl.apps.forecasting.loss import MASE, IntervalCoverage  # noqa: E402
from sparkdl.apps.recommendation.ranking import RankMetric  # noqa: E402
from sparkdl.data.threshold import DecisionThreshold  # noqa: E402
from sparkdl.device.metrics import create_metric_sums  # noqa: E402
from sparkdl.device.passes import to_numpy  # noqa: E402
from sparkdl.train import metrics as m  # noqa: E402
from sparkdl.train.metrics.loss_ratio import LossRatio  # noqa: E402
from sparkdl.train.metrics.metric_set import MetricSet, default_metrics  # noqa: E402
from tests.catalogue import LOSSES, METRICS  # noqa: E402
from tests.support import device_losses as apps  # noqa: E402
from tests.support.device_losses import assert_stays_on_device, run_batch  # noqa: E402

pytestmark = pytest.mark.long

ROWS = 40


def _assert_matches(metrics, z, y):
    function = create_metric_sums(metrics)
    weights = np.random.default_rng(1).random(len(z)) * (np.arange(len(z)) != 1)
    for w in (None, weights):
        expected = metrics.create_accumulator()
        metrics.update(expected, z, y, w, known=(0.0, 0.0))
        actual, c = run_batch(function, z, y, w)
        np.testing.assert_allclose(to_numpy(actual), expected[3:], rtol=1e-8, atol=1e-9, strict=True)
        assert all(bool(holds) for holds, _ in c.checks)
    single, _ = run_batch(function, z.astype(np.float32), y, None)
    assert (single.dtype, single.shape) == (torch.float64, actual.shape)
    if len(actual):
        assert_stays_on_device(function, z.astype(np.float32), y, weights)


def _assert_case_matches(case, metrics, rows=ROWS, **options):
    rng = np.random.default_rng(0)
    z, y = rng.standard_normal((rows, *case.out_shape)), case.make_targets(rng, rows)
    _assert_matches(MetricSet(case.loss, metrics, case.out_shape, **options), z, y)


def _find(cases, name):
    return next(case for case in cases if case.id == name)


@pytest.mark.parametrize("case", [case for case in METRICS if case.id != "recall_at_k"], ids=lambda case: case.id)
def test_a_metric_matches_numpy(case):
    _assert_case_matches(case, [case.metric])


@pytest.mark.parametrize("case", [case for case in LOSSES if case.id != "sampled_softmax"], ids=lambda case: case.id)
def test_the_default_metrics_of_a_loss_match_numpy(case):
    _assert_case_matches(case, default_metrics(case.loss))


@pytest.mark.parametrize("positive", [0, 1])
@pytest.mark.parametrize("name", ["accuracy-logit", "accuracy-multi-label", "auc"])
def test_tags_and_the_positive_class_follow_numpy(name, positive):
    metrics = [m.F1("binary"), m.Precision("macro"), m.Recall("micro"), m.AUC(), m.LogLoss(), m.Accuracy()]
    _assert_case_matches(_find(METRICS, name), metrics, positive=positive)


def test_many_pixels_are_counted_in_several_histograms():
    _assert_case_matches(_find(METRICS, "mean_iou-masks"), [m.MeanIoU(), m.ConfusionMatrix()], rows=400)


def test_r2_is_centered_for_large_targets():
    rng = np.random.default_rng(0)
    metrics = MetricSet(nn.Standardized(nn.MSE(), (1e6,), (1.0,)), [m.R2()], (1,))
    _assert_matches(metrics, rng.standard_normal((ROWS, 1)), 1e6 + rng.standard_normal(ROWS))


def test_several_labels_are_scored_on_the_rows_that_have_them():
    losses = nn.BinaryCrossEntropy(), nn.SoftmaxCrossEntropy(), nn.Standardized(nn.MSE(), (5.0,), (2.0,))
    loss = nn.MemberMean(nn.MultiTask(losses, names=("a", "b", "c"), widths=(1, 3, 1), units=(1.0, 1.0, 1.0)))
    rng = np.random.default_rng(0)
    y = np.where(rng.random((ROWS, 3)) < 0.3, np.nan, rng.integers((2, 4, 9), size=(ROWS, 3)))
    metrics = MetricSet(loss, [LossRatio(), m.Accuracy(), m.F1(), m.AUC(), m.R2(), m.MeanAbsoluteError()], (2, 5))
    _assert_matches(metrics, rng.standard_normal((ROWS, 2, 5)), y)


def test_entities_follow_all_tagging_schemes():
    tags = ("O", "B-A", "I-A", "E-A", "S-A", "B-O", "L-B", "U-B", "B", "NOUN")
    rng = np.random.default_rng(0)
    y = rng.integers(-2, len(tags), (300, 9))
    z = rng.standard_normal((300, 8, len(tags))) + 2 * (y[:, :8, None] == np.arange(len(tags)))
    _assert_matches(MetricSet(nn.PerStep(tags=tags), [m.EntityF1(), m.Accuracy()], z.shape[1:]), z, y)


def _draw_ranks(rng, rows):
    return 20 * rng.random((rows, 3)), rng.integers(0, 20, rows).astype(float)


_WEIGHTS = apps.FORECAST_LOSS.weights
_FORECAST_METRICS = MASE(weights=_WEIGHTS), MASE(of_baseline=True), IntervalCoverage(weights=_WEIGHTS)
_RANK_METRICS = RankMetric(), RankMetric("hit_rate"), RankMetric(k=None), RankMetric(is_baseline=True)


@pytest.mark.parametrize(
    ("loss", "metrics", "draw"),
    [
        (apps.FORECAST_LOSS, _FORECAST_METRICS, apps.draw_forecasts),
        (apps.FORECAST_LOSS, _FORECAST_METRICS, functools.partial(apps.draw_forecasts, has_simple=False)),
        (apps.DENOISING_LOSS, [ReconstructionError()], apps.draw_denoised),
        (nn.SampledSoftmax(), _RANK_METRICS, _draw_ranks),
    ],
)
def test_the_metrics_of_an_application_match_numpy(loss, metrics, draw):
    z, y = draw(np.random.default_rng(0), ROWS)
    _assert_matches(MetricSet(loss, metrics, z.shape[1:]), z, y)


@dataclass(frozen=True)
class _OwnAccuracy(m.Accuracy):
    def update(self, acc, z, pred, y, w):
        acc += 1


@dataclass(frozen=True)
class _OwnPredictions(nn.SoftmaxCrossEntropy):
    def to_predictions(self, z):
        return -z


@pytest.mark.parametrize(
    "metrics",
    [
        MetricSet(nn.SoftmaxCrossEntropy(), [m.LogLoss(), _OwnAccuracy()], (2,)),
        MetricSet(nn.SoftmaxCrossEntropy(), [m.RecallAtK(1)], (2,)),
        MetricSet(nn.MemberMean(_OwnPredictions()), [m.Accuracy()], (3, 2)),
        MetricSet(nn.SoftmaxCrossEntropy(), [m.Accuracy()], (2,), threshold=DecisionThreshold(0.2, 1)),
        MetricSet(nn.SoftmaxCrossEntropy(), [m.Accuracy()], (2,)).allow_unseen(("a", "b")),
        MetricSet(nn.MSE(), [m.R2()], (2,), targets=("a", "b")),
    ],
)
def test_other_metrics_are_left_to_the_host(metrics):
    assert create_metric_sums(metrics) is None

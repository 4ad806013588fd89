"""The losses that `fit` converts equal PyTorch's in value and gradient."""

from __future__ import annotations

import json
from functools import partial

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn as tnn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

from sparkdl.errors import ConfigError  # noqa: E402
from sparkdl.interop.torch.losses import import_loss  # noqa: E402
from sparkdl.nn.codec import decode_loss, encode  # noqa: E402
from sparkdl.nn.losses.probing import Targets  # noqa: E402

RNG = np.random.default_rng(0)
WEIGHT = torch.tensor([0.5, 2.0, 0.0], dtype=torch.float64)
LOGITS = RNG.normal(size=(6, 3))
PIXELS = RNG.normal(size=(6, 3, 2, 2))
CLASSES = np.array([0, 1, 2, 1, 1, 0])
SHARES = RNG.dirichlet(np.ones(3), 6)
SATURATED = np.vstack([SHARES[:5], [0.0, 1.0, 1.0]])


class Focal(tnn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("alpha", WEIGHT)

    def forward(self, z, y):
        ce = F.cross_entropy(z, y, reduction="none")
        return (self.alpha[y] * (1 - torch.exp(-ce)) ** 2 * ce).mean()


def cox(z, y):
    risks = z[y.argsort(), 0]
    return (risks.logcumsumexp(0) - risks).mean()


def rank_pairs(z, y):
    return (F.softplus(z[:, :1] - z[:, 0]) * (y[:, None] < y).tril()).mean()


CASES = {
    "classes": (tnn.CrossEntropyLoss(WEIGHT, ignore_index=0, label_smoothing=0.1), LOGITS, CLASSES),
    "soft": (tnn.CrossEntropyLoss(WEIGHT, label_smoothing=0.1), LOGITS, SHARES),
    "pixels": (
        tnn.CrossEntropyLoss(WEIGHT, ignore_index=255, label_smoothing=0.1),
        PIXELS,
        RNG.choice([0, 1, 2, 255], (6, 2, 2)),
    ),
    "nll": (partial(F.nll_loss, weight=WEIGHT), LOGITS, CLASSES),
    "logits": (tnn.BCEWithLogitsLoss(WEIGHT, pos_weight=WEIGHT + 1), 30 * LOGITS, SHARES),
    "probabilities": (tnn.BCELoss(), SATURATED, SHARES.round()),
    "mse": (F.mse_loss, LOGITS, SHARES),
    "l1": (tnn.L1Loss(), LOGITS, SHARES),
    "huber": (tnn.HuberLoss(delta=0.3), LOGITS, SHARES),
    "smooth_l1": (tnn.SmoothL1Loss(beta=0.3), LOGITS, SHARES),
    "poisson": (tnn.PoissonNLLLoss(full=True), LOGITS, RNG.poisson(2, (6, 3)) * 1.0),
    "kl": (tnn.KLDivLoss(reduction="batchmean"), LOGITS, SATURATED),
    "soft_margin": (tnn.MultiLabelSoftMarginLoss(), LOGITS, SHARES.round()),
    "multi_margin": (tnn.MultiMarginLoss(), LOGITS, CLASSES),
    "module": (Focal(), LOGITS, CLASSES),
    "column": (lambda z, y: ((z[:, 0] - y) ** 2).mean(), LOGITS[:, :1], SHARES[:, 0]),
    "sorted": (cox, LOGITS[:, :1], SHARES[:, 0]),
    "pairs": (rank_pairs, LOGITS, SHARES[:, 0]),
    "gaussian_nll": (lambda z, y: F.gaussian_nll_loss(z[:, 0], y, z[:, 1].exp(), True, 0.9), LOGITS, SHARES[:, 0]),
    "gaussian": (lambda z, y: (z[:, 1] + (z[:, 0] - y) ** 2 / z[:, 1].exp()).mean(), LOGITS, SHARES[:, 0]),
}


@pytest.mark.parametrize("name", CASES)
def test_value_and_gradient_after_a_round_trip(name):
    function, z, y = CASES[name]
    outputs = torch.tensor(z, requires_grad=True)
    expected = function(outputs, torch.tensor(y))
    expected.backward()
    imported = import_loss(function, outputs.detach(), Targets(y.shape[1:]))
    loss = decode_loss(json.loads(json.dumps(encode(imported), allow_nan=False)))
    assert (loss.target == "classes") == (y is CLASSES)
    total, weight, dz = loss(z, y, None)
    np.testing.assert_allclose(total / weight, expected.item(), rtol=1e-6)
    np.testing.assert_allclose(dz / weight, outputs.grad, rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (partial(F.l1_loss, reduction="none"), 'reduction="none"'),
        (lambda z, y: F.mse_loss(z, y) + tnn.Parameter(torch.ones(())), "trainable parameters"),
        (tnn.NLLLoss(), r"outputs of shape \(3,\) per row with labels of shape \(3,\)"),
    ],
)
def test_a_loss_that_would_be_misread_is_refused(loss, message):
    with pytest.raises(ConfigError, match=message):
        import_loss(loss, torch.zeros(2, 3), Targets((3,)))


@pytest.mark.parametrize("label", [-1, 3])
def test_a_pixel_class_out_of_range_is_an_error(label):
    loss = import_loss(tnn.CrossEntropyLoss(), torch.tensor(PIXELS), Targets((2, 2)))
    with pytest.raises(ValueError, match=rf"integers in 0\.\.2; got {label}"):
        loss(PIXELS, np.full((6, 2, 2), float(label)), None)

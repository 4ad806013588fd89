"""Common patterns in PyTorch modules train as in PyTorch, and `fit` stops for those that do not."""

from __future__ import annotations

import copy
import logging
import random
import resource

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl.errors import ConfigError  # noqa: E402
from sparkdl.nn.operators.registry import OPERATORS  # noqa: E402
from tests.support.torch_training import Net, assert_trained_alike, fit, list_warnings, to_table  # noqa: E402

X, Y = torch.randn(2, 8, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def run_under(context):
    def forward(net, x):
        with context():
            features = net.a(x)
        return net.b(features.clone())

    return Net(forward)


def write_to_views(net, x):
    h = net.a(x)
    left = h[:, :2]
    h.mul_(2)
    left.add_(1)
    h.view(-1, 2, 2).transpose_(1, 2)[:, 0].neg_()
    x = x.clone()
    x[:, 3].gt_(0)
    return net.b(h + x) + left.sum(1, keepdim=True)


def mask_with_smallest_float(net, x):
    h = net.a(x)[:, None, :, None].expand(-1, -1, -1, 4)
    mask = (x[:, None, :, None] + x[:, None, None] > 1) * torch.finfo(x.dtype).min
    return net.b(F.scaled_dot_product_attention(h, h, h, mask)[:, 0, :, 0].detach()) + net.a(x)


def track_mean(net, x):
    if net.training:
        net.mean.lerp_(x.mean(0), 0.5)
    return net.a(x - net.mean)


class FrozenStatistics(nn.Sequential):
    def train(self, mode=True):
        super().train(mode)
        self[1].eval()
        return self


class MergingAdapter(nn.Linear):
    """A frozen layer with a trainable difference, which is added to the weight in evaluation mode."""

    def __init__(self):
        super().__init__(4, 4)
        self.requires_grad_(False)
        self.delta = nn.Parameter(torch.full((4, 4), 0.5))
        self.is_merged = False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.weight.data += -self.delta.data if mode else self.delta.data
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return super().forward(x) + (0 if self.is_merged else F.linear(x, self.delta))


PATTERNS = {
    "no_grad": lambda: run_under(torch.no_grad),
    "inference_mode": lambda: run_under(torch.inference_mode),
    "detach": lambda: Net(lambda net, x: net.b(net.a(x).detach())),
    "merging adapter": MergingAdapter,
    "merged adapter": lambda: MergingAdapter().eval(),
    "train override": lambda: FrozenStatistics(nn.Linear(4, 4), nn.BatchNorm1d(4)),
    "views": lambda: Net(write_to_views),
    "double": lambda: Net(lambda net, x: net.a(((x.double() + 1e9) % 3).float())),
    "half": lambda: Net(lambda net, x: net.a(x.half().float()) + net.b(x.bfloat16().float())),
    "smallest float": lambda: Net(mask_with_smallest_float),
    "non-persistent buffer": lambda: Net(track_mean, mean=nn.Buffer(torch.zeros(4), persistent=False)),
    "checkpoint": lambda: Net(lambda net, x: checkpoint(net.b, net.a(x), use_reentrant=False)),
    "reentrant checkpoint": lambda: Net(lambda net, x: checkpoint(net.b, net.a(x), use_reentrant=True)),
}


@pytest.mark.parametrize("name", PATTERNS)
def test_a_pattern_trains_and_predicts_as_in_pytorch(name, caplog):
    module = PATTERNS[name]()
    model = fit(module, X, Y, F.mse_loss, optimizer=sparkdl.optim.SGD(0.1, weight_decay=0.1, exclude_vectors=False))
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(X), Y), weight_decay=0.1)
    module.eval()
    np.testing.assert_allclose(model.predict(to_table({"x": X})), module(X).detach(), atol=1e-4)
    torch.testing.assert_close(model.to_torch()(X), module(X), rtol=0, atol=1e-4)


KINKS = {
    "atan2": lambda x: torch.atan2(x, 2 * x.flip(1)),
    "sinc": torch.sinc,
    "norms": lambda x: torch.stack([x.norm(p, dim=1) for p in (0.5, 1, 1.5, 2)], 1),
    "other norms": lambda x: torch.stack([x.norm(p, dim=1) for p in (3, -1, torch.inf, -torch.inf)], 1),
    "normalize": lambda x: F.normalize(x, 3, eps=1.0),
}


@pytest.mark.parametrize("name", KINKS)
def test_the_gradient_at_zero_is_that_of_pytorch(name):
    x = X.clone()
    x[5] = 0
    x[6, 1] = 0
    module = Net(lambda net, x: KINKS[name](x * net.a.bias))
    model = fit(module, x, Y, F.mse_loss, training={"verify_import": False})
    assert_trained_alike(model, module, lambda: F.mse_loss(module(x), Y))


def test_the_module_and_the_global_generators_are_unchanged():
    def forward(net, x):
        net.seen.append(x)
        return net.b(net.parts(x))

    module = Net(forward, parts=nn.Sequential(MergingAdapter(), nn.BatchNorm1d(4), nn.Dropout()), seen=[])
    module.b.bias.grad = gradient = torch.ones(4)
    state = copy.deepcopy(module.state_dict())
    generators = torch.get_rng_state().tolist(), random.getstate()
    fit(module, X, Y, F.mse_loss)
    torch.testing.assert_close(module.state_dict(), state, rtol=0, atol=0)
    assert (torch.get_rng_state().tolist(), random.getstate()) == generators
    assert (module.seen, module.parts[0].is_merged, module.b.weight.grad) == ([], False, None)
    assert module.b.bias.grad is gradient
    assert all(part.training for part in module.modules())


def test_the_logger_of_a_module_is_no_part_of_its_state():
    from sparkdl.interop.torch.isolation import isolate

    with isolate(Net(None, log=logging.getLogger("net"))):
        created = logging.getLogger("net.imported_lazily")
    assert logging.getLogger(created.name) is created


def test_a_loss_draws_new_random_numbers_in_each_step():
    def loss(scores, y):
        return (scores.gather(1, torch.randint(50, (len(y), 1)))[:, 0] - y) ** 2

    module = nn.Linear(4, 50)
    model = fit(module, X, Y[:, 0], loss, training={"epochs": 40})
    assert (model.state_dict()["bias"] != module.bias).sum() >= 45


def test_random_layers_cause_no_false_alarm(caplog):
    def forward(net, x):
        h = net.layer(torch.stack([x, net.a(x)], 1)).mean(1)
        return net.b(h + torch.randn_like(h)) * (torch.rand(len(x), 1) < 0.8) + h[torch.randperm(len(x))]

    fit(Net(forward, layer=nn.TransformerEncoderLayer(4, 2, 8, 0.3, batch_first=True)), X, Y, F.mse_loss)
    assert not list_warnings(caplog)


def test_gradients_that_cancel_cause_no_false_alarm():
    assert fit(nn.Linear(4, 4), X, Y, lambda z, y: (z.softmax(1).sum(1) * y[:, 0]).mean()).updates == 2


class CountsSteps(Net):
    def forward(self, x):
        self.steps.append(1)
        return self.a(x) / (1 + len(self.steps))


def scale_a_gradient():
    net = Net(lambda net, x: net.b(net.a(x)))
    net.b.bias.register_hook(lambda gradient: 2 * gradient)
    return net


def share_memory():
    net = Net(lambda net, x: net.b(net.a(x)))
    net.b.weight.data = net.a.weight.data
    return net


def count_in_a_buffer(net, x):
    net.steps.append(1)
    net.total += len(net.steps)
    return net.a(x)


def differ_in_evaluation(net, x):
    return net.a(x) if net.training or torch.compiler.is_exporting() else -net.a(x)


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: CountsSteps(None, steps=[]), r"step 2 its output differs.*return self.a\(x\) / "),
        (scale_a_gradient, r"gradient of b\.bias differs by 50 %"),
        (share_memory, r"a\.weight and b\.weight share their memory"),
        (lambda: Net(count_in_a_buffer, steps=[], total=nn.Buffer(torch.zeros(()))), "new value of total"),
        (lambda: Net(differ_in_evaluation), "in evaluation mode its output differs by 200 %"),
    ],
)
def test_a_difference_stops_the_fit_and_is_named(build, message):
    with pytest.raises(ConfigError, match=f"(?s){message}"):
        fit(build(), X, Y, F.mse_loss)


def test_a_large_network_is_verified_too():
    module = nn.Sequential(nn.Linear(4, 1500), nn.ReLU(), nn.Linear(1500, 1500), nn.ReLU(), nn.Linear(1500, 4))
    assert fit(module, X, Y, F.mse_loss).updates == 2
    module[2].weight.register_hook(torch.neg)
    with pytest.raises(ConfigError, match=r"gradient of 2\.weight differs by 200 %"):
        fit(module, X, Y, F.mse_loss)


def test_a_keyword_overrides_the_verification():
    with pytest.raises(ConfigError, match=r"training\.verify_import"):
        fit(scale_a_gradient(), X, Y, F.mse_loss)
    assert fit(scale_a_gradient(), X, Y, F.mse_loss, training={"verify_import": False}).updates == 2


def test_a_wrong_operator_is_found_at_its_source_line(monkeypatch):
    def forward(net, x):
        h = net.a(x)
        h = h.sin()
        return net.b(h)

    monkeypatch.setitem(OPERATORS, "sin", OPERATORS["tanh"])
    with pytest.raises(ConfigError, match=r"h = h\.sin\(\)"):
        fit(Net(forward), X, Y, F.mse_loss)


def test_state_that_a_loss_reads_is_verified_too():
    def forward(net, x):
        net.penalty = net.a(x).square().mean()
        return net.b(x)

    net = Net(forward, penalty=0)
    with pytest.raises(ConfigError, match="its loss is"):
        fit(net, X, Y, lambda z, y: F.mse_loss(z, y) + net.penalty)


def test_probing_a_loss_takes_no_memory_in_proportion_to_the_vocabulary():
    from sparkdl.fitting.arguments.function_losses import _convert_for_outputs
    from sparkdl.nn.losses.probing import Targets

    def loss(logits, labels):
        return F.cross_entropy(logits.flatten(0, 1), labels.flatten())

    peak_kb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    assert _convert_for_outputs(loss, [(500, 200_000)], None, Targets((500,))).target_shape == (500,)
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - peak_kb < 200_000  # one row of logits has 400 MB

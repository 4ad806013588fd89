"""PyTorch's optimizers, schedulers and weight files as arguments of a fit, against PyTorch's own training."""

from __future__ import annotations

import contextlib
import copy
import pickle

import numpy as np
import pandas as pd
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402
from torch.optim import SGD, Adagrad, Adam, AdamW, NAdam, RMSprop  # noqa: E402
from torch.optim import lr_scheduler as lrs  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl import DataSpec, optim  # noqa: E402
from sparkdl.errors import ConfigError, ModelFormatError  # noqa: E402
from sparkdl.strategies import AllReduce  # noqa: E402
from sparkdl.tuning import search  # noqa: E402

# All rows are equal, so that PyTorch needs no knowledge of the shuffling.
X = torch.tensor([[0.5, -1.5]], dtype=torch.float64)
Y = torch.tensor([[2.0]], dtype=torch.float64)
ROWS = pd.DataFrame({"a": [0.5] * 12, "b": -1.5, "y": 2.0})
SPEC = DataSpec(["a", "b"], "y")
EPOCHS = 4
STEPS = 3  # per epoch
TOTAL = EPOCHS * STEPS
TRAINING = {"epochs": EPOCHS, "batch_size": 4, "dtype": "float64", "dashboard": False}


def build_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(2, 3), nn.Tanh(), nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1)).double()


def split(net, **head):
    """Return three groups, which interleave and leave out 2.weight."""
    return [
        {"params": [net[0].weight, net[2].bias], "lr": 0.003},
        {"params": net[4].parameters(), **head},
        {"params": [net[0].bias], "weight_decay": 0.0},
    ]


def fit(net, rows=ROWS, spec=SPEC, **options):
    return sparkdl.fit(rows, net, spec, **{"loss": F.mse_loss, "training": TRAINING, "workers": 1, **options})


def train_with_torch(net, optimizer, schedule=None, x=X):
    options = schedule if isinstance(schedule, dict) else {"scheduler": schedule}
    scheduler = options["scheduler"]
    for step in range(1, TOTAL + 1):
        optimizer.zero_grad()
        F.mse_loss(net(x), Y).backward()
        optimizer.step()
        if isinstance(scheduler, lrs.ReduceLROnPlateau):
            if step % STEPS == 0:
                scheduler.step(F.mse_loss(net(x), Y).item())
        elif scheduler and (options.get("interval") != "epoch" or step % STEPS == 0):
            scheduler.step()


def assert_same_weights(model, net):
    torch.testing.assert_close(dict(model.state_dict()), dict(net.state_dict()), rtol=0, atol=1e-9)


def warm_up_with_transformers(optimizer):
    return pytest.importorskip("transformers.optimization").get_cosine_schedule_with_warmup(optimizer, 3, TOTAL)


def chain(optimizer):
    parts = [lrs.LinearLR(optimizer, 0.1, total_iters=3), lrs.CosineAnnealingLR(optimizer, 9, eta_min=0.002)]
    return lrs.SequentialLR(optimizer, parts, [3])


def adamw(net):
    return AdamW(split(net, betas=(0.5, 0.9), eps=1e-3, weight_decay=0.3), 0.02)


def one_cycle(optimizer):
    return lrs.OneCycleLR(optimizer, [0.01, 0.05, 0.02], TOTAL)


def alternate(optimizer):
    return {"scheduler": lrs.LambdaLR(optimizer, [lambda s: 1, lambda s: s % 2, lambda s: 0]), "interval": "step"}


def plateau(optimizer):
    return lrs.ReduceLROnPlateau(optimizer, "min", 0.5, 0, 0.9, cooldown=1, min_lr=[0.002, 0, 0])


CASES = {
    "sgd": (lambda n: SGD(split(n, momentum=0.8, nesterov=True), 0.02, weight_decay=0.1), lambda o: None),
    "adam": (lambda n: Adam(n.parameters(), 0.02, weight_decay=0.1), warm_up_with_transformers),
    "adamw": (adamw, chain),
    "adadelta": (lambda n: torch.optim.Adadelta(split(n, rho=0.5), 0.7, eps=1e-3, weight_decay=0.1), chain),
    "adagrad": (lambda n: Adagrad(split(n, eps=1e-3), 0.05, weight_decay=0.1), chain),
    "rmsprop": (
        lambda n: RMSprop(split(n, centered=True, momentum=0.5, alpha=0.8), 0.01, weight_decay=0.1),
        lambda o: {"scheduler": lrs.StepLR(o, 1, 0.5), "interval": "epoch"},
    ),
    "cycled beta": (adamw, one_cycle),
    "cycled momentum": (lambda n: SGD(n[4].parameters(), 0.1), lambda o: lrs.CyclicLR(o, 0, 0.05, 4)),
    "lambdas": (
        adamw,
        alternate,
    ),
    "plateau": (adamw, plateau),
}


@pytest.mark.parametrize("case", CASES)
def test_the_weights_follow_pytorch(case, caplog):
    net = build_net()
    optimizer = CASES[case][0](net)
    schedule = CASES[case][1](optimizer)
    specs = []
    model = fit(net, optimizer=optimizer, schedule=schedule, valid=ROWS, on_start=specs.append)
    train_with_torch(net, optimizer, schedule)  # which also needs the caller's objects unchanged
    assert_same_weights(model, net)
    assert b"torch" not in pickle.dumps((specs[0].optimizer, specs[0].schedule))
    assert "schedul" not in caplog.text


@pytest.mark.parametrize(
    "strategy", [AllReduce(shard_optimizer=True), "tree_aggregate", {"name": "parameter_server", "staleness": 0}]
)
def test_two_workers_follow_pytorch(strategy):
    net = build_net()
    scheduler = one_cycle(adamw(net))
    model = fit(net, schedule=scheduler, workers=2, strategy=strategy)
    train_with_torch(net, scheduler.optimizer, scheduler)
    assert_same_weights(model, net)


@pytest.mark.parametrize("updates", ["auto", "sparse"])
def test_unused_rows_of_a_large_embedding_decay_unless_updates_are_sparse(updates):
    net = nn.Sequential(nn.Embedding(200_000, 2), nn.Linear(2, 1)).double()
    before = net[0].weight.detach().clone()
    optimizer = AdamW([{"params": net[0].parameters()}, {"params": net[1].parameters(), "lr": 0.1}], 0.01)
    scheduler = lrs.OneCycleLR(optimizer, [0.1, 0.2], TOTAL)
    training = TRAINING | {"embedding_updates": updates}
    model = fit(net, ROWS.assign(a=0), DataSpec(["a"], "y"), schedule=scheduler, training=training)
    train_with_torch(net, optimizer, scheduler, torch.tensor([0]))
    if updates == "sparse":
        net[0].weight.data[1:] = before[1:]
    assert_same_weights(model, net)


@pytest.mark.parametrize("build", [one_cycle, plateau])
def test_a_resumed_fit_follows_pytorch_and_rejects_another_scheduler(build, tmp_path):
    net = build_net()
    scheduler = build(adamw(net))
    fit(net, schedule=scheduler, valid=ROWS, checkpoints=tmp_path, training=TRAINING | {"epochs": 2})
    with pytest.raises(ConfigError, match=r"another run.*schedule"):
        fit(net, schedule=lrs.OneCycleLR(adamw(net), 0.5, TOTAL), valid=ROWS, checkpoints=tmp_path)
    model = fit(net, schedule=scheduler, valid=ROWS, checkpoints=tmp_path)
    train_with_torch(net, scheduler.optimizer, scheduler)
    assert model.updates == TOTAL // 2
    assert_same_weights(model, net)


def test_a_searched_rate_scales_all_groups():
    net = build_net()
    options = {"loss": F.mse_loss, "training": TRAINING, "valid": ROWS, "sampler": "grid"}
    result = search(ROWS, net, SPEC, {"optimizer.lr": [0.002]}, schedule=lrs.LinearLR(adamw(net)), **options)
    optimizer = adamw(net)
    for group in optimizer.param_groups:
        group["lr"] /= 10
    train_with_torch(net, optimizer, lrs.LinearLR(optimizer))
    assert_same_weights(result.model, net)
    assert "lr = 0.002" in result.to_toml()


def test_an_estimator_follows_pytorch_and_its_model_is_saved(spark, tmp_path):
    from sparkdl.ml import NeuralNetworkRegressionModel, NeuralNetworkRegressor

    net = build_net()
    optimizer = adamw(net)
    schedule = {"scheduler": lrs.ExponentialLR(optimizer, 0.5), "interval": "epoch"}
    options = {"optimizer": optimizer, "schedule": schedule, "training": TRAINING, "numWorkers": 2}
    estimator = NeuralNetworkRegressor(network=net, featuresCol=["a", "b"], labelCol="y", loss=F.mse_loss, **options)
    estimator.fit(spark.createDataFrame(ROWS)).save(str(tmp_path / "model"))
    train_with_torch(net, optimizer, schedule)
    assert_same_weights(NeuralNetworkRegressionModel.load(str(tmp_path / "model")).trained, net)


@pytest.mark.parametrize("decoupled", [False, True])
def test_nadam_trains_as_in_pytorch(decoupled):
    net = build_net()
    optimizer = NAdam(split(net, betas=(0.5, 0.9)), 0.02, weight_decay=0.1, decoupled_weight_decay=decoupled)
    model = fit(net, optimizer=optimizer)
    train_with_torch(net, optimizer)
    # PyTorch keeps its product of momenta in float32.
    torch.testing.assert_close(dict(model.state_dict()), dict(net.state_dict()), rtol=0, atol=1e-7)


def test_a_new_adagrad_has_no_state_to_lose(caplog):
    net = build_net()
    fit(net, optimizer=Adagrad(net.parameters()))
    assert "earlier steps" not in caplog.text


@pytest.mark.parametrize(
    ("create", "is_doubtful"),
    [(lambda o: lrs.ExponentialLR(o, 0.95), True), (lambda o: lrs.CosineAnnealingLR(o, 300), False)],
)
def test_a_rate_that_vanishes_early_needs_an_interval(create, is_doubtful):
    net = build_net()
    optimizer = SGD(net.parameters(), 0.01)
    training = TRAINING | {"epochs": 5, "batch_size": 1}
    refusal = pytest.raises(ConfigError, match="a thousandfold after 135 of 300")
    with refusal if is_doubtful else contextlib.nullcontext():
        fit(net, pd.concat([ROWS] * 5), optimizer=optimizer, schedule=create(optimizer), training=training)


class Lookalike(SGD):
    pass


def after_warm_up_is_attached(net):
    return {"optimizer": lrs.LambdaLR(adamw(net), lambda step: step / 5).optimizer}


REFUSED = {
    "Adamax": lambda n: {"optimizer": torch.optim.Adamax(n.parameters())},
    'strategy="lbfgs"': lambda n: {"optimizer": torch.optim.LBFGS(n.parameters())},
    "lr_decay=0.1": lambda n: {"optimizer": Adagrad(n.parameters(), lr_decay=0.1)},
    "initial_accumulator_value=1": lambda n: {"optimizer": Adagrad(n.parameters(), initial_accumulator_value=1)},
    "momentum_decay=0.1": lambda n: {"optimizer": NAdam(n.parameters(), momentum_decay=0.1)},
    "cycle_momentum=False": lambda n: {"schedule": lrs.OneCycleLR(NAdam(n.parameters()), 0.1, TOTAL)},
    "Lookalike": lambda n: {"optimizer": Lookalike(n.parameters())},
    "amsgrad=True": lambda n: {"optimizer": Adam(split(n, amsgrad=True))},
    "dampening=0.1": lambda n: {"optimizer": SGD(n.parameters(), momentum=0.9, dampening=0.1)},
    "maximize=True": lambda n: {"optimizer": RMSprop(n.parameters(), maximize=True)},
    "eps": lambda n: {"optimizer": Adam(n.parameters(), eps=0)},
    "6 of 6 do not": lambda n: {"optimizer": Adam(copy.deepcopy(n).parameters())},
    "pass schedule=scheduler": after_warm_up_is_attached,
    "created for": lambda n: {"optimizer": optim.Adam(), "schedule": one_cycle(adamw(n))},
    "'batch'": lambda n: {"schedule": {"scheduler": one_cycle(adamw(n)), "interval": "batch"}},
    "'frequency'": lambda n: {"schedule": {"scheduler": one_cycle(adamw(n)), "frequency": 2}},
    "needs a metric": lambda n: {"schedule": lrs.ReduceLROnPlateau(adamw(n), "max")},
    "12 steps": lambda n: {"schedule": lrs.OneCycleLR(adamw(n), 0.1, 5)},
    ">= 0": lambda n: {"schedule": lrs.LambdaLR(adamw(n), lambda step: 1 - step / 5)},
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_cannot_be_reproduced_is_refused(message):
    net = build_net()
    with pytest.raises(ConfigError, match=message):
        fit(net, **REFUSED[message](net))


def test_misplaced_arguments_are_refused():
    net = build_net()
    with pytest.raises(ConfigError, match="Pass that module"):
        fit("mlp", optimizer=adamw(net))
    with pytest.raises(TypeError, match="instance"):
        fit(net, optimizer=Adam)
    with pytest.raises(TypeError, match="as schedule="):
        fit(net, optimizer=one_cycle(adamw(net)))
    with pytest.raises(TypeError, match="got a list"):
        fit(net, schedule=[one_cycle(adamw(net))])
    with pytest.raises(ConfigError, match="SequentialLR"):
        fit(net, schedule=optim.WarmUp(3, then=one_cycle(adamw(net))))


def test_state_hooks_and_doubtful_schedulers_are_reported(caplog):
    net = build_net()
    optimizer = adamw(net)
    train_with_torch(net, optimizer)
    with pytest.raises(ConfigError, match='"interval": "epoch"'):
        fit(net, schedule=lrs.CosineAnnealingLR(optimizer, EPOCHS))
    assert "state from earlier steps" in caplog.text
    with pytest.raises(ConfigError, match="has a scheduler"):
        fit(net, optimizer=optimizer)
    hooked = adamw(net)
    hooked.register_step_post_hook(lambda *_: None)
    with pytest.raises(ConfigError, match="step hooks"):
        fit(net, optimizer=hooked)


def build_normalized(outputs=1):
    return nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, outputs))


def read_initial_weights(path):
    """Fit with all but the last bias frozen."""
    return fit(build_normalized(), weights=path, freeze=["*", "!2.bias"]).state_dict()


@pytest.mark.parametrize(
    ("name", "wrap"),
    [("w.pt", lambda state: state), ("w.pth", lambda state: {"epoch": 3, "model_state_dict": state})],
)
def test_a_state_dict_file_gives_the_initial_weights(name, wrap, tmp_path):
    source = build_normalized().bfloat16()
    source(torch.randn(5, 2).bfloat16())
    torch.save(wrap(source.state_dict()), tmp_path / name)
    actual = read_initial_weights(tmp_path / name)
    for key, expected in source.float().state_dict().items():
        assert key == "2.bias" or np.array_equal(actual[key], expected), key


def test_a_state_dict_may_have_another_head(tmp_path, caplog):
    source = build_normalized(outputs=5)
    torch.save(source.state_dict(), tmp_path / "w.pt")
    assert torch.equal(read_initial_weights(tmp_path / "w.pt")["0.weight"].float(), source[0].weight)
    assert "2.weight (5, 3)" in caplog.text


def test_a_constant_that_differs_in_the_file_is_refused(tmp_path):
    net = build_normalized()
    net.register_buffer("order", torch.arange(3))
    torch.save(net.state_dict(), tmp_path / "same.pt")
    torch.save(net.state_dict() | {"order": torch.tensor([2, 1, 0])}, tmp_path / "other.pt")
    fit(net, weights=tmp_path / "same.pt")
    with pytest.raises(ConfigError, match="other values for order"):
        fit(net, weights=tmp_path / "other.pt")


class Payload:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return open, (str(self.path), "w")


def test_files_without_a_plain_state_dict_are_refused(tmp_path):
    path = tmp_path / "w.pt"
    for content in ({"0.weight": Payload(tmp_path / "ran")}, build_normalized(), torch.zeros(2), {"epoch": 1}):
        torch.save(content, path)
        with pytest.raises(ModelFormatError, match=r"torch.save\(module.state_dict"):
            fit("mlp", loss="mse", weights=path)
    assert not (tmp_path / "ran").exists()
    path.write_bytes(path.read_bytes()[:100])
    with pytest.raises(ModelFormatError, match="damaged"):
        fit("mlp", loss="mse", weights=path)

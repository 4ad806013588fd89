"""Random combinations of a LightningModule's habits train as in Lightning, and score as in PyTorch and ONNX Runtime."""

from __future__ import annotations

import copy
import functools
import math
import random
import warnings

import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.torch.optimizers import RULES

torch = pytest.importorskip("torch")
onnxruntime = pytest.importorskip("onnxruntime")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    L = pytest.importorskip("lightning")

lrs = torch.optim.lr_scheduler
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

DRAWS = 18
MAX_REFUSED_SHARE = 0.15
EPOCHS = 5
# All rows are equal, so that Lightning needs no knowledge of the shuffling. The batches have 4, 4 and 2 rows.
X = torch.tensor([[0.5, -1.5]] * 10, dtype=torch.float64)
Y = torch.full((10,), 2.0, dtype=torch.float64)
ROWS = pd.DataFrame({"x": X.tolist(), "y": Y.tolist()})
SCORED = torch.linspace(-2, 3, 10, dtype=torch.float64).reshape(5, 2)

OPTIMIZERS = {
    "SGD": [{"momentum": 0.8}, {"momentum": 0.5, "nesterov": True}],
    "Adam": [{"betas": (0.7, 0.9)}, {"eps": 1e-2}],
    "AdamW": [{"betas": (0.7, 0.9)}, {"eps": 1e-2}],
    "RMSprop": [{"alpha": 0.8, "eps": 1e-2}, {"centered": True, "momentum": 0.5}],
    "Adagrad": [{}, {"eps": 1e-2}],
    "Adadelta": [{"eps": 1e-2}, {"rho": 0.5, "eps": 1e-2}],
    "NAdam": [{"betas": (0.7, 0.9)}, {"decoupled_weight_decay": True}],
}
SCHEDULERS = {
    "none": None,
    "step": lambda m, o: lrs.StepLR(o, 2, 0.5),
    "milestones": lambda m, o: lrs.MultiStepLR(o, [1, 3], 0.5),
    "exponential": lambda m, o: lrs.ExponentialLR(o, 0.8),
    "constant": lambda m, o: lrs.ConstantLR(o, 0.5, 2),
    "polynomial": lambda m, o: lrs.PolynomialLR(o, 12, 2),
    "multiplicative": lambda m, o: lrs.MultiplicativeLR(o, lambda _: 0.9),
    "cosine": lambda m, o: lrs.CosineAnnealingLR(o, m.trainer.max_epochs),
    "restarts": lambda m, o: lrs.CosineAnnealingWarmRestarts(o, 2, 2),
    "cyclic": lambda m, o: lrs.CyclicLR(o, 0.001, 0.02, 2, cycle_momentum=False),
    "one cycle": lambda m, o: lrs.OneCycleLR(
        o, 0.02, m.trainer.estimated_stepping_batches, cycle_momentum=bool({"momentum", "betas"} & o.defaults.keys())
    ),
    "sequence": lambda m, o: lrs.SequentialLR(o, [lrs.LinearLR(o, 0.1, 1, 2), lrs.ExponentialLR(o, 0.7)], [2]),
    "chain": lambda m, o: lrs.ChainedScheduler([lrs.LinearLR(o, 0.1, 1, 2), lrs.ExponentialLR(o, 0.7)]),
    "global_step": lambda m, o: lrs.LambdaLR(o, lambda _: min(1, m.global_step / 7)),
    "current_epoch": lambda m, o: lrs.LambdaLR(o, lambda _: 0.5**m.current_epoch),
    "plateau": lambda m, o: lrs.ReduceLROnPlateau(o, factor=0.5, patience=1, threshold=0.9),
    "plateau with limits": lambda m, o: lrs.ReduceLROnPlateau(o, "min", 0.5, 0, 20, "abs", cooldown=1, min_lr=0.004),
    "plateau of a maximum": lambda m, o: lrs.ReduceLROnPlateau(o, "max", 0.5, 0, 20, eps=0.004),
}
FACTORS = {
    "constant": lambda m, index: 0.1,
    "annealed": lambda m, index: min(1, m.current_epoch / 2),
    "cyclical": lambda m, index: float(m.current_epoch % 2 == 1),
    "by step": lambda m, index: math.cos(m.global_step / m.trainer.estimated_stepping_batches),
    "by batch": lambda m, index: 1 / (1 + index),
}
HABITS = {
    "optimizer": [(name, options) for name, variants in OPTIMIZERS.items() for options in variants],
    "scheduler": list(SCHEDULERS),
    "factor": list(FACTORS),
    "interval": ["step", "epoch"],
    "frequency": [1, 1, 2],
    "reduction": ["mean", "sum"],
    "first_penalized_epoch": [0, 0, 2],
    "hook": [None, "on_before_batch_transfer", "on_after_batch_transfer"],
    "anneals_forward": [False, False, True],
    "warms_up": [False, False, True],
    "is_exported": [False, False, True],
}


class Regressor(L.LightningModule):
    def __init__(self, habits):
        super().__init__()
        self.habits = habits
        self.body = torch.nn.Linear(2, 3)
        self.head = torch.nn.Linear(3, 1)

    def forward(self, x):
        scale = 1 + self.current_epoch / 4 if self.habits["anneals_forward"] else 1
        return self.head((scale * self.body(x)).tanh()).squeeze(1)

    def training_step(self, batch, batch_idx):
        x, y = batch
        loss = torch.nn.functional.mse_loss(self(x), y, reduction=self.habits["reduction"])
        if "plateau" in self.habits["scheduler"]:
            return loss
        if self.current_epoch >= self.habits["first_penalized_epoch"]:
            loss = loss + FACTORS[self.habits["factor"]](self, batch_idx) * self.head.weight.square().sum()
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("score", self.training_step(batch, batch_idx))

    def configure_optimizers(self):
        habits = self.habits
        groups = [{"params": self.trainer.model.body.parameters()}, {"params": self.head.parameters(), "lr": 0.02}]
        name, options = habits["optimizer"]
        optimizer = getattr(torch.optim, name)(groups, lr=0.01, weight_decay=0.1, **options)
        if habits["scheduler"] == "none":
            return optimizer
        is_plateau = "plateau" in habits["scheduler"]
        timing = {"monitor": "score"} if is_plateau else {key: habits[key] for key in ("interval", "frequency")}
        return [optimizer], [{"scheduler": SCHEDULERS[habits["scheduler"]](self, optimizer), **timing}]


def shift_features(self, batch, dataloader_idx):
    return [(batch[0] - 1) / 2, *batch[1:]]


def warm_up(self, epoch, batch_idx, optimizer, optimizer_closure):
    optimizer.step(closure=optimizer_closure)
    if self.trainer.global_step < 4:
        for group in optimizer.param_groups:
            group["lr"] = 0.01 * (self.trainer.global_step + 1) / 4


def draw_habits():
    """Return draws in which each value of each habit occurs."""
    rng = random.Random(0)
    columns = [rng.sample((values * DRAWS)[:DRAWS], DRAWS) for values in HABITS.values()]
    return [dict(zip(HABITS, row, strict=True)) for row in zip(*columns, strict=True)]


def build_module(habits):
    members = {habits["hook"]: shift_features} if habits["hook"] else {}
    members |= {"optimizer_step": warm_up} if habits["warms_up"] and "plateau" not in habits["scheduler"] else {}
    torch.manual_seed(0)
    return type("Regressor", (Regressor,), members)(habits).double()


def train_with_lightning(module, validates):
    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    batches = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 4)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer = L.Trainer(max_epochs=EPOCHS, accelerator="cpu", num_sanity_val_steps=0, **off)
        trainer.fit(module, batches, batches if validates else None)
    return trainer


def score_onnx_export(module, x, path):
    """Return the scores of PyTorch's export of a module, in ONNX Runtime and in sparkdl."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        torch.onnx.export(module, (x,), path, input_names=["x"], dynamic_axes={"x": {0: "rows"}}, dynamo=False)
    (expected,) = onnxruntime.InferenceSession(path).run(None, {"x": x.numpy()})
    return expected, sparkdl.from_pretrained(path).predict(pd.DataFrame({"x": x.tolist()}))


def check_draw(habits, folder):
    """Compare the weights and the scores. Raise ConfigError if the fit is refused."""
    module = build_module(habits)
    reference = copy.deepcopy(module)
    validates = "plateau" in habits["scheduler"]
    options = {"epochs": EPOCHS, "batch_size": 4, "workers": 1, "training": {"dashboard": False}}
    spec = sparkdl.DataSpec(["x"], "y", task="regression")
    model = sparkdl.fit(ROWS, module, spec, valid=ROWS if validates else None, **options)
    _trainer = train_with_lightning(reference, validates)  # forward reads its counters
    compare = functools.partial(torch.testing.assert_close, rtol=0, msg=lambda text: f"{habits}: {text}")
    compare(dict(model.state_dict()), dict(reference.state_dict()), atol=1e-6)

    x = shift_features(reference, [SCORED], 0)[0] if habits["hook"] else SCORED
    predictions = model.predict(pd.DataFrame({"x": SCORED.tolist()}))
    exported = score_onnx_export(reference, x, str(folder / "model.onnx")) if habits["is_exported"] else ()
    for scores in (predictions, *exported):
        compare(torch.tensor(scores).ravel().double(), reference(x).detach(), atol=1e-5)


def test_each_draw_trains_and_scores_alike_or_is_refused(tmp_path):
    assert OPTIMIZERS.keys() == RULES.keys()
    refused = []
    for habits in draw_habits():
        try:
            check_draw(habits, tmp_path)
        except ConfigError as error:
            refused.append((habits, str(error)))
    assert len(refused) <= MAX_REFUSED_SHARE * DRAWS, refused

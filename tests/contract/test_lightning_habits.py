"""Random combinations of a LightningModule's habits give the weights that Lightning's Trainer gives."""

from __future__ import annotations

import copy
import math
import random
import warnings

import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.torch.optimizers import RULES

torch = pytest.importorskip("torch")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    L = pytest.importorskip("lightning")

lrs = torch.optim.lr_scheduler
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

DRAWS = 16
MAX_REFUSED_SHARE = 0.15
EPOCHS = 5
# All rows are equal, so that Lightning needs no knowledge of the shuffling. The batches have 4, 4 and 2 rows.
X = torch.tensor([[0.5, -1.5]] * 10, dtype=torch.float64)
Y = torch.full((10,), 2.0, dtype=torch.float64)
ROWS = pd.DataFrame({"x": X.tolist(), "y": Y.tolist()})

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
    "plateau": lambda m, o: lrs.ReduceLROnPlateau(o, factor=0.5, patience=0, threshold=0.9),
}
FACTORS = {
    "constant": lambda m, index: 0.1,
    "annealed": lambda m, index: min(1, m.current_epoch / 2),
    "cyclical": lambda m, index: float(m.current_epoch % 2 == 1),
    "by step": lambda m, index: math.cos(m.global_step / m.trainer.estimated_stepping_batches),
    "by batch": lambda m, index: 1 / (1 + index),
}
HABITS = {
    "optimizer": list(OPTIMIZERS),
    "scheduler": list(SCHEDULERS),
    "factor": list(FACTORS),
    "variant": [0, 1],
    "interval": ["step", "epoch"],
    "frequency": [1, 1, 2],
    "reduction": ["mean", "sum"],
    "first_penalized_epoch": [0, 0, 2],
    "hook": [None, "on_before_batch_transfer", "on_after_batch_transfer"],
    "warms_up": [False, False, True],
}


class Regressor(L.LightningModule):
    def __init__(self, habits):
        super().__init__()
        self.habits = habits
        self.body = torch.nn.Linear(2, 3)
        self.head = torch.nn.Linear(3, 1)

    def forward(self, x):
        return self.head(self.body(x).tanh()).squeeze(1)

    def training_step(self, batch, batch_idx):
        x, y = batch
        loss = torch.nn.functional.mse_loss(self(x), y, reduction=self.habits["reduction"])
        if self.habits["scheduler"] == "plateau":
            return loss
        if self.current_epoch >= self.habits["first_penalized_epoch"]:
            loss = loss + FACTORS[self.habits["factor"]](self, batch_idx) * self.head.weight.square().sum()
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("score", self.training_step(batch, batch_idx))

    def configure_optimizers(self):
        habits = self.habits
        groups = [{"params": self.trainer.model.body.parameters()}, {"params": self.head.parameters(), "lr": 0.02}]
        options = OPTIMIZERS[habits["optimizer"]][habits["variant"]]
        optimizer = getattr(torch.optim, habits["optimizer"])(groups, lr=0.01, weight_decay=0.1, **options)
        if habits["scheduler"] == "none":
            return optimizer
        is_plateau = habits["scheduler"] == "plateau"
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
    members |= {"optimizer_step": warm_up} if habits["warms_up"] and habits["scheduler"] != "plateau" else {}
    torch.manual_seed(0)
    return type("Regressor", (Regressor,), members)(habits).double()


def train_and_predict_with_lightning(module, validates):
    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    batches = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(X, Y), 4)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer = L.Trainer(max_epochs=EPOCHS, accelerator="cpu", num_sanity_val_steps=0, **off)
        trainer.fit(module, batches, batches if validates else None)
    return module(shift_features(module, [X], 0)[0] if module.habits["hook"] else X).detach()


def test_each_draw_trains_as_in_lightning_or_is_refused():
    assert OPTIMIZERS.keys() == RULES.keys()
    refused = []
    for habits in draw_habits():
        module = build_module(habits)
        reference = copy.deepcopy(module)
        validates = habits["scheduler"] == "plateau"
        options = {"epochs": EPOCHS, "batch_size": 4, "workers": 1, "training": {"dashboard": False}}
        spec = sparkdl.DataSpec(["x"], "y", task="regression")
        try:
            model = sparkdl.fit(ROWS, module, spec, valid=ROWS if validates else None, **options)
        except ConfigError as error:
            refused.append((habits, str(error)))
            continue
        predictions = train_and_predict_with_lightning(reference, validates)
        actual = dict(model.state_dict()), torch.tensor(model.predict(ROWS)).ravel().double()
        expected = dict(reference.state_dict()), predictions
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-6, msg=lambda text, h=habits: f"{h}: {text}")
    assert len(refused) <= MAX_REFUSED_SHARE * DRAWS, refused

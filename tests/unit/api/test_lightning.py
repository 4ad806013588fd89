"""A LightningModule trains as it does under Lightning's Trainer."""

from __future__ import annotations

import sqlite3
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.config import settings
from sparkdl.errors import ConfigError
from sparkdl.tuning import search
from tests.support.defaults import patch_options

torch = pytest.importorskip("torch")
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    L = pytest.importorskip("lightning")

import torchmetrics  # noqa: E402
from torchmetrics.functional import accuracy, mean_absolute_error  # noqa: E402

from sparkdl.interop.torch.lightning.trainer import mute_metrics  # noqa: E402
from tests.support.torch_training import assert_trained_alike, list_warnings, pad  # noqa: E402
from tests.unit.api.test_torch_tasks import IMAGES, MASKS, PIXELS, dice, encode, focal  # noqa: E402

nn = torch.nn
F = nn.functional
schedulers = torch.optim.lr_scheduler
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

X = torch.tensor(np.random.default_rng(0).normal(size=(16, 4)), dtype=torch.float32)
Y = X[:, :3].argmax(1)
AMOUNT = X.sum(1)
ROWS = pd.DataFrame({"x": X.tolist(), "y": Y.tolist(), "amount": AMOUNT.tolist(), "bit": (Y == 0).long().tolist()})


class Classifier(L.LightningModule):
    def __init__(self, lr=0.1):
        super().__init__()
        self.save_hyperparameters()
        self.body = nn.Sequential(nn.Linear(4, 6, bias=False), nn.BatchNorm1d(6), nn.ReLU(inplace=True))
        self.head = nn.Linear(6, 3)
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
        self.others = torchmetrics.MetricCollection([torchmetrics.F1Score("multiclass", num_classes=3)])

    def forward(self, x):
        return F.log_softmax(self.head(self.body(x)), dim=1)

    def training_step(self, batch, batch_idx):
        x, y = batch
        scores = self(x.to(self.device))
        loss = F.nll_loss(scores, y.long())
        self.others.update(scores, y)
        self.log("loss", loss.item())
        self.log_dict({"a": self.accuracy(scores, y), "b": accuracy(scores, y, "multiclass", num_classes=3)})
        return {"loss": loss}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.hparams.lr)


class Regressor(L.LightningModule):
    def __init__(self, outputs=1):
        super().__init__()
        self.a = nn.Linear(4, 2)
        self.b = nn.Linear(2, outputs)

    def forward(self, x):
        return self.b(self.a(x))

    def training_step(self, batch):
        return F.l1_loss(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def derive(base, **methods):
    return type(base.__name__, (base,), methods)


def fit(module, label, rows=ROWS, **options):
    options = {"epochs": 2, "batch_size": len(rows), "workers": 1, "training": {"dashboard": False}, **options}
    return sparkdl.fit(rows, module, options.pop("spec", None) or sparkdl.DataSpec(["x"], label), **options)


def train_with_lightning(module, batches, epochs, valid=None, **options):
    off = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        trainer = L.Trainer(max_epochs=epochs, accelerator="cpu", num_sanity_val_steps=0, **off, **options)
        trainer.fit(module, *(each and torch.utils.data.DataLoader(each, None) for each in (batches, valid)))


def one_cycle(self):
    groups = [{"params": self.body.parameters()}, {"params": self.head.parameters(), "weight_decay": 0.1}]
    optimizer = torch.optim.AdamW(groups)
    scheduler = schedulers.OneCycleLR(optimizer, [0.01, 0.05], total_steps=self.trainer.estimated_stepping_batches)
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def cosine_by_epoch(self):
    optimizer = torch.optim.Adam(self.head.parameters(), 0.03)
    return [optimizer], [schedulers.CosineAnnealingLR(optimizer, self.trainer.max_epochs)]


def every_third_step(self):
    optimizer = torch.optim.SGD(self.parameters(), 0.1, momentum=0.9)
    options = {"scheduler": schedulers.ExponentialLR(optimizer, 0.5), "interval": "step", "frequency": 3}
    return [{"optimizer": optimizer, "lr_scheduler": options}]


@pytest.mark.parametrize("configure", [one_cycle, cosine_by_epoch, every_third_step])
def test_weights_after_20_steps_equal_those_of_the_trainer(configure, caplog, monkeypatch):
    batches = []
    forward = sparkdl.nn.OperatorGraph.forward

    def record_batch(self, p, x, ctx):
        if ctx.train and len(x) == 8:
            batches.append(torch.tensor(x))
        return forward(self, p, x, ctx)

    monkeypatch.setattr(sparkdl.nn.OperatorGraph, "forward", record_batch)
    module = derive(Classifier, configure_optimizers=configure)()
    model = fit(module, "y", pd.concat([ROWS] * 2), epochs=5, batch_size=8)
    assert list_warnings(caplog) == []
    epochs = iter(torch.stack(batches[-20:]).split(4))

    class Replay(torch.utils.data.Dataset):
        def __len__(self):
            return 4

        def __getitem__(self, index):
            self.epoch = self.epoch if index else next(epochs)
            return self.epoch[index], self.epoch[index][:, :3].argmax(1)

    train_with_lightning(module, Replay(), 5)
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=1e-4)


def test_classifier_keeps_its_class_its_labels_and_its_metrics(tmp_path):
    rows = ROWS.assign(y=np.array(["a", "b", "c"])[Y])
    module = Classifier()
    model = fit(module, "y", rows)
    trained = model.to_torch()
    assert type(trained) is Classifier
    assert module.accuracy.update_count == 0
    assert accuracy(Y, Y, "multiclass", num_classes=3) == 1
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_allclose(loaded.predict(rows), trained(X).exp().detach(), atol=1e-5)
    assert loaded.evaluate(rows)["accuracy"] == np.mean(loaded.predict_labels(rows) == rows.y)
    assert type(loaded.to_torch(Classifier())) is Classifier


def predict_probabilities(self, batch, batch_idx, dataloader_idx=0):
    x, _ = batch
    return self(x).exp_().softmax(1)


@pytest.mark.parametrize(
    ("predict", "expected"),
    [
        (predict_probabilities, lambda z: z.exp().softmax(1)),
        (lambda self, x: self(x).argmax(1), torch.exp),
        (lambda self, x: self(x).exp(), torch.exp),
    ],
    ids=["in place", "classes", "exponential"],
)
def test_predict_step_leaves_the_training_unchanged(predict, expected):
    module = derive(Classifier, predict_step=predict)()
    model = fit(module, "y", ROWS.assign(y=ROWS.y.astype(float)))
    assert_trained_alike(model, module, lambda: F.nll_loss(module(X), Y))
    np.testing.assert_allclose(model.predict(ROWS), expected(module.eval()(X)).detach(), atol=1e-5)
    assert "accuracy" in model.evaluate(ROWS)


def test_labels_take_the_shape_of_the_outputs_and_torchmetrics_may_be_the_loss():
    module = Regressor()
    model = fit(module, "amount", metrics=["mae"])
    assert_trained_alike(model, module, lambda: F.l1_loss(module(X)[:, 0], AMOUNT))
    module = derive(Regressor, training_step=lambda self, b: mean_absolute_error(self(b["x"])[:, 0], b["amount"]))()
    assert_trained_alike(fit(module, "amount"), module, lambda: F.l1_loss(module(X)[:, 0], AMOUNT))


def test_one_logit_with_a_focal_loss_is_a_classifier():
    methods = {"training_step": lambda self, b: focal(self.b(self.a(b[0])), b[1])}
    module = derive(Regressor, forward=lambda self, x: self.b(self.a(x)).sigmoid(), **methods)()
    model = fit(module, "bit")
    np.testing.assert_allclose(model.predict(ROWS), model.to_torch()(X).detach(), atol=1e-5)
    assert model.evaluate(ROWS)["accuracy"] == np.mean(model.predict_labels(ROWS) == ROWS.bit)


class Autoencoder(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(4, 2)
        self.decoder = nn.Linear(2, 4)

    def training_step(self, batch, batch_idx):
        x, _ = batch
        x = x.view(x.size(0), -1)
        return F.mse_loss(self.decoder(self.encoder(x)), x)

    configure_optimizers = Regressor.configure_optimizers


@pytest.mark.parametrize(("label", "embeds"), [(None, False), (None, True), ("y", True)])
def test_autoencoder_predicts_with_forward_or_else_its_last_layer(label, embeds):
    module = (derive(Autoencoder, forward=lambda self, x: self.encoder(x)) if embeds else Autoencoder)()
    rows = ROWS.assign(x=X.reshape(-1, 2, 2).tolist())
    model = fit(module, label, rows)
    assert_trained_alike(model, module, lambda: module.training_step((X, None), 0))
    codes = module.encoder(X)
    np.testing.assert_allclose(model.predict(rows), (codes if embeds else module.decoder(codes)).detach(), atol=1e-5)


def test_autoencoder_of_image_files_needs_no_label():
    module = derive(Autoencoder, forward=lambda self, x: self.encoder(x)[:, :1])()
    module.encoder = nn.Linear(60, 2)
    module.decoder = nn.Linear(2, 60)
    rows = pd.DataFrame({"x": list(map(encode, PIXELS))})
    model = fit(module, None, rows, spec={"shape": (4, 5, 3), "scale": 1 / 255}, features="x")
    assert_trained_alike(model, module, lambda: module.training_step((IMAGES.contiguous(), None), 0))
    np.testing.assert_allclose(model.predict(rows), module(IMAGES.flatten(1)).detach(), atol=1e-5)


def test_segmenter_keeps_iou_and_mask_files():
    class Segmenter(Regressor):
        def forward(self, x):
            return self.a(x)

        def training_step(self, batch):
            return dice(self(batch[0]).sigmoid(), batch[1])

    module = Segmenter()
    module.a = nn.Conv2d(3, 1, 1)
    masks = MASKS == 0
    rows = pd.DataFrame({"x": list(map(encode, PIXELS)), "y": list(map(encode, masks.numpy()))})
    model = fit(module, "y", rows, spec=sparkdl.DataSpec(["x"], "y", shape=(4, 5, 3), scale=1 / 255))
    assert_trained_alike(model, module, lambda: module.training_step((IMAGES, masks[:, None])))
    np.testing.assert_array_equal(model.predict_labels(rows), module(IMAGES)[:, 0] > 0)
    assert "mean_iou" in model.evaluate(rows)


def test_transformers_module_takes_the_batch_as_keywords(caplog):
    transformers = pytest.importorskip("transformers")

    class Tuner(L.LightningModule):
        def __init__(self):
            super().__init__()
            sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
            rates = {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
            self.model = transformers.BertForSequenceClassification(
                transformers.BertConfig(vocab_size=9, **sizes, **rates)
            )

        def forward(self, **inputs):
            return self.model(**inputs)

        def training_step(self, batch, batch_idx):
            return self(**batch)[0]

        configure_optimizers = Regressor.configure_optimizers

    ids = [[1, 2, 3], [4, 5], [6, 7, 8, 2], [3, 1]]
    rows = pd.DataFrame({"input_ids": ids, "attention_mask": [[1] * len(row) for row in ids], "label": [0, 1, 1, 0]})
    module = Tuner()
    model = fit(module, None, rows, spec=sparkdl.DataSpec(["input_ids", "attention_mask"], "label"))
    x = pad(list(map(torch.tensor, ids)))
    assert_trained_alike(
        model, module, lambda: module(input_ids=x, attention_mask=x > 0, labels=torch.tensor(rows.label))[0]
    )
    assert not any("training_step" in warning for warning in list_warnings(caplog))
    assert len(model.model.net.outputs) == 1
    assert "accuracy" in model.evaluate(rows)


def test_trials_with_other_labels_leave_no_state_in_the_module():
    def step(self, batch):
        x, y = batch
        self.config.setdefault("problem", "tags" if y.is_floating_point() else "classes")  # as transformers does
        return (F.binary_cross_entropy_with_logits if self.config["problem"] == "tags" else F.nll_loss)(self(x), y)

    module = derive(Regressor, training_step=step)(3)
    module.config = {}
    model = fit(module, "y")
    assert module.config == {}
    assert_trained_alike(model, module, lambda: F.nll_loss(module(X), Y))


def test_assertions_and_statements_after_the_loss_are_skipped(caplog):
    def step(self, batch):
        x, y = batch
        assert y.min() > -100 and not y.isnan().any()  # noqa: PT018
        loss = self.criterion(self(x), y)
        self.log("hits", sum(1 for error in self(x) - y if error < 1))
        return {"loss": loss}

    module = derive(Regressor, training_step=step, log=lambda *_: None)()
    module.criterion = nn.L1Loss()
    model = fit(module, "amount")
    assert_trained_alike(model, module, lambda: step(module, (X, AMOUNT[:, None]))["loss"])
    (warning,) = list_warnings(caplog)
    assert "assertions" in warning
    assert "after the loss" in warning


def test_step_does_not_stop_before_a_term_that_only_training_adds():
    def step(self, batch):
        loss = F.l1_loss(self(batch[0]), batch[1])
        if self.training and loss > 0:
            loss = loss + self.a.weight.square().mean()
        return loss

    module = derive(Regressor, training_step=step)()
    with pytest.raises(ConfigError, match="control flow"):
        fit(module, "amount", spec=sparkdl.DataSpec(["x"], "amount", task="regression"))


def test_from_pretrained_scores_with_predict_step():
    module = derive(Regressor, predict_step=lambda self, batch, batch_idx: self(batch[0]).exp())()
    model = sparkdl.from_pretrained(module, ["x"])
    np.testing.assert_allclose(model.predict(ROWS).ravel(), module(X).exp().detach().ravel(), atol=1e-5)


def halve_head_rate(self):
    optimizer = torch.optim.SGD(self.b.parameters(), 0.5)
    return {"optimizer": optimizer, "lr_scheduler": schedulers.StepLR(optimizer, 1, 0.5)}


@pytest.mark.parametrize(
    ("options", "rates", "trains_all"),
    [
        ({"lr": 0.2}, (0.2, 0.1), False),
        ({"schedule": "constant"}, (0.5, 0.5), False),
        ({"optimizer": sparkdl.optim.SGD(0.2)}, (0.2, 0.2), True),
        ({"loss": "mse"}, (0.5, 0.25), False),
    ],
    ids=["lr", "schedule", "optimizer", "loss"],
)
def test_arguments_of_fit_take_precedence(options, rates, trains_all, caplog):
    module = derive(Regressor, configure_optimizers=halve_head_rate)()
    model = fit(module, "amount", **options)
    assert any("its scheduler" in warning for warning in list_warnings(caplog)) == ("optimizer" in options)
    for rate in rates:
        module.zero_grad()
        (F.mse_loss if "loss" in options else F.l1_loss)(module(X)[:, 0], AMOUNT).backward()
        torch.optim.SGD((module if trains_all else module.b).parameters(), rate).step()
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=2e-5)


def test_plateau_follows_the_metric_that_the_module_logs(caplog):
    def configure(self):
        optimizer = torch.optim.SGD(self.parameters(), 1e-9)
        scheduler = schedulers.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0, threshold=100, eps=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val/acc"}

    model = fit(derive(Classifier, configure_optimizers=configure)(), "y", epochs=3, valid=ROWS)
    assert [row["lr"] for row in model.history] == pytest.approx([1e-9, 1e-9, 5e-10], abs=0, rel=1e-6)
    assert list_warnings(caplog) == []


def test_one_warning_names_the_hooks_that_leave_the_training_unchanged(caplog):
    hooks = dict.fromkeys(("validation_step", "on_train_epoch_end", "train_dataloader"), lambda self: self.log("a", 1))
    fit(derive(Regressor, **hooks)(), "amount")
    (warning,) = list_warnings(caplog)
    assert all(hook in warning for hook in hooks)


def monitor(key):
    def configure(self):
        optimizer = Regressor.configure_optimizers(self)
        return {"optimizer": optimizer, "lr_scheduler": schedulers.ReduceLROnPlateau(optimizer), "monitor": key}

    return {"configure_optimizers": configure}


@pytest.mark.parametrize(
    ("members", "cause", "remedy"),
    [
        (
            {"configure_optimizers": lambda self: torch.optim.RAdam(self.parameters())},
            r"RAdam.*optimizer=",
            {"optimizer": sparkdl.optim.Adam()},
        ),
        (monitor("val_bleu"), r"val_bleu.*schedule=", {"schedule": "constant"}),
        (monitor("val_loss"), "needs validation rows", {"valid": ROWS}),
    ],
    ids=["optimizer", "metric", "validation"],
)
def test_optimization_that_cannot_be_followed_is_refused(members, cause, remedy):
    module = derive(Regressor, **members)()
    with pytest.raises(ConfigError, match=cause):
        fit(module, "amount", **({"valid": ROWS} if "schedule" in remedy else {}))
    assert fit(module, "amount", **remedy).updates == 2


@pytest.mark.parametrize("predict", [lambda z: z.exp()[:, 1], lambda z: z.argmin(1)], ids=["one class", "integers"])
def test_predict_step_that_gives_no_classifier_is_refused(predict):
    with pytest.raises(ConfigError, match="predict_step"):
        fit(derive(Classifier, predict_step=lambda self, batch: predict(self(batch[0])))(), "y")


def test_hook_that_changes_the_training_is_refused():
    module = derive(Regressor, on_train_epoch_start=lambda self: self.a.requires_grad_(self.current_epoch > 0))()
    with pytest.raises(ConfigError, match=r"module\.on_train_epoch_start = None"):
        fit(module, "amount")
    module.on_train_epoch_start = None
    assert_trained_alike(fit(module, "amount"), module, lambda: F.l1_loss(module(X)[:, 0], AMOUNT))


def freeze(layer):
    for parameter in layer.parameters():
        parameter.requires_grad = False


def shrink(self, *_):
    for parameter in self.parameters():
        parameter = parameter.detach()
        parameter *= 0.9


@pytest.mark.parametrize(
    "members",
    [
        {"on_train_epoch_start": lambda self: self.current_epoch == 777 and freeze(self.a)},
        {"setup": lambda self, stage: freeze(self.a)},
        {"on_train_batch_end": lambda self, outputs, batch, batch_idx: shrink(self)},
        {"on_train_epoch_end": lambda self: setattr(self.dropout, "p", min(0.5, self.current_epoch // 5))},
        {"on_before_optimizer_step": lambda self, optimizer: optimizer.param_groups[0].update(lr=1.0)},
    ],
    ids=["rare branch", "setup", "weights", "dropout", "rate"],
)
def test_hook_that_changes_the_training_indirectly_is_refused(members):
    module = derive(Regressor, **members)()
    module.dropout = nn.Dropout(0.0)
    before = module.a.weight.clone()
    with pytest.raises(ConfigError, match=f"hook {next(iter(members))}"):
        fit(module, "amount")
    assert torch.equal(module.a.weight, before)
    assert module.dropout.p == 0


def store_after_any_error(module, path):
    for _ in range(2):
        try:  # noqa: SIM105
            path.parent.mkdir()
        except:  # noqa: E722
            pass
    torch.save(module.state_dict(), path)


def store_in_a_thread(module, path):
    thread = threading.Thread(target=path.write_text, args=["new"])
    thread.start()
    thread.join()


@pytest.mark.parametrize(
    "write",
    [
        lambda module, path: torch.save(module.state_dict(), path),
        lambda module, path: path.write_text("new"),
        lambda module, path: path.unlink(),
        lambda module, path: np.zeros(1).tofile(str(path)),
        store_after_any_error,
        store_in_a_thread,
    ],
)
def test_trial_of_a_hook_touches_no_file(write, tmp_path, capsys):
    (path := tmp_path / "best.pt").write_text("old")
    fit(derive(Regressor, on_train_epoch_end=lambda self: (print("epoch over"), write(self, path)))(), "amount")
    assert path.read_text() == "old"
    assert "epoch over" not in capsys.readouterr().out


SEEN = []
BEST = None


def note_best(self):
    global BEST
    BEST = self.current_epoch


def test_trial_of_a_hook_leaves_no_records(tmp_path):
    database = sqlite3.connect(":memory:")
    with (tmp_path / "log").open("w") as file:
        hooks = {
            "on_train_start": lambda self: (SEEN.append(1), self.shared.append(1), print("start", file=file)),
            "on_train_epoch_end": note_best,
            "on_train_end": lambda self: database.execute("CREATE TABLE runs (loss)"),
        }
        module = derive(Regressor, shared=[], **hooks)()
        fit(module, "amount")
    assert (SEEN, BEST, module.shared, (tmp_path / "log").read_text()) == ([], None, [], "")
    assert not database.execute("SELECT * FROM sqlite_master").fetchall()
    database.close()


def test_hook_that_sets_a_global_variable_of_the_step_is_refused():
    module = derive(Regressor, on_train_epoch_end=note_best, forward=lambda self, x: self.b(self.a(x)) * (BEST or 1))()
    with pytest.raises(ConfigError, match="hook on_train_epoch_end"):
        fit(module, "amount")


class Annealed(Regressor):
    def forward(self, x):
        hidden = self.a(x) / (1 + self.current_epoch)
        return self.b(hidden.tanh() if self.current_epoch > 1 else hidden)

    def training_step(self, batch):
        return F.mse_loss(self(batch[0]), batch[1]) * (1 + self.global_step / 10)

    def validation_step(self, batch):
        self.losses.append(float(self.training_step(batch)))


@pytest.mark.parametrize(
    "options",
    [{"training": {"accumulate": 2, "dashboard": False}}, {"workers": 2, "strategy": "model_averaging"}],
    ids=["accumulation", "local steps"],
)
def test_counters_apply_in_forward_and_in_validation(options, tmp_path):
    module = Annealed()
    module.losses = []
    rows = ROWS.iloc[[0] * 16]  # equal rows, so that the order and the replicas do not matter
    spec = sparkdl.DataSpec(["x"], "amount", task="regression")
    model = fit(module, None, rows, spec=spec, epochs=4, batch_size=4, valid=ROWS, lr=0.1, **options)
    batches = [(X[[0] * 4], AMOUNT[[0] * 4, None])] * 4
    accumulate = options.get("training", {}).get("accumulate", 1)
    train_with_lightning(module, batches, 4, [(X, AMOUNT[:, None])], accumulate_grad_batches=accumulate)
    tolerance = 1e-2 if "strategy" in options else 1e-5  # the replicas exchange 8 bits
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=tolerance)
    assert [row["val_loss"] for row in model.history] == pytest.approx(module.losses, rel=tolerance)
    model.save(tmp_path / "model")
    np.testing.assert_allclose(sparkdl.load(tmp_path / "model").predict(ROWS), module(X).detach(), atol=tolerance)


def test_refit_counts_its_own_epochs():
    def step(self, batch):
        return self.b.bias.sum() / self.trainer.estimated_stepping_batches + 0 * F.l1_loss(self(batch[0]), batch[1])

    module = derive(Regressor, training_step=step)()
    spec = sparkdl.DataSpec(["x"], "amount", task="regression", valid_time="day", valid_fraction=0.25)
    rows = ROWS.assign(day=pd.date_range("2020-01-01", periods=len(ROWS)))
    stop = sparkdl.EarlyStopping("val_loss", patience=1, min_delta=100)
    model = fit(module, None, rows, spec=spec, epochs=8, callbacks=[stop])
    torch.testing.assert_close(model.state_dict()["b.bias"], module.b.bias - 0.1)


def test_parameters_that_only_some_epochs_train_are_refused():
    def forward(self, x):
        return self.b(self.a(x).detach() if self.current_epoch < 2 else self.a(x).contiguous())

    with pytest.raises(ConfigError, match="other parameters"):
        fit(derive(Regressor, forward=forward)(), "amount")


@pytest.mark.parametrize("loss", [None, lambda z, y: F.l1_loss(z[0][:, 0], y)], ids=["step", "function"])
def test_parameters_without_a_gradient_do_not_decay(loss):
    module = derive(
        Regressor,
        forward=lambda self, x: (self.b(self.a(x)), self.extra(x)),
        training_step=lambda self, batch: F.l1_loss(self(batch[0])[0], batch[1]),
        configure_optimizers=lambda self: torch.optim.SGD(self.parameters(), 0.1, weight_decay=0.5),
    )()
    module.extra = nn.Linear(4, 1)
    module.unused = nn.Linear(4, 1)
    model = fit(module, "amount", loss=loss)
    train_with_lightning(module, [(X, AMOUNT[:, None])], 2)
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=1e-5)


def test_labels_that_a_hook_changes_get_no_metrics():
    module = derive(Regressor, on_after_batch_transfer=lambda self, batch, _: [batch[0], batch[1] / 10])()
    model = fit(module, "amount")
    assert_trained_alike(model, module, lambda: F.l1_loss(module(X)[:, 0], AMOUNT / 10))
    assert list(model.evaluate(ROWS)) == ["loss"]
    with pytest.raises(ConfigError, match="changes the labels"):
        fit(module, "amount", metrics=["mae"])


def test_sum_with_a_penalty_trains_as_in_lightning():
    def step(self, batch):
        return F.mse_loss(self(batch[0]), batch[1], reduction="sum") + 3 * self.a.weight.square().sum()

    module = derive(
        Regressor, training_step=step, configure_optimizers=lambda m: torch.optim.SGD(m.parameters(), 1e-3)
    )()
    model = fit(module, "amount", ROWS.assign(amount=20 * ROWS.amount))
    train_with_lightning(module, [(X, 20 * AMOUNT[:, None])], 2)
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("key", "interval", "frequency", "workers"),
    [("train", "step", 2, 2), ("train", "epoch", 1, 1), ("val", "epoch", 2, 1), ("val", "step", 2, 1)],
)
def test_plateau_follows_its_interval(key, interval, frequency, workers):
    def configure(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.02)
        scheduler = schedulers.ReduceLROnPlateau(
            optimizer, factor=0.7, patience=0, threshold=0.12 if interval == "step" else 5, threshold_mode="abs"
        )
        options = {"monitor": key, "interval": interval, "frequency": frequency, "strict": False}
        return [optimizer], [{"scheduler": scheduler, **options}]

    def step(self, batch, name="train"):
        self.log(name, loss := Regressor.training_step(self, batch))
        return loss

    torch.manual_seed(0)
    members = {"training_step": lambda m, b: step(m, b), "validation_step": lambda m, b: step(m, b, "val")}
    module = derive(Regressor, configure_optimizers=configure, **members)()
    rows = ROWS.iloc[[0] * 16].assign(amount=9.5)
    spec = sparkdl.DataSpec(["x"], "amount", task="regression")
    model = fit(module, None, rows, spec=spec, epochs=6, batch_size=4, valid=rows, workers=workers)
    batch = X[[0] * 4], torch.full((4, 1), 9.5)
    train_with_lightning(module, [batch] * 4, 6, [batch])
    assert module.optimizers().param_groups[0]["lr"] < 0.02
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=1e-5)


@pytest.mark.parametrize("loss", [None, nn.MSELoss(reduction="sum"), lambda z, y: ((z - y) ** 2).sum()])
def test_sum_with_an_annealed_factor_does_not_depend_on_the_workers(loss):
    def step(self, batch):
        return F.mse_loss(self(batch[0]), batch[1], reduction="sum") / (1 + self.current_epoch)

    module = derive(Regressor, training_step=step)()
    model = fit(module, "amount", workers=2, lr=0.01, loss=loss)
    for epoch in range(2):
        module.zero_grad()
        (F.mse_loss(module(X)[:, 0], AMOUNT, reduction="sum") / (1 + epoch * (loss is None))).backward()
        torch.optim.SGD(module.parameters(), 0.01).step()
    torch.testing.assert_close(model.state_dict(), dict(module.state_dict()), rtol=0, atol=2e-5)


@pytest.mark.parametrize(
    ("members", "cause"),
    [
        ({"automatic_optimization": False}, "manual optimization"),
        ({"training_step": lambda self, b: F.l1_loss(self(b[0] / 2), b[1])}, "Define predict_step"),
        ({"training_step": lambda self, b: self(b[0]).mean() * np.random.rand()}, "random numbers"),  # noqa: NPY002
        ({"training_step": lambda self, b: self(b[0]).mean() if b[1].sum() > 0 else None}, "control flow"),
        ({"training_step": lambda self, b: b["image"]}, "raised"),
        ({"training_step": lambda self, b: F.nll_loss(self(b[0]), b[1] - 1)}, "out of bounds"),
    ],
    ids=["manual", "scaled", "numpy", "branch", "key", "labels from 1"],
)
def test_step_that_cannot_be_imported_is_refused_unless_a_loss_replaces_it(members, cause):
    module = derive(Regressor, **members)()
    options = {"spec": sparkdl.DataSpec(["x"], "amount", task="regression"), "optimizer": sparkdl.optim.SGD(0.1)}
    with pytest.raises(ConfigError, match=cause):
        fit(module, "amount", **options)
    model = fit(module, "amount", loss="mse", **options)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(X)[:, 0], AMOUNT))


def test_step_that_fails_its_verification_is_refused():
    def step(self, batch):
        scores = self(batch[0]) * (1 if torch.compiler.is_exporting() else 2)
        return F.cross_entropy(scores, batch[1], label_smoothing=0.2)

    with pytest.raises(ConfigError, match="as it does in PyTorch"):
        fit(derive(Regressor, training_step=step)(3), "y")


def test_sample_weights_need_a_loss():
    spec = sparkdl.DataSpec(["x"], "amount", task="regression", weight="y")
    module = Regressor()
    with pytest.raises(ConfigError, match=r"data\.weight"):
        fit(module, None, spec=spec)
    model = fit(module, None, spec=spec, loss="mse")
    assert_trained_alike(model, module, lambda: (Y * (module(X)[:, 0] - AMOUNT) ** 2).sum() / Y.sum())


def test_masks_of_whole_floats_stay_a_segmentation():
    module = derive(Regressor, forward=lambda self, x: self.a(x))()
    type(module).training_step = lambda self, b: F.cross_entropy(self(b[0]), b[1].long())
    module.a = nn.Conv2d(3, 3, 1)
    model = fit(module, "y", pd.DataFrame({"x": IMAGES.tolist(), "y": MASKS.float().tolist()}))
    assert "mean_iou" in model.history[-1]


def test_full_batch_strategy_leaves_out_the_optimizer(caplog):
    model = fit(derive(Regressor, configure_optimizers=halve_head_rate)(), "amount", strategy="lbfgs")
    assert model.history[-1]["loss"] < model.history[0]["loss"]
    assert "configure_optimizers" in list_warnings(caplog)[0]


def test_torchmetrics_is_muted_only_in_the_importing_thread():
    with mute_metrics(Regressor()), ThreadPoolExecutor(1) as pool:
        assert accuracy(Y, Y, "multiclass", num_classes=3).isnan()
        assert pool.submit(accuracy, Y, Y, "multiclass", num_classes=3).result() == 1


def test_failed_step_without_forward_is_the_error():
    with pytest.raises(ConfigError, match=r"training_step.*KeyError|training_step.*TypeError"):
        fit(derive(Autoencoder, training_step=lambda self, batch: self.encoder(batch["x"]) + batch["image"])(), None)


@pytest.mark.parametrize("has_step", [False, True])
def test_resumed_fit_keeps_its_loss_and_its_optimizer(has_step, tmp_path, monkeypatch):
    module = derive(Classifier, configure_optimizers=every_third_step)()
    with monkeypatch.context() as patch:
        patch_options(patch, settings.RunOptions, imports_training_step=has_step)
        whole = fit(module, "y", epochs=3, batch_size=4)
        fit(module, "y", epochs=1, batch_size=4, checkpoints=tmp_path)
    np.testing.assert_array_equal(fit(module, "y", epochs=3, batch_size=4, checkpoints=tmp_path).params, whole.params)
    assert isinstance(whole.model.loss, sparkdl.nn.GraphLoss) == has_step


def test_search_passes_arguments_to_configure_optimizers():
    spec = sparkdl.DataSpec(["x"], "y")
    options = {"sampler": "grid", "training": {"epochs": 2, "batch_size": 16}, "on_trial": lambda _: None}
    result = search(ROWS, Classifier, spec, {"model.lr": [1e-9, 0.3]}, valid=ROWS, **options)
    assert result.model.settings["optimizer.lr"].value == 0.3


def test_search_takes_a_class_with_a_required_argument_or_a_factory():
    required = derive(Classifier, __init__=lambda self, lr: Classifier.__init__(self, lr))
    options = {"sampler": "grid", "training": {"epochs": 2, "batch_size": 16}, "on_trial": lambda _: None}
    for net in (required, lambda lr=0.1, unused=0: Classifier(lr)):
        result = search(ROWS, net, sparkdl.DataSpec(["x"], "y"), {"model.lr": [1e-9, 0.3]}, valid=ROWS, **options)
        assert result.model.settings["optimizer.lr"].value == 0.3


def test_search_of_a_release_resumes_without_the_step(tmp_path, monkeypatch):
    options = {"sampler": "grid", "training": {"epochs": 1}, "on_trial": lambda _: None, "folder": str(tmp_path)}
    arguments = ROWS, Classifier(), sparkdl.DataSpec(["x"], "y"), {"optimizer.lr": [0.1]}
    with monkeypatch.context() as patch:
        patch_options(patch, settings.RunOptions, imports_training_step=False)
        first = search(*arguments, valid=ROWS, **options)
    np.testing.assert_array_equal(search(*arguments, valid=ROWS, **options).model.params, first.model.params)
    assert isinstance(first.model.model.loss, sparkdl.nn.SoftmaxCrossEntropy)


def test_estimators_train_on_spark(spark):
    from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor

    df = spark.createDataFrame(ROWS.assign(y=ROWS.y.astype(float)))
    options = {"featuresCol": "x", "maxIter": 2, "batchSize": 16, "numWorkers": 2, "training": {"dashboard": False}}
    module = Regressor()
    model = NeuralNetworkRegressor(network=module, labelCol="amount", **options).fit(df)
    assert_trained_alike(model.trained, module, lambda: F.l1_loss(module(X)[:, 0], AMOUNT))
    model = NeuralNetworkClassifier(network=Classifier(), labelCol="y", **options).fit(df)
    assert isinstance(model.trained.model.loss, sparkdl.nn.GraphLoss)
    assert len(model.transform(df).first().probability) == 3

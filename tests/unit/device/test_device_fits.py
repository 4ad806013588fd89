"""Whole fits on a device equal those in NumPy, under every job type and optimizer."""

import logging
import shutil
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.errors import SparkdlError, TrainingError
from sparkdl.train import Callback

torch = pytest.importorskip("torch")

from sparkdl.device import checks, compiling, gradient, lowering, network, steps  # noqa: E402
from tests.support.devices import DEVICE, SETTING, relative_error  # noqa: E402

pytestmark = pytest.mark.long

NET = nn.Sequential([nn.Dense(12, bias=False), nn.BatchNorm(), nn.Tanh(), nn.Dense(6), nn.Tanh(), nn.Dense(3)])
PLAIN = nn.Sequential([nn.Dense(12), nn.Tanh(), nn.Dense(3)])
NOISY = nn.Sequential([nn.Dense(12), nn.Dropout(0.3), nn.Tanh(), nn.Dense(3)])
SGD = optim.SGD(0.05, momentum=0.9)


def make_rows(count=210):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(count, 4))
    y = (x[:, 0] * x[:, 1] > 0).astype(int) + (x[:, 2] > 1)
    return pa.table({"x": x.tolist(), "y": y, "w": rng.uniform(0, 2, count), "id": np.arange(count) * 37 % 9000})


def fit(device=SETTING, net=NET, training=(), spec=(), rows=None, **options):
    spec = {"features": ["x"], "label": "y", "valid_fraction": 0.2, **dict(spec)}
    training = {"dtype": "float64", "dashboard": False, **dict(training)}
    options = {"epochs": 3, "batch_size": 32, "optimizer": SGD, "workers": 1, "task": "classification"} | options
    return sparkdl.fit(make_rows() if rows is None else rows, net, spec, training=training, device=device, **options)


@pytest.fixture
def resident_groups(monkeypatch):
    """The number of updates in each group of the fast step."""
    sizes = []
    finish = steps.ResidentSteps.finish

    def record(self):
        result = finish(self)
        sizes.append(result.updates)
        return result

    monkeypatch.setattr(steps.ResidentSteps, "finish", record)
    return sizes


def assert_same_fit(tolerance=1e-6, **options):
    actual, expected = fit(**options), fit("cpu", **options)
    assert actual.model.device == "cpu"
    assert relative_error(actual.params, expected.params) < tolerance
    for name in ("loss", "accuracy", "val_loss", "step"):
        assert actual.history[-1][name] == pytest.approx(expected.history[-1][name], rel=10 * tolerance)


@dataclass(frozen=True)
class SignDescent(optim.SGD):
    def update(self, w, g, slots, s, lr, t):
        w -= lr * np.sign(g)


@dataclass(frozen=True)
class Mish(nn.Layer):
    def forward(self, p, x, ctx):
        return x * np.tanh(np.log1p(np.exp(x)))


OPTIMIZERS = [
    optim.SGD(0.1),
    optim.SGD(0.05, momentum=0.9, nesterov=True, weight_decay=0.1, rates={"dense_0/*": 0.5}),
    optim.AdaGrad(weight_decay=0.1, decoupled=True),
    optim.Adadelta(),
    optim.RMSProp(centered=True, momentum=0.5),
    optim.Adam(0.01, weight_decay=0.1),
    optim.AdamW(0.01, weight_decay=0.5, rates={"dense_3/*": 3, "*/beta": 0}),
    optim.Nadam(),
    optim.LARS(1.0),
    optim.LAMB(0.01),
    optim.Muon(0.01, weight_decay=0.5, rates={"dense_3/*": 2}),
]


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda optimizer: type(optimizer).__name__)
def test_optimizer_equals_numpy(optimizer, resident_groups):
    assert_same_fit(optimizer=optimizer, schedule="cosine", training={"ema_decay": 0.9})
    assert max(resident_groups) > 1


def test_every_built_in_optimizer_is_tested():
    assert {type(optimizer) for optimizer in OPTIMIZERS} == set(optim.registry.OPTIMIZERS.values())


RESIDENT = {
    "accumulate": {"training": {"accumulate": 4, "microbatch_size": 12}},
    "clip": {"training": {"clip": {"value": 0.05, "norm": 0.1}}},
    "weights": {"spec": {"weight": "w"}},
    "mixup": {"training": {"mixup": 0.4}},
    "frozen": {"freeze": ["dense_0/*"]},
    "host_metric": {"metrics": ["accuracy", "f1_macro", "confusion_matrix"]},
    "host_layer": {"net": nn.Sequential([nn.Dense(8), Mish(), nn.Dense(3)])},
    "ring": {"strategy": "ring", "workers": 2, "optimizer": optim.Muon(0.01), "training": {"ema_decay": 0.9}},
    "averaging": {"strategy": {"name": "model_averaging", "period": 3}, "workers": 2, "training": {"ema_decay": 0.9}},
    "shared_replica": {"strategy": {"name": "model_averaging", "period": 2, "replicas": "hosts"}, "workers": 2},
    "gossip": {"strategy": {"name": "gossip", "period": 2}, "workers": 3, "training": {"ema_decay": 0.9}},
    "gossip_first": {"strategy": {"name": "gossip", "period": 2, "order": "combine_then_adapt"}, "workers": 2},
}
THROUGH_THE_HOST = {
    "tree": {"strategy": "tree", "workers": 2},
    "own_optimizer": {"optimizer": SignDescent(0.01)},
    "sync_batch_norm": {"strategy": {"name": "allreduce", "sync_batch_norm": True}, "workers": 2},
    "sharded_optimizer": {"strategy": {"name": "allreduce", "shard_optimizer": True}, "workers": 2},
    "driver_rounds": {"strategy": {"name": "model_averaging", "period": 3, "through": "driver"}, "workers": 2},
}


@pytest.mark.parametrize("name", RESIDENT)
def test_resident_fit_equals_numpy(name, resident_groups):
    assert_same_fit(**RESIDENT[name])
    assert resident_groups


@pytest.mark.parametrize("name", THROUGH_THE_HOST)
def test_fit_with_weights_on_the_host_equals_numpy(name, monkeypatch):
    passes = []
    compute = network.DeviceNetwork.compute_gradient
    monkeypatch.setattr(network.DeviceNetwork, "compute_gradient", lambda *args: passes.append(1) or compute(*args))
    assert_same_fit(**THROUGH_THE_HOST[name])
    assert len(passes) >= 18


@pytest.mark.parametrize("strategy", ["auto", "ring"])
def test_sparse_embeddings_update_only_the_rows_that_a_step_uses(strategy, resident_groups):
    net = nn.Sequential([nn.Embedding(9000, 12), nn.Flatten(), nn.Dense(3)])
    spec = {"features": ["id"], "standardize": False}
    options = {"net": net, "spec": spec, "optimizer": optim.AdamW(0.01, weight_decay=0.5), "strategy": strategy}
    assert_same_fit(training={"embedding_updates": "sparse", "ema_decay": 0.9}, **options)
    assert resident_groups


def test_an_index_beyond_its_table_is_an_error_that_leaves_the_device_usable():
    rows = make_rows().set_column(3, "id", [np.where(np.arange(210) % 50 == 49, 12, 1)])
    net = nn.Sequential([nn.Embedding(10, 2), nn.Flatten(), nn.Dense(3)])
    with pytest.raises(ValueError, match=r"0\.\.9"):
        fit(net=net, rows=rows, spec={"features": ["id"], "standardize": False})
    assert fit().history[-1]["step"] == 18


def test_pytorch_groups_follow_their_schedule(resident_groups):
    def train(device):
        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
        groups = [{"params": module[0].parameters(), "weight_decay": 0.3}, {"params": module[2].parameters()}]
        optimizer = torch.optim.AdamW(groups)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.01, 0.03], total_steps=18)
        return fit(device, module, optimizer=optimizer, schedule=schedule).params

    assert relative_error(train(SETTING), train("cpu")) < 1e-6
    assert resident_groups


@dataclass
class Meddler(Callback):
    losses: list = field(default_factory=list)

    def step_end(self, run, logs):
        self.losses.append(logs["loss"])
        if run.step == 4:
            run.params[:10] = 0.25
            run.opt_state["velocity"] *= 0
        if run.step == 9:
            run.stop("enough")


def test_a_callback_sees_every_step_and_changes_the_state():
    ours, theirs = Meddler(), Meddler()
    actual, expected = fit(callbacks=[ours]), fit("cpu", callbacks=[theirs])
    assert len(ours.losses) == 9
    assert ours.losses == pytest.approx(theirs.losses)
    assert relative_error(actual.params, expected.params) < 1e-6


@pytest.mark.parametrize("strategy", ["auto", "ring"])
def test_a_resumed_fit_draws_the_same_noise(strategy, tmp_path):
    options = {"net": NOISY, "strategy": strategy, "optimizer": optim.AdamW(0.01), "training": {"ema_decay": 0.9}}
    plan = {"folder": str(tmp_path), "every_steps": 4, "keep_last": 20}
    whole = fit(checkpoints=plan, **options)
    assert {"step-00000004", "step-00000008"} <= {path.name for path in tmp_path.iterdir()}
    for path in tmp_path.glob("step-0000001*"):
        shutil.rmtree(path)
    resumed = fit(checkpoints=plan, **options)
    assert resumed.updates == 10
    assert relative_error(resumed.params, whole.params) < 1e-12
    assert (
        relative_error(
            fit(**options | {"net": nn.Sequential(NOISY.layers[:1] + NOISY.layers[2:])}).params, whole.params
        )
        > 1e-3
    )


@pytest.mark.parametrize(("first", "second"), [(SETTING, "cpu"), ("cpu", SETTING)], ids=["to_numpy", "from_numpy"])
def test_a_checkpoint_resumes_on_the_other_device(first, second, tmp_path):
    options = {"optimizer": optim.Muon(0.01), "training": {"ema_decay": 0.9}}
    fit(first, epochs=1, checkpoints=str(tmp_path), **options)
    resumed = fit(second, checkpoints=str(tmp_path), **options)
    assert resumed.updates == 12
    assert relative_error(resumed.params, fit("cpu", **options).params) < 1e-6


@pytest.mark.parametrize("options", [{"net": NOISY}, THROUGH_THE_HOST["sync_batch_norm"]], ids=["alone", "threads"])
def test_a_fit_leaves_the_programs_generator_and_precision_alone(options):
    torch.manual_seed(3)
    before = torch.get_rng_state(), torch.backends.cuda.matmul.fp32_precision
    fit(**options)
    assert torch.equal(torch.get_rng_state(), before[0])
    assert torch.backends.cuda.matmul.fp32_precision == before[1]


def test_a_fit_ignores_the_programs_modes():
    with torch.inference_mode(), torch.autocast(DEVICE.type):
        assert_same_fit(1e-4, training={"dtype": "float32", "precision": "float32"})


@dataclass
class Rescuer(Callback):
    edits_old_reference: bool = False

    def begin(self, run):
        self.params = run.params

    def step_end(self, run, logs):
        if self.edits_old_reference:
            self.params[0] = 0
        if run.step == 8:
            raise KeyError("a fault")

    def on_failure(self, run, error):
        self.rescued = run.params.copy()


def test_a_failure_leaves_the_latest_weights_and_no_edit_is_lost():
    ours, theirs = Rescuer(), Rescuer()
    for device, callback in ((SETTING, ours), ("cpu", theirs)):
        with pytest.raises(KeyError):
            fit(device, callbacks=[callback])
    assert relative_error(ours.rescued, theirs.rescued) < 1e-6
    with pytest.raises(ValueError, match="read-only"):
        fit(callbacks=[Rescuer(edits_old_reference=True)])


def test_replicas_stay_equal_if_their_gradients_differ_in_precision(monkeypatch):
    choices = [True, False]
    open_network = gradient._open_network

    def open_in_either_precision(*args):
        opened, reads_rows = open_network(*args)
        return replace(opened, is_bfloat16=choices.pop()), reads_rows

    replicas = []
    close = steps.ResidentSteps.close
    monkeypatch.setattr(gradient, "_open_network", open_in_either_precision)
    monkeypatch.setattr(steps.ResidentSteps, "close", lambda s, e: replicas.append(s._state.params) or close(s, e))
    fit(strategy="ring", workers=2, optimizer=optim.Muon(0.01), training={"dtype": "float32"})
    assert torch.equal(*replicas)


def diverge(device, **training):
    x = np.abs(np.array(make_rows()["x"].to_pylist()))
    x[77, 0] = -1
    net = nn.Sequential([nn.Log(), nn.Dense(3)])
    spec = {"standardize": False, "valid_fraction": 0}
    return fit(device, net, training, spec, make_rows().set_column(0, "x", [x.tolist()]), optimizer=optim.Adam(0.01))


def test_a_nonfinite_step_is_skipped_or_named_as_in_numpy():
    actual, expected = (diverge(device, on_nonfinite="skip") for device in (SETTING, "cpu"))
    assert relative_error(actual.params, expected.params) < 1e-6
    steps_named = []
    for device in (SETTING, "cpu"):
        with pytest.raises(TrainingError, match="finite") as error:
            diverge(device)
        steps_named.append(str(error.value).partition(": loss")[0])
    assert steps_named[0] == steps_named[1]


@pytest.mark.parametrize("options", [{}, {"strategy": "tree", "workers": 2}], ids=["resident", "tree"])
def test_running_out_of_memory_shrinks_the_pass_and_not_the_update(options, monkeypatch, caplog):
    compute = network.DeviceNetwork.compute_gradient

    def compute_in_little_memory(self, params, x, *args):
        if len(x) > 7:
            if params.is_cuda:
                torch.empty(1 << 42, device=params.device)
            raise torch.OutOfMemoryError("out of memory")
        return compute(self, params, x, *args)

    monkeypatch.setattr(network.DeviceNetwork, "compute_gradient", compute_in_little_memory)
    with caplog.at_level(logging.WARNING):
        assert_same_fit(net=PLAIN, **options)
        monkeypatch.setattr(checks, "MIN_BFLOAT16_WORK", 0)
        assert fit(net=PLAIN, training={"dtype": "float32", "precision": "auto"}, **options).updates == 18
    assert "do not fit into the GPU's memory" in caplog.text


def test_a_shard_beyond_the_memory_streams(monkeypatch, resident_groups):
    monkeypatch.setattr(gradient, "DATA_SHARE", 0)
    assert_same_fit()
    assert resident_groups


def test_a_wrong_forward_pass_ends_the_job(monkeypatch):
    find = lowering.find_lowering
    monkeypatch.setattr(lowering, "find_lowering", lambda kind: find(nn.Sigmoid if kind is nn.Tanh else kind))
    for net in (PLAIN, nn.Sequential([*PLAIN.layers[:2], nn.Dense(3, init=nn.Constant(0.0))])):
        with pytest.raises(SparkdlError, match="what it computes in NumPy"):
            fit(net=net, epochs=1, spec={"valid_fraction": 0})


@pytest.mark.parametrize(("offset", "is_rounded"), [(0, True), (3000, False)])
def test_bfloat16_is_used_only_if_it_keeps_the_gradient(offset, is_rounded, monkeypatch):
    monkeypatch.setattr(checks, "MIN_BFLOAT16_WORK", 0)
    decisions = []
    allows = checks.allows_bfloat16
    monkeypatch.setattr(checks, "allows_bfloat16", lambda *args: decisions.append(allows(*args)) or decisions[-1])
    x = np.array(make_rows()["x"].to_pylist()) + offset  # 8 bits cannot tell these rows apart
    options = {"rows": make_rows().set_column(0, "x", [x.tolist()]), "spec": {"standardize": False}, "epochs": 1}
    model = fit(training={"dtype": "float32", "precision": "auto"}, **options)
    assert decisions == [is_rounded]
    exact = fit(training={"dtype": "float32", "precision": "float32"}, **options)
    assert (1e-4 if is_rounded else 0) <= relative_error(model.params, exact.params) < (0.1 if is_rounded else 1e-4)


def test_a_compiled_fit_equals_numpy(monkeypatch):
    monkeypatch.setattr(compiling, "MIN_COMPILED_S", 0)
    compiled = []

    def record(function, *args):
        compiled.append((function, compiling.compile_pass(function, *args)))
        return compiled[-1][1]

    monkeypatch.setattr(gradient, "compile_pass", record)
    assert_same_fit()
    ((function, result),) = compiled
    assert result is not function

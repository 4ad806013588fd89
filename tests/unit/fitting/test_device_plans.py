"""The device of a task, and the plan of a fit on GPUs. A stand-in for PyTorch describes the hardware."""

from __future__ import annotations

import sys
from fractions import Fraction
from operator import attrgetter
from types import SimpleNamespace

import numpy as np
import pytest

import sparkdl
from sparkdl import Training, nn
from sparkdl._base import devices
from sparkdl._base.devices import AssignedDevice, DeviceSlot, find_device, require_device, use_device_slot
from sparkdl.backends import LocalBackend
from sparkdl.backends.gpus import Gpus
from sparkdl.backends.spark.gpus import GpuSettings, check_gpu_settings
from sparkdl.config import apply_overrides
from sparkdl.config.sections import TrainingConfig
from sparkdl.doctor.gpus import summarize_gpus
from sparkdl.errors import ConfigError
from sparkdl.fitting import fit as fitting

X = np.random.default_rng(0).normal(size=(256, 8))
ROWS = X, (X[:, 0] > 0).astype(int)
H200 = Gpus("H200", 140 * 10**9, 4)
WIDE = [nn.Dense(2048), nn.ReLU(), nn.Dense(2048), nn.ReLU(), nn.Dense(2)]


@pytest.fixture
def host(monkeypatch):
    """Return a function that sets the GPUs, the address of the running task and CUDA_VISIBLE_DEVICES."""

    def set_up(count, address=None, visible=None, *, is_built=True):
        def start():
            if not count:
                raise RuntimeError("The NVIDIA driver is too old.\nDetails")

        cuda = SimpleNamespace(init=start, device_count=lambda: count, is_built=lambda: is_built)
        cuda.get_device_properties = lambda index: SimpleNamespace(uuid=f"{index}a-b")
        torch = SimpleNamespace(cuda=cuda, backends=SimpleNamespace(cuda=cuda), version=SimpleNamespace(cuda="13"))
        torch.__version__ = "2"
        resources = {"gpu": SimpleNamespace(addresses=[address])} if address else {}
        context = None if address is None else SimpleNamespace(resources=lambda: resources)
        monkeypatch.setitem(sys.modules, "torch", torch)
        monkeypatch.setattr(devices, "_get_task_context", lambda: context)
        monkeypatch.setattr(devices.os, "environ", {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible})
        devices._count_devices.cache_clear()

    yield set_up
    devices._count_devices.cache_clear()


@pytest.mark.parametrize(
    ("count", "address", "visible", "index"),
    [
        (4, "2", None, 2),
        (2, "5", "3,5", 1),  # an entry of the variable
        (2, "1", "3,5", 1),  # an index into it
        (2, "0", "1, 0", 1),
        (1, "6", "2", 0),  # already applied
        (1, "6", None, 0),  # a container
        (2, "GPU-7", "GPU-4,GPU-7", 1),
        (3, "GPU-2a", None, 2),
    ],
)
def test_a_task_uses_its_address_whatever_its_rank(host, count, address, visible, index):
    host(count, address, visible)
    assert require_device("cuda", 3) == AssignedDevice(f"cuda:{index}", 1.0, address)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"count": 2, "address": "7", "visible": "3,5"}, "'7'.*'3,5'"),
        ({"count": 2, "address": ""}, r"spark\.task\.resource\.gpu\.amount"),
        ({"count": 0}, "driver is too old.*CUDA 13"),
        ({"count": 0, "is_built": False}, "for CPUs only"),
    ],
)
def test_an_unusable_gpu_has_a_cause(host, arguments, cause):
    host(**arguments)
    assert find_device("cuda") is None
    with pytest.raises(ConfigError, match=cause):
        require_device("cuda")


def test_a_fit_without_pytorch_names_the_extra(host, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    devices._count_devices.cache_clear()
    with pytest.raises(ConfigError, match='extra "gpu"'):
        sparkdl.fit(ROWS, "mlp", device="cuda")


def test_threads_take_the_gpus_in_turn_and_divide_their_memory(host):
    host(2)
    shards = SimpleNamespace(handles=[SimpleNamespace(part=part) for part in range(4)])
    with use_device_slot(DeviceSlot()):
        found = LocalBackend(4).tree_aggregate(shards, lambda _: [require_device("cuda")], list.__add__, 1)
    assert found == [AssignedDevice(f"cuda:{rank % 2}", 0.5) for rank in range(4)]


def test_a_task_keeps_to_the_fraction_that_spark_gives(host):
    host(2, "1")
    with use_device_slot(DeviceSlot()):
        task = devices.divide_device_slot(lambda _: require_device("torch:cpu"), 8, attrgetter("real"), 0.25)
    assert task(5) == AssignedDevice("cpu", 0.25, "1")


def test_other_spellings_of_the_setting():
    assert Training(device="GPU").device == "cuda"
    for value in ("cuda:0", 0):
        with pytest.raises(ValueError, match="CUDA_VISIBLE_DEVICES"):
            Training(device=value)


def test_an_explicit_float32_stays_explicit():
    assert Training.from_dict(Training(seed=1).to_dict()).precision is None
    assert Training.from_dict(Training(precision="float32").to_dict()).precision == "float32"
    assert apply_overrides("training", TrainingConfig(), {"seed": 1}).settings.precision is None


def create_session(master="yarn", **settings):
    values = {f"spark.{key.replace('_', '.')}": value for key, value in settings.items()}
    return SimpleNamespace(conf=values | {"spark.master": master})


@pytest.mark.parametrize(
    ("session", "key"),
    [
        (create_session("local[4]", task_resource_gpu_amount="1"), "Remove"),
        (create_session(), r"spark\.executor\.resource\.gpu\.amount"),
        (create_session(executor_resource_gpu_amount="1", dynamicAllocation_enabled="true"), r"spark\.task\.resource"),
    ],
)
def test_settings_that_hang_or_assign_nothing_are_refused(session, key):
    with pytest.raises(ConfigError, match=key):
        check_gpu_settings(session, "cuda")


@pytest.mark.parametrize(
    ("amount", "slots", "gpus", "sharers"),
    [("1", 6, 6, [None, None]), ("0.125", 24, 6, [1, 2]), ("0.5", 12, 6, [1, None]), ("0", 24, 6, [1, 2])],
)
def test_tasks_spread_over_three_executors_with_two_gpus(amount, slots, gpus, sharers):
    settings = GpuSettings(False, False, 2, Fraction(amount), 8, Fraction(1))
    assert settings.count_gpus(slots, 0) == gpus
    assert [settings.count_tasks_per_gpu(tasks, gpus) for tasks in (6, 7)] == sharers
    assert settings._replace(is_dynamic=True).count_tasks_per_gpu(6, gpus) is None


def test_the_doctor_names_the_gpus_that_fail():
    good = {"GPU 0 of a": (H200, "PyTorch 2"), "GPU 1 of a": (H200, "PyTorch 2")}
    assert summarize_gpus(good)[1:3] == ("ok", "2 x H200 (140 GB) with PyTorch 2")
    result = summarize_gpus(good | {"GPU 0 of b": "no driver"})
    assert (result.status, result.remedy) == ("warning", "no driver")
    assert "GPU 0 of b" in result.value


class PlannedError(Exception):
    pass


@pytest.fixture
def plan(monkeypatch):
    """Return a function that plans a fit on threads that have `gpus`."""

    def stop(plan, *_):
        raise PlannedError(plan)

    def create_plan(net, gpus=H200, rows=ROWS, **options):
        backend = LocalBackend()
        backend.may_have_gpus = gpus is not None
        backend.find_gpus = lambda setting: gpus
        with pytest.raises(PlannedError) as stopped:
            sparkdl.fit(rows, net, backend=backend, callbacks=[sparkdl.Progress(quiet=True)], **options)
        return stopped.value.args[0]

    monkeypatch.setattr(fitting, "train", stop)
    monkeypatch.setattr("sparkdl.read.source.local.available_cpus", lambda: 16)
    return create_plan


@pytest.mark.parametrize(
    ("gpus", "options", "device"),
    [
        (H200, {"epochs": 500}, "cuda"),
        (H200, {"epochs": 1}, "cpu"),
        (None, {"epochs": 500}, "cpu"),
        (H200._replace(memory_bytes=10**7), {"epochs": 500}, "cpu"),
        (H200, {"epochs": 500, "training": {"virtual_workers": 2}}, "cpu"),
    ],
)
def test_auto_takes_gpus_that_can_run_a_large_fit(plan, gpus, options, device):
    planned = plan(WIDE, gpus, device="auto", **options)
    assert planned.fit_spec.training.device == planned.describe_settings()["training.device"].value == device
    assert planned.arguments["values"]["training"].get("device", "auto") == "auto"


def test_ranks_follow_the_gpus_and_the_work(plan):
    assert plan([nn.Dense(2)], device="cuda").workers == 1
    assert plan([nn.Dense(2)], device="cuda", workers=6).workers == 6
    images = np.zeros((256, 32, 32, 3), np.float32), ROWS[1]
    net = [nn.Conv2D(256, 3), nn.Conv2D(256, 3), nn.GlobalAvgPool(), nn.Dense(2)]
    large = plan(net, rows=images, device="cuda", batch_size=256)
    assert (large.workers, type(large.strategy).__name__) == (4, "AllReduce")


@pytest.mark.parametrize(
    ("device", "training", "precision"),
    [
        ("cuda", {}, "auto"),
        ("cuda", {"precision": "float32"}, "float32"),
        ("cuda", {"dtype": "float64"}, "float32"),
        ("torch:cpu", {}, "float32"),
    ],
)
def test_gpus_choose_an_omitted_precision(plan, device, training, precision):
    planned = plan([nn.Dense(2)], device=device, training=training)
    assert (planned.fit_spec.training.precision, planned.scoring_precision) == (precision, "float32")


def test_only_default_microbatches_are_dropped(plan):
    x = np.random.default_rng(0).normal(size=(140_000, 2))
    rows = x, (x[:, 0] > 0).astype(int)
    on_cpu, on_gpu = (plan([nn.Dense(2)], rows=rows, device=device) for device in ("cpu", "cuda"))
    assert on_cpu.fit_spec.training.microbatch_size
    assert on_gpu.fit_spec.training.microbatch_size is None
    assert on_gpu.export_values() == on_cpu.export_values()
    assert plan([nn.Dense(2)], device="cuda", training={"microbatch_size": 8}).fit_spec.training.microbatch_size == 8


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"training": {"virtual_workers": 2}}, "virtual_workers"),
        ({"training": {"int8": True}}, "int8"),
        ({"strategy": "model_parallel"}, "ModelParallel"),
        ({"gpus": H200._replace(memory_bytes=10**7)}, "optimizer state"),
    ],
)
def test_refusals(plan, options, name):
    with pytest.raises(ConfigError, match=name):
        plan(WIDE, device="cuda", **options)


def test_auto_without_a_gpu_trains_as_on_cpus(monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.plan.device.START_S", 0.0)
    monkeypatch.setattr(devices, "DRIVER_FILES", ())
    monkeypatch.setattr(devices, "import_torch", pytest.fail)
    auto, cpu = (sparkdl.fit(ROWS, [nn.Dense(2)], epochs=1, device=device) for device in ("auto", "cpu"))
    np.testing.assert_array_equal(auto.params, cpu.params)


@pytest.mark.long
def test_an_estimator_trains_on_the_device_in_local_mode(spark):
    from sparkdl.ml import NeuralNetworkClassifier

    rows = spark.createDataFrame(zip(X.tolist(), ROWS[1].tolist(), strict=True), "features array<double>, label long")
    model = NeuralNetworkClassifier(network=[nn.Dense(2)], maxIter=1, device="torch:cpu").fit(rows)
    assert model.trained.settings["device.name"].value == "torch:cpu"


@pytest.mark.long
@pytest.mark.parametrize("order", [("cpu", "torch:cpu"), ("torch:cpu", "cpu")], ids="-".join)
def test_a_checkpoint_resumes_on_the_other_device(tmp_path, order):
    def fit(device, epochs, **options):
        return sparkdl.fit(ROWS, [nn.Dense(2)], epochs=epochs, training={"dtype": "float64"}, device=device, **options)

    fit(order[0], 1, checkpoints=tmp_path)
    resumed = fit(order[1], 2, checkpoints=tmp_path)
    whole = fit("cpu", 2)
    assert resumed.updates == whole.updates // 2
    assert resumed.model.device == "cpu"
    np.testing.assert_allclose(resumed.params, whole.params, atol=1e-7)

"""The defaults of named networks: scaling, the optimizer, validation, BatchNorm's statistics and the verdict."""

import json

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, DataSpec, Training, config, nn, optim, tuning
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.data import DataInfo, Flip
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.stats.input_profile import measure_inputs
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.defaults.scaling import is_scaling_omitted
from sparkdl.train import History, TrainState
from sparkdl.train.callbacks.overfitting import UndoOverfitting

pytestmark = pytest.mark.usefixtures("one_core")

MLP = {"name": "mlp", "hidden": [16]}
LAYERS = [nn.Dense(16), nn.ReLU(), nn.Dense(2)]
FAR = "far from unit scale"
SHORT = {"epochs": 4}


def make_people(count=400, seed=0):
    age, pay = np.random.default_rng(seed).normal((40, 60_000), (12, 20_000), (count, 2)).T
    return pa.table({"age": age, "pay": pay, "y": age > 40})


PEOPLE = make_people()


def fit(net=MLP, rows=PEOPLE, spec=(), training=(), workers=1, **options):
    spec = DataSpec(rows.column_names[:-1], "y", **dict(spec))
    return sparkdl.fit(rows, net, spec, training={"dashboard": False, **dict(training)}, workers=workers, **options)


def score(model):
    return model.evaluate(make_people(seed=1), workers=1)["accuracy"]


def plan(net, shape, rows, **settings):
    spec = DataSpec(["x"], "y")
    info = DataInfo(spec, shape, (), (rows,), (0,), Preprocess("float32"), LabelMap((0, 1)))
    return FitSettings(net, **settings).build_fit_spec(info, 1)[0]


@pytest.fixture(scope="module")
def trained():
    return fit(training={"epochs": 1})


@pytest.mark.parametrize(
    "strategy",
    [
        *("tree_aggregate", "allreduce", "model_averaging", "gossip", "parameter_server"),
        {"name": "model_averaging", "through": "driver"},
    ],
    ids=str,
)
@pytest.mark.quick_sample
def test_every_job_type_learns_from_unscaled_columns(strategy, trained, caplog):
    model = fit(training=SHORT, strategy=strategy, workers=2)
    assert score(model) > 0.93
    assert model.data.preprocess.to_json() == trained.data.preprocess.to_json()
    assert FAR not in caplog.text


@pytest.mark.parametrize(
    "options",
    [
        {"net": LAYERS},
        {"spec": {"scale": 1.0}},
        {"spec": {"standardize": False}},
        {"training": {"epochs": 1, "recipe": False}},
        {"optimizer": optim.SGD(1e-10)},
    ],
    ids=["layers", "scale", "standardize", "recipe", "sgd"],
)
@pytest.mark.quick_sample
def test_inputs_that_stay_unscaled_are_named(options, caplog):
    assert fit(**{"training": {"epochs": 1}} | options).data.preprocess.mean is None
    assert f"{FAR}: 'age' (mean 39." in caplog.text


def test_own_layers_train_without_the_recipe_unless_they_ask_for_it():
    rows = PEOPLE[:64]
    assert np.array_equal(fit(LAYERS, rows).params, fit(LAYERS, rows, training={"recipe": False}).params)
    assert score(fit(LAYERS, training=SHORT | {"recipe": True})) > 0.93


def test_a_rate_keeps_its_optimizer_unless_the_recipe_is_asked_for():
    plain = plan("mlp", (8,), 5000, optimizer={"lr": 0.003})
    assert (plain.optimizer, plain.schedule) == (optim.Adam(0.003), optim.ConstantRate())
    tuned = plan("mlp", (8,), 5000, optimizer={"lr": 0.003}, training=Training(3, 48, recipe=True))
    assert (type(tuned.optimizer), tuned.optimizer.lr) == (optim.Muon, 0.003)
    assert (tuned.training.epochs, tuned.training.batch_size) == (3, 48)


@pytest.mark.parametrize(("net", "shape"), [("mlp", (8,)), ("resnet20", (32, 32, 3)), ("lstm_classifier", (9, 4))])
def test_nothing_jumps_at_100_000_rows(net, shape):
    below, above = (plan(net, shape, rows) for rows in (100_000, 100_001))
    assert (below.optimizer, below.schedule, below.total_steps) == (above.optimizer, above.schedule, above.total_steps)
    assert below.training.batch_size == above.training.batch_size == 512


def test_huge_matrices_get_adamw_at_a_low_rate():
    fit_spec = plan("alexnet", (32, 32, 3), 8000)
    segments = fit_spec.model.layout.trainable_segments
    assert {len(stack.segment.shape) for stack in fit_spec.optimizer.list_matrices(segments)} == {4}
    assert max(fit_spec.optimizer.get_lr_multiplier(s) for s in segments if len(s.shape) == 2) < 0.1


def test_rows_are_held_out_only_if_there_are_enough_and_the_user_chose_none(trained):
    options = {"rows": make_people(2000), "training": {"epochs": 1}}
    assert 60 < fit(**options).data.valid_rows < 140
    assert fit(**options, spec={"valid_fraction": 0.0}).data.valid_rows == trained.data.valid_rows == 0
    assert fit(**options, valid=PEOPLE).data.train_rows == 2000


def test_resuming_is_bitwise(tmp_path):
    class Stop(Callback):
        def epoch_end(self, run, logs):
            if run.epoch == 2:
                run.stop("enough")

    options = {"rows": make_people(1100), "training": {"epochs": 3}}
    fit(**options, checkpoints=sparkdl.CheckpointPlan(tmp_path, every_epochs=2), callbacks=[Stop()])
    assert np.array_equal(fit(**options, checkpoints=tmp_path).params, fit(**options).params)


@pytest.mark.parametrize("file", ["", "weights.safetensors"])
def test_loaded_weights_keep_their_scaling_and_adam(trained, tmp_path, file):
    trained.save(tmp_path / "model")
    tuned = fit(
        rows=make_people(seed=2), spec={"standardize": False}, weights=tmp_path / "model" / file, training={"epochs": 1}
    )
    assert tuned.data.preprocess.to_json() == trained.data.preprocess.to_json()
    assert tuned.settings["optimizer.name"].value == "adam"


def test_models_with_different_default_scalings_form_an_ensemble(trained):
    models = [trained, fit(rows=make_people(30, seed=3)), fit(LAYERS, training={"epochs": 1})]
    expected = np.mean([model.predict(PEOPLE) for model in models], axis=0)
    for members in (models, models[::-1]):
        np.testing.assert_allclose(tuning.ensemble(members).predict(PEOPLE), expected, atol=1e-3)


def test_the_onnx_model_takes_raw_float32_inputs(tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    x = (1e6 + np.arange(32) % 8).astype(np.float32)
    model = fit(rows=pa.table({"x": x, "y": x > x.mean()}))
    model.save_onnx(tmp_path / "model.onnx")
    (found,) = runtime.InferenceSession(tmp_path / "model.onnx").run(None, {"x": x[:, None]})
    np.testing.assert_allclose(found, model.predict(x[:, None]), atol=1e-4)


@pytest.mark.parametrize("is_set", [False, True])
def test_a_stored_configuration_tells_omitted_scaling_and_augmentation_from_none(is_set):
    table = {"data": {"train": "rows.csv", "features": ["x"], "label": "y"}, "model": {"name": "cnn"}, "training": {}}
    if is_set:
        table["data"]["standardize"] = False
        table["training"]["augment"] = []
    copy = config.from_dict(json.loads(json.dumps(config.to_dict(config.from_dict(table)))))
    assert is_scaling_omitted(copy.data.spec) != is_set
    assert copy.training.settings == (Training(augment=()) if is_set else Training())


def test_training_takes_the_names_of_augmentations():
    assert Training(augment=["flip", {"name": "flip", "rate": 0.1}]).augment == (Flip(), Flip(0.1))


def test_scaling_spares_indicators_and_missing_values():
    x = np.column_stack([np.arange(100) == 0, np.full(100, 2020.0), [np.nan, np.inf, *[10, 30] * 49]])
    np.testing.assert_allclose(measure_inputs(x).scales, [[0, 2020, 20], [1, 2020, 10]])


def test_scaling_does_not_magnify_the_border_of_flattened_images():
    x = np.random.default_rng(0).integers(0, 256, (200, 64))
    x[:, :2] = 0
    x[0, 0] = 1
    assert measure_inputs(x).scales.std.min() > 50


@pytest.mark.parametrize(
    ("loss", "accuracy", "epoch"), [(0.9, 0.7, 1), (0.9, 0.9, 2), (0.52, 0.7, 2)], ids=["worse", "accurate", "noise"]
)
def test_only_clear_overfitting_is_undone(loss, accuracy, epoch):
    run = TrainState(np.zeros(1), {}, history=History())
    guard = UndoOverfitting(rows=100)
    guard.begin(run)
    for run.epoch, scores in enumerate([(0.5, 0.8), (loss, accuracy)], 1):
        run.params[:] = run.epoch
        run.history.append({"epoch": run.epoch, "val_loss": scores[0], "val_accuracy": scores[1]})
        guard.epoch_end(run, run.history[-1])
    guard.end(run)
    assert run.params[0] == epoch


@pytest.mark.parametrize("split", [{"valid_fraction": 0.2}, {"valid_time": "number"}], ids=["random", "refitted"])
def test_stale_batch_statistics_are_replaced_in_a_validated_fit(split):
    rows = PEOPLE.append_column("number", pa.array(range(len(PEOPLE))))
    net = [nn.BatchNorm(momentum=0.999), nn.Dense(2)]
    spec = DataSpec(PEOPLE.column_names[:-1], "y", scale=1.0, **split)
    model = sparkdl.fit(rows, net, spec, training={"epochs": 3}, optimizer=optim.Adam(0.1), workers=1)
    assert min(model.verdict.metrics["accuracy"], model.evaluate(rows)["accuracy"]) > 0.9


@pytest.mark.parametrize("recipe", [None, True, False])
@pytest.mark.quick_sample
def test_the_verdict_measures_the_returned_model_and_its_batch_statistics(recipe):
    net = [nn.BatchNorm(momentum=0.999), nn.Dense(2)]
    model = fit(net, spec={"scale": 1.0}, training={"epochs": 3, "recipe": recipe}, optimizer=optim.Adam(0.1))
    assert model.history[-1]["accuracy"] > 0.9
    assert model.verdict.metrics == pytest.approx({k: model.evaluate(PEOPLE)[k] for k in ("loss", "accuracy")}, 1e-4)
    assert f"train_accuracy {model.verdict.metrics['accuracy']:.4g}" in repr(model)
    assert any("running statistics" in warning for warning in model.verdict.warnings) == (recipe is False)
    if recipe is not False:
        values = model.model.layout.view_by_name(model.params)
        np.testing.assert_allclose(values["batch_norm_0/mean"], [40, 60_000], rtol=0.05)
        np.testing.assert_allclose(values["batch_norm_0/var"] ** 0.5, [12, 20_000], rtol=0.1)


def test_a_network_that_scales_its_own_inputs_is_left_alone(caplog):
    assert fit([nn.Affine(1e-5), *LAYERS], training={"epochs": 1, "recipe": True}).data.preprocess.mean is None
    assert FAR not in caplog.text


def test_a_high_limit_on_the_epochs_keeps_the_warm_up_short():
    assert plan("mlp", (8,), 5000, training=Training(1000)).schedule.epochs == 1


@pytest.mark.long
@pytest.mark.parametrize("divides", [False, True])
def test_a_pytorch_module_takes_the_recipe(divides):
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Sequential):
        def forward(self, x):
            return super().forward(x / torch.tensor([12.0, 20_000.0]) if divides else x.view(x.size(0), -1))

    torch.manual_seed(0)
    module = Net(torch.nn.Linear(2, 16), torch.nn.BatchNorm1d(16, momentum=0.001), torch.nn.Linear(16, 2))
    model = fit(module, training={"epochs": 12, "recipe": True})
    assert (model.data.preprocess.mean is None) == divides
    assert score(model) > 0.9
    x = np.column_stack([PEOPLE["age"], PEOPLE["pay"]])
    inputs = x / [12, 20_000] if divides else model.data.preprocess(x)
    state = model.state_dict()
    np.testing.assert_allclose(state["1.running_var"], np.var(inputs @ state["0.weight"].numpy().T, axis=0), rtol=0.1)


def test_only_deep_networks_without_normalization_get_a_lower_rate():
    rates = [plan(net, (32, 32, 3), 8000).optimizer.lr for net in ("cnn", "vgg19_bn", "vgg19")]
    assert rates == [0.01, 0.01, 0.0024]
    assert plan("transformer_classifier", (8, 4), 8000).optimizer.lr == 0.01

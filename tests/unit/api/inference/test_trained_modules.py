"""`from_pretrained` gives the outputs of a PyTorch module or of an ONNX file, in an ordinary model."""

import io
import logging
import sys

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl.api.inference.row_cost import estimate_row_cost
from sparkdl.api.inference.scoring import Scorer
from sparkdl.cli.commands import predict
from sparkdl.data import PaddedTensor
from sparkdl.errors import ConfigError, DataError, ModelFormatError, SparkdlError
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from sparkdl.tracking.mlflow_model import package_model

torch = pytest.importorskip("torch")
onnx = pytest.importorskip("onnx")
onnxruntime = pytest.importorskip("onnxruntime")
nn = torch.nn

EXPORTER_WARNINGS = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
pytestmark = [pytest.mark.long, EXPORTER_WARNINGS]

X = np.random.default_rng(0).normal(size=(12, 4)).astype(np.float32)
VECTORS = pd.DataFrame({"x": list(X)})
NUMBERS = pd.DataFrame(X, columns=list("abcd"))
IDS = [[3, 1, 4, 1, 5], [9], [2, 6], [5, 3, 5, 8, 9], [7, 9]]
UNCHANGED = {"epochs": 1, "lr": 1e-9, "workers": 1, "training": {"dashboard": False}}
IMAGENET = {"scale": 1 / 255, "mean": [0.485, 0.456, 0.406], "std": [0.229, 0.224, 0.225]}


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


class Function(nn.Module):
    """Applies a function to a linear layer's outputs."""

    def __init__(self, function, outputs=3):
        super().__init__()
        self.linear = nn.Linear(4, outputs)
        self.function = function

    def forward(self, x):
        return self.function(self.linear(x))


class Reader(nn.Module):
    """Reads the last step of an LSTM, which padding would change."""

    def __init__(self, batch_first=True):
        super().__init__()
        self.words = nn.Embedding(10, 4)
        self.lstm = nn.LSTM(4, 3, batch_first=batch_first)

    def forward(self, ids):
        return self.lstm(self.words(ids))[0][:, -1]


class Ratings(nn.Module):
    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(10, 2)
        self.linear = nn.Linear(2, 2)

    def forward(self, user, numbers):
        return self.users(user) * self.linear(numbers)


def run(module, *inputs):
    with torch.no_grad():
        return module(*map(torch.as_tensor, inputs)).numpy()


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, expected, atol=1e-5)


def list_warnings(caplog):
    return " ".join(r.getMessage() for r in caplog.records if r.levelno >= logging.WARNING and "sparkdl" in r.name)


def encode(pixels, kind="PNG"):
    file = io.BytesIO()
    Image.fromarray(np.uint8(pixels)).save(file, kind)
    return file.getvalue()


def export(module, path, *inputs, **options):
    torch.onnx.export(module.eval(), tuple(map(torch.as_tensor, inputs)), path, **{"dynamo": False} | options)
    return path


def test_a_module_in_training_mode_is_scored_in_evaluation_mode_and_stays_unchanged(caplog):
    module = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))
    module(torch.tensor(X))
    state = {key: value.clone() for key, value in module.state_dict().items()}
    model = sparkdl.from_pretrained(module, ["x"])
    assert all(part.training for part in module.modules())
    torch.testing.assert_close(module.state_dict(), state)
    assert_close(model.predict(VECTORS), run(module.eval(), X))
    assert_close(run(model.to_torch(), X), run(module, X))
    assert not list_warnings(caplog)
    with pytest.raises(DataError, match="4"):
        model.predict(pd.DataFrame({"x": list(X[:, :3])}))


def test_numbers_form_one_tensor_with_known_scaling():
    module = nn.Linear(4, 1).double()
    model = sparkdl.from_pretrained(module, list("abcd"), label="y", spec={"mean": [1, 2, 3, 4], "std": [2] * 4})
    expected = run(module, (X - np.arange(1.0, 5)) / 2)
    np.testing.assert_allclose(model.predict(NUMBERS), expected, atol=1e-12)
    assert model.evaluate(NUMBERS.assign(y=expected + 2), workers=1)["mse"] == pytest.approx(4)


def test_columns_are_bound_by_name_in_a_module_and_in_its_onnx_file(tmp_path):
    module = Ratings()
    rows = NUMBERS.assign(id=np.arange(12) % 10)
    inputs = rows.id.to_numpy(copy=True), X[:, :2]
    path = export(module, tmp_path / "net.onnx", *inputs, input_names=["user", "numbers"])
    for source in (module, path):
        model = sparkdl.from_pretrained(source, {"numbers": ["a", "b"], "user": "id"})
        assert_close(model.predict(rows), run(module, *inputs))
    by_default = sparkdl.from_pretrained(path)
    assert_close(by_default.predict({"numbers": list(inputs[1]), "user": inputs[0]}), run(module, *inputs))
    with pytest.raises(ConfigError, match="names or the order"):
        sparkdl.from_pretrained(path, ["numbers", "id"])


@pytest.mark.parametrize(
    "options", [{}, {"example": {"ids": IDS}}, {"spec": {"columns": {"ids": PaddedTensor()}}}], ids=str
)
def test_each_list_gets_the_outputs_that_it_has_alone(options, tmp_path):
    module = Reader()
    sparkdl.from_pretrained(module, "ids", **options).save(tmp_path / "model")
    expected = np.concatenate([run(module, [ids]) for ids in IDS])
    assert_close(sparkdl.load(tmp_path / "model").predict(IDS), expected)


def test_rows_that_affect_each_other_are_refused():
    with pytest.raises(ValueError, match="batch_first"):
        sparkdl.from_pretrained(Reader(batch_first=False), "ids", example=np.ones((2, 5), int))


def test_large_integers_are_exact_or_need_an_example():
    class Hashed(nn.Module):
        def forward(self, user):
            return (user.long() % 10).float()

    class Remainder(nn.Module):
        def forward(self, user):
            return (user % 10).float()

    rows = {"user": [2**30 + 1, 3]}
    assert_close(sparkdl.from_pretrained(Hashed(), "user").predict(rows), [[5], [3]])
    assert_close(sparkdl.from_pretrained(Remainder(), "user", example=rows).predict(rows), [[5], [3]])
    guessed = sparkdl.from_pretrained(Remainder(), "user")
    assert_close(guessed.predict(np.array([12.5, 3])), [[2.5], [3]])
    with pytest.raises(DataError, match="example="):
        guessed.predict(rows)


def test_photos_are_resized_and_cropped_as_by_torchvision(tmp_path, caplog):
    transforms = pytest.importorskip("torchvision.transforms")
    steps = [transforms.Resize(16), transforms.CenterCrop(14), transforms.ToTensor()]
    prepare = transforms.Compose([*steps, transforms.Normalize(IMAGENET["mean"], IMAGENET["std"])])
    rng = np.random.default_rng(0)
    files = [encode(rng.integers(0, 256, (*size, 3)), "JPEG") for size in [(75, 100), (53, 37), (9, 12), (16, 19)]]
    module = nn.Sequential(nn.Conv2d(3, 2, 3), nn.Flatten(), nn.Linear(288, 3))
    pixels = torch.stack([prepare(Image.open(io.BytesIO(file))) for file in files])
    spec = sparkdl.DataSpec("photo", shape=(14, 14, 3), crop_fraction=14 / 16, **IMAGENET)
    path = export(module, tmp_path / "net.onnx", pixels[:1])
    for i, (source, example) in enumerate([(module, None), (path, None), (module, {"photo": files})]):
        sparkdl.from_pretrained(source, spec, example=example).save(tmp_path / str(i))
        assert_close(sparkdl.load(tmp_path / str(i)).predict({"photo": files}), run(module, pixels))
    assert not list_warnings(caplog)
    rows = pd.DataFrame({"photo": files, "label": [[0.0, 1.0, 2.0]] * 4})
    tuned = sparkdl.fit(rows, weights=tmp_path / "0", **UNCHANGED)
    assert_close(tuned.predict(rows), run(module, pixels))
    implied = sparkdl.DataSpec("photo", "label", shape=(14, 14, 3), crop_fraction=14 / 16, mean=spec.mean, std=spec.std)
    assert_close(sparkdl.from_pretrained(module, implied).predict(rows), run(module, pixels))
    assert_close(sparkdl.fit(rows, module, implied, loss="mse", **UNCHANGED).predict(rows), run(module, pixels))
    with pytest.raises(ConfigError, match='"scale": 1 / 255'):
        sparkdl.from_pretrained(path, "photo", spec={"image": "encoded"})
    unscaled = sparkdl.from_pretrained(path, "photo", spec={"image": "encoded", "scale": 1})
    with pytest.raises(DataError, match="resize"):
        unscaled.predict({"photo": files})


def test_outputs_per_pixel_become_masks():
    module = nn.Conv2d(3, 4, 1)
    pixels = np.random.default_rng(0).integers(0, 256, (2, 5, 6, 3))
    masks = run(module, np.float32(np.moveaxis(pixels, 3, 1) / 255)).argmax(1)
    rows = pd.DataFrame({"photo": map(encode, pixels), "label": map(encode, masks)})
    model = sparkdl.from_pretrained(module, "photo", spec={"shape": (5, 6, 3), "scale": 1 / 255}, classes=range(4))
    np.testing.assert_array_equal(model.predict_labels(rows), masks)
    assert model.evaluate(rows, workers=1)["accuracy"] == 1


@pytest.mark.parametrize(("has_sigmoid", "is_onnx"), [(False, False), (True, False), (True, True)])
def test_one_channel_becomes_masks_of_two_classes(has_sigmoid, is_onnx, tmp_path):
    module = nn.Sequential(nn.Conv2d(3, 1, 1, bias=False), nn.Sigmoid() if has_sigmoid else nn.Identity())
    module[0].weight.data[:] = torch.tensor([3.0, -2.0, -1.1])[:, None, None]
    pixels = np.random.default_rng(0).integers(0, 256, (2, 5, 6, 3))
    x = np.float32(np.moveaxis(pixels, 3, 1) / 255)
    p = torch.tensor(run(module[0], x))[:, 0].sigmoid().numpy()
    rows = pd.DataFrame({"photo": map(encode, pixels), "label": map(encode, 255 * (p > 0.5))})
    source = export(module, tmp_path / "net.onnx", x) if is_onnx else module
    spec = {"shape": (5, 6, 3), "scale": 1 / 255}
    sparkdl.from_pretrained(source, "photo", spec=spec, classes=[0, 255]).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert_close(model.predict(rows), np.stack([1 - p, p], axis=3))
    np.testing.assert_array_equal(model.predict_labels(rows), 255 * (p > 0.5))
    scores = model.evaluate(rows, workers=1)
    assert scores["mean_iou"] == 1
    assert scores["loss"] == pytest.approx(-np.log(np.maximum(p, 1 - p)).mean(), abs=1e-5)
    assert_close(sparkdl.fit(rows, weights=model, **UNCHANGED).predict(rows), model.predict(rows))


def test_a_mean_for_the_unit_range_implies_the_scale_of_bytes():
    def find_scale(example, **options):
        spec = {"mean": [0.13], "std": [0.31], **options}
        return sparkdl.from_pretrained(nn.Linear(4, 1), spec=spec, example=example).data.preprocess.scale

    pixels = np.ones((2, 4), np.uint8)
    assert (find_scale(X), find_scale(pixels, scale=1), find_scale(pixels)) == (1, 1, 1 / 255)


def test_a_final_activation_of_an_onnx_file_is_never_replaced(tmp_path):
    softmax = export(Function(lambda z: z.softmax(1)), tmp_path / "softmax.onnx", X)
    with pytest.raises(ConfigError, match="'classification'; got 'multilabel'"):
        sparkdl.from_pretrained(softmax, classes=["p", "q", "r"], spec={"task": "multilabel"})
    sigmoids = export(nn.Sigmoid(), tmp_path / "sigmoids.onnx", X.reshape(2, 2, 3, 4))
    with pytest.raises(ConfigError, match="exclude each other"):
        sparkdl.from_pretrained(sigmoids, classes=[0, 1])


@pytest.mark.parametrize("is_onnx", [False, True])
@pytest.mark.parametrize(
    ("outputs", "ending"),
    [
        (3, lambda z: z),
        (3, lambda z: z.softmax(1)),
        (3, lambda z: z.log_softmax(1)),
        (3, lambda z: z.log_softmax(1).exp()),
        (1, lambda z: z),
        (1, lambda z: z.sigmoid().squeeze(1)),
    ],
    ids=["logits", "softmax", "log_softmax", "exp", "logit", "sigmoid"],
)
def test_classes_give_probabilities_with_exactly_one_activation(outputs, ending, is_onnx, tmp_path):
    module = Function(ending, outputs)
    logits = torch.tensor(run(module.linear, X))
    expected = (logits.softmax(1) if outputs > 1 else logits.sigmoid()).numpy()
    source = export(module, tmp_path / "net.onnx", X[:1]) if is_onnx else module
    classes = ["z", "y", "x"][: max(2, outputs)]
    sparkdl.from_pretrained(source, "x", classes=classes).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert_close(model.predict(VECTORS), expected)
    table = expected if outputs > 1 else np.hstack([1 - expected, expected])
    assert model.predict_labels(VECTORS).tolist() == [classes[k] for k in table.argmax(1)]
    scores = model.evaluate(VECTORS.assign(label="y"), workers=1)
    assert scores["loss"] == pytest.approx(-np.log(table[:, 1]).mean(), abs=1e-5)
    assert scores["accuracy"] == pytest.approx(np.mean(table.argmax(1) == 1))


@pytest.mark.parametrize(
    ("ending", "options"),
    [
        (torch.sigmoid, {"classes": ["p", "q", "r"]}),
        (torch.clone, {"classes": ["p", "q", "r"], "spec": {"task": "multilabel"}}),
        (torch.clone, {"spec": {"tags": ["p", "q", "r"]}}),
    ],
)
def test_independent_outputs_are_tags(ending, options):
    module = Function(ending)
    model = sparkdl.from_pretrained(module, "x", **options)
    expected = torch.tensor(run(module.linear, X)).sigmoid().numpy()
    assert_close(model.predict(VECTORS), expected)
    tags = [np.array(["p", "q", "r"])[row > 0.5].tolist() for row in expected]
    assert model.predict_labels(VECTORS).tolist() == tags
    assert model.evaluate(VECTORS.assign(label=tags), workers=1)["accuracy"] == 1


def test_outputs_that_only_look_like_probabilities_need_a_setting(caplog):
    module = Function(lambda z: z.sigmoid().mean(1))
    declared = sparkdl.from_pretrained(module, "x", classes=[0, 1], from_logits=False)
    assert_close(declared.predict(VECTORS).ravel(), run(module, X))
    assert not list_warnings(caplog)
    with pytest.raises(ConfigError, match="from_logits=False"):
        sparkdl.from_pretrained(module, "x", classes=[0, 1])
    second = Function(lambda z: z.softmax(1)[:, 1])
    assert_close(sparkdl.from_pretrained(second, "x", classes=[0, 1]).predict(VECTORS).ravel(), run(second, X))
    small = nn.Linear(4, 1)
    small.load_state_dict({"weight": torch.zeros(1, 4), "bias": torch.tensor([0.5])})
    assert_close(sparkdl.from_pretrained(small, "x", classes=[0, 1]).predict(X[:1]), [[1 / (1 + np.exp(-0.5))]])


def test_integer_outputs_are_exact():
    module = Function(lambda z: 900_000_001 + z.argmax(1))
    np.testing.assert_array_equal(sparkdl.from_pretrained(module, "x").predict(X).ravel(), run(module, X))


@pytest.mark.filterwarnings("ignore::FutureWarning")  # from copying an exported module
def test_the_error_for_an_exported_program_says_how_to_load_it(tmp_path):
    module = nn.Linear(4, 2)
    program = torch.export.export(module, (torch.tensor(X),), dynamic_shapes=({0: torch.export.Dim("n")},))
    with pytest.raises(ConfigError, match=r"torch\.export\.load\(.*\)\.module\(\)"):
        sparkdl.from_pretrained(tmp_path / "model.pt2")
    assert_close(sparkdl.from_pretrained(program.module(), example=X).predict(X), run(module, X))


def test_one_of_several_outputs_is_selected(tmp_path, caplog):
    module = Function(lambda z: {"logits": z, "squares": z * z})
    path = export(module, tmp_path / "net.onnx", X, output_names=["logits", "squares"])
    z = run(module.linear, X)
    for source in (module, path):
        for output in ("squares", 1):
            assert_close(sparkdl.from_pretrained(source, "x", output=output).predict(X), z * z)
        with pytest.raises(ConfigError, match=r"'logits', 'squares'.*'cubes'"):
            sparkdl.from_pretrained(source, "x", output="cubes")
    assert not list_warnings(caplog)
    assert_close(sparkdl.from_pretrained(module, "x").predict(X), np.hstack([z, z * z]))
    assert "output=" in list_warnings(caplog)
    assert module(torch.tensor(X)).keys() == {"logits", "squares"}


def test_what_only_training_does_is_no_obstacle():
    module = Function(lambda z: (z, 2 * z) if module.training else z)
    model = sparkdl.from_pretrained(module, "x")
    assert module.training
    assert "train" not in vars(module)
    assert module.linear.weight.requires_grad
    assert_close(model.predict(X), run(module.linear, X))


def test_a_lightning_module_predicts_with_its_predict_step_or_else_forward(caplog):
    lightning = pytest.importorskip("lightning")

    class Plain(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.linear = nn.Linear(4, 3)

        def forward(self, x):
            return self.linear(x)

    class Stepped(Plain):
        def training_step(self, batch, batch_idx):
            return self(batch[0]).sum()

        def predict_step(self, batch, batch_idx):
            x, _ = batch
            return {"double": 2 * self(x), "class": self(x).argmax(1)}

    plain = Plain()
    assert_close(sparkdl.from_pretrained(plain, "x").predict(X), run(plain, X))
    stepped = Stepped()
    model = sparkdl.from_pretrained(stepped, list("abcd"), output="double")
    assert_close(model.predict(NUMBERS), 2 * run(stepped, X))
    assert type(model.to_torch()) is Stepped
    assert "training_step" not in list_warnings(caplog)
    with pytest.raises(ConfigError, match=r"net=model\.to_torch"):
        sparkdl.fit(NUMBERS.assign(label=list(X[:, :3])), weights=model, **UNCHANGED)


def test_a_transformers_module_reads_ids_of_any_length():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    module = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=10, **sizes)).eval()
    model = sparkdl.from_pretrained(module, ["input_ids", "attention_mask"])
    expected = torch.cat([module(torch.tensor([ids])).logits.detach() for ids in IDS])
    assert_close(model.predict({"input_ids": IDS, "attention_mask": [[1] * len(ids) for ids in IDS]}), expected)


def test_an_onnx_file_of_another_writer_has_external_weights_and_a_dynamic_length(tmp_path):
    helper = onnx.helper
    nodes = [
        helper.make_node("Gather", ["table", "ids"], ["rows"]),
        helper.make_node("ReduceMean", ["rows"], ["y"], axes=[1], keepdims=0),
        helper.make_node("Det", ["table"], ["unsupported"]),
    ]
    ids = helper.make_tensor_value_info("ids", onnx.TensorProto.INT64, ["N", "T"])
    y = helper.make_tensor_value_info("y", onnx.TensorProto.FLOAT, ["N", 4])
    other = helper.make_tensor_value_info("unsupported", onnx.TensorProto.FLOAT, [])
    graph = helper.make_graph(nodes, "net", [ids], [other, y], [onnx.numpy_helper.from_array(X[:4], "table")])
    proto = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 13)], ir_version=8)
    path = tmp_path / "net.onnx"
    onnx.save(proto, path, save_as_external_data=True, location="weights", size_threshold=0)
    rows = np.array([[0, 3, 1], [2, 2, 1]])
    (expected,) = onnxruntime.InferenceSession(path).run(["y"], {"ids": rows})
    assert_close(sparkdl.from_pretrained(path.as_uri(), example=rows, output="y").predict({"ids": rows}), expected)
    assert_close(sparkdl.from_pretrained(path, output="y").predict([[3], [0, 1]]), [X[3], X[:2].mean(axis=0)])
    assert_close(sparkdl.from_pretrained(path, example=rows).predict({"ids": rows})[:, 1:], expected)


@pytest.mark.parametrize("is_onnx", [False, True])
def test_the_model_is_quantized_and_trained_further(is_onnx, tmp_path):
    module = nn.Sequential(nn.Linear(4, 64), nn.ReLU(), nn.Linear(64, 64), nn.Linear(64, 2), nn.Softmax(1))
    source = export(module, tmp_path / "net.onnx", X[:1]) if is_onnx else module
    model = sparkdl.from_pretrained(source, list("abcd"), classes=["low", "high"])
    small = model.quantized()
    assert small.model.constants
    np.testing.assert_allclose(small.predict(NUMBERS), run(module, X), atol=0.01)
    rows = NUMBERS.assign(label=np.where(X[:, 0] > 0, "high", "low"))
    options = {"weights": model, "workers": 1, "training": {"dashboard": False}}
    unchanged = sparkdl.fit(rows, epochs=1, lr=1e-9, **options)
    assert_close(unchanged.predict(NUMBERS), run(module, X))
    tuned = sparkdl.fit(rows, epochs=20, lr=0.01, **options)
    assert tuned.classes == ("low", "high")
    assert tuned.evaluate(rows, workers=1)["loss"] < model.evaluate(rows, workers=1)["loss"] / 2
    if not is_onnx:
        assert_close(run(tuned.to_torch(), X), tuned.predict(NUMBERS))


def test_a_second_fine_tuning_keeps_the_bound_columns():
    module = Ratings()
    rows = NUMBERS.assign(id=np.arange(12) % 10, label=["x", "y"] * 6)
    tuned = model = sparkdl.from_pretrained(module, {"numbers": ["a", "b"], "user": "id"}, classes=["y", "x"])
    for _ in range(2):
        tuned = sparkdl.fit(rows, weights=tuned, **UNCHANGED)
    assert_close(tuned.predict(rows), model.predict(rows))
    assert type(tuned.to_torch()) is Ratings


def test_a_frozen_module_is_quantized_too():
    assert sparkdl.from_pretrained(nn.Linear(64, 64).requires_grad_(False)).quantized().model.constants


def test_spark_scores_rows_with_transform_and_sql(spark):
    module = Reader()
    model = sparkdl.from_pretrained(module, "ids")
    expected = np.concatenate([run(module, [ids]) for ids in IDS])
    df = spark.createDataFrame([(ids,) for ids in IDS], "ids array<int>")
    spark.udf.register("read_ids", model.predict_udf())
    scored = model.transform(df, output_types="plain").selectExpr("prediction", "read_ids(ids)").collect()
    assert_close(np.array(scored), np.stack([expected, expected], axis=1))


def test_a_server_scores_lists_of_any_length():
    module = Reader()
    loaded = load_version("1", sparkdl.from_pretrained(module, "ids"))
    loaded.warm_up()
    expected = np.concatenate([run(module, [ids]) for ids in IDS])
    assert_close(loaded.predict(Query([{"ids": ids} for ids in IDS], {})), expected)


@pytest.mark.filterwarnings("ignore")  # MLflow's own warnings
def test_mlflow_scores_lists_without_requiring_pytorch(tmp_path, monkeypatch):
    pyfunc = pytest.importorskip("mlflow.pyfunc")
    monkeypatch.setattr(sys, "path", [*sys.path])  # MLflow prepends the model's code folder
    module = Reader()
    folder = package_model(sparkdl.from_pretrained(module, "ids"), tmp_path)
    expected = np.concatenate([run(module, [ids]) for ids in IDS])
    assert_close(pyfunc.load_model(str(folder)).predict(pd.DataFrame({"ids": IDS})), expected)
    assert "torch" not in (folder / "requirements.txt").read_text()


def test_a_stopped_predict_job_on_an_onnx_file_continues(tmp_path, monkeypatch):
    module = nn.Linear(4, 1)
    rows = np.random.default_rng(0).normal(size=(320, 4)).astype(np.float32)
    pd.DataFrame(rows, columns=list("abcd")).to_parquet(tmp_path / "in.parquet")
    paths = export(module, tmp_path / "net.onnx", X[:1]), tmp_path / "in.parquet", tmp_path / "out.parquet"
    arguments = predict.parse_args([*map(str, paths), "--features", "a,b,c,d"])
    compute = Scorer._compute_outputs
    counts = []

    def count_rows(scorer, x, *more):
        counts.append(len(x))
        if len(counts) == 2:
            raise SparkdlError("the job is stopped")
        return compute(scorer, x, *more)

    monkeypatch.setattr(predict, "is_spark_requested", lambda _: False)
    monkeypatch.setattr(Scorer, "row_cost", estimate_row_cost(sparkdl.DataSpec("x"), {}, 10**10))
    monkeypatch.setattr(Scorer, "_compute_outputs", count_rows)
    with pytest.raises(SparkdlError, match="stopped"):
        predict.run(arguments)
    predict.run(arguments)
    assert sum(counts) - counts[1] == len(rows)
    assert_close(pd.read_parquet(paths[2]).prediction, run(module, rows).ravel())


def test_refusals_name_the_cause_and_the_remedy(tmp_path):
    linear = nn.Linear(4, 3)
    torch.save(linear.state_dict(), tmp_path / "weights.pt")
    for source, options, message in [
        (nn.Conv2d(3, 2, 1), {}, "example="),
        (nn.Embedding(3, 2), {}, "example="),
        (Function(lambda z: z if z.sum() > 0 else -z), {}, "(?s)control flow.*predict_batch_udf"),
        (torch.jit._script.script(linear), {}, "(?s)TorchScript.*predict_batch_udf"),
        (linear.state_dict(), {}, "load_state_dict"),
        (tmp_path / "weights.pt", {}, "load_state_dict"),
        (linear, {"spec": {"standardize": True}}, "data.mean"),
        (linear, {"classes": ["a", "b"]}, r"2 classes for the shape \(3,\)"),
        (linear, {"from_logits": True}, "classes="),
        (linear, {"classes": {"b": 1, "a": 0, "c": 2}}, "order of the outputs; got a dict"),
        (linear, {"classes": [0, 1, 2], "spec": {"task": "regression"}}, "got 'regression'"),
        (linear, {"classes": [0, 1, 2], "spec": {"task": "anomaly"}}, "got 'anomaly'"),
        (linear, {"spec": {"task": "classification"}}, "classes=.*got 'classification'"),
        (nn.Conv2d(3, 1, 1), {"classes": [1], "spec": {"shape": (2, 2, 3), "scale": 1}}, "1 classes"),
        (linear, {"max_length": 8}, "max_length"),
    ]:
        with pytest.raises(ConfigError, match=message):
            sparkdl.from_pretrained(source, "x", **options)


def test_other_entry_points_name_from_pretrained(tmp_path):
    linear = nn.Linear(4, 1)
    with pytest.raises(TypeError, match="from_pretrained"):
        sparkdl.load(linear)
    with pytest.raises(ModelFormatError, match="from_pretrained"):
        sparkdl.load(export(linear, tmp_path / "net.onnx", X))
    with pytest.raises(ConfigError, match="from_pretrained"):
        sparkdl.fit(NUMBERS, linear, label="d", epochs=0)

"""Every kind of model and every local interface gives the CPU's answers on a device."""

import pickle
import subprocess
import sys
import threading

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl._base import device_jobs, devices
from sparkdl.api.inference import scoring as host
from sparkdl.errors import ConfigError, DataError, SparkdlError
from tests.support.pretrained import GOLDEN, WORDS, make_images, write_classifier
from tests.support.task_cases import CASES, compute_numbers

torch = pytest.importorskip("torch")

from sparkdl.device import ranking, scoring  # noqa: E402
from tests.support.devices import SETTING  # noqa: E402

pytestmark = pytest.mark.long

BERT = str(GOLDEN / "bert")
QUICK = {"epochs": 1, "dashboard": False}
TOLERANCE = 0.002


@pytest.fixture(autouse=True)
def passes(monkeypatch):
    """The rows and the precision of each pass on the device. Tiny networks may use float16 too."""
    seen = []
    queue = scoring._Passes.queue

    def record(self, x):
        seen.append((x, self.network.product_dtype))
        return queue(self, x)

    monkeypatch.setattr(scoring._Passes, "queue", record)
    monkeypatch.setattr(scoring, "MIN_FLOAT16_WORK", 0)
    return seen


@pytest.fixture(scope="module")
def table():
    case = CASES["classification"]
    return case.fit(case.make_rows(200, 0), training=QUICK, effort="fast"), case.make_rows(120, 1)


def draw_texts(count, seed=0):
    rng = np.random.default_rng(seed)
    return [" ".join(rng.choice(WORDS, rng.integers(1, 29))) for _ in range(count)]


def import_module(module, width, **options):
    return sparkdl.from_pretrained(module.eval(), example=torch.zeros(2, width), **options)


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, expected, atol=TOLERANCE, rtol=TOLERANCE)


def assert_same_predictions(model, rows, passes):
    expected = model.predict(rows)
    assert not passes
    assert_close(model.with_device(SETTING).predict(rows), expected)
    assert passes


@pytest.mark.parametrize("name", CASES)
def test_each_task_scores_on_the_device(name, passes, monkeypatch):
    case = CASES[name]
    model = case.fit(case.make_rows(160, 0), training=QUICK | {"effort": "fast"})
    rows = case.make_rows(80, 1)
    expected = compute_numbers(model, rows)
    search = ranking.DeviceCatalog.select_top_k
    monkeypatch.setattr(ranking.DeviceCatalog, "select_top_k", lambda *given: passes.append(0) or search(*given))
    assert not passes
    assert_close(compute_numbers(model.with_device(SETTING), rows), expected)
    assert passes


@pytest.mark.parametrize(
    "score",
    [
        lambda model, rows: model.predict(rows.to_pylist()[0]),
        lambda model, rows: model.predict_top_k(rows, 2)[1],
        lambda model, rows: model.evaluate(rows, 2)["loss"],
        lambda model, rows: model.explain(rows[:3]).values,
        lambda model, rows: model.embed(rows) / 10,
        lambda model, rows: model.with_invalid_rows_allowed().predict(rows),
    ],
    ids=["row", "top_k", "evaluate", "explain", "embed", "derived"],
)
def test_each_method_uses_the_device(table, score, passes):
    model, rows = table
    expected = score(model, rows)
    assert not passes
    assert_close(score(model.with_device(SETTING), rows), expected)
    assert passes


@pytest.mark.parametrize("classes", [None, ["good", "bad"]], ids=["embeddings", "zero_shot"])
def test_chunks_of_texts_keep_their_order_and_their_gaps(classes, passes, monkeypatch):
    monkeypatch.setattr(host, "CHUNK_BYTES", 20_000)
    texts = draw_texts(300)
    texts[7] = texts[200] = None
    assert_same_predictions(sparkdl.from_pretrained(BERT, classes=classes), texts, passes)
    assert len(passes) > 4


@pytest.mark.parametrize(("head", "labels"), [("Sequence", ["entailment", "contradiction"]), ("Token", ["O", "B-X"])])
def test_finished_classifiers(head, labels, tmp_path, passes):
    pytest.importorskip("transformers")
    write_classifier("bert", head, labels, tmp_path)
    model = sparkdl.from_pretrained(tmp_path, classes=["fee", "card"] if head == "Sequence" else None)
    assert_same_predictions(model, draw_texts(40), passes)


def test_images_travel_as_bytes_and_invalid_ones_are_skipped(passes):
    model = sparkdl.from_pretrained(GOLDEN / "resnet")
    rows = {"image": [*make_images() * 70, b"no image", None]}
    assert_same_predictions(model.with_invalid_rows_allowed(), rows, passes)
    assert {x.dtype for x, _ in passes} == {np.dtype(np.uint8)}
    with pytest.raises(DataError, match="row 210"):
        model.with_device(SETTING).predict(rows)


@pytest.mark.parametrize("name", ["bert", "resnet", "whisper"])
def test_an_encoder_embeds_on_the_device(name, passes):
    encoder = pretrained.load(GOLDEN / name)
    if name == "whisper":
        x = np.random.default_rng(0).normal(size=(3, *encoder.in_shape)).astype(np.float32)
        assert_close(encoder.with_device(SETTING).embed_preprocessed(x), encoder.embed_preprocessed(x))
    else:
        values = [None, *(draw_texts(30) if name == "bert" else make_images())]
        assert_close(pickle.loads(pickle.dumps(encoder.with_device(SETTING))).encode(values), encoder.encode(values))
    assert passes


def test_a_fit_embeds_its_frozen_columns_on_the_device(passes):
    rows = pa.table({"text": draw_texts(64), "y": [0, 1] * 32})
    spec = {"features": ["text"], "label": "y", "columns": {"text": {"kind": "text", "encoder": BERT}}}
    model = sparkdl.fit(rows, "mlp", spec, training=QUICK, device=SETTING, workers=1)
    assert any(x.shape[1] == 32 for x, _ in passes)
    passes.clear()
    assert_same_predictions(model, rows, passes)
    assert {x.shape[1] for x, _ in passes} == {32, 16}


def test_int8_weights(passes):
    torch.manual_seed(0)
    model = import_module(torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 2)), 64).quantized()
    x = np.random.default_rng(0).normal(size=(20, 64))
    assert model.model.constants
    np.testing.assert_allclose(model.with_device(SETTING).predict(x), model.predict(x), atol=0.03)
    assert passes


def test_an_index_out_of_range_is_an_invalid_row():
    module = torch.nn.Sequential(torch.nn.Embedding(5, 2), torch.nn.Flatten()).eval()
    model = sparkdl.from_pretrained(module, example=torch.zeros(2, 1, dtype=torch.long))
    rows = {"features": [[0], [9], [4]]}
    with pytest.raises(DataError, match="with_invalid_rows_allowed"):
        model.with_device(SETTING).predict(rows)
    model = model.with_invalid_rows_allowed()
    assert_close(model.with_device(SETTING).predict(rows), model.predict(rows))


def test_onnx_runtime_uses_its_provider_or_says_why_not(tmp_path, passes):
    runtime = pytest.importorskip("onnxruntime")
    onnx = pytest.importorskip("onnx")
    text = '<ir_version: 8, opset_import: ["" : 17]> g (float[N, 2, 2] x) => (float[N] y) { y = Det(x) }'
    onnx.save(onnx.parser.parse_model(text), tmp_path / "det.onnx")
    model = sparkdl.from_pretrained(tmp_path / "det.onnx")
    x = np.random.default_rng(0).normal(size=(20, 2, 2))
    if SETTING == "torch:cpu" or "CUDAExecutionProvider" in runtime.get_available_providers():
        assert_same_predictions(model, x, passes)
    if "CUDAExecutionProvider" not in runtime.get_available_providers():
        with pytest.raises(ConfigError, match="onnxruntime-gpu"):
            model.model.net.for_gpu(0).forward({}, x, nn.Ctx(keep=False))


@pytest.mark.parametrize(
    ("precision", "dtype"),
    [(None, torch.float16), ("auto", torch.float16), ("float32", torch.float32), ("bfloat16", torch.bfloat16)],
)
def test_float16_applies_unless_a_precision_is_named(precision, dtype, passes):
    torch.manual_seed(0)
    model = import_module(torch.nn.Linear(8, 3), 8, classes=["a", "b", "c"], from_logits=True)
    model = model.with_precision(precision) if precision else model
    model.with_device(SETTING).predict(np.random.default_rng(0).normal(size=(40, 8)) / 4)
    assert passes[-1][1] == dtype


def test_float32_takes_over_where_float16_fails(passes):
    module = torch.nn.Linear(2, 1, bias=False)
    module.weight.data = torch.tensor([[1.0, -1.0]])
    x = np.column_stack([np.arange(40.0), np.zeros(40)])
    model = import_module(module, 2).with_device(SETTING)
    model.predict(x)
    x[3, 0] = 1e6
    assert_close(model.predict(x).ravel(), x[:, 0])
    assert [(len(x), dtype) for x, dtype in passes[-2:]] == [(40, torch.float16), (1, torch.float32)]
    close = 1000 + np.random.default_rng(0).random((40, 2))
    assert_close(import_module(module, 2).with_device(SETTING).predict(close).ravel(), close[:, 0] - close[:, 1])
    assert passes[-1][1] == torch.float32


def test_a_mask_beyond_the_range_of_float16(passes):
    class Masked(torch.nn.Linear):
        def forward(self, x):
            return torch.nn.functional.linear(super().forward(x).masked_fill(x > 0, -1e9).softmax(1), self.weight)

    x = np.random.default_rng(0).normal(size=(20, 4))
    x[3] = 1
    assert_same_predictions(import_module(Masked(4, 4), 4), x, passes)


def test_rows_near_a_decision_are_repeated_in_float32(passes):
    module = torch.nn.Linear(2, 2, bias=False)
    module.weight.data = torch.eye(2)
    x = 100 + np.random.default_rng(0).random((40, 2))
    x[5:, 0] += 20
    assert_same_predictions(import_module(module, 2, classes=["a", "b"], from_logits=True), x, passes)
    assert [(len(x), dtype) for x, dtype in passes[-2:]] == [(40, torch.float16), (5, torch.float32)]


def test_weights_are_uploaded_once_until_they_change(monkeypatch):
    model = import_module(torch.nn.Linear(4, 2), 4).with_device(SETTING)
    created = []
    create = scoring.DeviceScorer.__init__
    monkeypatch.setattr(scoring.DeviceScorer, "__init__", lambda *given: created.append(given[0]) or create(*given))
    for seed in range(5):  # on a GPU, the later calls replay a graph
        x = np.random.default_rng(seed).normal(size=(3, 4))
        assert_close(model.predict(x), model.with_device("cpu").predict(x))
    assert len(created) == 1
    model.params[0] += 1
    assert_close(model.predict(x), model.with_device("cpu").predict(x))
    created[-1]._is_in_task = True
    assert not created[-1].release_if_idle()
    monkeypatch.setattr(scoring, "IDLE_S", 0)
    assert created[-1].release_if_idle()
    assert created[-1]._flat is None
    assert_close(model.predict(x), model.with_device("cpu").predict(x))
    assert len(created) == 2


def test_repeated_passes_over_other_texts(monkeypatch):
    model = sparkdl.from_pretrained(BERT, "text")
    moved = model.with_device(SETTING)
    texts = draw_texts(50)
    for seed in range(5):
        texts = [" ".join(np.random.default_rng(seed).permutation(text.split())) for text in texts[::-1]]
        assert_close(moved.predict(texts), model.predict(texts))


@pytest.mark.parametrize("most", [5, 0])
def test_a_batch_that_does_not_fit_is_split(most, monkeypatch):
    queue = scoring._Passes.queue

    def queue_few(self, x):
        if len(x) > most:
            raise torch.OutOfMemoryError
        return queue(self, x)

    monkeypatch.setattr(scoring._Passes, "queue", queue_few)
    model = sparkdl.from_pretrained(BERT)
    texts = draw_texts(40)
    if most:
        assert_close(model.with_device(SETTING).predict(texts), model.predict(texts))
    else:
        with pytest.raises(SparkdlError, match="A row must fit"):
            model.with_device(SETTING).predict(texts)


def test_the_device_is_not_saved(table, tmp_path):
    model = table[0].with_device("cuda")
    assert model.serialize_to_files() == table[0].serialize_to_files()
    assert pickle.loads(pickle.dumps(model)).model.device == device_jobs.DEFAULT_DEVICE
    with pytest.raises(ValueError, match="one GPU"):
        model.with_device("cuda:1")


def test_cuda_never_falls_back_to_the_cpu(table, monkeypatch):
    def refuse(setting):
        raise ConfigError("CUDA does not start")

    monkeypatch.setattr(devices, "_count_devices", refuse)
    model, rows = table
    small = import_module(torch.nn.Linear(4, 2), 4)
    for score in (
        lambda: model.with_device("cuda").predict(rows),
        lambda: model.with_device("cuda").evaluate(rows),
        lambda: small.with_device("cuda").predict(np.zeros((1, 4))),
        lambda: pretrained.load(BERT).with_device("cuda").encode(["why"]),
    ):
        with pytest.raises(ConfigError, match="CUDA does not start"):
            score()


def test_auto_takes_a_gpu_only_for_enough_work(table, passes, monkeypatch):
    assigned = devices.require_device(SETTING)
    for module in (devices, host):
        monkeypatch.setattr(module, "has_gpu_driver", lambda: True)
    monkeypatch.setattr(devices, "require_device", lambda *_: assigned)
    monkeypatch.setattr(device_jobs, "START_OPERATIONS", 0)
    table[0].with_device("auto").predict(pa.concat_tables([table[1]] * 10))
    monkeypatch.setattr(device_jobs, "MIN_ROW_OPERATIONS", 1)
    model = sparkdl.from_pretrained(BERT).with_device("auto")
    model.predict("why")
    assert not passes
    assert_close(model.predict(draw_texts(8)), model.with_device("cpu").predict(draw_texts(8)))
    assert passes


def test_auto_imports_no_torch_without_a_gpu():
    code = (
        "import sys, sparkdl, sparkdl._base.devices as d; d.DRIVER_FILES = ()\n"
        f"sparkdl.from_pretrained({BERT!r}).with_device('auto').predict(['why'] * 9); assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_threads_work_ahead_in_order_and_stop_at_an_error():
    both = threading.Barrier(2, timeout=60)

    def invert(item):
        if item in (4, 3):
            both.wait()
        return 12 // item

    results = device_jobs.map_ahead(invert, [4, 3, 2, 0, 1], SETTING)
    assert [next(results) for _ in range(3)] == [3, 4, 6]
    with pytest.raises(ZeroDivisionError):
        next(results)


def test_the_commands_take_a_device(table, tmp_path, passes, monkeypatch):
    from sparkdl.cli.commands import evaluate, predict

    for module in ("_engine", "commands.predict", "commands.evaluate"):  # another test may have started a session
        monkeypatch.setattr(f"sparkdl.cli.{module}.is_spark_requested", lambda _: False)
    model, rows = table
    model.save(tmp_path / "model")
    (tmp_path / "in").mkdir()
    for i in range(4):
        pq.write_table(rows[30 * i : 30 * i + 30], tmp_path / "in" / f"{i}.parquet")
    given = ["--device", SETTING, str(tmp_path / "model"), str(tmp_path / "in")]
    predict.run(predict.parse_args([*given, str(tmp_path / "out.parquet")]))
    scored = pq.read_table(tmp_path / "out.parquet")
    assert_close(scored["probability"].to_pylist(), model.predict(scored))
    assert passes
    passes.clear()
    evaluate.run(evaluate.parse_args(given))
    assert passes


@pytest.mark.filterwarnings("ignore:::mlflow")
def test_the_server_and_mlflow_take_a_device(table, tmp_path, passes):
    mlflow = pytest.importorskip("mlflow")
    from sparkdl.serve.follower import ModelFollower
    from sparkdl.serve.protocol import Query
    from sparkdl.tracking.mlflow_model import package_model

    model, rows = table
    served = ModelFollower(lambda: ("1", model), device=SETTING).current
    passes.clear()
    assert_close(served.predict(Query(rows.to_pylist(), {"probability": True})), model.predict(rows))
    assert passes
    passes.clear()
    paths = sys.path.copy()
    loaded = mlflow.pyfunc.load_model(str(package_model(model, tmp_path)), model_config={"device": SETTING})
    sys.path[:] = paths
    assert_close(
        loaded.predict(rows.to_pandas()[loaded.metadata.signature.inputs.input_names()], {"probability": True}),
        model.predict(rows),
    )
    assert passes

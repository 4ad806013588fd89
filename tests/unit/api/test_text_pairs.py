"""Fine-tuning on text pairs: the loss, independence of the workers, storage, export and refusals."""

from __future__ import annotations

import itertools
import json
import re
import shutil

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import DataSpec, nn, pretrained
from sparkdl.errors import ConfigError, DataError, TrainingError
from sparkdl.planner.local_step import measure_step_time
from sparkdl.train import MetricSet
from sparkdl.train.metrics import MatchAccuracy
from tests.support.commands import require_success
from tests.support.pretrained import GOLDEN, WORDS, run_transformers

BERT = str(GOLDEN / "bert")
TUNED = {"kind": "text", "encoder": BERT, "tune": "full"}
ANSWERS = list("mnopqrstuvwx")
LOSS = nn.InBatchContrastive(group_size=8)


def make_pairs():
    """Each query has a word and a filler. Its answer depends on the word, and most have a hard negative."""
    rows = [
        {"query": f"{WORDS[i]} {filler}", "answer": ANSWERS[i], "wrong": ANSWERS[i - 1] if filler != "a" else None}
        for i, filler in itertools.product(range(12), "abcdefghij")
    ]
    return pa.Table.from_pylist(rows)


PAIRS = make_pairs()


def train(data=PAIRS, features=("query", "answer"), column=TUNED, spec=None, net="tabular", **options):
    spec = DataSpec(features, **{"task": "text_pairs", "columns": {"query": column}} | (spec or {}))
    defaults = {"loss": LOSS, "optimizer": {"lr": 0.01}, "workers": 1, "training": {"epochs": 1}}
    return sparkdl.fit(data, net, spec, **defaults | options)


@pytest.fixture(scope="module")
def without_dropout(tmp_path_factory):
    """The column settings of the tiny encoder without dropout, whose noise exceeds the signal in random weights."""
    folder = shutil.copytree(BERT, tmp_path_factory.mktemp("encoder") / "bert")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"hidden_dropout_prob": 0.0}))
    return TUNED | {"encoder": str(folder)}


@pytest.fixture(scope="module")
def model(without_dropout):
    return train(column=without_dropout, training={"epochs": 12})


@pytest.mark.long
def test_a_step_of_the_shared_encoder_matches_transformers(without_dropout):
    torch = pytest.importorskip("torch")
    hf = pytest.importorskip("transformers")
    net = hf.AutoModel.from_pretrained(BERT).eval()
    tokenizer = hf.AutoTokenizer.from_pretrained(BERT)
    rows = PAIRS.take(np.arange(0, 80, 10))
    a, b = (run_transformers(net, tokenizer, rows[name].to_pylist()) for name in ("query", "answer"))
    torch.nn.functional.cross_entropy(20 * torch.cosine_similarity(a[:, None], b, dim=2), torch.arange(8)).backward()
    torch.optim.SGD(net.parameters(), 0.05).step()
    options = {"optimizer": {"name": "sgd", "lr": 0.05}, "training": {"epochs": 1, "batch_size": 8}}
    tuned = train(rows, column=without_dropout, schedule="constant", **options).get_encoder("query")
    np.testing.assert_allclose(tuned.encode(WORDS), run_transformers(net, tokenizer, WORDS).detach(), atol=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("texts", [2, 3, 4])
def test_the_loss_and_its_gradient_match_pytorch(texts):
    torch = pytest.importorskip("torch")
    rng = np.random.default_rng(texts)
    z = rng.normal(size=(5, texts, 7))
    w = rng.random(5)
    tz = torch.tensor(z, requires_grad=True)
    logits = 20 * torch.cosine_similarity(tz[:, :1], torch.cat(tz.unbind(1)[1:])[None], dim=2)
    expected = torch.nn.functional.cross_entropy(logits, torch.arange(5), reduction="none") @ torch.tensor(w)
    expected.backward()
    loss, weight, dz = LOSS(z, 1.0 + np.arange(5 * texts).reshape(5, texts), w)
    assert (loss, weight) == pytest.approx((expected.item(), w.sum()))
    np.testing.assert_allclose(dz, tz.grad.numpy(), atol=1e-12)


@pytest.mark.parametrize(
    ("ids", "negatives"),
    [
        ([[1, 2], [3, 4], [5, 6]], 2),
        ([[1, 2], [3, 2], [5, 6]], 1),  # the same positive
        ([[1, 2], [1, 4], [5, 6]], 1),  # another answer to the same query
        ([[1, 2], [3, 1], [5, 6]], 1),  # the query itself
        ([[1, 2], [1, 4], [5, 4]], 0),
        ([[1, 2, 7], [3, 4, 0], [5, 6, 2]], 3),  # an absent hard negative, and one that equals the positive
    ],
)
def test_equal_texts_are_not_negatives(ids, negatives):
    y = np.array(ids, float)
    loss, _, _ = LOSS(np.ones((*y.shape, 4)), y, np.array([1.0, 0, 0]))
    assert loss == pytest.approx(np.log(1 + negatives))


def test_match_accuracy_counts_queries_whose_positive_is_nearest():
    a, b, c = np.eye(3)
    z = np.array([[a, a], [b, 2 * b + c], [c, a + b], [a + c, a]])
    metrics = MetricSet(LOSS, (MatchAccuracy(),), (2, 3))
    sums = metrics.create_accumulator()
    metrics.update(sums, z, np.array([[1.0, 2], [3, 4], [5, 6], [7, 2]]), np.array([1.0, 2, 4, 8]))
    assert metrics.results(sums)["match_accuracy"] == 11 / 15


@pytest.mark.long
def test_the_adapted_encoder_retrieves_the_answers(model):
    def measure(encoder):
        queries = encoder.encode(PAIRS["query"].to_pylist())
        answers = encoder.encode(ANSWERS)
        nearest = (queries @ answers.T / np.linalg.norm(answers, axis=1)).argmax(axis=1)
        return np.mean(np.array(ANSWERS)[nearest] == PAIRS["answer"].to_numpy())

    assert measure(pretrained.load(BERT)) < 0.3
    assert measure(model.get_encoder("query")) > 0.7
    assert model.verdict.metrics["match_accuracy"] > 0.7
    assert not model.verdict.warnings


@pytest.mark.long
@pytest.mark.parametrize(("tune", "strategy"), [("full", "tree_aggregate"), ("lora", "allreduce")])
def test_workers_and_file_layout_do_not_change_the_result(tune, strategy, tmp_path):
    shuffled = PAIRS.take(np.random.default_rng(0).permutation(len(PAIRS)))
    pq.write_to_dataset(shuffled, tmp_path, max_rows_per_file=50, row_group_size=50)
    options = {"features": PAIRS.column_names, "column": TUNED | {"tune": tune}, "spec": {"valid_fraction": 0.4}}
    one = train(strategy=strategy, **options)
    for workers, data in ((2, shuffled), (3, tmp_path)):
        other = train(data, strategy=strategy, workers=workers, **options)
        assert len(other.data.train_counts) == workers
        np.testing.assert_array_equal(other.params, one.params)
        for name in ("loss", "val_loss", "val_match_accuracy"):
            assert other.history[-1][name] == one.history[-1][name]
        assert other.evaluate(data, workers=workers) == one.evaluate(PAIRS, workers=1)


def test_spark_gives_the_local_result(spark):
    options = {"training": {"epochs": 1, "batch_size": 120}, "optimizer": "sgd", "schedule": "constant"}
    fitted = train(spark.createDataFrame(PAIRS.to_pandas()).coalesce(1), strategy="tree_aggregate", **options)
    np.testing.assert_allclose(fitted.params, train(**options).params, atol=1e-6)


@pytest.mark.long
def test_a_saved_model_predicts_the_similarity_of_its_exported_embeddings(model, without_dropout, tmp_path):
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    loaded.get_encoder("answer").export(tmp_path / "encoder")
    encoder = pretrained.load(tmp_path / "encoder")
    a, b = (encoder.encode(PAIRS[name].to_pylist()) for name in ("query", "answer"))
    cosine = (a * b).sum(axis=1) / np.linalg.norm(a, axis=1) / np.linalg.norm(b, axis=1)
    np.testing.assert_allclose(loaded.predict(PAIRS)[:, 0], cosine, atol=1e-5)
    np.testing.assert_allclose(loaded.predict(PAIRS.to_pylist()[0])[0], cosine[:1], atol=1e-5)
    np.testing.assert_allclose(loaded.embed(PAIRS), np.hstack([a, b]), atol=1e-5)
    assert loaded.evaluate(PAIRS) == model.evaluate(PAIRS)
    assert loaded.report(PAIRS).fits[0]["evaluation"]["rows"] == len(PAIRS)
    continued = train(column=without_dropout, weights=tmp_path / "model", optimizer={"lr": 1e-9})
    np.testing.assert_allclose(continued.predict(PAIRS)[:, 0], cosine, atol=1e-4)


@pytest.mark.long
def test_each_column_keeps_its_prompt():
    columns = {"query": TUNED | {"prompt": "why "}, "answer": TUNED | {"prompt": "how "}}
    fitted = train(spec={"columns": columns})
    expected = [fitted.get_encoder(name).encode(PAIRS[name].to_pylist()) for name in columns]
    np.testing.assert_allclose(fitted.embed(PAIRS), np.hstack(expected), atol=1e-5)
    assert not np.allclose(*(fitted.get_encoder(name).encode(["card"]) for name in columns), atol=1e-3)


@pytest.mark.long
@pytest.mark.parametrize(("tune", "prompts"), [("lora", ("why ", "how ")), ("full", ("why ", ""))])
def test_sentence_transformers_embeds_queries_and_documents_as_they_were_trained(tune, prompts, tmp_path):
    st = pytest.importorskip("sentence_transformers")
    names = ("query", "answer")
    columns = {name: TUNED | {"tune": tune, "prompt": prompt} for name, prompt in zip(names, prompts, strict=True)}
    fitted = train(spec={"columns": columns})
    expected = dict(zip(names, np.hsplit(fitted.embed(PAIRS), 2), strict=True))
    texts = PAIRS.to_pydict()
    assert not np.allclose(pretrained.load(BERT, prompt="why ").encode(texts["query"]), expected["query"], atol=1e-3)
    for name in names:
        fitted.get_encoder(name).export(tmp_path / name)
        exported = st.SentenceTransformer(str(tmp_path / name), device="cpu")
        np.testing.assert_allclose(exported.encode_query(texts["query"]), expected["query"], atol=2e-5)
        np.testing.assert_allclose(exported.encode_document(texts["answer"]), expected["answer"], atol=2e-5)
        np.testing.assert_allclose(exported.encode(texts[name]), expected[name], atol=2e-5)


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"data": PAIRS.take(np.arange(0, 120, 10))}, "12 training rows .* learned little"),
        ({"valid": PAIRS.take([0, 10])}, "2 validation rows are compared in 4 groups"),
    ],
)
def test_groups_without_negatives_are_reported(options, message, caplog):
    (warning,) = train(**options).verdict.warnings
    assert re.search(message, warning)
    assert warning in caplog.text


def test_a_fit_without_any_negatives_fails():
    with pytest.raises(TrainingError, match="training loss is 0"):
        train(PAIRS[:10], training={"batch_size": 8})  # one positive for all
    rows = PAIRS.take([0, 40])
    with pytest.raises(TrainingError, match="group_size=None"):
        train(rows)
    assert train(rows, loss=nn.InBatchContrastive(group_size=None)).history[0]["loss"] > 0


@pytest.mark.long
def test_a_resumed_fit_equals_an_uninterrupted_one(tmp_path):
    train(schedule="constant", checkpoints=tmp_path)
    options = {"schedule": "constant", "training": {"epochs": 2}}
    resumed = train(checkpoints=tmp_path, workers=2, **options)
    assert resumed.updates == 4
    np.testing.assert_array_equal(resumed.params, train(**options).params)


@pytest.mark.long
def test_a_configuration_file_needs_no_label(tmp_path):
    pq.write_table(PAIRS, tmp_path / "pairs.parquet")
    (tmp_path / "pairs.toml").write_text(
        f"""
        [data]
        train = "pairs.parquet"
        test = "pairs.parquet"
        task = "text_pairs"
        features = ["query", "answer", "wrong"]
        columns.query = {{ kind = "text", encoder = {json.dumps(BERT)}, tune = "lora" }}
        [training]
        backend = "threads"
        [output]
        model = "model"
        """
    )
    require_success("train", tmp_path / "pairs.toml")
    assert sparkdl.load(tmp_path / "model").predict(PAIRS).shape == (len(PAIRS), 2)
    assert "match_accuracy" in (tmp_path / "model" / "metrics.json").read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"strategy": "gossip", "training": {"virtual_workers": 4}}, "InBatchContrastive.*Gossip"),
        ({"strategy": "model_parallel"}, "InBatchContrastive.*ModelParallel"),
        ({"strategy": "lbfgs"}, "InBatchContrastive.*LBFGS"),
        ({"training": {"microbatch_size": 4}}, "microbatch_size = 4"),
        ({"training": {"batch_size": 32, "virtual_workers": 2}}, "virtual_workers = 4; got 2"),
        ({"loss": "mse"}, "'text_pairs'.*MSE"),
        ({"features": ["query"]}, "two text columns"),
        ({"column": TUNED | {"tune": "frozen"}}, "'query'.*lora"),
        ({"spec": {"label": "wrong"}}, "no label; got 'wrong'"),
        ({"spec": {"columns": {"query": TUNED, "answer": TUNED | {"tune": "lora"}}}}, "share one encoder.*'answer'"),
    ],
)
def test_unsuitable_settings_are_refused_before_reading(options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        train(tmp_path / "absent", **options)


@pytest.mark.long
def test_unsuitable_networks_and_metrics_are_refused():
    with pytest.raises(ConfigError, match=r"text_pairs.*tabular"):
        train(net="mlp")
    with pytest.raises(ConfigError, match=r"mse.*match_accuracy"):
        train(metrics=["mse"])


@pytest.mark.long
def test_the_planner_can_run_a_step_on_random_pairs():
    tasks = []
    train(on_start=tasks.append)
    assert "graph_0" in measure_step_time(tasks[0], 4).layers


@pytest.mark.long
def test_a_pair_without_an_answer_is_invalid():
    rows = pa.Table.from_pylist([*PAIRS.to_pylist(), {"query": "why", "answer": " "}])
    with pytest.raises(DataError, match=r"column 'answer': null in 1.*handle_invalid"):
        train(rows)
    assert train(rows, spec={"handle_invalid": "skip"}).data.train_rows == len(PAIRS)

"""Workers divide each minibatch by tokens, and plans follow the real lengths of the texts."""

import json
import operator
import shutil
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, Training, nn
from sparkdl._base.inputs import BAG_ENTRY
from sparkdl.backends.base import TaskSlots
from sparkdl.columns.text.lengths import RowLengths
from sparkdl.config import from_dict
from sparkdl.dashboard.metadata import describe_fit
from sparkdl.data import DataInfo, ShardReader, Text
from sparkdl.data.shards.balance import divide_by_tokens
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.balance import can_balance
from sparkdl.fitting.plan.training_plan import plan_for_data, plan_training
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.shards import sample
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.planner.conditions import build_cluster_profile_from_config
from sparkdl.planner.local_step import StepTime, measure_step_time
from sparkdl.planner.scaling import simulate_worker_counts
from sparkdl.strategies import AllReduce, Auto, Gossip, ModelAveraging, ParameterServer, TreeAggregate
from sparkdl.tasks.registry import get_task
from sparkdl.train import ShardWorker
from sparkdl.train.step import relay
from tests.support.defaults import read_with
from tests.support.pretrained import GOLDEN, WORDS

pytestmark = pytest.mark.usefixtures("one_core")

BERT = str(GOLDEN / "bert")
ROWS = 1024
BATCH = 64
STEPS = ROWS // BATCH
RNG = np.random.default_rng(0)
LENGTHS = np.minimum(2 + RNG.geometric(0.25, ROWS), 12)  # words, of one token each
LISTS = [RNG.choice(WORDS, length).tolist() for length in LENGTHS]
TABLE = pa.table(
    {
        "text": list(map(" ".join, LISTS)),
        "other": list(map(" ".join, LISTS[::-1])),
        "words": LISTS,
        "tags": [[word[0] for word in words] for words in LISTS],
        "label": [words[0] for words in LISTS],
        "weight": RNG.uniform(0.5, 1.5, ROWS),
    }
)
CASES = {
    "texts": (BERT, {"features": ["text"], "label": "label"}),
    "pairs": (BERT, {"features": ["text", "other"], "label": "label"}),
    "tagger": (BERT, {"features": ["words"], "label": "tags", "task": "tagging"}),
    "answers": (str(GOLDEN / "llama"), {"features": ["text"], "label": "label"}),
    "column": ("tabular", {"features": ["weight", "text"], "label": "label", "columns": {"text": Text(BERT, "lora")}}),
}


@pytest.fixture
def small_blocks(monkeypatch):
    """Let a block of single texts hold five steps, so that the last one of an epoch is shorter."""
    monkeypatch.setattr(relay, "BLOCK_BYTES", 19_000)


@contextmanager
def open_fit(case, workers, data=TABLE, **spec):
    """Yield the request, the dataset and the plan of a fit."""
    net, columns = CASES[case]
    settings = FitSettings(net, training=Training(epochs=2, batch_size=BATCH))
    request = resolve_arguments(data, {**columns, "valid_fraction": 0.0, **spec}, settings, workers=workers)
    with read_data(request) as dataset:
        yield dataset.complete_request(request), dataset, plan_training(request, dataset)


def count_input_tokens(x, task):
    if x.dtype.hasobject:
        return np.array([len(text) // BAG_ENTRY.itemsize for text in x[:, 0]], int)
    texts = [at for feature, at in task.info.preprocess.iter_slices() if feature.column.name != "weight"]
    return sum(np.count_nonzero(x[:, at], axis=1) for at in texts)


def read_epoch(shared, divided, handle):
    """Return one worker's rows in each step of the second epoch, as pairs of their content and their token count."""
    task = shared.value
    steps = []
    with closing(ShardWorker(task, ShardReader(handle, task.info))) as worker:
        for step, rows in enumerate(divided):
            relay.receive_rows(worker, rows)
            (index,) = worker.rows.get_minibatch_indices(1, step)
            x, y, _, _ = worker.load_training_batch(index, 1)
            contents = (repr((a.tolist(), b.tolist())) for a, b in zip(x, y, strict=True))
            steps.append(list(zip(contents, count_input_tokens(x, task).tolist(), strict=True)))
    return [steps]


def read_block(shared, epoch, step, handle):
    with closing(ShardWorker(shared.value, ShardReader(handle, shared.value.info))) as worker:
        return [relay.read_block(worker, epoch, step)]


def read_minibatches(task, dataset):
    """Return each step's sorted rows, and the tokens (workers, steps)."""
    with dataset.backend.share(task) as shared:

        def gather(read, *arguments):
            return dataset.backend.tree_aggregate(dataset.shards, partial(read, shared, *arguments), operator.add, 1)

        rows = relay.RowRelay(task, partial(gather, read_block))
        by_worker = gather(read_epoch, [rows.divide_step(1, step) for step in range(task.steps_per_epoch)])
    minibatches = [sorted(row for rows in parts for row in rows) for parts in zip(*by_worker, strict=True)]
    return minibatches, np.array([[sum(tokens for _, tokens in rows) for rows in steps] for steps in by_worker])


def check_balance(dataset, plan):
    own_rows, own_tokens = read_minibatches(plan.fit_spec, dataset)
    task = replace(plan.fit_spec, shared_rows=can_balance(plan.fit_spec, plan.strategy))
    rows, tokens = read_minibatches(task, dataset)
    assert rows == own_rows
    assert sum(map(len, rows)) == ROWS
    assert tokens.sum() == pytest.approx(ROWS * task.info.lengths.mean_tokens)
    assert tokens.mean() / tokens.max(axis=0).mean() > 0.97 > own_tokens.mean() / own_tokens.max(axis=0).mean()


def test_the_longest_remaining_row_goes_to_the_worker_with_the_fewest_tokens():
    assert divide_by_tokens(np.array([2, 9, 3, 5, 4]), 3).tolist() == [1, 0, 2, 1, 2]
    assert divide_by_tokens(np.array([7, 8]), 3).tolist() == [1, 0]
    assert np.bincount(divide_by_tokens(np.zeros(6, int), 3)).tolist() == [2, 2, 2]


@pytest.mark.quick_sample
@pytest.mark.parametrize("case", CASES)
def test_workers_get_equal_tokens_of_unchanged_minibatches(case, small_blocks):
    with open_fit(case, 6) as (_, dataset, plan):
        check_balance(dataset, plan)


def test_workers_on_spark_get_equal_tokens_and_train_as_threads_do(spark):
    frame = spark.createDataFrame(TABLE.select(["text", "label"]).to_pandas())
    with open_fit("texts", 2, frame) as (_, dataset, plan):
        check_balance(dataset, plan)
    # Dropout masks follow the worker, so the weights depend on the division.
    np.testing.assert_allclose(fit(frame, workers=2).params, fit(workers=2).params, atol=1e-4)


def fit(data=TABLE, net=BERT, spec=None, training=None, **options):
    spec = {"valid_fraction": 0.0, **(spec or CASES["texts"][1])}
    training = {"epochs": 1, "batch_size": BATCH, "int8": False, "dashboard": False, **(training or {})}
    return sparkdl.fit(data, net, spec, training=training, optimizer={"name": "sgd", "lr": 0.1}, **options)


@pytest.mark.long
def test_a_fit_divides_by_tokens_and_trains_as_one_worker_does(tmp_path, monkeypatch):
    folder = shutil.copytree(BERT, tmp_path / "bert")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(
        json.dumps(config | {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0})
    )
    tokens = np.zeros(5, int)
    load = ShardWorker.load_training_batch

    def count(worker, index, epoch):
        batch = load(worker, index, epoch)
        tokens[worker.share.number] += np.count_nonzero(batch.x)
        return batch

    options = {"net": str(folder), "training": {"batch_size": 50, "accumulate": 2, "microbatch_size": 4}}
    options["spec"] = {**CASES["texts"][1], "weight": "weight"}
    alone = fit(workers=1, **options)
    monkeypatch.setattr(ShardWorker, "load_training_batch", count)
    divided = fit(workers=5, **options)
    assert tokens.sum() == (LENGTHS + 2).sum()
    assert tokens.max() < 1.02 * tokens.mean()
    np.testing.assert_allclose(divided.params, alone.params, atol=1e-4)


class Interrupt(Callback):
    def step_end(self, run, logs):
        if run.step == STEPS + 3:
            run.stop("interrupted")


@pytest.mark.long
def test_resuming_is_bitwise(tmp_path, small_blocks):
    options = {"workers": 3, "strategy": AllReduce(), "training": {"epochs": 2}}
    first = fit(checkpoints=tmp_path, callbacks=[Interrupt()], **options)
    resumed = fit(checkpoints=tmp_path, **options)
    assert 0 < resumed.updates == 2 * STEPS - first.updates
    assert resumed.params.tobytes() == fit(**options).params.tobytes()


@pytest.mark.long
def test_all_strategies_hold_one_block_of_rows_at_a_time_and_train_alike(request, monkeypatch):
    training = {"virtual_workers": 3, "batch_size": 50, "accumulate": 2, "steps_per_epoch": 7}
    whole = fit(workers=2, training=training)
    request.getfixturevalue("small_blocks")
    read = ShardReader.read_stored_rows
    counts = []
    monkeypatch.setattr(ShardReader, "read_stored_rows", lambda *given: counts.append(len(given[1])) or read(*given))
    for strategy in (AllReduce(), TreeAggregate(), ParameterServer("bsp", redundant=True)):
        counts.clear()
        assert fit(workers=2, strategy=strategy, training=training).params.tobytes() == whole.params.tobytes()
        assert 0 < max(counts) < ROWS / 4


@pytest.mark.long
def test_recovery_from_a_failure_during_the_exchange_is_bitwise(small_blocks, monkeypatch):
    whole = fit(workers=3, strategy=AllReduce())
    read = ShardReader.read_stored_rows
    failures = [ShardMissing("lost"), None]  # in the second block

    def read_or_fail(reader, index):
        if reader.handle.part == 1 and failures and (error := failures.pop()):
            raise error
        return read(reader, index)

    monkeypatch.setattr(ShardReader, "read_stored_rows", read_or_fail)
    assert fit(workers=3, strategy=AllReduce()).params.tobytes() == whole.params.tobytes()
    assert not failures


@pytest.mark.long
def test_the_groups_of_text_pairs_do_not_depend_on_the_worker_count():
    spec = {"features": ["text", "other"], "task": "text_pairs", "columns": {"text": Text(BERT, "lora")}}
    options = {"net": "tabular", "spec": spec, "loss": nn.InBatchContrastive(group_size=16)}
    alone, divided = (fit(workers=workers, **options) for workers in (1, 3))
    with read_with(balances_tokens=False):
        assert fit(workers=1, **options).params.tobytes() != alone.params.tobytes()
    assert alone.params.tobytes() == divided.params.tobytes()


@pytest.fixture(scope="module")
def texts():
    with open_fit("texts", 1) as opened:
        yield opened


def test_only_synchronous_fits_with_enough_rows_are_balanced(texts):
    task = texts[2].fit_spec
    info = task.info
    assert all(can_balance(task, strategy) for strategy in (Auto(), AllReduce(), TreeAggregate()))
    assert can_balance(replace(task, info=replace(info, train_counts=(10**9,))), AllReduce())
    custom = type("Custom", (AllReduce,), {})()
    assert not any(can_balance(task, strategy) for strategy in (ModelAveraging(), Gossip(), custom))
    normalized = nn.Sequential([task.model.net, nn.BatchNorm()])
    for changes in (
        {"info": replace(info, spec=info.spec.with_reading(info.spec.reading._replace(balances_tokens=False)))},
        {"info": replace(info, train_counts=(999,))},
        {"training": replace(task.training, batch_size=32)},
        {"model": nn.Model(normalized, task.model.loss, task.model.in_shape)},
    ):
        assert not can_balance(replace(task, **changes), AllReduce()), changes


def test_lengths_count_the_training_rows_and_are_saved():
    copies = pa.concat_tables([TABLE[:40]] * 5)  # some of which move between the splits
    with open_fit("texts", 3, copies, valid_fraction=0.3) as (_, dataset, _):
        info = dataset.shards.info
        readers = [ShardReader(handle, info) for handle in dataset.shards.handles]
        x = np.concatenate([x for reader in readers for x, _, _ in reader.iter_training_batches(100)])
    assert info.lengths.rows_by_tokens == dict(
        zip(*np.unique(np.count_nonzero(x, axis=1), return_counts=True), strict=True)
    )
    assert info.lengths.row_bytes == pytest.approx(24 + 4 * info.lengths.mean_tokens)
    assert DataInfo.from_json(json.loads(json.dumps(info.to_json()))).lengths == info.lengths


def test_the_expected_longest_row():
    lengths = RowLengths({1: 3, 9: 1}, 0.0)
    assert lengths.estimate_longest_row(1) == pytest.approx(1)
    assert lengths.estimate_longest_row(2) == pytest.approx((9 / 16 * 1 + 7 / 16 * 9) / 3)


@pytest.mark.quick_sample
@pytest.mark.parametrize("case", ["texts", "pairs", "tagger", "column"])
def test_the_report_and_the_timed_steps_have_the_mean_length(case):
    with open_fit(case, 1) as (_, _, plan):
        task = plan.fit_spec
    mean = (LENGTHS + 2).mean() * (2 if case == "pairs" else 1)
    x, _ = get_task(task.info).draw_examples(np.random.default_rng(0), task.model, task.info)
    assert count_input_tokens(x, task) == pytest.approx(mean, abs=2)
    assert measure_step_time(task, 2).gradient_s > 0
    (encoder,) = nn.layers.encoders.find_encoders(task.model.net, task.model.in_shape).values()
    (node,) = (node for node in describe_fit(task.model, task.info, {})["network"] if node["kind"] == "text_encoder")
    assert node["work"] == encoder.layer.estimate_cost((int(np.ceil(mean)),)).work


def choose_workers(texts, rows, batch_size, slots, lengths):
    """Return the automatic worker count for rows with these token counts."""
    request, dataset, _ = texts
    training = replace(request.settings.training, batch_size=batch_size)
    request = replace(request, workers=0, settings=replace(request.settings, training=training))
    info = replace(dataset.shards.info, train_counts=(rows,), lengths=RowLengths(lengths, 100.0))
    strategy, most = request.strategy.plan(0, TaskSlots(slots))
    return plan_for_data(request, info, describe_cluster(request, strategy, most, TaskSlots(slots))).workers


def test_the_worker_count_takes_all_slots_unless_the_longest_row_limits_a_step(texts, monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.plan.workload.OPERATIONS_PER_S", 3e7)  # a token takes as long as in MiniLM
    even = {12: 1, 24: 1}
    assert choose_workers(texts, 10_000, 256, 64, even) == 64
    assert choose_workers(texts, 100_000, 1024, 256, even) == 256
    # The longest row is about 8 times the mean, so 32 workers finish with it.
    assert choose_workers(texts, 10_000, 256, 256, {3: 29, 32: 1}) == 32


def test_simulated_steps_wait_for_the_longest_row(texts):
    task = texts[2].fit_spec
    task = replace(task, info=replace(task.info, lengths=RowLengths({1: 3, 13: 1}, 100.0)))
    config = from_dict({"data": {"train": "none", "features": ["text"], "label": "label"}})
    conditions = build_cluster_profile_from_config(config, task)._replace(step=lambda rows: StepTime(float(rows)))
    estimates = simulate_worker_counts(conditions, "allreduce", config, task, [8, 64])
    assert [estimate.local_step_s for estimate in estimates] == [8, round(13 / 4)]


def test_the_verdict_counts_no_padding_as_work(monkeypatch):
    model = sparkdl.fit(TABLE[:64], BERT, features=["text"], label="label", epochs=1, workers=1)
    padded = model.model.net.estimate_cost(model.model.in_shape).work
    monkeypatch.setattr(sample, "MAX_SCORING_WORK", 50 * padded)
    assert sample.count_scorable_rows(model) == pytest.approx(50)
    assert 100 < sample.count_scored_rows(model) <= sample.ENOUGH_TEXTS


@pytest.mark.long
def test_virtual_workers_fit_the_output_layer_alike_on_any_number_of_workers():
    training = {"epochs": 1, "batch_size": BATCH, "virtual_workers": 3}
    one, two = (sparkdl.fit(TABLE[:200], BERT, CASES["texts"][1], training=training, workers=n) for n in (1, 2))
    np.testing.assert_array_equal(one.params, two.params)

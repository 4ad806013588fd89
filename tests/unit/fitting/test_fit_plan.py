"""The data and the model choose the hyperparameters, and the worker count follows from them."""

import functools
import logging
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl import nn, optim, tuning
from sparkdl.backends.base import TaskSlots
from sparkdl.comm.compress import TopK
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.from_config import fit_from_config
from sparkdl.fitting.plan.training_plan import plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.plan.workload import measure_workload
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.strategies import AllReduce, Gossip, ModelParallel, ParameterServer, TreeAggregate
from sparkdl.train import TimeBudget

pytestmark = pytest.mark.usefixtures("one_core")

RNG = np.random.default_rng(0)
TABLE = pa.table({"a": RNG.normal(size=200), "b": RNG.choice(list("xyz"), 200), "y": RNG.integers(2, size=200)})
IMAGES = pa.table({"x": list(RNG.integers(255, size=(8, 3072), dtype=np.uint8)), "y": [0, 1] * 4})
TEXTS = pa.table({"t": [f"word{i % 7} and word{i % 5} again" for i in range(200)], "y": TABLE["y"]})
VECTORS = pa.table({"x": list(RNG.normal(size=(64, 6))), "y": RNG.integers(3, size=64)})
BATCH_NORM = [nn.Dense(8), nn.BatchNorm(), nn.ReLU(), nn.Dense(3)]
CASES = {
    "table": (TABLE, "tabular", {"features": ["a", "b"]}),
    "text": (TEXTS, "tabular", {"features": ["t"], "columns": {"t": "text"}}),
    "resnet": (IMAGES, "resnet20", {"features": ["x"], "shape": [32, 32, 3]}),
    "mlp": (VECTORS, "mlp", {"features": ["x"]}),
    "batch_norm": (VECTORS, BATCH_NORM, {"features": ["x"]}),
}


def read(case, strategy=None, spec=None, **settings):
    """Return the request of a fit on the case's data, and the description of that data."""
    data, net, columns = CASES[case]
    spec = {**columns, "label": "y", **(spec or {})}
    request = resolve_arguments(data, spec, FitSettings(**{"net": net} | settings), strategy=strategy)
    with read_data(replace(request, workers=8 if isinstance(strategy, ParameterServer) else 0)) as dataset:
        return replace(request, settings=replace(request.settings, loss=dataset.loss)), dataset.shards.info


read_with_defaults = functools.cache(read)


def plan(case, rows, slots, workers=0, shard_bytes=0, **arguments):
    """Plan a fit on a cluster of `slots` task slots, as if the case's data had `rows` training rows."""
    request, info = read(case, **arguments) if arguments else read_with_defaults(case)
    request = replace(request, workers=workers)
    info = replace(info, train_counts=(rows,), valid_counts=(rows // 10,))
    free = TaskSlots(slots)
    resolved, most = request.strategy.plan(workers, free)
    cluster = describe_cluster(request, resolved, most or slots, free)
    return plan_for_data(request, info, cluster, shard_bytes=shard_bytes)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("rows", [2_000, 10**6])
def test_hyperparameters_ignore_the_cluster_and_more_slots_never_slow_the_fit(case, rows, caplog):
    plans = [plan(case, rows, slots) for slots in (1, 7, 256)]
    task = plans[0].fit_spec
    for other in plans[1:]:
        assert (other.fit_spec.training, other.fit_spec.optimizer) == (task.training, task.optimizer)
        assert (other.fit_spec.schedule, other.fit_spec.model.net) == (task.schedule, task.model.net)
    workload = measure_workload(task, (), 0)
    seconds = [workload.estimate_fit_s(each.workers, "network") for each in plans]
    assert max(seconds) == seconds[0]
    assert all(
        each.workers <= min(slots, task.training.batch_size) for each, slots in zip(plans, (1, 7, 256), strict=True)
    )
    assert warnings(caplog) == []


def test_small_table_trains_on_one_of_many_slots_and_says_why():
    planned = plan("table", 30_000, 32)
    assert planned.workers == 1
    assert "more of the 32 task slots would cost more" in str(planned)
    assert "\n" not in str(planned)


def test_plan_line_counts_only_the_rows_that_exist():
    planned = plan("table", 120_000, 2, workers=2, training={"batch_size": 131_072})
    assert "about 60000 rows per worker" in str(planned)


def test_large_image_set_uses_every_slot_with_enough_rows_for_batch_norm():
    planned = plan("resnet", 10**6, 256)
    assert planned.workers == 256
    assert planned.fit_spec.training.batch_size // planned.workers >= 16
    assert planned.fit_spec.training.microbatch_size <= 64


@pytest.mark.parametrize(
    ("rows", "batch_size"), [(100_000, 512), (130_000, 1024), (400_000, 4096), (8_500_000, 32_768)]
)
def test_table_batch_size_grows_with_the_rows(rows, batch_size):
    planned = plan("table", rows, 2)
    task = planned.fit_spec
    assert task.training.batch_size == batch_size
    assert isinstance(task.optimizer, optim.Muon)
    assert planned.finisher.networks == (1 if rows > 100_000 else 5)
    assert task.training.ema_decay == {512: 0.99, 1024: 0.98, 4096: 0.98}.get(batch_size)


@pytest.mark.parametrize(
    ("setting", "decay"),
    [
        ({"training": {"ema_decay": 0.0}}, 0.0),
        ({"strategy": "gossip"}, 0.98),
        ({"strategy": "parameter_server"}, None),
    ],
)
def test_default_weight_averaging_yields_to_the_user_and_the_strategy(setting, decay):
    assert plan("table", 130_000, 2, **setting).fit_spec.training.ema_decay == decay


@pytest.mark.parametrize(
    "setting",
    [
        {"optimizer": {"lr": 0.003}},
        {"optimizer": "adamw"},
        {"schedule": "cosine"},
        {"training": {"batch_size": 512}},
        {"training": {"accumulate": 2}},
        {"training": {"steps_per_epoch": 500}},
        {"scale_lr": True},
        {"strategy": ModelParallel(1, tensor=2)},
    ],
    ids=str,
)
def test_settings_made_for_small_batches_keep_them(setting):
    task = plan("table", 400_000, 2, **setting).fit_spec
    assert (task.training.batch_size, type(task.optimizer)) == (512, optim.AdamW)


class OwnGossip(Gossip):
    """A user's strategy, which the defaults know nothing about."""


@pytest.mark.parametrize(("rows", "bags"), [(30_000, 5), (400_000, 1)])
@pytest.mark.quick_sample
def test_every_data_parallel_strategy_keeps_the_recipe_and_reports_what_it_drops(rows, bags):
    default = plan("table", rows, 2).fit_spec
    keep_average = ("tree_aggregate", "allreduce", "model_averaging", "gossip", AllReduce(compressor=TopK(0.1)))
    for strategy in (*keep_average, "parameter_server", "hogwild", "multi_site", AllReduce(shard_optimizer=True)):
        planned = plan("table", rows, 2, strategy=strategy)
        task = planned.synchronous or planned.fit_spec
        assert (task.optimizer, task.schedule, planned.finisher.networks) == (default.optimizer, default.schedule, bags)
        if strategy in ("model_averaging", "gossip") and rows == 30_000:  # the larger table's batches are ample
            assert task.training == default.training
            assert planned.fit_spec.training.batch_size == 2 * default.training.batch_size
            assert planned.fit_spec.training.ema_decay == default.training.ema_decay
            assert ["2 times the batch size" in message for _, message in planned.departures] == [True]
        elif strategy in keep_average:
            assert (task.training, planned.departures) == (default.training, [])
        else:
            assert task.training == replace(default.training, ema_decay=None)
            assert ["no moving average" in message for _, message in planned.departures] == [True]


@pytest.mark.parametrize(
    ("strategy", "message"), [(ModelParallel(1, tensor=2), "trains with Adam"), (OwnGossip(), "without large batches")]
)
def test_a_strategy_that_cannot_keep_muon_says_so(strategy, message):
    planned = plan("table", 400_000, 2, strategy=strategy)
    assert type(planned.fit_spec.optimizer) is optim.AdamW
    assert message in planned.departures[0].message


@pytest.mark.parametrize(
    ("setting", "bags"),
    [
        ({"training": {"epochs": 3}}, 1),
        ({"training": {"steps_per_epoch": 20}}, 1),
        ({"callbacks": [TimeBudget(60)]}, 1),
        ({"net": {"name": "tabular", "bags": 1}}, 1),
        ({"net": {"name": "tabular", "hidden": 64}}, 5),
        ({"training": {"batch_size": 100}}, 5),
        ({"optimizer": {"lr": 0.012}}, 5),
        ({"schedule": "cosine"}, 5),
    ],
    ids=str,
)
@pytest.mark.quick_sample
def test_a_setting_changes_only_what_it_names_and_a_budget_also_bagging(setting, bags):
    planned = plan("table", 30_000, 2, **setting)
    assert planned.fit_spec.optimizer == plan("table", 30_000, 2).fit_spec.optimizer
    assert (planned.fit_spec.training.ema_decay, planned.finisher.networks) == (0.99, bags)
    is_side_effect = bags == 1 and "net" not in setting
    assert ["training one network" in message for _, message in planned.departures] == [True] * is_side_effect


def test_keys_of_the_optimizer_apply_to_muon():
    task = plan("table", 30_000, 2, optimizer={"beta1": 0.8, "eps": 1e-6}).fit_spec
    assert (type(task.optimizer), task.optimizer.beta1, task.optimizer.eps) == (optim.Muon, 0.8, 1e-6)
    assert task.has_default_optimizer


@pytest.mark.long
def test_a_search_keeps_one_network_under_a_size_limit_and_writes_explicit_options():
    rows = pa.concat_tables([TABLE] * 3)
    options = {"max_parameters": 5000, "sampler": "grid", "slots": 1, "strategy": "model_averaging"}
    space = {"model.hidden": [16], "strategy.period": [8]}
    result = tuning.search(rows, "tabular", {"features": ["a", "b"], "label": "y"}, space, **options)
    assert result.model.verdict.bags == 1
    assert result.settings["strategy"] == {"name": "model_averaging", "period": 8}


def test_explicit_workers_win_with_a_warning(caplog):
    assert plan("table", 30_000, 64, workers=2).workers == 2
    assert warnings(caplog) == []
    assert plan("table", 30_000, 64, workers=64).workers == 64
    assert "training.workers = 64 wastes task slots" in warnings(caplog)[0]
    assert plan("resnet", 10**6, 64, workers=2).workers == 2
    assert "training.workers = 2 leaves task slots idle" in warnings(caplog)[1]


def test_warnings_name_the_requested_count_and_a_remedy_that_works_with_default_microbatches(caplog):
    training = {"batch_size": 512}
    assert plan("batch_norm", 150_000, 128, workers=128, training=training).workers == 64
    assert "sync_batch_norm" in warnings(caplog)[0]
    assert "training.workers = 128 wastes" in warnings(caplog)[1]
    synchronized = AllReduce(sync_batch_norm=True)
    assert plan("batch_norm", 150_000, 128, workers=128, strategy=synchronized, training=training).workers == 128


def test_small_explicit_batch_on_large_data_warns_of_idle_slots(caplog):
    planned = plan("table", 10**7, 256, training={"batch_size": 64})
    assert planned.fit_spec.training.batch_size == 64
    assert "Leave training.batch_size unset" in warnings(caplog)[0]


def test_no_worker_gets_more_data_than_a_disk_should_hold():
    assert plan("table", 10**7, 256, training={"batch_size": 64}, shard_bytes=100 << 30).workers == 13


@pytest.mark.parametrize(
    ("strategy", "workers"),
    [(Gossip(), 4), (AllReduce(), 4), (ParameterServer(servers=6, dedicated=True), 7), (ModelParallel(), 32)],
    ids=["gossip", "allreduce", "servers", "pipeline"],
)
def test_named_strategy_stays_distributed_on_small_data(strategy, workers):
    assert plan("mlp", 2_000, 32, strategy=strategy).workers == workers


def fit_batch_norm(workers, **arguments):
    training = {"epochs": 1, "batch_size": 16, "dtype": "float64", **arguments.pop("training", {})}
    spec = {"features": ["x"], "label": "y"}
    return sparkdl.fit(VECTORS, BATCH_NORM, spec, workers=workers, training=training, **arguments)


@functools.cache
def fit_batch_norm_on_one_worker():
    return fit_batch_norm(1)


@pytest.mark.parametrize(("strategy", "workers"), [(None, 2), (None, 8), (AllReduce(), 8)])
@pytest.mark.quick_sample
def test_batch_norm_is_synchronized(strategy, workers):
    np.testing.assert_allclose(
        fit_batch_norm(workers, strategy=strategy).params, fit_batch_norm_on_one_worker().params, atol=1e-7
    )


def test_batch_norm_limits_the_workers_of_a_strategy_that_cannot_synchronize(caplog):
    limited = fit_batch_norm(8, strategy=TreeAggregate())
    assert "8 workers would get 2 each, so the fit uses 2 workers" in caplog.text
    np.testing.assert_array_equal(limited.params, fit_batch_norm(2, strategy=TreeAggregate()).params)


def test_explicit_strategy_and_count_win_with_a_warning_if_batch_norm_is_only_noisy(caplog):
    assert len(fit_batch_norm(4, strategy=TreeAggregate()).data.train_counts) == 4
    assert "training.workers leaves it 4" in caplog.text


def test_batch_norm_rejects_a_strategy_that_cannot_use_fewer_workers():
    with pytest.raises(ConfigError, match="8 workers would get 2 each"):
        fit_batch_norm(8, strategy=ParameterServer(servers=8))


def test_frozen_batch_norm_does_not_limit_the_workers():
    model = fit_batch_norm(8, strategy=TreeAggregate(), freeze=["batch_norm_1"])
    assert len(model.data.train_counts) == 8


@pytest.mark.parametrize("training", [{"virtual_workers": 8}, {"microbatch_size": 2}, {"batch_size": 2}], ids=str)
def test_other_causes_of_few_rows_are_named(training, caplog):
    fit_batch_norm(1, training=training | {"epochs": 1, "steps_per_epoch": 1})
    assert f"training.{next(iter(training))} leaves it 2" in caplog.text


def test_search_rejects_trial_workers_that_starve_batch_norm():
    with pytest.raises(sparkdl.errors.SparkdlError, match="at most 2"):
        tuning.search(
            VECTORS,
            BATCH_NORM,
            {"features": ["x"], "label": "y", "valid_fraction": 0.2},
            {"optimizer.lr": [0.1]},
            training={"batch_size": 16},
            sampler="grid",
            strategy="tree_aggregate",
            workers=8,
        )


@pytest.fixture
def few_rows_are_many(monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.defaults.large_batch.MANY_ROWS", 100)


def fit_table(**arguments):
    spec = {"features": ["a", "b"], "label": "y", **arguments.pop("spec", {})}
    tasks = []
    model = sparkdl.fit(TABLE, "tabular", spec, on_start=tasks.append, **arguments)
    return model, type(tasks[0].optimizer)


@pytest.mark.long
def test_warm_start_keeps_the_categories_that_the_new_rows_lack(few_rows_are_many, tmp_path):
    first, _ = fit_table(training={"epochs": 1})
    first.save(tmp_path / "model")
    rows = TABLE.filter(pc.not_equal(TABLE["b"], "z"))
    spec = {"features": ["a", "b"], "label": "y", "valid_fraction": 0.0}
    tuned = sparkdl.fit(rows, "tabular", spec, weights=tmp_path / "model", training={"epochs": 60})
    before, after = (m.model.layout.view_by_name(m.params)["table_embedding_0/b/E"] for m in (first, tuned))
    trained = before.all(axis=1)
    ratios = after[trained] / before[trained]
    only_decayed = ratios[ratios.std(axis=1) < 1e-4]
    assert only_decayed.min() > 0.95


@pytest.mark.parametrize("strategy", [ModelParallel(), AllReduce(sync_batch_norm=True)], ids=["pipeline", "sync"])
def test_default_microbatch_size_yields_to_the_strategy(strategy):
    training = plan("batch_norm", 10**6, 2, strategy=strategy, training={"recipe": False}).fit_spec.training
    assert (training.batch_size, training.microbatch_size) == (4096, None)


def test_scale_lr_keeps_every_slot_so_that_a_checkpoint_keeps_its_rate():
    planned = plan("mlp", 2_000, 8, scale_lr=True, optimizer=optim.SGD(0.01))
    assert (planned.workers, planned.fit_spec.optimizer.lr) == (8, 0.08)


@pytest.mark.long
@pytest.mark.parametrize("fine_tunes", [False, True])
def test_plan_command_agrees_with_fit(fine_tunes, few_rows_are_many, tmp_path, caplog):
    pq.write_table(TABLE, tmp_path / "rows.parquet")
    model = {"name": "tabular"}
    if fine_tunes:
        fit_table(training={"epochs": 1})[0].save(tmp_path / "model")
        model["weights"] = str(tmp_path / "model")
    data = {"train": str(tmp_path / "rows.parquet"), "features": ["a", "b"], "label": "y"}
    config = from_dict({"data": data, "model": model, "training": {"backend": "threads", "epochs": 1}})
    with caplog.at_level(logging.INFO):
        fit_from_config(config, data["train"], weights=model.get("weights"))
    result = sparkdl.plan(config, workers=[1])
    assert "gossip" in str(result)  # although it rejects the default weight averaging
    summary = result.fit_summary
    assert "Muon" in summary
    assert summary in caplog.messages


def test_resuming_rejects_an_explicit_batch_size_in_place_of_the_large_default(few_rows_are_many, tmp_path):
    fit_table(training={"epochs": 1}, checkpoints=tmp_path)
    with pytest.raises(ConfigError, match=r"training\.batch_size was 1024, is 32"):
        fit_table(training={"epochs": 2, "batch_size": 32}, checkpoints=tmp_path)


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.quick_sample
def test_microbatches_give_the_gradient_of_the_whole_minibatch(workers):
    def fit(**training):
        training |= {"epochs": 2, "batch_size": 50, "dtype": "float64"}
        return sparkdl.fit(VECTORS, "mlp", {"features": ["x"], "label": "y"}, training=training, workers=workers).params

    np.testing.assert_allclose(fit(microbatch_size=7), fit(), atol=1e-10)


class Subclassed(AllReduce):
    pass


class Unrelated:
    """Implements the `Strategy` protocol without inheriting anything."""

    placement = TreeAggregate.placement
    plan = TreeAggregate.plan
    train = TreeAggregate.train
    simulated = TreeAggregate.simulated


@pytest.mark.parametrize("strategy", [Subclassed(), Unrelated()], ids=["subclass", "protocol"])
def test_custom_strategy_gets_every_slot(strategy):
    assert plan("mlp", 2_000, 16, strategy=AllReduce()).workers < 16
    assert plan("mlp", 2_000, 16, strategy=strategy).workers == 16

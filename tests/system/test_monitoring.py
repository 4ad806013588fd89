"""`sparkdl monitor` and `evaluate --registry` on real lakes."""

from __future__ import annotations

import datetime as dt
import json
import math
import shutil

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.config import from_dict, load
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake import Alert, MonitorResult, Registry, ServedModel, monitor, retrain, score_partition
from sparkdl.lake.monitoring.measuring import AMBIGUOUS, LABEL
from sparkdl.lake.monitoring.rows import assign_outcomes, join_hits, join_labels, mask_missing
from sparkdl.lake.partitions.dataset import LakeTable
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.registry.status import QuarantineEntry
from tests.support.browser import opened
from tests.support.commands import require_success, run_command
from tests.support.task_cases import CASES

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

FEATURES = ["km", "age", "visits", "shop", "heat", "price", "place"]
SHOPS = np.array(["<b>north</b>", "south", "west"])
TRAINED = 20
SUPERVISED = ("classification", "multilabel", "quantile")
CONFIG = f"""
[data]
features = {json.dumps(FEATURES)}
label = "y"
[model]
name = "tabular"
bags = 1
hidden = 32
members = 2
[training]
workers = 1
[lake]
path = "lake"
partition = "day"
label_delay = 2
[evaluation]
slices = ["shop"]
[registry]
path = "registry"
name = "m"
[monitor]
path = "scored"
key = ["id"]
max_retraining_lag = 200
"""


def day(number):
    return str(dt.date(2024, 1, 1) + dt.timedelta(number))


def draw(number, rows=400, sign=1):
    """Draw a steady partition. `heat` differs from day to day, and the ids repeat in every partition."""
    rng = np.random.default_rng(number)
    km = rng.lognormal(3, 0.8, rows)
    age = rng.normal(40, 10, rows)
    logit = sign * (1.5 * (np.log(km) - 3) + (age - 40) / 10)
    return {
        "id": rng.permutation(rows),
        "km": km,
        "age": age,
        "visits": pa.array(rng.poisson(6, rows), mask=rng.random(rows) < 0.1),
        "shop": rng.choice(SHOPS, rows, p=[0.5, 0.4, 0.1]),
        "heat": rng.normal(rng.normal(20, 3), 2, rows),
        "y": np.where(rng.random(rows) < 1 / (1 + np.exp(-logit)), "yes", "no"),
        "price": rng.lognormal(2, 0.5, rows).round(2).astype(str),
        "place": rng.normal(size=(rows, 2)).tolist(),
    }


def write(folder, number, columns):
    path = folder / f"day={day(number)}"
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(parents=True)
    pq.write_table(pa.table(columns), path / "part-0.parquet")


class Project:
    def __init__(self, folder):
        self.folder = folder
        self.config = folder / "job.toml"
        self.registry = Registry.at(folder / "registry", "m")
        self.model = sparkdl.load(self.registry.get_production_version().model_path)

    def score(self, number, columns, version="000001"):
        """Write the rows to the lake in reverse, and their predictions. Return the log loss."""
        table = pa.table(columns)
        write(self.folder / "lake", number, table.take(np.arange(len(table))[::-1]))
        p = self.model.predict(table).astype(np.float64)
        outputs = {"probability": list(p), "model_version": [version] * len(p)}
        write(self.folder / "scored", number, {n: table[n] for n in ("id", *FEATURES)} | outputs)
        return -np.log(p[np.arange(len(p)), (table["y"].to_numpy() == "yes").astype(int)]).mean()

    def monitor(self, number, spark, *overrides):
        return monitor(load(self.config, overrides), day(number), spark=spark)


@pytest.fixture(scope="module")
def trained(spark, tmp_path_factory):
    folder = tmp_path_factory.mktemp("trained")
    for number in range(TRAINED):
        write(folder / "lake", number, draw(number))
    (folder / "job.toml").write_text(CONFIG)
    assert retrain(folder / "job.toml", day(TRAINED + 1), spark=spark).decision == "promoted"
    return folder


@pytest.fixture
def project(trained, tmp_path):
    shutil.copytree(trained, tmp_path, dirs_exist_ok=True)
    return Project(tmp_path)


def select_overall(result):
    return {each.partition: each for each in result.observations if not each.slice}


def test_steady_partitions_are_quiet_and_each_fault_is_named_at_once(project, spark):
    steady = range(TRAINED, TRAINED + 100)
    losses = {day(number): project.score(number, draw(number, 150 + 100 * (number % 5))) for number in steady}
    faults = [
        (lambda c: {"km": c["km"] / 1.609}, {"km"}),
        (lambda c: {"age": c["km"], "km": c["age"]}, {"age", "km"}),
        (lambda c: {"visits": pa.nulls(400, pa.int64())}, {"visits"}),
        (lambda c: {"heat": c["heat"] * 1.8 + 32}, {"heat"}),
        (lambda c: {"price": (c["price"].astype(float) * 100).astype(str)}, {"price"}),
        (lambda c: {"shop": np.char.upper(c["shop"])}, {"shop"}),
        (lambda c: {"km": np.where(c["shop"] == "south", 1.45, 1) * c["km"]}, {"km"}),
    ]
    for number, (change, _) in enumerate(faults, steady.stop):
        columns = draw(number, 400 if number < steady.stop + len(faults) - 1 else 4000)
        project.score(number, columns | change(columns))
    result = project.monitor(steady.stop + len(faults) - 1, spark)

    assert len({each.partition for each in result.observations if each.alerts and each.partition in losses}) <= 1
    overall = select_overall(result)
    for number, (_, columns) in enumerate(faults[:-1], steady.stop):
        own = overall[day(number)]
        assert {alert.column for alert in own.alerts if alert.kind not in ("prediction", "metric")} == columns
        assert all(name in own.estimate_problem for name in columns)
    assert overall[day(steady.stop)].alerts[0].message.startswith("km is 0.6")
    assert [(alert.column, alert.slice) for alert in result.alerts] == [("km", "shop = south")]
    np.testing.assert_allclose([overall[value].realized for value in losses], list(losses.values()), rtol=1e-9)
    errors = [overall[value].estimated - loss for value, loss in losses.items()]
    assert abs(np.mean(errors)) < 0.01
    assert np.mean([overall[value].estimate_problem is None for value in losses]) > 0.95
    assert np.std(errors) == pytest.approx(np.mean([overall[value].error for value in losses]), rel=0.3)


def test_the_command_follows_late_labels_and_reads_only_what_changed(project, spark):
    folder = project.folder
    served = ServedModel(project.registry)
    first = TRAINED
    for number in range(first, first + 2):
        write(folder / "new", number, pa.table(draw(number)).drop_columns("y"))
        score_partition(served, day(number), str(folder / "scored"), lake=str(folder / "new"), spark=spark)

    def run(number):
        done = run_command("monitor", project.config, "--as-of", day(number), "--json", folder / "out.json")
        return done, json.loads((folder / "out.json").read_text())

    done, result = run(first + 1)
    assert (done.code, result["read"]) == (0, [day(first), day(first + 1)])
    assert "No prediction has a label yet" in done.text
    slices = {each["slice"]: each for each in result["observations"] if each["partition"] == day(first)}
    assert {name: each["rows"] for name, each in slices.items() if name} == {
        f"shop = {shop}": (draw(first)["shop"] == shop).sum() for shop in SHOPS
    }
    assert slices[""]["realized"] is None
    measured = {*FEATURES, "place (length)", "place (mean)", "place (spread)"}
    assert {*slices[""]["drift"]} == measured
    assert {*slices["shop = west"]["drift"]} == measured - {"shop"}

    # The second day's labels contradict the model, but are incomplete until two days later.
    write(folder / "lake", first, draw(first))
    write(folder / "lake", first + 1, draw(first + 1, sign=-1))
    done, result = run(first + 2)
    assert (done.code, result["read"]) == (0, [day(first)])
    expected = require_success(
        "evaluate",
        "--registry",
        folder / "registry",
        "--name",
        "m",
        "--as-of",
        day(first + 2),
        "--lake",
        folder / "lake",
    )
    assert expected.replace(f"partition {day(first)}\n", "") == require_success(
        "evaluate", "--registry", folder / "registry", "--name", "m", folder / "lake" / f"day={day(first)}"
    )
    metrics = dict(line.split(" ", 1) for line in expected.splitlines())
    assert metrics["version"] == "000001"
    assert result["observations"][0]["realized"] == pytest.approx(float(metrics["log_loss"]), rel=1e-4)
    for read in ([day(first + 1)], []):  # a scheduler's retry gets the same answer
        done, result = run(first + 3)
        assert (done.code, result["read"], result["exit_code"]) == (5, read, 5)
    assert [(alert["kind"], alert["partition"]) for alert in result["alerts"]] == [("metric", day(first + 1))]
    assert "The latest estimate is invalid, because the labels of" in done.text
    done, _ = run(first + 2)
    assert done.code == 0
    assert f"Nothing is stored, because an earlier run was as of {day(first + 3)}" in done.text

    page = opened((folder / "registry/m/index.html").read_text(), folder)
    assert f"Monitoring as of {day(first + 3)}" in page
    assert result["alerts"][0]["message"] in page
    assert "shop = &lt;b&gt;north&lt;/b&gt;" in page
    retrain(project.config, day(first + 2), spark=spark)
    assert "Monitoring as of" in (folder / "registry/m/index.html").read_text()


@pytest.mark.parametrize(("shift", "id_step"), [(1, 0), (-1, 1000)])
def test_requests_of_utc_days_get_the_labels_of_local_days(project, spark, shift, id_step):
    logged = []
    for number in range(TRAINED, TRAINED + 3):
        columns = draw(number)
        project.score(number, columns | {"id": columns["id"] + id_step * number})
        logged.append(pq.ParquetFile(project.folder / f"scored/day={day(number)}/part-0.parquet").read())
    shutil.rmtree(project.folder / "scored")
    # A quarter of the middle day's requests come from the neighboring local day.
    rows = pa.concat_tables([logged[1][:300], logged[1 - shift][300:]])
    write(project.folder / "scored", TRAINED + 1, rows.set_column(0, "id", rows["id"].cast("string")))
    (file,) = project.folder.glob("scored/*/*")
    file.rename(file.with_name(f"requests-{'0' * 32}.parquet"))
    is_yes = np.concatenate([draw(TRAINED + 1)["y"][:300], draw(TRAINED + 1 - shift)["y"][300:]]) == "yes"
    loss = -np.log(np.array(rows["probability"].to_pylist())[np.arange(400), is_yes.astype(int)]).mean()
    observed = select_overall(project.monitor(TRAINED + 4, spark))[day(TRAINED + 1)]
    assert (observed.labeled, observed.realized) == (400, pytest.approx(loss))


def test_keys_labels_and_versions_that_do_not_fit(project, spark):
    number = TRAINED
    columns = draw(number)
    loss = project.score(number, columns, version="000000")  # a pruned version
    result = project.monitor(number + 2, spark)
    assert select_overall(result)[day(number)].realized == pytest.approx(loss)
    assert "The registry lacks version 000000" in repr(result)

    write(project.folder / "lake", number, columns | {"id": columns["id"] + 1000})
    assert "no label for their values of id" in repr(project.monitor(number + 2, spark))
    write(project.folder / "lake", number, columns)

    # The labels arrive under the next day.
    (project.folder / "lake" / f"day={day(number)}").rename(project.folder / "lake" / f"day={day(number + 1)}")
    result = project.monitor(number + 3, spark, "monitor.label_window=1")
    assert select_overall(result)[day(number)].realized == pytest.approx(loss)

    # A run quarantines those labels.
    (state,) = project.folder.glob("registry/m/monitor/*/measurements.json")
    ((partition, digest),) = json.loads(state.read_text())["digests"][day(number)][1].items()
    project.registry.update_quarantine([], [QuarantineEntry(partition, digest, "equal labels")])
    assert not project.monitor(number + 3, spark, "monitor.label_window=1").observations[0].labeled

    project.score(number, columns | {"id": columns["id"] // 4})
    result = project.monitor(number + 3, spark)
    assert result.observations[0].realized is None
    assert "Set a unique monitor.key" in repr(result)

    project.score(number, columns | {"y": np.where(columns["id"] % 2, "maybe", columns["y"])})
    assert [alert.kind for alert in project.monitor(number + 3, spark).alerts] == ["label"]

    with pytest.raises(DataError, match=r"'customer'.*monitor\.key"):
        project.monitor(number + 3, spark, 'monitor.key=["customer"]')
    with pytest.raises(DataError, match=r"absent.*monitor\.path"):
        project.monitor(number, spark, "monitor.path=absent")
    with pytest.raises(DataError, match="no predictions up to"):
        project.monitor(number - 1, spark)
    project.config.write_text(CONFIG.partition("[monitor]")[0])
    with pytest.raises(ConfigError, match=r"\[monitor\]"):
        project.monitor(number, spark)


@pytest.mark.parametrize("key", ['["id"]', "[]"], ids=["joined", "own"])
def test_labels_count_only_while_their_partition_is_not_quarantined(key, project, spark):
    folder = project.folder
    settings = (f"monitor.key={key}", "lake.label_delay=0")
    served = ServedModel(project.registry)

    def observe():
        result = project.monitor(TRAINED, spark, *settings)
        return result.observations[0].labeled, result.exit_code

    def quarantine():
        with LakeTable(load(project.config), spark) as lake:
            value, digest, *_ = lake.list_partitions(day(TRAINED)).partitions[-1]
        entries = project.registry.read_status().quarantine
        project.registry.update_quarantine(entries, [QuarantineEntry(value, digest, "shuffled")])

    def score(**options):
        write(project.folder / "lake", TRAINED, draw(TRAINED, **options))
        score_partition(served, day(TRAINED), str(folder / "scored"), lake=str(folder / "lake"), spark=spark)

    score(sign=-1)
    assert observe() == (400, 5)
    quarantine()
    assert observe() == (0, 0)
    (note,) = project.monitor(TRAINED, spark, *settings).notes
    assert f"{day(TRAINED)} are quarantined" in note
    if key == "[]":
        shutil.rmtree(project.folder / "lake" / f"day={day(TRAINED)}")
        assert observe() == (0, 0)
    score(rows=300)
    assert observe() == (300, 0)
    quarantine()
    assert observe() == (0, 0)
    project.registry.accept([day(TRAINED)])
    assert observe() == (300, 0)


def test_late_jobs_raise_alerts_unless_a_pin_explains_them(project, spark):
    project.config.write_text(CONFIG.replace("max_retraining_lag = 200", ""))
    project.score(TRAINED + 1, draw(0))
    result = project.monitor(TRAINED + 11, spark)
    assert ([alert.kind for alert in result.alerts], result.exit_code) == (["stale_predictions", "stale_retraining"], 6)
    assert dt.datetime.fromisoformat(result.to_json()["checked"]).tzinfo == dt.UTC
    assert not project.monitor(TRAINED + 4, spark).alerts
    project.registry.pin("year-end freeze")
    result = project.monitor(TRAINED + 11, spark, "monitor.max_prediction_lag=10")
    assert (result.exit_code, "year-end freeze" in repr(result)) == (0, True)


@pytest.mark.parametrize("gap", [(math.nan, 1.0), (7.0, math.nan)], ids=["label", "weight"])
def test_nan_neither_hides_a_label_nor_makes_it_ambiguous(gap, spark):
    scored = spark.createDataFrame([("1", key) for key in "abc"], f"{PARTITION} string, id string")
    labels = [("1", "a", *gap), ("2", "a", 3.0, 1.0), ("1", "b", *gap), ("1", "b", 4.0, 1.0), ("1", "c", *gap)]
    lake = mask_missing(spark.createDataFrame(labels, f"{PARTITION} string, id string, y float, w double"), ["y", "w"])
    joined = join_labels(scored, assign_outcomes(lake, {"1": ["1", "2"]}, ["id"], ["y", "w"]), ["id"], ["y", "w"])
    found = sorted(map(tuple, joined.select("id", LABEL + "y", AMBIGUOUS).collect()))
    assert found == [("a", 3.0, False), ("b", 4.0, False), ("c", None, False)]


def test_items_among_nan_are_hits_and_nan_is_no_event(spark):
    schema = f"{PARTITION} string, user string, items array<struct<item: long>>"
    scored = spark.createDataFrame([("1", user, [(7,)]) for user in "abc"], schema)
    events = [("2", "a", 7.0), ("2", "b", 8.0), ("2", "c", math.nan)]
    lake = mask_missing(spark.createDataFrame(events, f"{PARTITION} string, user string, item double"), ["item"])
    joined = join_hits(scored, assign_outcomes(lake, {"1": ["2"]}, ["user"], ["item"]), ["user"], "item", "items")
    assert dict(joined.select("user", LABEL + "item").collect()) == {"a": 1.0, "b": 0.0, "c": None}


def test_logged_slices_labels_and_weights_are_read_as_in_the_lake(spark, tmp_path):
    rng = np.random.default_rng(0)
    flag = rng.random(300) < 0.3
    rows = pd.DataFrame(
        {"flag": flag, "code": rng.choice([10, 20], 300), "y": flag ^ (rng.random(300) < 0.2), "w": 2.0}
    )
    for number in range(2):
        write(tmp_path / "lake", number, rows)
    sections = {
        "data": {"features": ["flag", "code"], "label": "y", "weight": "w"},
        "model": {"name": "tabular", "bags": 1, "hidden": 8, "members": 2},
        "training": {"epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day"},
        "evaluation": {"slices": ["flag", "code"]},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    retrain(config, day(1), spark=spark)
    model = ServedModel(Registry.at(tmp_path / "registry", "m")).load_production_model()[1]
    p = model.predict(rows).astype(np.float64)
    scored = rows.assign(probability=list(p), model_version="000001")
    texts = pd.concat([rows[:100].astype(str), rows[100:].astype(float).astype(str)])
    found = []
    is_labeled = rows.index >= 10
    typed = scored.assign(w=rows.w.where(is_labeled))
    logged = scored.assign(**texts).assign(y=texts.y.where(is_labeled, "NaN"))
    for stored in (typed, logged):
        write(tmp_path / "scored", 2, stored)
        found.append(monitor(config, day(2), spark=spark).observations)
    assert [each.slice for each in found[1]] == ["", "code = 10", "code = 20", "flag = false", "flag = true"]
    assert [(each.rows, each.labeled, each.drift, each.alerts) for each in found[1]] == [
        (each.rows, each.labeled, each.drift, ()) for each in found[0]
    ]
    assert (found[1][0].labeled, found[1][0].realized) == (290, pytest.approx(found[0][0].realized))


def test_the_request_log_is_monitored_like_scored_partitions(project, spark):
    pytest.importorskip("starlette")
    from sparkdl.serve.models import LoadedModel
    from sparkdl.serve.protocol import Query
    from sparkdl.serve.request_log import LogLayout, RequestLog

    loaded = LoadedModel("000001", project.model)
    columns = draw(TRAINED)
    project.score(TRAINED, columns)
    now = dt.datetime.fromisoformat(day(TRAINED))
    log = RequestLog(project.registry.files, str(project.folder / "log"), LogLayout(columns=["id"]), lambda: now)
    rows = pa.table(columns).to_pylist()
    as_text = [row | {name: str(row[name]) for name in ("id", "km", "age")} for row in rows[200:]]
    for part in (rows[:200], as_text):
        log.add(loaded, part, loaded.predict_for_log(Query(part, {}))[1], 1)
        log.flush()
    logged, scored = (
        project.monitor(TRAINED + 2, spark, f"monitor.path={project.folder / name}") for name in ("log", "scored")
    )
    assert len(logged.observations) == len(scored.observations) == 1 + len(SHOPS)
    for one, other in zip(logged.observations, scored.observations, strict=True):
        assert (one.rows, one.labeled, one.drift) == (other.rows, other.labeled, other.drift)
        assert (one.realized, one.estimated) == pytest.approx((other.realized, other.estimated), rel=1e-5)


@pytest.mark.parametrize("statistics", ["strings", "list"])
def test_a_list_of_strings_drifts_only_if_it_changes(statistics, spark, tmp_path, monkeypatch):
    for number, (orders, longest) in enumerate([(0.5, 5)] * 4 + [(0.95, 5), (0.5, 2)]):
        rng = np.random.default_rng(number)
        events = [rng.choice(["order", "call"], n, p=[orders, 1 - orders]) for n in rng.integers(0, longest + 1, 300)]
        write(tmp_path / "lake", number, {"events": events, "y": rng.random(300) < 0.5})
    sections = {
        "data": {"features": ["events"], "label": "y", "columns": {"events": {"kind": "categories", "length": 5}}},
        "model": {"name": "tabular", "bags": 1, "hidden": 8, "members": 2},
        "training": {"epochs": 1, "workers": 1},
        "lake": {"path": "lake", "partition": "day"},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    if statistics == "list":  # as in stored versions, with a mean and a spread that no row has
        monkeypatch.setattr("sparkdl.lake.validation.statistics._find_content", lambda *_: statistics)
    retrain(config, day(2), spark=spark)
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))
    for number in range(3, 6):
        score_partition(served, day(number), str(tmp_path / "scored"), spark=spark)
    observations = monitor(config, day(5), spark=spark).observations
    assert max(observations[0].drift.values()) < 0.1
    steady, mixed, shortened = ({a.column for a in each.alerts} & {*each.drift} for each in observations)
    assert (steady, mixed) == (set(), {"events (element)"} if statistics == "strings" else set())
    assert "events (length)" in shortened


def compute_metric(name, model, rows, scored):
    """Compute the realized metric of day 2 without the monitor."""
    if name == "forecasting":
        joined = scored.join(rows.select(["key", "t", "y"]), ["key", "t"])
        return np.abs(joined["prediction"].to_numpy() - joined["y"].to_numpy()).mean()
    if name == "recommendation":
        chosen = {(row["key"], row["item"]) for row in rows.to_pylist() if row["day"] == 3}
        lists = scored.to_pylist()
        return np.mean([any((row["key"], each["item"]) in chosen for each in row["recommendations"]) for row in lists])
    if name == "anomaly":
        return None
    evaluated = model.evaluate(rows.filter(rows["day"].to_numpy() == 2))
    return evaluated[model.bound_task.primary_metric.name]


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("classification", "delta"),
        ("multilabel", "parquet"),
        ("quantile", "parquet"),
        ("anomaly", "parquet"),
        ("forecasting", "delta"),
        ("recommendation", "parquet"),
    ],
)
def test_other_tasks_and_tables(name, form, spark, tmp_path):
    pytest.importorskip("deltalake")
    case = CASES[name]
    rows = case.make_rows(520, 0)
    pq.write_to_dataset(rows, tmp_path / "lake", partition_cols=["day"])
    metrics = {"classification": ["log_loss"], "multilabel": ["log_loss"]}.get(name)
    sections = {
        case.section: dict(case.keys),
        "model": dict(case.model) | ({"hidden": 8, "members": 2} if name in SUPERVISED else {}),
        "training": {"epochs": 2, "workers": 1} | ({"metrics": metrics} if metrics else {}),
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "registry": {"path": "registry", "name": "m"},
        "monitor": {"path": "scored"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    retrain(config, "2", spark=spark)
    served = ServedModel(Registry.at(tmp_path / "registry", "m"))
    model = served.load_production_model()[1]
    score_partition(served, "2", str(tmp_path / "scored"), form=form, spark=spark)
    (observation,) = monitor(config, "3", spark=spark).observations
    history = rows.filter(rows["day"].to_numpy() <= 2)
    scored = getattr(model, model.bound_task.method)(history) if case.section != "data" else None
    expected = compute_metric(name, model, rows, scored)
    assert observation.realized == (None if expected is None else pytest.approx(expected, rel=1e-4))
    assert (observation.estimated is not None) == (metrics is not None)
    assert {*observation.drift} == {"forecasting": {"y"}, "recommendation": {"item"}}.get(name, {*case.columns})


@pytest.mark.parametrize(("production", "code"), [("000001", 4), ("000002", 5), ("000003", 5)])
def test_a_version_that_was_rolled_back_causes_no_second_rollback(production, code):
    alert = Alert("metric", "y", "worse", day(0), "000002", "")
    assert MonitorResult(day(0), "scored", production, (), (alert,), (), ()).exit_code == code
    assert MonitorResult(day(0), "scored", production, (), (alert,), (), (), withdrawn=("000002",)).exit_code == 4

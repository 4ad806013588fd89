"""Labels as they come in files: numbers as text, missing markers, written tag lists, and rare classes."""

from __future__ import annotations

import json
import logging
import shutil
from contextlib import nullcontext
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, EarlyStopping, nn
from sparkdl._base.versions import create_dataframe
from sparkdl.api.sources import materialize_shards
from sparkdl.columns.labels.indices import find_label_typos
from sparkdl.columns.labels.strings import look_like_tag_lists
from sparkdl.config import from_dict
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import labeled_batch_to_arrays
from sparkdl.data.shards.shard import Shard
from sparkdl.errors import DataError
from sparkdl.guesses.labels import infer_task
from sparkdl.lake import retrain
from sparkdl.lake.validation.statistics import classify_columns
from tests.support.defaults import read_with

pytestmark = pytest.mark.usefixtures("one_core")

TAGS = [["a"], ["b", "it's"], ["a", "b"], ["caf\u00e9"], ["it's"], ["b"], ["a", "it's"]]
WRITERS = {"python": str, "json": json.dumps, "numpy": lambda t: str(np.array(t)), "|": "|".join, ";": "; ".join}


def make_table(labels, **columns):
    return pd.DataFrame({"x": np.arange(len(labels), dtype=float), "y": labels, **columns})


def fit(rows, loss=None, spec=None, **options):
    spec = DataSpec(["x"], "y", **(spec or {}))
    return sparkdl.fit(rows, "mlp", spec, **{"loss": loss, "training": {"epochs": 1}, "workers": 1} | options)


def read(rows, workers=1, **spec):
    """Return the description of the data, and the sorted features and labels of its training and validation rows."""
    spec = DataSpec(["x"], "y", **spec)
    with materialize_shards(rows, spec, workers=workers) as (_, shards):
        sides = ([], [])
        for handle in shards.handles:
            for side, file in zip(sides, (handle.train, handle.valid), strict=True):
                with Shard(file) as shard:
                    x, y, _ = shard.gather(np.arange(shard.rows))
                    side += zip(x.ravel().tolist(), y.tolist(), strict=True)
        return shards.info, *map(sorted, sides)


def list_warnings(caplog):
    """List the warnings about the data, without the verdict on the briefly trained model."""
    records = [record for record in caplog.records if not record.name.endswith(".verdict")]
    return [record.getMessage() for record in records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(("sep", "marks", "task"), [(",", ",.", "regression"), (";", ".,", None)])
@pytest.mark.quick_sample
def test_words_among_numbers_are_named_or_skipped_in_any_number_format(tmp_path, sep, marks, task):
    prices = 900 + 3.5 * np.arange(60)
    texts = [f"{price:,.2f}".translate(str.maketrans(",.", marks)) for price in prices]
    path = tmp_path / "a.csv"
    make_table([*texts, "on request", "sold", "NA"]).to_csv(path, sep=sep, index=False)
    with pytest.raises(DataError, match=r"'on request'.*'sold'.*handle_invalid"):
        fit(path, "mse", {"task": task})
    with pytest.raises(DataError, match=r"regression.*'on request', 'sold'"):
        fit(path, spec={"handle_invalid": "skip"})
    model = fit(path, "mse", {"task": task, "handle_invalid": "skip"})
    assert model.data.target_scale[0] == pytest.approx([prices.mean()])
    make_table([*texts[27:31], "sold"]).to_csv(path, sep=sep, index=False)
    assert model.evaluate(path) == model.evaluate(make_table(prices[27:31]))


def test_numbers_stored_as_text_are_a_regression_target():
    assert read(make_table([" 1.5", "-2", "1e2"]), task="regression")[1] == [(0, 1.5), (1, -2), (2, 100)]
    with pytest.raises(DataError, match="must be numeric"):
        read(make_table(["cat", "dog"] * 3), task="regression")


@pytest.mark.parametrize(
    ("labels", "task"),
    [
        ([*map(str, range(20)), "other"], "classification"),
        ([*map(str, range(21)), "other"], "regression"),
        (["1,5", "2,5", "3", "4", "?", "on request"], "regression"),
        ([f"{k:03}" for k in range(50)], "classification"),
        (["['a']", "['b']"], "multilabel"),
        (["a", "b", "a|b"], "multilabel"),
    ],
)
def test_task_is_inferred_from_text(labels, task):
    assert infer_task(DataSpec(["x"], "y"), pa.string(), [labels], None).name == task
    assert infer_task(DataSpec(["x"], "y"), pa.string(), [labels], "classification").name == "classification"


@pytest.mark.parametrize(
    "labels",
    [
        ["Austin, TX", "Dallas, TX", "Reno, NV"],
        ["Yes", "Yes, often", "No"],
        ["[0, 10]", "[10, 20]", "(20, 30]"],
        [f"{a}|{b}" for a in "abc" for b in "xyz"],
    ],
)
def test_class_names_with_separators_are_no_tag_lists(labels):
    assert not look_like_tag_lists(labels)


@pytest.mark.parametrize("marker", ["?", " ", "N/A", "nan", "#N/A"])
@pytest.mark.quick_sample
def test_missing_markers_among_classes_are_skipped_or_refused(marker):
    rows = make_table(["yes", "no", marker] * 4)
    with pytest.raises(DataError, match=r'marker.*spec={"handle_invalid": "skip"}.*spec={"text": \["y"\]}'):
        read(rows)
    model = fit(rows, spec={"handle_invalid": "skip"})
    assert (model.classes, model.data.train_rows) == (("no", "yes"), 8)
    assert model.evaluate(rows) == model.evaluate(rows[rows.y != marker])
    assert marker in read(rows, text=["y"])[0].classes


@pytest.mark.parametrize(
    "classes", [("AS", "EU", "NA"), ("APAC", "EU", "NA"), ("Mild", "None", "Severe"), ("Ca", "K", "Na")]
)
def test_real_classes_that_look_missing_are_kept(classes, caplog):
    assert read(make_table(classes * 3), handle_invalid="skip")[0].classes == classes
    assert not list_warnings(caplog)


def test_one_row_classes_are_rejected_from_the_threshold_on():
    assert len(read(make_table([f"${k}" for k in range(20)]))[0].classes) == 20
    rows = make_table([f"${k}" for k in range(21)])
    with pytest.raises(DataError, match="21 with one row"):
        read(rows, task="classification")
    assert len(read(rows, text=["y"])[0].classes) == 21


@pytest.fixture(scope="module")
def trained_on_lists():
    return fit(make_table(TAGS * 3))


@pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
@pytest.mark.quick_sample
def test_written_tag_lists_train_like_lists(write, trained_on_lists, tmp_path):
    lists = make_table(TAGS * 3)
    path = tmp_path / "a.csv"
    lists.assign(y=lists.y.map(write)).to_csv(path, index=False)
    model = fit(path, spec={"task": "multilabel"})
    assert model.targets == ("a", "b", "caf\u00e9", "it's")
    np.testing.assert_array_equal(model.params, trained_on_lists.params)
    assert model.evaluate(path) == model.evaluate(lists)
    assert [metric.name for metric in model.metrics] == ["f1_binary", "accuracy"]
    with pytest.raises(DataError, match="multilabel"):
        read(path)


def test_a_tag_may_contain_another_separator_and_a_broken_list_is_invalid():
    model = fit(make_table(["Food, Drink|Sport", "Food, Drink", "", "Sport"]), "binary_cross_entropy")
    assert model.data._label_summary.tag_rows == (2, 2)
    with pytest.raises(DataError, match="not a list of tags in 2"):
        model.evaluate(make_table(["['Sport', 'Fo", "?", "Sport"]))


@pytest.mark.long
@pytest.mark.parametrize("feature", ["text", "code"])
def test_sixty_tags_are_learned(feature):
    rng = np.random.default_rng(0)
    words = ["".join(rng.choice(list("abcdefghijklmnop"), 6)) for _ in range(100)]
    topics = rng.integers(0, 60, 1500)
    texts = [" ".join([words[k], *rng.choice(words[60:], 5)]) for k in topics]
    rows = pd.DataFrame({"text": texts, "code": [words[k] for k in topics], "y": [[f"t{k}"] for k in topics]})
    model = sparkdl.fit(rows[:1200], {"name": "tabular", "bags": 1}, DataSpec([feature], "y"), workers=1)
    assert model.evaluate(rows[1200:])["f1_binary"] > 0.9


def make_rare_classes():
    labels = [0] * 100 + [k for k in range(1, 16) for _ in range(2)]
    return pd.concat([make_table(labels), pd.DataFrame({"x": -1.0, "y": [16, 16, 17, 17, 17]})], ignore_index=True)


@pytest.mark.parametrize("fraction", [0.1, 0.7])
def test_every_class_is_on_both_sides_for_any_layout(fraction):
    rows = make_rare_classes()
    info, train, valid = read(rows, valid_fraction=fraction)
    assert {y for _, y in train} == {y for _, y in valid} == set(rows.y)
    assert info.class_counts == tuple(np.bincount([y for _, y in train]))
    batches = pa.Table.from_pandas(rows[::-1]).to_batches(7)
    assert read(pa.Table.from_batches(batches), workers=3, valid_fraction=fraction)[1:] == (train, valid)
    with read_with(stratifies_split=False):
        _, *old = read(rows, valid_fraction=fraction)
    assert min(len({y for _, y in side}) for side in old) < 18


@pytest.mark.parametrize("seed", range(5))
def test_moved_groups_stay_whole_and_leave_every_class_in_training(seed):
    rng = np.random.default_rng(seed)
    groups = rng.integers(0, 25, 60) + 100 * seed
    rows = make_table([*rng.integers(0, 20, 60), 20, 20], group=[*groups, -1, -2])
    _, train, valid = read(rows, valid_fraction=0.2, key=["group"])
    assert {rows.group[int(x)] for x, _ in train}.isdisjoint(rows.group[int(x)] for x, _ in valid)
    assert {y for _, y in train} == set(rows.y)
    assert 20 in {y for _, y in valid}


def test_data_without_rare_classes_is_read_once(caplog):
    caplog.set_level(logging.INFO)
    rows = make_table([0, 1] * 100)
    with read_with(stratifies_split=False):
        _, *plain = read(rows, valid_fraction=0.2)
    assert list(read(rows, valid_fraction=0.2)[1:]) == plain
    assert "again" not in caplog.text


@pytest.mark.long
def test_validation_with_one_class_does_not_stop_training(caplog):
    rows = make_table([0] * 199 + [1])
    model = sparkdl.fit(rows, "tabular", DataSpec(["x"], "y"), workers=1)
    assert "no validation row has the class 1" in caplog.text
    unstopped = EarlyStopping(patience=1000, restore_best=False)
    expected = sparkdl.fit(rows, "tabular", DataSpec(["x"], "y"), workers=1, callbacks=[unstopped])
    np.testing.assert_array_equal(model.params, expected.params)


@pytest.mark.long
def test_a_checkpoint_resumes_with_its_skipped_and_moved_rows(tmp_path):
    rows = make_rare_classes().astype({"y": str}).replace({"y": {"3": "NA"}})
    options = {"spec": {"valid_fraction": 0.1, "handle_invalid": "skip"}, "training": {"epochs": 2}}
    fit(rows, checkpoints=tmp_path, **options)
    shutil.rmtree(max(tmp_path.glob("step-*")))
    np.testing.assert_array_equal(fit(rows, checkpoints=tmp_path, **options).params, fit(rows, **options).params)


def test_balanced_classes_have_equal_total_weight_with_sample_weights():
    rows = make_table([0, 0, 0, 1, 1], w=[0.1, 7.0, 0.0, 300.0, 0.5])
    loss = fit(rows, nn.SoftmaxCrossEntropy(class_weights="balanced"), {"weight": "w"}).model.loss
    assert np.multiply(loss.class_weights, [7.1, 300.5]) == pytest.approx([153.8, 153.8])


@pytest.mark.parametrize(("rare", "common"), [("tier 2", "tier 1"), ("unpaid", "paid"), ("grade B", "grade A")])
def test_a_rare_class_with_a_related_name_is_no_typo(rare, common):
    assert not list(find_label_typos({rare: 2, common: 1000}))


@pytest.mark.parametrize(("start", "count", "is_open"), [(1, 101, False), (18, 20, False), (18, 21, True)])
def test_many_integers_need_a_task_unless_they_number_classes(start, count, is_open):
    rows = make_table(range(start, start + count))
    with pytest.raises(DataError, match=r'"regression".*"classification"') if is_open else nullcontext():
        read(rows)
    assert len(read(rows, task="classification")[0].classes) == count


def test_many_codes_that_may_be_amounts_need_a_task():
    rows = make_table([f"MOP {3001 + k % 110}" for k in range(550)])
    with pytest.raises(DataError, match='task="regression" or task="classification"'):
        sparkdl.fit(rows, label="y")
    assert not sparkdl.fit(rows, "mlp", label="y", task="regression", epochs=1, workers=1).classes


def test_a_loss_or_a_pandas_categorical_declares_irregular_classes():
    rows = make_table([*range(100, 400, 10)] * 2)
    with pytest.raises(DataError, match="each would be a class"):
        sparkdl.fit(rows, spec=DataSpec(["x"], "y"))
    assert len(fit(rows, "softmax_cross_entropy").classes) == 30
    assert len(sparkdl.fit(rows.astype({"y": "category"}), "mlp", label="y", epochs=1, workers=1).classes) == 30


def test_spellings_of_a_label_are_one_class_in_every_use():
    model = fit(make_table(["yes ", "yes ", "yes ", "Yes", "Yes", "YES.", "no", "No", "no"]))
    assert (model.classes, model.data.class_counts) == (("Yes", "no"), (6, 3))
    others = make_table(["yEs", " NO", "maybe", "Maybe"])
    assert model.evaluate(others[:2]) == model.evaluate(make_table(["Yes", "no"]))
    assert fit(others, weights=model).classes == ("Yes", "no", "Maybe")
    assert len(read(make_table(["yes", "Yes"]), text=["y"])[0].classes) == 2


@pytest.mark.parametrize("labels", ["a A y Y", "AA Aa aa", "Co CO", "CM7 Cm7 DM7 Dm7", "BbM7 Bbm7 Cmaj7 G"])
def test_codes_keep_their_case(labels, caplog):
    assert read(make_table(labels.split()))[0].classes == tuple(sorted(labels.split()))
    assert "merged" not in caplog.text


@pytest.mark.parametrize("labels", ["Y y N n", "Up up Down down", "Hi hi Lo lo", "Al al Maria maria", "US us Q1 q1"])
def test_merged_labels_are_reported_with_the_setting_that_keeps_them(labels, caplog):
    a, other_a, b, other_b = labels.split()
    rows = make_table(labels.split())
    assert set(read(rows)[0].classes) == {a, b}
    (message,) = (each for each in list_warnings(caplog) if "merged" in each)
    assert f"{other_a!r} with {a!r}" in message
    assert f"{other_b!r} with {b!r}" in message
    assert len(read(rows, **json.loads(message.partition("spec=")[2]))[0].classes) == 4


@pytest.mark.parametrize("net", ["mlp", "tabular"])
def test_lists_of_zeros_and_ones_are_tags_for_every_network(net):
    model = sparkdl.fit(make_table([[0, 1, 1], [1, 0, 0]] * 4), net, label="y", epochs=1, workers=1, effort="fast")
    assert "BinaryCrossEntropy" in repr(model.model.loss)


def test_one_hot_rows_are_classes_unless_the_task_says_otherwise():
    x, y = np.arange(24.0).reshape(12, 2), np.arange(12) % 3
    options = {"net": "mlp", "epochs": 1, "workers": 1}
    model = sparkdl.fit((x, np.eye(3)[y]), **options)
    assert model.classes == (0, 1, 2)
    assert model.evaluate((x, np.eye(3)[y])) == model.evaluate((x, y))
    assert len(sparkdl.fit((x, np.eye(3)[y]), task="multilabel", **options).targets) == 3


@pytest.mark.parametrize(("phrase", "count"), [("a b c", 8), ("a b z", 9)])
def test_a_phrase_is_one_tag_unless_its_words_are_tags(phrase, count):
    assert len(fit(make_table([*"abcdefgh", phrase]), "binary_cross_entropy").targets) == count


@pytest.mark.parametrize(
    ("values", "classes"), [((0, 1, 2, 255), (0, 1, 2)), ((-1, 0, 1, 1), (0, 1)), ((0, 128, 255, 0), (0, 128, 255))]
)
def test_a_mask_value_apart_from_the_class_numbers_is_unlabeled(values, classes, tmp_path):
    images = np.random.default_rng(0).random((4, 2, 2, 1)).tolist()
    rows = pa.table({"x": images, "y": [[values[:2], values[2:]]] * 4})
    options = {"spec": DataSpec(["x"], "y", task="segmentation"), "workers": 1, "checkpoints": tmp_path}
    for epochs in (1, 2):
        model = sparkdl.fit(rows, [nn.Conv2D(len(classes), 1)], epochs=epochs, **options)
        assert (model.classes, len(model.history)) == (classes, epochs)
    assert model.evaluate(rows)["accuracy"] >= 0


def test_spark_reads_labels_as_a_local_fit_does(spark):
    rows = make_rare_classes().astype({"y": str}).replace({"y": {"3": "?"}})
    spec = {"valid_fraction": 0.1, "handle_invalid": "skip"}
    frame = create_dataframe(spark, pa.Table.from_pandas(rows)).repartition(2)
    assert read(frame, workers=2, **spec)[1:] == read(rows, **spec)[1:]
    tagged = make_table([*map("|".join, TAGS)])
    frame = create_dataframe(spark, pa.Table.from_pandas(tagged))
    assert fit(frame, spec={"task": "multilabel"}).data.checksum == fit(make_table(TAGS)).data.checksum


def test_retraining_reads_numbers_stored_as_text(spark, tmp_path):
    labels = [str(1.5 * (k % 50)) for k in range(299)]
    make_table(["on request", *labels], x=np.arange(300) % 50, day=[1, 2, 3] * 100).to_parquet(
        tmp_path / "lake", partition_cols=["day"]
    )
    sections = {
        "data": {"features": ["x"], "label": "y", "task": "regression", "handle_invalid": "skip"},
        "lake": {"path": "lake", "partition": "day", "type": "int"},
        "training": {"epochs": 1, "workers": 1},
        "registry": {"path": "registry", "name": "prices"},
    }
    config = from_dict(sections, folder=str(tmp_path))
    assert retrain(config, "3", spark=spark).decision == "promoted"
    rows = spark.read.parquet(str(tmp_path / "lake"))
    assert "y" in classify_columns(rows, config.data.spec, "values", has_tags=False)[0].numbers


@pytest.mark.parametrize(
    "labels",
    [["0|0", "0|1", "1|0", "1|1"], ["A,A", "A,B", "B,A", "B,B"], ["250.00", "250.01", "401.9", "428.0", "V58.61"]],
)
def test_pairs_and_codes_are_classes(labels):
    assert infer_task(DataSpec(["x"], "y"), pa.string(), [labels], None).name == "classification"


@pytest.mark.parametrize(
    ("labels", "values", "is_open"),
    [
        (["900", "1.000", "1.234.567"], [900, 1000, 1234567], False),
        (["1.500", "1.234,5", "2,125"], [1500, 1234.5, 2.125], False),
        (["1.500", "1,234.5", "2,125"], [1.5, 1234.5, 2125], False),
        (["0.900", "1.000", "1.490"], [0.9, 1, 1.49], False),
        (["900", "1.000", "1.490"], [900, 1, 1.49], True),
        (["900", "1,000"], [900, 1000], False),
        (["1.500", "2.5", "3,5", "4,5"], [1500, 2.5, 3.5, 4.5], True),
    ],
)
def test_the_whole_column_decides_the_number_format_of_text_labels(labels, values, is_open):
    rows = pa.Table.from_batches(pa.Table.from_pandas(make_table(labels)).to_batches(1))
    with pytest.raises(DataError, match="thousands separator") if is_open else nullcontext():
        assert read(rows, task="regression")[1] == list(enumerate(values))


@pytest.mark.long
@pytest.mark.parametrize("is_file", [True, False])
def test_later_text_labels_are_read_in_the_format_of_the_training_data(tmp_path, is_file, caplog):
    data = make_table([f"{k}.250,5" for k in range(1, 21)])
    if is_file:
        data.to_csv(tmp_path / "a.csv", sep=";", index=False)
        data = tmp_path / "a.csv"
    texts = make_table(["1.500", "2.000"])
    numbers = make_table([1500.0, 2000.0])
    model = fit(data, "mse", valid=texts)
    assert model.data.checksum == fit(data, "mse", valid=numbers).data.checksum
    model.save(tmp_path / "m")
    model = sparkdl.load(tmp_path / "m")
    assert model.evaluate(texts) == model.evaluate(numbers)
    assert model.evaluate(make_table(["1.500", "2.25"])) == model.evaluate(make_table([1.5, 2.25]))
    for labels, values in ((["1.500", "2"], [1500, 2]), (["1.500", "2.25"], [1.5, 2.25])):
        batch = pa.RecordBatch.from_pandas(make_table(labels))
        packing = model.data.match_training_column_types(resolve_column_storage(model.data.spec, batch.schema))
        assert labeled_batch_to_arrays(batch, packing).rows.y.tolist() == values
    tuned = fit(texts, "mse", weights=tmp_path / "m")
    assert tuned.data.checksum == fit(numbers, "mse", weights=tmp_path / "m").data.checksum
    assert tuned.evaluate(texts) == tuned.evaluate(numbers)
    assert not list_warnings(caplog)


def test_spark_decides_number_formats_on_the_driver(spark, caplog):
    labels = [f"{k}.500" for k in range(961, 1000)]
    rows = make_table([*labels, "1.000.500"], x=["on request", *(f"{k}.5" for k in range(39))])
    frame = create_dataframe(spark, pa.Table.from_pandas(rows)).repartition(2)
    model = fit(frame, "mse")
    assert model.data.target_scale[0] == pytest.approx([981_000])
    assert ["'on request' as missing (1 of 40" in message for message in list_warnings(caplog)] == [True]
    assert model.evaluate(frame.where("y != '1.000.500'")) == pytest.approx(model.evaluate(rows[:-1]), rel=1e-5)


@pytest.mark.parametrize("key", [(), ("x",)])
@pytest.mark.parametrize("fraction", [0.1, 0.8])
def test_rare_tags_are_on_both_sides_of_the_split(fraction, key):
    labels = [[0, 1 + k // 3] for k in range(30)] + [[0, 11]] + [[0]] * 60
    options = {"tags": range(12), "task": "regression", "valid_fraction": fraction, "key": key}
    _, train, valid = read(make_table(labels), **options)
    assert np.any([y for _, y in train], axis=0).all()
    assert np.any([y for _, y in valid], axis=0).tolist() == [True] * 11 + [False]
    assert read(make_table(labels)[::-1], workers=3, **options)[1:] == (train, valid)


@pytest.mark.parametrize("marker", ["nan", "NULL", "#N/A"])
@pytest.mark.quick_sample
def test_missing_markers_are_no_tags(marker):
    rows = make_table(["a|b", "a", "b", marker] * 5)
    with pytest.raises(DataError, match="not a list of tags"):
        fit(rows, "binary_cross_entropy")
    assert fit(rows, "binary_cross_entropy", {"handle_invalid": "skip"}).targets == ("a", "b")


def test_every_strategy_gets_the_label_rules():
    model = fit(make_table(["a", "b", "a", "?"] * 5), spec={"handle_invalid": "skip"}, strategy="gossip")
    assert model.classes == ("a", "b")


def test_a_label_may_have_more_digits_than_decimal_arithmetic_keeps():
    amounts = pa.array([Decimal(i * 10**30) for i in range(1, 121)], pa.decimal128(38, 2))
    model = sparkdl.fit(pa.table({"x": range(120), "y": amounts}), "mlp", label="y", epochs=1)
    assert not model.data.classes


@pytest.mark.parametrize(
    ("names", "has_gaps", "count"),
    [
        ("yes no", False, 2),
        ("MALE FEMALE", False, 2),
        ("GOOD BAD", False, 2),
        ("born_in works_for NA NA NA NA", True, None),
        ("Adelie Gentoo", True, 2),
        ("EU AS Other Unknown", False, 5),
        ("Europe Asia", True, None),
        ("Adelie Gentoo", False, None),
    ],
)
def test_na_is_missing_or_a_class_where_the_data_shows_it(names, has_gaps, count):
    labels = [*names.split(), "NA"] * 20
    rows = make_table(labels, kind=["a", "NA" if has_gaps else "b"] * (len(labels) // 2))
    with nullcontext() if count else pytest.raises(DataError, match="missing-value marker"):
        model = sparkdl.fit(rows, "mlp", label="y", epochs=1)
        assert (len(model.classes), model.data.train_rows + model.data.valid_rows) == (count, 20 * count)


def test_further_training_refuses_a_missing_label_as_a_new_class():
    rows = pa.table({"x": np.arange(60.0), "y": ["cat", "dog", "?"] * 20})
    model = sparkdl.fit(rows.filter(np.arange(60) % 3 < 2), "mlp", label="y", epochs=1)
    with pytest.raises(DataError, match="missing-value marker"):
        sparkdl.fit(rows, weights=model, epochs=1)
    assert sparkdl.fit(rows, weights=model, spec={"handle_invalid": "skip"}, epochs=1).classes == ("cat", "dog")


def test_a_fit_on_lists_of_zeros_and_ones_resumes(tmp_path):
    rows = pa.table({"x": np.arange(60.0), "y": [[0, 1, 1], [1, 0, 0], [1, 1, 0]] * 20})
    for epochs in (1, 2):
        model = sparkdl.fit(rows, "mlp", label="y", epochs=epochs, checkpoints=tmp_path)
    assert (model.bound_task.name, len(model.history)) == ("multilabel", 2)


@pytest.mark.parametrize(
    ("label", "feature", "has_classes"),
    [
        ("Species", "size", False),
        ("lines_of_code", "size", False),
        ("target", "review", False),
        ("stop", "id", False),
        ("category_id", "size", True),
        ("Species", "is_bird", True),
        ("target", "question", True),
    ],
)
def test_a_trend_in_the_features_outweighs_the_name_of_an_integer_label(label, feature, has_classes):
    rng = np.random.default_rng(0)
    y = rng.integers(0, 40, 400)
    features = {
        "size": np.log(y + 5) + rng.normal(0, 0.1, 400),
        "is_bird": y // 20,
        "id": rng.permutation(40)[y],
        "review": [f"{'good ' * (k // 4)}{'bad ' * (10 - k // 4)}thing{i}" for i, k in enumerate(y)],
        "question": [f"how do I get topic{k} for case{i}" for i, k in enumerate(y)],
    }
    rows = pa.table({feature: features[feature], label: y})
    assert bool(sparkdl.fit(rows, "mlp", label=label, epochs=1, workers=1).classes) == has_classes

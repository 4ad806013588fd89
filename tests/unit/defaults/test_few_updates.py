"""The adapters of named models take few, large updates from a few thousand rows on."""

import math
from dataclasses import replace
from unittest import mock

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import pretrained
from sparkdl.api.specs import resolve_spec
from sparkdl.apps.text.few_updates import AdapterRecipe
from sparkdl.backends.base import TaskSlots
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.plan.training_plan import plan_for_data
from sparkdl.fitting.plan.workers import describe_cluster
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.lake.adaptive.refit import LastRefit
from sparkdl.lake.validation.statistics import ReferenceStatistics
from sparkdl.optim import AdamW, Muon
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging
from sparkdl.train import TimeBudget
from tests.support.pretrained import make_images, write_model
from tests.support.task_cases import CASES, ENCODER, make_answers, make_tagged_words

pytestmark = pytest.mark.usefixtures("one_core")

BERT = ENCODER["encoder"]
WORDS = make_tagged_words(4800, 0).to_pandas()
ROWS = WORDS.assign(text=WORDS.words.map(" ".join), other="my card", topic=WORDS.y.map(min))
ROWS["intent"] = [f"intent {row % 20}" for row in range(len(ROWS))]
TAGGER = {"features": ["words"], "label": "y", "task": "tagging"}
CLASSIFIER = {"features": ["text"], "label": "topic"}
PAIRS = CLASSIFIER | {"features": ["text", "other"]}
LLAMA = CASES["generation"].model["name"]
ANSWERS = {"features": ["text"], "label": "other", "task": "generation"}


def plan(rows, spec=CLASSIFIER, net=BERT, strategy=None, slots=8, freeze=(), **settings):
    """Plan a fit as if the data had this many rows."""
    request = resolve_arguments(ROWS[:40], resolve_spec(spec), FitSettings(net, **settings), workers=1, freeze=freeze)
    with read_data(request) as dataset:
        request = dataset.complete_request(request)
        info = replace(dataset.shards.info, train_counts=(rows,))
    request = replace(request, workers=slots, strategy=strategy or AllReduce())
    cluster = describe_cluster(request, request.strategy, slots, TaskSlots(slots))
    return plan_for_data(request, info, cluster)


def plan_small_batches(*args, **options):
    with mock.patch.object(AdapterRecipe, "_choose_batch_size", return_value=None):
        return plan(*args, **options)


def summarize(fit_spec):
    return fit_spec.optimizer, fit_spec.schedule, fit_spec.training


def fit(**options):
    return sparkdl.fit(ROWS, BERT, TAGGER, **{"workers": 1, "callbacks": sparkdl.Progress(quiet=True)} | options)


@pytest.mark.parametrize(
    ("rows", "epochs", "batch_size"),
    [(4800, 2, 128), (10_000, 1, 128), (6000, 2, 128), (6000, 9, 128), (10_000, 2, 256), (100_000, 2, 1024)],
)
def test_the_batch_size_follows_the_rows_and_leaves_enough_updates(rows, epochs, batch_size):
    fit_spec = plan(rows, training={"epochs": epochs}).fit_spec
    assert fit_spec.training.batch_size == batch_size
    assert fit_spec.optimizer.lr == pytest.approx(0.07 / math.sqrt(fit_spec.total_steps))


@pytest.mark.parametrize(
    ("rows", "batch_size"), [(4096, 64), (9500, 64), (20_000, 128), (95_000, 256), (5_000_000, 4096)]
)
def test_a_language_model_takes_one_epoch_of_large_batches(rows, batch_size):
    training = plan(rows, ANSWERS, LLAMA).fit_spec.training
    assert (training.batch_size, training.epochs) == (batch_size, 1)


@pytest.mark.parametrize(
    ("spec", "net"), [(TAGGER, BERT), (PAIRS, BERT), (ANSWERS, LLAMA)], ids=["tagger", "pairs", "language-model"]
)
def test_muon_updates_only_the_adapters(spec, net):
    fit_spec = plan(6000, spec, net).fit_spec
    segments = fit_spec.model.layout.trainable_segments
    names = [stack.segment.name for stack in fit_spec.optimizer.list_matrices(segments)]
    assert names == [segment.name for segment in segments if "/lora_" in segment.name]
    assert names


def test_many_classes_get_the_rates_of_a_new_tagger():
    many = plan(6000, CLASSIFIER | {"label": "intent"}).fit_spec.optimizer
    assert many == plan(6000, TAGGER).fit_spec.optimizer
    assert many.lr > plan(6000).fit_spec.optimizer.lr


def test_the_rate_of_the_adapters_falls_with_small_base_weights(tmp_path):
    encoder = pretrained.load(BERT)
    rng = np.random.default_rng(0)
    plans = []
    for rms in (0.24, 0.12, 0.015):
        weights = {name: rms * rng.choice(np.float32([-1, 1]), W.shape) for name, W in encoder.weights.items()}
        encoder.with_weights(weights).export(tmp_path / str(rms))
        plans.append(plan(6000, net=str(tmp_path / str(rms))).fit_spec.optimizer)
    assert [each.lr / plans[0].lr for each in plans] == pytest.approx([1, 1, 0.25])
    assert [each.lr * each.rates["*"] for each in plans] == pytest.approx([plans[0].lr * plans[0].rates["*"]] * 3)


@pytest.mark.parametrize("strategy", [AllReduce(), ModelAveraging(), Gossip()], ids=lambda each: type(each).__name__)
def test_the_cluster_changes_nothing(strategy):
    assert summarize(plan(10_000, strategy=strategy, slots=16).fit_spec) == summarize(plan(10_000, slots=1).fit_spec)


@pytest.mark.parametrize("spec", [CLASSIFIER, TAGGER], ids=["classifier", "tagger"])
def test_a_larger_batch_gets_a_higher_rate(spec):
    options = [{"batch_size": size, "epochs": 2} for size in (128, 512, 4096)]
    small, large, huge = (plan(10_000, spec, training=each).fit_spec.optimizer.lr for each in options)
    assert large == pytest.approx(2 * small, rel=0.02)
    assert large < huge <= 0.02


@pytest.mark.parametrize(
    ("spec", "net"), [(CLASSIFIER, BERT), (TAGGER, BERT), (ANSWERS, LLAMA)], ids=["classifier", "tagger", "answers"]
)
def test_a_batch_size_keeps_the_epochs_of_small_batches(spec, net):
    """With fewer epochs, a released program that sets the batch size would train a worse model."""
    new, released = (
        each(6000, spec, net, training={"batch_size": 256}).fit_spec for each in (plan, plan_small_batches)
    )
    assert isinstance(new.optimizer, Muon)
    assert new.training.epochs == released.training.epochs > 2


@pytest.mark.parametrize(
    "options",
    [
        {"rows": 4799},
        {"rows": 4799, "training": {"batch_size": 256}},
        {"training": {"batch_size": 64}},
        {"optimizer": {"lr": 1e-4}},
        {"optimizer": "sgd"},
        {"schedule": "cosine"},
        {"training": {"accumulate": 4}},
        {"net": {"name": BERT, "tune": "full"}},
        {"rows": 4095, "spec": ANSWERS, "net": LLAMA},
        {"freeze": ["!*block_1/*"]},
        {"callbacks": [TimeBudget(20)]},
    ],
    ids=lambda options: "-".join(options),
)
def test_other_fits_keep_small_batches(options):
    options = {"rows": 6000, "spec": CLASSIFIER} | options
    assert summarize(plan(**options).fit_spec) == summarize(plan_small_batches(**options).fit_spec)


@pytest.mark.parametrize("options", [{"optimizer": {"lr": 1e-4}}, {"callbacks": [TimeBudget(20)]}], ids=["lr", "time"])
def test_a_setting_that_keeps_small_batches_is_logged(options):
    (departure,) = plan(6000, **options).departures
    assert "small batches" in departure.message
    assert not plan(4799, **options).departures


@pytest.mark.parametrize("rows", [6000, 300_000])
def test_retraining_updates_with_the_rate_and_the_batch_size_of_adamw(rows):
    model = sparkdl.fit(ROWS[:16], BERT, TAGGER, epochs=1, workers=1)
    new, released = (each(rows, TAGGER).fit_spec for each in (plan, plan_small_batches))
    assert isinstance(new.optimizer, Muon)
    assert isinstance(released.optimizer, AdamW)
    refit = LastRefit.from_fit(new, model, ReferenceStatistics().to_json(), rows)
    assert (refit.lr, refit.batch_size) == (released.optimizer.lr, released.training.batch_size)


@pytest.mark.long
@pytest.mark.parametrize("spec", [CLASSIFIER, PAIRS, TAGGER], ids=["classifier", "pairs", "tagger"])
def test_dropout_is_the_same_on_any_number_of_workers(spec):
    training = {"batch_size": 128, "steps_per_epoch": 3, "epochs": 1, "dtype": "float64"}
    one, three = (sparkdl.fit(ROWS[:1200], BERT, spec, training=training, workers=workers) for workers in (1, 3))
    np.testing.assert_allclose(three.params, one.params, atol=1e-6)


@pytest.fixture(scope="module")
def tagger():
    return fit()


# The tagger and the language model divide the four job types, so that each has a synchronous and a relaxed one.
@pytest.mark.long
@pytest.mark.parametrize("strategy", ["tree_aggregate", "gossip"])
def test_a_tagger_learns_with_few_updates(strategy, tagger):
    model = fit(strategy=strategy, workers=4)
    assert model.settings["optimizer.name"].value == "muon"
    assert model.updates == tagger.updates == 76
    assert model.evaluate(ROWS)["accuracy"] > 0.99


@pytest.mark.long
@pytest.mark.parametrize("strategy", [AllReduce(algorithm="ring"), "model_averaging"])
def test_a_language_model_learns_with_few_updates(strategy):
    spec = {"features": ["prompt"], "label": "y", "valid_fraction": 0.0}
    model = sparkdl.fit(make_answers(4096, 0), LLAMA, spec, strategy=strategy, workers=4)
    assert model.settings["optimizer.name"].value == "muon"
    assert model.updates == 64
    assert model.verdict.beats_baseline


@pytest.mark.long
def test_an_image_transformer_learns_with_few_updates(tmp_path):
    pytest.importorskip("transformers")
    write_model("dinov2", tmp_path)
    rows = pd.DataFrame({"image": make_images() * 1600, "label": ["wide", "tall", "gray"] * 1600})
    model = sparkdl.fit(rows, str(tmp_path), label="label", workers=1)
    assert (model.settings["optimizer.name"].value, model.updates) == ("muon", 76)
    assert model.evaluate(rows[:3])["accuracy"] == 1


@pytest.mark.long
def test_stored_weights_take_small_updates(tagger, tmp_path):
    class StopAtOnce(sparkdl.Callback):
        def step_end(self, run, logs):
            run.stop("the settings are known")

    tagger.save(tmp_path / "model")
    model = fit(weights=tmp_path / "model", callbacks=StopAtOnce())
    assert (model.settings["optimizer.name"].value, model.settings["training.batch_size"].value) == ("adamw", 16)


@pytest.mark.long
@pytest.mark.parametrize(("epochs", "optimizer"), [(1, "adamw"), (2, "muon")])
def test_a_fit_that_resumes_with_more_epochs_keeps_its_updates(epochs, optimizer, tmp_path):
    first = fit(epochs=epochs, checkpoints=tmp_path)
    resumed = fit(epochs=epochs + 1, checkpoints=tmp_path)
    assert resumed.settings["optimizer.name"].value == optimizer
    assert resumed.updates == first.updates // epochs


@pytest.mark.long
def test_the_recorded_arguments_repeat_the_fit(tagger):
    np.testing.assert_array_equal(sparkdl.fit(ROWS, **tagger.settings.to_arguments()).params, tagger.params)

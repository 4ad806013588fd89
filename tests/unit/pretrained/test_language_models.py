"""Fine-tuning a tiny language model by name, and its answers."""

import json
import logging
import shutil

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.backends import LocalBackend
from sparkdl.backends.spark import broadcast
from sparkdl.backends.spark.serialization import to_bytes
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.plan import memory
from sparkdl.nn import prompt_decoding
from sparkdl.pretrained import loading
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from tests.support.commands import require_success
from tests.support.generation import draw_tokens
from tests.support.pretrained import GOLDEN
from tests.support.task_cases import make_answers

pytestmark = pytest.mark.usefixtures("one_core")

LLAMA = str(GOLDEN / "llama")
PROMPTS = ["my 3?", "the 11?", "good 7?", "bad 20?"]
ANSWERS = ["card", "fee", "how", "wrong"]
ROWS = make_answers(200, 0).drop_columns("day")
UNEVEN = pa.table({"prompt": [f"say {i}" for i in range(12)], "y": ["ab" * i for i in range(12)]})


def chat(*contents):
    return [{"role": ("user", "assistant")[i % 2], "content": content} for i, content in enumerate(contents)]


def fit_briefly(rows, spec=None, *, net=LLAMA, workers=1, training=None, **options):
    training = {"epochs": 1, "int8": False, **(training or {})}
    return sparkdl.fit(
        rows, net, {"valid_fraction": 0.0, **(spec or {})}, workers=workers, training=training, **options
    )


def copy_model(folder, filename, **changes):
    shutil.copytree(LLAMA, folder)
    (folder / "model.safetensors").unlink()  # so that an error about anything else precedes the weights
    (folder / filename).write_text(json.dumps(json.loads((folder / filename).read_text()) | changes))
    return str(folder)


@pytest.fixture(scope="module")
def untuned():
    return sparkdl.from_pretrained(LLAMA, "prompt", label="y").with_generation(max_new_tokens=6)


@pytest.fixture(scope="module")
def model():
    return sparkdl.fit(ROWS, LLAMA, label="y", valid=ROWS[:12], workers=1, epochs=12, optimizer={"lr": 0.02})


@pytest.mark.long
def test_a_fit_learns_the_answers_and_beats_the_untuned_model(model, untuned):
    assert model.predict_labels(PROMPTS).tolist() == ANSWERS != untuned.predict_labels(PROMPTS).tolist()
    assert (model.verdict.split, model.verdict.beats_baseline) == ("valid", True)
    assert model.verdict.metrics["perplexity"] == pytest.approx(np.exp(model.verdict.metrics["loss"]))
    assert "untuned model" in str(model.verdict)


@pytest.mark.parametrize(("int8", "tolerance"), [(False, 1e-5), (True, 0.02)])
def test_the_verdict_measures_both_models_on_the_validation_rows(untuned, int8, tolerance):
    tuned = fit_briefly(UNEVEN, label="y", valid=ROWS[:20], training={"int8": int8})
    assert tuned.verdict.baseline == pytest.approx(untuned.evaluate(ROWS[:20], 1), rel=tolerance)
    assert tuned.verdict.metrics == pytest.approx(tuned.evaluate(ROWS[:20], 1), rel=tolerance)


def test_a_rate_for_all_weights_is_refused():
    with pytest.raises(ConfigError, match=r'got 2e-05. Omit optimizer.lr, or set model.tune = "lora"'):
        fit_briefly(UNEVEN, label="y", lr=2e-5)


@pytest.mark.parametrize("int8", [False, True])
def test_a_gain_that_int8_could_explain_does_not_count(monkeypatch, int8):
    monkeypatch.setattr("sparkdl.apps.text.language_models.beats_baseline", lambda *arguments: True)
    net = {"name": LLAMA, "tune": "lora"}
    tuned = fit_briefly(UNEVEN, net=net, label="y", optimizer=sparkdl.optim.SGD(1e-5), training={"int8": int8})
    assert tuned.verdict.beats_baseline is not int8


@pytest.mark.long
def test_the_report_shows_answers_before_and_after(model):
    rows = pa.table({"prompt": [*PROMPTS, "<b>"], "y": [*ANSWERS, "x"]})
    before = sparkdl.from_pretrained(LLAMA, "prompt").predict_labels(PROMPTS)
    titles = "Prompt", "Expected", "Before", "After"
    expected = [dict(zip(titles, row, strict=True)) for row in zip(PROMPTS, ANSWERS, before, ANSWERS, strict=True)]
    assert model.report(rows).fits[0]["answers"] == expected


def test_the_loss_is_a_mean_over_the_answer_tokens(untuned):
    losses = [untuned.evaluate(UNEVEN[i : i + 1], 1)["loss"] for i in (0, 5)]
    assert untuned.evaluate(UNEVEN.take([0, 5]), 1)["loss"] == pytest.approx(np.average(losses, weights=[1, 11]))


@pytest.mark.long
@pytest.mark.parametrize("options", [{"workers": 3}, {"training": {"microbatch_size": 1}}], ids=str)
def test_the_division_of_a_batch_does_not_change_the_update(options):
    sgd = {"label": "y", "optimizer": sparkdl.optim.SGD(0.5), "epochs": 1, "batch_size": 6}
    whole, divided = (fit_briefly(UNEVEN, **sgd, **each) for each in ({}, options))
    np.testing.assert_allclose(divided.params, whole.params, atol=1e-5)
    assert whole.evaluate(UNEVEN, 1)["loss"] < 0.95 * whole.verdict.baseline["loss"]


@pytest.mark.long
def test_equal_row_weights_change_nothing():
    options = {"label": "y", "optimizer": sparkdl.optim.SGD(0.5)}
    weighted = fit_briefly(UNEVEN.append_column("w", [[3.0] * 12]), {"weight": "w"}, **options)
    np.testing.assert_allclose(weighted.params, fit_briefly(UNEVEN, **options).params, atol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("form", ["chats", "chats with a label", "maps", "pandas", "jsonl", "lists as labels"])
def test_chats_train_like_prompts_with_answers(form, tmp_path):
    pairs = [(row["prompt"], row["y"]) for row in UNEVEN.to_pylist()]
    chats = [chat(*pair) for pair in pairs]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"id": 1, "messages": each}) + "\n" for each in chats))
    maps = pa.array([[list(m.items()) for m in each] for each in chats], pa.list_(pa.map_(pa.string(), pa.string())))
    rows, options = {
        "chats": (pa.table({"messages": chats, "source": ["a note on this row"] * 12}), {}),
        "chats with a label": (pa.table({"messages": [c[:1] for c in chats], "y": UNEVEN["y"]}), {"label": "y"}),
        "maps": (pa.table({"messages": maps}), {}),
        "pandas": (pd.DataFrame({"messages": chats}), {}),
        "jsonl": (str(tmp_path / "rows.jsonl"), {}),
        "lists as labels": (
            pa.table({"messages": [c[:1] for c in chats], "y": [c[1:] for c in chats]}),
            {"label": "y"},
        ),
    }[form]
    tuned = fit_briefly(rows, **options)
    expected = fit_briefly(UNEVEN, label="y")
    assert tuned.data.spec.features == ("messages",)
    assert tuned.history[0]["loss"] == pytest.approx(expected.history[0]["loss"], rel=1e-5)
    assert len(tuned.report(rows).fits[0]["answers"]) == 4


@pytest.mark.long
def test_answers_from_a_csv_file_stay_as_they_are_written(untuned, tmp_path):
    rows = pa.table({"prompt": ["which code is it?", "null", "what is the sum?"], "y": ["007", "1.50", "12"]})
    rows.to_pandas().to_csv(tmp_path / "rows.csv", index=False)
    expected = untuned.evaluate(rows, 1)["loss"]
    fitted = fit_briefly(str(tmp_path / "rows.csv"), label="y", training={"int8": False})
    assert fitted.verdict.baseline["loss"] == pytest.approx(expected)
    options = "--label", "y", "--set", f'model.name="{LLAMA}"', "--output", tmp_path / "model"
    settings = "--set", "data.valid_fraction=0.0", "--set", "training.int8=false"
    require_success("train", "--data", tmp_path / "rows.csv", *options, *settings)
    assert sparkdl.load(tmp_path / "model").verdict.baseline["loss"] == pytest.approx(expected)


def test_an_untuned_model_evaluates_and_reports_chats_that_end_with_a_question():
    untuned = sparkdl.from_pretrained(LLAMA, "messages").with_generation(max_new_tokens=2)
    rows = pa.table({"messages": [chat("a", "b", "c", "d", "unanswered")]})
    assert untuned.evaluate(rows, 1) == untuned.evaluate(pa.table({"messages": [chat(*"abcd")]}), 1)
    (record,) = untuned.report(rows).fits
    assert [(each["Prompt"], each["Expected"]) for each in record["answers"]] == [("c", "d")]


@pytest.mark.long
def test_a_configuration_and_a_search_need_no_task(tmp_path):
    UNEVEN.to_pandas().to_parquet(tmp_path / "rows.parquet")
    data = 'train = "rows.parquet"\ntest = "rows.parquet"\nfeatures = ["prompt"]\nlabel = "y"'
    (tmp_path / "job.toml").write_text(f'[data]\n{data}\n[model]\nname = "{LLAMA}"\n[output]\nmodel = "model"\n')
    require_success("train", tmp_path / "job.toml", "--set", "training.backend=threads")
    require_success("plan", tmp_path / "job.toml", "--workers", "2")
    assert "test.perplexity" in json.loads((tmp_path / "model/metrics.json").read_text())
    spec = sparkdl.DataSpec(["prompt"], "y", valid_fraction=0.3)
    found = sparkdl.tuning.search(ROWS[:40], LLAMA, spec, {"optimizer.lr": [1e-9, 0.01]}, sampler="grid", slots=1)
    assert found.settings["optimizer"]["lr"] == 0.01


def test_init_names_a_language_model_for_the_task(tmp_path):
    UNEVEN.to_pandas().to_csv(tmp_path / "rows.csv", index=False)
    options = "--label", "y", "--task", "generation", "--output", tmp_path / "job.toml"
    require_success("init", "--data", tmp_path / "rows.csv", *options)
    config = sparkdl.config.load(tmp_path / "job.toml")
    assert (config.model.name, config.data.spec.features) == ("HuggingFaceTB/SmolLM2-135M-Instruct", ("prompt",))


def test_a_prediction_replaces_the_final_answer_of_a_chat(untuned):
    chats = [chat("my 3?"), chat("my 3?", "ignored " * 50), chat("hi", "ho", "my 3?")]
    first, second, longer = untuned.predict_labels(chats)
    assert first == second == untuned.predict_labels(["my 3?"])[0] != longer


def test_rows_that_are_too_long_are_counted_and_never_cut(untuned, caplog):
    rows = pa.concat_tables([UNEVEN, pa.table({"prompt": ["a" * 96, "b"], "y": ["x", "y" * 96]})])
    assert untuned.evaluate(rows, 1) == pytest.approx(untuned.evaluate(UNEVEN, 1))
    assert "In 2 of 14 rows, the chat has over 96 tokens (max_length), and is left out" in caplog.text
    assert untuned.predict_labels(["a" * 96, None]).tolist() == [None, None]
    assert "In 1 of 2 rows, the chat has over 96 tokens (max_length), and gets no answer" in caplog.text
    with pytest.raises(DataError, match=r"2 of 14 have more\. Set model\.max_length = 96"):
        fit_briefly(rows, label="y")
    assert fit_briefly(rows, net={"name": LLAMA, "max_length": 96}, label="y").verdict.sample_rows == 12
    with pytest.raises(DataError, match="at most 9 tokens; all 12 have more"):
        fit_briefly(UNEVEN, net={"name": LLAMA, "max_length": 9}, label="y")


def test_long_rows_are_learned_and_raise_the_default_length_of_answers(tmp_path, monkeypatch):
    folder = copy_model(tmp_path / "llama", "config.json", max_position_embeddings=4096)
    shutil.copy(f"{LLAMA}/model.safetensors", folder)
    rows = pa.table({"prompt": ["a" * 800, "b"], "y": ["x" * 300, "y"]})
    options = {"label": "y", "checkpoints": tmp_path / "steps"}
    fit_briefly(rows, net=folder, **options).save(tmp_path / "model")
    monkeypatch.setattr(loading, "CHAT_LENGTH", 64)  # a checkpoint keeps its length
    resumed = fit_briefly(rows, net=folder, training={"epochs": 2}, **options)
    for each in (resumed, sparkdl.load(tmp_path / "model")):
        assert each.data.spec.columns["prompt"].max_new_tokens == max(each.data.lengths.rows_by_tokens) > 1100
    given = fit_briefly(rows, net={"name": folder, "max_new_tokens": 256, "max_length": 2000}, label="y")
    assert given.data.spec.columns["prompt"].max_new_tokens == 256


def test_all_answers_to_a_prompt_stay_on_one_side_of_the_split():
    rows = pd.DataFrame([{"prompt": f"ask {i}", "y": f"say {k % 7}"} for i in range(12) for k in range(11)])
    assert fit_briefly(rows, {"valid_fraction": 0.4}, label="y").data.valid_rows in range(11, 132, 11)


def test_an_answer_ends_at_the_bound_or_at_the_last_position_with_a_warning(untuned, caplog):
    with caplog.at_level(logging.WARNING):
        answers = untuned.predict_labels(["my 3?", "a" * 83])  # the template adds 11 tokens
    assert list(map(len, answers)) == [6, 3]
    assert "2 of 2 answers are cut at 6 tokens" in caplog.text


def test_an_answer_does_not_depend_on_its_batch(untuned, monkeypatch):
    prompts = [f"{'why ' * (i % 5)}{i}" + "z" * (78 - i) * (i % 3 == 0) * (i % 5 == 0) for i in range(16)]
    longer = untuned.with_generation(max_new_tokens=12)
    alone = [longer.predict_labels([prompt])[0] for prompt in prompts]
    monkeypatch.setattr(prompt_decoding, "MAX_ROWS", 7)
    monkeypatch.setattr(prompt_decoding, "CACHE_GROWTH", 2)
    assert longer.predict_labels(prompts).tolist() == alone
    assert len(set(map(len, alone))) > 1


def test_sampling_follows_the_temperature_and_the_seed(untuned, tmp_path):
    warm = untuned.with_generation(temperature=1.0)
    warm.save(tmp_path / "warm")
    answers = warm.predict_labels(["why?"] * 4).tolist()
    assert len(set(answers)) == 4
    assert sparkdl.load(tmp_path / "warm").predict_labels(["how?", "why?"])[1] == answers[0]
    assert warm.with_generation(seed=1).predict_labels(["why?"])[0] != answers[0]
    assert warm.with_generation(temperature=1e-6).predict(["why?"])[0] == untuned.predict(["why?"])[0]
    with pytest.raises(ValueError, match="temperature"):
        untuned.with_generation(temperature=-1.0)


def test_draws_have_the_tempered_probabilities():
    draws = draw_tokens([0.8, 0.2], 3000, temperature=2.0)
    assert np.mean(draws) == pytest.approx(1 / 3, abs=0.03)


def test_a_server_returns_and_logs_text(untuned):
    served = load_version("1", untuned)
    served.warm_up()
    answers, logged = served.predict_for_log(Query([{"prompt": chat("my 3?")}, {"prompt": chat("the 11?")}], {}))
    assert answers.tolist() == untuned.predict_labels(PROMPTS[:2]).tolist()
    assert served.tabulate_logged([logged])["prediction"].to_pylist() == answers.tolist()


def test_spark_trains_on_chats_and_adds_the_answers(spark, monkeypatch):
    sizes = []
    share = broadcast.broadcast_cached

    def measure(session, value):
        sizes.append(len(to_bytes(value)))
        return share(session, value)

    monkeypatch.setattr(broadcast, "broadcast_cached", measure)
    rows = [(chat(row["prompt"], row["y"]),) for row in UNEVEN.to_pylist()]
    df = spark.createDataFrame(rows, "messages array<struct<role: string, content: string>>")
    tuned = fit_briefly(df, net={"name": LLAMA, "max_new_tokens": 5}, workers=2, training={"int8": True})
    assert sizes[0] < tuned.params.nbytes / 4  # reading the rows needs only the tokenizer
    scored = tuned.transform(df).toPandas()
    assert scored["prediction"].tolist() == tuned.predict_labels([each for (each,) in rows]).tolist()


@pytest.mark.long
def test_checkpoints_hold_only_the_adapters_and_resume_bitwise(tmp_path):
    options = {"label": "y", "net": {"name": LLAMA, "lora_rank": 1}, "schedule": "constant"}
    fit_briefly(UNEVEN, checkpoints=tmp_path, **options)
    sizes = [path.stat().st_size for path in tmp_path.rglob("*.safetensors")]
    resumed = fit_briefly(UNEVEN, checkpoints=tmp_path, training={"epochs": 2}, **options)
    assert resumed.updates == 1
    np.testing.assert_array_equal(resumed.params, fit_briefly(UNEVEN, training={"epochs": 2}, **options).params)
    assert 0 < sum(sizes) < resumed.params.nbytes / 8


@pytest.mark.long
def test_a_model_trains_further(model, untuned):
    for start in (model.with_generation(max_new_tokens=3), untuned):
        further = sparkdl.fit(UNEVEN, weights=start, workers=1, valid=UNEVEN, training={"int8": False, "epochs": 2})
        assert further.history[0]["loss"] == pytest.approx(start.evaluate(UNEVEN, 1)["loss"], rel=1e-4)
        assert further.evaluate(UNEVEN, 1)["loss"] < further.history[0]["loss"]


def test_a_quantized_model_keeps_its_rotation_when_it_is_saved(untuned, tmp_path):
    quantized = untuned.quantized()
    quantized.save(tmp_path / "int8")
    loss = sparkdl.load(tmp_path / "int8").evaluate(UNEVEN, 1)["loss"]
    assert loss == quantized.evaluate(UNEVEN, 1)["loss"] == pytest.approx(untuned.evaluate(UNEVEN, 1)["loss"], rel=0.02)
    assert quantized.model.constants


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ({"prompt": ["a b c", "d e f"], "y": ["a", None]}, "the answer is missing"),
        ({"prompt": ["a b c", None], "y": ["a", "b"]}, "the prompt is missing"),
        ({"prompt": [[{"from": "ann", "value": "hi"}]], "y": ["a"]}, '"role" among'),
        ({"prompt": [[*chat("a", "b", "c"), {"role": "Assistant", "content": "d"}]]}, '"role" among'),
        ({"prompt": [[*chat("a"), {"role": "assistant", "content": "d", "weight": 0}]]}, "its own weight"),
        ({"prompt": ["a b c"], "y": [[1, 2]]}, "the answers as strings"),
        ({"prompt": [chat("hi")]}, "Add an answer"),
        ({"title": ["a b c"], "other": ["d e f"], "y": ["a"]}, "one column"),
        ({"prompt": ["a b c"], "answer": ["d e f"]}, "Name the answers as the label"),
    ],
)
def test_unusable_rows_are_refused(rows, message):
    with pytest.raises((DataError, ConfigError), match=message):
        fit_briefly(pa.table(rows), **({"label": "y"} if "y" in rows else {}))


@pytest.mark.parametrize(
    ("filename", "changes", "message"),
    [
        ("config.json", {"model_type": "gpt2"}, "'gpt2' is not supported"),
        ("config.json", {"hidden_act": "gelu"}, "hidden_act"),
        ("config.json", {"architectures": ["LlamaForSequenceClassification"]}, "must generate text"),
        ("config.json", {"auto_map": {"AutoModel": "own.Model"}}, "own Python code"),
        ("config.json", {"vocab_size": 10}, "embeds only 10"),
    ],
)
def test_other_models_are_refused_before_their_weights_are_read(filename, changes, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        fit_briefly(UNEVEN, net=copy_model(tmp_path / "model", filename, **changes), label="y")


@pytest.mark.parametrize(("template", "message"), [("", "no chat template"), ("{{ ''.__class__.x }}", "SecurityError")])
def test_a_template_is_tried_before_the_weights_are_read(template, message, tmp_path):
    folder = copy_model(tmp_path / "model", "config.json")
    (tmp_path / "model/chat_template.jinja").write_text(template)
    with pytest.raises(ConfigError, match=message):
        sparkdl.from_pretrained(folder, "prompt")


def test_other_uses_name_the_right_one(untuned):
    for call, message in [
        (lambda: sparkdl.pretrained.load(LLAMA), "is a language model"),
        (lambda: fit_briefly(UNEVEN, net={"name": LLAMA, "tune": "full"}, label="y"), "lora"),
        (lambda: fit_briefly(UNEVEN, net="tabular", label="y", task="generation"), "needs a language model"),
        (lambda: fit_briefly(UNEVEN, net=str(GOLDEN / "bert"), label="y", task="generation"), "language model"),
        (lambda: fit_briefly(UNEVEN, label="y", task="classification"), "language model"),
        (lambda: fit_briefly(UNEVEN, net={"name": LLAMA, "max_length": 500}, label="y"), "max_length must be at most"),
        (lambda: untuned.importance(UNEVEN), "one prompt"),
        (untuned.get_encoder, "save_pretrained"),
        (lambda: untuned.embed(["a"]), "no embeddings"),
        (lambda: untuned.explain(["a"]), "predict_labels"),
    ]:
        with pytest.raises(ValueError, match=message):
            call()


def test_a_model_that_the_driver_cannot_hold_is_not_read(tmp_path):
    folder = copy_model(tmp_path / "model", "config.json", hidden_size=1 << 20, intermediate_size=1 << 22)
    with pytest.raises(ConfigError, match=r"spark\.driver\.memoryOverhead"):
        loading.load_from_source(loading.ModelSource(folder, None), head="answers")


def test_a_model_that_an_executor_cannot_hold_is_refused(monkeypatch):
    monkeypatch.setattr(memory, "MIN_CHECKED_BYTES", 0)
    monkeypatch.setattr(LocalBackend, "hidden_memory_limit", 1 << 20, raising=False)
    with pytest.raises(ConfigError, match=r"executor's container.*activations.*Raise spark\.executor\.memoryOverhead"):
        fit_briefly(UNEVEN, label="y")
    assert fit_briefly(UNEVEN, label="y", training={"microbatch_size": 1}).updates == 1


def test_copies_of_a_prompt_get_their_own_samples_in_every_batch():
    sampler = sparkdl.from_pretrained(GOLDEN / "llama", "prompt").with_generation(temperature=5.0, max_new_tokens=6)
    half = pa.table({"prompt": ["a 0"] * 8})
    parts = pa.concat_tables([half, half])
    expected = sampler.predict_labels(parts.combine_chunks()).tolist()
    assert len(set(expected)) > 8
    assert sampler.predict_labels(parts).tolist() == sampler.predict(parts).tolist() == expected

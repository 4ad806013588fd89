"""Generation with an encoder-decoder model: its search, its settings, and the ways to score it."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.compiled import use_compiled_kernels
from sparkdl.errors import ConfigError
from sparkdl.nn import cached_decoding
from sparkdl.nn.selection import Beams
from sparkdl.ops.cached_attention import attend_to_cache
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from tests.support.commands import require_success
from tests.support.encoder_decoders import ANSWERS, BART, PROMPTS, SETTINGS
from tests.support.generation import create_request, draw_tokens
from tests.support.pretrained import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

EXPECTED = json.loads(ANSWERS.read_text(encoding="utf-8"))


def copy_model(folder, **settings):
    shutil.copytree(BART, folder, dirs_exist_ok=True)
    path = folder / "generation_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))
    return folder


def answer(model, prompts=PROMPTS):
    return model.predict_labels(pd.DataFrame({"prompt": prompts})).tolist()


@pytest.fixture(scope="module")
def model():
    return sparkdl.from_pretrained(BART).with_generation(num_beams=3, length_penalty=2.0)


@pytest.mark.parametrize("name", SETTINGS)
def test_the_models_settings_give_the_answers_of_transformers(name, tmp_path):
    assert answer(sparkdl.from_pretrained(copy_model(tmp_path, **SETTINGS[name]))) == EXPECTED[name]


def test_an_old_model_has_its_settings_in_config_json(tmp_path):
    (copy_model(tmp_path) / "generation_config.json").unlink()
    config = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps(config | SETTINGS["summaries"]))
    assert answer(sparkdl.from_pretrained(tmp_path)) == EXPECTED["summaries"]


def test_an_old_model_may_force_its_first_token(tmp_path):
    (copy_model(tmp_path) / "generation_config.json").unlink()
    config = json.loads((tmp_path / "config.json").read_text())
    old = {"force_bos_token_to_be_generated": True, "bos_token_id": 7, "forced_eos_token_id": None, "max_length": 30}
    (tmp_path / "config.json").write_text(json.dumps(config | old))
    assert answer(sparkdl.from_pretrained(tmp_path)) == EXPECTED["forced_bos"]


def test_arguments_replace_the_models_settings_and_are_saved(tmp_path):
    own = copy_model(tmp_path / "own", num_beams=2, max_length=5, min_length=4, no_repeat_ngram_size=1)
    options = {"max_new_tokens": 29, "min_new_tokens": 0, "no_repeat_ngram_size": 0, **SETTINGS["beams-never"]}
    sparkdl.from_pretrained(own).with_generation(**options).save(tmp_path / "changed")
    assert answer(sparkdl.load(tmp_path / "changed")) == EXPECTED["beams-never"]
    sparkdl.from_pretrained(copy_model(tmp_path / "short", max_length=5)).save(tmp_path / "unchanged")
    assert answer(sparkdl.load(tmp_path / "unchanged")) == EXPECTED["max_length"]


@pytest.mark.parametrize(
    "settings",
    [
        {"num_beam_groups": 2},
        {"bad_words_ids": [[5, 6]]},
        {"typical_p": 0.5, "do_sample": True},
    ],
)
def test_a_setting_that_cannot_be_followed_is_refused_before_the_weights_are_read(settings, tmp_path):
    (copy_model(tmp_path, **settings) / "model.safetensors").unlink()
    with pytest.raises(ConfigError, match=f"{next(iter(settings))}="):
        sparkdl.from_pretrained(tmp_path)


def test_unusable_arguments_are_refused(model):
    for name, value in {"num_beams": 0, "repetition_penalty": 0, "early_stopping": "yes", "temperature": -1}.items():
        with pytest.raises(ValueError, match=name):
            model.with_generation(**{name: value})
    with pytest.raises(ConfigError, match="num_beams needs an encoder-decoder"):
        sparkdl.from_pretrained(GOLDEN / "llama").with_generation(num_beams=2)


def test_an_answer_does_not_depend_on_its_batch(model, monkeypatch):
    assert answer(model, [None, PROMPTS[3]]) == [None, EXPECTED["beams-long"][3]]
    assert answer(model, [None]) == [None]
    monkeypatch.setattr(cached_decoding, "CACHE_VALUES", 100_000)
    assert answer(model) == EXPECTED["beams-long"]


def test_a_long_prompt_is_truncated_with_a_warning_and_an_answer_ends_at_the_last_position(caplog):
    short = sparkdl.from_pretrained(BART, max_length=9)
    assert answer(short, ["my card has not"]) == answer(short, ["my card"])
    assert caplog.text.count("has over 9 tokens") == 1
    answer(short.with_generation(min_new_tokens=500, max_new_tokens=500), ["my"])
    assert "1 of 1 answers are cut" in caplog.text


@pytest.mark.parametrize("limit", [4, 500], ids=["max_new_tokens", "last_position"])
def test_an_answer_whose_end_is_forced_counts_as_cut(limit, tmp_path, caplog):
    settings = {"forced_eos_token_id": 2, "min_new_tokens": limit, "max_new_tokens": limit}
    answer(sparkdl.from_pretrained(copy_model(tmp_path, **settings)), ["good bad card"])
    assert "1 of 1 answers are cut" in caplog.text


@pytest.mark.parametrize("name", ["greedy", "beams"])
def test_a_model_that_samples_follows_the_seed(name, tmp_path):
    sampling = sparkdl.from_pretrained(copy_model(tmp_path, do_sample=True, **SETTINGS[name]))
    distinct = sorted(set(PROMPTS))
    assert answer(sampling, distinct) == answer(sampling, distinct[::-1])[::-1]
    assert answer(sampling) != answer(sampling.with_generation(seed=1))
    assert answer(sampling.with_generation(temperature=0)) == EXPECTED[name] != answer(sampling)


@pytest.mark.parametrize(("options", "tokens"), [({"top_k": 2}, {1, 3}), ({"top_p": 0.8}, {0, 1, 3})])
def test_sampling_keeps_only_the_likeliest_tokens(options, tokens):
    assert set(draw_tokens([0.2, 0.4, 0.1, 0.3], 100, temperature=1.0, **options)) == tokens


def test_beams_draw_their_candidates_by_the_probability_of_the_whole_sequence():
    beams = Beams(create_request(50, temperature=2.0, num_beams=2))
    rng = np.random.default_rng(0)
    scores = np.log(np.full((400, 2, 50), 1 / 50))
    for own in scores:
        beams._sample(own, np.log([16 / 17, 1 / 17]), rng)
    drawn = np.isfinite(scores)
    assert set(drawn.sum(axis=(1, 2))) == {4}
    assert drawn[:, 0].sum() / drawn.sum() == pytest.approx(0.8, abs=0.04)


def test_a_quantized_model_gives_mostly_the_same_answers_also_after_saving(model, tmp_path):
    model.quantized().save(tmp_path / "int8")
    answers = answer(sparkdl.load(tmp_path / "int8"))
    assert answers == answer(model.quantized())
    assert np.mean(np.array(answers) == EXPECTED["beams-long"]) > 0.5


def test_the_predict_command_and_a_server_return_the_answers(model, tmp_path):
    model.save(tmp_path / "model")
    pd.DataFrame({"prompt": PROMPTS}).to_parquet(tmp_path / "in.parquet")
    require_success("predict", tmp_path / "model", tmp_path / "in.parquet", tmp_path / "out.parquet")
    assert pd.read_parquet(tmp_path / "out.parquet")["prediction"].tolist() == EXPECTED["beams-long"]
    served = load_version("1", model)
    served.warm_up()
    answers, _ = served.predict_for_log(Query([{"prompt": prompt} for prompt in PROMPTS], {}))
    assert answers.tolist() == EXPECTED["beams-long"]


def test_spark_adds_the_answers(model, spark):
    df = spark.createDataFrame([(prompt,) for prompt in PROMPTS], "prompt string")
    assert {row.prompt: row.prediction for row in model.transform(df).collect()} == dict(
        zip(PROMPTS, EXPECTED["beams-long"], strict=True)
    )


@pytest.mark.parametrize("compiled", [False, True])
def test_attention_to_a_cache_follows_its_formula(compiled):
    rng = np.random.default_rng(0)
    q, cache, bias = (rng.standard_normal(shape, np.float32) for shape in [(3, 2, 2, 32), (2, 20, 2, 32), (2, 9)])
    slots, counts = rng.integers(20, size=(3, 9)), np.array([9, 1, 6])
    with use_compiled_kernels(compiled):
        y = attend_to_cache(q, cache, slots, counts, bias)
    weights = np.exp(np.einsum("nghd,nthd->nght", q, cache[0, slots]) / 32**0.5 + bias)
    weights *= np.arange(9) < counts[:, None, None, None]
    expected = np.einsum("nght,nthd->nghd", weights / weights.sum(axis=3, keepdims=True), cache[1, slots])
    np.testing.assert_allclose(y, expected, atol=1e-5)

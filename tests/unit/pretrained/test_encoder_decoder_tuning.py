"""Fine-tuning tiny random T5, mT5 and BART models by name, and loading their exports with transformers and PEFT."""

import json
import shutil

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import ConfigError
from tests.support.families import ROWS as FAMILIES
from tests.support.families import write_family

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

NAMES = ["t5", "flan-t5", "mt5", "bart"]
ROWS = pd.DataFrame(
    {"prompt": [f"my card {'a' * i}" for i in range(12)], "y": ["fee " * (i % 4) + "b" for i in range(12)]}
)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    root = tmp_path_factory.mktemp("families")
    for name in NAMES:
        row = FAMILIES[name]
        options = row.options | {"dropout" if name == "bart" else "dropout_rate": 0.0}
        write_family(row._replace(options=options), root / name, "AutoModelForSeq2SeqLM")
        settings = transformers.GenerationConfig.from_pretrained(root / name)
        unspelled = range(len(transformers.AutoTokenizer.from_pretrained(root / name)), 300)
        settings.update(max_length=12, suppress_tokens=list(unspelled))
        settings.save_pretrained(root / name)
    return root


def fit(folder, tune=None, *, rows=ROWS, workers=1, epochs=1, **options):
    net = {"name": str(folder)} | ({"tune": tune} if tune else {})
    spec = {"features": ["prompt"], "label": "y", "valid_fraction": 0.0}
    return sparkdl.fit(rows, net, spec, workers=workers, epochs=epochs, **options)


def load(folder):
    if (folder / "adapter_config.json").exists():
        module = peft.AutoPeftModelForSeq2SeqLM.from_pretrained(folder)
        module.get_base_model().generation_config = transformers.GenerationConfig.from_pretrained(folder)
        return module
    return transformers.AutoModelForSeq2SeqLM.from_pretrained(folder)


def compute_loss(module, folder):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    batch = tokenizer(ROWS["prompt"].tolist(), text_target=ROWS["y"].tolist(), padding=True, return_tensors="pt")
    batch["labels"][batch["labels"] == tokenizer.pad_token_id] = -100
    return module(**batch).loss


@pytest.mark.parametrize("name", NAMES)
def test_a_step_on_all_weights_is_that_of_pytorch(folders, name, tmp_path):
    model = fit(folders / name, "full", optimizer=sparkdl.optim.SGD(0.1), schedule="constant")
    model.save_pretrained(tmp_path / "out")
    module = load(folders / name)
    (before := compute_loss(module, folders / name)).backward()
    torch.optim.SGD(module.parameters(), 0.1).step()
    torch.testing.assert_close(load(tmp_path / "out").state_dict(), module.state_dict(), atol=1e-4, rtol=0)
    assert model.verdict.baseline["loss"] == pytest.approx(before.item(), rel=1e-4)
    assert model.verdict.metrics["loss"] == pytest.approx(compute_loss(module, folders / name).item(), rel=1e-3)


@pytest.mark.parametrize("adapter_only", [False, True])
@pytest.mark.parametrize("name", NAMES)
def test_an_export_has_the_same_loss_and_answers(folders, name, adapter_only, tmp_path):
    out = tmp_path / "out"
    search = {"num_beams": 2, "min_new_tokens": 3, "max_new_tokens": 5, "repetition_penalty": 3}
    model = fit(folders / name, epochs=2, lr=0.01).with_generation(**search)
    model.save_pretrained(out, adapter_only=adapter_only)
    module = load(out)
    assert compute_loss(module, out).item() == pytest.approx(model.verdict.metrics["loss"], rel=1e-4)
    assert model.verdict.metrics["loss"] < 0.99 * model.verdict.baseline["loss"]
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    tokens = module.generate(**tokenizer(ROWS["prompt"].tolist(), padding=True, return_tensors="pt"))
    expected = tokenizer.batch_decode(tokens, skip_special_tokens=True)
    assert any(expected)
    assert model.predict_labels(ROWS).tolist() == expected
    assert sparkdl.from_pretrained(out).predict_labels(ROWS).tolist() == expected


@pytest.mark.parametrize("tune", ["lora", "full"])
@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "model_averaging", "gossip"])
def test_every_job_type_learns(folders, strategy, tune):
    options = {"epochs": 3, "batch_size": 6, "lr": 0.003}
    model = fit(folders / "t5", tune, workers=2, strategy=strategy, **options)
    assert model.verdict.metrics["loss"] < 0.95 * model.verdict.baseline["loss"]
    if strategy in ("tree_aggregate", "allreduce"):
        alone = fit(folders / "t5", tune, **options)
        assert model.verdict.metrics == pytest.approx(alone.verdict.metrics, rel=1e-2)


@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "model_averaging", "gossip"])
def test_muon_updates_the_adapters_in_small_batches(folders, strategy):
    model = fit(folders / "bart", rows=pd.concat([ROWS] * 3), workers=2, strategy=strategy, epochs=2)
    assert (model.settings["optimizer.name"].value, model.settings["training.batch_size"].value) == ("muon", 16)
    assert model.verdict.metrics["loss"] < 0.95 * model.verdict.baseline["loss"]


@pytest.mark.parametrize("tune", ["lora", "full"])
def test_a_checkpoint_resumes_bitwise(tune, tmp_path):
    write_family(FAMILIES["bart"], base := tmp_path / "base", "AutoModelForSeq2SeqLM")  # with dropout
    fit(base, tune, schedule="constant", checkpoints=tmp_path / "steps")
    resumed = fit(base, tune, epochs=2, schedule="constant", checkpoints=tmp_path / "steps")
    whole = fit(base, tune, epochs=2, schedule="constant")
    assert resumed.updates == 1
    np.testing.assert_array_equal(resumed.params, whole.params)
    assert resumed.verdict.baseline == whole.verdict.baseline != {}


def test_a_low_rate_tunes_all_weights_also_of_the_stored_model(folders, tmp_path):
    fit(folders / "t5", lr=5e-5).save(tmp_path / "model")
    further = sparkdl.fit(ROWS, weights=tmp_path / "model", workers=1, epochs=1, lr=5e-5, valid=ROWS)
    assert further.data.spec.columns["prompt"].tune == "full"
    assert further.verdict.metrics["loss"] == pytest.approx(further.evaluate(ROWS, 1)["loss"], rel=1e-4)
    assert "After" in further.report(ROWS).fits[0]["answers"][0]
    with pytest.raises(ConfigError, match='adapter_only needs tune="lora"'):
        further.save_pretrained(tmp_path / "out", adapter_only=True)


def test_the_report_shows_answers_before_and_after(folders):
    model = fit(folders / "t5", lr=0.01).with_generation(max_new_tokens=4)
    shown = pd.DataFrame(model.report(ROWS).fits[0]["answers"])
    untuned = sparkdl.from_pretrained(folders / "t5").with_generation(max_new_tokens=4)
    assert shown["Before"].tolist() == untuned.predict_labels(shown["Prompt"].tolist()).tolist()
    assert shown["After"].tolist() == model.predict_labels(shown["Prompt"].tolist()).tolist()


def test_the_default_lengths_admit_the_answers_that_were_learned(folders, tmp_path):
    base = shutil.copytree(folders / "t5", tmp_path / "base")
    path = base / "generation_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"min_length": 10}))
    rows = pd.DataFrame({"prompt": ["my card", "good"], "y": ["fee " * 30, "fee"]})
    fit(base, rows=rows).save(tmp_path / "model")
    search = sparkdl.load(tmp_path / "model").data.spec.columns["prompt"].build_search()
    assert search.max_new_tokens > 30
    assert search.min_new_tokens <= 1

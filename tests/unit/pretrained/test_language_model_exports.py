"""A fine-tuned language model has the same loss and answers in transformers and PEFT."""

import pytest

import sparkdl
from sparkdl.errors import ConfigError
from tests.support.pretrained import write_language_model
from tests.support.task_cases import make_answers

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

ROWS = make_answers(12, 0)


@pytest.fixture(scope="module", params=["llama", "qwen2", "qwen3"])
def tuned(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    write_language_model(request.param, folder, tie_word_embeddings=request.param != "llama", head_dim=16)
    options = {"name": str(folder), "lora_rank": 4, "max_new_tokens": 6}
    return folder, sparkdl.fit(ROWS, options, label="y", features="prompt", workers=1, optimizer={"lr": 0.02})


@pytest.mark.parametrize("adapter_only", [False, True])
def test_an_export_has_the_same_loss_and_answers(tuned, adapter_only, tmp_path):
    base, model = tuned
    export = tmp_path / "export"
    model.save_pretrained(export, adapter_only=adapter_only)
    model.save_pretrained(export, adapter_only=adapter_only, overwrite=True)
    with pytest.raises(ConfigError, match="exists"):
        model.save_pretrained(export, adapter_only=not adapter_only, overwrite=True)
    loader = peft.AutoPeftModelForCausalLM if adapter_only else transformers.AutoModelForCausalLM
    module = loader.from_pretrained(export, **({"dtype": torch.float32} if adapter_only else {}))
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(base if adapter_only else export)
    total, count, answers = 0.0, 0, []
    for row in ROWS.to_pylist():
        messages = [{"role": "user", "content": row["prompt"]}, {"role": "assistant", "content": row["y"]}]
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True, return_tensors="pt").input_ids
        ids = tokenizer.apply_chat_template(messages, return_tensors="pt").input_ids
        labels = ids.masked_fill(torch.arange(ids.shape[1]) < prompt.shape[1], -100)
        total += module(ids, labels=labels).loss.item() * (ids.shape[1] - prompt.shape[1])
        count += ids.shape[1] - prompt.shape[1]
        generated = module.generate(prompt, max_new_tokens=6, do_sample=False)[0, prompt.shape[1] :]
        answers.append(tokenizer.decode(generated, skip_special_tokens=True))
    assert model.evaluate(ROWS, 1)["loss"] == pytest.approx(total / count, rel=1e-4)
    assert total / count < 0.9 * sparkdl.from_pretrained(base, "prompt", label="y").evaluate(ROWS, 1)["loss"]
    assert model.predict_labels(ROWS).tolist() == answers


def test_a_merged_export_loads_again(tuned, tmp_path):
    _, model = tuned
    model.save_pretrained(tmp_path / "export")
    loaded = sparkdl.from_pretrained(tmp_path / "export", "prompt", label="y")
    assert loaded.evaluate(ROWS, 1) == pytest.approx(model.evaluate(ROWS, 1), rel=1e-4)

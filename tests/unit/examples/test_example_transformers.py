"""The examples that fine-tune Hugging Face models on Spark, against PyTorch's loss curve on tiny random models."""

import string

import numpy as np
import pandas as pd
import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.long

from examples import lora, token_classification  # noqa: E402
from tests.support.torch_training import pad  # noqa: E402

STEPS = 10
TEXTS = pd.read_parquet(lora.TEXTS).head(lora.BATCH_SIZE)  # one minibatch, so that the order of the rows is irrelevant


def run_example(example, spark, module, tokenizer, folder, monkeypatch):
    module.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    TEXTS.to_parquet(folder / "texts.parquet")
    monkeypatch.setattr(example, "EPOCHS", STEPS)
    torch.manual_seed(0)
    model = example.main(spark, str(folder / "model"), str(folder / "texts.parquet"))
    assert len(model.history[-1]["compute_s"]) == 2
    return model


def assert_follows_pytorch(model, module, batch, optimizer, scheduler=None):
    curve = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = module(**batch).loss
        loss.backward()
        optimizer.step()
        if scheduler is not None:
            scheduler.step()
        curve.append(loss.item())
    assert curve[-1] < curve[0] - 0.01
    np.testing.assert_allclose([epoch["loss"] for epoch in model.history], curve, atol=1e-4)


def test_token_classification(spark, tmp_path, monkeypatch):
    letters = string.ascii_lowercase
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{c}" for c in letters)]
    tokenizer = transformers.BertTokenizer({token: i for i, token in enumerate(tokens)})
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = transformers.BertConfig(
        vocab_size=len(tokens), hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0, **sizes
    )
    module = transformers.BertForTokenClassification(config)
    model = run_example(token_classification, spark, module, tokenizer, tmp_path, monkeypatch)

    rows = token_classification.tokenize(spark.createDataFrame(TEXTS), str(tmp_path / "model"))
    scored = model.transform(rows).toPandas()
    paddings = {"input_ids": 0, "attention_mask": 0, "labels": -100}
    batch = {name: pad([torch.tensor(row).long() for row in scored[name]], n) for name, n in paddings.items()}
    assert_follows_pytorch(model, module, batch, *token_classification.build_optimizer(module, STEPS))
    expected = module(**batch).logits.softmax(-1)[batch["attention_mask"] == 1]
    np.testing.assert_allclose(np.concatenate(scored["prediction"]), expected.detach().flatten(), atol=1e-4)


def test_lora(spark, tmp_path, monkeypatch):
    tokens = ["<|endoftext|>", "Ġ", *string.ascii_letters]
    tokenizer = transformers.GPT2Tokenizer({token: i for i, token in enumerate(tokens)}, [])
    sizes = {"vocab_size": len(tokens), "n_embd": 16, "n_layer": 1, "n_head": 2, "initializer_range": 0.3}
    rates = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    base = transformers.GPT2LMHeadModel(transformers.GPT2Config(bos_token_id=0, eos_token_id=0, **sizes, **rates))
    model = run_example(lora, spark, base, tokenizer, tmp_path, monkeypatch)

    torch.manual_seed(0)
    module = lora.build_module(str(tmp_path / "model"))
    ids = [torch.tensor([*tokenizer(text).input_ids, 0]) for text in TEXTS["text"]]
    batch = {"input_ids": pad(ids), "labels": pad(ids, -100)}
    assert_follows_pytorch(model, module, batch, torch.optim.AdamW(module.parameters(), lora.LR))
    assert torch.equal(model.state_dict()["lm_head.weight"], base.lm_head.weight)

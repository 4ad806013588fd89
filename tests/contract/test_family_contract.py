"""Every family of pretrained models agrees with transformers in its outputs, its gradients and its export."""

import io
import json
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.errors import ConfigError
from sparkdl.nn.transforms.transfer import pack_parameters
from sparkdl.pretrained.loading import load_from_source
from sparkdl.pretrained.registry import ARCHITECTURES
from sparkdl.pretrained.source import ModelSource
from tests.support.families import ROWS, write_family
from tests.support.generation import generate_tokens
from tests.support.pretrained import TEXTS, WORDS, make_images
from tests.support.task_cases import make_answers

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
sentence_transformers = pytest.importorskip("sentence_transformers")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

QUIET = {"workers": 1, "callbacks": [sparkdl.Progress(quiet=True)]}
INT8 = {"dashboard": False, "int8": True}
LENGTH = 600  # beyond every window, and beyond DeBERTa's last bucket
ALL_TEXTS = [*TEXTS, "two\n\nlines  of\ttext", " ".join(np.random.default_rng(0).choice(WORDS, LENGTH))]
CLASSES = {
    "": "AutoModel",
    "texts": "AutoModelForSequenceClassification",
    "words": "AutoModelForTokenClassification",
    "images": "AutoModelForImageClassification",
    "answers": "AutoModelForCausalLM",
    "seq2seq": "AutoModelForSeq2SeqLM",  # also the head "answers", of an encoder-decoder model
}
GENERATORS = ("answers", "seq2seq")
SETTINGS = {  # which some family of transformers applies
    "rope_scaling": {"rope_type": "linear", "factor": 2.0},
    "attn_logit_softcapping": 1.0,
    "final_logit_softcapping": 1.0,
    "is_causal": False,
    "sliding_window": 4,
    "local_attention": 4,
    "hidden_act": "relu",
    "hidden_activation": "relu",
    "conv_kernel_size": 3,
    "pos_att_type": "c2p",
    "num_local_experts": 2,
}


def list_heads(row):
    if row.tokenizer == "audio":
        return []
    if (family := ARCHITECTURES[row.model_type]).generator_classes and family.modality == "chat":
        return ["seq2seq"] + ["texts"] * bool(family.sequence_classifier)
    if row.tokenizer in ("chat", "image"):
        return ["answers" if row.tokenizer == "chat" else "images"]
    return [""] * bool(row.pooling) + ["texts", "words"] * (ARCHITECTURES[row.model_type].modality == "text")


CASES = [pytest.param(name, head, id=f"{name}-{head}") for name, row in ROWS.items() for head in list_heads(row)]


def load_module(folder, head):
    if not head:
        return sentence_transformers.SentenceTransformer(str(folder)).eval()
    module, report = getattr(transformers, CLASSES[head]).from_pretrained(
        folder, output_loading_info=True, attn_implementation="eager"
    )
    assert not report["missing_keys"]
    assert not report["unexpected_keys"]
    return module.eval()


def run_module(module, folder, head, texts=ALL_TEXTS):
    """Return sparkdl's input as transformers preprocesses it, and the outputs of transformers."""
    if head == "images":
        processor = transformers.AutoImageProcessor.from_pretrained(folder, backend="pil")
        images = [Image.open(io.BytesIO(file)).convert("RGB") for file in make_images()]
        return None, module(**processor(images, return_tensors="pt")).logits
    if not head:
        module.max_seq_length = LENGTH
        return None, module(module.preprocess(texts, prompt="find: "))["sentence_embedding"]
    if head == "answers":
        ids = torch.tensor(np.random.default_rng(0).integers(4, 40, (2, LENGTH if texts is ALL_TEXTS else 20)))
        ids[1, :5] = ids[0, :5]  # a common prefix
        losses = -module(ids).logits.log_softmax(2)[:, :-1].gather(2, ids[:, 1:, None])[..., 0]
        is_answer = torch.arange(ids.shape[1]) >= 8
        return np.where(is_answer, -ids - 1, ids + 1), torch.nn.functional.pad(losses, (1, 0)) * is_answer
    if head == "seq2seq":
        return run_encoder_decoder(module, [(300, 3), (2, 200), (9, 9)] if texts is ALL_TEXTS else [(9, 20)])
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    stripped = [text.strip() for text in texts]
    batch = tokenizer(stripped, padding="max_length", truncation=True, max_length=LENGTH, return_tensors="pt")
    logits = module(batch.input_ids, attention_mask=batch.attention_mask).logits
    return None, logits * batch.attention_mask[..., None] if head == "words" else logits


def run_encoder_decoder(module, sizes):
    """Return sparkdl's input for random prompts and answers of these sizes, and transformers' token losses."""
    rng = np.random.default_rng(0)
    x = np.zeros((len(sizes), max(map(sum, sizes))), int)
    losses = torch.zeros(x.shape)
    for row, (start, count) in enumerate(sizes):
        prompt, answer = (torch.tensor(rng.integers(4, 40, size)) for size in (start, count))
        x[row, : start + count] = torch.cat([prompt + 1, -answer - 1])
        logits = module(prompt[None], labels=answer[None]).logits[0]
        losses[row, start : start + count] = torch.nn.functional.cross_entropy(logits, answer, reduction="none")
    return x, losses


def load_encoder(folder, head):
    head = "answers" if head in GENERATORS else head
    return load_from_source(ModelSource(str(folder), None), None if head == "images" else LENGTH, head=head)


def run_encoder(encoder, x, dy=None, texts=ALL_TEXTS):
    """Return the outputs, with those of any output layer, and the encoder's gradients for the output gradient `dy`."""
    if x is None:
        x = encoder.processor(make_images() if encoder.head == "images" else texts)
    model = nn.Model(encoder.net, nn.MSE(), encoder.in_shape)
    params = pack_parameters(model, encoder.weights, np.dtype(np.float32))
    view = model.layout.view_by_layer
    y, cache = encoder.net.forward(view(params), x, nn.Ctx())
    output = encoder.output_layer
    gradient = np.zeros_like(params)
    if dy is not None:
        encoder.net.backward(view(params), cache, dy @ output.W.T if output else dy, view(gradient), nn.Ctx(dx=False))
    if output:
        y = y @ output.W + output.b * ((x != 0)[..., None] if encoder.head == "words" else 1)
    return y, model.layout.view_by_name(gradient)


def test_every_family_has_a_row():
    assert {row.model_type for row in ROWS.values()} == set(ARCHITECTURES)


@pytest.mark.parametrize(("name", "head"), CASES)
def test_outputs_and_gradients_agree(name, head, tmp_path, caplog):
    write_family(ROWS[name], tmp_path, CLASSES[head])
    encoder = load_encoder(tmp_path, head)
    assert "does not use" not in caplog.text
    module = load_module(tmp_path, head)
    x, expected = run_module(module, tmp_path, head)
    dy = np.random.default_rng(0).normal(size=expected.shape).astype(np.float32)
    y, gradients = run_encoder(encoder, x, dy)
    np.testing.assert_allclose(y, expected.detach(), atol=1e-4)

    # A checkpoint whose weights are the gradients gives them the names and the layout of sparkdl.
    (expected * torch.tensor(dy)).sum().backward()
    for tensor in module.parameters():
        tensor.data = torch.zeros_like(tensor) if tensor.grad is None else tensor.grad
    module.save_pretrained(str(tmp_path))
    stored = load_encoder(tmp_path, head).weights
    largest = max(abs(each).max() for each in gradients.values())
    for mapping in encoder.tensor_mappings:
        if not mapping.parameter.endswith(("/mean", "/var")):
            theirs = stored[mapping.parameter] - mapping.offset
            tolerance = 1e-4 * abs(theirs).max() + 1e-6 * largest
            np.testing.assert_allclose(gradients[mapping.parameter], theirs, atol=tolerance, err_msg=mapping.parameter)


@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.tokenizer == "chat"])
def test_greedy_answers_agree_across_the_end_of_a_window(name, tmp_path):
    write_family(ROWS[name], tmp_path, CLASSES["answers"])
    encoder = load_encoder(tmp_path, "answers")
    module = load_module(tmp_path, "answers")
    rng = np.random.default_rng(0)
    prompts = [rng.integers(4, 40, length).tolist() for length in (3, 95, 122, 506, 560)]
    options = {"max_new_tokens": 12, "do_sample": False, "eos_token_id": 3, "pad_token_id": 3}
    expected = [module.generate(torch.tensor([prompt]), **options)[0, len(prompt) :].tolist() for prompt in prompts]
    assert generate_tokens(*encoder._network, prompts, 12, [3]) == expected
    assert generate_tokens(*encoder._network, prompts[-1:], 12, [3]) == expected[-1:]


@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if "seq2seq" in list_heads(row)])
def test_the_answers_of_an_encoder_decoder_agree(name, tmp_path):
    write_family(ROWS[name], tmp_path, CLASSES["seq2seq"])
    module = load_module(tmp_path, "seq2seq")
    prompts = [" " + text for text in ALL_TEXTS[:-1]]
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path)
    unspelled = list(range(len(tokenizer), module.config.vocab_size))
    module.generation_config.update(max_length=9, repetition_penalty=2.0, suppress_tokens=unspelled)
    module.save_pretrained(tmp_path)
    model = sparkdl.from_pretrained(tmp_path)
    for options in ({}, {"num_beams": 3, "no_repeat_ngram_size": 1}):
        tokens = module.generate(**tokenizer(prompts, padding=True, return_tensors="pt"), **options)
        expected = tokenizer.batch_decode(tokens, skip_special_tokens=True)
        assert len(set(expected)) > 1
        assert model.with_generation(**options).predict_labels(pd.DataFrame({"prompt": prompts})).tolist() == expected


def fit_by_name(folder, head):
    """Return a model that is fine-tuned with int8 base weights, and its training rows."""
    options = {"epochs": 2, "training": INT8, **QUIET}
    if head in GENERATORS:
        rows = make_answers(12, 0).to_pandas()
        return sparkdl.fit(rows, str(folder), label="y", features="prompt", optimizer={"lr": 0.01}, **options), rows
    if head == "words":
        rows = pd.DataFrame({"x": [WORDS[:3], WORDS[2::-1]] * 4, "y": [["O", "B-X", "B-Y"], ["B-Y", "B-X", "O"]] * 4})
    else:
        rows = pd.DataFrame({"x": (make_images() if head == "images" else TEXTS[:3]) * 4, "y": ["a", "b", "c"] * 4})
    if "resnet" in str(folder):
        options["training"] = {"dashboard": False}
    return sparkdl.fit(rows, str(folder), label="y", features=["x"], lr=0.01, **options), rows


@pytest.mark.parametrize(("name", "head"), CASES)
def test_a_fine_tuned_model_is_stored_quantized_and_exported(name, head, tmp_path):
    base, out = tmp_path / name, tmp_path / "out"
    has_own_class = head in GENERATORS or name == "bart"  # whose plain model generates text
    write_family(ROWS[name], base, CLASSES[head if has_own_class else ""])
    if head:
        model, rows = fit_by_name(base, head)
    else:
        rows = pd.DataFrame({"x": TEXTS * 2, "y": ["a", "b"] * 5})
        spec = sparkdl.DataSpec(["x"], "y", columns={"x": {"kind": "text", "encoder": str(base), "tune": "lora"}})
        model = sparkdl.fit(rows, "tabular", spec, lr=0.01, training=INT8, **QUIET)
    model.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    model.quantized().save(tmp_path / "int8")
    loss = model.evaluate(rows, 1)["loss"]
    assert sparkdl.load(tmp_path / "int8").evaluate(rows, 1)["loss"] == pytest.approx(loss, rel=0.1, abs=0.02)

    if head:
        model.save_pretrained(out)
        finished = sparkdl.from_pretrained(out, list(model.data.spec.features), label="y")
        assert finished.evaluate(rows, 1)["loss"] == pytest.approx(loss, rel=1e-3, abs=1e-5)
    else:
        model.get_encoder().export(out)
        np.testing.assert_allclose(pretrained.load(out).encode(TEXTS), model.embed(rows)[:5], atol=1e-4)
    exported = load_encoder(out, head)
    untuned = load_encoder(base, head).weights
    assert any(abs(exported.weights[key] - W).max() > 1e-4 for key, W in untuned.items() if "/W" in key)
    x, expected = run_module(load_module(out, head), out, head)
    np.testing.assert_allclose(run_encoder(exported, x)[0], expected.detach(), atol=1e-4, rtol=1e-4)


@pytest.mark.filterwarnings("ignore:.*deprecated:FutureWarning")
@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.tokenizer not in ("image", "audio")])
def test_a_changed_setting_is_applied_or_refused_before_the_weights_are_read(name, tmp_path):
    head = list_heads(ROWS[name])[0]
    write_family(ROWS[name], tmp_path, CLASSES[head])
    original = json.loads((tmp_path / "config.json").read_text())
    flipped = {key: not value for key, value in original.items() if isinstance(value, bool)}
    for key in ("tie_word_embeddings", "add_cross_attention", "output_router_logits"):  # these need other tensors
        flipped.pop(key, None)
    for key, value in (flipped | SETTINGS).items():
        (tmp_path / "config.json").write_text(json.dumps(original | {key: value}))
        files = {}
        try:
            encoder = load_from_source(ModelSource(str(tmp_path), None, _contents=files), LENGTH, head=head)
        except ConfigError as e:
            assert "model.safetensors" not in files or "no floating-point tensor" in str(e), key  # noqa: PT017
            continue
        x, expected = run_module(load_module(tmp_path, head), tmp_path, head, TEXTS)
        if x is not None:
            encoder = replace(encoder, processor=replace(encoder.processor, max_length=x.shape[1]))
        np.testing.assert_allclose(run_encoder(encoder, x, texts=TEXTS)[0], expected.detach(), atol=1e-4, err_msg=key)


def test_smollm3_derives_its_rotating_blocks_from_the_interval(tmp_path):
    """transformers always writes the list of blocks, so the other tests never reach this formula."""
    write_family(ROWS["smollm3"], tmp_path, CLASSES["answers"])
    listed = load_encoder(tmp_path, "answers").net
    config = json.loads((tmp_path / "config.json").read_text())
    del config["no_rope_layers"]
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert load_encoder(tmp_path, "answers").net == listed

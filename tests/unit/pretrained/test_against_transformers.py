"""Outputs, gradients and exports agree with transformers, on tiny random models and on published ones."""

import numpy as np
import pytest

from sparkdl import nn, pretrained
from sparkdl.apps.text.finetune import name_encoder_weights
from tests.support.pretrained import GOLDEN, TEXTS, make_images, run_transformers, write_model

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def hf():
    return pytest.importorskip("transformers")


def copy_weights(encoder, model, params):
    views = model.layout.view_by_name(params)
    for name, value in name_encoder_weights(model, [encoder], None).items():
        views[name][...] = value


def assert_gradients_agree(encoder, values, reference, output, folder):
    """Compare all gradients. Those of `reference` are saved in place of its weights, to map their names."""
    model = nn.Model(encoder.net, nn.MSE(), encoder.in_shape)
    params, grad = np.zeros((2, model.layout.size), np.float32)
    copy_weights(encoder, model, params)
    y, cache = model.forward(params, encoder.processor(values), nn.Ctx())
    dy = np.random.default_rng(0).standard_normal(y.shape, np.float32)
    model.backward(params, cache, dy, grad, nn.Ctx(dx=False))
    output.backward(output.new_tensor(dy))
    for parameter in reference.parameters():
        if parameter.grad is not None:
            parameter.data = parameter.grad
    reference.save_pretrained(folder)
    expected, actual = pretrained.load(folder).weights, model.layout.view_by_name(grad)
    for name, *_ in model.layout.trainable_segments:
        assert np.abs(actual[name] - expected[name]).max() < 1e-4 * np.abs(expected[name]).max(), name


@pytest.mark.parametrize(
    "kind", ["bert", "distilbert", "roberta", "xlm-roberta", "mpnet", "resnet", "bottleneck", "vit", "dinov2"]
)
def test_outputs_exports_and_gradients_agree(hf, kind, tmp_path):
    reference, processor = write_model(kind, tmp_path / "model")
    encoder = pretrained.load(tmp_path / "model")
    values = TEXTS if encoder.modality == "text" else make_images()
    output = run_transformers(reference, processor, values)
    np.testing.assert_allclose(encoder.encode(values), output.detach().numpy(), atol=1e-5)
    encoder.export(folder := tmp_path / "export")
    exported = run_transformers(hf.AutoModel.from_pretrained(folder), type(processor).from_pretrained(folder), values)
    np.testing.assert_allclose(exported.tolist(), output.tolist(), atol=1e-6)
    assert_gradients_agree(encoder, values, reference, output, tmp_path / "model")


def test_exported_lora_adapters_are_merged(hf, tmp_path):
    encoder, rng = pretrained.load(GOLDEN / "bert"), np.random.default_rng(0)
    model = nn.Model(encoder.to_finetuning_layer("lora"), nn.MSE(), encoder.in_shape)
    params = 0.2 * rng.standard_normal(model.layout.size, np.float32)
    copy_weights(encoder, model, params)
    encoder.with_weights(model.layout.view_by_name(params)).export(folder := tmp_path / "export")
    reference, report = hf.AutoModel.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values())
    expected = run_transformers(reference, hf.AutoTokenizer.from_pretrained(folder), TEXTS).tolist()
    np.testing.assert_allclose(model.predict_raw(params, encoder.processor(TEXTS)), expected, atol=1e-5)
    assert np.abs(encoder.encode(TEXTS) - expected).max() > 0.1


def test_sharded_bfloat16_weights_load(hf, tmp_path):
    reference, tokenizer = write_model("bert", tmp_path)
    (tmp_path / "model.safetensors").unlink()
    reference.bfloat16().save_pretrained(tmp_path, max_shard_size="5KB")
    assert len(list(tmp_path.glob("*.safetensors"))) > 1
    expected = run_transformers(reference.float(), tokenizer, TEXTS).tolist()
    np.testing.assert_allclose(pretrained.load(tmp_path).encode(TEXTS), expected, atol=1e-5)

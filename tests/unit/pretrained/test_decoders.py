"""Tiny random language models agree with transformers in their losses, gradients and greedy answers."""

from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.layers import packed_transformer
from sparkdl.nn.transforms.transfer import pack_parameters
from sparkdl.ops import vocabulary
from sparkdl.pretrained.registry import ARCHITECTURES
from sparkdl.pretrained.weights import from_transformers, to_transformers
from tests.support.generation import generate_tokens

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = pytest.mark.long

SIZES = {"vocab_size": 40, "hidden_size": 24, "intermediate_size": 20, "num_hidden_layers": 2, "num_attention_heads": 4}
LLAMA_3 = {"rope_type": "llama3", "rope_theta": 100.0, "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
OPTIONS = {
    "llama": ("llama", {"num_key_value_heads": 2, "tie_word_embeddings": True}),
    "llama3": ("llama", {"rope_parameters": LLAMA_3 | {"original_max_position_embeddings": 64}}),
    "qwen2": ("qwen2", {"num_key_value_heads": 1}),
    "qwen3": ("qwen3", {"num_key_value_heads": 2, "head_dim": 8, "tie_word_embeddings": True}),
}
BATCHES = {
    "common prefix": [[3, 4, 5, 6, -7, -8, 9, -2], [3, 4, 5, -9, -1, 0, 0, 0], [3, 4, 5, 7, -40, 0, 0, 0]],
    "equal prompts": [[3, 4, -5, -6], [3, 4, -5, -6], [3, 4, -7, 0]],
    "nothing in common": [[1, -2, -3, 0], [0, 0, 0, 0], [2, 5, 6, 7], [4, 0, 0, 0]],
    "one sample": [[1, 2, 3, -4, -5]],
}


@pytest.fixture(scope="module", params=OPTIONS)
def pair(request):
    """A transformers model in float64, the same as a sparkdl model with its parameters, and the tensor mappings."""
    family, options = OPTIONS[request.param]
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **SIZES, **options)
    module = transformers.AutoModelForCausalLM.from_config(config).double().eval()
    for tensor in module.parameters():
        tensor.data += 0.3 * torch.randn_like(tensor)
    net, mappings = ARCHITECTURES[family].build(config.to_dict())
    tensors = {name: value.detach().numpy() for name, value in module.named_parameters()}
    weights = from_transformers(tensors, mappings, net.declare_params((8,)))
    assert not tensors
    model = nn.Model(net, nn.MSE(), (8,))
    return module, model, pack_parameters(model, weights, np.dtype(np.float64)), mappings


def run(model, params, x, dy):
    view = model.layout.view_by_layer
    y, cache = model.net.forward(view(params), x, nn.Ctx())
    gradient = np.zeros_like(params)
    model.net.backward(view(params), cache, dy, view(gradient), nn.Ctx(dx=False))
    return y, gradient


@pytest.mark.parametrize("is_tight", [False, True], ids=["whole", "in chunks"])
@pytest.mark.parametrize("batch", BATCHES)
def test_losses_and_gradients_agree(pair, batch, is_tight, monkeypatch):
    module, model, params, mappings = pair
    if is_tight:
        monkeypatch.setattr(packed_transformer, "CHUNK_TOKENS", 10)
        monkeypatch.setattr(packed_transformer, "ACTIVATION_BYTES", 0)
        monkeypatch.setattr(vocabulary, "LOGITS", 80)
    x = np.array(BATCHES[batch])
    dy = np.random.default_rng(0).normal(size=x.shape)
    ids = torch.tensor(abs(x) - 1).clamp(0)
    module.zero_grad()
    losses = -module(ids).logits.log_softmax(2)[:, :-1].gather(2, ids[:, 1:, None])[..., 0] * torch.tensor(x[:, 1:] < 0)
    (losses * torch.tensor(dy[:, 1:])).sum().backward()
    y, gradient = run(model, params, x, dy)
    np.testing.assert_allclose(y[:, 1:], losses.detach(), atol=1e-4)
    ours = to_transformers(model.layout.view_by_name(gradient), mappings)
    for name, tensor in module.named_parameters():
        np.testing.assert_allclose(ours[name], tensor.grad, atol=1e-4, err_msg=name)


def test_the_gradient_of_adapters_matches_finite_differences(pair):
    model = replace(pair[1], net=replace(pair[1].net, lora_rank=2))
    rng = np.random.default_rng(0)
    params, direction = rng.normal(0, 0.3, (2, model.layout.size))
    x = np.array(BATCHES["common prefix"])
    dy = rng.normal(size=x.shape)
    up, down = (run(model, params + step * direction, x, dy)[0] for step in (1e-6, -1e-6))
    assert run(model, params, x, dy)[1] @ direction == pytest.approx(np.vdot(dy, up - down) / 2e-6, rel=1e-5)


def test_greedy_answers_agree_in_a_batch_that_shrinks(pair):
    module, model, params, _ = pair
    prompts = [[3, 4, 5, 6, 7, 8], [3, 4, 5], [3, 4, 9, 1], [3, 4, 5]]

    def generate(prompt, stops):
        options = {"max_new_tokens": 12, "do_sample": False, "eos_token_id": stops, "pad_token_id": 39}
        return module.generate(torch.tensor([prompt]), **options)[0, len(prompt) :].tolist()

    stops = [generate(prompts[2], [39])[3]]
    expected = [generate(prompt, stops) for prompt in prompts]
    assert len(set(map(len, expected))) > 1
    assert generate_tokens(model.net, model.layout.view_by_layer(params), prompts, 12, stops) == expected


@pytest.mark.parametrize(
    "change",
    [
        {"hidden_act": "gelu"},
        {"use_sliding_window": True},
        {"rope_scaling": {"type": "linear", "factor": 2.0}},
        {"rope_parameters": {"rope_type": "yarn"}},
        {"quantization_config": {"bits": 4}},
    ],
    ids=str,
)
def test_other_settings_are_refused(change):
    with pytest.raises(ValueError, match=r"must be .*; got .* in config\.json"):
        ARCHITECTURES["llama"].build({"model_type": "llama", "max_position_embeddings": 64, **SIZES, **change})

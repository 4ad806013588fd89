"""Every family of pretrained models gives NumPy's outputs and gradients on a device."""

from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.nn.generation import answer_texts
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.nn.param_tree import iter_parameters, map_parameters
from sparkdl.nn.search import Search
from sparkdl.nn.transforms.transfer import freeze, pack_parameters
from sparkdl.pretrained.loading import load_from_source
from sparkdl.pretrained.registry import ARCHITECTURES
from sparkdl.pretrained.source import ModelSource
from tests.support.families import ROWS, write_family
from tests.support.pretrained import make_images
from tests.support.speech import write_whisper

pytest.importorskip("torch")
pytest.importorskip("transformers")

from sparkdl.device.generation.engine import DeviceEngine
from tests.support.devices import DEVICE, assert_matches_numpy, create_context

pytestmark = pytest.mark.long

LENGTH = 140  # beyond the windows of ModernBERT, Mistral and Phi-3


def is_generator(row):
    return not row.pooling and ARCHITECTURES[row.model_type].modality == "chat"


def load_family(row, folder):
    if row.tokenizer == "audio":
        return load_from_source(ModelSource(write_whisper(folder), None), None, head="answers")
    kind = "AutoModelForCausalLM" if row.tokenizer == "chat" else "AutoModelForSeq2SeqLM"
    write_family(row, folder, kind if is_generator(row) else "AutoModel")
    length = None if row.tokenizer == "image" else LENGTH
    return load_from_source(ModelSource(str(folder), None), length, head="answers" * is_generator(row))


def draw_batch(encoder, model, lengths):
    rng = np.random.default_rng(lengths)
    net = model.net
    if isinstance(net, nn.ImageEncoder):
        x = rng.permutation(encoder.processor(make_images()))[: len(lengths)]
    else:
        sound = rng.normal(size=(len(lengths), getattr(net, "spectrogram_size", 0)))
        steps = np.arange(model.in_shape[0] - sound.shape[1])
        ends = np.array(lengths)[:, None] * len(steps) // LENGTH
        is_answer = (steps >= ends // 2) & isinstance(net, nn.TextDecoder)
        x = np.hstack([sound, rng.integers(5, 40, is_answer.shape) * np.where(is_answer, -1, 1) * (steps < ends)])
    return x, rng.normal(size=(len(x), *model.out_shape)), None


@pytest.mark.parametrize("has_adapters", [False, True], ids=["all", "lora"])
@pytest.mark.parametrize("name", ROWS)
def test_family_matches_numpy(name, has_adapters, tmp_path):
    encoder = load_family(ROWS[name], tmp_path)
    net = encoder.net
    if has_adapters and name != "resnet":
        is_image = isinstance(net, nn.ImageEncoder)
        net = replace(net, body=replace(net.body, lora_rank=2)) if is_image else replace(net, lora_rank=2)
    model = nn.Model(net, nn.MSE(), encoder.in_shape)
    rng = np.random.default_rng(0)
    random = model.layout.view_by_name(0.1 * rng.normal(size=model.layout.size))
    params = pack_parameters(model, {**random, **encoder.weights}, np.dtype(float))
    if net is not encoder.net:
        model, params = freeze(model, params, ["*", "!*lora*"])
    batch, other = (draw_batch(encoder, model, lengths) for lengths in [(140, 30, 50), (40, 136, 44)])
    assert_matches_numpy(model, params, *batch, other=other, create_ctx=lambda: create_context(train=False))


@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if row.tokenizer != "audio" and is_generator(row)])
def test_family_generates_numpys_answers(name, tmp_path):
    net, p = load_family(ROWS[name], tmp_path)._network
    p = map_parameters(p, (value.astype(float) for _, value, _ in iter_parameters(p)))
    x = np.random.default_rng(0).integers(5, 40, (4, LENGTH)) * (np.arange(LENGTH) < np.c_[[3, 95, 122, 135]])
    search = Search(stops=(3,), max_new_tokens=12, no_repeat_ngram_size=2)
    expected = answer_texts(NumpyEngine(net, p), x, search)
    assert answer_texts(DeviceEngine(net, p, DEVICE, 1.0, "float32"), x, search) == expected

"""The family contract for Whisper: its outputs, gradients, transcripts and exports agree with transformers."""

import json

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.errors import ConfigError
from sparkdl.nn.transforms.transfer import pack_parameters
from sparkdl.pretrained.loading import load_from_source
from sparkdl.pretrained.source import ModelSource
from sparkdl.pretrained.spectrograms import AudioProcessor
from tests.support.speech import RATE, START, UNTIMED, WINDOW_S, encode, make_sound, write_whisper

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

SHORT = [make_sound(seconds, seed) for seed, seconds in enumerate([0.7, 1.31, 1.9, 1.5])]
LONG = [make_sound(seconds, seed) for seed, seconds in enumerate([4.63, 7.0])]
QUIET = {"workers": 1, "callbacks": [sparkdl.Progress(quiet=True)], "training": {"dashboard": False}}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_whisper(tmp_path_factory.mktemp("whisper"))


def load_module(folder):
    module, report = transformers.WhisperForConditionalGeneration.from_pretrained(folder, output_loading_info=True)
    assert not report["missing_keys"]
    assert not report["unexpected_keys"]
    return module.eval(), transformers.WhisperProcessor.from_pretrained(folder)


def load_transcriber(folder, **options):
    return load_from_source(ModelSource(str(folder), None, **options), head="answers")


def compute_losses(folder):
    """Return transformers' model, sparkdl's input for some examples, and the losses of their tokens."""
    module, processor = load_module(folder)
    features = processor(SHORT, sampling_rate=RATE, return_tensors="pt").input_features
    ids = torch.tensor(np.random.default_rng(0).integers(0, 200, (len(SHORT), 24)))
    ids[:, :2] = torch.tensor([START, START + 2])
    losses = -module(features, decoder_input_ids=ids).logits.log_softmax(2)[:, :-1].gather(2, ids[:, 1:, None])[..., 0]
    is_answer = (torch.arange(24) >= 4) & (torch.arange(24) < torch.tensor([[24], [5], [11], [11]]))
    audio = AudioProcessor(16, 100 * WINDOW_S)
    windows = [audio.pad(next(audio.iter_windows(encode(sound)))).ravel() for sound in SHORT]
    tokens = np.where(is_answer, -ids - 1, (ids + 1) * (torch.arange(24) < 4))
    return module, np.column_stack([windows, tokens]), torch.nn.functional.pad(losses, (1, 0)) * is_answer


def run_transcriber(encoder, x, dy):
    model = nn.Model(encoder.net, nn.MSE(), encoder.in_shape)
    params = pack_parameters(model, encoder.weights, np.dtype(np.float32))
    view = model.layout.view_by_layer
    y, cache = encoder.net.forward(view(params), x, nn.Ctx())
    gradient = np.zeros_like(params)
    encoder.net.backward(view(params), cache, dy, view(gradient), nn.Ctx(dx=False))
    return y, model.layout.view_by_name(gradient)


def transcribe(folder, sound, **options):
    """Return transformers' text of a sound, and its segments."""
    module, processor = load_module(folder)
    is_long = len(sound) > WINDOW_S * RATE
    padding = "longest" if is_long else "max_length"
    inputs = processor(sound, sampling_rate=RATE, return_tensors="pt", truncation=False, padding=padding)
    # A random model writes timestamps that were not asked for, after which transformers would read the window again.
    result = module.generate(**inputs, return_segments=True, force_unique_generate_call=not is_long, **options)

    def spell(tokens):
        return processor.decode(tokens[tokens <= UNTIMED], skip_special_tokens=True).strip()

    segments = [(float(each["start"]), float(each["end"]), spell(each["tokens"])) for each in result["segments"][0]]
    return spell(result["sequences"][0]), segments


def test_outputs_and_gradients_agree(folder, tmp_path, caplog):
    encoder = load_transcriber(folder)
    assert "does not use" not in caplog.text
    module, x, expected = compute_losses(folder)
    module.requires_grad_(True)
    dy = np.random.default_rng(0).normal(size=expected.shape).astype(np.float32)
    y, gradients = run_transcriber(encoder, x, dy)
    np.testing.assert_allclose(y, expected.detach(), atol=1e-3)

    # A checkpoint whose weights are the gradients gives them the names and the layout of sparkdl.
    (expected * torch.tensor(dy)).sum().backward()
    for tensor in module.parameters():
        tensor.data = torch.zeros_like(tensor) if tensor.grad is None else tensor.grad
    module.save_pretrained(write_whisper(tmp_path))
    for name, theirs in load_transcriber(tmp_path).weights.items():
        if name != "encoder/positions":  # which transformers never trains
            np.testing.assert_allclose(gradients[name], theirs, atol=1e-3 * abs(theirs).max(), err_msg=name)


@pytest.mark.parametrize("options", [{}, {"language": "german", "task": "translate"}, {"num_beams": 2}], ids=str)
def test_transcripts_agree(folder, options):
    sounds = SHORT + LONG[:1]
    expected = [transcribe(folder, sound, **options)[0] for sound in sounds]
    assert len(set(expected)) == len(sounds)
    model = sparkdl.from_pretrained(folder).with_generation(**options)
    assert model.predict_labels(pd.DataFrame({"audio": map(encode, sounds)})).tolist() == expected


@pytest.mark.parametrize("is_multilingual", [True, False])
def test_the_segments_of_long_recordings_agree(is_multilingual, tmp_path):
    folder = write_whisper(tmp_path, is_multilingual)
    model = sparkdl.from_pretrained(folder).with_generation(return_timestamps=True)
    for sound, segments in zip(LONG, model.predict_labels(list(map(encode, LONG))), strict=True):
        expected = transcribe(folder, sound)[1]
        assert len(expected) > 2
        assert [each["text"] for each in segments] == [text for *_, text in expected]
        times = np.minimum([each[:2] for each in expected], len(sound) / RATE)
        np.testing.assert_allclose([(each["start"], each["end"]) for each in segments], times, atol=0.011)


def test_the_embedding_of_a_whole_window_agrees(folder):
    module, processor = load_module(folder)
    sound = np.r_[make_sound(WINDOW_S - 0.1), np.zeros(RATE // 10 - 1), 0.001]
    sound[-RATE // 10 :] = 0.01 * np.cos(np.arange(RATE // 10))
    features = processor(sound, sampling_rate=RATE, return_tensors="pt").input_features
    expected = module.model.encoder(features).last_hidden_state.mean(1).detach()
    encoder = pretrained.load(folder)
    np.testing.assert_allclose(encoder.embed_preprocessed(features.numpy().swapaxes(1, 2)), expected, atol=1e-4)
    np.testing.assert_allclose(encoder.encode([encode(sound), None]), [expected[0], 0 * expected[0]], atol=0.02)


def test_a_fine_tuned_transcriber_is_stored_quantized_and_exported(folder, tmp_path):
    rows = pd.DataFrame({"audio": list(map(encode, SHORT)) * 2, "text": ["one", "two words", "three", "x"] * 2})
    untuned = sparkdl.from_pretrained(folder, label="text").with_generation(language="de").evaluate(rows, 1)["loss"]
    model = sparkdl.fit(rows, {"name": folder, "language": "de"}, label="text", epochs=4, lr=0.01, **QUIET)
    model.save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    loss = model.evaluate(rows, 1)["loss"]
    assert loss < 0.9 * untuned
    model.quantized().save(tmp_path / "int8")
    assert sparkdl.load(tmp_path / "int8").evaluate(rows, 1)["loss"] == pytest.approx(loss, rel=0.1)

    model.save_pretrained(tmp_path / "out")
    finished = sparkdl.from_pretrained(tmp_path / "out", label="text")
    assert finished.evaluate(rows, 1)["loss"] == pytest.approx(loss, rel=1e-3)
    assert model.predict_labels(rows[:4]).tolist() == [transcribe(tmp_path / "out", sound)[0] for sound in SHORT]


def test_a_changed_setting_is_applied_or_refused_before_the_weights_are_read(tmp_path):
    write_whisper(tmp_path)
    original = json.loads((tmp_path / "config.json").read_text())
    flipped = {key: not value for key, value in original.items() if isinstance(value, bool)}
    del flipped["tie_word_embeddings"]  # which needs another tensor
    for key, value in (flipped | {"activation_function": "relu", "sliding_window": 4}).items():
        (tmp_path / "config.json").write_text(json.dumps(original | {key: value}))
        files = {}
        try:
            encoder = load_transcriber(tmp_path, _contents=files)
        except ConfigError:
            assert "model.safetensors" not in files, key
            continue
        _, x, expected = compute_losses(tmp_path)
        y, _ = run_transcriber(encoder, x, np.zeros(expected.shape, np.float32))
        np.testing.assert_allclose(y, expected.detach(), atol=1e-3, err_msg=key)

"""The packed transformers on a device agree with NumPy, on both paths of their attention."""

import itertools
from dataclasses import replace

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Inputs, SparseVectorBatch
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.layers.text_readers import TextReader
from sparkdl.nn.transforms.transfer import freeze
from tests.catalogue import LAYERS

torch = pytest.importorskip("torch")

from sparkdl.device.network import DeviceNetwork  # noqa: E402
from sparkdl.device.passes import HostRows, to_numpy, upload  # noqa: E402
from sparkdl.device.transformer import attention, models  # noqa: E402
from sparkdl.device.transformer.packing import Bounds, pack_answers, pack_texts  # noqa: E402
from tests.support.devices import (  # noqa: E402
    DEVICE,
    assert_matches_numpy,
    create_context,
    relative_error,
    run_on_device,
)

pytestmark = pytest.mark.long

CASES = {case.id: case for case in LAYERS if isinstance(case.layer, PackedTransformer | TextReader | nn.ImageEncoder)}
# The other rows only vary options of the blocks, and skip the slow check of a traced pass.
TRACED = (
    *("text_encoder-head", "text_encoder-deberta", "text_decoder-qwen", "encoder_decoder-t5", "audio_encoder-stride"),
    *("pair_encoder", "hypothesis_scorer", "vision_transformer", "image_encoder"),
)
SIZES = {"vocabulary": 20, "width": 64, "depth": 2, "heads": 2, "hidden": 24, "eps": 1e-5}
ENCODER = nn.TextEncoder(positions=200, **SIZES)
DECODER = nn.TextDecoder(key_heads=1, head_size=32, **SIZES)
LONG = {
    "plain": ENCODER,
    "window": replace(ENCODER, windows=(0, 7), rotary_base=100.0, heads=1),
    "causal-grouped": DECODER,
    "causal-window": replace(DECODER, windows=(9, 0), head_size=64, attention_scale=0.2),
    "cross": nn.EncoderDecoder(encoder=replace(ENCODER, pooling="none"), key_heads=2, head_size=32, **SIZES),
}


def create_model(net, in_shape, spread=0.3):
    model = nn.Model(net, nn.MSE(), in_shape)
    rng = np.random.default_rng(0)
    return model, model.init(rng).astype(float) + spread * rng.normal(size=model.layout.size)


def add_targets(model, x):
    return x, np.random.default_rng(2).normal(size=(len(x), *model.out_shape)), None


def draw_texts(net, lengths, width, prefix=0, seed=0):
    """Return texts with a common prefix. For a language model, the last third of each is its answer."""
    ids = np.random.default_rng(seed).integers(1, 5, (len(lengths), width))
    ids[:, :prefix] = ids[0, :prefix]
    steps, lengths = np.arange(width), np.array(lengths)[:, None]
    is_answer = (steps >= lengths - lengths // 3) & isinstance(net, nn.TextDecoder)
    return np.where(is_answer, -ids, ids) * (steps < lengths)


def assert_gradient_matches(model, params, x, y, w):
    """Check the pass in float64 and the type of its gradient in bfloat16."""
    expected = np.zeros(model.layout.size)
    _, z = model.accumulate_gradients(params, expected, x.copy(), y, w, create_context(False), first=True)
    grad, _, outputs, c = run_on_device(model, params, x, y, w, create_context(False))
    assert c.is_capturable
    assert relative_error(to_numpy(outputs), z) < 1e-9
    assert relative_error(to_numpy(grad), expected) < 1e-9
    assert run_on_device(model, params.astype(np.float32), x, y, w, is_bfloat16=True)[0].isfinite().all()


@pytest.mark.parametrize("name", CASES)
def test_catalogue_matches_numpy(name):
    case = CASES[name]
    model, params = create_model(case.layer, case.in_shape)
    x = case.make_x(np.random.default_rng(1), (5, *case.in_shape))
    x, y, w = add_targets(model, x)
    check = assert_matches_numpy if name in TRACED else assert_gradient_matches
    check(model, params, x, y[:, :1] if case.layer.has_varying_outputs else y, w)


@pytest.mark.parametrize(
    ("name", "lengths", "others", "prefix"),
    [("text_encoder", (9, 0, 3, 7), (2, 12, 11, 0), 0), ("text_decoder", (12, 9, 10, 9), (9, 9, 11, 10), 6)],
)
def test_one_graph_serves_other_lengths_with_adapters(name, lengths, others, prefix):
    net = replace(CASES[name].layer, lora_rank=2, positions=12)
    model, params = freeze(*create_model(net, (12,)), ["*", "!*lora*"])
    x, other = draw_texts(net, lengths, 12, prefix), draw_texts(net, others, 12, prefix, seed=1)
    assert not prefix or pack_answers(net, Bounds(12, True), x).sources is not None
    assert_matches_numpy(model, params, *add_targets(model, x), other=add_targets(model, other))


@pytest.mark.parametrize("name", ["text_encoder-lora", "text_decoder", "encoder_decoder-t5", "encoder_decoder_pooler"])
def test_empty_texts_give_zeros(name):
    case = CASES[name]
    model, params = create_model(case.layer, case.in_shape)
    x = case.make_x(np.random.default_rng(1), (4, *case.in_shape))
    assert_gradient_matches(model, params, *add_targets(model, x * [[0], [1], [1], [0]]))
    grad, _, z, _ = run_on_device(model, params, *add_targets(model, 0 * x))
    assert not grad.any()
    assert not z.any()


def test_an_unknown_token_is_reported():
    model, params = create_model(CASES["text_encoder"].layer, (4,))
    *_, c = run_on_device(model, params, *add_targets(model, np.array([[1, 5, 2, 0]])))
    assert not all(holds for holds, _ in c.checks)


def test_logits_in_chunks_give_the_same_gradient(monkeypatch):
    monkeypatch.setattr(models, "MAX_LOGITS", 12)
    model, params = create_model(CASES["text_decoder"].layer, (9,))
    assert_matches_numpy(model, params, *add_targets(model, draw_texts(model.net, (9, 6, 8), 9)))


def test_whisper_detects_unknown_languages():
    case = CASES["speech_decoder"]
    model, params = create_model(replace(case.layer, languages=3, tied=False), case.in_shape, spread=1.0)
    x = np.column_stack([np.random.default_rng(1).normal(size=(6, 8)), [[1, 1, -3, -4, -2, 0]] * 6])
    x[0, 9] = 3
    assert_gradient_matches(model, params, *add_targets(model, x))


def test_words_of_long_texts_are_read_in_windows():
    net = nn.Sequential([CASES["word_encoder"].layer, nn.Dense(3)])
    rng = np.random.default_rng(0)
    words = np.array([0, 1, 0, *rng.integers(0, 3, 11), 0, 0, 1, 1, 0], np.float32)
    texts = SparseVectorBatch(np.array([0, 15, 19]), rng.integers(1, 5, 19), words)
    x = texts.serialize_vectors()[:, None]
    model = nn.Model(net, nn.PerStep(), Inputs((nn.Input("text", (1,)),)))
    params = create_model(net, (1,))[1]
    y = np.where(np.arange(40) < net.measure_outputs(x)[:, None], rng.integers(0, 3, (2, 40)), -1)
    assert_matches_numpy(model, params, x, y)
    exact, padded = (run_on_device(model, params, x, y, pads_outputs=pads) for pads in (False, True))
    assert padded[2].shape[1] == 16 > exact[2].shape[1]
    torch.testing.assert_close(padded[0], exact[0])


def test_seeded_dropout_masks_do_not_depend_on_the_batch():
    net = replace(ENCODER, dropout=0.25, pooling="cls")
    model, params = create_model(net, (8,))
    x = draw_texts(net, (8, 3, 5), 8)

    def run(x, seed):
        return to_numpy(run_on_device(model, params, *add_targets(model, x), create_context(mask_seed=seed))[2])

    np.testing.assert_allclose(run(x, 2**32 - 1)[:0:-1], run(x[:0:-1], 2**32 - 1), atol=1e-9)
    assert relative_error(run(x, 1), run(x, 2)) > 0.05


def test_seeded_dropout_has_its_rate():
    c = DeviceNetwork(None, DEVICE).start_pass(create_context())
    blocks = models.Blocks(
        replace(ENCODER, dropout=0.25), None, c, seeds=upload(np.arange(999, dtype=np.int32), DEVICE)
    )
    first, second = (to_numpy(blocks._apply_dropout(torch.ones(999, 64, device=DEVICE))) for _ in range(2))
    assert first.mean() == pytest.approx(1, abs=0.02)
    assert ((first == 0) & (second == 0)).mean() == pytest.approx(1 / 16, abs=0.01)


def attend_as_flash_does(q, k, v, starts, key_starts, longest, key_longest, rate, causal, debug, **options):
    """Follow the contract of `_flash_attention_forward`, which leaves the rows outside all sequences undefined."""
    assert starts.dtype == torch.int32
    assert (starts[-1], key_starts[-1]) == (len(q), len(k))
    assert 0 <= starts.diff().min() <= starts.diff().max() <= longest
    assert 0 <= key_starts.diff().min() <= key_starts.diff().max() <= key_longest
    left, right = (len(k) if (size := options[f"window_size_{side}"]) < 0 else size for side in ("left", "right"))
    parts = []
    for own, keys in zip(itertools.pairwise(starts), itertools.pairwise(key_starts), strict=True):
        heads = [each[slice(*rows)].transpose(0, 1).float() for each, rows in ((q, own), (k, keys), (v, keys))]
        mask = torch.ones(heads[0].shape[1], heads[1].shape[1], dtype=bool).tril(0 if causal else right).triu(-left)
        y = torch.nn.functional.scaled_dot_product_attention(*heads, mask, scale=options["scale"], enable_gqa=True)
        parts.append(y.transpose(0, 1))
    return (torch.cat(parts).to(q.dtype),)


@pytest.mark.parametrize(("name", "prefix"), [*((name, 0) for name in LONG), ("causal-grouped", 60)])
def test_flash_attention_agrees_with_padded_attention(name, prefix, monkeypatch):
    net = LONG[name]
    model, params = create_model(net, (200,), spread=0.1)
    params = params.astype(np.float32)
    batch = add_targets(model, draw_texts(net, (200, 95, 99, 131) if prefix else (200, 0, 3, 131), 200, prefix))
    expected, _, z, _ = run_on_device(model, params, *batch)
    calls = []
    kernel = torch.ops.aten._flash_attention_forward if DEVICE.type == "cuda" else attend_as_flash_does
    monkeypatch.setattr(torch.ops.aten, "_flash_attention_forward", lambda *a, **k: calls.append(a) or kernel(*a, **k))
    if DEVICE.type != "cuda":
        monkeypatch.setattr(attention, "has_flash_kernel", lambda *_: True)
    grad, _, outputs, _ = run_on_device(model, params, *batch, is_bfloat16=DEVICE.type == "cuda")
    assert len(calls) == net.depth * (3 if name == "cross" else 1)
    tolerance = 0.02 if DEVICE.type == "cuda" else 1e-4
    assert relative_error(to_numpy(outputs), to_numpy(z)) < tolerance
    assert relative_error(to_numpy(grad), to_numpy(expected)) < 3 * tolerance


@pytest.mark.parametrize(("net", "pack"), [(ENCODER, pack_texts), (DECODER, pack_answers)])
def test_mixed_lengths_need_few_graphs(net, pack):
    lengths = np.random.default_rng(0).lognormal(4, 0.6, (200, 32)).clip(4, 200).astype(int)
    packings = [pack(net, Bounds(200, False), draw_texts(net, each, 200)) for each in lengths]
    assert len({tuple(getattr(value, "shape", value) for value in packing) for packing in packings}) < 10


def test_an_empty_batch_has_no_outputs():
    model, params = create_model(CASES["hypothesis_scorer"].layer, (5,))
    network = DeviceNetwork(model, DEVICE, torch.float64)
    p, _ = network.bind(upload(params, DEVICE))
    z = network.forward(p, HostRows.from_batch(np.zeros((0, 5))), network.start_pass(nn.Ctx(keep=False)))
    assert z.shape == (0, 2)

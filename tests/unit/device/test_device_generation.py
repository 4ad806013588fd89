"""Generation on a device gives NumPy's answers, however its rows are scheduled."""

import itertools
import json
import shutil
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.compiled import use_compiled_kernels
from sparkdl.errors import SparkdlError
from sparkdl.nn.generation import answer_texts
from sparkdl.nn.numpy_engine import NumpyEngine
from sparkdl.nn.search import Request, Search
from tests.support.encoder_decoders import ANSWERS, BART, PROMPTS, SETTINGS
from tests.support.pretrained import GOLDEN
from tests.support.speech import WHISPER, encode, make_sound

torch = pytest.importorskip("torch")

from sparkdl.api.inference import scoring as chunks  # noqa: E402
from sparkdl.device import graphs, scoring  # noqa: E402
from sparkdl.device.generation import cache, decoding, engine, weights  # noqa: E402
from sparkdl.device.transformer import attention  # noqa: E402
from tests.support.devices import DEVICE, SETTING, relative_error  # noqa: E402

pytestmark = pytest.mark.long

SIZES = {"vocabulary": 21, "width": 32, "depth": 2, "heads": 4, "hidden": 24, "eps": 1e-5}
ENCODER = nn.TextEncoder(positions=200, pooling="none", **SIZES | {"heads": 2})
PLAIN = {"key_heads": 4, "head_size": 64, "rotary_base": 0.0, "tied": False, **SIZES}
NETS = {
    "decoder": nn.TextDecoder(
        key_heads=2, head_size=64, windows=(5, 0), lora_rank=2, positions=160, tied=False, **SIZES
    ),
    "t5": nn.EncoderDecoder(encoder=replace(ENCODER, relative_bias=True), relative_bias=True, **PLAIN),
    "bart": nn.EncoderDecoder(encoder=ENCODER, learned_positions=True, first_position=2, positions=24, **PLAIN),
}
GREEDY = Search(stops=(3,), max_new_tokens=30, no_repeat_ngram_size=3)
RULES = {"repetition_penalty": 1.3, "min_new_tokens": 3, "suppress_tokens": [5], "begin_suppress_tokens": [6, 7]}
FORCED = {"forced_bos_token_id": 8, "forced_eos_token_id": 3, "encoder_no_repeat_ngram_size": 2}
CASES = {
    "decoder": ("decoder", GREEDY),
    "decoder-sampled": ("decoder", replace(GREEDY, temperature=2.0, top_k=9, **RULES)),
    "t5": ("t5", replace(GREEDY, **RULES, **FORCED)),
    "t5-beams": ("t5", replace(GREEDY, num_beams=2, max_new_tokens=12)),
    "bart-beams": ("bart", replace(GREEDY, num_beams=3, **RULES, **FORCED)),
    "bart-sampled-beams": ("bart", replace(GREEDY, num_beams=2, temperature=2.0, top_p=0.9, max_new_tokens=9)),
}
LENGTHS = (9, 1, 150, 4, 30, 2, 17, 120, 5, 3, 11)
PROMPT_IDS = np.random.default_rng(0).integers(1, 22, (len(LENGTHS), 150)) * (np.arange(150) < np.c_[list(LENGTHS)])
SEEDS = range(len(LENGTHS))


def create_engines(name, dtype=np.float64, precision="float32", spread=0.3):
    net = NETS[name]
    model = nn.Model(net, nn.MSE(), (4,))
    rng = np.random.default_rng(0)
    p = model.layout.view_by_layer((model.init(rng) + spread * rng.normal(size=model.layout.size)).astype(dtype))
    return NumpyEngine(net, p), engine.DeviceEngine(net, p, DEVICE, 1.0, precision)


@pytest.fixture(autouse=True)
def plain_numpy():
    with use_compiled_kernels(False):
        yield


@pytest.fixture
def few_places(monkeypatch):
    monkeypatch.setattr(engine, "MAX_SEQUENCES", 6)
    monkeypatch.setattr(engine, "PASS_TOKENS", 200)
    monkeypatch.setattr(decoding, "MIN_ROWS", 4)


@pytest.fixture
def frozen_steps(monkeypatch):
    """Without a GPU, trace each step as a graph would freeze it. Tracing raises if the step reads a tensor."""
    from torch.fx.experimental.proxy_tensor import make_fx

    def run(self, name, function, packed):
        selection, state, (counts, longest) = function.args
        if name not in self._graphs:
            step = lambda state, counts: function.func(selection, state, (counts, longest), None).value  # noqa: E731
            self._graphs[name] = make_fx(step)(state._make(x if x is None else x.clone() for x in state), counts)
        return self._graphs[name](state, counts)

    if DEVICE.type != "cuda":
        monkeypatch.setattr(graphs.GraphCache, "run", run)


def attend_as_flash_does(q, k, v, starts, key_starts, longest, key_longest, rate, causal, debug, **options):
    used = options.get("seqused_k", key_starts.diff())
    assert starts.dtype == key_starts.dtype == used.dtype == torch.int32
    assert (starts[-1], key_starts[-1], len(starts)) == (len(q), len(k), len(used) + 1)
    assert starts.diff().max() <= longest
    assert (used <= key_starts.diff().clamp(max=key_longest)).all()
    left = len(k) if options["window_size_left"] < 0 else options["window_size_left"]
    parts = []
    for own, first, count in zip(itertools.pairwise(starts), key_starts, used, strict=False):
        heads = [each.transpose(0, 1) for each in (q[slice(*own)], k[first : first + count], v[first : first + count])]
        mask = torch.ones(heads[0].shape[1], count, dtype=bool).tril(0 if causal else len(k)).triu(-left)
        y = torch.nn.functional.scaled_dot_product_attention(*heads, mask, scale=options["scale"], enable_gqa=True)
        parts.append(y.transpose(0, 1))
    return (torch.cat(parts),)


@pytest.mark.usefixtures("few_places")
@pytest.mark.parametrize("case", CASES)
def test_answers_equal_numpys_with_fewer_places_than_rows(case):
    name, search = CASES[case]
    reference, on_device = create_engines(name)
    expected = answer_texts(reference, PROMPT_IDS, search, SEEDS)
    assert len(set(map(tuple, expected))) > 5
    assert answer_texts(on_device, PROMPT_IDS, search, SEEDS) == expected
    assert answer_texts(on_device, PROMPT_IDS[::-2], search, SEEDS[::-2]) == expected[::-2]


@pytest.mark.usefixtures("few_places", "frozen_steps")
@pytest.mark.parametrize("case", ["decoder-sampled", "t5", "bart-beams"])
def test_a_frozen_step_serves_later_steps_rows_and_calls(case):
    name, search = CASES[case]
    reference, on_device = create_engines(name, np.float32)
    for x in (PROMPT_IDS[:, :20], PROMPT_IDS[::-1, :20]):
        assert answer_texts(on_device, x, search, SEEDS) == answer_texts(reference, x, search, SEEDS)
    assert 0 < len(on_device._cache.graphs._graphs) < 4


@pytest.mark.usefixtures("few_places")
@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", NETS)
def test_logits_in_16_bits_are_close(name, precision, monkeypatch):
    """A rule forces the tokens, so the sum of their log-probabilities compares the logits of every step."""
    reference, on_device = create_engines(name, np.float32, spread=0.1)
    on_device.dtype = getattr(torch, precision)
    if DEVICE.type != "cuda":
        monkeypatch.setattr(attention, "has_flash_kernel", lambda *_: True)
        monkeypatch.setattr(torch.ops.aten, "_flash_attention_forward", attend_as_flash_does)
    sums = []
    for each in (reference, on_device):
        logits = np.zeros((len(LENGTHS), 21), np.float32)
        logits = logits if each is reference else torch.tensor(logits, device=DEVICE)

        def force_tokens(ops, scores, s, logits=logits):
            is_counted = (s.rows == ops.xp.arange(len(logits), device=logits.device)[:, None]) & s.is_open
            logits += (is_counted[:, :, None] * scores).sum(1)
            ops.forbid(scores, ops.constant(np.arange(21)), ops.constant(np.arange(21)) != (s.lengths % 19)[:, None])

        search = Search(stops=(0,), max_new_tokens=18)
        if name == "decoder":
            each.answer(Request(each.net, search, [row[row > 0] - 1 for row in PROMPT_IDS], rule=force_tokens))
            sums.append(np.array(logits.tolist()))
        else:
            ((rows, memory),) = each.iter_memories(PROMPT_IDS, 1)
            each.answer(Request(each.net, search, PROMPT_IDS[rows, :1] - 1, rule=force_tokens), memory)
            sums.append(np.array(logits.tolist())[np.argsort(rows)])
    assert max(map(relative_error, sums[1], sums[0])) < (0.04 if precision == "bfloat16" else 0.005)


def test_a_sample_from_the_nucleus_does_not_depend_on_its_neighbors(monkeypatch):
    _, on_device = create_engines("t5")
    search = replace(GREEDY, temperature=3.0, top_k=0, top_p=0.8)
    answers = answer_texts(on_device, PROMPT_IDS, search, SEEDS)
    assert answer_texts(on_device, PROMPT_IDS[3:5], search, SEEDS[3:5]) == answers[3:5]
    greedy = answer_texts(on_device, PROMPT_IDS, GREEDY)
    assert answer_texts(on_device, PROMPT_IDS, replace(search, top_p=1e-6), SEEDS) == greedy != answers


def test_running_out_of_memory_lowers_the_places(monkeypatch):
    reference, on_device = create_engines("decoder")
    search = CASES["decoder-sampled"][1]
    keep, calls, fitting = decoding.DeviceDecoding.keep, itertools.count(), 4

    def keep_within_memory(self, parents):
        if next(calls) and self._cache.shape.rows > fitting:
            raise torch.OutOfMemoryError
        return keep(self, parents)

    monkeypatch.setattr(decoding.DeviceDecoding, "keep", keep_within_memory)
    assert answer_texts(on_device, PROMPT_IDS, search, SEEDS) == answer_texts(reference, PROMPT_IDS, search, SEEDS)
    fitting = 0
    with pytest.raises(SparkdlError, match="A row must fit"):
        answer_texts(on_device, PROMPT_IDS, GREEDY)


def test_long_rows_do_not_take_the_places_of_short_ones(monkeypatch):
    reference, on_device = create_engines("bart")
    x = np.tile(PROMPT_IDS[1], (6, 1))
    x[2] = PROMPT_IDS[2]
    search = replace(GREEDY, max_new_tokens=4)
    answer_texts(on_device, x[:1], search)
    on_device._room, on_device._cache = 2e7, None
    assert answer_texts(on_device, x, search) == answer_texts(reference, x, search)
    assert on_device._cache.shape == (8, 1, 128, 16)


def test_a_wrong_kernel_and_a_wrong_token_are_reported(monkeypatch):
    _, on_device = create_engines("decoder")
    with pytest.raises(ValueError, match="Indices must be"):
        answer_texts(on_device, PROMPT_IDS * 2, GREEDY)
    with pytest.raises(IndexError):
        answer_texts(on_device, PROMPT_IDS, replace(GREEDY, suppress_tokens=[21]))
    monkeypatch.setattr(cache.CacheReader, "__call__", lambda self, q, *_: q)
    with pytest.raises(SparkdlError, match="must equal a pass without it"):
        answer_texts(create_engines("decoder")[1], PROMPT_IDS, GREEDY)


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32"])
def test_a_gpu_generates_in_the_type_of_the_stored_weights(dtype, monkeypatch):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (9, 0))
    expected, gpu = getattr(torch, dtype), torch.device("cuda:0")
    tuned = torch.linspace(0.1, 0.9, 99)
    p, tuned = ({"block_0": {"qkv": {"W": W.numpy()}}} for W in (tuned.to(expected).float(), tuned))
    assert weights.choose_dtype(NETS["decoder"], p, "auto", dtype, gpu) == expected
    assert weights.choose_dtype(NETS["decoder"], p, "auto", "float32", gpu) == torch.float32
    assert weights.choose_dtype(NETS["decoder"], p, "float32", dtype, gpu) == torch.float32
    assert weights.choose_dtype(NETS["decoder"], tuned, "auto", dtype, gpu) == torch.float32
    assert weights.choose_dtype(NETS["t5"], p, "auto", dtype, gpu) != torch.float16


def test_a_model_keeps_its_weights_between_calls_and_gets_a_batch_at_once(monkeypatch):
    model = sparkdl.from_pretrained(GOLDEN / "llama").with_generation(max_new_tokens=9, temperature=1.0)
    prompts = [None if i == 4 else f"why {i % 7}?" * (1 + i % 3) for i in range(30)]
    expected = model.predict_labels(prompts).tolist()
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 10_000)
    calls, answer = [], engine.DeviceEngine.answer
    monkeypatch.setattr(engine.DeviceEngine, "answer", lambda self, *args: calls.append(self) or answer(self, *args))
    model = model.with_precision("float32").with_device(SETTING)
    assert model.predict_labels(prompts).tolist() == expected
    uploaded, kept = calls[0]._weights, calls[0]._cache
    assert model.predict_labels(prompts[:3]).tolist() == expected[:3]
    assert [(each._weights, each._cache) for each in calls] == [(uploaded, kept)] * 2
    monkeypatch.setattr(scoring, "IDLE_S", 0)
    assert calls[0].release_if_idle()
    assert calls[0]._cache is None
    assert model.predict_labels([None]).tolist() == [None]
    assert model.quantized().predict_labels(prompts)[4] is None


@pytest.mark.parametrize("name", SETTINGS)
def test_each_setting_gives_the_answers_of_transformers(name, tmp_path):
    path = shutil.copytree(BART, tmp_path / "bart") / "generation_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | SETTINGS[name]))
    model = sparkdl.from_pretrained(path.parent).with_precision("float32").with_device(SETTING)
    answers = model.predict_labels(pd.DataFrame({"prompt": PROMPTS})).tolist()
    assert answers == json.loads(ANSWERS.read_text(encoding="utf-8"))[name]


@pytest.mark.usefixtures("few_places", "frozen_steps")
@pytest.mark.parametrize("options", [{}, {"return_timestamps": True, "num_beams": 2}], ids=["greedy", "timed-beams"])
def test_transcripts_equal_numpys(options, monkeypatch):
    pytest.importorskip("soundfile")
    pytest.importorskip("soxr")
    monkeypatch.setattr(engine.DeviceEngine, "windows", 5)
    sounds = [make_sound(seconds, i) for i, seconds in enumerate((0.7, 5.0, 1.5, 2.5, 1.0, 0.4, 1.9))]
    rows = pd.DataFrame({"audio": [*map(encode, sounds), None, encode(np.zeros(9000))]})
    model = sparkdl.from_pretrained(WHISPER).with_precision("float32").with_generation(**options)
    expected = model.predict_labels(rows).tolist()
    assert len(set(map(str, expected))) > 4
    assert model.with_device(SETTING).predict_labels(rows).tolist() == expected

"""Loading, encoding and storing pretrained encoders, without a download or PyTorch."""

import hashlib
import json
import pickle
import re
import shutil
import threading
import time
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.columns.text.encoders import restore_encoders
from sparkdl.data import Text
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.pretrained._extra import import_optional_module
from sparkdl.pretrained.chat import ChatFormat
from sparkdl.pretrained.loading import load_from_source
from sparkdl.pretrained.source import ModelSource
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from tests.support.pretrained import GOLDEN, TEXTS, make_images

pytest.importorskip("tokenizers")

COMMIT = "c0" * 20
EXPECTED = json.loads((GOLDEN / "outputs.json").read_bytes())


@pytest.fixture
def folder(tmp_path):
    return shutil.copytree(GOLDEN / "bert", tmp_path / "bert")


@pytest.fixture
def hub(folder, tmp_path, monkeypatch):
    """Serve `folder` as the model "tiny/bert" on a loopback Hub, with an empty cache."""
    constants = pytest.importorskip("huggingface_hub.constants")
    downloads = pytest.importorskip("huggingface_hub.file_download")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(
                {"id": "tiny/bert", "sha": COMMIT, "siblings": [{"rfilename": p.name} for p in folder.iterdir()]}
            ).encode()
            if "/resolve/" in self.path:
                body = (folder / self.path.rpartition("/")[2]).read_bytes()
            status, headers = server.answer(self.command, self.path) or (200 if "tiny/bert" in self.path else 404, {})
            start = int(re.sub(r"\D", "", self.headers.get("Range", "0")))  # older clients resume a download
            self.send_response(206 if start else status)
            for key, value in headers.items():
                self.send_header(key, value)
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("ETag", hashlib.sha256(body).hexdigest())
            if self.command == "GET" and self.path.endswith(".safetensors"):
                body = body[start : server.weight_bytes]
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

        def do_HEAD(self):
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.weight_bytes, url = None, f"http://127.0.0.1:{server.server_port}"
        server.answer = lambda method, path: None  # or a status and its headers
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
        for module in (constants, downloads):  # older versions copy the constants into the second module
            monkeypatch.setattr(module, "HUGGINGFACE_CO_URL_TEMPLATE", template, raising=False)
        monkeypatch.setattr(constants, "ENDPOINT", url)
        assert downloads.hf_hub_url("tiny/bert", "config.json").startswith(url)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        for name in ("HF_HUB_CACHE", "HF_ASSETS_CACHE"):
            monkeypatch.setattr(constants, name, str(tmp_path / name))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.long
def test_hub_errors_are_clear_and_a_cached_model_loads_offline(hub, waits):
    with pytest.raises(ConfigError, match=r"'tiny/typo' .* not found"):
        pretrained.load("tiny/typo")
    hub.weight_bytes = 1000
    with pytest.raises(ConfigError, match=r"Cannot download model\.safetensors"):
        pretrained.load("tiny/bert")
    hub.weight_bytes = None
    assert pretrained.load("tiny/bert").revision == COMMIT
    hub.shutdown()
    hub.server_close()
    np.testing.assert_allclose(pretrained.load("tiny/bert").encode(TEXTS), EXPECTED["bert"], atol=1e-5)
    with pytest.raises(ConfigError, match="Check the driver's connection"):
        pretrained.load("tiny/other")


@pytest.fixture
def waits(monkeypatch):
    """Record the pauses of huggingface_hub instead of taking them."""
    seconds = []
    clock = SimpleNamespace(**vars(time) | {"sleep": seconds.append})
    monkeypatch.setattr("huggingface_hub.utils._http.time", clock)
    monkeypatch.setattr("sparkdl.pretrained._hub.time", clock)
    return seconds


@pytest.mark.long
@pytest.mark.parametrize("limited", ["GET /api/models", "HEAD /tiny.*safetensors", "GET /tiny.*safetensors"])
def test_a_rate_limit_is_waited_out(hub, waits, limited):
    answers = iter([(429, {"RateLimit": '"api";r=0;t=40'})] * 2)
    hub.answer = lambda method, path: re.match(limited, f"{method} {path}") and next(answers, None)
    assert pretrained.load("tiny/bert").revision == COMMIT
    assert max(waits) >= 40


def test_a_timeout_of_many_years_is_no_error(hub, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", 10**10)
    assert pretrained.load("tiny/bert").revision == COMMIT


@pytest.mark.parametrize("status", [500, 503])
@pytest.mark.parametrize("part", ["/api/models", "tokenizer.json"])
def test_a_server_error_is_waited_out(hub, waits, status, part):
    answers = iter([(status, {})] * 2)
    hub.answer = lambda method, path: method == "GET" and part in path and next(answers, None)
    assert pretrained.load("tiny/bert").revision == COMMIT


@pytest.mark.parametrize("has_listing", [True, False])
def test_a_rate_limit_is_waited_out_if_only_the_configuration_is_cached(hub, waits, has_listing, tmp_path):
    ModelSource("tiny/bert", None).read("config.json")
    if not has_listing:
        shutil.rmtree(tmp_path / "HF_ASSETS_CACHE")
    answers = iter([(429, {"RateLimit": '"api";r=0;t=40'})] * 2)
    hub.answer = lambda method, path: next(answers, None)
    assert pretrained.load("tiny/bert").revision == COMMIT


@pytest.mark.long
def test_a_rate_limit_neither_logs_a_password_nor_delays_a_cached_model(hub, waits, monkeypatch, caplog):
    from huggingface_hub import constants

    pretrained.load("tiny/bert")
    hub.answer = lambda method, path: (429, {})
    monkeypatch.setattr(constants, "ENDPOINT", constants.ENDPOINT.replace("//", "//me:made-up@"))
    assert (pretrained.load("tiny/bert").revision, list(waits)) == (COMMIT, [])
    with pytest.raises(ConfigError, match="rate limit"):
        pretrained.load("tiny/other")
    assert "429" in caplog.text
    assert "made-up" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize(
    ("part", "status", "code", "message"),
    [
        ("/api/models", 429, "", "429, a rate limit"),
        ("/resolve/", 429, "", "429, a rate limit"),
        ("/api/models", 503, "", "HTTP 503"),
        ("/resolve/", 401, "GatedRepo", "is gated.*Accept its terms.*HF_TOKEN"),
        ("/resolve/", 403, "", "is gated.*may read gated"),
        ("/api/models", 403, "GatedRepo", "is gated"),
        ("/api/models", 401, "", "not found"),
    ],
)
def test_a_refusal_of_the_hub_names_its_cause(hub, waits, part, status, code, message):
    hub.answer = lambda method, path: part in path and (status, {"X-Error-Code": code})
    with pytest.raises(ConfigError, match=message):
        pretrained.load("tiny/bert")


@pytest.mark.parametrize(
    ("name", "is_reported"),
    [
        ("classifier.weight", True),  # which config.json does not declare
        ("cls.predictions.bias", False),
        ("embeddings.position_ids", False),
    ],
)
def test_a_stored_tensor_that_is_not_used_is_reported(folder, caplog, name, is_reported):
    path = folder / "model.safetensors"
    path.write_bytes(to_safetensors({**from_safetensors(path.read_bytes()), name: np.ones(2, np.float32)}))
    pretrained.load(folder)
    assert [name in message for message in caplog.messages] == [True] * is_reported


def test_a_layer_that_the_configuration_lacks_is_rejected_unless_a_checkpoint_needs_the_model(folder):
    path = folder / "model.safetensors"
    extra = {"encoder.layer.2.output.dense.bias": np.ones(2, np.float32)}
    path.write_bytes(to_safetensors(from_safetensors(path.read_bytes()) | extra))
    with pytest.raises(ConfigError, match=r"no place for encoder\.layer\.2"):
        pretrained.load(folder)
    source = ModelSource(str(folder), None)
    source.stored_version = 2
    assert load_from_source(source).weights


def go_offline(hub, monkeypatch):
    hub.shutdown()
    hub.server_close()
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


def test_a_cache_that_another_library_filled_works_offline_as_a_folder(hub, monkeypatch):
    from huggingface_hub import hf_hub_download

    for name in ("config.json", "model.safetensors"):
        hf_hub_download("tiny/bert", name)
    with monkeypatch.context() as offline:
        offline.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
        with pytest.raises(ConfigError, match=r"the cache of 'tiny/bert' lacks .*tokenizer\.json"):
            pretrained.load("tiny/bert")
    for name in ("tokenizer.json", "tokenizer_config.json"):
        hf_hub_download("tiny/bert", name)
    go_offline(hub, monkeypatch)
    for revision in (None, COMMIT):
        with pytest.raises(ConfigError, match=r"lacks modules\.json") as refusal:
            pretrained.load("tiny/bert", revision)
        encoder = pretrained.load(str(refusal.value).split("'")[-2])
        np.testing.assert_allclose(encoder.encode(TEXTS), EXPECTED["bert"], atol=1e-5)
    with pytest.raises(ConfigError, match="HF_HUB_OFFLINE is set"):
        pretrained.load("tiny/bert", "other-branch")


@pytest.mark.parametrize(("architecture", "head"), [("BertForMaskedLM", ""), ("BertModel", "texts")])
def test_a_cache_that_transformers_filled_serves_plain_models_and_heads(architecture, head, hub, folder, monkeypatch):
    from huggingface_hub import hf_hub_download

    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"architectures": [architecture]}))
    for name in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"):
        hf_hub_download("tiny/bert", name)
    go_offline(hub, monkeypatch)
    assert load_from_source(ModelSource("tiny/bert", None), head=head).revision == COMMIT


@pytest.mark.long
def test_a_fit_resumes_offline_and_the_model_cache_alone_is_enough(hub, monkeypatch, tmp_path):
    rows = pa.table({"text": TEXTS * 2, "label": ["a", "b"] * 5})
    spec = sparkdl.DataSpec(["text"], "label", columns={"text": {"kind": "text", "encoder": "tiny/bert"}})
    options = {"checkpoints": str(tmp_path / "checkpoints"), "workers": 1}
    sparkdl.fit(rows, "mlp", spec, training={"epochs": 1}, **options)
    go_offline(hub, monkeypatch)
    assert sparkdl.fit(rows, "mlp", spec, training={"epochs": 2}, **options).data.encoders["text"].revision == COMMIT
    shutil.rmtree(tmp_path / "HF_ASSETS_CACHE")
    assert pretrained.load("tiny/bert").revision == COMMIT


@pytest.mark.long
def test_an_adapter_on_the_hub_finds_its_base_model_also_offline(hub, folder, monkeypatch):
    base = pretrained.load("tiny/bert")
    shutil.rmtree(folder)
    folder.mkdir()
    config = {"peft_type": "LORA", "base_model_name_or_path": "tiny/bert", "lora_alpha": 2}
    (folder / "adapter_config.json").write_text(json.dumps(config))
    module = "base_model.model.encoder.layer.0.attention.output.dense"
    tensors = {f"{module}.lora_A.weight": np.ones((1, 16)), f"{module}.lora_B.weight": np.ones((16, 1))}
    (folder / "adapter_model.safetensors").write_bytes(to_safetensors(tensors))
    hub.answer = lambda method, path: path.endswith("models/tiny/bert") and (500, {})  # so its saved listing applies
    online = pretrained.load("tiny/bert-lora")
    go_offline(hub, monkeypatch)
    for each in (online, pretrained.load("tiny/bert-lora")):
        np.testing.assert_allclose(each.weights["block_0/out/W"], base.weights["block_0/out/W"] + 2)


def test_a_cache_that_cannot_be_written_is_named(hub, folder, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(folder / "config.json" / "cache"))
    with pytest.raises(ConfigError, match=r"config\.json/cache.* cannot be used .* Set HF_HOME"):
        pretrained.load("tiny/bert")


@pytest.mark.long
@pytest.mark.parametrize("tune", ["frozen", "lora"])
def test_a_column_applies_its_prompt_and_keeps_the_end_of_long_text(folder, tmp_path, tune):
    options = folder / "tokenizer_config.json"
    options.write_bytes(json.dumps(json.loads(options.read_bytes()) | {"truncation_side": "left"}).encode())
    texts = ["my card", "good " * 1000 + "bad fee", None, "why"]
    rows = pa.table({"text": texts * 2, "label": ["a", "b"] * 4})
    column = {"kind": "text", "encoder": str(folder), "tune": tune, "prompt": "how "}
    column["max_length"] = 32 if tune == "frozen" else 0  # without it, a frozen encoder reads all windows
    spec = sparkdl.DataSpec(["text"], "label", columns={"text": column}, valid_fraction=0)
    sparkdl.fit(rows, [nn.Dense(2)], spec, training={"epochs": 1}, workers=1).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    encoder = model.get_encoder()
    plain = replace(encoder, processor=replace(encoder.processor, prompt=""))
    expected = plain.encode(["how my card", "good " * 28 + "bad fee", None, "how why"])
    np.testing.assert_allclose(encoder.encode(texts), expected, atol=1e-5)
    (feature,) = model.data.preprocess.features
    present = [0, 1, 3]
    actual = model.embed(rows)[present] * feature.std + (feature.mean or 0)
    np.testing.assert_allclose(actual, expected[present], atol=1e-4)


def test_an_earlier_checkpoint_reloads_its_encoder_by_the_earlier_rules(folder):
    modules = [
        {"path": path, "type": f"sentence_transformers.models.{path or 'Transformer'}"} for path in ("", "Pooling")
    ]
    files = {
        "modules.json": modules,
        "Pooling/config.json": {"pooling_mode_mean_tokens": True},
        "tokenizer_config.json": {"truncation_side": "left"},
        "config_sentence_transformers.json": {"prompts": {"q": "why "}, "default_prompt_name": "q"},
    }
    (folder / "Pooling").mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(json.dumps(content).encode())
    rows = pa.table({"text": TEXTS * 2, "label": ["a", "b"] * 5})
    spec = sparkdl.DataSpec(["text"], "label", columns={"text": {"kind": "text", "encoder": str(folder)}})
    info = sparkdl.fit(rows, [nn.Dense(2)], spec, training={"epochs": 1}, workers=1).data
    assert restore_encoders(info, None).encoders["text"].processor.prompt == "why "
    hashed = ["config.json", *list(files)[:3], "tokenizer.json", "model.safetensors"]
    revision = "sha256:" + hashlib.sha256(b"".join((folder / name).read_bytes() for name in hashed)).hexdigest()
    feature = replace(info.preprocess.features[0], revision=revision, tokenizer_version=1)
    earlier = restore_encoders(replace(info, preprocess=replace(info.preprocess, features=(feature,))), None)
    texts = [*TEXTS, "good " * 40 + "bad"]
    np.testing.assert_array_equal(
        earlier.encoders["text"].encode(texts), pretrained.load(GOLDEN / "bert").encode(texts)
    )


@pytest.mark.parametrize(("kind", "values"), [("bert", TEXTS), ("resnet", make_images())])
def test_stored_and_exported_encoders_give_the_outputs_of_transformers(kind, values, tmp_path):
    encoder = pretrained.Encoder.from_tensors(
        from_safetensors(to_safetensors(pretrained.load(GOLDEN / kind).to_tensors()))
    )
    encoder.export(tmp_path / "export")
    for each in (encoder, pretrained.load(tmp_path / "export")):
        np.testing.assert_allclose(each.encode([None, *values]), [[0] * 16, *EXPECTED[kind]], atol=1e-5)
    np.testing.assert_allclose([encoder.encode([value])[0] for value in values], EXPECTED[kind], atol=1e-5)
    assert encoder.encode([]).shape == (0, 16)


def test_blank_text_is_missing_and_long_text_is_truncated_and_counted(caplog):
    y = pretrained.load(GOLDEN / "bert", max_length=4).encode(["", " \n", "my card", "my card " * 10_000, "my card is"])
    assert not y[:2].any()
    np.testing.assert_allclose(y[3:], y[[2, 2]], atol=1e-6)
    assert "2 of 5 texts were truncated to 4 tokens" in caplog.text


def test_copies_of_a_tokenizer_share_their_definition(folder):
    """The parsed tokenizer is looked up by that text, and another copy would be compared for every row."""
    first, second = (pretrained.load(folder).processor for _ in range(2))
    assert second.definition is first.definition
    assert pickle.loads(pickle.dumps(first)).definition is first.definition
    chats = ChatFormat(first.definition.encode().decode(), "", {}, ())
    assert pickle.loads(pickle.dumps(chats)).definition is chats.definition is first.definition


def test_a_plain_vocabulary_replaces_the_tokenizer_file(folder):
    vocabulary = json.loads((folder / "tokenizer.json").read_bytes())["model"]["vocab"]
    (folder / "vocab.txt").write_bytes("\n".join(sorted(vocabulary, key=vocabulary.get)).encode())
    (folder / "tokenizer.json").unlink()
    np.testing.assert_allclose(pretrained.load(folder).encode(TEXTS), EXPECTED["bert"], atol=1e-5)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"model_type": "deberta"}, "'deberta' is not supported"),
        ({"auto_map": {"AutoModel": "custom.Model"}}, "its own Python code"),
        ({"position_embedding_type": "relative_key"}, "must be 'absolute'"),
        ({"hidden_act": "mish"}, "mish"),
        ({"num_hidden_layers": 3}, "no floating-point tensor encoder.layer.2"),
        ({"intermediate_size": 8}, "does not match config.json"),
        ({"vocab_size": 10}, "embeds only 10"),
    ],
)
def test_unsupported_configurations_are_rejected(folder, change, message):
    config = folder / "config.json"
    config.write_bytes(json.dumps(json.loads(config.read_bytes()) | change).encode())
    with pytest.raises(ConfigError, match=message):
        pretrained.load(folder)


@pytest.mark.parametrize("name", ["config.json", "tokenizer.json", "model.safetensors"])
def test_incomplete_and_missing_files_are_named(folder, name):
    (folder / name).write_bytes((folder / name).read_bytes()[:-20])
    with pytest.raises(ConfigError, match=f"{name} .* is incomplete"):
        pretrained.load(folder)
    (folder / name).unlink()
    with pytest.raises(ConfigError, match=f"has no {name}"):
        pretrained.load(folder)


def test_invalid_arguments_and_values_are_rejected(folder):
    text, image = pretrained.load(folder), pretrained.load(GOLDEN / "resnet")
    for error, message, call in [
        (ConfigError, "existing local folder", lambda: pretrained.load(folder / "absent")),
        (ConfigError, "from 3 to 32; got 33", lambda: pretrained.load(folder, max_length=33)),
        (ConfigError, "image_size does not apply", lambda: pretrained.load(folder, image_size=8)),
        (ConfigError, "prompt does not apply", lambda: pretrained.load(GOLDEN / "resnet", prompt="a")),
        (ConfigError, "prompt must be a string", lambda: pretrained.load(folder, prompt=1)),
        (ConfigError, "leave room for text", lambda: pretrained.load(folder, prompt="why " * 30)),
        (ValueError, "prompt applies to a pretrained model", lambda: Text(prompt="query: ")),
        (ConfigError, "needs a transformer", lambda: image.to_finetuning_layer("lora")),
        (ConfigError, "exists", lambda: text.export(folder)),
        (ConfigError, "exists", lambda: text.export(folder.parent, overwrite=True)),
        (TypeError, "list of values", lambda: text.encode("my card")),
        (DataError, "got int", lambda: text.encode([1])),
        (DataError, "cannot decode", lambda: image.encode([b"not an image"])),
        (DataError, "must be uint8", lambda: image.encode([np.zeros((4, 4, 3))])),
        (ModelFormatError, "damaged", lambda: pretrained.Encoder.from_tensors({})),
    ]:
        with pytest.raises(error, match=message):
            call()


@pytest.mark.long
def test_an_unsupported_tokenizers_release_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tokenizers.__version__", "1.0.1")
    with pytest.raises(ImportError, match="tokenizers<1"):
        import_optional_module("tokenizers")

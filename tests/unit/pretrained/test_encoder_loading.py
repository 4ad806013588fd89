"""Loading, encoding and storing pretrained encoders, without a download or PyTorch."""

import hashlib
import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np
import pytest

from sparkdl import pretrained
from sparkdl.errors import ConfigError, DataError, ModelFormatError
from sparkdl.pretrained.source import import_optional_module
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

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(
                {"id": "tiny/bert", "sha": COMMIT, "siblings": [{"rfilename": p.name} for p in folder.iterdir()]}
            ).encode()
            if "/resolve/" in self.path:
                body = (folder / self.path.rpartition("/")[2]).read_bytes()
            self.send_response(200 if "tiny/bert" in self.path else 404)
            self.send_header("X-Repo-Commit", COMMIT)
            self.send_header("ETag", hashlib.sha256(body).hexdigest())
            if self.command == "GET" and self.path.endswith(".safetensors"):
                body = body[: server.weight_bytes]
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body if self.command == "GET" else b"")

        def do_HEAD(self):
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.weight_bytes, url = None, f"http://127.0.0.1:{server.server_port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        for name in ("HF_HUB_CACHE", "HF_ASSETS_CACHE"):
            monkeypatch.setattr(constants, name, str(tmp_path / name))
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def test_hub_errors_are_clear_and_a_cached_model_loads_offline(hub):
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

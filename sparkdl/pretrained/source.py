"""Access to the files of a pretrained model, in a folder on any store or on the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import json
import os
import re
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import SafetensorError, deserialize

from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError
from sparkdl.pretrained._hub import ADAPTER_CONFIG, CONFIG, HubModel
from sparkdl.pretrained.shipped import find_shipped_model
from sparkdl.storage.files import Files
from sparkdl.storage.session import open_session_filesystem

WEIGHTS = "model.safetensors"
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
EMBEDDING_NAME = re.compile("(?i)sentence|embed")
OUTPUT_CONFIGS = (
    "modules.json",
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
    "tokenizer_config.json",
)
TOKENIZER_PARTS = ("chat_template.jinja", "special_tokens_map.json", "added_tokens.json")
FLOAT_TYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}


class ModelSource:
    """Reads a pretrained model's files on demand. All downloads come from the same commit.

    For a PEFT adapter, a file that its folder lacks is read from the base model.

    Args:
        name: A local folder, a folder on a store, or else a model name on the Hub.
        revision: Branch, tag or commit on the Hub. It does not apply to a folder.
    """

    def __init__(
        self,
        name: str,
        revision: str | None,
        *,
        _contents: dict[str, bytes] | None = None,
        _skips_options: bool = False,
    ) -> None:
        self.name = name
        self._skips_options = _skips_options  # of the tokenizer and of sentence-transformers
        self.stored_version = 0  # `Tokenizer.version` of the checkpoint that reloads the model, if one does
        self._hub = HubModel(name, revision)
        self._digest = hashlib.sha256()
        self._contents = _contents  # receives the files that are read
        self._folder = Path(os.path.expanduser(name))
        self._shipped = find_shipped_model(name, revision)
        self._store: Files | None = None
        if self._shipped is not None:
            self._is_folder = self._shipped.commit is None
        elif name and self._folder.is_dir():
            self._is_folder = True
        elif HUB_NAME.fullmatch(name):
            self._is_folder = False
        else:
            self._is_folder = True
            self._store = self._open_store()

    @property
    def revision(self) -> str:
        """The Hub commit or, for a folder, a hash of the files read so far."""
        if self._is_folder:
            return f"sha256:{self._digest.hexdigest()}"
        return str(self._hub.commit if self._shipped is None else self._shipped.commit)

    def read(self, filename: str) -> bytes | None:
        """Return a file's content, or None if the model has no such file."""
        if ".." in Path(filename).parts or Path(filename).is_absolute():
            raise ConfigError(f"The encoder {self.name!r} refers to {filename!r}, which is outside its folder.")
        data = self._fetch(filename)
        is_own = filename == ADAPTER_CONFIG or (filename in TOKENIZER_PARTS and self._has("tokenizer_config.json"))
        if data is None and not is_own and self._base:
            data = self._base._fetch(filename)
        if data is not None and self._is_folder:
            self._digest.update(data)
        if data is not None and self._contents is not None:
            self._contents[filename] = data
        return data

    @cached_property
    def _adapter(self) -> dict[str, Any]:
        """The content of the model's PEFT adapter configuration, or {} if the model is not an adapter."""
        return dict(self.read_json(ADAPTER_CONFIG) or {})

    @cached_property
    def _base(self) -> ModelSource | None:
        """The `ModelSource` of a PEFT adapter's base model.

        It is None if the model is not an adapter, or if the adapter's folder also holds the base weights.
        """
        if not self._adapter or (self._has(CONFIG) and (self._has(WEIGHTS) or self._has(f"{WEIGHTS}.index.json"))):
            return None
        name = self._adapter.get("base_model_name_or_path") or ""
        try:
            if not (self._is_folder or HUB_NAME.fullmatch(name)):
                raise ConfigError("An adapter on the Hub must name a model on the Hub.")
            base = ModelSource(name, self._adapter.get("revision"))
            if base._adapter:
                raise ConfigError("A base model must not have an adapter of its own.")
        except ConfigError as e:
            raise ConfigError(
                f"The adapter {self.name!r} needs its base model {name!r}. {e} Correct base_model_name_or_path in "
                f"{ADAPTER_CONFIG}, or put the base model's files beside the adapter."
            ) from e
        return base

    def _has(self, filename: str) -> bool:
        if self._shipped is not None:
            return filename in self._shipped.files
        if self._store is not None:
            return self._store.exists(f"{self.name.rstrip('/')}/{filename}")
        return (self._folder / filename).is_file() if self._is_folder else self._hub.is_available(filename)

    def _open_store(self) -> Files:
        """Return the file system of a URL, or of an absolute path on Spark's default file system."""
        if re.match(r"/|[A-Za-z][\w+.-]*:/", self.name):
            files = open_session_filesystem(self.name)
            if files.exists(self.name):
                return files
        raise ConfigError(
            f"The encoder {self.name!r} must be an existing local folder, an existing folder on a store like "
            "'hdfs:///models/encoder', or a Hub name like 'owner/model'."
        )

    def _fetch(self, filename: str) -> bytes | None:
        if self._shipped is not None:
            return self._shipped.files.get(filename)
        if self._store is not None:
            return self._store.read_bytes(f"{self.name.rstrip('/')}/{filename}") if self._has(filename) else None
        path = self._folder / filename if self._is_folder else self._hub.download(filename)
        return path.read_bytes() if path is not None and path.is_file() else None

    def read_json(self, filename: str) -> Any:
        """Parse a JSON file, or return None if the model has no such file."""
        data = self.read(filename)
        try:
            return None if data is None else json.loads(data)
        except ValueError as e:
            raise self._build_corrupt_file_error(filename, e) from e

    def _read_added_json(self, filename: str) -> dict[str, Any]:
        """Parse an optional file that version 1 of the text preprocessing neither read, hashed nor downloaded."""
        is_available = self._has(filename) or (self._base and self._base._has(filename))
        return {} if self._skips_options or not is_available else dict(self.read_json(filename) or {})

    def _describe_offline_gaps(self) -> str:
        return f" {self._hub.describe_gaps()}" if self._hub.gaps else ""

    def _check_offline_gaps(self, config: dict[str, Any], has_modules: bool) -> None:
        """Raise ConfigError if the offline cache may lack files that affect a sentence-transformers model's output."""
        if self.stored_version or not any(name in OUTPUT_CONFIGS for name in self._hub.gaps):
            return
        has_no_head = any(name.endswith("Model") for name in config.get("architectures") or ())
        if has_no_head or EMBEDDING_NAME.search(self.name) or has_modules:
            raise ConfigError(
                f"Missing files may change the embeddings. {self._hub.describe_gaps()} If the model has no such files, "
                f"pass {str(self._hub.folder / 'snapshots' / self._hub.commit)!r} as its name."
            )

    def read_weights(self, *, folder: str = "") -> dict[str, Array]:
        """Read all floating-point tensors as float32, from one safetensors file or from several shards.

        `folder` is a prefix of the file name: a subfolder such as "2_Dense/", or "adapter_" for a PEFT adapter's
        weights.
        """
        if (data := self.read(folder + WEIGHTS)) is not None:
            return self._parse_weights(folder + WEIGHTS, data)
        if (index := self.read_json(f"{folder}{WEIGHTS}.index.json")) is None:
            raise ConfigError(
                f"The encoder {self.name!r} has no {folder}{WEIGHTS}. Pickled weights such as pytorch_model.bin are "
                "never loaded. Convert the model with its library's save_pretrained, and pass that folder."
                + self._describe_offline_gaps()
            )
        tensors = dict[str, Array]()
        for shard in sorted(set(index["weight_map"].values())):
            tensors |= self._parse_weights(shard, self.read(folder + shard) or b"")
        return tensors

    def _parse_weights(self, filename: str, data: bytes) -> dict[str, Array]:
        try:
            entries = deserialize(data)  # type: ignore[no-untyped-call]
        except SafetensorError as e:
            raise self._build_corrupt_file_error(filename, e) from e
        tensors = dict[str, Array]()
        for name, entry in entries:
            raw = entry.pop("data")  # so that the next tensors reuse its memory
            if entry["dtype"] == "BF16":  # the upper half of a float32
                values = np.left_shift(np.frombuffer(raw, "<u2"), 16, dtype=np.uint32).view(np.float32)
            elif entry["dtype"] in FLOAT_TYPES:
                values = np.frombuffer(raw, FLOAT_TYPES[entry["dtype"]]).astype(np.float32, copy=False)
            else:
                continue
            tensors[name] = values.reshape(entry["shape"])
        return tensors

    def _build_corrupt_file_error(self, filename: str, cause: Exception) -> ConfigError:
        is_cached = not self._is_folder and self._shipped is None
        fix = f"Delete {self._hub.folder} to download it again" if is_cached else "Copy or download it again"
        return ConfigError(f"{filename} of the encoder {self.name!r} is incomplete or damaged ({cause}). {fix}.")

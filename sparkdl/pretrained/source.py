"""Access to the files of a pretrained model, in a local folder or on the Hugging Face Hub."""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import re
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote

import numpy as np
from safetensors import SafetensorError, deserialize

from sparkdl._typing import Array
from sparkdl.errors import ConfigError, _require_package

__all__ = ["WEIGHTS", "ModelSource", "import_optional_module"]

WEIGHTS = "model.safetensors"
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
TIMEOUT_S = 30
FLOAT_TYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}


def import_optional_module(module: str) -> Any:
    """Import a module of the `pretrained` extra, or raise an error that says how to install it."""
    with _require_package("Pillow" if module.startswith("PIL") else module.partition(".")[0], "A pretrained encoder"):
        return importlib.import_module(module)


class ModelSource:
    """Reads a model's files on demand. All downloads come from the same commit.

    Args:
        name: A local folder, or else a model name on the Hub.
        revision: Branch, tag or commit on the Hub. It does not apply to a folder.
    """

    def __init__(self, name: str, revision: str | None) -> None:
        self.name, self._requested, self._digest = name, revision, hashlib.sha256()
        self._folder = Path(os.path.expanduser(name))
        self._local = bool(name) and self._folder.is_dir()
        if not self._local and not HUB_NAME.fullmatch(name):
            raise ConfigError(
                f"The encoder {name!r} must be an existing local folder or a Hub name like 'owner/model'."
            )

    @property
    def revision(self) -> str:
        """The Hub commit or, for a folder, a hash of the files read so far."""
        return f"sha256:{self._digest.hexdigest()}" if self._local else str(self._hub_file_listing["commit"])

    def read(self, filename: str) -> bytes | None:
        """Return a file's content, or None if the model has no such file."""
        if ".." in Path(filename).parts or Path(filename).is_absolute():
            raise ConfigError(f"The encoder {self.name!r} refers to {filename!r}, which is outside its folder.")
        path = self._folder / filename if self._local else self._download(filename)
        if path is None or not path.is_file():
            return None
        data = path.read_bytes()
        if self._local:
            self._digest.update(data)
        return data

    def read_json(self, filename: str) -> Any:
        """Parse a JSON file, or return None if the model has no such file."""
        data = self.read(filename)
        try:
            return None if data is None else json.loads(data)
        except ValueError as e:
            raise self._build_corrupt_file_error(filename, e) from e

    def read_weights(self) -> dict[str, Array]:
        """Read all floating-point tensors as float32, from one safetensors file or from several shards."""
        if (data := self.read(WEIGHTS)) is not None:
            return self._parse_weights(WEIGHTS, data)
        if (index := self.read_json(f"{WEIGHTS}.index.json")) is None:
            raise ConfigError(
                f"The encoder {self.name!r} has no {WEIGHTS}. Pickled weights such as pytorch_model.bin are never "
                "loaded. Convert the model with save_pretrained in transformers, and pass that folder."
            )
        tensors = dict[str, Array]()
        for shard in sorted(set(index["weight_map"].values())):
            tensors |= self._parse_weights(shard, self.read(shard) or b"")
        return tensors

    def _parse_weights(self, filename: str, data: bytes) -> dict[str, Array]:
        try:
            entries = deserialize(data)  # type: ignore[no-untyped-call]
        except SafetensorError as e:
            raise self._build_corrupt_file_error(filename, e) from e
        tensors = dict[str, Array]()
        for name, entry in entries:
            if entry["dtype"] == "BF16":  # the upper half of a float32
                values = (np.frombuffer(entry["data"], "<u2").astype(np.uint32) << 16).view(np.float32)
            elif entry["dtype"] in FLOAT_TYPES:
                values = np.frombuffer(entry["data"], FLOAT_TYPES[entry["dtype"]]).astype(np.float32, copy=False)
            else:
                continue
            tensors[name] = values.reshape(entry["shape"])
        return tensors

    def _build_corrupt_file_error(self, filename: str, cause: Exception) -> ConfigError:
        fix = "Copy or download it again" if self._local else f"Delete {self._folder.parents[1]} to download it again"
        return ConfigError(f"{filename} of the encoder {self.name!r} is incomplete or damaged ({cause}). {fix}.")

    @cached_property
    def _hub_file_listing(self) -> dict[str, Any]:
        """The model's commit and file names on the Hugging Face Hub, cached for later offline use.

        This listing decides whether a file exists. Download errors cannot decide that, because mirrors of the Hub
        report missing files in different ways.
        """
        hub, constants = import_optional_module("huggingface_hub"), import_optional_module("huggingface_hub.constants")
        key = quote(f"{self.name}@{self._requested or 'main'}", safe="")
        saved = Path(constants.HF_ASSETS_CACHE, "sparkdl", f"{key}.json")
        try:
            info = hub.HfApi().model_info(self.name, revision=self._requested, timeout=TIMEOUT_S)
        except Exception as e:  # the types of network errors depend on the version of huggingface_hub
            with suppress(OSError, ValueError):
                return dict(json.loads(saved.read_bytes()))
            raise self._build_download_error("the file list", e) from e
        listing = {"commit": info.sha, "files": [file.rfilename for file in info.siblings]}
        with suppress(OSError):  # the cache may be read-only
            saved.parent.mkdir(parents=True, exist_ok=True)
            saved.write_bytes(json.dumps(listing).encode())
        return listing

    def _download(self, filename: str) -> Path | None:
        if filename not in self._hub_file_listing["files"]:
            return None
        try:
            path = Path(
                import_optional_module("huggingface_hub").hf_hub_download(self.name, filename, revision=self.revision)
            )
        except Exception as e:
            raise self._build_download_error(filename, e) from e
        self._folder = path.parents[filename.count("/")]  # the cache's layout is snapshots/<commit>/<filename>
        return path

    def _build_download_error(self, filename: str, error: Exception) -> ConfigError:
        statuses = {getattr(getattr(e, "response", None), "status_code", None) for e in (error, error.__cause__)}
        if statuses & {401, 403, 404}:
            revision = f" at revision {self._requested!r}" if self._requested else ""
            return ConfigError(
                f"The encoder {self.name!r} is not a local folder and was not found on the Hugging Face Hub{revision}. "
                "Check the name, or set HF_TOKEN for a private or gated model."
            )
        return ConfigError(  # the cause's text may hold a signed URL
            f"Cannot download {filename} of the encoder {self.name!r} from the Hugging Face Hub "
            f"({type(error.__cause__ or error).__name__}). Check the driver's connection and disk space and try "
            "again, or pass a local folder with the model."
        )

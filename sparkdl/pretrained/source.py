"""Access to the files of a pretrained model, in a folder on any store or on the Hugging Face Hub."""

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
from sparkdl.errors import ConfigError, MissingDependencyError, _require_package
from sparkdl.pretrained._shipped import find_shipped_model
from sparkdl.storage._session import open_session_filesystem
from sparkdl.storage.files import Files

__all__ = ["WEIGHTS", "ModelSource", "import_optional_module"]

WEIGHTS = "model.safetensors"
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
TIMEOUT_S = 30
FLOAT_TYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2"}


def import_optional_module(module: str) -> Any:
    """Import a module of the `pretrained` extra, or raise an error that says how to install it."""
    with _require_package("Pillow" if module.startswith("PIL") else module.partition(".")[0], "A pretrained encoder"):
        library = importlib.import_module(module)
    if module == "tokenizers" and not library.__version__.startswith("0."):
        raise MissingDependencyError(
            f"A text encoder requires tokenizers 0.x; got {library.__version__}. Run pip install 'tokenizers<1'"
        )
    return library


class ModelSource:
    """Reads a model's files on demand. All downloads come from the same commit.

    Args:
        name: A local folder, a folder on a store, or else a model name on the Hub.
        revision: Branch, tag or commit on the Hub. It does not apply to a folder.
    """

    def __init__(self, name: str, revision: str | None, *, _contents: dict[str, bytes] | None = None) -> None:
        self.name = name
        self._requested = revision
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
        return str(self._hub_file_listing["commit"] if self._shipped is None else self._shipped.commit)

    def read(self, filename: str) -> bytes | None:
        """Return a file's content, or None if the model has no such file."""
        if ".." in Path(filename).parts or Path(filename).is_absolute():
            raise ConfigError(f"The encoder {self.name!r} refers to {filename!r}, which is outside its folder.")
        data = self._fetch(filename)
        if data is not None and self._is_folder:
            self._digest.update(data)
        if data is not None and self._contents is not None:
            self._contents[filename] = data
        return data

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
            url = f"{self.name.rstrip('/')}/{filename}"
            return self._store.read_bytes(url) if self._store.exists(url) else None
        path = self._folder / filename if self._is_folder else self._download(filename)
        return path.read_bytes() if path is not None and path.is_file() else None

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
        is_cached = not self._is_folder and self._shipped is None
        fix = f"Delete {self._folder.parents[1]} to download it again" if is_cached else "Copy or download it again"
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
            "again, or pass a folder with the model, on this machine or on shared storage such as HDFS."
        )

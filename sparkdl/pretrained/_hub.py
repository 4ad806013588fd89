"""Downloads from the Hugging Face Hub, and use of its cache without a connection."""

from __future__ import annotations

import errno
import json
import time
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote, urlsplit

from sparkdl.errors import ConfigError
from sparkdl.pretrained._extra import import_optional_module

MAX_TIMEOUT_S = 2_000_000  # 23 days; a socket's poll takes at most 2**31 milliseconds
# Like hf_hub_download, a request is retried only if the cache cannot answer instead.
ONE_ATTEMPT: dict[str, Any] = {"timeout": 10, "max_retries": 0}
RETRIES: dict[str, Any] = {"timeout": 60, "retry_on_status_codes": (408, 429, 500, 502, 503, 504)}
RETRY_WAITS_S = (1, 2, 4, 8)
CONFIG = "config.json"
ADAPTER_CONFIG = "adapter_config.json"
FIRST_FILES = (CONFIG, ADAPTER_CONFIG)  # every model has one of them
CACHE_ERRORS = (errno.EACCES, errno.EROFS, errno.ENOTDIR, errno.ENOSPC, errno.EDQUOT)


class HubModel:
    """The files of one commit of a model on the Hub.

    The Hub's listing decides whether a file exists. Download errors cannot decide that, because mirrors report missing
    files in different ways. The listing is saved for offline use. Without one, the cached files stand in for it.

    Attributes:
        gaps: The requested files that are not cached and may exist on the Hub, which cannot be asked.
    """

    def __init__(self, name: str, revision: str | None) -> None:
        self.name = name
        self.gaps = list[str]()
        self._requested = revision
        self._failure: Exception | None = None  # why the Hub cannot be asked

    @property
    def commit(self) -> str:
        """The commit that the requested revision refers to."""
        return str(self._listing["commit"])

    @property
    def folder(self) -> Path:
        """The model's folder in the cache."""
        return Path(_get_constants().HF_HUB_CACHE, f"models--{self.name.replace('/', '--')}")

    def is_available(self, filename: str) -> bool:
        """Return whether the file exists and can be had. Record it in `gaps` if only a connection could give it."""
        files = self._listing["files"]
        if files is not None and filename not in files:
            marker = self.folder / ".no_exist" / self.commit / filename  # so that a copy of the cache needs no listing
            with suppress(OSError):
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.touch()
        if files is not None and (filename not in files or self._failure is None):
            return filename in files
        if files is not None:
            with suppress(Exception):  # the listing had one attempt, and the Hub may have recovered
                import_optional_module("huggingface_hub").hf_hub_download(self.name, filename, revision=self.commit)
        cached = self._look_up(filename, self.commit)
        if cached is None and filename != ADAPTER_CONFIG:  # None is neither a path nor the marker of a missing file
            self.gaps.append(filename)
        return isinstance(cached, str)

    def download(self, filename: str) -> Path | None:
        """Return the file's path in the cache, or None if the model has no such file."""
        if not self.is_available(filename):
            if self._failure is not None and filename in (self._listing["files"] or ()):
                raise self._build_error(filename, self._failure) from self._failure
            return None
        if self._failure is not None:
            return Path(self._look_up(filename, self.commit))
        download = import_optional_module("huggingface_hub").hf_hub_download
        try:
            if filename in FIRST_FILES:
                # This records the branch's commit in the cache, which then works offline without the saved listing.
                with suppress(OSError):
                    download(self.name, filename, revision=self._requested)
            for wait_s in RETRY_WAITS_S:  # the client does not repeat a transfer after a server error
                try:
                    return Path(download(self.name, filename, revision=self.commit))
                except Exception as e:
                    if getattr(getattr(e, "response", None), "status_code", 0) < 500:
                        raise
                time.sleep(wait_s)
            return Path(download(self.name, filename, revision=self.commit))
        except Exception as e:
            raise self._build_error(filename, e) from e

    def describe_gaps(self) -> str:
        """Explain which files could not be looked for, and how to get them."""
        return (
            f"The Hugging Face Hub is offline or unreachable, and the cache of {self.name!r} lacks "
            f"{', '.join(self.gaps)}. Load the encoder once with a connection to complete the cache."
        )

    @cached_property
    def _listing(self) -> dict[str, Any]:
        """The model's commit, and its file names if they are known."""
        http = import_optional_module("huggingface_hub.utils")
        endpoint = urlsplit(_get_constants().ENDPOINT)
        # Each retry logs the URL, so a password goes separately.
        login = endpoint.username and (unquote(endpoint.username), unquote(endpoint.password or ""))
        url = f"{endpoint._replace(netloc=endpoint.netloc.rpartition('@')[2]).geturl()}/api/models/{self.name}"
        url += f"/revision/{quote(self._requested, safe='')}" if self._requested else ""
        cached = None
        with suppress(OSError, ValueError):
            cached = self._find_cached_listing()
        is_enough = cached and (cached["files"] or any(self.folder.glob(f"snapshots/{cached['commit']}/*.safetensors")))
        options = (ONE_ATTEMPT if is_enough else RETRIES) | ({"auth": login} if login else {})
        options["timeout"] = max(options["timeout"], _get_constants().HF_HUB_ETAG_TIMEOUT)
        try:  # HfApi.model_info would not wait out a rate limit
            response = http.http_backoff("GET", url, headers=http.build_hf_headers(), **options)
            http.hf_raise_for_status(response)
            info = response.json()
            listing = {"commit": info["sha"], "files": [file["rfilename"] for file in info["siblings"]]}
        except Exception as e:  # the types of network errors depend on the version of huggingface_hub
            self._failure = e
            if cached:
                return cached
            raise self._build_error("the file list", e) from e
        with suppress(OSError):  # the cache may be read-only
            for revision in (self._requested or "main", info["sha"]):
                saved = self._get_listing_path(revision)
                saved.parent.mkdir(parents=True, exist_ok=True)
                saved.write_bytes(json.dumps(listing).encode())
        return listing

    def _find_cached_listing(self) -> dict[str, Any] | None:
        revision = self._requested or "main"
        for saved_as in (revision, "main"):  # a cache may lack the listing under its commit
            with suppress(OSError, ValueError):
                listing = dict(json.loads(self._get_listing_path(saved_as).read_bytes()))
                if revision in (saved_as, listing["commit"]) and self._find_first_file(listing["commit"]):
                    return listing
        path = self._find_first_file(revision)
        return {"commit": Path(path).parent.name, "files": None} if path else None

    def _find_first_file(self, revision: str) -> str | None:
        return next((path for name in FIRST_FILES if isinstance(path := self._look_up(name, revision), str)), None)

    def _get_listing_path(self, revision: str) -> Path:
        return Path(_get_constants().HF_ASSETS_CACHE, "sparkdl", quote(f"{self.name}@{revision}", safe="") + ".json")

    def _look_up(self, filename: str, revision: str) -> Any:
        return import_optional_module("huggingface_hub").try_to_load_from_cache(self.name, filename, revision=revision)

    def _build_error(self, filename: str, error: Exception) -> ConfigError:
        causes = (error, error.__cause__)
        revision = f" at revision {self._requested!r}" if self._requested else ""
        status = max(getattr(getattr(e, "response", None), "status_code", 0) for e in causes)
        is_listed = self._failure is None
        if type(error).__name__ == "GatedRepoError" or (status in (401, 403) and is_listed):
            return ConfigError(
                f"The model {self.name!r} is gated, and the Hugging Face Hub denies access (HTTP {status}). Accept its "
                "terms on its page, and set HF_TOKEN to a token of that account that may read gated models."
            )
        if status in (401, 403, 404):
            return ConfigError(
                f"The encoder {self.name!r} is not a local folder and was not found on the Hugging Face Hub{revision}. "
                "Check the name, or set HF_TOKEN for a private or gated model."
            )
        problem = f"Cannot download {filename} of the encoder {self.name!r}{revision} from the Hugging Face Hub"
        alternative = "or pass a folder with the model, on this machine or on shared storage such as HDFS."
        if status:
            reason = "a rate limit. Set HF_TOKEN for a higher one, try" if status == 429 else "an error. Try"
            return ConfigError(f"{problem}, which answers HTTP {status}, {reason} again later, {alternative}")
        cache = _get_constants().HF_HUB_CACHE
        if local := next((e for e in causes if isinstance(e, OSError) and e.errno in CACHE_ERRORS), None):
            return ConfigError(
                f"{problem}, because {local.filename or cache} cannot be used ({local.strerror}). Set HF_HOME to a "
                f"writable folder with free space on the driver, {alternative}"
            )
        if _get_constants().HF_HUB_OFFLINE:
            return ConfigError(
                f"{problem}, because HF_HUB_OFFLINE is set, and {cache} has no copy. Load the encoder once without "
                f"HF_HUB_OFFLINE, set HF_HOME to a cache that has it, {alternative}"
            )
        return ConfigError(  # the cause's text may hold a signed URL
            f"{problem} ({type(error.__cause__ or error).__name__}). Check the driver's connection and try again, "
            + alternative
        )


def _get_constants() -> Any:
    """Return `huggingface_hub.constants`, after capping its `HF_HUB_ETAG_TIMEOUT` in place.

    The global value must be changed because the library's downloads ignore a timeout argument.
    """
    constants = import_optional_module("huggingface_hub.constants")
    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT_S)
    return constants

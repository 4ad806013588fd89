"""A published model version."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Version:
    """A published model version.

    Attributes:
        name: Zero-padded version number, such as "000012".
        folder: Folder with the version's files.
        about: Contents of `version.json`, including `as_of`, `parent`, `config` and `evaluation`.
    """

    name: str
    folder: str
    about: Mapping[str, Any] = field(repr=False)  # a stored version may hold credentials

    @property
    def model_path(self) -> str:
        """Path of the model folder, for `sparkdl.load`."""
        return posixpath.join(self.folder, "model")

    @property
    def parent(self) -> str | None:
        """Name of the version that this one was fine-tuned from, or None if it was trained from scratch."""
        return self.about.get("parent")

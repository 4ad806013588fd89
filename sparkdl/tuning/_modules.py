"""Import of the PyTorch modules of a search's trials."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

from sparkdl._typing import Label
from sparkdl.api.training._modules import Adapted, import_network_and_loss
from sparkdl.api.training.settings import FitSettings
from sparkdl.data import DataSpec


class ModuleCache:
    """Imports each distinct module once. The lock is needed because `torch.export` is not thread-safe."""

    def __init__(self, data: Any, spec: DataSpec, classes: Sequence[Label] | None) -> None:
        self._data = data
        self._spec = spec
        self._classes = classes
        self._imported: dict[str, Adapted] = {}
        self._lock = threading.Lock()

    def get_or_import(self, settings: FitSettings) -> Adapted:
        """Import the network of a trial, whose settings name a module or a factory with its arguments."""
        key = f"{settings.net!r} {settings.training.seed}"
        with self._lock:
            if key not in self._imported:
                self._imported[key] = import_network_and_loss(self._data, self._spec, settings, self._classes)
            return self._imported[key]

"""Import of the PyTorch modules of a search's trials."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sparkdl._base.typing import Label
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.arguments.torch.modules import Adapted, find_factory, import_network_and_loss
from sparkdl.nn.torch_types import is_torch_module


class ModuleCache:
    """Imports each distinct module once, with the arguments of the first call. `torch.export` is not thread-safe."""

    def __init__(self, *, is_plain: bool = False) -> None:
        self._import = partial(import_network_and_loss, is_plain=is_plain)
        self._arguments: tuple[Any, DataSpec, Sequence[Label] | None, Any] | None = None
        self._imported: dict[str, Adapted] = {}
        self._lock = threading.Lock()

    def import_first(
        self, data: Any, spec: DataSpec, settings: FitSettings, classes: Sequence[Label] | None
    ) -> Adapted:
        """Do the work of `import_network_and_loss`, and remember the arguments."""
        self._arguments = data, spec, classes, settings.loss
        return self.get_or_import(settings)

    def get_or_import(self, settings: FitSettings) -> Adapted:
        """Import the network of a trial, whose settings name a module or a factory with its arguments."""
        assert self._arguments is not None
        data, spec, classes, loss = self._arguments  # the loss of the settings has been converted already
        key = f"{settings.net!r} {settings.training.seed}"
        with self._lock:
            # The search's own settings lack the searched arguments, without which a factory may build no module.
            if self._imported and not is_torch_module(settings.net) and find_factory(settings.net, classes) is None:
                return next(iter(self._imported.values()))
            if key not in self._imported:
                self._imported[key] = self._import(data, spec, replace(settings, loss=loss), classes)
            return self._imported[key]

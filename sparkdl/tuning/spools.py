"""The data of a search as shards, prepared once for all trials that want them prepared in the same way."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from sparkdl.api.sources import Master, spooled
from sparkdl.api.training.resume import Start
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataSpec, Placement

__all__ = ["Spools"]


class Spools:
    """A context in which data lie as shards, for as many ways of preparing them as trials ask for.

    workers: that share the rows of a trial. start: the weights that trials start from, whose classes and scaling stay.
    """

    def __init__(
        self,
        data: Any,
        valid: Any = None,
        classes: Sequence[Any] | None = None,
        start: Start | None = None,
        workers: int = 1,
        master: Master = "threads",
    ) -> None:
        self.data, self.held_out, self.workers = data, valid is not None, workers
        self._given: dict[str, Any] = {"valid": valid, "workers": workers, "master": master}
        self._classes, self._start = classes, start or Start({})
        self._found: list[tuple[Any, tuple[Backend, Shards]]] = []
        self._stack, self._lock = ExitStack(), threading.Lock()

    def of(self, spec: DataSpec, placement: Callable[[int], Placement], copy: int = 0) -> tuple[Backend, Shards]:
        """The shards of these rows for a mode, and the backend on which they lie. Another `copy` has its own.

        placement: from the number of workers, which of them reads which rows.

        Errors: those of `fit` for data that cannot be trained on.
        """
        wanted = spec, placement(self.workers), copy
        with self._lock:
            for key, found in self._found:
                if key == wanted:
                    return found
            labels, preprocess = self._start.labels(self._classes), self._start.preprocess(spec.dtype)
            known: dict[str, Any] = {"labels": labels, "preprocess": preprocess, "placement": placement}
            made = self._stack.enter_context(spooled(self.data, self._start.spec(spec), **known, **self._given))
            self._found.append((wanted, made))
            return made

    def __enter__(self) -> Spools:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

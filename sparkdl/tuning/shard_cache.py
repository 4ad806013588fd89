"""Cache the preprocessed data files that hyperparameter trials share."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any

from sparkdl.api.sources import Master, broadcast, create_backend
from sparkdl.backends import Backend, Shards
from sparkdl.columns.decided import Columns
from sparkdl.data import Placement
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.arguments.request import FitRequest
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.shards.dataset import add_statistics, open_examples
from sparkdl.strategies.copies import drop_needless_spreading
from sparkdl.tasks.registry import choose_task

if TYPE_CHECKING:
    import pandas as pd
    from pyspark.sql import DataFrame

    from sparkdl.read.source.frames import ArrowStream

type TrainingData = DataFrame | pd.DataFrame | ArrowStream | str | os.PathLike[str]


class ShardCache(AbstractContextManager["ShardCache"]):
    """Context manager that writes a dataset to shard files and shares the files between trials.

    The data is written once for each distinct preprocessing and assignment of rows to workers.

    Args:
        request: The fit that the trials vary. It supplies the data, the classes and the recipe.
        start: The pretrained model to start from, whose classes and feature scaling are reused.
        workers: Number of workers per trial.
        master: The local backend, "threads" or "processes".
        shares_columns: Whether all trials have the same [data] section, so that their columns are decided once.

    Attributes:
        columns: Those decisions, once they are made or restored.
    """

    def __init__(
        self,
        request: FitRequest,
        start: StartingPoint,
        workers: int,
        master: Master,
        *,
        shares_columns: bool,
    ) -> None:
        self.request = request
        self.columns: Columns | None = None
        self._shares_columns = shares_columns
        self._start = start
        self._workers = workers
        self._master = master
        self._cache: list[tuple[Any, tuple[Backend, Shards]]] = []
        self._stack = ExitStack()
        self._lock = threading.Lock()

    def get_or_materialize(
        self, spec: DataSpec, placement: Callable[[int], Placement], copy_index: int = 0
    ) -> tuple[Backend, Shards]:
        """Return a trial's execution backend and preprocessed data shards, writing the shard files on first use.

        Args:
            spec: The feature and label columns and their preprocessing.
            placement: Maps the number of workers to the assignment of rows to workers.
            copy_index: Index of a separate copy, for trials that cannot share shards.
        """
        ranks = placement(self._workers)
        cache_key = spec, spec.crop_area, choose_task(spec, None).to_json(), ranks, copy_index
        with self._lock:
            for key, cached in self._cache:
                if key == cache_key:
                    return cached
            opened = open_examples(self.request, spec, self._start, self._stack, [], self.columns)
            source, final, columns = opened
            self.columns = columns if self._shares_columns else None
            backend = create_backend(source, self._workers, self._master)
            shards = self._stack.enter_context(source.write_shards(final, ranks, broadcast))
            add_statistics(self.request, shards, backend, self._start)
            if drop_needless_spreading(ranks, shards, backend).spreads_copies:
                clustered = shards
                shards = backend.spread(clustered, ranks)
                self._stack.callback(shards.delete)
                clustered.delete()
            self._cache.append((cache_key, (backend, shards)))
            return backend, shards

    def __exit__(self, *_: object) -> None:
        self._stack.close()

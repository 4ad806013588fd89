"""Cache the preprocessed data files that hyperparameter trials share."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any, TypeAlias

from sparkdl.api.sources import Master, broadcast, create_backend
from sparkdl.api.training.copies import drop_needless_spreading
from sparkdl.api.training.dataset import open_examples
from sparkdl.api.training.later_rows import mark_later_rows
from sparkdl.api.training.recipes.base import Recipe
from sparkdl.api.training.resume import StartingPoint
from sparkdl.api.training.target_statistics import add_target_statistics
from sparkdl.backends import Backend, Shards
from sparkdl.compiled.precision import Precision
from sparkdl.data import DataSpec, Placement
from sparkdl.data.source.base import Source
from sparkdl.defaults.columns import Inference
from sparkdl.tasks.registry import choose_task

if TYPE_CHECKING:
    import pandas as pd
    from pyspark.sql import DataFrame

    from sparkdl.data.source.frames import ArrowStream

TrainingData: TypeAlias = "DataFrame | pd.DataFrame | ArrowStream | str | os.PathLike[str]"


class ShardCache(AbstractContextManager["ShardCache"]):
    """Context manager that writes a dataset to shard files and shares the files between trials.

    The data is written once for each distinct preprocessing and assignment of rows to workers.

    Args:
        data: Training data.
        valid: Separate validation data.
        classes: All labels in index order, if the data may lack some.
        start: The pretrained model to start from, whose classes and feature scaling are reused.
        workers: Number of workers per trial.
        master: The local backend, "threads" or "processes".
        detect_text: Whether new models detect free text and sparse vector columns.
        infer_kinds: Whether new models detect identifiers, and numbers and times that are written as strings.
        marks_ambiguous: Whether such a guess keeps both readings of the column.
        choose_holdout: Whether text and images get their own default validation split.
        precision: The precision in which frozen encoders compute.
        adds_statistics: Whether new models get target statistics where they help.
        reads_units: Whether new models also find amounts, durations, times of day and periods.
        recipe: Describes and measures images, lists and vectors.
    """

    def __init__(
        self,
        data: Source,
        valid: Source | None = None,
        classes: Sequence[Any] | None = None,
        start: StartingPoint | None = None,
        workers: int = 1,
        master: Master = "threads",
        *,
        detect_text: bool = False,
        infer_kinds: bool = False,
        marks_ambiguous: bool = False,
        choose_holdout: bool = False,
        precision: Precision = "float32",
        adds_statistics: bool = False,
        reads_units: bool = False,
        recipe: Recipe | None = None,
    ) -> None:
        self.data = data
        self.held_out = valid is not None
        self.workers = workers
        self.valid = valid
        self.classes = classes
        self.infers_kinds = infer_kinds and (start is None or start.is_from_scratch)
        self.marks_ambiguous = marks_ambiguous
        self.adds_statistics = adds_statistics
        self.reads_units = reads_units
        self._master = master
        self._recipe = recipe
        self._precision = precision
        self._start = start or StartingPoint({})
        self._inference = Inference(detect_text, infer_kinds, marks_ambiguous, choose_holdout, reads_units=reads_units)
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
        ranks = placement(self.workers)
        cache_key = spec, spec.crop_area, choose_task(spec, None).to_json(), ranks, copy_index
        with self._lock:
            for key, cached in self._cache:
                if key == cache_key:
                    return cached
            source, final = open_examples(
                self.data,
                self.valid,
                spec,
                self._start,
                self.classes,
                self._inference,
                self._stack,
                precision=self._precision,
                recipe=self._recipe,
            )
            backend = create_backend(self.data, self.workers, self._master)
            shards = self._stack.enter_context(source.write_shards(final, ranks, broadcast))
            add_target_statistics(shards, backend, self._start, self.adds_statistics)
            mark_later_rows(shards, backend, self._start, self.adds_statistics)
            if self._recipe is not None:
                self._recipe.profile_inputs(shards, backend)
            if drop_needless_spreading(ranks, shards, backend).spreads_copies:
                clustered = shards
                shards = backend.spread(clustered, ranks)
                self._stack.callback(shards.delete)
                clustered.delete()
            self._cache.append((cache_key, (backend, shards)))
            return backend, shards

    def __exit__(self, *_: object) -> None:
        self._stack.close()

"""The recipe of the networks "anomaly" and "autoencoder"."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sparkdl.api.importing.column_types import describe_columns
from sparkdl.api.sources import expand_vector_features_in_spec
from sparkdl.data.spec import DataSpec
from sparkdl.fitting.recipes.from_task import TaskRecipe
from sparkdl.guesses.allowed import DEFAULT_NETWORK


class DenoisingRecipe(TaskRecipe):
    """The recipe for a denoising autoencoder, which reconstructs the columns of a table."""

    guesses = DEFAULT_NETWORK - {"text", "statistics", "ambiguous"}

    def expand_features(self, data: Any, spec: DataSpec) -> DataSpec:
        """Also split the only feature if it is a column of numeric arrays."""
        spec = expand_vector_features_in_spec(data, spec)
        name = spec.features[0]
        if len(spec.features) > 1 or spec.columns or spec.entries:
            return spec
        (column,) = describe_columns(data, spec, [name], {})
        if len(column.shape) != 1:
            return spec
        entries = tuple(f"{name}[{i}]" for i in range(column.shape[0]))
        return replace(spec, features=entries, entries={name: entries})

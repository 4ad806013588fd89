"""Embeddings from a trained model, and access to its pretrained encoders."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.scoring import OutputColumns, Scorer
from sparkdl.api.sources import is_spark_frame
from sparkdl.errors import ConfigError
from sparkdl.fields import check_choice
from sparkdl.nn.layers.encoders import _find_column_encoders
from sparkdl.nn.transforms.features import remove_head
from sparkdl.storage.tensors import select_and_strip_prefix

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

    from sparkdl.pretrained import Encoder

__all__ = ["embed", "get_encoder"]


def embed(scorer: Scorer, data: Any, column: str, output_types: str) -> DataFrame | Array:
    """Compute each row's embedding by running the network without its output layer. See `TrainedModel.embed`."""
    check_choice("embed", "output_types", output_types, ("ml", "plain"))
    outputs = OutputColumns(column, "", plain_types=output_types == "plain")
    extractor = Scorer(*remove_head(scorer.model, scorer.params), replace(scorer.data, labels=None), outputs)
    if is_spark_frame(data):
        from sparkdl.api.inference.spark import transform

        return transform(data, extractor)
    rows = convert_prediction_input(data, scorer.data)
    return extractor.predict_array(rows) if isinstance(rows, np.ndarray) else extractor.predict(rows)


def get_encoder(scorer: Scorer, column: str | None) -> Encoder:
    """Return the pretrained encoder of a text or image column, including any fine-tuning of its weights."""
    encoders = scorer.data.encoders
    model = scorer.model
    if not encoders:
        raise ConfigError("This model has no column with a pretrained encoder. For row embeddings, call embed instead.")
    if column is None and len(encoders) == 1:
        (column,) = encoders
    if column is None or column not in encoders:
        raise ConfigError(f"column must be one of the columns with an encoder, {list(encoders)}; got {column!r}.")
    if encoders[column].weights:
        return encoders[column]
    prefix, _ = _find_column_encoders(model.net, scorer.data.shape)[column]
    weights = select_and_strip_prefix(prefix, {**model.layout.view_by_name(scorer.params), **model.layout.constants})
    return encoders[column].with_weights(weights)._with_named_prompts(scorer._task._name_prompts(scorer.data))

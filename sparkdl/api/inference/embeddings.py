"""Embeddings and reconstructions from a trained model, and access to its pretrained encoders."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from sparkdl._base.fields import check_choice
from sparkdl._base.typing import Array
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.scoring import Scorer
from sparkdl.errors import ConfigError
from sparkdl.nn.layers.encoders import find_column_encoders
from sparkdl.read.source.frames import convert_like, is_spark_frame
from sparkdl.storage.tensors import select_and_strip_prefix
from sparkdl.tasks import OutputColumns
from sparkdl.tasks.lifecycle import Network

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

    from sparkdl.pretrained import Encoder


RESTORED = "__sparkdl_restored"


def embed(scorer: Scorer, data: Any, column: str, output_types: str) -> DataFrame | Array:
    """Compute each row's embedding by running the network without its output layer. See `TrainedModel.embed`."""
    check_choice("embed", "output_types", output_types, ("ml", "plain"))
    extractor = create_extractor(scorer, OutputColumns(column, "", plain_types=output_types == "plain"))
    if is_spark_frame(data):
        from sparkdl.api.inference.spark import transform

        return transform(data, extractor)
    return extractor.predict(convert_prediction_input(data, scorer.data))


def create_extractor(scorer: Scorer, outputs: OutputColumns) -> Scorer:
    """Return a scorer whose predictions are the embeddings."""
    return Scorer(*scorer.bound_task.build_extractor(Network(scorer.model, scorer.params), scorer.data), outputs)


def reconstruct(scorer: Scorer, data: Any) -> Any:
    """Restore the feature columns with an autoencoder. See `TrainedModel.reconstruct`."""
    scorer.bound_task.require_reconstruction()
    scorer = replace(scorer, outputs=OutputColumns(RESTORED))
    if is_spark_frame(data):
        from sparkdl.api.inference.spark import transform

        return transform(data, scorer).select(f"{RESTORED}.*")
    rows = convert_prediction_input(data, scorer.data)
    if isinstance(rows, np.ndarray):
        return scorer.predict(rows)
    schema = pa.schema(list(scorer.arrow_schema.field("prediction").type))
    parts = (scored.field("prediction").flatten() for scored in scorer.score_batches(rows))
    table = pa.Table.from_batches([pa.record_batch(columns, schema=schema) for columns in parts], schema)
    result = convert_like(table, data)
    return result if result is table else result.set_axis(data.index)


def get_encoder(scorer: Scorer, column: str | None) -> Encoder:
    """Return a column's pretrained encoder with its fine-tuned weights, including any hidden layer of the head."""
    encoders = scorer.data.encoders
    model = scorer.model
    if not encoders:
        raise ConfigError("This model has no column with a pretrained encoder. For row embeddings, call embed instead.")
    if column is None and (len(encoders) == 1 or all(encoder.head for encoder in encoders.values())):
        column = next(iter(encoders))
    if column is None or column not in encoders:
        raise ConfigError(f"column must be one of the columns with an encoder, {list(encoders)}; got {column!r}.")
    if encoders[column].weights:
        return encoders[column].unquantized()
    prefix, _ = find_column_encoders(model.net, scorer.data.shape)[column]
    weights = select_and_strip_prefix(prefix, {**model.layout.view_by_name(scorer.params), **model.layout.constants})
    return encoders[column].with_weights(weights).with_named_prompts(scorer.bound_task.name_prompts(scorer.data))

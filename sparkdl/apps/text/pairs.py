"""Text pairs: one encoder learns to embed each query near its positive, and far from the other rows' texts."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np
import pyarrow as pa

from sparkdl import nn
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.data import DataInfo, Text
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn.losses.contrastive import ABSENT
from sparkdl.read.io.normalize import trim_and_mask_missing
from sparkdl.tasks.base import Task
from sparkdl.tasks.decoders import Decoder, ValueDecoder
from sparkdl.train.metrics import MatchAccuracy

DEFAULT_ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
ID_BYTES = 6  # float64 holds such integers exactly


class TextPairs(Task):
    """Fine-tunes a text encoder. The features are the query, the positive and any hard negatives, in that order."""

    name = "text_pairs"
    default_loss = nn.InBatchContrastive()
    primary_metric = MatchAccuracy()
    needs_label = False
    feature_kinds = ("text", "category")  # short texts look like categories

    def accepts_loss(self, loss: nn.Loss) -> bool:
        return isinstance(loss, nn.InBatchContrastive)

    def adapt_spec(self, spec: DataSpec, has_validation_set: bool) -> DataSpec:
        if len(spec.features) < 2:
            raise ConfigError(
                f"The task {self.name!r} needs at least two text columns; got {list(spec.features)}. List the query, "
                "the positive and any hard negatives in data.features, in that order."
            )
        columns: dict[str, Text] = {}
        previous = None
        for name in spec.features:
            kind = spec.columns.get(name, previous)
            if not (isinstance(kind, Text) and kind.is_fine_tuned):
                raise ConfigError(
                    f"The task {self.name!r} needs text columns with an encoder to fine-tune; column {name!r} has "
                    f'{kind!r}. In data.columns, give it kind "text", an encoder, and tune "lora" or "full".'
                )
            if previous is not None and _identify_encoder(kind) != _identify_encoder(previous):
                raise ConfigError(
                    f"The columns of the task {self.name!r} share one encoder, but column {name!r} has the encoder, "
                    f"revision and tune {_identify_encoder(kind)} instead of {_identify_encoder(previous)}. Make them "
                    "equal."
                )
            columns[name] = previous = kind
        return replace(spec, columns=columns, standardize_target=False)

    def make_targets(self, rows: pa.RecordBatch, spec: DataSpec) -> pa.RecordBatch:
        ids = {}
        for position, name in enumerate(spec.features):
            texts = trim_and_mask_missing(get_decoded_column(rows, name), spec.missing).to_pylist()
            absent = None if position < 2 else ABSENT  # only hard negatives are optional
            ids[name] = pa.array([_hash_text(text) if text else absent for text in texts], pa.int64())
        return pa.record_batch(ids)

    def build_network(self, data: DataInfo) -> nn.Layer:
        assert isinstance(data.shape, Inputs)
        first, *others = data.spec.features
        kind = data.spec.columns[first]
        assert isinstance(kind, Text)
        encoder = data.encoders[first]
        owner = nn.Node(f"{first.replace('/', '_')}_encoder", first, kind.build_layer())
        nodes = [owner, *(nn.Node(f"{owner.name}_{i}", name, shares=owner.name) for i, name in enumerate(others, 1))]
        graph = nn.Graph(nodes, [node.name for node in nodes], data.shape.parts)
        return nn.Sequential([graph, nn.Reshape((len(nodes), encoder.dim))])

    def create_decoder(self, loss: nn.Loss, data: DataInfo, shape: Shape) -> Decoder:
        return ValueDecoder(shape)

    def predict_baseline(self, loss: nn.Loss, data: DataInfo, y: Array, w: Array) -> Array:
        return np.empty(0)

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        query, positive = data.spec.features[:2]
        return f"scores how well {positive!r} matches {query!r}"

    def suggest_column_kinds(self, features: Sequence[str]) -> dict[str, dict[str, Any]]:
        return {features[0]: {"kind": "text", "encoder": DEFAULT_ENCODER, "tune": "full"}}

    def name_prompts(self, data: DataInfo) -> dict[str, str]:
        query, positive = (cast(Text, data.spec.columns[name]).get_tokenizer() for name in data.spec.features[:2])
        return {"query": query.prompt, "document": positive.prompt}

    def encode_targets(self, y: Array, data: DataInfo) -> tuple[Array, Array]:
        return y, np.ones(len(y), bool)  # float32 would merge IDs


def _identify_encoder(kind: Text) -> tuple[str, str, str]:
    return kind.encoder, kind.revision, kind.tune


def _hash_text(text: str) -> int:
    return 1 + int.from_bytes(hashlib.blake2b(text.encode(), digest_size=ID_BYTES).digest(), "little")


TEXT_PAIRS = TextPairs()

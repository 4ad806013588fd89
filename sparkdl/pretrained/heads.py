"""The task heads of transformers' classifiers and taggers: their layers, their tensors and their labels.

A head's hidden layer belongs to the encoder. Its last layer is the output layer of the model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array, Label
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.pretrained.architectures import Config, Layout, TensorMapping
from sparkdl.pretrained.registry import get_family

CLASS_SUFFIXES = {"texts": "SequenceClassification", "words": "TokenClassification", "images": "ImageClassification"}
TYPED_LABELS = "sparkdl_labels"  # in config.json, because id2label turns numbers and Booleans into strings
SINGLE_LABEL = "single_label_classification"  # like the next two, a `problem_type`
MULTI_LABEL = "multi_label_classification"
REGRESSION = "regression"
INITIAL_STD = 0.02  # of a head's layer that the checkpoint lacks


class OutputLayer(NamedTuple):
    """The weights W (D, K) and the bias b (K,) of a head's last layer, with the K labels and the `problem_type`."""

    W: Array
    b: Array
    labels: tuple[Label, ...]
    problem: str | None


def find_head(config: Config) -> str | None:
    """Return what the model of a config.json classifies: "texts", "words" or "images", or None without such a head."""
    classes = tuple(config.get("architectures") or ())
    return next((head for head, suffix in CLASS_SUFFIXES.items() if any(c.endswith(suffix) for c in classes)), None)


def get_layout(config: Config, head: str) -> Layout | None:
    """Return the `Layout` of a family's task head, or None if `head` is empty or the family has no classifier."""
    classifier = get_family(config).classifier
    if not head or classifier is None:
        return None
    layout = classifier(config)
    return (layout if layout.serves_taggers else Layout())._replace(pooling="none") if head == "words" else layout


def add_head(body: nn.Layer, layout: Layout) -> Any:
    """Return the encoder with the pooling and the hidden layer of a head."""
    if not isinstance(body, PackedTransformer):
        return body
    layers = [nn.Dense(body.width, bias=layout.has_bias), layout.activation, *[body.norm_layer] * bool(layout.norm)]
    return replace(body, pooling=layout.pooling, head=nn.Sequential(layers) if layout.hidden else None)


def map_hidden_layer(layout: Layout) -> list[TensorMapping]:
    """Map the parameters of a head's hidden layer, if any, to their tensors."""
    mappings = [TensorMapping("head/dense_0/W", (f"{layout.hidden}.weight",), (1, 0))]
    if layout.has_bias:
        mappings.append(TensorMapping("head/dense_0/b", (f"{layout.hidden}.bias",)))
    if layout.norm:
        mappings.append(TensorMapping("head/layer_norm_2/gamma", (f"{layout.norm}.weight",)))
    return mappings if layout.hidden else []


def read_output_layer(config: Config, head: str, tensors: dict[str, Array]) -> OutputLayer | None:
    """Return the checkpoint's output layer, or None if the checkpoint has no task head of the type `head`.

    In that case, if the new head needs a hidden layer that `tensors` lacks, initial weights for that layer are added to
    `tensors` in place.
    """
    if (layout := get_layout(config, head)) is None:
        return None
    if find_head(config) != head:
        if layout.hidden and f"{layout.hidden}.weight" not in tensors:
            width = get_family(config).build(config)[0].width
            W = np.random.default_rng(0).normal(0, INITIAL_STD, (width, width))
            initial = {"W": W, "b": np.zeros(width), "gamma": np.ones(width)}
            for name, (source,), *_ in map_hidden_layer(layout):
                tensors[source] = initial[name.rpartition("/")[2]].astype(np.float32)
        return None
    if f"{layout.output}.weight" not in tensors:
        raise InvalidValueError(f"the weights lack {layout.output}.weight, which the head in config.json requires")
    W = tensors[f"{layout.output}.weight"].T
    labels = _read_labels(config, W.shape[1])
    return OutputLayer(W, tensors[f"{layout.output}.bias"], labels, config.get("problem_type"))


def describe_head(config: Config, head: str, output: OutputLayer) -> dict[str, Any]:
    """Return the config.json of a model with this head."""
    names = list(map(str, output.labels))
    given = config.get("id2label", {})
    if len(given) == len(names) and _read_labels(config, len(names)) == output.labels:  # which restores repeated names
        names = [given.get(str(i), name) for i, name in enumerate(names)]
    family = get_family(config).model_class.removesuffix("Model")
    kept = {key: value for key, value in config.items() if key not in ("num_labels", "_num_labels")}
    labels: dict[str, Any] = {"id2label": dict(enumerate(names)), "label2id": {name: i for i, name in enumerate(names)}}
    labels[TYPED_LABELS] = output.labels
    return kept | labels | {"architectures": [f"{family}For{CLASS_SUFFIXES[head]}"], "problem_type": output.problem}


def name_tensors(config: Config, layout: Layout, body: Mapping[str, Array], output: OutputLayer) -> dict[str, Array]:
    """Return the tensors of the encoder and of the output layer, by their names in a model with this head."""
    prefix = get_family(config).prefix
    outside = [mapping.sources[0] for mapping in map_hidden_layer(layout) if not layout.is_in_encoder]
    named = {name if name in outside else prefix + name: value for name, value in body.items()}
    return named | {f"{layout.output}.weight": np.ascontiguousarray(output.W.T), f"{layout.output}.bias": output.b}


def _read_labels(config: Config, count: int) -> tuple[Label, ...]:
    """Return the class names, or the indices if the names are placeholders. A repeated name gets its index."""
    given = config.get("id2label", {})  # of another head if an adapter has replaced that
    names = [str(given.get(str(i), f"LABEL_{i}") if len(given) == count else i) for i in range(count)]
    if list(map(str, config.get(TYPED_LABELS, ()))) == names:
        return tuple(config[TYPED_LABELS])
    if all(name in (f"LABEL_{i}", str(i)) for i, name in enumerate(names)):
        return tuple(range(count))
    counts = Counter(names)
    return tuple(name if counts[name] == 1 else f"{name} ({i})" for i, name in enumerate(names))

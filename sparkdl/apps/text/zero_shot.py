"""Classifiers of texts that need only the names of their classes.

A model for natural language inference (NLI) scores how strongly a text entails a sentence about each class (Yin et al.
2019). An embedding model scores the cosine similarity between the text and that sentence.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array, Label
from sparkdl.api.inference.open_columns import PAIR
from sparkdl.api.model import TrainedModel
from sparkdl.apps.text.hub_models import assemble_classifier, describe_classifier, load_finished_model
from sparkdl.apps.text.networks import build_named_model
from sparkdl.columns.text.encoders import load_encoders
from sparkdl.data import DataSpec, Text
from sparkdl.errors import ConfigError
from sparkdl.nn.layers.encoders import find_encoders
from sparkdl.nn.transforms.features import find_linear_head
from sparkdl.pretrained.encoder import Encoder
from sparkdl.pretrained.heads import MULTI_LABEL, SINGLE_LABEL, find_head
from sparkdl.pretrained.loading import read_model_config
from sparkdl.pretrained.registry import get_family
from sparkdl.storage.tensors import select_and_strip_prefix

NLI_TEMPLATE = "This example is {}."  # that of transformers
# Unrelated texts have a cosine of about 0.1 in MiniLM, and 0.75 in E5. Their logit is `LOGIT_RANGE` below that of equal
# texts, which is near the best log loss of both models on intents and on sentiment.
UNRELATED = ("a train station", "the price of coffee", "she won the match", "software update", "heavy rain tomorrow")
LOGIT_RANGE = 18.0
EXAMPLES = '"facebook/bart-large-mnli" or "sentence-transformers/all-MiniLM-L6-v2"'


def load_zero_shot_model(
    name: str,
    features: Any,
    label: str | None,
    *,
    classes: Any,
    template: str | None,
    multi_label: bool,
    revision: str,
    max_length: int,
    prompt_format: str | None,
) -> TrainedModel:
    """Build a classifier from an NLI model or an embedding model. `from_pretrained` describes the arguments."""
    spec = DataSpec(features or PAIR[:1], label or "label", missing=("",))
    if len(spec.features) > 1:
        raise ConfigError(f"With classes, a model reads one column of texts; got {list(spec.features)}. Name one.")
    config = read_model_config(name, revision, call="from_pretrained")
    names = {int(i): str(each).lower() for i, each in config.get("id2label", {}).items()}
    entailment = next((i for i, each in names.items() if each.startswith("entail")), None)
    is_nli = find_head(config) == "texts" and entailment is not None
    if not is_nli and (find_head(config) or get_family(config).modality != "text"):
        raise ConfigError(
            f'classes needs an NLI model with the label "entailment", or an embedding model of texts; got {name!r}. '
            f"Omit classes, or choose a model such as {EXAMPLES}."
        )
    sentences = _write_sentences(classes, (NLI_TEMPLATE if is_nli else "{}") if template is None else template)
    problem = MULTI_LABEL if multi_label or len(sentences) == 1 else SINGLE_LABEL
    if problem == MULTI_LABEL and not is_nli:
        raise ConfigError(
            f"The embedding model {name!r} can only choose one of several classes; got multi_label=True or one class. "
            'Use an NLI model, such as "facebook/bart-large-mnli".'
        )
    if is_nli:
        pairs = load_finished_model(name, PAIR, label, revision, max_length, prompt_format)
        return _build_entailment_model(pairs, spec, sentences, cast(int, entailment), problem)
    if prompt_format:
        raise ConfigError(f"prompt_format needs a language model; got {name!r}. Omit it.")
    kind = Text(name, "full", revision, max_length=max_length)
    return _build_similarity_model(load_encoders(replace(spec, columns={spec.features[0]: kind})), sentences)


def _write_sentences(classes: Any, template: Any) -> dict[Label, str]:
    """Return the sentence of each class. `classes` lists the labels, or maps them to their descriptions."""
    if isinstance(classes, str | bytes) or not isinstance(classes, Iterable):
        raise ConfigError(f'classes must list the labels, as in ["sports", "politics"]; got {classes!r}.')
    labels = [each.item() if isinstance(each, np.generic) else each for each in classes]
    if {*map(type, labels)} not in ({str}, {int}, {bool}, {float}):
        raise ConfigError(f"classes must hold at least one label, all strings or all numbers; got {labels!r:.200}.")
    descriptions = list(classes.values()) if isinstance(classes, Mapping) else labels
    if not all(isinstance(each, str) and each.strip() for each in descriptions):
        raise ConfigError(f'Each class needs words, as in {{0: "sports", 1: "politics"}}; got {descriptions!r:.200}.')
    if repeated := [each for each, count in Counter(descriptions).items() if count > 1]:
        raise ConfigError(f"classes must be distinct; got {repeated[0]!r} twice. Remove one.")
    try:
        is_filled = template.format("a") != template.format("b")
    except AttributeError, LookupError, ValueError:
        is_filled = False
    if not is_filled:
        raise ConfigError(f"template must have one {{}} for the class, as in {NLI_TEMPLATE!r}; got {template!r}.")
    return {each: template.format(description) for each, description in zip(labels, descriptions, strict=True)}


def _build_entailment_model(
    pairs: TrainedModel, spec: DataSpec, sentences: Mapping[Label, str], entailment: int, problem: str
) -> TrainedModel:
    """Convert an NLI classifier of pairs. As in transformers, a tag's logit is entailment minus contradiction."""
    kind = cast(Text, pairs.data.spec.columns[PAIR[0]])
    tokenizer = kind.get_tokenizer()
    reader: Any = cast(nn.Sequential, pairs.model.net).layers[0]
    sign = -1 if getattr(reader.body, "segments", False) else 1
    encoded = ([token + 1 for token in tokenizer.encode_whole(each).ids[1:]] for each in sentences.values())
    hypotheses = tuple((*ids[-1:] * reader.separators, *(sign * token for token in ids)) for ids in encoded)
    if (longest := max(map(len, hypotheses))) + 2 > reader.length:
        raise ConfigError(
            f"The template and a class must leave room for a text; got {longest} of {reader.length} tokens. Shorten "
            "them, or raise max_length."
        )
    net = nn.HypothesisScorer(reader.body, reader.length, hypotheses, tokenizer.truncation_side == "left")
    old = pairs.model.layout.view_by_name(pairs.params)
    (prefix,) = find_encoders(pairs.model.net, pairs.model.in_shape)
    weights = {f"body/{key}": value for key, value in select_and_strip_prefix(prefix, old).items()}
    for key in ("W", "b"):
        outputs = old[f"{find_linear_head(pairs.model.net)}{key}"]
        contradiction = outputs[..., [0 if entailment else -1]] if problem == MULTI_LABEL else 0
        weights[f"score/{key}"] = outputs[..., [entailment]] - contradiction
    loss, info = describe_classifier(replace(spec, columns={spec.features[0]: kind}), tuple(sentences), problem)
    return assemble_classifier(net, loss, info, weights)


def _build_similarity_model(spec: DataSpec, sentences: Mapping[Label, str]) -> TrainedModel:
    """Put a dense layer on a unit-length embedding. Its weights are the embeddings of the sentences."""
    (column,) = spec.features
    kind = cast(Text, spec.columns[column])
    encoder = kind.get_encoder()
    encoder = replace(encoder, net=replace(cast(nn.TextEncoder, encoder.net), normalize=True))
    spec = replace(spec, columns={column: kind.with_encoder(encoder)})
    loss, info = describe_classifier(spec, tuple(sentences), SINGLE_LABEL)
    net = build_named_model(info, info.shape, len(sentences))
    (prefix,) = find_encoders(net, info.shape)
    weights = {prefix + key: value for key, value in encoder.weights.items()}
    output = {"W": _embed_classes(encoder, sentences.values()).T, "b": np.zeros(len(sentences))}
    weights |= {f"{find_linear_head(net)}{key}": value for key, value in output.items()}
    return assemble_classifier(net, loss, info, weights)


def _embed_classes(encoder: Encoder, sentences: Iterable[str]) -> Array:
    """Return the scaled embeddings (K, D) of K classes, less their mean, which a softmax ignores."""
    distance = encoder.encode(UNRELATED).var(axis=0, ddof=1).sum()  # of unit vectors, 1 minus their mean cosine
    classes = encoder.encode(list(sentences))
    return np.asarray(LOGIT_RANGE / max(distance, 1e-3) * (classes - classes.mean(axis=0)))

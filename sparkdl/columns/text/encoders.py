"""Loading, storing and restoring the pretrained encoders of text and image columns, on the driver."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, cast

from sparkdl._base.device_jobs import ScoringOptions
from sparkdl._base.devices import Device
from sparkdl._base.images import PixelRange
from sparkdl._base.typing import Array
from sparkdl.columns.conventions.chats import HISTORY, SYSTEM_NAMES
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.audio import Audio
from sparkdl.columns.kinds.base import Kind
from sparkdl.columns.kinds.chat import Chat, ChatPart
from sparkdl.columns.kinds.pretrained import Image, PretrainedFeatureEncoder, PretrainedKind, Text, select_pretrained
from sparkdl.columns.kinds.speech import Speech
from sparkdl.columns.kinds.tagged_text import TaggedText
from sparkdl.compiled.precision import Precision
from sparkdl.data.info import DataInfo
from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.spec import GENERATION, DataSpec, forbids_cropping
from sparkdl.errors import ConfigError

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder
    from sparkdl.pretrained.images import ImageProcessor

KINDS_BY_MODALITY: dict[str, type[PretrainedKind]] = {kind.modality: kind for kind in (Text, Image, Audio, Chat)}
MODEL_INPUTS = {
    "text": "one column of texts or words, or two for pairs of texts",
    "image": "one column of images",
    "audio": "one column of recordings",
    "chat": "prompts or chats",
}


class EncoderLoadError(ConfigError):
    """The files of a column's pretrained model are missing or unusable."""


def list_pretrained_features(info: DataInfo) -> list[PretrainedFeatureEncoder]:
    """Return the features that use a pretrained encoder, in input order."""
    features = info.preprocess.features if isinstance(info.preprocess, TableEncoder) else ()
    return [feature for feature in features if isinstance(feature, PretrainedFeatureEncoder)]


def is_finished(info: DataInfo) -> bool:
    """Return whether `info` describes a pretrained model that sparkdl has not trained or fine-tuned."""
    return not info.train_counts and bool(list_pretrained_features(info))


def choose_model_task(spec: DataSpec, name: str, options: Mapping[str, Any]) -> DataSpec:
    """Return the spec with the task "generation" if `name` is a language model, and the spec names no other task."""
    from sparkdl.pretrained.loading import read_architecture

    stored = next((kind for kind in select_pretrained(spec.columns).values() if kind.head), None)
    if spec.task_name or (spec.target == "values" and stored is None):
        return spec
    is_chat = (stored or read_architecture(name, options.get("revision") or "")).modality == "chat"
    return replace(spec, task=GENERATION) if is_chat or isinstance(stored, Speech) else spec


def declare_model_columns(spec: DataSpec, name: str, options: Mapping[str, Any]) -> DataSpec:
    """Return the spec whose features the pretrained model `name` reads. `options` are arguments of their kind.

    Raises:
        ConfigError: If the model cannot be found, or the features or the options do not suit it.
    """
    from sparkdl.pretrained.loading import read_architecture

    spec = choose_model_task(spec, name, options)
    stored = next(iter(select_pretrained(spec.columns).values()), None)
    given: dict[str, Any] = {"encoder": str(name), "head": True}
    given |= {key: value for key, value in options.items() if value}
    if stored is not None and stored.head and stored.encoder == name:
        given = {field.name: getattr(stored, field.name) for field in fields(stored)} | given
        kind = KINDS_BY_MODALITY[stored.modality]
    elif any(not isinstance(each, PretrainedKind) or each.encoder for each in spec.columns.values()):
        raise ConfigError(
            f"The network {name!r} decides how its columns are read; got data.columns for {', '.join(spec.columns)}. "
            'Remove data.columns, or use the network "tabular" with the model as the encoder of a column.'
        )
    else:
        architecture = read_architecture(name, given.get("revision", ""))
        kind = KINDS_BY_MODALITY[architecture.modality]
        given.setdefault("tune", "lora" if architecture.takes_lora else "full")
    if kind is Audio and spec.has_answers:
        kind = Speech
    if spec.has_answers != (kind in (Chat, Speech)):
        raise ConfigError(
            f'A language model has the task "generation", which no other model has; got {name!r} with the task '
            f"{spec.shown_task or 'classification'!r}. Omit the task, or choose another model."
        )
    inputs = MODEL_INPUTS[kind.modality]
    unsuited = given.keys() - {field.name for field in fields(kind)}
    if unsuited or (kind is not Chat and len(spec.features) > (2 if kind is Text and not spec.has_steps else 1)):
        problem = f"model.{min(unsuited)}" if unsuited else f"the features {list(spec.features)}"
        raise ConfigError(
            f"{name!r} reads {inputs}; got {problem}. Remove what does not apply. To combine columns of several kinds, "
            'use the network "tabular" with the model as the encoder of a column.'
        )
    if kind is Chat:
        columns = join_chat_columns(spec.features, Chat(**given))
        return replace(spec, features=tuple(columns), columns=columns)
    declared = (TaggedText if spec.has_steps and kind is Text else kind)(**given)
    return replace(spec, columns=dict.fromkeys(spec.features, declared))


def join_chat_columns(features: Sequence[str], chat: Chat) -> dict[str, Kind]:
    """Return the kinds of a language model's columns: `chat` for the prompts, and then the parts that it joins."""
    first, *others = sorted(features, key=lambda feature: feature.lower() in (*SYSTEM_NAMES, HISTORY))
    joining = replace(chat, joined=tuple(others))
    joining = joining.with_encoder(chat.get_encoder()) if chat.is_loaded else joining
    return {first: joining, **dict.fromkeys(others, ChatPart())}


def load_encoders(spec: DataSpec, *, is_finished: bool = False) -> DataSpec:
    """Load the pretrained encoders that a data spec names, and return a spec with the encoders attached.

    A network that `is_finished` will not be trained. Raise ConfigError if an encoder cannot be loaded.
    """
    loaded: dict[Kind, PretrainedKind] = {}  # columns with equal kinds share one encoder
    for name, kind in select_pretrained(spec.columns).items():
        if not kind.is_loaded and kind not in loaded:
            encoder = _load_column_encoder(name, kind, kind.revision)
            loaded[kind] = kind.with_encoder(encoder if is_finished else _adapt_processor(encoder, spec))
            loaded[kind].get_encoder().warn_of_dropped_head()
    return replace(spec, columns={name: loaded.get(k, k) for name, k in spec.columns.items()}) if loaded else spec


def add_pixel_ranges(spec: DataSpec, choose_range: Callable[[str], PixelRange | None]) -> DataSpec:
    """Return a copy of `spec` in which each image encoder without a pixel range gets `choose_range(column)`."""
    changed = {}
    for name, kind in spec.columns.items():
        if isinstance(kind, Image) and kind.crop_view.pixel_range is None and (span := choose_range(name)):
            encoder = kind.get_encoder()
            processor = replace(cast("ImageProcessor", encoder.processor), pixel_range=span)
            changed[name] = kind.with_encoder(replace(encoder, processor=processor))
    return replace(spec, columns={**spec.columns, **changed}) if changed else spec


def set_column_precision(spec: DataSpec, precision: Precision) -> DataSpec:
    """Return a spec whose encoders, which must be loaded, compute in this precision."""
    changed = {
        name: kind.with_encoder(replace(kind.get_encoder(), precision=precision))
        for name, kind in select_pretrained(spec.columns).items()
        if kind.get_encoder().precision != precision
    }
    return replace(spec, columns={**spec.columns, **changed}) if changed else spec


def set_encoder_precision(info: DataInfo, precision: Precision) -> DataInfo:
    """Return the dataset description with loaded encoders that compute in this precision."""
    encoders = {f.column.name: f.kind.get_encoder() for f in list_pretrained_features(info) if f.kind.is_loaded}
    changed = {
        name: replace(each, precision=precision) for name, each in encoders.items() if each.precision != precision
    }
    return _attach_pretrained_encoders(info, changed)


def set_encoder_device(
    info: DataInfo, device: Device, options: ScoringOptions | None = None, *, only_frozen: bool = False
) -> DataInfo:
    """Return the dataset description with loaded encoders that score on this device, or without `options` on CPUs."""
    wanted: Any = {"device": "cpu" if options is None else device, "_scoring": options or ScoringOptions()}
    features = (f for f in list_pretrained_features(info) if f.kind.is_loaded and (f.kind.is_frozen or not only_frozen))
    encoders = {f.column.name: f.kind.get_encoder() for f in features}
    changed = {n: replace(each, **wanted) for n, each in encoders.items() if not wanted.items() <= vars(each).items()}
    return _attach_pretrained_encoders(info, changed)


def set_frozen_column_device(spec: DataSpec, device: Device, options: ScoringOptions) -> DataSpec:
    """Return a spec whose frozen encoders, which must be loaded, embed on this device."""
    frozen = {name: kind for name, kind in select_pretrained(spec.columns).items() if kind.is_frozen}
    moved = {n: k.with_encoder(replace(k.get_encoder(), device=device, _scoring=options)) for n, k in frozen.items()}
    return replace(spec, columns={**spec.columns, **moved})


def quantize_frozen_encoders(info: DataInfo) -> DataInfo:
    """Return the dataset description with int8 weights in the encoders that are not part of the network."""
    frozen = {f.column.name: f.kind.get_encoder() for f in list_pretrained_features(info) if f.kind.is_frozen}
    quantized = {name: replace(each.quantized(), _exact=each.unquantized()) for name, each in frozen.items()}
    return _attach_pretrained_encoders(info, quantized)


def set_generation_options(info: DataInfo, options: Mapping[str, Any]) -> DataInfo:
    """Return a copy of `info` in which `options` replace the generation arguments of the `Chat` or `Speech` column."""
    if not info.spec.has_answers:
        raise ConfigError("with_generation needs a language model; this model generates no text. Call predict.")
    kind = info.spec.columns[info.spec.features[0]]
    if unsuited := options.keys() - {field.name for field in fields(kind)}:
        raise ConfigError(f"{min(unsuited)} needs a model that transcribes speech, such as Whisper. Omit it.")
    return _attach_pretrained_encoders(info, info.encoders, **options)


def encoders_to_tensors(info: DataInfo) -> dict[str, Array]:
    """Serialize the pretrained encoders as tensors to save with a model. Names start with the encoder's index."""
    kept = drop_fine_tuned_encoder_weights(info).encoders.values()
    by_encoder = [encoder.to_tensors() for encoder in kept]
    return {f"{number}/{name}": tensor for number, own in enumerate(by_encoder) for name, tensor in own.items()}


def restore_encoders(info: DataInfo, tensors: Mapping[str, Array] | None) -> DataInfo:
    """Attach the pretrained encoders to a DataInfo that was loaded from JSON.

    Args:
        info: The stored description.
        tensors: Output of `encoders_to_tensors`. None reloads the recorded revisions, since checkpoints omit encoders.

    Raises:
        ConfigError: If an encoder cannot be loaded, or has changed.
        ModelFormatError: If the tensors are invalid.
    """
    encoders = {}
    for number, feature in enumerate(list_pretrained_features(info)):
        name = feature.column.name
        if tensors is None:
            encoder = _load_column_encoder(name, feature.kind, feature.revision, feature.tokenizer_version)
        else:
            encoder = _load_encoder_from_tensors(number, tensors)
        if encoder.revision != feature.revision:
            raise ConfigError(
                f"Column {name!r} was trained with revision {feature.revision} of {feature.kind.encoder}, but the "
                f"encoder now has revision {encoder.revision}. Restore its files, or train from scratch."
            )
        encoders[name] = feature._restore_processor(encoder) if tensors is None else encoder
    return _attach_pretrained_encoders(info, encoders)


def find_model_type(name: str, tensors: Mapping[str, Array]) -> str:
    """Return the `model_type` of the pretrained model `name` in the output of `encoders_to_tensors`, or else ""."""
    records = (json.loads(value.tobytes()) for key, value in tensors.items() if re.fullmatch(r"\d+/description", key))
    if (record := next((each for each in records if each["name"] == name), None)) is None:
        return ""
    from sparkdl.pretrained.registry import get_family

    return get_family(record["configs"]["config.json"]).model_type


def drop_fine_tuned_encoder_weights(info: DataInfo) -> DataInfo:
    """Return the dataset description without the original weights of its fine-tuned pretrained encoders.

    The model's own parameters hold the current weights of these encoders.
    """
    tuned = (feature for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned)
    encoders = {feature.column.name: feature.kind.get_encoder().without_weights() for feature in tuned}
    return _attach_pretrained_encoders(info, encoders)


def drop_unread_weights(packing: RowStorageSpec) -> RowStorageSpec:
    """Return the description of the rows without the weights of fine-tuned encoders, which reading does not use."""

    def drop(kind: Kind) -> Kind:
        if isinstance(kind, PretrainedKind) and kind.is_fine_tuned and kind.is_loaded:
            return kind.with_encoder(kind.get_encoder().without_weights())
        return kind

    spec = replace(packing.spec, columns={name: drop(kind) for name, kind in packing.spec.columns.items()})
    table = tuple(replace(column, kind=drop(column.kind)) for column in packing.features.table)
    return replace(packing, spec=spec, features=replace(packing.features, table=table))


def _load_column_encoder(column: str, column_kind: PretrainedKind, revision: str, version: int = 0) -> Encoder:
    """Load a column's pretrained encoder. `version` is the tokenizer version that a checkpoint recorded, or 0."""
    from sparkdl.pretrained.loading import load_from_source
    from sparkdl.pretrained.source import ModelSource

    try:
        source = ModelSource(column_kind.encoder, revision or None, _skips_options=version == 1)
        source.stored_version = version
        encoder = load_from_source(source, **column_kind._get_load_options())
    except ConfigError as e:
        raise EncoderLoadError(str(e)) from e
    if encoder.modality != (expected := column_kind.modality):
        raise ConfigError(
            f'Column {column!r} has the kind "{expected}", but {column_kind.encoder} encodes {encoder.modality} '
            "data. Choose another encoder."
        )
    encoder.to_finetuning_layer(column_kind.tune)  # rejects an unsupported way of tuning before the data is read
    return encoder


def _adapt_processor(encoder: Encoder, spec: DataSpec) -> Encoder:
    """Give an image encoder the spec's pixel range, and remove its center crop if the label rules out cropping."""
    from sparkdl.pretrained.images import ImageProcessor

    if not isinstance(processor := encoder.processor, ImageProcessor):
        return encoder
    shorter_side = None if forbids_cropping(spec) else processor.shorter_side
    round_offset = processor.round_offset and not encoder.head  # an exported network must crop as transformers does
    processor = replace(processor, shorter_side=shorter_side, pixel_range=spec.pixel_range, round_offset=round_offset)
    return replace(encoder, processor=processor)


def _load_encoder_from_tensors(encoder_index: int, tensors: Mapping[str, Array]) -> Encoder:
    from sparkdl.pretrained import Encoder

    prefix = f"{encoder_index}/"
    return Encoder.from_tensors({k.removeprefix(prefix): t for k, t in tensors.items() if k.startswith(prefix)})


def _attach_pretrained_encoders(info: DataInfo, encoders: Mapping[str, Encoder], **options: Any) -> DataInfo:
    """Return a copy of the dataset description whose columns have these encoders, and kinds with these `options`."""
    if not encoders or not isinstance(info.preprocess, TableEncoder):
        return info
    features, kinds = list(info.preprocess.features), dict(info.spec.columns)
    for i, feature in enumerate(features):
        if isinstance(feature, PretrainedFeatureEncoder) and (name := feature.column.name) in encoders:
            kinds[name] = replace(feature.kind, **options).with_encoder(encoders[name])
            features[i] = replace(feature, column=replace(feature.column, kind=kinds[name]))
    preprocess = replace(info.preprocess, features=tuple(features))
    return replace(info, spec=replace(info.spec, columns=kinds), preprocess=preprocess)


def list_finetuned_encoders(info: DataInfo) -> list[Encoder]:
    """Return the pretrained text and image encoders that are fine-tuned with the network, in column order."""
    return [feature.kind.get_encoder() for feature in list_pretrained_features(info) if feature.kind.is_fine_tuned]

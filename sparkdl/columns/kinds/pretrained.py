"""The column kinds of text and images, which can use a pretrained encoder."""

from __future__ import annotations

import itertools
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import TYPE_CHECKING, Any, Literal, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.device_jobs import map_on_cores
from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.inputs import Input
from sparkdl._base.limits import MAX_RESIZED_SIDE, check_limit
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.columns.text.ngrams import SPACING, fold_text, hash_ngrams, join_words
from sparkdl.columns.text.values import Payloads, VariableLengthKind
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.payloads import keeps_file, pack_original, unpack_image
from sparkdl.columns.vision.ranges import check_pixel_range
from sparkdl.columns.vision.values import describe_image_value, holds_image_files, load_image_value
from sparkdl.columns.vision.views import ImageView, measure_source
from sparkdl.data.stats.invalid_rows import NOT_AN_IMAGE, InvalidRowCollector
from sparkdl.errors import ConfigError, DataError, InvalidValueError
from sparkdl.read.io.arrow import fits_int64, is_spark_image_type, is_text
from sparkdl.read.io.normalize import to_numpy_vector, trim_and_mask_missing

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder
    from sparkdl.pretrained.images import ImageProcessor
    from sparkdl.pretrained.tokenizer import Tokenizer

ALL_WORDS = 1 << 31  # more than any string holds
CHARS_PER_TOKEN = 64  # text is cut to this many characters per allowed token before it is tokenized
HALVED = "the encoder reads less than half of the text in column {!r}."
CHUNK_BYTES = 1 << 16  # text that is split or hashed at once; the temporary arrays are about 100 times larger
DERIVED = {"is_derived": True}  # marks the options that only stored models have


@dataclass(frozen=True)
class PretrainedKind(VariableLengthKind):
    """Base class of the column types that can use a pretrained encoder: Text and Image.

    The driver attaches the loaded encoder to this object, which is then sent to the workers. The loaded encoder is not
    a dataclass field, so comparisons and JSON ignore it.
    """

    encoder: str = ""
    tune: Literal["frozen", "lora", "full"] = "frozen"
    revision: str = ""
    head: bool = field(default=False, kw_only=True)
    lora_rank: int = field(default=0, kw_only=True, metadata=NATURAL)
    # Whether a stored language model or tagger finds its answers or words in the tokens of the whole text.
    _reads_whole_text: bool = field(default=False, kw_only=True, repr=False, compare=False, metadata=DERIVED)

    modality = "text"  # of the encoders that the kind takes
    _tuned_dtype = "uint8"  # of the stored inputs of a fine-tuned encoder

    def __post_init__(self) -> None:
        super().__post_init__()
        object.__setattr__(self, "encoder", os.fspath(self.encoder))
        if self.lora_rank and self.tune != "lora":
            raise InvalidValueError(f'lora_rank needs tune="lora"; got tune={self.tune!r}. Remove one of the two.')
        if not self.encoder and (self.is_fine_tuned or self.revision):
            raise InvalidValueError(
                "The Text and Image arguments tune and revision apply to a pretrained model, but none is set. "
                "Name one in encoder, as a Hugging Face model name or a local folder."
            )

    @property
    def is_fine_tuned(self) -> bool:
        """Whether the column's pretrained encoder is fine-tuned with the network instead of being frozen."""
        return self.tune != "frozen"

    @property
    def is_frozen(self) -> bool:
        """Whether the column uses a pretrained encoder with fixed weights, applied once while reading the data."""
        return bool(self.encoder) and not self.is_fine_tuned

    @property
    def token_bytes(self) -> int:
        return np.dtype(self._tuned_dtype).itemsize if self.is_fine_tuned and self.modality != "image" else 0

    @property
    def is_loaded(self) -> bool:
        """Whether the pretrained encoder has been loaded and attached to this column type."""
        return "_loaded" in vars(self)

    def with_encoder(self, encoder: Encoder) -> Self:
        """Return a copy of this column type with the loaded pretrained encoder attached."""
        new = replace(self)
        vars(new)["_loaded"] = encoder
        return new

    def get_encoder(self) -> Encoder:
        """Return the loaded encoder, or raise ConfigError if there is none."""
        if not self.is_loaded:
            raise ConfigError(
                f"The pretrained encoder {self.encoder!r} is not loaded. Obtain the model from sparkdl.fit or "
                "sparkdl.load, which load its encoders."
            )
        encoder: Encoder = vars(self)["_loaded"]
        return encoder

    def build_layer(self) -> Any:
        """Return the loaded encoder's network as the layer that a fit trains.

        :meta private:
        """
        layer: Any = self.get_encoder().to_finetuning_layer(self.tune)
        if self.lora_rank and self.modality == "image":
            return replace(layer, body=replace(layer.body, lora_rank=self.lora_rank))
        return replace(layer, lora_rank=self.lora_rank) if self.lora_rank else layer

    def unpack_payload(self, payload: bytes) -> Array:
        """Return the flat embedding, token IDs or pixels of a stored value."""
        return np.frombuffer(payload, "float32" if self.is_frozen else self._tuned_dtype)

    def _get_load_options(self) -> dict[str, Any]:
        """Return further arguments for `sparkdl.pretrained.load`."""
        return {}

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        if not self.encoder:
            return NgramFeatureEncoder(column, stats.truncated)
        encoder = self.get_encoder()
        if self.is_fine_tuned:
            return PretrainedFeatureEncoder(column, encoder.revision, list(encoder.in_shape), stats.truncated)
        spread, magnitude = (float(np.sqrt(np.mean(v**2))) for v in (stats.std, stats.mean))
        scale = spread if spread > 1e-4 * magnitude else 1.0  # a constant column varies only by rounding errors
        mean = stats.mean.tolist()
        return PretrainedFeatureEncoder(column, encoder.revision, [encoder.dim], stats.truncated, mean, scale)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return (PretrainedFeatureEncoder if self.encoder else NgramFeatureEncoder)(column, **state)


@dataclass(frozen=True)
class Text(PretrainedKind):
    """Free text in any script, encoded as hashed word and character n-grams or by a pretrained model.

    Null and blank strings are missing values.

    A column of strings without a declared kind is read as text in two cases, judged by its first 1,000 rows: the
    strings average at least 4 words and 80 % are distinct, or they average at least 8 words and 30 % are distinct. In a
    model that `fit` has created, the markers of `DataSpec.missing`, such as "NA", are read as blank texts.

    Args:
        encoder: Hugging Face model name or local folder. Without it, n-grams are used and nothing is downloaded.
        tune: "frozen" encodes each row once. "lora" trains small adapters in the encoder, and "full" all its weights.
        revision: Branch, tag or commit of the encoder. Defaults to the latest.
        max_length: Number of tokens to keep. 0 means the whole text for n-grams and for a frozen encoder, which
            averages over windows, and otherwise the encoder's limit. A warning counts the truncated rows. If most rows
            would lose over half their text, a supervised fit from scratch raises an error unless `max_length` is set.
        hash: Number of hash buckets for n-grams.
        dim: Embedding dimension of n-grams. 0 lets the network choose.
        prompt: Text that the encoder reads before each value, such as "query: " for E5. Defaults to the encoder's
            default prompt, if it has one. "" adds none.
        head: Whether the encoder pools as transformers' classifier does. `fit` sets it if the pretrained model is the
            whole network, instead of one column's encoder.
        lora_rank: Rank of the adapters. 0 means 8, or 32 in a tagger.
    """

    max_length: int = field(default=0, metadata=NATURAL)
    hash: int = field(default=1 << 17, metadata=COUNT)
    dim: int = field(default=0, metadata=NATURAL)
    prompt: str | None = field(default=None, kw_only=True)
    # The words that a stored model's n-grams read if `max_length` is 0.
    _default_words: int = field(default=0, kw_only=True, repr=False, compare=False, metadata=DERIVED)
    # Whether a stored model's frozen encoder truncates texts if `max_length` is 0.
    _reads_one_window: bool = field(default=False, kw_only=True, repr=False, compare=False, metadata=DERIVED)

    _tuned_dtype = "int32"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.prompt and not self.encoder:
            raise InvalidValueError(
                f"The Text argument prompt applies to a pretrained model, but none is set; got {self.prompt!r}. Name "
                "one in encoder, or remove prompt."
            )

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        feature = super().fit(column, stats)
        if isinstance(feature, PretrainedFeatureEncoder):
            return replace(feature, tokenizer_version=self.get_tokenizer().version)
        return feature

    def unpack_payload(self, payload: bytes) -> Array:
        if self.head and self.is_loaded and not payload:  # transformers reads the special tokens of a blank text
            return self.get_tokenizer().split_words("").ids
        return super().unpack_payload(payload)

    def get_tokenizer(self) -> Tokenizer:
        return cast("Tokenizer", self.get_encoder().processor)

    def _get_load_options(self) -> dict[str, Any]:
        return {"max_length": self.max_length or None, "prompt": self.prompt, "head": "texts" * self.head}

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if is_text(arrow_type) or fits_int64(arrow_type):
            return "text"
        raise base.build_type_error(name, arrow_type, "strings")

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    @property
    def _limit(self) -> int:
        return self.get_encoder().in_shape[0] if self.encoder else self.max_length or self._default_words or ALL_WORDS

    def count_truncated(
        self, name: str, values: Payloads, others: Sequence[Payloads], problems: InvalidRowCollector
    ) -> None:
        is_cut = values.truncated
        if self.head and len(others) == 1:  # a pair shares the limit, and its longer text is cut
            own, other = (np.array(list(map(len, each.identities))) // 4 for each in (values, *others))
            separators, _ = self.get_tokenizer().describe_pairs()
            is_cut = is_cut | ((own >= other) & (other > 2) & (own + other - 2 + separators > self._limit))
        if rows := int(np.count_nonzero(is_cut)):
            limit = f"{self._limit:,} {'tokens' if self.encoder else 'words'}"
            problems.truncated[f"column {name!r} is truncated to fit the model's max_length of {limit}."] += rows

    def check_cuts(self, name: str, notices: Mapping[str, int], rows: int) -> None:
        """Raise DataError if `max_length` is omitted, and most of the `rows` texts would lose over half their text."""
        if self.encoder and not self.max_length and 2 * (count := notices.get(HALVED.format(name), 0)) > rows:
            key = "model" if self.head else f"data.columns.{name}"
            raise DataError(
                f"{self.encoder} reads only {self._limit:,} tokens, but {count:,} of {rows:,} texts in column {name!r} "
                f"are over twice as long. To learn from that part of each text, set {key}.max_length = {self._limit}. "
                "To read whole texts, use n-grams, a frozen encoder or one with a longer context."
            )

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        limit = self._limit
        full = trim_and_mask_missing(values, missing).fill_null("")
        if self.is_frozen and not (self.max_length or self._reads_one_window):
            return self._embed_windows(full.to_pylist())
        keeps_end = self.encoder and self.get_tokenizer().truncation_side == "left"
        kept = (-CHARS_PER_TOKEN * limit,) if keeps_end else (0, CHARS_PER_TOKEN * limit)
        texts = pc.utf8_slice_codeunits(full, *kept).to_pylist()
        result = self._tokenize_or_embed(texts) if self.encoder else _serialize_normalized_words(texts, limit)
        if self.encoder and not self.max_length and np.any(result.truncated):
            halves = [texts[i][: len(texts[i]) // 2] for i in np.flatnonzero(result.truncated)]
            tokens = self.get_tokenizer().tokenize(halves, cores=self.get_encoder().device_cores)
            if rows := int(tokens.truncated.sum()):
                problems.truncated[HALVED.format(name)] += rows
        was_cut = to_numpy_vector(pc.utf8_length(full), np.int64) > CHARS_PER_TOKEN * limit
        return result._replace(truncated=result.truncated | was_cut)

    def _embed_windows(self, texts: Sequence[str]) -> Payloads:
        """Embed whole texts. A long one gets the mean of its windows, weighted by their token counts."""
        from sparkdl.pretrained.windows import Windows

        tokenizer = self.get_tokenizer()
        splitter = Windows(tokenizer, tokenizer.count_tokens, self._limit, CHARS_PER_TOKEN * self._limit, overlap=0)
        parts = [[text] for text in texts]
        for i in np.flatnonzero(tokenizer.tokenize(texts, cores=self.get_encoder().device_cores).truncated).tolist():
            parts[i] = [texts[i][start:end] for start, end in splitter.find(texts[i])]
        windows = self._tokenize_or_embed([*itertools.chain.from_iterable(parts)])
        rows = [*itertools.starmap(slice, itertools.pairwise(itertools.accumulate(map(len, parts), initial=0)))]
        payloads = [_average_vectors(windows.payloads[row], windows.identities[row]) for row in rows]
        return Payloads(payloads, [b"".join(windows.identities[row]) for row in rows])

    def _tokenize_or_embed(self, texts: Sequence[str]) -> Payloads:
        encoder = self.get_encoder()
        tokens = self.get_tokenizer().tokenize(texts, cores=encoder.device_cores)
        joined = tokens.ids.astype(np.int32).tobytes()
        ids = [joined[start:stop] for start, stop in itertools.pairwise([0, *(4 * tokens.lengths.cumsum()).tolist()])]
        if self.is_fine_tuned:
            return Payloads(ids, ids, tokens.truncated)
        vectors = encoder.embed_preprocessed(tokens.to_padded_matrix()).astype(np.float32)
        payloads = [vector.tobytes() if row else b"" for row, vector in zip(ids, vectors, strict=True)]
        return Payloads(payloads, ids, tokens.truncated)


@dataclass(frozen=True)
class Image(PretrainedKind):
    """Images of any size, as bytes, paths, {bytes, path} structs or Spark image structs, for a pretrained encoder.

    Args:
        encoder: Hugging Face model name or local folder. Required.
        tune: "frozen" encodes each row once. "lora" trains small adapters in the encoder, and "full" all its weights.
        revision: Branch, tag or commit of the encoder. Defaults to the latest.
        size: Side length in pixels to which images are resized. 0 means the encoder's own.
        head: Whether the encoder pools as transformers' classifier does. `fit` sets it if the pretrained model is the
            whole network, instead of one column's encoder.
        lora_rank: Rank of the adapters. 0 means 8, or 32 in a tagger.
    """

    size: int = field(default=0, metadata=NATURAL)

    modality = "image"
    _batch_rows = 64

    def __post_init__(self) -> None:
        super().__post_init__()
        check_limit("The size of an image column", self.size, MAX_RESIZED_SIDE)
        if not self.encoder:
            raise InvalidValueError(
                'An image column needs an encoder, such as "timm/resnet18.a1_in1k". To train on images from scratch, '
                'set data.image = "encoded" instead.'
            )

    def _get_load_options(self) -> dict[str, Any]:
        return {"image_size": self.size or None, "head": "images" * self.head}

    @property
    def _processor(self) -> ImageProcessor:
        return cast("ImageProcessor", self.get_encoder().processor)

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if holds_image_files(arrow_type) or is_spark_image_type(arrow_type):
            return "image"
        raise base.build_type_error(name, arrow_type, "image files as bytes or paths, or Spark image structs")

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "text"

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        from sparkdl.pretrained.images import describe_processor

        feature = cast(PretrainedFeatureEncoder, super().fit(column, stats))
        return replace(feature, image_processor=describe_processor(self._processor))

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        encoder = self.get_encoder()
        values = trim_and_mask_missing(values, missing) if is_text(values.type) else values
        payloads, identities = [b""] * len(values), [b""] * len(values)
        sources = {}
        for start in range(0, len(values), self._batch_rows):
            pixels = {}
            given = values.slice(start, self._batch_rows).to_pylist()
            decoded = map_on_cores(self._decode, given) if encoder.device_cores else map(self._decode, given)
            for row, (value, outcome) in enumerate(zip(given, decoded, strict=True), start):
                try:
                    if isinstance(outcome, Exception):
                        raise outcome
                    if outcome is None:
                        continue
                    identity, image, pixels[row] = outcome
                    check_pixel_range(image, self._processor.pixel_range, name, row, problems)
                    identities[row] = identity
                    sources[row] = image
                except (DataError, TypeError, ValueError) as e:
                    cause = e.__cause__ if isinstance(e.__cause__, InvalidValueError) else e
                    problems.add(name, NOT_AN_IMAGE, np.array([row]), f"{describe_image_value(value)}: {cause}")
            if pixels:
                x = np.stack(list(pixels.values()))
                results = x if self.is_fine_tuned else encoder.embed_preprocessed(x).astype(np.float32)
                for row, result in zip(pixels, results, strict=True):
                    payloads[row] = result.tobytes()
        return Payloads(payloads, identities, sources=sources if self.is_fine_tuned else None)

    def _decode(self, value: Any) -> tuple[bytes, Any, Array] | Exception | None:
        """Return the bytes that identify an image, its source and its pixels, or the reason why it is invalid."""
        try:
            if (content := load_image_value(value)) is None:
                return None
            is_file = isinstance(content, bytes)
            image: Any = content if is_file else spark_image_to_array(content)
            return content if is_file else content["data"], image, self._processor([image])[0]
        except (DataError, TypeError, ValueError) as e:
            return e

    @property
    def crop_view(self) -> ImageView:
        """How random crops are fitted to the encoder."""
        processor = self._processor
        size = processor.size, processor.size
        return ImageView(size, 3, ignores_metadata=processor.legacy, reduces=True, pixel_range=processor.pixel_range)

    def compress_payloads(self, values: Payloads, keeps_originals: bool) -> Sequence[bytes]:
        stored = list(values.payloads)
        for row, source in (values.sources or {}).items():
            size = measure_source(source, self.crop_view.ignores_metadata)
            if keeps_originals:
                payload = pack_original(source, size, self.crop_view)
                # Only the encoder's own pixels may have their length. Decoders ignore a byte at the end.
                stored[row] = payload + b"\0" * (len(payload) == len(stored[row]))
            elif keeps_file(source, size, self.get_encoder().in_shape):
                stored[row] = bytes(source)
        return stored

    def unpack_payload(self, payload: bytes) -> Array:
        if self.is_frozen or not payload or len(payload) == math.prod(self.get_encoder().in_shape):
            return super().unpack_payload(payload)
        return self._processor([unpack_image(payload)]).ravel()


@dataclass(frozen=True, eq=False)
class NgramFeatureEncoder(Feature):
    """Encodes text as a bag of hashed n-grams. `truncated` is the number of training rows that were too long."""

    truncated: int = 0

    @property
    def input_spec(self) -> Input:
        kind = cast(Text, self.column.kind)
        return Input(self.column.name, (1,), kind.hash, dim=kind.dim, sparse=True)

    def encode(self, stored: Array) -> Array:
        bags = (hash_ngrams([text.decode() for text in chunk], self.input_spec.size) for chunk in _split_texts(stored))
        return np.concatenate([bag.serialize_vectors() for bag in bags])[:, None]

    def describe(self) -> str:
        return f"text, word and character n-grams hashed to {self.input_spec.size:,} indices"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"truncated": self.truncated}


@dataclass(frozen=True, eq=False)
class PretrainedFeatureEncoder(Feature):
    """Produces the network input for a column with a pretrained encoder.

    The input is the standardized embedding if the encoder is frozen, or token IDs or pixels if it is fine-tuned.

    Attributes:
        revision: Commit hash of the pretrained model, or a hash of its folder.
        shape: Shape of the network input. Missing values and padding are zeros.
        truncated: Number of training rows whose text was too long.
        mean: Training mean of each output of a frozen encoder.
        std: Root mean square of the outputs' standard deviations. One common scale preserves distances.
        image_processor: How images were decoded and resized. None for text, and for `ImageProcessor.to_basic`.
        tokenizer_version: `Tokenizer.version` of a text column, with which a checkpoint reloads the encoder.
    """

    revision: str
    shape: list[int]
    truncated: int = 0
    mean: list[float] | None = None
    std: float = 1.0
    image_processor: dict[str, Any] | None = field(default=None, kw_only=True)
    tokenizer_version: int = field(default=1, kw_only=True)

    @property
    def kind(self) -> PretrainedKind:
        """The column's Text or Image configuration, which names the pretrained encoder."""
        return cast(PretrainedKind, self.column.kind)

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, tuple(self.shape))

    def encode(self, stored: Array) -> Array:
        kind = self.kind
        is_tuned = kind.is_fine_tuned and kind.is_loaded
        keeps_bytes = is_tuned and kind.modality == "image" and kind.get_encoder().device_cores
        x = np.zeros((len(stored), self.input_spec.width), np.uint8 if keeps_bytes else np.float32)
        if is_tuned and type(kind) is Text and all(stored):
            lengths = np.fromiter(map(len, stored), np.intp, len(stored)) // kind.token_bytes
            x[np.arange(x.shape[1]) < lengths[:, None]] = kind.unpack_payload(b"".join(stored)) if len(x) else 0
            return x
        for row, payload in zip(x, stored, strict=True):
            values = kind.unpack_payload(payload)
            row[: len(values)] = values
        if self.mean is not None:
            present = stored.astype(bool)
            x[present] = (x[present] - np.array(self.mean, np.float32)) / self.std
        return x

    def describe(self) -> str:
        kind = self.kind
        return f"{type(kind).__name__.lower()}, encoder {kind.encoder} at {self.revision[:12]}, tune {kind.tune!r}"

    def export_fitted_state(self) -> dict[str, Any]:
        omitted = ["column", *(f.name for f in fields(self) if f.kw_only and getattr(self, f.name) == f.default)]
        return {f.name: getattr(self, f.name) for f in fields(self) if f.name not in omitted}

    def _restore_processor(self, encoder: Encoder) -> Encoder:
        """Give a reloaded encoder the image preprocessing, or the text length, that the model was trained with."""
        from sparkdl.pretrained.images import ImageProcessor

        if isinstance(self.kind, Text) and self.kind.is_fine_tuned:
            return encoder.with_max_length(self.shape[0])
        if self.kind.modality == "chat":
            tokenizer = cast("Tokenizer", encoder.processor)
            answer_room = encoder.in_shape[0] - tokenizer.max_length
            return replace(encoder, processor=replace(tokenizer, max_length=self.shape[0] - answer_room))
        if not isinstance(encoder.processor, ImageProcessor):
            return encoder
        stored = self.image_processor
        return replace(encoder, processor=ImageProcessor(**stored) if stored else encoder.processor.to_basic())


def select_pretrained(kinds: Mapping[str, Kind]) -> dict[str, PretrainedKind]:
    """Return the kinds that name a pretrained encoder, by column name."""
    return {name: kind for name, kind in kinds.items() if isinstance(kind, PretrainedKind) and kind.encoder}


def _average_vectors(vectors: Sequence[bytes], tokens: Sequence[bytes]) -> bytes:
    """Return the mean of serialized float32 vectors, weighted by the lengths of their token IDs."""
    if len(vectors) == 1:
        return vectors[0]
    mean = np.average([np.frombuffer(each, np.float32) for each in vectors], axis=0, weights=[*map(len, tokens)])
    return np.asarray(mean, np.float32).tobytes()


def _split_texts(texts: Sequence[str] | Array) -> list[Any]:
    """Split a sequence of strings or byte strings into chunks with a total length of about `CHUNK_BYTES`."""
    chunk_of_row = np.cumsum(list(map(len, texts))) // CHUNK_BYTES
    return np.split(np.asarray(texts, object), np.flatnonzero(np.diff(chunk_of_row)) + 1)


def _serialize_normalized_words(texts: Sequence[str], max_words: int) -> Payloads:
    chunks = [join_words(list(map(fold_text, chunk)), SPACING, max_words) for chunk in _split_texts(texts)]
    payloads = [words for joined, _ in chunks for words in joined]
    return Payloads(payloads, payloads, np.concatenate([truncated for _, truncated in chunks]))

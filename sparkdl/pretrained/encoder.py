"""A pretrained encoder with its weights and preprocessing."""

from __future__ import annotations

import itertools
import json
import logging
import operator
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Literal, cast

import numpy as np
from safetensors.numpy import save

from sparkdl import nn
from sparkdl._base.counting import RowCounter, add_rows, show_count
from sparkdl._base.device_jobs import (
    ScoringOptions,
    check_device,
    choose_local_device,
    count_cores,
    count_device_rows,
    find_scoring_device,
    map_ahead,
    map_on_cores,
)
from sparkdl._base.devices import Device
from sparkdl._base.fields import check_choice
from sparkdl._base.lazy import LazyRegistry
from sparkdl._base.logs import inform, question
from sparkdl._base.typing import Array, Shape
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.compiled.precision import Precision, use_precision
from sparkdl.errors import ConfigError, InvalidTypeError, ModelFormatError
from sparkdl.nn import codec
from sparkdl.nn.layers.audio import AudioEncoder
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder
from sparkdl.nn.layers.encoders import ImageEncoder, TextEncoder, VisionTransformer
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.layout import FrozenParameters
from sparkdl.nn.param_tree import iter_parameters
from sparkdl.nn.preparation import Preparation
from sparkdl.nn.search import Search
from sparkdl.nn.small_jobs import SMALL_REQUEST_WORK, count_small_rows
from sparkdl.nn.transforms.fold import fuse_sublayers
from sparkdl.nn.transforms.quantize import choose_matrix_types, quantize_weights
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.packed_weights import PackedWeights
from sparkdl.pretrained import heads
from sparkdl.pretrained._chat_config import GENERATION_CONFIG, build_chat_format
from sparkdl.pretrained._generation_config import read_search
from sparkdl.pretrained._hub import ADAPTER_CONFIG, CONFIG
from sparkdl.pretrained._image_config import PREPROCESSOR, ROUND_OFFSET, describe_stretching
from sparkdl.pretrained._sentence_config import SENTENCE_CONFIG, build_head, build_output_arguments, name_prompts
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG
from sparkdl.pretrained.architectures import TensorMapping
from sparkdl.pretrained.chat import ChatFormat, load_tokenizer
from sparkdl.pretrained.decoders import ANSWERS
from sparkdl.pretrained.images import ImageProcessor, describe_processor
from sparkdl.pretrained.plain_format import build_plain_format
from sparkdl.pretrained.registry import get_family
from sparkdl.pretrained.source import WEIGHTS
from sparkdl.pretrained.spectrograms import AudioProcessor, embed_recordings
from sparkdl.pretrained.tokenizer import Tokenizer
from sparkdl.pretrained.weights import _get_folder, merge_lora_adapters, to_transformers
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.location import Location
from sparkdl.storage.outputs import publish_folder
from sparkdl.storage.session import open_session_filesystem
from sparkdl.storage.staging import recover
from sparkdl.storage.tensors import select_and_strip_prefix
from sparkdl.storage.upgrade import check_format_version

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
UNEXPORTED_KEYS = ("dtype", "torch_dtype", "auto_map")  # of config.json; an export has float32 weights and no code
# The files of an export. Any that stayed beside another model's would change how that model is loaded.
EXPORTED_FILE = re.compile(
    r"(\d_\w+/)?(config\.json|model\.safetensors)|adapter_model\.safetensors|chat_template\.jinja|(tokenizer|modules"
    r"|(adapter|generation|preprocessor|tokenizer|sentence_bert)_config|config_sentence_transformers"
    r"|special_tokens_map|added_tokens)\.json"
)
LORA_RANK = 8
TAGGER_LORA_RANK = 32  # every word is a label, so larger adapters pay even on few rows
BATCH_TEXTS = 4096  # tokenized together
BATCH_RECORDINGS = 64
CHARS_PER_TOKEN = 4
COUNTED_ROWS = 256  # most rows between two updates of the progress
BATCH_PIXELS = 8 * 224 * 224
DEVICE_BATCH_PIXELS = 64 * 224 * 224
TYPICAL_TOKENS = 40
CHUNKERS = LazyRegistry[Any]({"frames": "sparkdl.api.inference.chunks:create_chunker"})


@dataclass(frozen=True, eq=False)
class Encoder:
    """A pretrained network that maps a text, an image or a recording to a vector. See `sparkdl.pretrained.load`.

    Attributes:
        name: The Hub name or folder that it was loaded from.
        revision: The Hub commit, or a hash of the folder's files.
        net: The network.
        processor: Converts texts, images or recordings to the network's input.
        configs: The model's JSON configuration files by name, kept for `export`.
        weights: The network's parameters by name. Change them only through `with_weights`.
        pooler: Unused tensors, such as those of BERT's pooler layer, kept for `export`.
        precision: The precision of the matrix products. A model that contains the encoder sets this value.
        device: Where the network runs. See `with_device`.
        head: "texts", "words", "images" or "sounds" if the network is a transformers classifier of such inputs without
            its last layer. It is "answers" for a language model or a transcriber.
        output_layer: The classifier's last layer, if the checkpoint has one. It is not stored.
    """

    name: str
    revision: str
    net: TextEncoder | ImageEncoder | AudioEncoder | TextDecoder = field(repr=False)
    processor: Tokenizer | ImageProcessor | AudioProcessor
    configs: Mapping[str, Any] = field(repr=False)
    weights: Mapping[str, Any] = field(default_factory=dict, repr=False)
    pooler: Mapping[str, Array] = field(default_factory=dict, repr=False)
    precision: Precision = field(default="float32", kw_only=True, repr=False)
    device: Device = field(default="cpu", kw_only=True, repr=False)
    _scoring: ScoringOptions = field(default=ScoringOptions(), kw_only=True, repr=False)
    head: str = field(default="", kw_only=True, repr=False)
    output_layer: heads.OutputLayer | None = field(default=None, kw_only=True, repr=False)
    # The original of a quantized model's frozen encoder. It is neither saved nor sent to executors.
    _exact: Encoder | None = field(default=None, kw_only=True, repr=False)

    @property
    def modality(self) -> Literal["text", "image", "audio", "chat"]:
        """The encoder's input type: "text", "image" or "audio", or "chat" for a language model."""
        if isinstance(self.net, AudioEncoder | SpeechDecoder):
            return "audio"
        if self.head == ANSWERS:
            return "chat"
        return "text" if isinstance(self.processor, Tokenizer) else "image"

    @property
    def in_shape(self) -> Shape:
        """Shape of one sample of the network's input."""
        processor = self.processor
        if isinstance(self.net, SpeechDecoder):
            return (self.net.spectrogram_size + self.net.positions,)
        if isinstance(processor, AudioProcessor):
            return (processor.frames, processor.bands)
        if not isinstance(processor, Tokenizer):
            return (processor.size, processor.size, 3)
        return (processor.max_length + (self.net.max_answer_tokens if isinstance(self.net, EncoderDecoder) else 0),)

    @property
    def is_encoder_decoder(self) -> bool:
        """Whether the network generates text with an encoder and a decoder.

        :meta private:
        """
        return isinstance(self.net, EncoderDecoder)

    def build_search(self, **overrides: Any) -> Search:
        """Return the generation settings of an encoder-decoder model, with the `overrides` that are not None.

        :meta private:
        """
        return read_search(self.configs[GENERATION_CONFIG], **overrides)

    @property
    def dim(self) -> int:
        """Length of an embedding."""
        return self.net.out_shape(self.in_shape)[-1]

    @property
    def tensor_mappings(self) -> list[TensorMapping]:
        """The mapping from the network's parameters to the tensors of a Hugging Face checkpoint."""
        config = self.configs[CONFIG]
        prefix = "body/" if self.modality == "image" else ""
        _, mappings = get_family(config).build(config)
        layout = heads.get_layout(config, self.head)
        head = heads.map_hidden_layer(layout) if layout else build_head(self.configs)[1]
        return [mapping._replace(parameter=prefix + mapping.parameter) for mapping in (*mappings, *head)]

    @property
    def chat_format(self) -> ChatFormat:
        """The `ChatFormat` of a language model: its tokenizer, chat template and stop tokens.

        :meta private:
        """
        tokenizer = cast(Tokenizer, self.processor)
        if isinstance(self.net, EncoderDecoder):
            return build_plain_format(tokenizer, self.configs, self.net.max_answer_tokens)
        return build_chat_format(tokenizer.definition, self.configs)

    @cached_property
    def _packed_weights(self) -> PackedWeights:
        return PackedWeights(*self._require_weights().values())

    @cached_property
    def _preparation(self) -> Preparation:
        return Preparation(self._network[0], self.in_shape)

    @property
    def is_quantized(self) -> bool:
        """Whether some of the weights are int8.

        :meta private:
        """
        return any(isinstance(value, Int8Matrix) for value in self.weights.values())

    @cached_property
    def _network(self) -> tuple[nn.Layer, dict[str, Any]]:
        """The network to run, and its weights as a nested dict.

        For an image encoder with int8 weights of format version 1, BatchNorm is folded into the preceding layers.
        """
        tree = dict[str, Any]()
        for name, value in self._require_weights().items():
            node, (*path, leaf) = tree, name.split("/")
            for part in path:
                node = node.setdefault(part, {})
            node[leaf] = value
        is_folded = any(isinstance(value, Int8Matrix) and value.version == 1 for value in self.weights.values())
        if not (is_folded and isinstance(self.net, ImageEncoder)):
            return self.net, tree
        body, weights = fuse_sublayers(self.net.body, tree["body"])
        return replace(self.net, body=body), {"body": weights}

    @cached_property
    def _device_model(self) -> nn.Model:
        """The network with frozen weights, which stay on a device."""
        net, tree = self._network
        named = {"/".join(path): value for path, value, _ in iter_parameters(tree)}
        weights = FrozenParameters({name: named[name] for name in net.declare_params(self.in_shape)}, copy=False)
        return nn.Model(net, nn.MSE(), self.in_shape, weights, precision=self.precision, scoring=self._scoring)

    @property
    def device_cores(self) -> int:
        """The cores that prepare inputs if this process scores on a device, and otherwise 0.

        :meta private:
        """
        return count_cores() if find_scoring_device(self.device, self._scoring._replace(is_required=False)) else 0

    def with_device(self, device: Device) -> Encoder:
        """Choose where `encode` runs, as `TrainedModel.with_device` does for a model.

        Args:
            device: "cuda", "cpu", "auto" or "torch:cpu".

        Returns:
            A new encoder with the same weights.
        """
        return replace(self, device=check_device("with_device", device))

    def __getstate__(self) -> dict[str, Any]:
        local = ("_packed_weights", "_preparation", "_network", "_exact", "_device_model")
        return {name: value for name, value in vars(self).items() if name not in local}

    def encode(self, values: Iterable[str | bytes | Array | None]) -> Array:
        """Compute the embeddings of texts, images or sounds in this process. A warning counts the truncated texts.

        If the number of values is known and the call takes more than ten seconds, the progress and the remaining time
        are written to stderr, or to the log if the log level is INFO.

        Args:
            values: Strings, the contents of audio files, or images as file contents or uint8 arrays (H, W, C). They may
                be a pandas, Polars or Arrow column, or a local frame with one column.

        Returns:
            A float32 array (N, dim). None and blank text give zero vectors.

        Raises:
            DataError: If a value has the wrong type or a file cannot be decoded.
            TypeError: If `values` is a single value, a dict, a Spark DataFrame or a frame with several columns.
        """
        column = _select_single_column(values)
        counter = RowCounter("embedding", operator.length_hint(column))
        with show_count(counter, uses_stderr=True), use_numpy_if(self._is_small_job(column)):
            remaining = (value.as_py() if hasattr(value, "as_py") else value for value in column)
            return self._embed_values(remaining, self._choose_device(counter.total))

    def chunk(self, data: Any, column: str, *, overlap: int = 0, max_length: int = 0, prefix: str = "") -> Any:
        """Split long texts into windows that the encoder reads without truncation, as `TrainedModel.chunk` does.

        Args:
            data: A frame, a stream or a path.
            column: The column of texts.
            overlap: Maximum number of tokens that a window shares with the previous one.
            max_length: Maximum number of tokens in a window, including special tokens and the prompt. 0 means the
                encoder's own limit.
            prefix: Prefix for the names of the new columns.

        Returns:
            One row for each window, with the input's other columns and the new columns "chunk", "start" and "end".

        Raises:
            ConfigError: If this is not a text encoder, or an argument is out of range.
            DataError: If the column is missing or holds no strings, or an output column already exists.
        """
        return CHUNKERS["frames"](self, column, overlap, max_length, prefix).chunk(data)

    def _is_small_job(self, values: Any) -> bool:
        """Return whether `values` hold so little text that NumPy is faster than compiling the numba kernels.

        Return False for a single text or an iterator.
        """
        is_stored = isinstance(values, list | tuple) or hasattr(values, "take")  # an array or a series
        if not is_stored or len(values) < 2 or self.modality != "text" or self.precision != "float32":
            return False
        head = values[: int(self._small_job_tokens) + 1]
        tokens = itertools.accumulate(2 + len(str(text)) / CHARS_PER_TOKEN for text in head)
        return all(count <= self._small_job_tokens for count in tokens)

    @cached_property
    def _small_job_tokens(self) -> float:
        operations = self.net.estimate_cost(self.in_shape).work / self.in_shape[0]
        return count_small_rows(operations, [self.weights], SMALL_REQUEST_WORK)

    def _choose_device(self, rows: int) -> Device:
        if self.device != "auto":
            return self.device
        share = TYPICAL_TOKENS / self.in_shape[0] if self.modality == "text" else 1
        return choose_local_device(rows >= count_device_rows(share * self.net.estimate_cost(self.in_shape).work))

    def _embed_values(self, remaining: Iterator[Any], device: Device) -> Array:
        size = self._rows_per_batch
        if device != "cpu" and self.modality == "image":
            size = max(1, DEVICE_BATCH_PIXELS // self.in_shape[0] ** 2)
        batches = iter(lambda: list(itertools.islice(remaining, size)), [])
        embed = self._embed_batch
        results = list(map(embed, batches) if device == "cpu" else map_ahead(embed, batches, device))
        y = np.concatenate([np.empty((0, self.dim), np.float32), *(vectors for vectors, _ in results)])
        if truncated := sum(count for _, count in results):
            inform(log, "%d of %d texts were truncated to %d tokens", truncated, len(y), *self.in_shape)
        return y

    def _embed_batch(self, batch: list[Any]) -> tuple[Array, int]:
        """Return the embeddings, and the number of truncated texts."""
        processor = self.processor
        if isinstance(processor, Tokenizer):
            tokens = processor.tokenize(batch, cores=self.device_cores)
            return self.embed_preprocessed(tokens.to_padded_matrix()), int(tokens.truncated.sum())
        if isinstance(processor, AudioProcessor):
            return embed_recordings(processor, self.embed_preprocessed, self.dim, batch), 0
        x = np.concatenate(map_on_cores(processor, [[v] for v in batch])) if self.device_cores else processor(batch)
        y = self.embed_preprocessed(x)
        y[[image is None for image in batch]] = 0
        return y, 0

    def embed_preprocessed(self, x: Array) -> Array:
        """Run the network on inputs that are already preprocessed.

        Args:
            x: A batch of token IDs or resized images, as returned by the encoder's `processor`.

        Returns:
            A float32 array (N, dim).
        """
        if len(x) and (assigned := find_scoring_device(self.device, self._scoring)) is not None:
            if self.modality == "text":
                x = np.pad(x, ((0, 0), (0, max(0, self.in_shape[0] - x.shape[1]))))
            model = self._device_model
            y = model.open_on_device(assigned).predict_raw(model, np.empty(0, np.float32), x)
            add_rows(len(x))
            return y
        _, tree = self._network
        y, step = np.empty((len(x), self.dim), np.float32), min(self._rows_per_batch, COUNTED_ROWS)
        with (
            use_precision(self.precision, flushes=True),
            self._packed_weights.reuse(),
            self._preparation.use(tree, self.weights.values()) as net,
        ):
            for start in range(0, len(x), step):
                y[start : start + step] = net.forward(tree, x[start : start + step], nn.Ctx(keep=False))[0]
                add_rows(min(step, len(x) - start))
        return y

    def to_finetuning_layer(self, tune: str) -> TextEncoder | ImageEncoder | AudioEncoder | TextDecoder:
        """Return the encoder's network as a layer for fine-tuning.

        Args:
            tune: "lora" adds adapters of rank 8, or 32 in a tagger. "full" and "frozen" leave the network unchanged.

        Returns:
            The layer, which holds no weights.

        Raises:
            ConfigError: If LoRA is requested for a ResNet.
        """
        check_choice("Encoder.to_finetuning_layer", "tune", tune, ("frozen", "lora", "full"))
        if tune != "lora":
            return self.net
        if not isinstance(self.net, ImageEncoder):
            return replace(self.net, lora_rank=TAGGER_LORA_RANK if self.head == "words" else LORA_RANK)
        if isinstance(self.net.body, VisionTransformer):
            return replace(self.net, body=replace(self.net.body, lora_rank=LORA_RANK))
        raise ConfigError(f'tune="lora" needs a transformer, but {self.name!r} is a ResNet. Use "frozen" or "full".')

    def quantized(self) -> Encoder:
        """Return a faster copy with int8 weights in its transformer blocks or wide convolutions.

        The copy also decodes large JPEG files at a reduced size, and resizes only the part of an image that it keeps.
        """
        floats = {name: value for name, value in self._require_weights().items() if not isinstance(value, Int8Matrix)}
        matrices = quantize_weights(self.net, self.in_shape, floats)
        processor = self.processor
        if matrices and isinstance(processor, ImageProcessor):
            processor = replace(processor, draft=True)
        return replace(self, weights={**self.weights, **matrices}, processor=processor)

    def unquantized(self) -> Encoder:
        """Return the encoder as it was before its model was quantized, or else this encoder.

        :meta private:
        """
        return self if self._exact is None else replace(self._exact, precision=self.precision, device=self.device)

    def with_weights(self, weights: Mapping[str, Array]) -> Encoder:
        """Replace the weights with fine-tuned ones.

        Args:
            weights: The fine-tuned parameters by name. LoRA adapters are merged into their matrices.

        Returns:
            A new encoder.
        """
        return replace(self, weights=merge_lora_adapters(weights), _exact=None)

    def with_max_length(self, max_length: int) -> Encoder:
        """Return a text encoder that truncates texts, also in its export, to this number of tokens.

        :meta private:
        """
        keys = {TOKENIZER_CONFIG: "model_max_length", SENTENCE_CONFIG: "max_seq_length"}
        configs = {name: own | {keys[name]: max_length} if name in keys else own for name, own in self.configs.items()}
        return replace(self, processor=replace(cast(Tokenizer, self.processor), max_length=max_length), configs=configs)

    def without_weights(self) -> Encoder:
        """Return a copy of the encoder without its weights, which can only preprocess texts or images.

        A fine-tuned model stores this small copy, because the weights are already among the model's parameters.
        """
        return replace(self, weights={}, output_layer=None)

    def warn_of_dropped_head(self) -> None:
        """Warn if the checkpoint has a classifier's head that this encoder leaves out.

        :meta private:
        """
        if (dropped := heads.find_head(self.configs[CONFIG])) not in (None, self.head):
            question(
                log,
                "%s is loaded without its head, which classifies %s. sparkdl.from_pretrained keeps the head",
                self.name,
                dropped,
            )

    def remove_head(self) -> Encoder:
        """Return a copy without the classifier head's pooling and hidden layer, as `pretrained.load` returns it.

        :meta private:
        """
        body, _ = get_family(self.configs[CONFIG]).build(self.configs[CONFIG])
        if isinstance(self.processor, Tokenizer):
            body = replace(body, **build_output_arguments(self.configs, self.processor._count_prompt_tokens()))
        net: Any = replace(self.net, body=body) if isinstance(self.net, ImageEncoder) else body
        return replace(self, net=net, head="") if self.head else self

    def export(self, path: str | os.PathLike[str], overwrite: bool = False) -> None:
        """Write a folder that `transformers.AutoModel.from_pretrained` and `sparkdl.pretrained.load` can read.

        sentence-transformers reads a text encoder too, with its pooling, Dense modules and prompt. The folder has no
        classifier's head; `TrainedModel.save_pretrained` writes one.

        Args:
            path: Local path or URL of the folder.
            overwrite: Replace the files of an exported model, once the new ones are complete. Other files stay.

        Raises:
            ConfigError: If the path exists and `overwrite` is false, or it holds something other than a model.
        """
        config = self.configs[CONFIG]
        tensors = {**to_transformers(self._dequantize_weights(), self.tensor_mappings), **self.pooler}
        family = get_family(config)
        tensors = {name: value for name, value in tensors.items() if not re.fullmatch(family.unexported, name)}
        names = {"architectures": [family.model_class]}
        self._publish(os.fspath(path), {**config, **names}, tensors, overwrite)

    def export_with_head(self, path: str | os.PathLike[str], output: heads.OutputLayer, overwrite: bool) -> None:
        """Write the classifier that consists of this encoder and an output layer.

        :meta private:
        """
        config = self.configs[CONFIG]
        if (layout := heads.get_layout(config, self.head)) is None:
            raise ConfigError(
                f"transformers has no classifier with the pooling and the bias of this head on {self.name!r}. Call "
                "model.save(path) for the whole model, or model.get_encoder().export(path) for its encoder."
            )
        body = to_transformers(self._dequantize_weights(), self.tensor_mappings)
        body |= {name: value for name, value in self.pooler.items() if not name.startswith("pooler.")}
        if self.head == "words":
            encode = load_tokenizer(cast(Tokenizer, self.processor).definition).encode
            if encode(["a", "a"], is_pretokenized=True).ids != encode("a a").ids:
                inform(log, "%s was trained without add_prefix_space. In transformers, join its words by spaces", path)
        tensors = heads.name_tensors(config, layout, body, output)
        self._publish(os.fspath(path), heads.describe_head(config, self.head, output), tensors, overwrite)

    def _publish(self, path: str, config: Mapping[str, Any], tensors: Mapping[str, Array], overwrite: bool) -> None:
        configs = {**self.configs, CONFIG: {key: config[key] for key in config if key not in UNEXPORTED_KEYS}}
        configs.pop(ADAPTER_CONFIG, None)  # the weights include that adapter
        if isinstance(self.processor, Tokenizer):  # a stored encoder may have been trained without these options
            applied = {key: getattr(self.processor, key) for key in ("truncation_side", "split_special_tokens")}
            if self.head == "texts" and getattr(self.net, "token_types", 0) > 1:  # a generic tokenizer omits them
                applied["model_input_names"] = ["input_ids", "token_type_ids", "attention_mask"]
            configs[TOKENIZER_CONFIG] = configs[TOKENIZER_CONFIG] | applied
        elif self.head and isinstance(self.processor, ImageProcessor):
            if self.processor.shorter_side is None:  # a regression never crops
                configs[PREPROCESSOR] = describe_stretching(self.processor, cast(ImageEncoder, self.net))
            elif self.processor.round_offset:
                inform(log, "transformers may crop one pixel away from timm, so its answers for %s can differ", path)
            else:
                configs[PREPROCESSOR] = configs[PREPROCESSOR] | {ROUND_OFFSET: False}
        contents = {name: json.dumps(value, indent=2).encode() for name, value in configs.items()}
        if isinstance(self.processor, Tokenizer):
            contents["tokenizer.json"] = self.processor.definition.encode()
        for folder in set(map(_get_folder, tensors)):
            own = {name.removeprefix(folder): value for name, value in tensors.items() if _get_folder(name) == folder}
            contents[folder + WEIGHTS] = save(own, metadata={"format": "pt"})
        publish_model(path, contents, overwrite)

    def to_tensors(self) -> dict[str, Array]:
        """Return the whole encoder as named arrays, to be stored in a safetensors file."""
        record = {"format_version": FORMAT_VERSION, "name": self.name, "revision": self.revision}
        record |= {
            "net": codec.encode(self.net),
            "processor": describe_processor(self.processor),
            "configs": self.configs,
        }
        record |= {"head": self.head} if self.head else {}
        tensors: dict[str, Array] = {"description": np.frombuffer(json.dumps(record).encode(), np.uint8)}
        for name, value in self.weights.items():
            if isinstance(value, Int8Matrix):
                tensors |= {f"weights/{name}": value.unpacked_weights, f"scales/{name}": value.stored_scale}
            else:
                tensors[f"weights/{name}"] = value
        return tensors | {f"pooler/{name}": value for name, value in self.pooler.items()}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Array]) -> Encoder:
        """Rebuild an encoder without any download.

        Args:
            tensors: The output of `to_tensors`.

        Returns:
            The encoder.

        Raises:
            ModelFormatError: If the arrays are damaged or were written by a newer release.
        """
        try:
            record = json.loads(tensors["description"].tobytes())
            check_format_version(record, FORMAT_VERSION, "The stored encoder")
            net: Any = codec.decode_layer(record["net"])
            settings = record["processor"]
            build: Any = AudioProcessor if isinstance(net, AudioEncoder) else Tokenizer
            processor = ImageProcessor._from_record(settings) if isinstance(net, ImageEncoder) else build(**settings)
            weights: dict[str, Any] = select_and_strip_prefix("weights/", tensors)
            pooler = select_and_strip_prefix("pooler/", tensors)
            encoder = cls(record["name"], record["revision"], net, processor, record["configs"], weights, pooler)
            types = choose_matrix_types(net, encoder.in_shape)
            for name, scale in select_and_strip_prefix("scales/", tensors).items():
                weights[name] = types.get(name, Int8Matrix)(**vars(Int8Matrix.from_quantized(weights[name], scale)))
            return replace(encoder, head=record.get("head", ""))
        except (ValueError, KeyError, TypeError) as e:
            raise ModelFormatError(f"The stored encoder is damaged: {type(e).__name__}: {e}") from e

    @property
    def _rows_per_batch(self) -> int:
        if self.modality == "audio":
            return BATCH_RECORDINGS
        return BATCH_TEXTS if self.modality == "text" else max(1, BATCH_PIXELS // self.in_shape[0] ** 2)

    def with_named_prompts(self, prompts: Mapping[str, str]) -> Encoder:
        """Return an encoder that also exports these prompts, by their names in sentence-transformers."""
        if not (prompts and isinstance(self.processor, Tokenizer)):
            return self
        return replace(self, configs=name_prompts(self.configs, prompts, self.processor.prompt, self.dim))

    def _require_weights(self) -> Mapping[str, Any]:
        if not self.weights:
            raise ConfigError(f"This copy of {self.name!r} has no weights. Call get_encoder on the trained model.")
        return self.weights

    def _dequantize_weights(self) -> dict[str, Array]:
        encoder = self.unquantized()
        if encoder.is_quantized:
            question(log, "%s is exported with weights rounded to int8. For exact ones, export the original", self.name)
        return {name: np.asarray(value) for name, value in encoder._require_weights().items()}


def publish_model(path: str, contents: Mapping[str, bytes], overwrite: bool) -> None:
    """Write the files of an exported model or adapter. `overwrite` replaces only the files of an earlier export."""
    files = open_session_filesystem(path) if is_remote(path) else LocalFiles()
    marker = ADAPTER_CONFIG if ADAPTER_CONFIG in contents else CONFIG
    Location(files, path).require_outside_tables()
    recover(files, path)
    weights = next(name for name in contents if name.endswith(WEIGHTS) and "/" not in name)
    is_export = files.exists(f"{path}/{weights}") and _describes_model(files, f"{path}/{marker}")
    if files.exists(path) and not (overwrite and (is_export or not Location(files, path).contents)):
        raise ConfigError(f"{path} exists. Choose another path, or pass overwrite=True if it is an exported model.")

    def is_own(name: str) -> bool:
        return is_export and (name in contents or EXPORTED_FILE.fullmatch(name) is not None)

    # The configuration comes last, because it marks the folder as a model.
    ordered = dict(sorted(contents.items(), key=lambda file: file[0] == marker))
    publish_folder(files, path, ordered, overwrite, is_own=is_own)


def _describes_model(files: Files, path: str) -> bool:
    """Return whether a file is the configuration of a model or an adapter, and not that of some other program."""
    try:
        return not {"model_type", "peft_type", "architecture"}.isdisjoint(json.loads(files.read_bytes(path)))
    except OSError, ValueError, TypeError:
        return False


def _select_single_column(values: Any) -> Any:
    """Return the values of a list, a column or a frame. Iterating over a frame or a dict would give its names."""
    if isinstance(values, str | bytes):
        raise InvalidTypeError("encode takes a list of values; got a single one. Write encode([value]).")
    if type(values).__module__.startswith("pyspark"):
        raise InvalidTypeError("encode takes a local list or column; got Spark's. Use sparkdl.ml.PretrainedEncoder.")
    if isinstance(values, Mapping):
        raise InvalidTypeError("encode takes a list or one column; got a dict. Pass one entry, or its values().")
    if hasattr(type(values), "columns"):
        names = list(getattr(values, "column_names", values.columns))
        if len(names) != 1:
            raise InvalidTypeError(f"encode takes one column; got a frame with {names}. Write encode(frame[name]).")
        values = values[names[0]]
    # pandas marks missing values as NaN or NA.
    return values.astype(object).where(values.notna(), None) if hasattr(values, "notna") else values

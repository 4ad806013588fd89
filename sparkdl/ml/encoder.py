"""A Spark ML transformer that embeds a text or image column with a pretrained encoder."""

from __future__ import annotations

import io
import json
import os
import posixpath
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Self

import pyarrow as pa
from pyspark import keyword_only
from pyspark.ml import Transformer
from pyspark.ml.param import Param, Params, TypeConverters
from pyspark.ml.param.shared import HasInputCol, HasOutputCol
from pyspark.ml.util import MLReadable, MLWritable
from pyspark.sql import DataFrame
from pyspark.sql import types as T

from sparkdl import pretrained
from sparkdl._base.device_jobs import DEFAULT_DEVICE, ScoringOptions, check_device
from sparkdl._base.devices import Device
from sparkdl.api.inference.placement import adapt_cost, place_job
from sparkdl.api.inference.row_cost import estimate_encoder_cost
from sparkdl.api.inference.scoring_tasks import split_for_scoring
from sparkdl.api.inference.spark import suggest_int8
from sparkdl.backends.spark.broadcast import SharedValue, broadcast_cached
from sparkdl.columns.kinds.audio import open_recording
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.values import describe_image_value, load_image_value
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import ConfigError, DataError, ModelFormatError, reraise_as
from sparkdl.ml.arguments import convert_dataset
from sparkdl.ml.params import SetParamsMixin
from sparkdl.ml.persistence import StageReader, StageWriter
from sparkdl.read.names import select_sources
from sparkdl.read.spark.arrow_function import create_udf
from sparkdl.read.spark.columns import find_columns, quote_column
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.storage.tensors import compute_checksum, from_safetensors, to_safetensors, verify_checksum
from sparkdl.tasks.decoders import to_list_column
from sparkdl.train.step.allocator import USUAL, retain_freed_memory

ENCODER_FILE = "encoder.safetensors"
CHECKSUM_FILE = "checksum.json"
LOAD_PARAMS = ("encoder", "revision", "maxLength", "imageSize", "int8", "prompt")
INPUT_TYPES = {"text": "a string column", "image": "a column of bytes, paths, {bytes, path} or Spark images"}
INPUT_TYPES["audio"] = "a column of bytes, paths or {bytes, path}"


class PretrainedEncoder(Transformer, SetParamsMixin, HasInputCol, HasOutputCol, MLWritable, MLReadable[Any]):
    """Adds a vector column with the embeddings of a pretrained text or image encoder.

    The driver loads the model and broadcasts it. A saved stage contains the weights, so loading it needs no download.
    Null and blank values give zero vectors.

    Args:
        encoder: Name on the Hugging Face Hub, or a folder on the driver.
        inputCol: A string column. Images are bytes, paths, {bytes, path} structs or Spark's image structs.
        outputCol: Name of the new column. Defaults to "embedding".
        revision: Branch, tag or commit on the Hub. Defaults to the main branch.
        maxLength: Token count at which text is truncated. Defaults to the model's limit.
        imageSize: Side in pixels of the images of a ResNet or DINOv2. Defaults to the model's own size.
        int8: Whether to quantize the encoder's weights for speed.
        prompt: Text to put before each value, such as "query: " for E5. Defaults to the model's default prompt.
    """

    nested = ()  # StageWriter saves no inner stages

    encoder = Param(Params._dummy(), "encoder", "Hub name or local folder of the model", TypeConverters.toString)
    revision = Param(Params._dummy(), "revision", "branch, tag or commit on the Hub", TypeConverters.toString)
    maxLength = Param(Params._dummy(), "maxLength", "token count at which text is truncated", TypeConverters.toInt)
    imageSize = Param(Params._dummy(), "imageSize", "side in pixels of a ResNet's input", TypeConverters.toInt)
    int8 = Param(Params._dummy(), "int8", "whether to quantize the weights to int8", TypeConverters.toBoolean)
    prompt = Param(Params._dummy(), "prompt", "text to put before each value", TypeConverters.toString)

    _input_kwargs: dict[str, Any]
    _device = DEFAULT_DEVICE

    @keyword_only
    def __init__(
        self,
        *,
        encoder: str | None = None,
        inputCol: str | None = None,
        outputCol: str = "embedding",
        revision: str | None = None,
        maxLength: int | None = None,
        imageSize: int | None = None,
        int8: bool = False,
        prompt: str | None = None,
    ) -> None:
        super().__init__()
        self._loaded = dict[tuple[Any, ...], pretrained.Encoder]()  # by the values of LOAD_PARAMS
        self._setDefault(outputCol="embedding", int8=False)
        self.setParams(**self._input_kwargs)

    def setDevice(self, value: Device) -> Self:
        """Choose where this stage embeds, and return it. A saved stage does not keep the choice.

        Args:
            value: A device of `TrainedModel.with_device`, such as "cuda".
        """
        self._device = check_device("setDevice", value)
        return self

    def write(self) -> StageWriter:
        """Return a writer that saves the params and the weights."""
        return _EncoderWriter(self)

    @classmethod
    def read(cls) -> StageReader[PretrainedEncoder]:
        """Return a reader for saved stages of this class."""
        return _EncoderReader(cls)

    def _get_encoder_load_arguments(self) -> tuple[Any, ...]:
        return tuple(self.getOrDefault(name) if self.isDefined(name) else None for name in LOAD_PARAMS)

    def _load_encoder(self) -> pretrained.Encoder:
        """Load the encoder, unless the one in memory matches the current params."""
        key = name, revision, max_length, image_size, int8, prompt = self._get_encoder_load_arguments()
        if name is None:
            raise ConfigError("PretrainedEncoder needs a model. Set encoder to a Hub name or a local folder.")
        if key not in self._loaded:
            encoder = pretrained.load(name, revision, max_length, image_size, prompt=prompt)
            self._loaded = {key: encoder.quantized() if int8 else encoder}
        return self._loaded[key]

    def _transform(self, dataset: DataFrame) -> DataFrame:
        from pyspark.ml.functions import array_to_vector  # imports pandas and SciPy, which executors do not need

        if not self.isDefined(self.inputCol):
            raise ConfigError("PretrainedEncoder needs a column to embed. Set inputCol.")
        dataset = convert_dataset(dataset)
        spark = dataset.sparkSession
        source = self.getInputCol()
        output = self.getOutputCol()
        found = find_columns(dataset, [source])
        require_columns_exactly_once([source], list(found) or dataset.columns)
        if find_columns(dataset, [output]):
            raise DataError(f"Output column {output!r} already exists. Drop it, or choose another outputCol.")
        column = quote_column(own) if isinstance(own := found[source], str) else own
        encoder = self._load_encoder()
        actual = dataset.select(column).schema[0].dataType
        if not (isinstance(actual, T.StringType) if encoder.modality == "text" else _holds_images(actual)):
            raise DataError(
                f"The {encoder.modality} encoder {encoder.name!r} takes {INPUT_TYPES[encoder.modality]}, but "
                f"{source!r} is {actual.simpleString()}."
            )
        sources = select_sources(dataset.columns, [source])
        cost = estimate_encoder_cost(sources[0], encoder)
        device, options = place_job(self._device, ScoringOptions(), cost, dataset)
        placed = encoder if device == "cpu" else replace(encoder, device=device, _scoring=options)
        shared = broadcast_cached(spark, placed, owner=encoder)
        encode = create_udf(partial(_encode_batches, shared), T.ArrayType(T.FloatType()))
        size = {"ml_attr": {"num_attrs": encoder.dim}}  # spares later stages a job to find the vector size
        if device == "cpu" and not encoder.is_quantized:
            suggest_int8(dataset, sources, [(encoder.net, encoder.in_shape)], "Set int8=True")
        dataset = split_for_scoring(dataset, sources, adapt_cost(cost, device))
        return dataset.select("*", array_to_vector(encode(column)).alias(output, metadata=size))


def _holds_images(kind: T.DataType) -> bool:
    if not isinstance(kind, T.StructType):
        return isinstance(kind, T.BinaryType | T.StringType)
    return {*kind.names} == {"bytes", "path"} or {*kind.names} >= {"height", "width", "mode", "data"}


def _load_image(value: Any) -> Any:
    """Return the file content or the pixels of an image in any of its forms, or None for a missing one."""
    try:
        content = load_image_value(value)
        return spark_image_to_array(content) if isinstance(content, dict) else content
    except ValueError as e:
        raise DataError(f"The image {describe_image_value(value)} cannot be read: {e}.") from e


def _load_recording(value: Any) -> Any:
    """Return the file content of a recording in any of its forms, or None for a missing one."""
    with reraise_as(DataError, "A recording cannot be read", ValueError), open_recording(value) as recording:
        return recording.read() if isinstance(recording, io.IOBase) else recording or None


def _encode_batches(
    broadcast_encoder: SharedValue[pretrained.Encoder], batches: Iterator[tuple[pa.Array, ...]]
) -> Iterator[pa.Array]:
    retain_freed_memory(USUAL)
    encoder = broadcast_encoder.value
    for (column,) in batches:
        values = (value.as_py() for value in column)
        # An iterator keeps a task's short batch from counting as a small job.
        load = {"image": _load_image, "audio": _load_recording}.get(encoder.modality)
        yield to_list_column(encoder.encode(map(load, values) if load else iter(values)))


class _EncoderWriter(StageWriter):
    def serialize_to_files(self) -> dict[str, bytes]:
        data = to_safetensors(self._stage._load_encoder().to_tensors())
        checksum = json.dumps(compute_checksum(data)).encode()
        return {ENCODER_FILE: data, CHECKSUM_FILE: checksum, **super().serialize_to_files()}


class _EncoderReader(StageReader[PretrainedEncoder]):
    def load(self, path: str | os.PathLike[str]) -> PretrainedEncoder:
        stage = super().load(path)
        files = get_session_filesystem(os.fspath(path), self.sparkSession)
        try:
            data = files.read_bytes(posixpath.join(path, ENCODER_FILE))
            verify_checksum(data, json.loads(files.read_bytes(posixpath.join(path, CHECKSUM_FILE))))
        except (FileNotFoundError, ValueError, KeyError) as e:
            raise ModelFormatError(f"The encoder saved in {path} cannot be read: {e}") from e
        stage._loaded = {stage._get_encoder_load_arguments(): pretrained.Encoder.from_tensors(from_safetensors(data))}
        return stage

"""The trained model, its variants for scoring, and its storage. `model_methods` has its other methods."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from sparkdl._base.codec.schema import NotSerializableError
from sparkdl._base.device_jobs import ScoringOptions, check_device
from sparkdl._base.devices import Device
from sparkdl._base.logs import inform
from sparkdl.api.custom_code import has_custom_code
from sparkdl.api.filesystem import identify, resolve_filesystem, resolve_read_path
from sparkdl.api.inference.runtime_graph import RuntimeGraph
from sparkdl.api.model_files import is_occupied_by_non_model, is_onnx_file, restore_fields, write_model_folder
from sparkdl.api.model_methods.exporting import Exports
from sparkdl.api.model_methods.histories import HistoryPredictions
from sparkdl.api.model_methods.inspecting import Inspection
from sparkdl.api.model_methods.predicting import RowPredictions
from sparkdl.columns.text.encoders import encoders_to_tensors, quantize_frozen_encoders, set_generation_options
from sparkdl.compiled.precision import Precision
from sparkdl.defaults.resolved import settings_to_json
from sparkdl.errors import ConfigError, InvalidTypeError, InvalidValueError, ModelFormatError
from sparkdl.nn import Layer, Loss
from sparkdl.nn.torch_types import is_torch_module
from sparkdl.nn.transforms.quantize import quantize_model
from sparkdl.train.checkpoint.model_io import ModelState, deserialize_model_files, load_model, serialize_model_files

log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False, repr=False)
class TrainedModel(RowPredictions, HistoryPredictions, Inspection, Exports):
    """A trained network together with its preprocessing. Returned by `fit` and `load`.

    Attributes:
        model: The network, loss and input shape. Its inputs are the results of `data.preprocess`.
        params: Flat parameter vector, arranged as `model.layout` describes.
        data: Columns, shapes, class labels and preprocessing learned from the training data.
        metrics: Metrics that `evaluate` computes in addition to the loss.
        history: Training and validation metrics for each epoch.
        stop_reason: Why training stopped early, or None if it ran all epochs.
        profile: Time spent in each training phase, if profiling was enabled.
        updates: Optimizer steps made by this fit. 0 after `load`, or after resuming a finished run.
        record: Dashboard data of the fit, used by `report`.
        saved_epoch: The epoch whose weights the model has, such as the best one after early stopping. None if that is
            unknown, or if training stopped within an epoch.
        verdict: The model's validation metrics beside a trivial baseline. None after an interrupt, `quantized` or
            `ensemble`.
        settings: Each setting of the fit with its source, and the arguments that repeat the fit. None after `ensemble`,
            and for a model that was saved without them.

    Example:
        >>> import pandas as pd
        >>> import sparkdl
        >>> rows = pd.DataFrame({"x": [-1.0, 1.0] * 50, "side": ["left", "right"] * 50})
        >>> model = sparkdl.fit(rows, "mlp", sparkdl.DataSpec(("x",), "side"), workers=1)
        >>> model.save("side-model")
        >>> sparkdl.load("side-model").predict_labels({"x": [-1.0, 1.0]}).tolist()
        ['left', 'right']
    """

    def __repr__(self) -> str:
        prediction = self.bound_task.describe_prediction(self.model.loss, self.data)
        parts = [*self._format_quality(), f"{self.model.layout.num_parameters:,} parameters"]
        if (rule := self.data.threshold) and self.bound_task.is_classification:
            label = "" if rule.positive is None else f" for {self.scorer.classes[rule.positive]!r}"
            parts.append(f"threshold {rule.value:.4g}{label} (set after the fit and its metrics)")
        return f"<TrainedModel that {prediction}: {', '.join(parts)}>"

    def _repr_html_(self) -> str:
        from sparkdl.dashboard.card import render_model_card

        prediction = self.bound_task.describe_prediction(self.model.loss, self.data)
        return render_model_card(prediction, self.data.spec.features, self._describe_outcome(), self.stop_reason)

    if not TYPE_CHECKING:  # a type checker would accept every call

        def __call__(self, *arguments: Any, **keywords: Any) -> Any:
            raise InvalidTypeError("A model is not callable. Call predict_labels(x), or predict(x) for probabilities.")

    def quantized(self) -> TrainedModel:
        """Quantize large weight matrices to int8, for faster inference in a quarter of the memory.

        This applies to dense and attention matrices with at least 64 rows and columns, and to wide convolutions, also
        in imported networks and pretrained encoders. Weights get one scale per output, and inputs one per row or image.
        Compare `evaluate` before and after to see the effect on quality.

        Returns:
            A new model that can predict and be saved, but cannot be trained further.
        """
        layered = self._untie() or self
        model, params = quantize_model(layered.model, layered.params)
        data = quantize_frozen_encoders(self.data)
        if not (model.constants or any(encoder.is_quantized for encoder in data.encoders.values())):
            inform(
                log,
                "int8 quantization has no effect: the model has no weight matrix of at least 64 x 64, and no wide "
                "convolution.",
            )
        return replace(self, model=model, params=params, data=data, verdict=None)

    def with_generation(
        self,
        *,
        max_new_tokens: int | None = None,
        temperature: float | None = None,
        seed: int | None = None,
        num_beams: int | None = None,
        length_penalty: float | None = None,
        early_stopping: bool | Literal["never"] | None = None,
        min_new_tokens: int | None = None,
        no_repeat_ngram_size: int | None = None,
        repetition_penalty: float | None = None,
        language: str | None = None,
        task: Literal["transcribe", "translate"] | None = None,
        return_timestamps: bool | None = None,
    ) -> TrainedModel:
        """Choose how a language model generates its answers. An omitted argument keeps its value.

        An encoder-decoder model, such as T5 or BART, starts with the settings of its `generation_config.json`. Only
        such a model takes the arguments from `num_beams` on, which mean the same as in transformers' `generate`.

        Args:
            max_new_tokens: Maximum length of an answer in tokens, initially at least 256. A warning counts the cut
                answers.
            temperature: Initially 0, which means greedy decoding. A positive value divides the logits, and samples from
                the 50 most likely tokens.
            seed: Seed for sampling. A prompt gets the same answer in every call. Duplicate prompts get different
                answers only within one batch of rows, which on Spark ends with the partition.
            num_beams: Number of sequences that beam search continues. With a `temperature`, it samples them.
            length_penalty: Beam search ranks answers by their log-probability over their length to this power.
            early_stopping: Whether beam search ends once it has `num_beams` answers. False also waits until a better
                one is unlikely, and "never" until it is impossible.
            min_new_tokens: Number of tokens before which an answer cannot end.
            no_repeat_ngram_size: If positive, no sequence of this many tokens occurs twice in an answer.
            repetition_penalty: Values above 1 make the tokens that an answer already has less likely.
            language: For Whisper, the spoken language, such as "de" or "german". "auto" detects that of each recording.
            task: For Whisper, "translate" writes English, whatever the spoken language.
            return_timestamps: For Whisper, whether `predict_labels` returns each recording's segments, as dicts of
                "start" and "end" in seconds and "text". `transform` then adds them as the column "spans".

        Returns:
            A new model, which keeps the options when it is saved and served.

        Raises:
            ConfigError: If the model is not a language model, or does not take an argument.
            ValueError: If a value is out of range.
        """
        given: dict[str, Any] = {"max_new_tokens": max_new_tokens, "temperature": temperature, "seed": seed}
        given |= {"num_beams": num_beams, "length_penalty": length_penalty, "early_stopping": early_stopping}
        given |= {"min_new_tokens": min_new_tokens, "no_repeat_ngram_size": no_repeat_ngram_size}
        given |= {"repetition_penalty": repetition_penalty, "language": language, "task": task}
        given["return_timestamps"] = return_timestamps
        options = {name: value for name, value in given.items() if value is not None}
        return replace(self, data=set_generation_options(self.data, options))

    def with_precision(self, precision: Precision) -> TrainedModel:
        """Choose the precision in which the network and its pretrained encoders score. The weights are unchanged.

        Args:
            precision: "float32", "bfloat16" to round the operands of matrix products, or "auto" to do so on processors
                with AMX. A trained model starts with the value of `training.precision`. On a GPU, "auto" allows
                float16, as does a model on which this method has not been called.

        Returns:
            A new model, which keeps the precision when it is saved.

        Raises:
            ValueError: If the precision is unknown, or bfloat16 is requested for float64 weights.
        """
        if precision == "bfloat16" and self.params.dtype != np.float32:
            raise InvalidValueError(f"bfloat16 needs float32 weights; got {self.params.dtype}. Train in float32.")
        scoring = ScoringOptions(allows_float16=precision == "auto")
        return replace(self, model=replace(self.model, precision=precision, scoring=scoring))

    def with_device(self, device: Device) -> TrainedModel:
        """Choose where the network and its pretrained encoders score, in this process and in Spark's tasks.

        On a GPU, probabilities and normalized embeddings stay within 0.002 of those on a CPU. Products use float16 if a
        check on the first rows allows that, unless `with_precision` has named a type.

        Args:
            device: "cuda" for a GPU, "cpu" for NumPy, or "auto" for a GPU if there is one and the job repays starting
                it. "torch:cpu" runs the code for GPUs on a CPU. A process that scores without a usable GPU under
                "cuda" raises ConfigError. The driver of a Spark job needs none.

        Returns:
            A new model with the same weights. Saving or pickling it does not keep the device.

        Raises:
            ValueError: If the device is unknown, or names one GPU.
        """
        scoring = self.model.scoring or ScoringOptions()
        return replace(self, model=replace(self.model, device=check_device("with_device", device), scoring=scoring))

    def save(self, path: str | os.PathLike[str], overwrite: bool = False) -> None:
        """Save the model as a folder that `sparkdl.load` can read.

        Args:
            path: Local path or URL, such as `s3://bucket/model`.
            overwrite: Replace an existing model, once the new one is completely written. The folder keeps its
                permissions and its other files, except the earlier model's report and metrics.

        Raises:
            ConfigError: If the path exists and `overwrite` is false, if it holds other files and no model,
                or if it belongs to a Delta or Iceberg table.

        Example:
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
            >>> model.save("sides", overwrite=True)
        """
        path = os.fspath(path)
        identify(path).require_outside_tables()
        if overwrite and is_occupied_by_non_model(path):
            raise ConfigError(f"{path} exists and is not a model. Choose a new folder, such as {path}/model.")
        write_model_folder(self.saved_state, path, overwrite)

    def serialize_to_files(self) -> dict[str, bytes]:
        """Serialize the model in memory, as a mapping from file name to the bytes that `save` would write."""
        return serialize_model_files(self.saved_state)

    @property
    def saved_state(self) -> ModelState:
        """Everything that a saved model stores.

        :meta private:
        """
        data = self.data.to_json()
        encoders = encoders_to_tensors(self.data) | self.bound_task.to_tensors()
        if isinstance(self.model.net, RuntimeGraph):
            encoders |= self.model.net.to_tensors()
        metrics = self.bound_task.select_stored_metrics(self.metrics)
        state = ModelState(self.model, self.params, data, metrics, self.history, encoders=encoders)
        verdict = None if self.verdict is None else self.verdict._to_json()
        settings = None if self.settings is None else settings_to_json(self.settings)
        scaling = data["preprocess"] if self.data.has_default_scaling else None
        return replace(state, saved_epoch=self.saved_epoch, verdict=verdict, settings=settings, scaling=scaling)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the saved files, which later releases read. Pickle the objects if the files would omit custom code."""
        if not has_custom_code(self.model, self.bound_task, self.metrics):
            unsaved = {name: getattr(self, name) for name in ("stop_reason", "profile", "updates", "record")}
            with suppress(NotSerializableError):  # such as a function in a field of a built-in layer
                return _unpickle, (self.serialize_to_files(), unsaved)
        values = {each.name: getattr(self, each.name) for each in fields(self) if not each.name.startswith("_")}
        values["model"] = replace(self.model, device="cpu", scoring=None) if self.model.scoring else self.model
        return partial(TrainedModel, **values), ()

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        raise ModelFormatError(
            "An earlier release of sparkdl pickled this model. Unpickle it with that release, call model.save(path), "
            "and read that folder with sparkdl.load."
        )


def _unpickle(contents: Mapping[str, bytes], unsaved: Mapping[str, Any]) -> TrainedModel:
    """Rebuild a pickled model. Pickles refer to this function by module and name, so it must not move."""
    return TrainedModel(**restore_fields(deserialize_model_files(contents), "the pickle"), **unsaved)


def load(
    path: str | os.PathLike[str],
    layers: Mapping[str, type[Layer]] | None = None,
    losses: Mapping[str, type[Loss]] | None = None,
) -> TrainedModel:
    """Load a saved model. Spark is not required.

    Args:
        path: Local path or URL of the folder written by `TrainedModel.save`.
        layers: Custom layer classes by their stored name. By default, classes that are already imported are used.
        losses: Custom loss classes by their stored name, with the same default.

    Returns:
        The trained model.

    Raises:
        ModelFormatError: If the folder is missing or corrupt, needs an unknown custom class, or has a newer format.

    Example:
        >>> import sparkdl
        >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, ["left", "right"] * 50, "mlp")
        >>> model.save("sides", overwrite=True)
        >>> sparkdl.load("sides").classes
        ('left', 'right')
    """
    if is_torch_module(path):
        raise InvalidTypeError("load takes a saved model's folder; got a module. Call sparkdl.from_pretrained(module).")
    path = resolve_read_path(os.fspath(path))
    if is_onnx_file(path):
        raise ModelFormatError(f"load takes a saved model's folder; got {path}. Call sparkdl.from_pretrained(path).")
    return TrainedModel(**restore_fields(load_model(resolve_filesystem(path), path, layers, losses), path))

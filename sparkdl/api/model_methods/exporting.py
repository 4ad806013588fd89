"""Export of a trained model to ONNX, PyTorch and transformers."""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any, Literal, cast

from sparkdl._base.logs import inform, question
from sparkdl.api.inference import embeddings
from sparkdl.api.model_methods.base import ModelBase
from sparkdl.api.registries import EXPORTERS
from sparkdl.errors import ConfigError
from sparkdl.nn import OperatorGraph
from sparkdl.nn.operators.buffers import read_buffer
from sparkdl.nn.torch_types import is_torch_module

if TYPE_CHECKING:
    from sparkdl.pretrained import Encoder


log = logging.getLogger(__name__)


class Exports(ModelBase):
    """The methods of `TrainedModel` that convert it for other libraries."""

    def save_onnx(
        self,
        path: str | os.PathLike[str],
        *,
        input_dtype: Literal["auto", "float32", "float64"] = "auto",
        overwrite: bool = False,
    ) -> None:
        """Export the model and its preprocessing to ONNX. Requires the `onnx` extra.

        Each feature is a separate input. Numbers have shape (N, 1), with NaN for missing values. Categories are int64
        indices, and times are sine and cosine pairs. The output matches `predict`. An autoencoder has the outputs
        "numbers", "categories" and "times" instead, whose columns the second file lists.

        A classifier with a `threshold` has a second output, "prediction": the index of the class, or 0 or 1 per tag.

        The JSON file lists the `classes` or the `label_unit`, any `threshold` with its `positive` class index, and each
        input's `kind`, `dtype` and any `unit`. Encode each input according to its kind:

        - "number", shape (N, 1) or the sample shape: the raw value, or NaN if it is missing.
        - "sequence", shape (N, length, 1): the last values of the list, padded with NaN at the front.
        - "category", shape (N, 1): `first` plus the value's position in `values`. An unknown value gets the index
          `unseen`, and a missing value the index `missing`.
        - "categories" and "words", shape (N, length): indices as for "category", padded with `missing` at the end.
          Split texts into words yourself, and drop the ID that the file gives as `padding`.
        - "time", shape (N, 2 * parts): the sine and cosine of 2 * pi * elapsed / period, for each entry of `parts` and
          `periods`. With `trend`, one more value follows: `numpy.interp` of the local time since 1970 over the trend's
          `microseconds` and `values`. A missing time is all zeros.
        - "microseconds", shape (N, 1): the local time of `column` since 1970, or the value `missing`.

        Before you look up a string, trim it, normalize it to NFC, and replace no-break spaces with spaces. The strings
        in `missing_markers` are missing values.

        Convert times to `zone` first. The elapsed time includes fractions. It counts minutes since the hour for
        "minute", and hours since midnight for "hour". For "weekday", "monthday" and "yearday", it counts days since the
        start of Monday, the month and the year. For "month", it is (month - 1) + (day - 1) / 31.

        Any other input with a `column` encodes that column a second time, because the column may hold codes or
        quantities. If that input is a "category", its `values` are numbers in their shortest spelling and missing
        markers, or local times in microseconds since 1970. If it is a "number", pass NaN for text that is no number.

        A column with `amounts` has two inputs. "NAME:number" is the first number in the string. "NAME:affix" is the
        category of the trimmed text before and after that number, joined by "#". A leading "-" or "(" makes the number
        negative and is dropped, so "-$5M" gives -5 and "$#M".

        Args:
            path: File to write. A second file, `<path>.json`, gives each input's dtype, vocabulary and time zone.
            input_dtype: Type of numeric inputs. "auto" uses float32, except for columns that it would round too
                coarsely, such as yyyymmdd integers.
            overwrite: Replace the two files even if sparkdl did not write them.

        Raises:
            ConfigError: If sparkdl did not write an existing file, and `overwrite` is false.
            ValueError: If a layer, the loss or a hashed column has no ONNX equivalent.
        """
        from sparkdl.api.inference.onnx_export import write_onnx_files

        if self.scorer.has_custom_decoder:
            raise ConfigError(
                f"ONNX cannot hold the Python decoder of the task {self.bound_task.name!r}. Export it to MLflow, "
                "or compute the prediction in the network's last layers."
            )
        layered = self.to_layers("save_onnx")
        write_onnx_files(layered.model, layered.params, self.scorer.data, os.fspath(path), input_dtype, overwrite)

    def save_pretrained(
        self, path: str | os.PathLike[str], *, overwrite: bool = False, adapter_only: bool = False
    ) -> None:
        """Write a fine-tuned pretrained model with its head, as a folder that transformers' `pipeline` loads.

        The folder also has the class names, and the tokenizer or the image processor. LoRA adapters are merged.

        The pretrained model must be the whole network, and the loss must not transform the outputs, as "poisson" does.
        transformers has no classification head like that of Qwen3-Embedding or EmbeddingGemma, so export those models
        with `get_encoder().export(path)`.

        An exported language model has thinking turned off, unless you pass `enable_thinking=True` to its chat template.
        Unlike `predict_labels`, it does not remove markup that precedes every answer, such as "</think>". A merged
        export makes transformers follow `tokenizer.json`. Qwen2 is an exception: `AutoTokenizer` always applies Qwen's
        own rules, so the export warns if the file has other rules.

        Args:
            path: Local path or URL of the folder.
            overwrite: Replace an existing exported model, once the new one is completely written.
            adapter_only: For a language model, write only the adapters, which `peft.PeftModel.from_pretrained` loads.

        Raises:
            ConfigError: If the network is not a pretrained model, or the path exists and may not be replaced.
        """
        EXPORTERS["transformers"](self.scorer, path, overwrite, adapter_only)
        if self.threshold is not None:
            inform(log, "transformers stores no threshold. Compare the scores with %s yourself", self.threshold)

    def get_encoder(self, column: str | None = None) -> Encoder:
        """Return the pretrained encoder of a text or image column, with the weights that this model uses.

        Args:
            column: Name of the column. It is optional if only one column has an encoder.

        Returns:
            The encoder, without the model's head. LoRA adapters are merged into its weights. After `quantized`, a
            frozen encoder has its exact weights until the model is saved and loaded. Int8 weights cause a warning.

        Raises:
            ConfigError: If the column has no pretrained encoder.
        """
        if self.data.spec.has_answers:
            raise ConfigError("A language model has no encoder. To export the model, call save_pretrained.")
        encoder = embeddings.get_encoder(self.scorer, column)
        if encoder.is_quantized:
            question(log, "the encoder's weights are rounded to int8. For exact ones, use the model before quantized()")
        if encoder.head:
            inform(log, "the encoder lacks the head that predicts %r. save_pretrained keeps it", self.data.spec.label)
        return encoder.remove_head()

    def state_dict(self) -> dict[str, Any]:
        """Return the weights of a model that was trained from a PyTorch module, for `load_state_dict`.

        Returns:
            A new tensor for each key of the module's `state_dict`, or a NumPy array if PyTorch is not installed.

        Raises:
            ConfigError: If the network was not imported from PyTorch.
        """
        if not isinstance(net := self.model.net, OperatorGraph) or net.wraps_one_layer:
            raise ConfigError(
                "Only a model that was trained from one PyTorch module has a state_dict; this network consists of "
                "sparkdl's layers. Read its parameters with model.model.layout.view_by_name(model.params)."
            )
        state = net.to_state_dict({**self.model.layout.view_by_name(self.params), **(self.model.constants or {})})
        try:
            from sparkdl.interop.torch.modules import to_tensors
        except ImportError:
            return state
        return to_tensors(state)

    def to_torch(self, module: Any = None) -> Any:
        """Return a copy of the PyTorch module with the trained weights, in evaluation mode.

        Args:
            module: An instance of the module, which is not modified. It is required after `load`, because a saved
                model holds no code.

        Returns:
            The new `torch.nn.Module`. It returns raw outputs such as logits, and does no preprocessing. The
                configuration of a transformers module gets the trained labels if they are strings.

        Raises:
            ConfigError: If the network was not imported from PyTorch, or `module` is missing or has other parameters.

        Example:
            >>> import torch
            >>> import sparkdl
            >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, [0, 1] * 50, torch.nn.Linear(1, 2))
            >>> model.to_torch()
            Linear(in_features=1, out_features=2, bias=True)
        """
        state = self.state_dict()
        module = next((each for each in (module, self._module) if each is not None), self._loaded_module)
        if not is_torch_module(module):
            raise ConfigError(
                f"A loaded model holds no PyTorch code, so to_torch needs an instance of the module; got {module!r}. "
                "Write model.to_torch(MyModule())."
            )
        from sparkdl.interop.torch.modules import load_trained_state

        values = self.model.layout.view_by_name(self.params)
        buffers = [v for v in cast(OperatorGraph, self.model.net).variables if v.role == "buffer"]
        unsaved = {v.name: read_buffer(v, values, v.dtype) for v in buffers if not v.keys and v.name in values}
        return load_trained_state(module, state, unsaved, labels=self.classes or self.targets)

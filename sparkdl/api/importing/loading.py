"""`from_pretrained`, which loads a model of transformers, a PyTorch module or an ONNX file without training."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal

from sparkdl._base.hints import OTHER_WAY
from sparkdl._base.typing import Label
from sparkdl.api.inference.open_columns import OPEN
from sparkdl.api.model import TrainedModel
from sparkdl.api.model_files import is_onnx_file
from sparkdl.api.registries import EXPORTERS, LOADERS
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn.torch_types import is_torch_module

WEIGHT_FILES = (".pt", ".pth", ".ckpt", ".bin", ".safetensors")


def from_pretrained(
    name: Any,
    features: str | Sequence[str] | Mapping[str, str | Sequence[str]] | DataSpec | None = None,
    *,
    label: str | None = None,
    revision: str = "",
    max_length: int = 0,
    prompt_format: Literal["text", "chat"] | None = None,
    spec: DataSpec | Mapping[str, Any] | None = None,
    example: Any = None,
    classes: Sequence[Label] | Mapping[Label, str] | None = None,
    template: str | None = None,
    multi_label: bool = False,
    from_logits: bool | None = None,
    output: str | int | None = None,
) -> TrainedModel:
    """Load a trained network: a model of transformers by its name, a PyTorch module or an ONNX file.

    A name gives a classifier of texts or images, a tagger, a reranker or a language model. The probabilities are those
    of transformers' `pipeline`. A reranker has one output, the probability of a match. A language model generates
    greedy answers; see `TrainedModel.with_generation`. A model without a head predicts embeddings. A row whose inputs
    are all null gets no prediction. With `classes`, an NLI model or an embedding model labels texts without training.
    Whisper transcribes recordings.

    A module or an ONNX file predicts its outputs in evaluation mode, or probabilities if you pass `classes`. The module
    is not modified, and scoring needs neither PyTorch nor ONNX. A module also takes lists of varying length. They are
    never padded, so a row's prediction does not depend on other rows. Images are resized and cropped exactly as by
    torchvision. A LightningModule predicts with its `predict_step`, if it defines one.

    An ONNX file that sparkdl cannot import exactly, such as a tree model, runs on ONNX Runtime. That needs the
    `onnxruntime` extra wherever the model scores, and the model cannot be trained. A classifier keeps the file's
    classes and probabilities. If it has no probabilities, its label gets the probability 1.

    Pass texts to `predict` in a list, because a single string may be read as a path. Requests to a server or to MLflow
    must use the model's own column names.

    Args:
        name: A name on the Hugging Face Hub, a folder of transformers, a `torch.nn.Module` or an .onnx file. Folders
            and files may be on a store.
        features: For a name, the column of texts, lists of words, chats, images or audio, or two columns of texts for a
            pair. By default, each call reads "text" (and "text_pair"), "image", "audio" or "prompt", or else the only
            suitable column, or the columns of chats and prompts that `fit` would choose. For a module or an ONNX file,
            the columns are bound to its inputs by name or in order, as in `fit`, and default to "features" or to the
            names of the file's inputs. You can also pass `spec` here.
        label: The column that `evaluate` and further training read the labels from. Defaults to "label". For a
            language model it defaults to none, so that the chats hold their own answers.
        revision: Branch, tag or commit on the Hub. Defaults to the main branch.
        max_length: Token count at which a text is truncated, or of a tagger's windows. 0 means the model's limit.
        prompt_format: For a language model, "text" reads every string as it is written, and "chat" parses a string
            that holds a list of messages. By default, only a string that quotes a transcript is kept as text.
        spec: The preprocessing for a module or an ONNX file, as a `DataSpec` or a dict of its arguments, such as
            `shape`, `scale`, `mean` and `std`. Without `example`, a shape (height, width, channels) means image files.
            Images of other sizes need `resize` or `crop_fraction`.
        example: A few rows, as a frame, a path, a dict of columns or an array, which give the features' shapes and
            types. Without it, they are taken from `spec`, from the ONNX file, or from the first layer of a module with
            one feature. If a module has several features, they are read as single numbers, or as lists if one of them
            is called "input_ids".
        classes: For a name, the labels to choose from, or a dict from each label to the words that describe it. For a
            module or an ONNX file, the labels in the order of the outputs, which then become probabilities. Logits
            get a softmax, and a single logit gets a sigmoid, which gives the probability of the second class. Outputs
            that already are probabilities stay unchanged. With several sigmoid outputs, or with the task "multilabel"
            in `spec`, the classes are independent tags. Outputs of the shape (classes, height, width), or of one
            channel for two classes, give masks. Their classes must be integers.
        template: For a name with `classes`, the sentence that describes a class, with "{}" in place of the class. It
            defaults to "This example is {}." for an NLI model, and to the class alone for an embedding model.
        multi_label: Whether an NLI model scores each of the `classes` independently, as tags. A single class is scored
            in this way too, with the labels 0 and 1.
        from_logits: True if the outputs for `classes` are logits or log-probabilities, and False if they are
            probabilities. By default, they are read as probabilities if the network ends in a sigmoid or a softmax, or
            if its outputs for random rows sum to 1. It is required for other outputs that lie between 0 and 1.
        output: The name or the index of the output to predict, if there are several, as in a tuple or a dict. By
            default they are flattened and concatenated, with a warning.

    Returns:
        The model. To train it further, pass it to `fit` as `weights`. A module whose training mode cannot be imported,
            such as one with auxiliary outputs, is then trained in evaluation mode.

    Raises:
        ConfigError: If the model is unknown or cannot be imported, or the other arguments do not suit it.
        DataError: If `example` lacks a feature, or has a type that the network cannot take.

    Example:
        >>> import sparkdl
        >>> model = sparkdl.from_pretrained("dslim/bert-base-NER")  # doctest: +SKIP
        >>> model.predict_labels(["Ada lives in Rome"])[0][1]["text"]  # doctest: +SKIP
        'Rome'
    """
    with suppress(ImportError):  # a scoring service may lack PySpark
        EXPORTERS["pipelines"]()
    if isinstance(features, DataSpec) and spec is None:
        spec = features
        features = None
    path = os.fspath(name) if isinstance(name, str | os.PathLike) else ""
    if not (path or is_torch_module(name) or name == "") or (path.endswith(WEIGHT_FILES) and os.path.isfile(path)):
        raise ConfigError(
            "from_pretrained takes a name, a folder, a torch.nn.Module or an .onnx file; got "
            f"{repr(path) if path else f'a {type(name).__name__}'}. For stored weights, create the module, call its "
            f"load_state_dict, and pass the module. {OTHER_WAY}"
        )
    if path.lower().endswith(".pt2"):
        raise ConfigError(
            "from_pretrained does not open .pt2 files, because loading one can run code. If you trust the file, pass "
            f"torch.export.load({path!r}).module() and example=... Its batch size must be dynamic."
        )
    for_names: dict[str, Any] = {"revision": revision, "max_length": max_length, "prompt_format": prompt_format}
    for_networks = {"spec": spec, "example": example, "classes": classes, "from_logits": from_logits, "output": output}
    for_classes = {"template": template, "multi_label": multi_label}
    if is_torch_module(name) or is_onnx_file(path):
        if unused := [key for key, value in (for_names | for_classes).items() if value]:
            raise ConfigError(f"{unused[0]} needs the name of a model; got a module or an ONNX file. Omit it.")
        from sparkdl.api.importing.models import import_model

        return import_model(path or name, features, label, **for_networks)
    if unused := [key for key, value in for_networks.items() if value is not None and key != "classes"]:
        raise ConfigError(f"{unused[0]} needs a PyTorch module or an ONNX file; got {path!r}. Omit it.")
    if classes is not None:
        for_names |= for_classes | {"classes": classes}
    elif unused := [key for key, value in for_classes.items() if value]:
        raise ConfigError(f"{unused[0]} needs the labels to choose from; got none. Pass classes=[...].")
    model: TrainedModel = LOADERS["transformers" if classes is None else "zero_shot"](
        path, features, label, **for_names
    )
    return model if features else replace(model, data=replace(model.data, detected={OPEN: True}))

"""Start a fit on an input, and describe what the fit has inferred."""

import io
import os
import re
import tempfile
import zlib
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest

import sparkdl
from tests.support.guesses.rules import INPUTS
from tests.support.spark_processes import ROOT

REFUSED = "refused"
# Folders with the names of the default models, so that nothing is downloaded.
STAND_INS = {
    "sentence-transformers/all-MiniLM-L6-v2": "bert",
    "facebook/dinov2-small": "resnet",
    "openai/whisper-base": "whisper",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "llama",
}
KIND_OPTIONS = ("format", "unit", "amounts", "padding", "length")


class StartedError(Exception):
    """Ends a fit before its first step."""


def stop(fit_spec):
    raise StartedError(fit_spec)


def describe_task(info):
    if info.spec.tags:
        return f"multilabel of {len(info.spec.tags)}"
    name = info.spec.task_name or ("classification" if info.classes else "values")
    return f"{name} of {len(info.classes) or info.target_shape}"


def describe_inputs(info):
    """Name the kind of each column that the network reads, or else the shape and the scaling of the array."""
    spec = info.spec
    features = getattr(info.preprocess, "features", None)
    if features is None:
        scaling = "standardized" if spec.standardize else "one scale" if spec.std else "raw"
        return [f"{'+'.join(spec.features)}: array {tuple(info.shape)} {scaling}{' padded' * spec.pad}"]
    words = []
    for column in (each.column for each in features if each.input_spec.width):
        options = [(key, getattr(column.kind, key, None)) for key in KIND_OPTIONS]
        shown = [f"{key}={value}" for key, value in options if value or (key, value) == ("padding", 0)]
        words.append(" ".join([f"{column.name}: {type(column.kind).__name__}", *shown]))
    return words


@contextmanager
def enter_scratch_folder():
    with tempfile.TemporaryDirectory() as scratch, pytest.MonkeyPatch.context() as patch:
        patch.chdir(scratch)
        for model, folder in STAND_INS.items():
            Path(model).parent.mkdir()
            os.symlink(ROOT / "tests/golden/pretrained" / folder, model)
        yield


def describe_choices(name, setting=None, stream=None):
    """Return the choices for one input as a line of text, or REFUSED.

    `setting` holds further arguments of `fit`, and `stream` receives the fit's output.
    """
    stream = stream or io.StringIO()
    with enter_scratch_folder():
        data, options = INPUTS[name].make(np.random.default_rng(zlib.crc32(name.encode())))
        options = {"data": data, **options, **(setting or {})}
        shared = {"workers": 1, "training": {"dashboard": False}, "callbacks": sparkdl.Progress(stream)}
        try:
            sparkdl.fit(**shared, **options, on_start=stop)
        except StartedError as started:
            info = started.args[0].info
        except sparkdl.errors.SparkdlError:
            return REFUSED
    network = re.search(r"network: (\S+)", stream.getvalue())
    parts = [describe_task(info), f"network {network and network[1]}", *describe_inputs(info)]
    if isinstance(data, str) and "." not in data:
        parts.append(f"rows {info.train_rows}+{info.valid_rows}")
    return "; ".join(parts)

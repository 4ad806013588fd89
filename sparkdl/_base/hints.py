"""Error hints for keywords that are misspelled, misplaced or known from other libraries."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping

from sparkdl._base.text import suggest_name
from sparkdl.errors import InvalidTypeError

TYPO_CUTOFF = 0.8
WITHOUT = "the call without it, because"
OTHER_WAY = "To score a network that sparkdl cannot import, use Spark's pyspark.ml.functions.predict_batch_udf."

# Keywords of transformers, separated by spaces -> what to write instead.
PRETRAINED_KEYWORDS = {
    "device device_map gpus use_gpu": 'model.with_device("cuda"), or in a fit device="cuda"',
    "dtype torch_dtype bf16 fp16": 'model.with_precision("bfloat16"), or in a fit training={"precision": "bfloat16"}',
    "load_in_8bit load_in_4bit quantization_config": "model.quantized() after loading or training",
    "trust_remote_code": f"{WITHOUT} sparkdl never runs a model's own code",
    "token cache_dir local_files_only": f"{WITHOUT} the variables HF_TOKEN, HF_HOME and HF_HUB_OFFLINE apply",
}


def explain_unsupported_keywords[**P, R](hints: Mapping[str, str]) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that explains unsupported keyword arguments, such as `fit(seed=3)`, in a TypeError.

    `hints` maps groups of such keywords, separated by spaces, to what the caller should write instead. A misspelled
    keyword, or that of another framework, gets the hint of its equivalent.
    """

    def add_keyword_check(function: Callable[P, R]) -> Callable[P, R]:
        known = [p.name for p in inspect.signature(function).parameters.values() if p.kind is not p.VAR_KEYWORD]
        title = function.__qualname__.removesuffix(".__init__")
        remedies = {name: hint for names, hint in hints.items() for name in names.split()}
        remedies |= {name: f"{name}=..." for name in known}

        @functools.wraps(function)
        def call_with_keyword_check(*args: P.args, **kwargs: P.kwargs) -> R:
            for name in kwargs:
                if name not in known and (meant := suggest_name(name, remedies, cutoff=TYPO_CUTOFF)):
                    raise InvalidTypeError(f"{title}() has no argument {name!r}. Write {remedies[meant]}.")
            return function(*args, **kwargs)

        return call_with_keyword_check

    return add_keyword_check

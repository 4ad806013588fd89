"""Error hints for keywords and methods that users know from other libraries, such as transformers."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import ParamSpec, TypeVar

from sparkdl._text import suggest_name
from sparkdl.errors import InvalidTypeError

P = ParamSpec("P")
R = TypeVar("R")

TYPO_CUTOFF = 0.8
WITHOUT = "the call without it, because"
OTHER_WAY = "To score a network that sparkdl cannot import, use Spark's pyspark.ml.functions.predict_batch_udf."

_BFLOAT16 = 'model.with_precision("bfloat16"), or in a fit training={"precision": "bfloat16"}'


def spell_hints(groups: Mapping[str, str]) -> dict[str, str]:
    """Expand a mapping whose keys are space-separated names into a mapping with one entry per name."""
    return {name: hint for names, hint in groups.items() for name in names.split()}


PRETRAINED_KEYWORDS = {
    "device device_map gpus use_gpu": f"{WITHOUT} sparkdl runs on CPUs",
    "torch_dtype bf16 fp16": _BFLOAT16,
    "load_in_8bit load_in_4bit quantization_config": "model.quantized() after loading or training",
    "trust_remote_code": f"{WITHOUT} sparkdl never runs a model's own code",
    "token use_auth_token": f"{WITHOUT} the environment variable HF_TOKEN holds the token",
    "cache_dir cache_folder": f"{WITHOUT} the environment variable HF_HOME names the cache",
    "local_files_only": f"{WITHOUT} the environment variable HF_HUB_OFFLINE=1 prevents downloads",
}
SAMPLING = {"do_sample top_p top_k num_beams": "temperature=0 for greedy answers, or above 0 to sample"}
_BATCHES = {
    "batch_size padding show_progress_bar": f"{WITHOUT} sparkdl forms the batches and reports on long calls",
    "truncation max_length max_seq_length": "max_length=... when you load the model. Longer texts are truncated",
    "return_tensors convert_to_tensor convert_to_numpy": f"{WITHOUT} the result is a NumPy array",
    "normalize_embeddings": "x / np.linalg.norm(x, axis=1, keepdims=True), unless the model normalizes itself",
    "prompt prompt_name": "sparkdl.pretrained.load(name, prompt=...)",
}
ENCODING_KEYWORDS = PRETRAINED_KEYWORDS | _BATCHES
SCORING_KEYWORDS = ENCODING_KEYWORDS | {
    "max_new_tokens temperature seed do_sample top_p": "model.with_generation(max_new_tokens=..., temperature=...)",
    "top_k return_all_scores": "model.predict_top_k(x, k), or model.predict(x) for all probabilities",
    "aggregation_strategy grouped_entities": "model.predict_labels(texts), which groups the words of each entity",
    "text_pair": "a list of pairs, as in model.predict([(first, second)])",
    "candidate_labels": "pairs of a text and a hypothesis for a model of entailment, or train with sparkdl.fit",
    "features column inputCol": "sparkdl.from_pretrained(name, features=...), or rename the column",
}
LOADING_KEYWORDS = ENCODING_KEYWORDS | {
    "dtype": _BFLOAT16,
    "num_labels id2label label2id problem_type": "sparkdl.fit(data, name, label=...), which trains a new head",
    "task": f"{WITHOUT} the model's head decides the task",
    "aggregation_strategy grouped_entities": f"{WITHOUT} predict_labels groups the words of each entity",
    "shape input_shape scale mean std resize": 'the preprocessing as a dict, as in spec={"shape": ...}',
    "model model_name": "the name as the first argument",
    "max_new_tokens temperature top_k": "model.with_generation(...) or model.predict_top_k(...) after loading",
}
# What to do in place of a missing attribute. `FOREIGN_NAMES` has the attributes that only differ in name.
_MODULE_METHODS = spell_hints(
    {"to eval cpu cuda": "Omit the call, because sparkdl always scores on CPUs, without dropout"}
)
MODEL_ATTRIBUTES = _MODULE_METHODS | spell_hints(
    {
        "fit train": "Call sparkdl.fit(data, weights=model, label=...)",
        "tokenizer tokenize apply_chat_template": "Pass texts or chats to predict_labels, which tokenizes them",
        "similarity": "Compare the rows of model.embed(texts), for example by their dot products",
        "rank": "Sort the results of model.predict([(query, passage), ...])",
        "push_to_hub": "Call save_pretrained, and upload that folder with huggingface_hub",
    }
)
ENCODER_ATTRIBUTES = _MODULE_METHODS | spell_hints(
    {
        "similarity": "Compare the rows of encode(texts), for example by their dot products",
        "encode_query encode_document": "Call encode on sparkdl.pretrained.load(name, prompt=...)",
        "max_seq_length": "Read in_shape, or pass max_length to sparkdl.pretrained.load",
    }
)


def explain_unsupported_keywords(hints: Mapping[str, str]) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that explains unsupported keyword arguments, such as `fit(seed=3)`, in a TypeError.

    `hints` maps groups of such keywords, separated by spaces, to what the caller should write instead. A misspelled
    keyword, or that of another framework, gets the hint of its equivalent.
    """

    def add_keyword_check(function: Callable[P, R]) -> Callable[P, R]:
        known = [p.name for p in inspect.signature(function).parameters.values() if p.kind is not p.VAR_KEYWORD]
        title = function.__qualname__.removesuffix(".__init__")
        remedies = spell_hints(hints) | {name: f"{name}=..." for name in known}

        @functools.wraps(function)
        def call_with_keyword_check(*args: P.args, **kwargs: P.kwargs) -> R:
            for name in kwargs:
                if name not in known and (meant := suggest_name(name, remedies, cutoff=TYPO_CUTOFF)):
                    raise InvalidTypeError(f"{title}() has no argument {name!r}. Write {remedies[meant]}.")
            return function(*args, **kwargs)

        return call_with_keyword_check

    return add_keyword_check

"""Reading the generation settings of an encoder-decoder model, and rejecting unsupported ones."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn.search import Search
from sparkdl.pretrained._chat_config import GENERATION_CONFIG
from sparkdl.pretrained.architectures import Config
from sparkdl.pretrained.source import ModelSource

MAX_NEW_TOKENS = 256  # if a model sets no limit; transformers then stops after 20 tokens
FOLLOWED = [each.name for each in fields(Search) if each.name not in ("stops", "scores")]
CONVERTED = ("eos_token_id", "decoder_start_token_id", "max_length", "min_length", "do_sample", "bad_words_ids")
# The settings that would change an answer, with the values that switch them off. So do 0, false and an empty list.
REFUSED = dict.fromkeys(("num_beam_groups", "encoder_repetition_penalty", "guidance_scale", "num_return_sequences"), 1)
REFUSED |= dict.fromkeys(("forced_decoder_ids", "force_words_ids", "constraints"), 0)
REFUSED |= dict.fromkeys(("sequence_bias", "exponential_decay_length_penalty", "renormalize_logits", "max_time"), 0)
REFUSED |= dict.fromkeys(("penalty_alpha", "dola_layers", "stop_strings", "watermarking_config", "token_healing"), 0)
REFUSED_IN_SAMPLING = {"typical_p": 1, "min_p": 0, "top_h": 0, "epsilon_cutoff": 0, "eta_cutoff": 0}


def read_generation_config(source: ModelSource, config: Config) -> dict[str, Any]:
    """Return generation_config.json, or else the same keys of config.json. Raise ValueError if it is unsupported."""
    known = {*FOLLOWED, *CONVERTED, *REFUSED, *REFUSED_IN_SAMPLING, "pad_token_id", "bos_token_id"}
    former = {key: config[key] for key in config if key in known}
    if config.get("force_bos_token_to_be_generated"):  # as in DistilBART
        former["forced_bos_token_id"] = config.get("bos_token_id")
    settings = source.read_json(GENERATION_CONFIG) or former
    read_search(settings)
    return dict(settings)


def read_search(config: Config, **overrides: Any) -> Search:
    """Build the `Search` that the content of a generation_config.json describes.

    `overrides` replace the `Search` fields of the same name, unless they are None.

    Raises:
        ValueError: If a setting is not supported.
    """
    settings = {key: value for key, value in config.items() if value is not None}
    is_sampled = bool(settings.get("do_sample"))
    banned = [ids for ids in settings.get("bad_words_ids", ()) if len(ids) == 1]
    supported = REFUSED | {"bad_words_ids": banned} | (REFUSED_IN_SAMPLING if is_sampled else {})
    if key := next((key for key, off in supported.items() if settings.get(key) and settings[key] != off), None):
        raise InvalidValueError(
            f"the generation setting {key}={settings[key]!r:.60} is not supported. Remove it from a copy of the model"
        )
    stops = settings.get("eos_token_id", [])
    stops = tuple(stops if isinstance(stops, list) else [stops])
    options = {  # both lengths count the decoder's start token
        "max_new_tokens": settings.get("max_length", MAX_NEW_TOKENS + 1) - 1,
        "min_new_tokens": settings.get("min_length", 1) - 1,
    }
    options |= {key: settings[key] for key in FOLLOWED if key in settings}
    options["temperature"] = settings.get("temperature", 1.0) if is_sampled else 0.0
    options["suppress_tokens"] = [*settings.get("suppress_tokens", ()), *(id for (id,) in banned if id not in stops)]
    return Search(stops=stops, **options | {key: value for key, value in overrides.items() if value is not None})

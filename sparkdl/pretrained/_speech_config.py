"""Reading Whisper's configuration files: spectrogram settings, tokenizer and generation settings."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.pretrained._chat_config import GENERATION_CONFIG
from sparkdl.pretrained._generation_config import read_search
from sparkdl.pretrained._image_config import PREPROCESSOR
from sparkdl.pretrained._tokenizer_config import TOKENIZER_CONFIG
from sparkdl.pretrained.source import ModelSource
from sparkdl.pretrained.spectrograms import FRAME_RATE, HOP, RATE, WINDOW, AudioProcessor


def read_audio_files(source: ModelSource, processor: AudioProcessor) -> dict[str, Any]:
    """Return the preprocessor's configuration by its file name. Raise ValueError unless it describes `processor`."""
    given = source.read_json(PREPROCESSOR) or (source.read_json("processor_config.json") or {}).get("feature_extractor")
    expected = {"feature_extractor_type": "WhisperFeatureExtractor", "sampling_rate": RATE, "dither": 0.0}
    expected |= {"n_fft": WINDOW, "hop_length": HOP, "feature_size": processor.bands}
    expected |= {"chunk_length": processor.frames // FRAME_RATE}
    for key, value in expected.items():
        if given and given.get(key, value) != value:
            raise InvalidValueError(
                f"{key} must be {value!r}; got {given[key]!r} in {PREPROCESSOR}. Choose another model"
            )
    return {PREPROCESSOR: expected}


def read_transcript_files(source: ModelSource, net: SpeechDecoder) -> tuple[SpeechDecoder, str, dict[str, Any]]:
    """Return the network with its special tokens, tokenizer.json, and the other configurations by file name.

    Raises:
        ValueError: If the model has no tokenizer.json, or its generation settings lack Whisper's special tokens.
    """
    generation = source.read_json(GENERATION_CONFIG) or {}
    if (definition := source.read("tokenizer.json")) is None or "no_timestamps_token_id" not in generation:
        lacking = "tokenizer.json" if definition is None else f"no_timestamps_token_id in {GENERATION_CONFIG}"
        raise InvalidValueError(
            f"the model has no {lacking}. Copy that file from the Whisper model that it is based on"
        )
    generation = _convert_forced_tokens(generation)
    read_search(generation)
    start = generation["decoder_start_token_id"]
    languages = sorted(generation.get("lang_to_id", {}).values())
    if languages != list(range(start + 1, start + 1 + len(languages))):
        raise InvalidValueError("the tokens in lang_to_id must directly follow the start token. Choose another model")
    options = (source.read_json("special_tokens_map.json") or {}) | (source.read_json(TOKENIZER_CONFIG) or {})
    configs = {TOKENIZER_CONFIG: options, GENERATION_CONFIG: generation}
    configs |= read_audio_files(source, AudioProcessor.for_layer(net))
    return replace(net, start_token=start, languages=len(languages)), definition.decode(), configs


def _convert_forced_tokens(generation: dict[str, Any]) -> dict[str, Any]:
    """Return the generation settings with `forced_decoder_ids` replaced by the keys "language" and "task"."""
    settings = {key: value for key, value in generation.items() if value is not None}
    forced = [token for _, token in settings.pop("forced_decoder_ids", ())]
    if "language" not in settings and "task" not in settings:
        for key, table in (("language", "lang_to_id"), ("task", "task_to_id")):
            if names := [name for name, token in settings.get(table, {}).items() if token in forced]:
                settings[key] = names[0]
    return settings

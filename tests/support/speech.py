"""Synthetic recordings, and a tiny random Whisper from transformers. Run this module to write `WHISPER` again."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import numpy as np

WHISPER = Path(__file__).parents[1] / "golden" / "pretrained" / "whisper"
RATE = 16_000
WINDOW_S = 2
SPECIALS = ["startoftranscript", "en", "de", "fr", "translate", "transcribe", "startofprev", "nospeech", "notimestamps"]
END, START, UNTIMED = 256, 257, 256 + len(SPECIALS)
SIZES = {"d_model": 64, "encoder_ffn_dim": 72, "decoder_ffn_dim": 80, "encoder_layers": 2, "decoder_layers": 2}
SIZES |= {"encoder_attention_heads": 4, "decoder_attention_heads": 2, "num_mel_bins": 16}
SIZES |= {"max_source_positions": 50 * WINDOW_S, "max_target_positions": 24, "vocab_size": UNTIMED + 2 + 50 * WINDOW_S}


def make_sound(seconds: float, seed: int = 0, pitch: float = 0.0, rate: int = RATE) -> np.ndarray:
    """Return a tone that swells three times per second. Its frequency is `pitch`, or else changes at random."""
    t = np.arange(round(seconds * rate)) / rate
    pitches = np.random.default_rng(seed).uniform(200, 3000, int(3 * seconds) + 1)
    return (0.5 * np.sin(3 * np.pi * t) ** 4 * np.sin(2 * np.pi * t * (pitch or pitches[(3 * t).astype(int)]))).astype(
        "f"
    )


def encode(samples: np.ndarray, file_format: str = "WAV", rate: int = RATE, **options: Any) -> bytes:
    """Return the content of an audio file. A WAV file keeps the exact floats."""
    import soundfile

    file = io.BytesIO()
    soundfile.write(
        file, samples, rate, format=file_format, **({"subtype": "FLOAT"} if file_format == "WAV" else {}) | options
    )
    return file.getvalue()


def write_whisper(folder: Path, is_multilingual: bool = True, timestamp_scale: float = 1, **options: Any) -> str:
    """Save a Whisper with windows of two seconds, in which every tensor is random. Its text tokens are letters."""
    import tokenizers
    import torch
    import transformers as hf

    vocabulary = {token: i for i, token in enumerate(sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()))}
    specials = [f"<|{name}|>" for name in SPECIALS]
    vocabulary |= {token: END + i for i, token in enumerate(["<|endoftext|>", *specials])}
    tokenizer = hf.WhisperTokenizer(vocabulary, [], extra_special_tokens=specials)
    extractor = hf.WhisperFeatureExtractor(feature_size=SIZES["num_mel_bins"], chunk_length=WINDOW_S)
    ids = {"decoder_start_token_id": START, "eos_token_id": END, "bos_token_id": END, "pad_token_id": END}
    torch.manual_seed(0)
    model = hf.WhisperForConditionalGeneration(hf.WhisperConfig(begin_suppress_tokens=None, **SIZES | ids | options))
    for name, tensor in model.named_parameters():
        tensor.data += (3.2 if "encoder_attn" in name else 0.8) * torch.randn_like(tensor) / model.config.d_model**0.5
    model.proj_out.weight.data[UNTIMED:] *= timestamp_scale
    letters = {vocabulary[letter] for letter in "abcdefghijklmnopqrstuvwxyzĠ"}
    settings = {"suppress_tokens": sorted({*range(UNTIMED)} - letters - {END}), "begin_suppress_tokens": [END]}
    settings |= {"no_timestamps_token_id": UNTIMED, "max_initial_timestamp_index": 5, "max_length": 24}
    if is_multilingual:
        settings["lang_to_id"] = {name: vocabulary[name] for name in specials[1:4]}
        settings["task_to_id"] = {name: vocabulary[f"<|{name}|>"] for name in ("translate", "transcribe")}
        settings["forced_decoder_ids"] = [[1, None], [2, vocabulary["<|transcribe|>"]]]
    model.generation_config = hf.GenerationConfig(is_multilingual=is_multilingual, **ids | settings)
    model.save_pretrained(folder)
    hf.WhisperProcessor(extractor, tokenizer).save_pretrained(folder)
    return str(folder)


if __name__ == "__main__":
    write_whisper(
        WHISPER,
        timestamp_scale=0.3,
        d_model=16,
        encoder_ffn_dim=16,
        decoder_ffn_dim=16,
        encoder_layers=1,
        decoder_layers=1,
    )

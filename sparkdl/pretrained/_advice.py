"""Advice for the error about an unsupported model. It depends on the kind of model and on the function called."""

from __future__ import annotations

import re

from sparkdl.pretrained.architectures import Config

# By a pattern of the classes in config.json. The PyTorch importer cannot replace these.
REPLACEMENTS = {
    "CTC|Speech|Audio|Wav2Vec": 'For speech, choose a Whisper model, such as "openai/whisper-base"',
    "ConditionalGeneration": 'Choose a T5 or BART model, such as "google/flan-t5-base"',
    "CausalLM|LMHead": "Choose a supported language model (docs/language-models.md#supported-models)",
}
SUPPORTED = "Choose a supported model (docs/text.md#supported-models)"


def advise(config: Config, call: str) -> str:
    """Return advice on what to use instead of the unsupported model that `config` (its config.json) describes.

    `call` is the function that the user called, "fit" or "from_pretrained", or "" if an encoder is needed.
    """
    if not call:
        return SUPPORTED
    classes = str(config.get("architectures"))
    importer = f"{SUPPORTED}, or load this one with transformers and pass the torch.nn.Module to sparkdl.{call}"
    return next((advice for pattern, advice in REPLACEMENTS.items() if re.search(pattern, classes)), importer)

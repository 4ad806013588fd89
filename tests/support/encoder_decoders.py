"""A tiny BART, and the answers of transformers for each generation setting. Run this module to write them again."""

import json

import numpy as np

from tests.support.families import build_tokenizer
from tests.support.pretrained import GOLDEN, WORDS

BART = GOLDEN / "bart"
ANSWERS = BART / "answers.json"
PROMPTS = [" ".join(np.random.default_rng(seed).choice(WORDS, 1 + seed % 5)) for seed in range(12)]
BEAMS = {"num_beams": 3}
SETTINGS = {  # of generation_config.json
    "greedy": {},
    "max_length": {"max_length": 5},
    "min_length": {"min_length": 14},
    "min_new_tokens": {"min_new_tokens": 14},
    "long": {"min_new_tokens": 70, "max_new_tokens": 75, "no_repeat_ngram_size": 3, **BEAMS},
    "forced_bos": {"forced_bos_token_id": 7},
    "forced_eos": {"forced_eos_token_id": 2, "max_new_tokens": 4},
    "suppress": {"suppress_tokens": [5, 10]},
    "begin_suppress": {"forced_bos_token_id": 0, "begin_suppress_tokens": [13, 25, 28]},
    "bad_words": {"bad_words_ids": [[2], [5], [13]]},
    "stops": {"eos_token_id": [2, 5], **BEAMS},
    "repetition": {"repetition_penalty": 1.5},
    "bigrams": {"no_repeat_ngram_size": 2},
    "copies": {"encoder_no_repeat_ngram_size": 3, "forced_eos_token_id": 2},
    "beams-copies": {"encoder_no_repeat_ngram_size": 2, **BEAMS},
    "beams-sampled": {"do_sample": True, "temperature": 3.0, "top_k": 2, **BEAMS},  # which draws all candidates
    "beams": BEAMS,
    "beams-short": {"length_penalty": -1.0, **BEAMS},
    "beams-long": {"length_penalty": 2.0, **BEAMS},
    "beams-early": {"length_penalty": 2.0, "early_stopping": True, **BEAMS},
    "beams-never": {"length_penalty": 2.0, "early_stopping": "never", **BEAMS},
    "beams-repetition": {"repetition_penalty": 1.5, **BEAMS},
    "summaries": {"forced_bos_token_id": 0, "forced_eos_token_id": 2, "min_length": 8, "max_length": 14, **BEAMS},
}


def write_model() -> None:
    """Train the model briefly to repeat its prompt, so that its answers are uncertain and end at varied lengths."""
    import torch
    import transformers

    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    tokenizer = build_tokenizer("roberta")
    sizes = {"layers": 1, "attention_heads": 4, "ffn_dim": 64}
    halves = {f"{half}_{key}": size for half in ("encoder", "decoder") for key, size in sizes.items()}
    config = transformers.BartConfig(vocab_size=len(tokenizer), d_model=64, max_position_embeddings=80, **halves)
    model = transformers.BartForConditionalGeneration(config)
    optimizer = torch.optim.Adam(model.parameters(), 3e-3)
    for _ in range(80):
        texts = [" ".join(rng.choice(WORDS, rng.integers(1, 6))) for _ in range(32)]
        batch = tokenizer(texts, padding=True, return_tensors="pt")
        model(**batch, labels=batch.input_ids.masked_fill(batch.attention_mask == 0, -100)).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.generation_config.update(max_length=30, forced_eos_token_id=None)
    model.bfloat16().save_pretrained(BART)
    tokenizer.save_pretrained(BART)
    batch = tokenizer(PROMPTS, padding=True, return_tensors="pt")
    tokens = {name: model.float().eval().generate(**batch, **options) for name, options in SETTINGS.items()}
    answers = {name: tokenizer.batch_decode(each, skip_special_tokens=True) for name, each in tokens.items()}
    assert len(set(map(tuple, answers.values()))) == len(SETTINGS), "every setting must change an answer"
    ANSWERS.write_text(json.dumps(answers, indent=0) + "\n", encoding="utf-8")


if __name__ == "__main__":
    write_model()

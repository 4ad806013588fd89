"""Fine-tuning MiniLM by name with the defaults, on reviews and on tagged commands, on one core.

python -m bench.deep.finetune speed     # test error and CPU time against a usual loop with transformers; 8 minutes
python -m bench.deep.finetune int8      # what int8 base weights cost in accuracy, over three seeds; 15 minutes
python -m bench.deep.finetune heads     # probabilities of finished models and their exports against transformers
python -m bench.deep.finetune scoring   # embeddings per CPU second, in float32 and in int8, against transformers

--model, --rows and --rival-lr replace MiniLM, its 2,000 training rows and the learning rate of transformers.
"""

from __future__ import annotations

import os

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1", MKL_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")

import argparse
import io
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import numpy as np
import pandas as pd
import torch
import transformers
from PIL import Image

import sparkdl
from bench.data.folder import require_data
from sparkdl.train.step import allocator

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
DATASETS = ("reviews", "commands")
ROWS = 2000
SCORED_ROWS = 160
RIVAL_EPOCHS = 3
RIVAL_BATCH = 16
RIVAL_RATES = {"text": 1e-4, "words": 3e-4}


def read(name: str, count: int = ROWS) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return a sample of the training rows, and the test rows."""
    rows = pd.read_parquet(require_data(f"language/{name}.parquet"))
    is_test = rows.pop("_test")
    return rows[~is_test].sample(count, random_state=0), rows[is_test]


def run_sparkdl(name: str, train: pd.DataFrame, test: pd.DataFrame, **training: Any) -> tuple[float, float]:
    """Return the share of wrong texts or words, and the CPU seconds."""
    label = train.columns[1]
    options = {"training": {"dashboard": False, **training}, "callbacks": sparkdl.Progress(quiet=True)}
    started = time.process_time()
    model = sparkdl.fit(train, name, label=label, workers=1, **options)
    seconds = time.process_time() - started
    return float(np.mean(np.hstack(list(model.predict_labels(test))) != np.hstack(list(test[label])))), seconds


def tokenize(rows: pd.DataFrame, tokenizer: Any, classes: list[Any]) -> dict[str, Any]:
    """Return a padded batch. A word's first token has its tag."""
    has_words = "words" in rows
    values = [list(words) for words in rows["words"]] if has_words else list(rows["text"])
    batch = tokenizer(values, is_split_into_words=has_words, padding=True, return_tensors="pt")
    if not has_words:
        return {**batch, "labels": torch.tensor(list(map(classes.index, rows["label"])))}
    labels = torch.full_like(batch["input_ids"], -100)
    for row, tags in enumerate(rows["tags"]):
        firsts = [batch.word_to_tokens(row, word).start for word in range(len(tags))]
        labels[row, firsts] = torch.tensor(list(map(classes.index, tags)))
    return {**batch, "labels": labels}


def run_transformers(name: str, train: pd.DataFrame, test: pd.DataFrame, lr: float | None) -> tuple[float, float]:
    """Train all weights with a fused AdamW, in batches of similar length. Only the loop is timed."""
    feature, label = train.columns
    classes = sorted(set(np.hstack([*train[label], *test[label]])))
    torch.manual_seed(0)
    head = "Token" if feature == "words" else "Sequence"
    model = getattr(transformers, f"AutoModelFor{head}Classification").from_pretrained(name, num_labels=len(classes))
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    rng = np.random.default_rng(0)
    starts = range(0, len(train), RIVAL_BATCH)
    started = time.process_time()
    optimizer = torch.optim.AdamW(model.train().parameters(), lr or RIVAL_RATES[feature], fused=True)
    steps = RIVAL_EPOCHS * len(starts)
    schedule = transformers.get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    for _ in range(RIVAL_EPOCHS):
        order = np.argsort(train[feature].map(len).to_numpy() * rng.uniform(0.9, 1.1, len(train)))
        for start in rng.permutation(starts):
            optimizer.zero_grad()
            model(**tokenize(train.iloc[order[start : start + RIVAL_BATCH]], tokenizer, classes)).loss.backward()
            optimizer.step()
            schedule.step()
    seconds = time.process_time() - started
    is_wrong = []
    with torch.no_grad():
        for start in range(0, len(test), RIVAL_BATCH):
            batch = tokenize(test[start : start + RIVAL_BATCH], tokenizer, classes)
            is_wrong += (model.eval()(**batch).logits.argmax(-1) != batch["labels"])[batch["labels"] >= 0].tolist()
    return float(np.mean(is_wrong)), seconds


def compare_speed(args: argparse.Namespace) -> None:
    """Print both sides' errors and times, and the geometric means of their ratios."""
    ratios = []
    for name in args.data:
        ours = run_sparkdl(args.model, *read(name, args.rows))
        rival = run_transformers(args.model, *read(name, args.rows), args.rival_lr)
        ratios.append(np.divide(ours, rival))
        print("{}: error {:.3f} in {:.0f} s; transformers {:.3f} in {:.0f} s".format(name, *ours, *rival), flush=True)
    error, seconds = np.exp(np.log(ratios).mean(axis=0))
    print(f"{error:.2f} times transformers' error, at {1 / seconds:.2f} times its speed")


def compare_int8(args: argparse.Namespace) -> None:
    """Print the errors of three seeds with int8 and with float32 base weights."""
    for name in args.data:
        for options in ({"int8": True}, {"int8": False}):
            runs = [run_sparkdl(args.model, *read(name, args.rows), seed=seed, **options) for seed in range(3)]
            errors, seconds = np.transpose(runs)
            print(
                f"{name}, {options}: errors {errors.round(4)}, mean {errors.mean():.4f}, {seconds.mean():.0f} s",
                flush=True,
            )


def compare_scoring(args: argparse.Namespace) -> None:
    """Print the speed of mean embeddings for sentences, and for texts that join twenty of them."""
    sentences = read("reviews")[1]["text"].tolist()[:SCORED_ROWS]
    encoder = sparkdl.pretrained.load(args.model)
    module = transformers.AutoModel.from_pretrained(args.model, dtype="float32").eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)

    @torch.inference_mode()
    def run_rival(texts: list[str]) -> np.ndarray:
        means = []
        for start in range(0, len(texts), RIVAL_BATCH):
            batch = tokenizer(texts[start : start + RIVAL_BATCH], padding=True, truncation=True, return_tensors="pt")
            mask = batch.attention_mask[..., None]
            means.append((module(**batch).last_hidden_state * mask).sum(1) / mask.sum(1))
        return np.vstack(means)

    sides = {"transformers": run_rival, "float32": encoder.encode, "int8": encoder.quantized().encode}
    joined = [" ".join(sentences[start : start + 20]) for start in range(0, SCORED_ROWS, 20)]
    for title, texts in {"sentences": sentences, "long texts": joined}.items():
        texts.sort(key=lambda text: len(tokenizer(text).input_ids))  # so that transformers pads little
        vectors, seconds = {}, dict.fromkeys(sides, np.inf)
        for side, encode in [*sides.items()] * 2:
            started = time.process_time()
            vectors[side] = encode(texts)
            seconds[side] = min(seconds[side], time.process_time() - started)
        units = {side: y / np.linalg.norm(y, axis=1, keepdims=True) for side, y in vectors.items()}
        for side in sides:
            cosine = (units[side] * units["transformers"]).sum(axis=1).mean()
            ratio = seconds["transformers"] / seconds[side]
            print(
                f"{title}, {side}: {len(texts) / seconds[side]:.2f} rows/s, {ratio:.2f}x, cosine {cosine:.4f}",
                flush=True,
            )


def list_finished_models() -> Iterator[tuple[str, dict[str, list[Any]]]]:
    """Yield the name of each finished model, and its feature columns."""
    texts = read("reviews")[1]["text"].tolist()
    yield "distilbert/distilbert-base-uncased-finetuned-sst-2-english", {"text": texts[:32]}
    yield "cross-encoder/ms-marco-MiniLM-L6-v2", {"query": texts[:16], "passage": texts[:8] + texts[16:24]}
    yield "dslim/bert-base-NER", {"words": [[word.title() for word in text.split()] for text in texts[:8]]}
    yield (
        "google/vit-base-patch16-224",
        {"image": pd.read_parquet(require_data("deep/flowers.parquet"))["x"][:4].tolist()},
    )


def predict_with_transformers(name: str, columns: dict[str, list[Any]]) -> np.ndarray:
    """Return the probabilities of all rows, or of all their words. Images are resized by Pillow."""
    if "image" in columns:
        processor = transformers.AutoImageProcessor.from_pretrained(name, backend="pil")
        batch = processor([Image.open(io.BytesIO(file)) for file in columns["image"]], return_tensors="pt")
    else:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        batch = tokenizer(*columns.values(), is_split_into_words="words" in columns, padding=True, return_tensors="pt")
    head = {"image": "Image", "words": "Token"}.get(next(iter(columns)), "Sequence")
    with torch.no_grad():
        logits = getattr(transformers, f"AutoModelFor{head}Classification").from_pretrained(name)(**batch).logits
    if "words" in columns:
        rows = enumerate(columns["words"])
        logits = torch.stack([logits[i, batch.word_to_tokens(i, k).start] for i, row in rows for k in range(len(row))])
    return np.asarray(logits.sigmoid() if logits.shape[1] == 1 else logits.softmax(1))


def compare_heads(args: argparse.Namespace) -> None:
    """Print the largest difference from the probabilities of transformers, for each model and for its export."""
    for name, columns in list_finished_models():
        model = sparkdl.from_pretrained(name, list(columns))
        ours = model.predict(columns)
        ours = ours[~np.isnan(ours[..., 0])]
        with tempfile.TemporaryDirectory() as folder:
            model.save_pretrained(f"{folder}/export")
            own, exported = (
                abs(ours - predict_with_transformers(n, columns)).max() for n in (name, f"{folder}/export")
            )
        print(f"{name}: {own:.1e}; exported {exported:.1e}", flush=True)


PARTS = {"speed": compare_speed, "int8": compare_int8, "heads": compare_heads, "scoring": compare_scoring}


def main() -> None:
    """Run the named parts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=PARTS)
    parser.add_argument("--data", nargs="+", choices=DATASETS, default=DATASETS, help="for speed and int8")
    parser.add_argument("--model", default=MINILM)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument("--rival-lr", type=float)
    args = parser.parse_args()
    allocator.retain_freed_memory()
    for part in args.parts:
        PARTS[part](args)


if __name__ == "__main__":
    main()

"""Fine-tune an unmodified Hugging Face model on Spark to tag tokens: it learns which words start with a capital.

    spark-submit --master 'local[2]' examples/token_classification.py [MODEL [TEXTS]]

MODEL is the name or the folder of an uncased encoder, and TEXTS is a Parquet file with the column `text`. The driver
needs torch and transformers, and the executors need only tokenizers.
"""

import math
import sys
from pathlib import Path

import torch
import transformers
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as sf
from torch.optim.lr_scheduler import LRScheduler

import sparkdl

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
TEXTS = Path(__file__).resolve().parents[1] / "data" / "banking" / "train.parquet"
EPOCHS = 3
BATCH_SIZE = 32


def tokenize(texts: DataFrame, name: str) -> DataFrame:
    """Add the tokens and their tags. Only the first token of a word has a tag; the others get -100."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name).backend_tokenizer
    tokenizer.no_padding()  # fit pads each minibatch

    @sf.udf("input_ids array<int>, attention_mask array<int>, labels array<int>")
    def encode(text):  # type: ignore[no-untyped-def]  # noqa: ANN001, ANN202  # annotations would make a pandas UDF
        tokens = tokenizer.encode(text)
        words = zip(tokens.word_ids, [None, *tokens.word_ids], tokens.offsets, strict=False)
        labels = [-100 if word in (None, last) else int(text[start].isupper()) for word, last, (start, _) in words]
        return tokens.ids, tokens.attention_mask, labels

    return texts.select(encode("text").alias("row")).select("row.*")


def build_optimizer(module: torch.nn.Module, steps: int) -> tuple[torch.optim.Optimizer, LRScheduler]:
    """Return AdamW, which does not decay the vectors, and a schedule that warms up and then falls linearly."""
    matrices = [p for p in module.parameters() if p.ndim > 1]
    vectors = [p for p in module.parameters() if p.ndim == 1]
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}], lr=3e-4)
    return optimizer, transformers.get_linear_schedule_with_warmup(optimizer, steps // 10, steps)


def main(spark: SparkSession, name: str = MODEL, path: str = TEXTS.as_uri()) -> sparkdl.TrainedModel:
    """Train on two workers, and print the loss of each epoch."""
    rows = tokenize(spark.read.parquet(path), name).cache()
    module = transformers.AutoModelForTokenClassification.from_pretrained(name, num_labels=2)
    optimizer, scheduler = build_optimizer(module, EPOCHS * math.ceil(rows.count() / BATCH_SIZE))
    model = sparkdl.fit(
        rows,
        module,
        sparkdl.DataSpec(("input_ids", "attention_mask"), "labels"),
        optimizer=optimizer,
        schedule=scheduler,
        training={"epochs": EPOCHS, "batch_size": BATCH_SIZE},
        workers=2,
    )
    print("loss:", *(f"{epoch['loss']:.4f}" for epoch in model.history))
    return model


if __name__ == "__main__":
    with SparkSession.builder.appName("token classification").getOrCreate() as session:
        session.sparkContext.setLogLevel("WARN")
        main(session, *sys.argv[1:])

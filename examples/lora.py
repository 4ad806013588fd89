"""Fine-tune a causal language model on Spark with low-rank adapters (LoRA), and let it continue a prompt.

    spark-submit --master 'local[2]' examples/lora.py [MODEL [TEXTS]]

MODEL is the name or the folder of a GPT-2 model, and TEXTS is a Parquet file with the column `text`. The driver needs
torch and transformers, and the executors need only tokenizers.
"""

import sys
from pathlib import Path

import torch
import transformers
from pyspark.sql import SparkSession
from pyspark.sql import functions as sf

import sparkdl

MODEL = "distilbert/distilgpt2"
TEXTS = Path(__file__).resolve().parents[1] / "data" / "banking" / "test.parquet"
EPOCHS = 2
BATCH_SIZE = 16
RANK = 8
LR = 2e-3


class LoRA(torch.nn.Module):  # type: ignore[misc]
    """Adds a trainable product of two thin matrices to a frozen layer, whose weight is (inputs, outputs)."""

    def __init__(self, base: torch.nn.Module) -> None:
        super().__init__()
        self.base = base
        self.down = torch.nn.Linear(base.weight.shape[0], RANK, bias=False)
        self.up = torch.nn.Linear(RANK, base.weight.shape[1], bias=False)
        torch.nn.init.zeros_(self.up.weight)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.base(x) + self.up(self.down(x))


def build_module(name: str) -> torch.nn.Module:
    """Load and freeze a model, and adapt the query, key and value projections of each block."""
    module = transformers.AutoModelForCausalLM.from_pretrained(name).requires_grad_(False)
    for block in module.transformer.h:
        block.attn.c_attn = LoRA(block.attn.c_attn)
    return module.train()


def main(spark: SparkSession, name: str = MODEL, path: str = TEXTS.as_uri()) -> sparkdl.TrainedModel:
    """Train on two workers, and print the loss of each epoch and a sample."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    backend = tokenizer.backend_tokenizer
    end = tokenizer.eos_token_id
    encode = sf.udf(lambda text: [*backend.encode(text).ids, end], "array<int>")
    # The model shifts the labels itself. Padding at the end needs no mask, because attention is causal.
    rows = spark.read.parquet(path).select(encode("text").alias("input_ids")).withColumn("labels", sf.col("input_ids"))
    module = build_module(name)
    model = sparkdl.fit(
        rows,
        module,
        sparkdl.DataSpec(("input_ids",), "labels"),
        optimizer=torch.optim.AdamW(module.parameters(), LR),
        training={"epochs": EPOCHS, "batch_size": BATCH_SIZE},
        workers=2,
    )
    print("loss:", *(f"{epoch['loss']:.4f}" for epoch in model.history))
    sample = model.to_torch().generate(**tokenizer("Why", return_tensors="pt"), max_new_tokens=12, pad_token_id=end)
    print(tokenizer.decode(sample[0]))
    return model


if __name__ == "__main__":
    with SparkSession.builder.appName("LoRA").getOrCreate() as session:
        session.sparkContext.setLogLevel("WARN")
        main(session, *sys.argv[1:])

"""The time that verifying a PyTorch module adds to the first step of a fit. Run one network per process."""

from __future__ import annotations

import argparse
import time
from typing import Any

import pyarrow as pa
import torch
import torchvision
import transformers

import sparkdl
from sparkdl.interop.torch.modules import ImportedModule

ROWS = 32  # one minibatch of the default size
MINILM = {"hidden_size": 384, "num_hidden_layers": 6, "intermediate_size": 1536}
NETWORKS = {
    "mlp": lambda: torch.nn.Sequential(torch.nn.Linear(784, 256), torch.nn.ReLU(), torch.nn.Linear(256, 2)),
    "resnet18": lambda: torchvision.models.resnet18(num_classes=2),
    "minilm": lambda: transformers.BertForTokenClassification(transformers.BertConfig(**MINILM)),
    "distilgpt2": lambda: transformers.GPT2LMHeadModel(transformers.GPT2Config(n_layer=6)),
}


def draw_rows(network: str) -> dict[str, Any]:
    """Draw vectors, images of 96 x 96 pixels, or 17 to 48 tokens."""
    if shape := {"mlp": (784,), "resnet18": (3, 96, 96)}.get(network):
        return {"x": torch.randn(ROWS, *shape).tolist(), "y": [i % 2 for i in range(ROWS)]}
    ids = [torch.randint(1, 999, (17 + i,)) for i in range(ROWS)]
    columns = {"input_ids": ids, "attention_mask": map(torch.ones_like, ids), "y": (row % 2 for row in ids)}
    return {name: [row.tolist() for row in rows] for name, rows in columns.items()}


def main() -> None:
    """Fit for one step on one worker, and print the share of the verification."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("network", nargs="?", default="mlp", choices=NETWORKS)
    network = parser.parse_args().network
    verify = ImportedModule.verify
    times: dict[str, float] = {}

    def verify_timed(*args: Any) -> None:
        begin = time.perf_counter()
        verify(*args)
        times["verify"] = time.perf_counter() - begin

    class FirstStep(sparkdl.Callback):
        def step_end(self, run: Any, logs: Any) -> None:
            times.setdefault("step", time.perf_counter())

    ImportedModule.verify = verify_timed  # type: ignore[assignment, method-assign]
    rows = pa.table(draw_rows(network))
    module = NETWORKS[network]()
    spec = sparkdl.DataSpec(rows.column_names[:-1], "y")
    start = time.perf_counter()
    sparkdl.fit(rows, module, spec, training={"epochs": 1, "dashboard": False}, workers=1, callbacks=[FirstStep()])
    rest = times["step"] - start - times["verify"]
    print(f"{network}: {rest:.1f} s, and {times['verify']:.2f} s ({times['verify'] / rest:.0%}) for the verification")


if __name__ == "__main__":
    main()

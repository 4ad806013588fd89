"""A one-block SASRec with a sampled softmax in PyTorch, as the reference for `recommend.py`."""

from __future__ import annotations

import time

import numpy as np
import pandas as pd
import torch
from torch import nn

WIDTH = 64
WINDOW = 50
NEGATIVES = 1024
BATCH_EVENTS = 1500


class SASRec(nn.Module):
    def __init__(self, items: int) -> None:
        super().__init__()
        self.items = nn.Embedding(items + 1, WIDTH)
        self.positions = nn.Parameter(0.02 * torch.randn(WINDOW, WIDTH))
        nn.init.normal_(self.items.weight, std=0.02)
        self.input = nn.Sequential(nn.LayerNorm(WIDTH), nn.Dropout(0.4))
        self.block = nn.TransformerEncoderLayer(WIDTH, 1, 2 * WIDTH, 0.3, "gelu", batch_first=True)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Compute the loss of predicting each item of the padded rows x from the earlier ones."""
        length = x.shape[1] - 1
        h = self.input(self.items(x[:, :-1]) + self.positions[:length])
        h = self.block(h, nn.Transformer.generate_square_subsequent_mask(length), is_causal=True)
        is_real = x[:, 1:] > 0
        h = h[is_real]
        targets = x[:, 1:][is_real]
        drawn = torch.randint(1, self.items.num_embeddings, (NEGATIVES,))
        negative = (h @ self.items(drawn).T).masked_fill(drawn == targets[:, None], -1e9)
        positive = (h * self.items(targets)).sum(1, keepdim=True)
        return nn.functional.cross_entropy(torch.cat([positive, negative], 1), torch.zeros_like(targets))


def measure_epoch_cpu_s(events: pd.DataFrame, epochs: int = 2) -> float:
    """Return the CPU time of the fastest epoch on one thread. Batches hold rows of similar length, to spare padding."""
    torch.set_num_threads(1)
    events = events.sort_values(["user", "time"])
    numbers, catalog = pd.factorize(events.item)
    histories = np.split(numbers + 1, np.flatnonzero(np.diff(pd.factorize(events.user)[0])) + 1)
    rows = [h[max(0, end - WINDOW - 1) : end] for h in histories for end in range(len(h), 1, -WINDOW)]
    rows.sort(key=len)
    batch_of = np.cumsum([len(row) for row in rows]) // BATCH_EVENTS
    batches = [
        nn.utils.rnn.pad_sequence([torch.from_numpy(rows[i]) for i in np.flatnonzero(batch_of == batch)], True)
        for batch in np.unique(batch_of)
    ]
    net = SASRec(len(catalog))
    optimizer = torch.optim.Adam(net.parameters(), 2e-3, fused=True)
    times = []
    for _ in range(epochs):
        started = time.process_time()
        for x in batches:
            optimizer.zero_grad()
            net(x).backward()
            optimizer.step()
        times.append(time.process_time() - started)
    return min(times)

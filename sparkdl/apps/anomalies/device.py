"""The denoising network in PyTorch, with its loss and its error per row. Only `sparkdl.device` imports this module."""

from __future__ import annotations

import math

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.apps.anomalies.metrics import ReconstructionError
from sparkdl.apps.anomalies.network import (
    DETECTION_WEIGHT,
    MAX_STATES,
    NOISE_RESOLUTION,
    PRESENT,
    STATE_WEIGHT,
    VALUE_SHARE,
    Denoiser,
    DenoisingLoss,
    draw_noise_key,
)
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.data.shards.hashing import GOLDEN, mix64
from sparkdl.device.feed_dropout import mix_signed
from sparkdl.device.layers.tabular import look_up, read_rows
from sparkdl.device.losses.predictions import predicts
from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, Tensors, lowers, run_layer
from sparkdl.device.metric_sums import Scored, average, sums_metric
from sparkdl.device.passes import Pass, Rows
from sparkdl.nn.layers.dense import Dense


@lowers(Denoiser, takes_rows=True)
def _denoise(layer: Denoiser, p: Tensors, x: Rows, c: Pass) -> Tensor:
    def dense(name: str, h: Tensor) -> Tensor:
        return run_layer(Dense(p[name]["W"].shape[1]), p[name], h, c)

    x = read_rows(x, c)
    clean, states = _split_rows(layer, x, c)
    values, observed = _corrupt(layer, x, clean, states, c) if c.train and layer.noise else (clean, states)
    noise = values - clean
    values = values.to(c.dtype).clamp(c.tensor(-layer._bounds), c.tensor(layer._bounds))
    marks = values.new_zeros(len(x), int(layer._counts.sum())).scatter_(1, c.tensor(layer._starts) + observed, 1.0)
    is_input = np.ones(marks.shape[1], bool)
    is_input[layer._starts[~layer._is_category] + PRESENT] = False

    names = ["numbers", *(f"column_{i}" for i in range(len(layer.inputs)))]
    table = look_up(torch.cat([p[name]["E"] for name in names if name in p]), c.tensor(layer._table_order))
    input_weights, output_weights, output_bias = table.split(layer._head_width, 1)
    with c.disable_autocast():
        first = torch.addmm(p["input"]["b"], torch.cat([values, marks * c.tensor(is_input)], 1), input_weights)
    h = dense("hidden", first[:, : layer.hidden].relu()).relu()
    if layer.dim:
        code = dense("code", h) + first[:, layer.hidden :]
        if layer.embeds:
            return code
        h = torch.cat([dense("decode", dense("expand", code).relu()).relu().to(c.dtype), code], 1)
    elif layer.embeds:
        return h
    evidence = marks * c.tensor(layer._evidence.repeat(layer._counts))
    offsets = torch.cat([torch.zeros_like(values) if layer.dim else values, evidence], 1)
    with c.disable_autocast():
        outputs = [torch.addmm(offsets + output_bias.T, h.to(c.dtype), output_weights.T), clean, states]
    if layer.detects:
        outputs += [dense("detect", h), noise]
    return torch.cat([output.to(c.dtype) for output in outputs], 1)


def _split_rows(layer: Denoiser, x: Tensor, c: Pass) -> tuple[Tensor, Tensor]:
    """Return the values (N, V) and the states (N, columns) of encoded rows."""
    first = x.index_select(1, c.tensor(layer._input_starts))
    columns = np.repeat(np.arange(len(layer.inputs)), [column.width for column in layer.inputs])
    is_present = torch.zeros_like(first).index_add_(1, c.tensor(columns), x.abs()) != 0
    states = first.where(first < MAX_STATES, UNSEEN).where(c.tensor(layer._is_category), is_present.double())
    values = x.index_select(1, c.tensor(np.array(layer.positions, np.int64)))
    return values, c.to_indices(states, c.tensor(layer._counts))


def _corrupt(layer: Denoiser, x: Tensor, values: Tensor, states: Tensor, c: Pass) -> tuple[Tensor, Tensor]:
    """Add Gaussian noise to some values and redraw some states."""
    widths = [1, 1, *[values.shape[1]] * 3, *[states.shape[1]] * 2]
    share, level, hit, radius, angle, redraw, choice = _draw_uniform(x, sum(widths), c).split(widths, 1)
    normal = (-2 * radius.log()).sqrt() * (math.tau * angle).cos()
    drawn = (choice.double() * c.tensor(layer._counts)).long()
    states = drawn.where(redraw < c.tensor(layer._redraw_rates, torch.float64), states)
    is_present = states.index_select(1, c.tensor(layer._owners))
    return (values + layer.noise * level * (hit < share.square()) * normal) * is_present, states


def _draw_uniform(x: Tensor, count: int, c: Pass) -> Tensor:
    """Draw the numbers (N, count) of the NumPy version, which hashes each row so that all workers agree."""
    (key,) = c.stage_context(lambda ctx: (draw_noise_key(ctx).view(np.int64),))
    word_keys = mix64(GOLDEN * np.arange(1, x.shape[1] + 1, dtype=np.uint64))
    counters = GOLDEN * np.arange(1, (count + 1) // 2 + 1, dtype=np.uint64)
    rows = mix_signed(mix_signed(x.view(torch.int64) ^ c.tensor(word_keys.view(np.int64))).sum(1, keepdim=True))
    bits = mix_signed(mix_signed(rows ^ key) + c.tensor(counters.view(np.int64))).view(torch.int32)[:, :count]
    return (((bits >> 9) & (2**23 - 1)).float() + 0.5) * 2.0**-23


@lowers(DenoisingLoss)
def _denoising_loss(loss: DenoisingLoss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    restored, clean, shares, log_p, detections = _split_outputs(loss, z, c)
    terms = (restored - clean).square()
    if loss.detects:
        log_odds, noise = detections.chunk(2, 1)
        targets = (noise.detach() / NOISE_RESOLUTION).square().clamp(max=1)
        terms = terms + DETECTION_WEIGHT * F.binary_cross_entropy_with_logits(log_odds, targets, reduction="none")
    return sum_losses(((terms * shares).sum(1) - STATE_WEIGHT * log_p.sum(1)) / len(loss.counts), w)


@predicts(DenoisingLoss)
def _compute_row_errors(loss: DenoisingLoss, z: Tensor, c: Pass) -> Tensor:
    """Return the predictions (N,) of a `DenoisingLoss`."""
    restored, clean, shares, log_p, detections = _split_outputs(loss, z, c)
    terms = (restored - clean).square() + loss.prior * (clean.abs() - loss.tail_start).relu().square()
    if loss.detects:
        terms = VALUE_SHARE * (terms + DETECTION_WEIGHT * F.softplus(detections.chunk(2, 1)[0]))
    return ((terms * shares).sum(1) + STATE_WEIGHT * (log_p.expm1() * log_p).sum(1)) / len(loss.counts)


def _split_outputs(loss: DenoisingLoss, z: Tensor, c: Pass) -> tuple[Tensor, ...]:
    """Return the restored and clean values, their weights, the clean states' log-probabilities, and the rest of z."""
    widths = [len(loss.owners), sum(loss.counts), len(loss.owners), len(loss.counts)]
    restored, logits, clean, states, detections = z.split([*widths, z.shape[1] - sum(widths)], 1)
    states = c.to_indices(states.detach(), c.tensor(loss.counts))
    shares = states.index_select(1, c.tensor(loss._owners)) * c.tensor(loss._value_weights)
    # Each column has its own softmax.
    columns = c.tensor(np.repeat(np.arange(len(loss.counts)), loss.counts))
    zeros = z.new_zeros(states.shape)
    largest = zeros.scatter_reduce(1, columns.expand_as(logits), logits.detach(), "amax", include_self=False)
    shifted = logits - largest.index_select(1, columns)
    log_p = shifted.gather(1, c.tensor(loss._starts) + states) - zeros.index_add(1, columns, shifted.exp()).log()
    return restored, clean.detach(), shares, log_p, detections


@sums_metric(ReconstructionError)
def _sum_errors(metric: ReconstructionError, b: Scored) -> list[Tensor]:
    return average(b.pred, b.w * (b.y[:, 0] != 1))

"""Formulas that use the operators of an imported graph, in groups that are each exported as one module."""

from __future__ import annotations

import torch
from torch import nn
from torch.nn import functional as F


class Formulas(nn.Module):
    def __init__(self, formulas):
        super().__init__()
        self.parts = nn.ModuleList(f for f in formulas if isinstance(f, nn.Module))
        self.formulas = [f for f in formulas if not isinstance(f, nn.Module)]
        self.w = nn.Parameter(torch.randn(6, 6))

    def forward(self, x):
        return [part(x) for part in self.parts] + [formula(x, self.w) for formula in self.formulas]


class Calling(nn.Module):
    def __init__(self, layer, call):
        super().__init__()
        self.layer = layer
        self.call = call

    def forward(self, x):
        return self.call(self.layer, x)


def write_through_views(x, w):
    y = x * 2
    first = y[:, 0]
    y[:, :2] += w[0]
    y.transpose(1, 2)[:, 1].mul_(0.5)
    y[..., -1] = 3
    y.view(y.shape[0], -1)[:, 2] = x[:, 0, 0]
    y[x > 1] = 0
    return y, first + 0, y.narrow(1, 2, 2).relu_(), y * 1


def fill_in_a_loop(x, w):
    y = torch.zeros(x.shape[0], 4, 6, dtype=x.dtype)
    for t in range(4):
        y[:, t] = torch.tanh(x[:, t] @ w)
    return y


def without_gradient(x, w):
    with torch.no_grad():
        h = x @ w
    rounded = x + w[0]
    rounded.data = rounded.data.round()
    return h * x + (x @ w).detach() * w[0] + rounded


def indices(x):
    return (x.abs() * 3).long().clamp(max=5)


def causal_mask(x):
    return nn.Transformer.generate_square_subsequent_mask(4, dtype=x.dtype)


def heads(x):
    return x.unflatten(2, (2, 3)).transpose(1, 2)


def state(x):
    return x[:, :, :3].transpose(0, 1).contiguous()


attend = F.scaled_dot_product_attention
SEQUENCE = (4, 6)
GROUPS = {
    "arithmetic": (SEQUENCE, lambda: [
        lambda x, w: (1 - x, x / w[0], 2 / x, x.add(w[0], alpha=2), x**2, 2**x, x.abs() ** w[0], -x, x % 0.7),
        lambda x, w: [getattr(torch, f)(x) for f in ("exp", "expm1", "sin", "cos", "atan", "erf", "sign", "floor")],
        lambda x, w: [getattr(torch, f)(x * x + 1) for f in ("log", "log1p", "log2", "sqrt", "rsqrt", "reciprocal")],
        lambda x, w: (x.clamp(-0.5, 0.5), x.clamp(min=w[0]), torch.max(x, w[0]), torch.minimum(x, x), x.round()),
        lambda x, w: (torch.where(x > 0, x, 0.0), x.masked_fill(~(x > 0) | (x > 1), -9)),
        lambda x, w: ((x > 0) * 0.5, (x > 0).float()),
        lambda x, w: (indices(x) / 2, indices(x) // 2, torch.div(x, 0.3, rounding_mode="trunc"), indices(x) * x),
        lambda x, w: (torch.lerp(x, w[0], 0.3), torch.addcmul(x, x, w[0]), torch.logit(x.sigmoid()), x.type_as(w)),
        lambda x, w: (torch.nan_to_num(x), torch.atan2(x, w[0]), x.new_ones(6) * x + torch.tensor([1.0] * 6)),
    ]),
    "special": (SEQUENCE, lambda: [
        lambda x, w: (torch.lgamma(3 * x), torch.special.gammaln(x.exp() * 50), torch.lgamma(indices(x) + 1).round()),
        lambda x, w: (x.logcumsumexp(1), (500 * x @ w).logcumsumexp(-1), w[0, 0].logcumsumexp(0)),
        lambda x, w: [x[:, at[0], at[1]] for at in (torch.triu_indices(4, 6, 1), torch.tril_indices(4, 5, -1))],
        lambda x, w: (indices(x) << 2, -indices(x) >> 1, 1 << indices(x), indices(x).bitwise_left_shift(indices(-x))),
        lambda x, w: (torch.bitwise_right_shift(99, indices(x)), indices(x).__ilshift__(3).__irshift__(indices(x))),
    ]),
    "activations": (SEQUENCE, lambda: [
        *(nn.ReLU(), nn.ReLU6(), nn.LeakyReLU(0.2), nn.ELU(0.5), nn.SELU(), nn.CELU(2.0), nn.GELU(), nn.GELU("tanh")),
        *(nn.SiLU(), nn.Mish(), nn.Softplus(2), nn.Hardtanh(), nn.Hardswish(), nn.Hardsigmoid(), nn.LogSigmoid()),
        *(nn.PReLU(4), nn.PReLU(), nn.GLU(), nn.Softsign(), nn.Tanhshrink(), nn.Softshrink(), nn.Threshold(0.1, 2)),
        *(nn.Softmax(1), nn.LogSoftmax(-1), nn.Softmin(2), nn.Hardshrink()),
        *(nn.LeakyReLU(-0.5), nn.ELU(-1.0), nn.CELU(-2.0), nn.Softplus(3, 1), nn.Softplus(-1)),
    ]),
    "reductions": (SEQUENCE, lambda: [
        lambda x, w: (x.sum((1, 2)), x.mean(1, True), x.amax(1), x.max(2), x.min(1, True), x.prod(1), x.argmax(1)),
        lambda x, w: (x.var(1), x.std((1, 2), unbiased=False), x.var(2, correction=2), torch.std_mean(x, 1), w.sum()),
        lambda x, w: (x.norm(dim=1), x.norm(1, 2), torch.linalg.norm(x, dim=(1, 2)), F.normalize(x * 0), w.norm()),
        lambda x, w: (x.logsumexp(1), x.cumsum(1), x.cumprod(2), x.sort(1, True), x.topk(2), x.median(2), x.mean()),
        lambda x, w: (F.cosine_similarity(x, w[:4], -1), F.pairwise_distance(x, w[:4]), torch.cdist(x, w[None])),
        lambda x, w: ((x > 0).sum(1), (x > 0).any(1), (x > 0).all(2), (x > 0).sum(1, dtype=x.dtype), x.diff()),
    ]),
    "shapes": (SEQUENCE, lambda: [
        lambda x, w: (x.flatten(1), x.view(-1, 6).view(-1, 24), x[:, None].squeeze(1), x.mT, x.movedim(1, 2)),
        lambda x, w: (x[:, 1:, ::2], x[:, -1], x.narrow(2, 1, 2), x.split(4, 2), x.chunk(3, 1), x.unbind(1), x.flip(1)),
        lambda x, w: (x.split([1, 3], 1), x.tensor_split(2, 1), torch.cat([x, x], -1), torch.stack([x, -x], 1)),
        lambda x, w: (x.repeat(1, 2, 1), x.repeat_interleave(2, 1), x.tile(2), x.roll(1, 2), x.unfold(2, 3, 2)),
        lambda x, w: (w.expand(x.shape[0], -1, -1), x.tril(), x.triu(1), x.diagonal(0, 1, 2), torch.diag_embed(x)),
        lambda x, w: [F.pad(x, (1, 2), mode) for mode in ("constant", "reflect", "replicate", "circular")],
        lambda x, w: (F.pad(x, (-1, 1, 2, 0), value=3), (x[:, 0] @ x[:, 1].T).flatten().view(x.shape[0], -1).sum(1)),
    ]),
    "indexing": (SEQUENCE, lambda: [
        lambda x, w: (w[indices(x)], x[:, [0, 0, 2]], x[torch.arange(x.shape[0]), indices(x)[:, 0, 0] % 4]),
        lambda x, w: (x.gather(2, indices(x)), x.index_select(1, torch.tensor([3, 3])), F.one_hot(indices(x), 6)),
        lambda x, w: (x.scatter(2, x.argsort(2)[..., :2], x[..., :2] * 2), x.scatter(2, indices(x), 1.0)),
        lambda x, w: (x.scatter_add(2, indices(x), x), torch.bucketize(x, torch.tensor([0.0, 1.0], dtype=x.dtype))),
        lambda x, w: (F.embedding(indices(x), w, 2), x.view(len(x), -1)),
        lambda x, w: [F.embedding_bag(indices(x)[:, 0], w, mode=m, padding_idx=0) for m in ("sum", "mean", "max")],
        lambda x, w: F.embedding_bag(indices(x)[:, 0], w, mode="sum", per_sample_weights=x[:, 1]),
        lambda x, w: F.cross_entropy(x.mT, indices(x)[..., 0], reduction="none", ignore_index=1),
        *(write_through_views, fill_in_a_loop, without_gradient),
    ]),
    "masks": (SEQUENCE, lambda: [lambda x, w: (x @ w)[x > 0].sum()]),
    "products": (SEQUENCE, lambda: [
        lambda x, w: (x @ w, x @ w[0], torch.bmm(x, x.mT), torch.addmm(w[0], x[:, 0], w)),
        lambda x, w: (torch.baddbmm(x, x, x.mT @ x), x * torch.outer(w[0, :4], w[1]), F.linear(x, w[0])),
        lambda x, w: (torch.einsum("ntd,de,nse->nts", x, w, x), torch.tensordot(x, w[:4], 2)),
        lambda x, w: (F.linear(x.transpose(0, 1), w, w[0]).transpose(0, 1), F.linear(x.mT, w[:, :4])),
        Calling(nn.Bilinear(6, 6, 2), lambda m, x: m(x, x + 1)),
        nn.utils.parametrizations.weight_norm(nn.Linear(6, 2)),
        nn.utils.parametrizations.spectral_norm(nn.Linear(6, 2)),
    ]),
    "attention": (SEQUENCE, lambda: [
        lambda x, w: (attend(*[heads(x)] * 3, is_causal=True, scale=0.3), attend(x, x, x @ w, w[:4, :4])),
        lambda x, w: attend(*[heads(x)] * 3, x[:, None, None, :, 0] > 0.5),
        lambda x, w: attend(heads(x), heads(x)[:, :1], heads(x)[:, 1:], enable_gqa=True),
        Calling(nn.MultiheadAttention(6, 2, batch_first=True), lambda m, x: m(x[:, :2], x, x)),
        Calling(
            nn.TransformerDecoderLayer(6, 2, 8, 0.0, batch_first=True, norm_first=True),
            lambda m, x: m(x, x[:, 1:], tgt_mask=causal_mask(x)),
        ),
    ]),
    "recurrent": (SEQUENCE, lambda: [
        Calling(nn.LSTM(6, 3, 2, batch_first=True, bidirectional=True), lambda m, x: m(x, (state(x), state(-x)))[0]),
        Calling(nn.LSTM(6, 3, bias=False), lambda m, x: m(x.transpose(0, 1))[1][1][0]),
        Calling(nn.GRU(6, 3, 2, batch_first=True, bidirectional=True), lambda m, x: m(x, state(x))[1].transpose(0, 1)),
        *(Calling(nn.RNN(6, 3, nonlinearity=f, batch_first=True), lambda m, x: m(x)[0]) for f in ("tanh", "relu")),
        *(Calling(c(6, 3), lambda m, x: m(x[:, 0], m(x[:, 1]))) for c in (nn.LSTMCell, nn.GRUCell, nn.RNNCell)),
    ]),
    "1d": (SEQUENCE, lambda: [
        *(nn.Conv1d(4, 2, 2, padding="same"), nn.Conv1d(4, 4, 3, 2, 2, 2, 2), nn.ConvTranspose1d(4, 2, 3, 2, 1, 1)),
        *(nn.MaxPool1d(3, 2, 1, ceil_mode=True), nn.AvgPool1d(3, 2, 1), nn.AdaptiveAvgPool1d(4)),
        nn.AdaptiveMaxPool1d(4),
        *(nn.BatchNorm1d(4, momentum=0.3), nn.InstanceNorm1d(4, affine=True, track_running_stats=True), nn.RMSNorm(6)),
        *(nn.LayerNorm((4, 6)), nn.LayerNorm(6, bias=False), nn.Upsample(9, mode="linear"), nn.LPPool1d(2, 2)),
        Calling(nn.BatchNorm1d(6), lambda m, x: m(x[:, 0]) * m(x.flatten(0, 1)).view_as(x)[:, 1]),
        nn.BatchNorm1d(4, affine=False, track_running_stats=False),
    ]),
    "2d": ((4, 5, 6), lambda: [
        *(nn.Conv2d(4, 4, (3, 2), (2, 1), (1, 0), groups=4), nn.Conv2d(4, 2, 3, padding=1, padding_mode="reflect")),
        *(nn.Conv2d(4, 2, 2, padding="same", dilation=(1, 3)), nn.ConvTranspose2d(4, 6, 3, 2, 1, 1, groups=2)),
        *(nn.MaxPool2d(3, 2, 1), nn.AvgPool2d(2, ceil_mode=True), nn.AvgPool2d(3, 2, 1, count_include_pad=False)),
        *(nn.AdaptiveAvgPool2d(1), nn.AdaptiveAvgPool2d((2, 4)), nn.AdaptiveMaxPool2d((2, 4)), nn.GroupNorm(2, 4)),
        *(nn.Upsample(scale_factor=1.5, mode=m) for m in ("nearest", "nearest-exact", "bilinear", "bicubic")),
        *(nn.Upsample((7, 3), mode="bilinear", align_corners=True), nn.PixelShuffle(2), nn.Unfold(2), nn.ZeroPad2d(1)),
        *(nn.InstanceNorm2d(4), nn.LocalResponseNorm(2), nn.ChannelShuffle(2)),
        nn.Sequential(nn.BatchNorm2d(4), nn.ReLU(inplace=True), nn.Conv2d(4, 2, 1), nn.ReLU()),
        Calling(nn.BatchNorm2d(4), lambda m, x: ((m(x) + x).relu(), (m(x) + x[:, :1]).relu(), m(x).relu() + x)),
    ]),
    "3d": ((2, 4, 4, 3), lambda: [
        *(nn.Conv3d(2, 2, 3, (1, 2, 1), 1), nn.MaxPool3d(2), nn.AvgPool3d(2, 1, 1), nn.AdaptiveAvgPool3d(1)),
        *(nn.BatchNorm3d(2), nn.Upsample(scale_factor=2, mode="trilinear")),
    ]),
}  # fmt: skip

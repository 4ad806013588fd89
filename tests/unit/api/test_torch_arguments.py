"""How columns reach a PyTorch module: by name, in groups, as padded lists and as labels."""

from __future__ import annotations

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl import DataSpec  # noqa: E402
from sparkdl.data import PaddedTensor  # noqa: E402
from sparkdl.errors import ConfigError, DataError  # noqa: E402
from sparkdl.tuning import fit_ensemble  # noqa: E402
from tests.support.torch_training import assert_trained_alike, fit, list_warnings, pad, to_table  # noqa: E402

GENERATOR = torch.Generator().manual_seed(0)
U, V, W, Y = torch.randn(4, 8, generator=GENERATOR)
IDS = [torch.randint(1, 9, (n,), generator=GENERATOR) for n in (2, 7, 1, 3, 6, 2, 5, 4)]
TAGS = [torch.where(ids > 6, -100, ids % 3) for ids in IDS]
CLASSES = torch.arange(8) % 3


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


class Difference(nn.Linear):
    def __init__(self):
        super().__init__(2, 1)

    def combine(self, first, second):
        return F.linear(torch.stack([first, 2 * second], 1), self.weight, self.bias)[:, 0]


class Named(Difference):
    def forward(self, u, v):
        return self.combine(u, v)


class KeywordOnly(Difference):
    def forward(self, u, unused=None, *, v):
        return self.combine(u, v)


class Batch(Difference):
    def forward(self, batch):
        return self.combine(batch["u"], batch["v"])


class Keywords(Difference):
    def forward(self, **columns):
        return self.combine(columns["u"], columns["v"])


@pytest.mark.parametrize("cls", [Named, KeywordOnly, Batch, Keywords])
def test_columns_are_bound_by_name(cls, caplog):
    module = cls()
    model = fit(module, {"v": V, "u": U}, Y, F.mse_loss)
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: F.mse_loss(module.combine(U, V), Y))


@pytest.mark.parametrize("columns", [{"p": U, "q": V}, {"t": V, "u": U}, {"V": V, "U": U}], ids="".join)
def test_names_match_in_any_case_and_other_columns_are_bound_by_position(columns):
    module = Named()
    model = fit(module, columns, Y, F.mse_loss)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(U, V), Y))


def test_a_group_of_columns_is_one_tensor_or_one_dict():
    class Groups(Difference):
        def forward(self, extra, numbers):
            return self.combine(numbers[:, 0] * numbers[:, 1], extra["w"] - extra["k"])

    module = Groups()
    spec = DataSpec({"numbers": ["u", "v"], "extra": ["w", "k"]}, "y")
    model = fit(module, {"u": U, "v": V, "w": W, "k": CLASSES}, Y, F.mse_loss, spec=spec)
    assert_trained_alike(model, module, lambda: F.mse_loss(module.combine(U * V, W - CLASSES), Y))
    expected = module.combine(torch.tensor([6.0]), torch.tensor([3.0])).item()
    assert model.predict({"u": 2.0, "v": 3.0, "w": 4.0, "k": 1}) == pytest.approx(expected, abs=1e-4)
    with pytest.raises(ConfigError, match=r"'number'.*numbers"):
        fit(module, {"u": U, "v": V}, Y, F.mse_loss, spec=DataSpec({"number": ["u", "v"]}, "y"))
    with pytest.raises(ConfigError, match=r"data\.arguments\.x must follow each other"):
        DataSpec(["u", "v", "w"], "y", arguments={"x": ["u", "w"]})


class Tagger(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(9, 4, padding_idx=0)
        self.head = nn.Linear(4, 3)

    def forward(self, ids):
        h = self.embed(ids)
        return self.head(h + h.sum(1, keepdim=True) / (ids != 0).sum(1)[:, None, None])


class Pooled(Tagger):
    def forward(self, ids):
        return super().forward(ids)[:, 0]


class OwnLoss(Tagger):
    def forward(self, labels=None, ids=None):
        logits = super().forward(ids)
        if labels is None:
            return {"logits": logits}
        return {"loss": token_loss(logits, labels) + 0.1 * self.head.weight.square().sum(), "logits": logits}


def token_loss(logits, labels):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten())


def test_lists_are_padded_and_may_be_longer_after_loading(tmp_path, caplog):
    module = Pooled()
    model = fit(module, IDS, CLASSES, workers=2)
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(pad(IDS)), CLASSES))
    model.save(tmp_path / "model")
    rows = [torch.randint(1, 9, (40,)), IDS[0]]
    predicted = sparkdl.load(tmp_path / "model").predict(to_table({"x": rows}))
    np.testing.assert_allclose(predicted, module(pad(rows)).softmax(1).detach(), atol=1e-5)
    with pytest.raises(DataError, match="column 'x'"):
        model.predict([{"x": [1, None]}])


class Recurrent(Tagger):
    def __init__(self, cls):
        super().__init__()
        self.layer = cls(4, 4, 2, batch_first=True)

    def forward(self, ids):
        return self.head(self.layer(self.embed(ids))[0][torch.arange(len(ids)), (ids != 0).sum(1) - 1])


@pytest.mark.parametrize(
    "build", [lambda: Recurrent(nn.LSTM), lambda: Recurrent(nn.GRU), lambda: nn.EmbeddingBag(9, 3, padding_idx=0)]
)
def test_recurrent_layers_and_bags_take_any_length(build):
    module = build()
    model = fit(module, IDS, CLASSES)
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(pad(IDS)), CLASSES))


def test_the_padding_can_be_chosen_and_changes_no_prediction():
    module = Pooled()
    spec = DataSpec("x", "y", columns={"x": PaddedTensor(padding=8)})
    model = fit(module, IDS, CLASSES, spec=spec)
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(pad(IDS, 8)), CLASSES))
    alone = torch.cat([module(ids[None]) for ids in IDS]).softmax(1).detach()
    np.testing.assert_allclose(model.predict(to_table({"x": IDS})), alone, atol=1e-4)
    with pytest.raises(ConfigError, match="needs a PyTorch module; 'x'"):
        fit("mlp", IDS, CLASSES, spec=spec)


@pytest.mark.parametrize(
    ("loss", "options"),
    [
        (None, {"workers": 3}),
        (token_loss, {"workers": 9}),
        (token_loss, {"training": {"microbatch_size": 3}}),
        (lambda z, y: F.cross_entropy(z[y >= 0], y[y >= 0]), {"workers": 2, "strategy": "tree_aggregate"}),
    ],
)
def test_a_token_loss_is_the_mean_over_all_tokens_however_they_are_split(loss, options):
    module = Tagger()
    model = fit(module, IDS, TAGS, loss, **options)
    assert_trained_alike(model, module, lambda: token_loss(module(pad(IDS)), pad(TAGS, -100)))


def test_a_token_loss_on_lists_of_one_length_is_weighted_too():
    module = Tagger()
    model = fit(module, pad(IDS), pad(TAGS, -100), token_loss, workers=3)
    assert_trained_alike(model, module, lambda: token_loss(module(pad(IDS)), pad(TAGS, -100)))


def test_a_module_computes_its_own_loss_and_predicts_without_labels(tmp_path):
    module = OwnLoss()
    model = fit(module, {"ids": IDS}, TAGS, workers=2)
    assert_trained_alike(model, module, lambda: module(pad(TAGS, -100), pad(IDS))["loss"])
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    result = module(pad(TAGS, -100), pad(IDS))
    expected = result["logits"].softmax(-1).detach().masked_fill(pad(IDS)[..., None] == 0, torch.nan)
    np.testing.assert_allclose(loaded.predict(to_table({"ids": IDS})), expected, atol=1e-5)
    assert loaded.evaluate(to_table({"ids": IDS, "y": TAGS}))["loss"] == pytest.approx(result["loss"].item(), rel=1e-4)


def test_each_member_of_an_ensemble_has_its_own_loss(caplog):
    rows = to_table({"ids": IDS, "y": TAGS})
    model = fit_ensemble(rows, OwnLoss, DataSpec("ids", "y"), 2, training={"epochs": 1}, valid=rows)
    assert not list_warnings(caplog)
    assert model.predict(rows).shape == (8, 7, 3)


def test_lbfgs_takes_padded_lists():
    module = Tagger()
    model = fit(module, IDS, TAGS, optimizer=None, strategy="lbfgs")
    assert model.evaluate(to_table({"x": IDS, "y": TAGS}))["loss"] < token_loss(module(pad(IDS)), pad(TAGS, -100))


def test_labels_that_do_not_suit_the_positions_are_refused():
    with pytest.raises(ConfigError, match="the lists in 'y' differ in length from those of the features"):
        fit(Tagger(), IDS, [tags[:3] for tags in TAGS])


def test_a_column_that_vanishes_in_the_keywords_is_refused():
    with pytest.raises(ConfigError, match=r"ignores w\..*data\.arguments"):
        fit(Keywords(), {"u": U, "v": V, "w": W}, Y, F.mse_loss)


class Scores(nn.Linear):
    """Returns what a function makes of its scores and the labels, or else the scores."""

    def __init__(self, function):
        super().__init__(1, 20)
        self.function = function

    def forward(self, x, labels=None):
        scores = super().forward(x)
        return scores if labels is None else self.function(scores, labels)


@pytest.mark.parametrize("options", [{"ignore_index": 19}, {"weight": 1 + 4 * torch.eye(20)[19]}])
def test_an_own_loss_that_treats_one_class_differently_is_kept(options):
    module = Scores(lambda z, y: (F.cross_entropy(z, y, **options), z))
    x, y = U.repeat(5)[:, None], torch.arange(40) // 2
    model = fit(module, x, y, training={"verify_import": False})
    assert_trained_alike(model, module, lambda: module(x, y)[0])


def test_a_module_may_return_only_its_loss_if_it_gets_labels():
    module = Scores(F.cross_entropy)
    model = fit(module, U[:, None], CLASSES)
    assert_trained_alike(model, module, lambda: module(U[:, None], CLASSES))
    np.testing.assert_allclose(model.predict(to_table({"x": U[:, None]})), module(U[:, None]).softmax(1).detach(), 1e-4)


def scale_by_reciprocal(z, y):
    return F.cross_entropy(z.flatten(0, 1) / 1000, y.flatten(), reduction="sum") * (1 / (y >= 0).sum())


def test_a_loss_that_changes_when_a_minibatch_is_split_is_refused():
    with pytest.raises(ConfigError, match="not one mean"):
        fit(Tagger(), IDS, [torch.where(ids > 4, -100, ids % 3) for ids in IDS], scale_by_reciprocal, workers=2)


class Encoder(Tagger):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.layers = nn.TransformerEncoder(nn.TransformerEncoderLayer(4, 2, 4, 0.0, batch_first=True), 1)

    def forward(self, ids):
        return self.head(self.function(self, self.embed(ids)))


def attend_causally(net, h):
    return net.layers(h, nn.Transformer.generate_square_subsequent_mask(h.shape[1])).mean(1)


def pool(net, h):
    h = F.avg_pool1d(F.max_pool1d(h.mT, 3, 1, padding=1), 2)
    return (F.max_pool1d(h, h.shape[2]) + F.avg_pool1d(h, kernel_size=h.shape[2]))[..., 0]


@pytest.mark.parametrize("function", [attend_causally, pool])
def test_causal_masks_and_pooling_take_any_length(function):
    module = Encoder(function)
    model = fit(module, IDS, CLASSES)
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(pad(IDS)), CLASSES))
    ids = torch.randint(1, 9, (1, 12))
    np.testing.assert_allclose(model.predict(to_table({"x": ids})), module(ids).softmax(1).detach(), 1e-4)


def test_an_argument_with_the_name_of_the_label_column_may_take_a_feature(caplog):
    class Pair(nn.Linear):
        def forward(self, x, y):
            return super().forward(x) - 2 * super().forward(y)

    module = Pair(2, 3)
    left, right = torch.stack([U, V], 1), torch.stack([W, Y], 1)
    model = fit(module, {"left": left, "right": right}, CLASSES)
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(left, right), CLASSES))


def test_a_module_that_fails_with_its_labels_needs_a_loss():
    module = Scores(lambda z, y: z[:, y.item()])
    with pytest.raises(ValueError, match='loss="cross_entropy"'):
        fit(module, U[:, None], CLASSES)
    model = fit(module, U[:, None], CLASSES, "cross_entropy")
    assert_trained_alike(model, module, lambda: F.cross_entropy(module(U[:, None]), CLASSES))


def test_one_of_several_scalars_must_be_named_as_the_loss():
    with pytest.raises(ConfigError, match=r'2 scalars.*"loss"'):
        fit(Scores(lambda z, y: (z, z.mean(), F.cross_entropy(z, y))), U[:, None], CLASSES)

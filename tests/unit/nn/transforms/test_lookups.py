"""Detection of input positions that are used only as embedding indices."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl._base.inputs import Input, Inputs
from sparkdl.nn import Dense, Embedding, Flatten, Graph, Layer, MemberMean, Node, Sequential, SoftmaxCrossEntropy, Take
from sparkdl.nn.model import Model
from sparkdl.nn.transforms.sparse_lookups import find_embedding_lookups
from sparkdl.nn.zoo import ZOO

SHAPE = Inputs([Input("n"), Input("city", size=7), Input("z", (2,), bins=4), Input("tags", (3,), size=9)])
NETS = ("wide_deep", "deepfm", "dcn_v2", "dlrm", "ft_transformer", "tabular", "list_gru", "list_transformer")


@pytest.mark.parametrize("name", NETS)
def test_renumbering_embedding_rows_preserves_output(name: str) -> None:
    """Indices and table rows are permuted together, except row 0."""
    rng = np.random.default_rng(0)
    net: Layer = ZOO[name](SHAPE, 2)
    loss = SoftmaxCrossEntropy()
    model = Model(net, MemberMean(loss) if name == "tabular" else loss, SHAPE)
    params, table_uses = model.init(rng, np.float64), find_embedding_lookups(net, SHAPE)
    assert set(table_uses.values()) == {(1,), (4, 5, 6)}
    x = np.stack([rng.normal(size=20), rng.integers(0, 7, 20), rng.integers(0, 4, 20), rng.random(20)], axis=1)
    x = np.concatenate([x, rng.integers(0, 9, (20, 3))], axis=1)
    expected, other, views = model.predict_raw(params, x), x.copy(), model.layout.view_by_name(params)
    orders = {size: np.concatenate([[0], 1 + rng.permutation(size - 1)]) for size in (7, 9)}
    for name, entries in table_uses.items():
        order = orders[len(views[name])]
        other[:, entries] = np.argsort(order)[x[:, entries].astype(int)]
        views[name][...] = views[name][order]
    assert not np.array_equal(other, x)
    np.testing.assert_allclose(model.predict_raw(params, other), expected, rtol=1e-12)


def test_positions_also_used_as_values_are_excluded() -> None:
    embedding = Node("vectors", "row", Sequential([Take(0, [0]), Embedding(5, 2), Flatten()]))
    both = Graph([embedding, Node("out", ("vectors", "row"), Dense(1))], "out", [Input("row", (2,))])
    assert find_embedding_lookups(both, (2,)) == {}
    alone = Graph([embedding, Node("out", "vectors", Dense(1))], "out", [Input("row", (2,))])
    assert find_embedding_lookups(alone, (2,)) == {"vectors/embedding_1/E": (0,)}


def test_padding_keeps_its_index() -> None:
    """Row 0 is the only one whose number never changes."""
    assert find_embedding_lookups(Sequential([Embedding(9, 2, padding_idx=0)]), (3,)) == {"embedding_0/E": (0, 1, 2)}
    assert find_embedding_lookups(Sequential([Embedding(9, 2, padding_idx=4)]), (3,)) == {}
    assert find_embedding_lookups(Dense(2), (3,)) == {}

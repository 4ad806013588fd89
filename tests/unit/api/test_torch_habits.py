"""Modules that test sizes, keep buffers, relate rows or hold Python state train as in PyTorch, or `fit` objects."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import pickle
import random

import numpy as np
import pytest

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.long

from torch import nn  # noqa: E402
from torch.nn import functional as F  # noqa: E402

import sparkdl  # noqa: E402
from sparkdl.errors import ConfigError, SparkdlError  # noqa: E402
from sparkdl.strategies import AllReduce, ModelAveraging, TreeAggregate  # noqa: E402
from tests.support.torch_training import Net, assert_trained_alike, fit, list_warnings, pad, to_table  # noqa: E402

X, Y = torch.randn(2, 16, 4, generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


def draw_lists(shortest, longest):
    return [torch.randint(1, 20, (shortest + i % (longest - shortest + 1),)) for i in range(len(Y))]


def assert_predicts_alike(model, module, **columns):
    expected = module.eval()(*(pad(list(rows)) for rows in columns.values())).detach()
    np.testing.assert_allclose(model.predict(to_table(columns)), expected, atol=1e-4)


# Branches on sizes


def pad_at_the_front(net, x):
    if x.size(1) < 5:
        x = F.pad(x, (5 - x.size(1), 0))
    return (net.table(x) * torch.arange(x.size(1))[:, None].cos()).sum(1)


@pytest.mark.parametrize("lengths", [(2, 12), (2, 4)])
def test_both_sides_of_a_branch_on_a_length_survive_saving(lengths, tmp_path):
    module = Net(pad_at_the_front, table=nn.Embedding(20, 4, padding_idx=0))
    x = draw_lists(*lengths)
    model = fit(module, x, Y, F.mse_loss)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(pad(x)), Y))
    model.save(tmp_path / "model")
    for each in (sparkdl.load(tmp_path / "model"), pickle.loads(pickle.dumps(model))):
        for length in (1, 3, 4, 5, 6, 30):
            assert_predicts_alike(each, module, x=torch.randint(1, 20, (2, length)))


def test_a_branch_on_two_lengths_is_kept():
    class Pair(nn.Embedding):
        def forward(self, a, b):
            if a.size(1) < b.size(1):
                a = F.pad(a, (0, b.size(1) - a.size(1)))
            else:
                b = F.pad(b, (0, a.size(1) - b.size(1)))
            return (super().forward(a) - super().forward(b)).square().sum(1)

    model = fit(Pair(20, 4, padding_idx=0), {"a": draw_lists(2, 5), "b": draw_lists(6, 12)}, Y, F.mse_loss)
    for a, b in [(6, 2), (2, 6), (3, 3), (1, 4)]:
        assert_predicts_alike(model, model.to_torch(), a=torch.randint(1, 20, (2, a)), b=torch.randint(1, 20, (2, b)))


def test_a_branch_for_a_single_row_is_kept():
    module = Net(lambda net, x: net.b(net.norm(net.a(x)) if x.size(0) > 1 else net.a(x)), norm=nn.BatchNorm1d(4))
    model = fit(module, X, Y, F.mse_loss)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(X), Y))
    for rows in (1, 2):
        assert_predicts_alike(model, module, x=X[:rows])


def test_a_branch_that_cannot_be_exported_names_its_line_in_scoring_and_training():
    def forward(net, x):
        h = net.table(x).sum(1)
        if x.size(1) > 20:
            return h * 2 if h.sum() > 0 else h * 3
        return h

    module = Net(forward, table=nn.Embedding(20, 4, padding_idx=0))
    model = fit(module, draw_lists(2, 8), Y, F.mse_loss)
    with pytest.raises(ValueError, match=r"length 21 of 'x'(?s:.*)if x.size\(1\) > 20"):
        model.predict(to_table({"x": torch.ones(2, 21, dtype=torch.long)}))
    x = [*draw_lists(2, 8) * 70, torch.ones(21, dtype=torch.long)]
    with pytest.raises((ValueError, SparkdlError), match=r"if x.size\(1\) > 20"):
        fit(module, x, torch.randn(len(x), 4), F.mse_loss)


def count_large_batches(net, x):
    if net.training and x.size(0) > 12:
        net.count += x.size(0)
    return net.a(x)


BRANCHES = {
    "derived size": lambda net, x: net.a(x) * (2 if x.size(0) * 3 // 2 >= 23 else 1),
    "only the gradient": lambda net, x: net.b(net.a(x).detach() if x.size(0) > 12 else net.a(x)),
    "len": lambda net, x: net.a(x) if len(x) > 12 else -net.a(x),
    "only a buffer": count_large_batches,
    "unused parameters": lambda net, x: net.a(x) if x.size(0) > 1 else net.b(x),
}


@pytest.mark.parametrize("name", BRANCHES)
def test_a_branch_is_found_whatever_differs(name, caplog):
    module = Net(BRANCHES[name], count=nn.Buffer(torch.tensor(0)))
    model = fit(module, X, Y, F.mse_loss, optimizer=torch.optim.SGD(module.parameters(), 0.1, weight_decay=0.1))
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(X), Y), weight_decay=0.1)


def test_a_branch_on_a_pooled_length_is_found_with_ids_that_start_at_one():
    def forward(net, x):
        h = F.max_pool1d(net.table(x.clamp(max=20) - 1).transpose(1, 2), 2)
        return (h[:, :, :10] if h.size(2) > 10 else h).sum(2)

    module = Net(forward, table=nn.Embedding(20, 4))
    spec = sparkdl.DataSpec(["x"], "y", columns={"x": sparkdl.data.PaddedTensor(dtype="int64", padding=1)})
    model = fit(module, draw_lists(4, 12), Y, F.mse_loss, spec=spec)
    assert_predicts_alike(model, model.to_torch(), x=torch.randint(1, 20, (2, 40)))


def test_short_lists_are_padded_for_a_convolution_in_all_comparisons():
    def forward(net, x):
        x = F.pad(x, (0, 5 - x.size(1))) if x.size(1) < 5 else x
        return net.convolve(net.table(x).transpose(1, 2)).amax(2)

    module = Net(forward, table=nn.Embedding(20, 4, padding_idx=0), convolve=nn.Conv1d(4, 4, 5))
    x = [*draw_lists(2, 4)[1:], torch.randint(1, 20, (12,))]
    assert_trained_alike(fit(module, x, Y, F.mse_loss), module, lambda: F.mse_loss(module(pad(x)), Y))


def test_a_worker_without_rows_skips_the_branch_for_a_last_single_row():
    def forward(net, x):
        h = net.norm(net.a(x)) if x.size(0) > 1 else net.a(x)
        return h.view(x.size(0), 2, 2).transpose(1, 2).reshape(x.size(0), -1)

    options = {"workers": 2, "strategy": AllReduce(sync_batch_norm=True), "training": {"batch_size": 5}}
    model = fit(Net(forward, norm=nn.BatchNorm1d(4)), X, Y, F.mse_loss, **options)
    assert model.state_dict()["norm.num_batches_tracked"] == 6  # of 8 steps


# Buffers


class Frequencies(nn.Embedding):
    """Counts how often it has seen each item, as a correction for popularity does."""

    def __init__(self, start=0, dtype=torch.long):
        super().__init__(16, 4)
        self.register_buffer("counts", torch.full((16,), start, dtype=dtype))

    def forward(self, x):
        if self.training:
            self.counts.index_add_(0, x, torch.ones_like(x, dtype=self.counts.dtype))
        return super().forward(x) * (1.0 + self.counts[x, None]).rsqrt()


DIVISIONS = {
    "whole": {},
    "accumulation": {"training": {"batch_size": 4, "accumulate": 4}},
    "microbatches": {"training": {"microbatch_size": 5}},
    "allreduce": {"workers": 3, "strategy": AllReduce()},
    "tree": {"workers": 2, "strategy": TreeAggregate()},
}


@pytest.mark.parametrize("division", DIVISIONS)
@pytest.mark.parametrize(("start", "dtype"), [(0, torch.float32), (2**40 - 1, torch.long)])
def test_counts_add_up_over_the_parts_of_a_step(division, start, dtype, tmp_path):
    model = fit(Frequencies(start, dtype), torch.arange(16), Y, F.mse_loss, **DIVISIONS[division])
    model.save(tmp_path / "model")
    counts = sparkdl.load(tmp_path / "model").state_dict()["counts"]
    torch.testing.assert_close(counts, torch.full((16,), start + 2, dtype=dtype), rtol=0, atol=1e-5)


def test_a_step_counter_keeps_counting_beyond_the_precision_of_the_parameters():
    def forward(net, x):
        net.seen += int(net.training)
        return net.a(x)

    model = fit(Net(forward, seen=nn.Buffer(torch.tensor(2**24))), X, Y, F.mse_loss, training={"epochs": 3}, workers=2)
    assert model.to_torch().seen == 2**24 + 3


def test_a_count_of_rare_events_adds_up():
    def forward(net, x):
        if net.training:
            net.count += (x > 5).sum()
        return net.a(x.clamp(-3, 3))

    x = X.clone()
    x[12] = 9
    assert fit(Net(forward, count=nn.Buffer(torch.tensor(0))), x, Y, F.mse_loss, workers=2).state_dict()["count"] == 8


def test_a_buffer_in_double_precision_may_start_at_infinity():
    def forward(net, x):
        if net.training:
            net.least.copy_(torch.minimum(net.least, x.min().double()))
        return net.a(x)

    module = Net(forward, least=nn.Buffer(torch.tensor(torch.inf, dtype=torch.float64)))
    assert_trained_alike(fit(module, X, Y, F.mse_loss), module, lambda: F.mse_loss(module(X), Y))


def test_a_checkpoint_without_buffer_rules_resumes(monkeypatch, tmp_path, caplog):
    with monkeypatch.context() as patch:  # as release 0.4.0 imported the module
        patch.setattr(
            "sparkdl.interop.torch.assembly.assign_rules", lambda source, programs, variables, values: variables
        )
        fit(Frequencies(), torch.arange(16), Y, F.mse_loss, checkpoints=tmp_path)
    model = fit(Frequencies(), torch.arange(16), Y, F.mse_loss, checkpoints=tmp_path, training={"epochs": 3})
    assert "from an earlier release" in caplog.text
    assert model.state_dict()["counts"].tolist() == [3] * 16


def test_counts_are_refused_if_the_workers_take_local_steps():
    with pytest.raises(ConfigError, match="cannot add up the workers' changes of the buffer counts"):
        fit(Frequencies(), torch.arange(16), Y, F.mse_loss, workers=2, strategy=ModelAveraging())


def test_an_integer_that_is_neither_a_mean_nor_a_sum_is_refused_only_if_steps_are_divided():
    def forward(net, x):
        if net.training:
            net.top.copy_(torch.maximum(net.top, (x * 1000).long().amax(0)))
        return net.a(x / (1 + net.top))

    module = Net(forward, top=nn.Buffer(torch.zeros(4, dtype=torch.long)))
    with pytest.raises(ConfigError, match="buffer top is neither the mean nor the sum"):
        fit(module, X, Y, F.mse_loss, workers=2)
    assert_trained_alike(fit(module, X, Y, F.mse_loss), module, lambda: F.mse_loss(module(X), Y))


# Rows that depend on each other


class Towers(nn.Module):
    """Returns each row's loss against the other rows of its batch."""

    def __init__(self):
        super().__init__()
        self.a = nn.Sequential(nn.Linear(4, 128), nn.Tanh(), nn.Linear(128, 128))
        self.b = nn.Linear(4, 128)

    def forward(self, user, item):
        scores = self.a(user) @ self.b(item).T
        return scores.logsumexp(1) - scores.diagonal()


def test_threads_do_not_split_a_batch_whose_rows_are_related(monkeypatch, caplog):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    module = Towers()
    x = {"user": torch.randn(2048, 4), "item": torch.randn(2048, 4)}
    model = fit(module, x, torch.zeros(2048), lambda z, y: z + y)
    assert not list_warnings(caplog)
    assert_trained_alike(model, module, lambda: module(**x).mean())


def test_related_rows_are_split_only_in_groups_that_the_user_has_chosen():
    arguments = Towers(), {"user": X, "item": Y}, torch.zeros(16), lambda z, y: z + y
    with pytest.raises(ConfigError, match=r"relates the rows of a minibatch.* by [\d.]+ %.*virtual_workers"):
        fit(*arguments, workers=2)
    one, two = (fit(*arguments, workers=n, training={"virtual_workers": 2}) for n in (1, 2))
    np.testing.assert_array_equal(one.params, two.params)


def test_related_rows_stay_together_if_the_worker_count_is_open(monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "2")
    module = Towers()
    model = fit(module, {"user": X, "item": Y}, torch.zeros(16), lambda z, y: z + y, workers=None, strategy=AllReduce())
    assert_trained_alike(model, module, lambda: module(X, Y).mean())


RELATING = {
    "a gate at zero": lambda net, x: net.a(x) + net.gate * ((x @ x.T).softmax(1) @ x),
    "only large batches": lambda net, x: net.a(x - x.mean(0) if x.size(0) > 7 else x),
}


@pytest.mark.parametrize("name", RELATING)
def test_related_rows_are_found_where_the_first_export_hides_them(name):
    with pytest.raises(ConfigError, match="relates the rows"):
        fit(Net(RELATING[name], gate=nn.Parameter(torch.zeros(4))), X, Y, F.mse_loss, workers=2)


def test_workers_that_would_take_another_branch_are_refused():
    fit(Net(lambda net, x: net.a(x) if x.size(0) < 2 else net.b(x)), X, Y, F.mse_loss, workers=2)
    with pytest.raises(ConfigError, match="about 8 of 16 rows"):
        fit(Net(lambda net, x: net.a(x) if x.size(0) < 12 else net.b(x)), X, Y, F.mse_loss, workers=2)


def test_a_summed_penalty_is_refused_if_workers_divide_it():
    arguments = nn.Linear(4, 4), X, Y, lambda z, y: F.mse_loss(z, y) + 0.01 * z.abs().sum()
    fit(*arguments)
    with pytest.raises(ConfigError, match="changes its gradient"):
        fit(*arguments, workers=4)


def test_dropout_and_batch_normalization_do_not_count_as_relating_rows(caplog):
    module = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Dropout(0.5), nn.Linear(16, 4))
    fit(module, X, Y, F.mse_loss, workers=2)
    assert not list_warnings(caplog)


def test_a_contrastive_loss_is_no_sum():
    def loss(z, y):
        return F.cross_entropy(F.normalize(z) @ F.normalize(y).T, torch.arange(z.shape[0]))

    wide = nn.Sequential(nn.BatchNorm1d(1100), nn.Tanh(), nn.Linear(1100, 1100))  # verified on only a few rows
    module = nn.Sequential(nn.Linear(4, 1100), wide, nn.Linear(1100, 4))
    model = fit(module, X, Y, loss)
    assert model.history["loss"][0] == pytest.approx(loss(module(X), Y).item(), rel=1e-3)


# Precision and Python state

SECONDS = 1.7e9 + 1e6 * torch.rand(16, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def test_a_module_in_double_precision_gets_unrounded_inputs():
    module = Net(lambda net, x: net.a(x % 60 / 60)).double()
    model = fit(module, SECONDS, Y.double(), F.mse_loss)
    assert_trained_alike(model, module, lambda: F.mse_loss(module(SECONDS), Y.double()))


def test_a_float32_checkpoint_of_a_module_in_double_precision_continues_when_it_is_named(tmp_path):
    module = nn.Linear(4, 4)
    module.bias.requires_grad = False
    fit(module, X, Y, F.mse_loss, checkpoints=tmp_path, training={"epochs": 1})
    model = fit(module.double(), X, Y, F.mse_loss, checkpoints={"folder": str(tmp_path), "resume": str(tmp_path)})
    assert model.params.dtype == np.float64
    assert_trained_alike(model, module, lambda: F.mse_loss(module(X.double()), Y.double()))


def test_rounding_inputs_that_the_module_reads_in_double_precision_is_refused():
    x = torch.cat([SECONDS[:1].float().double(), SECONDS[1:]])  # the first row loses nothing
    module = Net(lambda net, x: net.a((x % 60 / 60).float()))
    with pytest.raises(ConfigError, match=r'training\.dtype = "float64"'):
        fit(module, x, Y, F.mse_loss)
    model = fit(module, x, Y, F.mse_loss, training={"dtype": "float64"})
    assert_trained_alike(model, module, lambda: F.mse_loss(module(x), Y))


def test_bins_that_rounding_does_not_change_get_no_warning(caplog):
    module = Net(lambda net, x: net.table((x * 10).long()).mean(1), table=nn.Embedding(10, 4))
    fit(module, torch.full((16, 4), 0.7, dtype=torch.float64), Y, F.mse_loss)
    assert not list_warnings(caplog)


class WarmUp:
    step = 0

    def __call__(self):
        self.step += 1
        return 1.0 if self.step > 8 else 0.1


def count_in_a_closure():
    step = 0

    def gain():
        nonlocal step
        step += 1
        return 1.0 if step > 8 else 0.1

    return gain


def count_in_a_dict():
    state = {"steps": [0]}

    def gain():
        state["steps"][0] += 1
        return 1.0 if state["steps"][0] > 8 else 0.1

    return gain


def count_with_an_iterator():
    steps = itertools.count()
    return lambda: 1.0 if next(steps) > 20 else 0.1


@dataclasses.dataclass(slots=True)
class Annealing:
    temperature: float = 1.0

    def __call__(self):
        self.temperature = np.maximum(self.temperature * np.exp(-3e-4), 0.5)
        return float(self.temperature)


def test_a_count_of_rows_in_an_attribute_is_refused_but_a_stored_batch_size_is_not():
    def forward(net, x):
        net.rows = net.keeps * net.rows + x.size(0)
        return net.a(x)

    module = Net(forward, rows=0, keeps=0)
    fit(module, X, Y, F.mse_loss)
    assert module.rows == 0
    with pytest.raises(ConfigError, match="updates the attribute rows"):
        fit(Net(forward, rows=0, keeps=1), X, Y, F.mse_loss)


class Counted(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


class Ramped(Counted):
    def forward(self, x):
        return super().forward(x) * (2 if self.calls > 100 else 1)


def test_a_counter_is_refused_only_if_it_is_read():
    fit(Counted(4, 4), X, Y, F.mse_loss)
    with pytest.raises(ConfigError, match=r"updates the attribute calls.*verify_import"):
        fit(Ramped(4, 4), X, Y, F.mse_loss)
    fit(Ramped(4, 4), X, Y, F.mse_loss, training={"verify_import": False})


@pytest.mark.parametrize("create", [WarmUp, count_in_a_closure, count_in_a_dict, count_with_an_iterator, Annealing])
def test_a_counter_outside_the_module_is_refused(create):
    with pytest.raises(ConfigError, match="updates the attribute gain"):
        fit(Net(lambda net, x: net.a(x) * net.gain(), gain=create()), X, Y, F.mse_loss)


# Random compositions


class Habit(nn.Module):
    """Changes hidden values (N, 4) with a function of itself and of them."""

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.linear = nn.Linear(4, 4)
        self.register_buffer("mean", torch.zeros(4))
        self.register_buffer("count", torch.tensor(2**25))
        self.helper = WarmUp()

    def forward(self, h):
        return self.function(self, torch.tanh(self.linear(h)))


def count_rows(habit, h):
    if habit.training:
        habit.count += h.size(0)
    return h


def count_steps(habit, h):
    habit.count += int(habit.training)
    return h * (1 + habit.count % 2)


def track_mean(habit, h):
    old = habit.mean.clone()
    if habit.training:
        habit.mean.lerp_(h.detach().mean(0), 0.3)
    return h - old


def add_up(habit, h):
    if habit.training:
        habit.mean += h.detach().sum(0)
    return h


def track_maximum(habit, h):
    if habit.training:
        habit.mean.copy_(torch.maximum(habit.mean, h.detach().amax(0)))
    return h


HARMLESS = [
    lambda habit, h: h,
    lambda habit, h: F.layer_norm(h, (4,), eps=0.1),  # with a tiny eps, ten steps amplify rounding a thousandfold
    lambda habit, h: h.view(h.size(0), 2, 2).transpose(1, 2).flatten(1),
    lambda habit, h: h if h.size(0) > 1 else h.clone(),
    count_rows,
    count_steps,
    track_mean,
    add_up,
]
RISKY = [
    lambda habit, h: h if h.size(0) > 1 else -h,
    lambda habit, h: h if h.size(0) < 12 else 2 * h,
    lambda habit, h: h if h.size(0) % 2 else h.flip(1),
    lambda habit, h: h - h.mean(0),
    lambda habit, h: (h @ h.T).softmax(1) @ h,
    lambda habit, h: h / h.size(0) ** 0.5,
    lambda habit, h: h * habit.helper(),
    track_maximum,
]
LOSSES = [F.mse_loss, lambda z, y: (z - y).abs().mean(1), lambda z, y: F.mse_loss(z, y) + 0.02 * z.abs().sum()]
STEPS = 10


@pytest.mark.parametrize("seed", range(16))
def test_a_random_module_trains_and_predicts_as_in_pytorch_or_fit_objects(seed, caplog):
    rng = random.Random(seed)
    is_harmless = seed % 4 == 0
    functions = rng.sample(HARMLESS, 2) + rng.sample(HARMLESS if is_harmless else RISKY, 1)
    rng.shuffle(functions)
    module = nn.Sequential(*map(Habit, functions))
    reference = copy.deepcopy(module).double()
    loss = rng.choice(LOSSES[:2] if is_harmless else LOSSES)
    options = dict(rng.choice(list(DIVISIONS.values())))
    training = options.pop("training", {}) | {"epochs": STEPS}
    try:
        model = fit(module, X, Y, loss, training=training, **options)
    except SparkdlError:
        assert not is_harmless
        return
    assert not list_warnings(caplog)
    optimizer = torch.optim.SGD(reference.parameters(), 0.1)
    is_accumulated = "accumulate" in training  # each minibatch is a batch of its own, of rows that the shuffle chooses
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss(reference(X.double()), Y.double()).mean().backward()
        optimizer.step()
    if is_harmless or not (is_accumulated or "microbatch_size" in training):
        expected = dict(reference.float().state_dict())
        torch.testing.assert_close(dict(model.state_dict()), expected, rtol=1e-4, atol=1e-4)
    trained = model.to_torch()
    alone = torch.cat([trained(x[None]) for x in X]).detach()
    for rows in (1, 2, 13):
        expected = trained(X[:rows]).detach() if RISKY[0] in functions else alone[:rows]
        np.testing.assert_allclose(model.predict(to_table({"x": X[:rows]})), expected, atol=1e-4)

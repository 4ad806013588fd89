"""The examples that train through `fit`, against formulas, enumeration and PyTorch."""

import itertools
import re
from functools import partial

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from examples import corrected_gossip, evolution_strategies, gan, strassen, treenets
from examples import deep_belief_network as belief
from examples import deep_stacking_network as stacking
from sparkdl import nn, optim
from sparkdl.comm.checker import check_allreduce
from sparkdl.strategies import AllReduce
from sparkdl.tasks.registry import TASKS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

# Importing the examples registers their tasks, which the tests of all registered tasks must not find.
EXAMPLE_TASKS = {task.name: TASKS.pop(task.name) for task in (gan.Adversarial, belief.ContrastiveDivergence)}
X = np.random.default_rng(0).standard_normal((48, 4))
Y = X[:, :3].argmax(axis=1)
ROWS = pa.table({"x": X.tolist(), "y": Y})
SPEC = sparkdl.DataSpec("x", "y", dtype="float64")


@pytest.fixture(autouse=True)
def example_tasks(monkeypatch):
    for name, task in EXAMPLE_TASKS.items():
        monkeypatch.setitem(TASKS, name, task)


def fit(net, workers, epochs=2, spec=SPEC, **options):
    training = {"epochs": epochs, "batch_size": 16, "dtype": "float64", "dashboard": False}
    return sparkdl.fit(ROWS, net, spec, training=training, workers=workers, **options)


def differentiate(model, params, x, y, seed=0):
    """Return the summed loss, and its gradient by parameter name."""
    gradient = np.zeros_like(params)
    totals, _ = model.accumulate_gradients(
        params, gradient, x, y, None, nn.Ctx(train=True, rng=np.random.default_rng(seed))
    )
    return totals.loss, model.layout.view_by_name(gradient)


def draw_params(model):
    return np.random.default_rng(1).standard_normal(model.layout.size)


@pytest.mark.parametrize(
    ("main", "pattern", "least"),
    [
        (partial(strassen.main, epochs=1, workers=2), r"StrassenDense: test accuracy (\S+)", 0.6),
        (partial(belief.main, epochs=2), r"tuned features: test accuracy (\S+)", 0.2),
        (partial(treenets.main, epochs=1, workers=2), r"MultipleChoice +\S+ +\S+ +(\S+)", 0.5),
        (partial(stacking.main, modules=2, steps=3), r"module 2: test accuracy (\S+)", 0.7),
        (partial(evolution_strategies.main, epochs=3, workers=2), r"test accuracy (\S+)", 0.25),
        (partial(corrected_gossip.main, epochs=1, workers=3), r"workers: (\S+)", 0.4),
    ],
    ids=lambda value: value.func.__module__ if callable(value) else "",
)
def test_main_prints_its_result(main, pattern, least, capsys):
    main()
    assert float(re.search(pattern, capsys.readouterr().out)[1]) > least


@pytest.mark.parametrize("levels", [1, 3])
@pytest.mark.parametrize(("rows", "inputs", "units"), [(8, 8, 8), (7, 5, 3), (1, 1, 1), (2, 9, 6)])
def test_strassen_layer_equals_dense_on_integers(levels, rows, inputs, units):
    shapes = [(rows, inputs), (inputs, units), (units,), (rows, units)]
    x, W, b, dy = (np.random.default_rng(i).integers(-9, 10, shape).astype(float) for i, shape in enumerate(shapes))
    layer = strassen.StrassenDense(units, levels)
    g = {"W": np.ones_like(W), "b": np.ones_like(b)}
    y, cache = layer.forward({"W": W, "b": b}, x, nn.Ctx())
    dx = layer.backward({"W": W, "b": b}, cache, dy, g, nn.Ctx())
    np.testing.assert_equal([y, dx, g], [x @ W + b, dy @ W.T, {"W": 1 + x.T @ dy, "b": 1 + dy.sum(axis=0)}])


def test_gan_learns_correlations_between_pixels(capsys):
    gan.main(workers=1)
    generated, independent = map(float, re.findall(r"covariance error of .*: (\S+)", capsys.readouterr().out))
    assert generated < 0.8 * independent


def test_gan_gives_each_player_the_gradient_of_its_own_loss():
    torch = pytest.importorskip("torch")
    players = [nn.Sequential([nn.Dense(5), nn.Tanh(), nn.Dense(outputs)]) for outputs in (4, 1)]
    model = nn.Model(gan.GAN(*players, noise=2), gan.AdversarialLoss(), (4,))
    params = draw_params(model)
    _, gradients = differentiate(model, params, X, np.zeros((len(X), 1)), seed=7)

    p = {name: torch.tensor(value, requires_grad=True) for name, value in model.layout.view_by_name(params).items()}

    def run(player, x):
        hidden = torch.tanh(x @ p[f"{player}/dense_0/W"] + p[f"{player}/dense_0/b"])
        return hidden @ p[f"{player}/dense_2/W"] + p[f"{player}/dense_2/b"]

    noise = np.random.default_rng(7).standard_normal((len(X), 2)).astype(np.float32)
    real = run("discriminator", torch.tensor(X)).sigmoid()
    fake = run("discriminator", run("generator", torch.tensor(noise).double())).sigmoid()
    losses = {"discriminator": -(real.log() + (1 - fake).log()).sum(), "generator": -fake.log().sum()}
    for name, value in p.items():
        (expected,) = torch.autograd.grad(losses[name.partition("/")[0]], value, retain_graph=True)
        np.testing.assert_allclose(gradients[name], expected, rtol=1e-9, atol=1e-9)


class TestBoltzmannMachine:
    """With 4 visible and 3 hidden units, the joint distribution can be enumerated."""

    VISIBLE, HIDDEN = (np.array(list(itertools.product([0.0, 1.0], repeat=n))) for n in (4, 3))
    MODEL = nn.Model(belief.RBM(3, gibbs_steps=20), belief.Output(), (4,))
    PARAMS = draw_params(MODEL)
    P = MODEL.layout.view_by_name(PARAMS)
    JOINT = np.exp(VISIBLE @ P["W"] @ HIDDEN.T + (VISIBLE @ P["a"])[:, None] + HIDDEN @ P["b"])  # not normalized
    HIDDEN_GIVEN_VISIBLE = JOINT / JOINT.sum(axis=1, keepdims=True)

    def test_free_energy_sums_out_the_hidden_units(self):
        np.testing.assert_allclose(belief.free_energy(self.P, self.VISIBLE), -np.log(self.JOINT.sum(axis=1)))

    def test_gibbs_step_follows_the_transition_matrix(self):
        draws = 10_000
        samples = belief.sample_gibbs_step(self.P, self.VISIBLE.repeat(draws, axis=0), np.random.default_rng(0))
        states = (samples @ [8, 4, 2, 1]).astype(int).reshape(16, draws)
        expected = self.HIDDEN_GIVEN_VISIBLE @ (self.JOINT / self.JOINT.sum(axis=0)).T
        np.testing.assert_allclose([np.bincount(row, minlength=16) / draws for row in states], expected, atol=0.02)

    def test_a_long_chain_gives_the_likelihood_gradient(self):
        rows = self.VISIBLE.repeat(1000, axis=0)
        _, gradients = differentiate(self.MODEL, self.PARAMS, rows, np.zeros((len(rows), 1)))
        excess = self.JOINT / self.JOINT.sum() - self.HIDDEN_GIVEN_VISIBLE / 16  # model minus data
        expected = {
            "W": self.VISIBLE.T @ excess @ self.HIDDEN,
            "a": excess.sum(axis=1) @ self.VISIBLE,
            "b": excess.sum(axis=0) @ self.HIDDEN,
        }
        for name, value in expected.items():
            np.testing.assert_allclose(gradients[name] / len(rows), value, atol=0.015)

    def test_stacked_machines_become_frozen_sigmoid_layers(self):
        rng = np.random.default_rng(0)
        stack = [{"W": rng.random((n, 5), np.float32) - 0.5, "b": rng.random(5, np.float32)} for n in (64, 5)]
        data = belief.DIGITS / "test.parquet"
        model = belief.fit_on_top(stack, nn.Dense(10), data, belief.LABELLED, training={"epochs": 1}, workers=2)
        features = x = rng.random((3, 64))
        for rbm in stack:
            features = 1 / (1 + np.exp(-features @ rbm["W"] - rbm["b"]))
        top = model.model.layout.view_by_layer(model.params)["dense_4"]
        np.testing.assert_allclose(model.model.predict_raw(model.params, x), features @ top["W"] + top["b"], atol=1e-5)


class TestTreeNets:
    LOGITS = 3 * np.random.default_rng(2).standard_normal((len(Y), 4, 3))

    def test_choosing_all_members_equals_their_mean_loss(self):
        expected = treenets.MEMBER_MEAN(self.LOGITS, Y, None)
        for got, wanted in zip(treenets.MultipleChoice(4)(self.LOGITS, Y, None), expected, strict=True):
            np.testing.assert_allclose(got, wanted, atol=1e-14)

    def test_choosing_one_member_leaves_the_others_without_gradient(self):
        _, _, dz = treenets.MultipleChoice(1)(self.LOGITS, Y, None)
        probability = (np.exp(self.LOGITS) / np.exp(self.LOGITS).sum(axis=2, keepdims=True))[np.arange(len(Y)), :, Y]
        np.testing.assert_array_equal(dz.any(axis=2), np.eye(4, dtype=bool)[probability.argmax(axis=1)])

    def test_averaged_prediction_is_the_log_loss_of_the_ensemble(self):
        loss = treenets.AveragedPrediction()
        expected = -np.log(loss.to_predictions(self.LOGITS)[np.arange(len(Y)), Y]).sum()
        assert loss(self.LOGITS, Y, None)[0] == pytest.approx(expected, rel=1e-12)
        nn.check_loss(loss, (4, 3), np.array([0, 2, 1, 1]))

    def test_members_without_a_trunk_are_independent_models(self):
        model = nn.Model(treenets.build_treenet([], nn.Dense(3), members=2), treenets.MultipleChoice(2), (4,))
        single = nn.Model(nn.Dense(3), nn.SoftmaxCrossEntropy(), (4,))
        params = draw_params(model)
        expected = [g / 2 for own in np.split(params, 2) for g in differentiate(single, own, X, Y)[1].values()]
        for got, wanted in zip(differentiate(model, params, X, Y)[1].values(), expected, strict=True):
            np.testing.assert_allclose(got, wanted, atol=1e-12)


class TestDeepStacking:
    RIDGE = 0.1

    def solve(self, inputs, W):
        """Return the optimal output weights, their predictions and the penalized squared error."""
        hidden = 1 / (1 + np.exp(-inputs @ W))
        U = np.linalg.solve(hidden.T @ hidden + self.RIDGE * np.eye(W.shape[1]), hidden.T @ np.eye(3)[Y])
        return U, hidden @ U, np.sum((hidden @ U - np.eye(3)[Y]) ** 2) + self.RIDGE * np.sum(U**2)

    @pytest.mark.parametrize("workers", [1, 3])
    def test_output_weights_solve_the_ridge_regression_on_all_rows(self, workers):
        model = fit(stacking.DeepStack(2, hidden=5, classes=3), workers, strategy=stacking.Stacking(2, self.RIDGE))
        inputs = np.hstack([np.ones((len(X), 1)), X])
        for module in model.model.layout.view_by_layer(model.params).values():
            U, predictions, _ = self.solve(inputs, module["W"])
            np.testing.assert_allclose(module["U"], U, atol=1e-10)
            inputs = np.hstack([inputs, predictions])
        np.testing.assert_allclose(model.model.predict_raw(model.params, X), predictions, atol=1e-10)

    def test_gradient_is_that_of_the_error_at_optimal_output_weights(self):
        W, direction = np.random.default_rng(0).standard_normal((2, 5, 6))
        inputs = np.hstack([np.ones((len(X), 1)), X])
        gradient = stacking.sum_gradient([{"W": W, "U": self.solve(inputs, W)[0]}], X, Y)
        slope = (self.solve(inputs, W + 1e-6 * direction)[2] - self.solve(inputs, W - 1e-6 * direction)[2]) / 2e-6
        assert np.vdot(gradient, direction) == pytest.approx(slope, rel=1e-6)


class TestEvolutionStrategies:
    STRATEGY = evolution_strategies.EvolutionStrategies(pairs=5)

    def test_on_a_quadratic_a_step_follows_the_projected_gradient(self):
        spec = sparkdl.DataSpec("x", "y", task="regression", dtype="float64", standardize_target=False)
        net = nn.Dense(1, bias=False, init=nn.Ones())
        training = {"epochs": 1, "batch_size": len(X), "dtype": "float64"}
        options = {"strategy": self.STRATEGY, "optimizer": optim.SGD(0.1), "training": training}
        model = sparkdl.fit(ROWS, net, spec, workers=2, **options)
        gradient = 2 * X.T @ (X.sum(axis=1) - Y) / len(X)
        directions = self.STRATEGY.draw_directions(0, 0, np.ones(4))
        np.testing.assert_allclose(model.params, 1 - 0.1 * directions.T @ directions @ gradient / 5, atol=1e-12)

    def test_weights_do_not_depend_on_the_worker_count(self):
        options = {"loss": evolution_strategies.ErrorCount(), "strategy": self.STRATEGY}
        one, five = (fit(nn.Dense(3, init=nn.Zeros()), workers, **options).params for workers in (1, 5))
        assert one.any()
        np.testing.assert_array_equal(one, five)


class TestCorrectedGossip:
    def test_every_random_choice_informs_every_rank(self):
        choices = list(itertools.product(range(1, 4), repeat=4))
        for offsets in itertools.product(choices, repeat=2):
            gossip, corrections = corrected_gossip.plan_broadcast(4, offsets)
            informed = {0}
            for sender, receiver in gossip + corrections:
                assert sender in informed
                informed.add(receiver)
            assert informed == {0, 1, 2, 3}
            assert len(corrections) == 4 - len({0, *(receiver for _, receiver in gossip)})

    @pytest.mark.parametrize("size", [1, 2, 3, 7, 16])
    def test_schedule_sums_without_deadlock(self, size):
        for rounds, seed in itertools.product((0, 1, 3, 6), range(5)):
            check_allreduce(corrected_gossip.GossipSchedule(rounds, seed), size, count=3, segment=3)

    def test_training_equals_the_tree_allreduce(self):
        strategies = (corrected_gossip.CorrectedGossip(), AllReduce("tree", bucket_mb=0))
        np.testing.assert_array_equal(*(fit(nn.Dense(3), 5, strategy=strategy).params for strategy in strategies))


def test_strategy_without_a_performance_model_says_how_to_add_one():
    with pytest.raises(ValueError, match=r"CorrectedGossip has no performance model. Define simulated"):
        corrected_gossip.CorrectedGossip().simulated(2)

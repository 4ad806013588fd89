"""The defining properties of the pruned FFT, the pipelined RNN, dynamic graphs, Paxos and the PyDTNN translator."""

import math
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from examples import dynamic_graphs, paxos, pipelined_rnn, pruned_fft, pydtnn_flags
from sparkdl import config, nn, optim
from sparkdl.__main__ import main
from sparkdl.comm import in_process_group

pytestmark = pytest.mark.long


def assert_same_passes(layer, reference, in_shape):
    results = []
    for each in (layer, reference):
        rng = np.random.default_rng(0)
        layout = nn.Layout(each.declare_params(in_shape))
        p = layout.view_by_layer(rng.standard_normal(layout.size) / 2)
        grad = np.zeros(layout.size)
        y, cache = each.forward(p, rng.standard_normal((3, *in_shape)), nn.Ctx(train=True))
        results.append((y, each.backward(p, cache, np.cos(y), layout.view_by_layer(grad), nn.Ctx(train=True)), grad))
    for actual, expected in zip(*results, strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-11)


@pytest.mark.parametrize("example", [pruned_fft, pipelined_rnn], ids=lambda example: example.__name__)
def test_layer_trains(example, capsys):
    example.main(epochs=2, workers=1)
    assert float(capsys.readouterr().out.split()[-1]) > 0.6


class TestPrunedFFT:
    def test_equals_a_convolution(self):
        assert_same_passes(pruned_fft.PrunedConv2D(4, 3), nn.Conv2D(4, 3, padding="valid"), (8, 7, 2))

    def test_skips_the_rows_of_the_padding(self, monkeypatch):
        w = np.random.default_rng(0).standard_normal((3, 3))
        expected = np.fft.rfft2(np.pad(w, (0, 29)))
        transforms = []

        def count(function):
            def counted(a, *length, axis):
                transforms.append(a.size // a.shape[axis])
                return function(a, *length, axis=axis)

            return counted

        for name in ("rfft", "fft", "ifft", "irfft"):
            monkeypatch.setattr(np.fft, name, count(getattr(np.fft, name)))
        np.testing.assert_allclose(pruned_fft.transform(w, (32, 32)), expected, atol=1e-12)
        np.testing.assert_allclose(pruned_fft.invert(expected, (32, 32), (3, 3)), w, atol=1e-12)
        assert transforms == [3, 17, 17, 3]  # without pruning, 32 instead of 3


class TestPipelinedRNN:
    @pytest.mark.parametrize(("layers", "segment"), [(1, 9), (3, 2)])
    def test_equals_the_stacked_layers(self, layers, segment):
        reference = nn.SimpleRNN(4, layers, return_sequences=True)
        assert_same_passes(pipelined_rnn.PipelinedRNN(4, layers, segment), reference, (7, 2))

    def test_all_layers_work_at_once(self, monkeypatch):
        """Layer l waits in its segment 2 - l until the others are in theirs, which no serial order allows."""
        wavefront = threading.Barrier(3, timeout=30)
        layer = pipelined_rnn.PipelinedRNN(4, 3, 1)
        layout = nn.Layout(layer.declare_params((3, 2)))
        p = layout.view_by_layer(np.zeros(layout.size))
        forward = pipelined_rnn.Recurrence.forward
        met = []

        def meet(self, x):
            if self.p["U"] is p[f"l{2 - len(self.saved)}"]["U"]:
                met.append(wavefront.wait())
            return forward(self, x)

        monkeypatch.setattr(pipelined_rnn.Recurrence, "forward", meet)
        layer.forward(p, np.zeros((1, 3, 2)), nn.Ctx())
        assert sorted(met) == [0, 1, 2]


class TestDynamicGraphs:
    TREES = tuple(dynamic_graphs.draw_tree(np.random.default_rng(seed)) for seed in range(400))

    def test_messages_compute_the_gradient_of_the_recursion(self):
        net = dynamic_graphs.TreeNetwork(interval=math.inf)
        trees = self.TREES[:12]

        def embed(tree, at):
            operator = net.leaf if at in tree else net.branch
            x = np.eye(10)[tree[at]] if at in tree else np.hstack([embed(tree, 2 * at), embed(tree, 2 * at + 1)])
            return np.tanh(x @ operator.p["dense_0"]["W"] + operator.p["dense_0"]["b"])

        def sum_losses():
            logits = [embed(tree, 1) @ net.head.p["W"] + net.head.p["b"] for tree in trees]
            return sum(np.log(np.exp(z).sum()) - z[max(tree.values())] for z, tree in zip(logits, trees, strict=True))

        assert net.train(trees, in_flight=5).sum() == pytest.approx(sum_losses())
        for operator in (net.leaf, net.branch, net.head):
            step = 1e-6 * np.random.default_rng(0).standard_normal(operator.params.size)
            operator.params += step
            above = sum_losses()
            operator.params -= 2 * step
            assert operator.grad @ step == pytest.approx((above - sum_losses()) / 2, rel=1e-5)
            operator.params += step

    def test_operators_update_while_a_bounded_number_of_trees_is_in_flight(self, monkeypatch):
        net = dynamic_graphs.TreeNetwork(interval=8)
        step = optim.Adam.step
        in_flight = {id(operator.params): [] for operator in (net.leaf, net.branch, net.head)}

        def record(self, params, *arguments):
            in_flight[id(params)].append(len({example for example, _ in net.leaf.caches.copy()}))
            step(self, params, *arguments)

        monkeypatch.setattr(optim.Adam, "step", record)
        losses = net.train(self.TREES, in_flight=4)
        leaves = sum(map(len, self.TREES))
        assert [*map(len, in_flight.values())] == [leaves // 8, (leaves - 400) // 8, 400 // 8]
        assert 1 < max(map(max, in_flight.values())) <= 4
        assert losses[-100:].mean() < 0.7 * losses[:100].mean()

    def test_error_in_an_operator_ends_the_training(self):
        net = dynamic_graphs.TreeNetwork()
        net.head.p = {}
        with pytest.raises(KeyError):
            net.train(self.TREES, in_flight=2)


class TestPaxos:
    def explore(self, receive):
        """Return the sets of values that can be chosen in one run of three servers, of which two propose.

        A sent message can arrive at any time, repeatedly or never, which also covers crashes.
        """
        servers = [paxos.Server(rank, 3, (rank,)) for rank in range(3)]
        (servers[0], first), (servers[1], second) = (server.propose() for server in servers[:2])
        pending = [(tuple(servers), frozenset({first, second}))]
        seen = set(pending)
        outcomes = set()
        while pending:
            servers, sent = pending.pop()
            votes = [(message.ballot, message.value) for message in sent if message.kind == paxos.ACCEPTED]
            outcomes.add(frozenset(vote[1] for vote in votes if votes.count(vote) >= 2))
            for message in (message for message in sent if message.kind != paxos.ACCEPTED):
                for rank, server in enumerate(servers):
                    after, reply = receive(server, message)
                    if after.ballot < 0:
                        after = replace(after, votes=frozenset())  # they no longer matter
                    state = ((*servers[:rank], after, *servers[rank + 1 :]), sent | {reply} if reply else sent)
                    if state not in seen:
                        seen.add(state)
                        pending.append(state)
        return outcomes

    def test_no_order_of_messages_chooses_two_assignments(self):
        assert self.explore(paxos.Server.receive) == {frozenset(), frozenset({(0,)}), frozenset({(1,)})}

    def test_exploration_finds_the_fault_of_a_proposer_that_ignores_accepted_values(self):
        outcomes = self.explore(lambda server, message: server.receive(message._replace(since=-1)))
        assert frozenset({(0,), (1,)}) in outcomes

    def test_proposer_adopts_the_newest_accepted_value(self):
        server, prepare = paxos.Server(0, 3, (0,), promised=5).propose()
        server, _ = server.receive(paxos.Message(paxos.PROMISE, 1, prepare.ballot, 4, (1,)))
        _, accept = server.receive(paxos.Message(paxos.PROMISE, 2, prepare.ballot, 2, (2,)))
        assert (accept.kind, accept.ballot, accept.value) == (paxos.ACCEPT, 6, (1,))

    def test_majority_agrees(self, capsys):
        paxos.main()
        learned = [line.partition("learned")[2] for line in capsys.readouterr().out.splitlines()]
        assert learned == [learned[0]] * 3

    def test_minority_decides_nothing(self):
        with ThreadPoolExecutor(2) as pool:
            for job in [pool.submit(paxos.agree, comm, [0, 1], 0.01, 2) for comm in in_process_group(4)[:2]]:
                assert isinstance(job.exception(), TimeoutError)


class TestPyDTNNFlags:
    def translate(self, flags):
        return config.from_dict(
            tomllib.loads(pydtnn_flags.translate(f"--dataset_train_path a.parquet {flags}".split()))
        )

    @pytest.mark.parametrize("nesterov", [False, True])
    def test_sgd_makes_the_updates_of_pydtnn(self, nesterov):
        optimizer = self.translate(f"--learning_rate=0.1 --decay 0.3 --nesterov {nesterov}").optimizer
        w = np.ones(3)
        expected = w.copy()
        velocity = np.zeros(3)
        state = optimizer.init(w)
        segments = nn.Layout({"b": nn.ParamSpec((3,), nn.Zeros())}).segments
        for dw in np.random.default_rng(0).standard_normal((4, 3)):
            velocity = 0.9 * velocity + dw
            expected -= 0.1 * (0.3 * expected + (dw + 0.9 * velocity if nesterov else velocity))
            optimizer.step(w, dw, state, optimizer.lr, segments)
        np.testing.assert_allclose(w, expected)

    @pytest.mark.parametrize("optimizer", ["sgd", "adam", "nadam", "rmsprop"])
    def test_batch_is_per_process_and_only_sgd_scales_its_rate(self, optimizer):
        training = self.translate(f"--parallel data --mpi_processes 4 --batch_size 8 --optimizer {optimizer}").training
        assert (training.settings.batch_size, training.workers, training.scale_lr) == (32, 4, optimizer == "sgd")

    def test_schedulers(self):
        names = "warm_up,reduce_lr_every_nepochs,early_stopping,stop_at_loss,reduce_lr_on_plateau"
        flags = "--early_stopping_metric val_categorical_accuracy --reduce_lr_every_nepochs_nepochs 30"
        result = self.translate(f"--validation_split 0.2 --lr_schedulers {names} {flags} --model resnet20_cifar10")
        assert result.schedule == optim.WarmUp(epochs=5, then=optim.StepDecay(30, 0.1))
        assert [callback.monitor for callback in result.training.callbacks] == ["val_accuracy"] * 2
        assert result.model.name == "resnet20"

    @pytest.mark.parametrize("flag", ["--model vgg3", "--optimizer lion", "--lr_schedulers cosine", "--batch_size -4"])
    def test_invalid_value_is_named(self, flag):
        with pytest.raises(ValueError, match=flag.split()[1]):
            self.translate(flag)

    def test_output_trains_and_lists_what_it_omits(self, tmp_path):
        pixels = np.random.default_rng(0).integers(256, size=(20, 784))
        pq.write_table(pa.table({"pixels": pixels.tolist(), "label": np.arange(20) % 10}), tmp_path / "a.parquet")
        flags = "--dataset_train_path a.parquet --enable_gpu True --flip_images yes --history_file history"
        text = pydtnn_flags.translate(flags.split())
        assert "# not translated: --enable_gpu True\n# early_stopping is dropped" in text
        (tmp_path / "job.toml").write_text(text)
        assert main(["train", str(tmp_path / "job.toml"), "--set", "training.backend=threads"]) == 0
        assert len((tmp_path / "history.csv").read_text().splitlines()) == 2

"""The live display of a notebook cell, and the card of a model."""

import html
import logging
import math
import re
import threading

import numpy as np
import pyarrow as pa
import pytest
from IPython.core.interactiveshell import InteractiveShell
from IPython.utils.capture import capture_output
from traitlets.config import Config

import sparkdl
from sparkdl.dashboard import cell, curves
from sparkdl.dashboard.card import FitNotes, render_fit
from sparkdl.dashboard.collector import Collector
from sparkdl.dashboard.page import render_page
from sparkdl.train import TrainState
from tests.support.browser import opened
from tests.support.waits import wait_until

pytestmark = pytest.mark.usefixtures("one_core")

LABEL = "<img src=x>{{ 1 }}"
X = np.random.default_rng(0).normal(size=(2, 36))
ROWS = pa.table({"<i>a": X[0], "b": X[1], LABEL: X.sum(0) > 0})


def fit(net="mlp", **options):
    return sparkdl.fit(ROWS, net, label=LABEL, epochs=2, workers=1, training={"dashboard": False}, **options)


@pytest.fixture
def outputs(monkeypatch, tmp_path):
    """Return a function that lists what a kernel's shell has displayed."""
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    shell = InteractiveShell.instance(config=Config({"IPKernelApp": {}, "HistoryManager": {"enabled": False}}))
    with capture_output(stdout=False, stderr=False) as captured:
        yield lambda: captured.outputs
    shell.cleanup()
    InteractiveShell.clear_instance()


class AtEpochEnd(sparkdl.Callback):
    def __init__(self, action):
        self.action = action

    def epoch_end(self, run, logs):
        self.action()


def record_losses(losses, steps_per_epoch):
    collector = Collector("y")
    run = TrainState(np.zeros(1), epochs=len(losses) // steps_per_epoch + 1, steps_per_epoch=steps_per_epoch)
    collector.begin(run)
    for loss in losses:
        run.step += 1
        collector.step_end(run, {"loss": loss, "lr": 0.1, "grad_norm": 1.0})
        if run.step % steps_per_epoch == 0:
            run.epoch += 1
            collector.epoch_end(run, {"epoch": run.epoch, "loss": loss, "val_loss": loss, "mae": loss, "val_mae": loss})
    return collector.to_json()


@pytest.mark.parametrize("callbacks", [(), (sparkdl.Progress(),)], ids=["card", "lines"])
def test_a_saved_notebook_keeps_no_token(outputs, monkeypatch, capsys, callbacks):
    monkeypatch.setattr(cell, "MIN_PAUSE_S", 0.05)
    monkeypatch.setattr("sparkdl.dashboard.board.board.serve", lambda *_: ("http://127.0.0.1:1/?token=made-up", True))
    shown = AtEpochEnd(lambda: wait_until(lambda: any("made-up" in str(each.data) for each in outputs())))
    sparkdl.fit(ROWS, "mlp", label=LABEL, epochs=1, workers=1, callbacks=[*callbacks, shown])
    saved = {each.transient["display_id"]: each.data for each in outputs()}
    assert "made-up" not in f"{saved} {capsys.readouterr()}"


def test_one_display_is_updated_until_it_has_the_verdict(outputs, monkeypatch, capsys):
    monkeypatch.setattr(cell, "MIN_PAUSE_S", 0.05)
    fit(callbacks=AtEpochEnd(lambda: wait_until(lambda: "<polyline" in outputs()[-1].data["text/html"])))
    first, *updates = outputs()
    assert not first.update
    assert all(each.update and each.transient == first.transient for each in updates)
    assert "progressbar" in updates[-2].data["text/html"]
    page = updates[-1].data["text/html"]
    assert all(text in page for text in ("finished in", "Verdict:", "training.epochs", html.escape(LABEL)))
    assert not re.search("<img|<i>|<script|progressbar", page)
    assert "features: <i>a, b" in updates[-1].data["text/plain"]
    assert not capsys.readouterr().out
    assert "sparkdl-cell" not in [thread.name for thread in threading.enumerate()]


def test_a_failure_and_a_bounded_number_of_warnings_stay_in_the_cell(outputs):
    def warn_and_fail():
        for number in range(100):
            logging.getLogger("sparkdl.test").warning("<u>%d %s", number, "x" * 10_000)
        raise RuntimeError("<broken>")

    with pytest.raises(RuntimeError):
        fit(callbacks=AtEpochEnd(warn_and_fail))
    page = outputs()[-1].data["text/html"]
    assert "RuntimeError: &lt;broken&gt;" in page
    assert page.count("&lt;u&gt;") == cell.MAX_WARNINGS
    assert len(page) < 30_000


def test_a_warning_appears_once_whether_or_not_the_front_end_applies_updates(outputs):
    fit(callbacks=AtEpochEnd(lambda: logging.getLogger("sparkdl.test").warning("a column leaks")))
    ignoring = [each.data["text/plain"] for each in outputs() if not each.update]
    applying = {each.transient["display_id"]: each.data["text/plain"] for each in outputs()}
    assert str(ignoring).count("a column leaks") == str(applying).count("a column leaks") == 1


@pytest.mark.parametrize("quiet", [False, True])
def test_an_explicit_progress_callback_replaces_the_display(outputs, capsys, quiet):
    fit(callbacks=sparkdl.Progress(quiet=quiet))
    assert not outputs()
    assert bool(capsys.readouterr().out) is not quiet


def test_updates_become_rarer_in_a_long_fit():
    assert [cell.choose_pause(seconds) for seconds in (0, 300, 86_400)] == [1, 3, 10]


def test_the_size_does_not_grow_with_the_fit():
    record = record_losses(np.random.default_rng(0).random(20_000).tolist(), 10)
    assert len(render_fit(record, FitNotes(), is_final=False)["text/html"]) < 12_000


def test_the_first_epoch_has_a_curve_at_the_ticks_of_its_values():
    (chart,) = curves.draw_curves(record_losses([4.0, 3.0, math.nan, 1.0], 10))
    x, y = ({float(label): pixel for pixel, label in ticks} for ticks in (chart.x_ticks, chart.y_ticks))
    assert chart.curves == {"training": [(x[0.1], y[4]), (x[0.2], y[3]), (x[0.4], y[1])]}
    assert y[4] < y[1]


@pytest.mark.parametrize("loss", [0.0, -1.0, 1e-30, 1e38, math.nan, math.inf])
def test_degenerate_losses_are_rendered(loss):
    page = render_fit(record_losses([loss] * 4, 2), FitNotes(), is_final=False)["text/html"]
    assert ("<polyline" in page) is math.isfinite(loss)


@pytest.fixture(scope="module")
def bagged():
    return fit({"name": "tabular", "bags": 2})


def test_a_loaded_model_has_the_same_card(bagged, tmp_path):
    bagged.save(tmp_path / "model")
    card = sparkdl.load(tmp_path / "model")._repr_html_()
    assert card == bagged._repr_html_()
    assert f"tabular, {bagged.model.layout.num_parameters:,} parameters in 2 networks" in card
    assert f"{bagged.verdict.baseline['accuracy']:.3f}" in card
    assert not re.search("<img|<i>", card)


@pytest.mark.long
def test_the_report_names_the_networks_and_counts_all_their_parameters(bagged, tmp_path):
    dom = opened(render_page({"fits": [*bagged.report().fits, *fit().report().fits]}), tmp_path)
    assert f"tabular · {bagged.model.layout.num_parameters:,} parameters in 2 networks" in dom
    assert "One of 2 networks: " in dom
    assert re.findall(r"\((\w+)\)</button>", dom) == ["tabular", "mlp"]

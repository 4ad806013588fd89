from __future__ import annotations

import io
import re
import sys
import threading
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from sparkdl.train.callbacks import progress as lines
from sparkdl.train.callbacks import progress as module
from sparkdl.train.callbacks.base import Callbacks
from sparkdl.train.callbacks.progress import Progress, format_epoch_line
from sparkdl.train.state import TrainState

RECORD = {
    "epoch": 3,
    "step": 300,
    "loss": 0.12341,
    "accuracy": 0.9671,
    "confusion_matrix": [[1]],
    "val_loss": 0.141,
    "val_accuracy": 0.95,
    "lr": 0.1,
    "seconds": 12.34,
    "samples_per_s": 1234.4,
    "data_s": 3.0,
}


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


class Lines(io.StringIO):
    """A stream that signals when a line is written."""

    def __init__(self) -> None:
        super().__init__()
        self.written = threading.Event()

    def flush(self) -> None:
        self.written.set()


@pytest.fixture(autouse=True)
def every_step_is_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REFRESH_S", 0.0)


class Clock:
    """A replacement for `time.monotonic` that the test advances."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(module.time, "monotonic", lambda: self.now)


def fit(
    progress: Progress,
    run: TrainState,
    epochs: int,
    steps: int = 2,
    clock: Clock | None = None,
    seconds: tuple[float, ...] = (),
) -> None:
    """A fit whose i-th epoch takes seconds[i], spread over its steps."""
    progress.begin(run)
    for i in range(epochs):
        for _ in range(steps):
            run.step_in_epoch += 1
            if clock is not None:
                clock.now += seconds[i] / steps
            progress.step_end(run, {"loss": 0.5, "lr": 0.1, "samples_per_s": 1000.0})
        run.epoch, run.step_in_epoch = run.epoch + 1, 0
        progress.epoch_end(run, RECORD | {"epoch": run.epoch})
    progress.end(run)


def make_planned_run(epochs: int = 2) -> TrainState:
    return TrainState(params=np.zeros(1), epochs=epochs, steps_per_epoch=2)


def test_epoch_line_formats_metrics() -> None:
    assert format_epoch_line(RECORD, 20, 70.4) == (
        "epoch  3/20  loss 0.1234  accuracy 0.967  val_loss 0.1410  val_accuracy 0.950  1,234 samples/s  12.3 s  "
        "eta 0:01:10"
    )
    assert format_epoch_line({"epoch": 3, "loss": 1e-5, "mae": 12345.0, "r2": -2e5}) == (
        "epoch 3  loss 1.000e-05  mae 1.234e+04  r2 -2e+05"
    )
    assert format_epoch_line({"epoch": 1}, remaining_s=36005) == "epoch 1  eta 10:00:05"
    assert format_epoch_line({"epoch": 1, "loss": float("nan")}).endswith("loss nan")


def test_log_gets_one_line_per_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    fit(Progress(out, interval_s=60), make_planned_run(3), 2, clock=Clock(monkeypatch), seconds=(10, 20))
    lines = out.getvalue().splitlines()
    assert [line.split("  ")[0] for line in lines] == ["epoch 1/3", "epoch 2/3"]
    assert [line.split("  ")[-1] for line in lines] == ["eta 0:00:20", "eta 0:00:15"]
    assert "\r" not in out.getvalue()


def test_eta_after_resume_counts_only_new_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), make_planned_run(8)
    run.epoch = 5
    fit(Progress(out, interval_s=60), run, 1, clock=Clock(monkeypatch), seconds=(10,))
    assert out.getvalue().rstrip().endswith("eta 0:00:20")


def test_slow_epoch_gets_intermediate_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), make_planned_run(1)
    run.steps_per_epoch = 10
    fit(Progress(out, interval_s=10), run, 1, steps=10, clock=Clock(monkeypatch), seconds=(40,))
    steps = [line for line in out.getvalue().splitlines() if "step" in line]
    assert steps == [f"epoch 1  step {n}/10  train_loss 0.5000  1,000 samples/s" for n in (3, 6, 9)]


def test_a_terminal_gets_a_bar_and_lines() -> None:
    out, threads = Terminal(), threading.active_count()
    fit(Progress(out), make_planned_run(), 2)
    text = out.getvalue()
    full = r"epoch 1/2 100%\|#+\| 2/2 \[\S+, train_loss 0.5000  1,000 samples/s\]"
    assert re.search(full + r"\r +\repoch 1/2  train_loss", text)  # wiped before the line
    assert text.count("samples/s  12.3 s") == text.count("\n") == 2
    assert threading.active_count() == threads


def test_a_bar_resumes_within_its_epoch() -> None:
    out, run = Terminal(), TrainState(params=np.zeros(1), epochs=1, steps_per_epoch=10, step_in_epoch=7)
    progress = Progress(out)
    progress.begin(run)
    run.step_in_epoch += 1
    progress.step_end(run, {"loss": 1.0})
    assert " 8/10 " in out.getvalue()
    progress.end(run)


def test_early_stop_reason_is_shown() -> None:
    out, run = io.StringIO(), make_planned_run(9)
    run.stop("val_loss has not improved")
    fit(Progress(out), run, 1)
    assert out.getvalue().splitlines()[-1] == "stopped after epoch 1: val_loss has not improved"
    assert "eta" not in out.getvalue()


@pytest.mark.parametrize("stream", [io.StringIO, Terminal])
def test_quiet_writes_nothing(stream: Any) -> None:
    out, run = stream(), make_planned_run()
    run.stop("anything")
    fit(Progress(out, quiet=True), run, 2)
    assert out.getvalue() == ""


def test_default_stream_is_stderr_at_fit_start(capsys: pytest.CaptureFixture[str]) -> None:
    fit(Progress(), make_planned_run(), 1)
    captured = capsys.readouterr()
    assert captured.err.startswith("epoch 1/2")
    assert captured.out == ""


def test_a_notebook_without_widgets_gets_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    shell = SimpleNamespace(config={"IPKernelApp": {}})
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr(lines.importlib.util, "find_spec", lambda name: None)
    out = io.StringIO()
    fit(Progress(out), make_planned_run(), 1)
    assert len(out.getvalue().splitlines()) == 1


def test_a_notebook_with_widgets_gets_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    import tqdm.auto

    shell = SimpleNamespace(config={"IPKernelApp": {}})
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr(lines.importlib.util, "find_spec", lambda name: object())
    monkeypatch.setattr(tqdm.auto, "tqdm", tqdm.tqdm)  # stands for the one that draws widgets
    out = io.StringIO()
    fit(Progress(out), make_planned_run(), 1)
    assert re.search(r"epoch 1/2 .*\| 2/2 \[", out.getvalue())


def test_broken_pipe_does_not_stop_training() -> None:
    class Broken(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    shown, run = Progress(Broken()), TrainState(np.zeros(1), epochs=2, steps_per_epoch=1)
    shown.begin(run)
    shown.epoch_end(run, RECORD)
    run.stop("interrupted")
    shown.end(run)


@pytest.mark.parametrize(("step", "message"), [(0, "in epoch 2\n"), (3, "in epoch 2, after step 3\n")])
def test_resume_position_is_shown(step: int, message: str) -> None:
    out, run = io.StringIO(), make_planned_run(4)
    run.epoch, run.step, run.step_in_epoch = 1, 10 + step, step
    Callbacks([Progress(out)]).begin(run)
    assert out.getvalue() == f"resuming {message}"


def test_many_epochs_get_a_few_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lines are written for every 5 % of the epochs, including the first and the last."""
    out, run = io.StringIO(), make_planned_run(1000)
    fit(Progress(out), run, 1000, steps=1, clock=Clock(monkeypatch), seconds=(0.01,) * 1000)
    message = [int(line.split()[1].split("/")[0]) for line in out.getvalue().splitlines()]
    assert message == [1, *range(50, 1001, 50)]


def test_line_interval_grows_over_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten hours: the pauses between lines grow by a quarter of the time that has passed."""
    out, run = io.StringIO(), make_planned_run(1)
    run.steps_per_epoch = 3600
    fit(Progress(out, interval_s=10), run, 1, steps=3600, clock=Clock(monkeypatch), seconds=(36_000,))
    assert 20 < len(out.getvalue().splitlines()) < 50


def test_last_epoch_is_always_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), make_planned_run(1000)
    progress, clock = Progress(out), Clock(monkeypatch)
    run.history.append(RECORD | {"epoch": 77})
    progress.begin(run)
    for epoch in range(1, 78):
        clock.now += 0.01
        run.epoch = epoch
        progress.epoch_end(run, RECORD | {"epoch": epoch})
    progress.end(run)
    assert [line.split()[1] for line in out.getvalue().splitlines()] == ["1/1000", "50/1000", "77/1000"]


def test_preparation_phases_are_shown() -> None:
    out = io.StringIO()
    with Progress(out) as progress:
        progress.start_phase("reading the data")
        fit(progress, make_planned_run(), 1)
    assert out.getvalue().startswith("reading the data\nepoch 1/2  train_loss")


def test_terminal_shows_elapsed_phase_time() -> None:
    """The status line is cleared and its thread stopped, however the fit ends."""
    out, threads = Terminal(), threading.active_count()
    with pytest.raises(ValueError, match="no rows"), Progress(out) as progress:
        progress.start_phase("reading the data")
        assert "reading the data  00:00" in out.getvalue()
        raise ValueError("no rows")
    assert out.getvalue().endswith(" \r")
    assert threading.active_count() == threads


def test_a_fit_in_another_thread_gets_one_line() -> None:
    """CrossValidator runs many fits concurrently in threads."""
    out, run = io.StringIO(), make_planned_run()
    run.history.append(RECORD)

    def train() -> None:
        with Progress(out) as progress:
            progress.start_phase("reading the data")
            fit(progress, run, 2)

    thread = threading.Thread(target=train)
    thread.start()
    thread.join()
    assert len(out.getvalue().splitlines()) == 1


def test_default_progress_is_rate_limited_outside_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quarter of an hour in a log: nothing in the first ten seconds, then about a dozen lines, and the last epoch."""
    own = Progress(quiet=True)
    assert Progress.find_or_create([own]) is own
    out, clock = io.StringIO(), Clock(monkeypatch)
    monkeypatch.setattr(sys, "stderr", out)
    fit(Progress.find_or_create([]), make_planned_run(9), 9, clock=clock, seconds=(1,) * 9)
    assert out.getvalue() == ""
    run = make_planned_run(1000)
    run.history.append(RECORD | {"epoch": 1000})
    fit(Progress.find_or_create([]), run, 1000, clock=clock, seconds=(0.9,) * 1000)
    message = [line.split()[1] for line in out.getvalue().splitlines()]
    assert message[0] in ("12", "12/1000")
    assert message[-1] == "1000/1000"
    assert 10 <= len(message) <= 15
    monkeypatch.setattr(sys, "stderr", Terminal())
    fit(Progress.find_or_create([]), make_planned_run(), 2)
    assert sys.stderr.getvalue().count("\n") == 2  # type: ignore[attr-defined]


def test_slow_phase_is_reported_in_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A background thread writes the lines and stops when the phase ends."""
    monkeypatch.setattr(module, "TICK_S", 0.001)
    out, clock, threads = Lines(), Clock(monkeypatch), threading.active_count()
    with Progress(out, rare=True) as progress:
        progress.start_phase("reading the data")
        clock.now += 9
        progress.start_phase("starting the workers")
        clock.now += 3
        assert out.written.wait(60)
    assert out.getvalue() == "starting the workers  0:00:03\n"
    assert threading.active_count() == threads


@pytest.mark.parametrize(("epoch", "seconds", "warns"), [(1, 8.0, False), (2, 8.0, True), (1, 800.0, True)])
def test_warm_up_is_not_reported_as_a_straggler(epoch, seconds, warns):
    line = format_epoch_line({"epoch": epoch, "seconds": seconds, "waiting_s": [seconds / 2, 0.0], "slowest_rank": 1})
    assert ("rank 1 is slow: others wait 50 %" in line) is warns

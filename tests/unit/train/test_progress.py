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
from sparkdl.train.callbacks.progress import Progress, epoch_line
from sparkdl.train.state import Run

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
    """Tells when a line has been written."""

    def __init__(self) -> None:
        super().__init__()
        self.written = threading.Event()

    def flush(self) -> None:
        self.written.set()


@pytest.fixture(autouse=True)
def every_step_is_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REFRESH_S", 0.0)


class Clock:
    """What `time.monotonic` shows; stands still unless moved."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 100.0
        monkeypatch.setattr(module.time, "monotonic", lambda: self.now)


def fit(
    progress: Progress,
    run: Run,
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


def planned(epochs: int = 2) -> Run:
    return Run(params=np.zeros(1), epochs=epochs, steps_per_epoch=2)


def test_the_line_of_an_epoch() -> None:
    assert epoch_line(RECORD, 20, 70.4) == (
        "epoch  3/20  loss 0.1234  accuracy 0.967  val_loss 0.1410  val_accuracy 0.950  1,234 samples/s  12.3 s  "
        "eta 0:01:10"
    )
    assert epoch_line({"epoch": 3, "loss": 1e-5, "mae": 12345.0, "r2": -2e5}) == (
        "epoch 3  loss 1.000e-05  mae 1.234e+04  r2 -2e+05"
    )
    assert epoch_line({"epoch": 1}, left=36005) == "epoch 1  eta 10:00:05"
    assert epoch_line({"epoch": 1, "loss": float("nan")}).endswith("loss nan")


def test_a_log_gets_one_plain_line_an_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    out = io.StringIO()
    fit(Progress(out, interval_s=60), planned(3), 2, clock=Clock(monkeypatch), seconds=(10, 20))
    lines = out.getvalue().splitlines()
    assert [line.split("  ")[0] for line in lines] == ["epoch 1/3", "epoch 2/3"]
    assert [line.split("  ")[-1] for line in lines] == ["eta 0:00:20", "eta 0:00:15"]
    assert "\r" not in out.getvalue()


def test_time_left_after_a_resume_counts_this_sessions_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), planned(8)
    run.epoch = 5
    fit(Progress(out, interval_s=60), run, 1, clock=Clock(monkeypatch), seconds=(10,))
    assert out.getvalue().rstrip().endswith("eta 0:00:20")


def test_a_long_epoch_is_told_of_every_so_many_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), planned(1)
    run.steps_per_epoch = 10
    fit(Progress(out, interval_s=10), run, 1, steps=10, clock=Clock(monkeypatch), seconds=(40,))
    steps = [line for line in out.getvalue().splitlines() if "step" in line]
    assert steps == [f"epoch 1  step {n}/10  loss 0.5000  1,000 samples/s" for n in (3, 6, 9)]


def test_a_terminal_gets_a_bar_and_lines() -> None:
    out, threads = Terminal(), threading.active_count()
    fit(Progress(out), planned(), 2)
    text = out.getvalue()
    full = r"epoch 1/2 100%\|#+\| 2/2 \[\S+, loss 0.5000  1,000 samples/s\]"
    assert re.search(full + r"\r +\repoch 1/2  loss", text)  # wiped before the line
    assert text.count("samples/s  12.3 s") == text.count("\n") == 2
    assert threading.active_count() == threads


def test_a_bar_resumes_within_its_epoch() -> None:
    out, run = Terminal(), Run(params=np.zeros(1), epochs=1, steps_per_epoch=10, step_in_epoch=7)
    progress = Progress(out)
    progress.begin(run)
    run.step_in_epoch += 1
    progress.step_end(run, {"loss": 1.0})
    assert " 8/10 " in out.getvalue()
    progress.end(run)


def test_an_early_end_is_explained() -> None:
    out, run = io.StringIO(), planned(9)
    run.stop("val_loss has not improved")
    fit(Progress(out), run, 1)
    assert out.getvalue().splitlines()[-1] == "stopped after epoch 1: val_loss has not improved"
    assert "eta" not in out.getvalue()


@pytest.mark.parametrize("stream", [io.StringIO, Terminal])
def test_quiet(stream: Any) -> None:
    out, run = stream(), planned()
    run.stop("anything")
    fit(Progress(out, quiet=True), run, 2)
    assert out.getvalue() == ""


def test_the_default_is_stderr_when_the_fit_begins(capsys: pytest.CaptureFixture[str]) -> None:
    fit(Progress(), planned(), 1)
    captured = capsys.readouterr()
    assert captured.err.startswith("epoch 1/2")
    assert captured.out == ""


def test_a_notebook_without_widgets_gets_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    shell = SimpleNamespace(config={"IPKernelApp": {}})
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr(lines.importlib.util, "find_spec", lambda name: None)
    out = io.StringIO()
    fit(Progress(out), planned(), 1)
    assert len(out.getvalue().splitlines()) == 1


def test_a_notebook_with_widgets_gets_a_bar(monkeypatch: pytest.MonkeyPatch) -> None:
    import tqdm.auto

    shell = SimpleNamespace(config={"IPKernelApp": {}})
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    monkeypatch.setattr(lines.importlib.util, "find_spec", lambda name: object())
    monkeypatch.setattr(tqdm.auto, "tqdm", tqdm.tqdm)  # stands for the one that draws widgets
    out = io.StringIO()
    fit(Progress(out), planned(), 1)
    assert re.search(r"epoch 1/2 .*\| 2/2 \[", out.getvalue())


def test_a_reader_that_has_left_does_not_end_the_fit() -> None:
    class Broken(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    shown, run = Progress(Broken()), Run(np.zeros(1), epochs=2, steps_per_epoch=1)
    shown.begin(run)
    shown.epoch_end(run, RECORD)
    run.stop("interrupted")
    shown.end(run)


@pytest.mark.parametrize(("step", "told"), [(0, "in epoch 2\n"), (3, "in epoch 2, after step 3\n")])
def test_a_fit_that_goes_on_says_where(step: int, told: str) -> None:
    out, run = io.StringIO(), planned(4)
    run.epoch, run.step, run.step_in_epoch = 1, 10 + step, step
    Callbacks([Progress(out)]).begin(run)
    assert out.getvalue() == f"going on {told}"


def test_many_epochs_get_a_few_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """One for each twentieth of them, the first and the last."""
    out, run = io.StringIO(), planned(1000)
    fit(Progress(out), run, 1000, steps=1, clock=Clock(monkeypatch), seconds=(0.01,) * 1000)
    told = [int(line.split()[1].split("/")[0]) for line in out.getvalue().splitlines()]
    assert told == [1, *range(50, 1001, 50)]


def test_a_long_run_is_told_of_ever_more_rarely(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ten hours: the pauses between lines grow by a quarter of the time that has passed."""
    out, run = io.StringIO(), planned(1)
    run.steps_per_epoch = 36_000
    fit(Progress(out, interval_s=10), run, 1, steps=36_000, clock=Clock(monkeypatch), seconds=(36_000,))
    assert 20 < len(out.getvalue().splitlines()) < 50


def test_the_last_epoch_is_told_wherever_the_run_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    out, run = io.StringIO(), planned(1000)
    progress, clock = Progress(out), Clock(monkeypatch)
    run.history.append(RECORD | {"epoch": 77})
    progress.begin(run)
    for epoch in range(1, 78):
        clock.now += 0.01
        run.epoch = epoch
        progress.epoch_end(run, RECORD | {"epoch": epoch})
    progress.end(run)
    assert [line.split()[1] for line in out.getvalue().splitlines()] == ["1/1000", "50/1000", "77/1000"]


def test_what_comes_before_the_first_update_is_told() -> None:
    out = io.StringIO()
    with Progress(out) as progress:
        progress.phase("reading the data")
        fit(progress, planned(), 1)
    assert out.getvalue().startswith("reading the data\nepoch 1/2  loss")


def test_a_terminal_shows_how_long_it_takes_already() -> None:
    """Whatever ends the fit, the line is wiped, and no thread is left."""
    out, threads = Terminal(), threading.active_count()
    with pytest.raises(ValueError, match="no rows"), Progress(out) as progress:
        progress.phase("reading the data")
        assert "reading the data  00:00" in out.getvalue()
        raise ValueError("no rows")
    assert out.getvalue().endswith(" \r")
    assert threading.active_count() == threads


def test_a_fit_in_another_thread_gets_one_line() -> None:
    """CrossValidator starts many of them, several at a time."""
    out, run = io.StringIO(), planned()
    run.history.append(RECORD)

    def train() -> None:
        with Progress(out) as progress:
            progress.phase("reading the data")
            fit(progress, run, 2)

    thread = threading.Thread(target=train)
    thread.start()
    thread.join()
    assert len(out.getvalue().splitlines()) == 1


def test_a_fit_shows_itself_and_elsewhere_than_in_a_terminal_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quarter of an hour in a log: nothing in the first ten seconds, then about a dozen lines, and the last epoch."""
    own = Progress(quiet=True)
    assert Progress.among([own]) is own
    out, clock = io.StringIO(), Clock(monkeypatch)
    monkeypatch.setattr(sys, "stderr", out)
    fit(Progress.among([]), planned(9), 9, clock=clock, seconds=(1,) * 9)
    assert out.getvalue() == ""
    run = planned(1000)
    run.history.append(RECORD | {"epoch": 1000})
    fit(Progress.among([]), run, 1000, clock=clock, seconds=(0.9,) * 1000)
    told = [line.split()[1] for line in out.getvalue().splitlines()]
    assert told[0] in ("12", "12/1000")
    assert told[-1] == "1000/1000"
    assert 10 <= len(told) <= 15
    monkeypatch.setattr(sys, "stderr", Terminal())
    fit(Progress.among([]), planned(), 2)
    assert sys.stderr.getvalue().count("\n") == 2  # type: ignore[attr-defined]


def test_a_log_tells_of_a_phase_that_takes_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """Even while nothing comes back: from a thread, which ends with the phase."""
    monkeypatch.setattr(module, "TICK_S", 0.001)
    out, clock, threads = Lines(), Clock(monkeypatch), threading.active_count()
    with Progress(out, rare=True) as progress:
        progress.phase("reading the data")
        clock.now += 9
        progress.phase("starting the workers")
        clock.now += 3
        assert out.written.wait(60)
    assert out.getvalue() == "starting the workers  0:00:03\n"
    assert threading.active_count() == threads

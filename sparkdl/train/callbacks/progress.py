"""Progress of a fit for people: a live bar in a terminal or notebook, plain lines everywhere else.

Lines of text for people: where they go, and when the next one is due.
"""

from __future__ import annotations

import importlib.util
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TextIO

from typing_extensions import Self

from sparkdl.train.callbacks.base import Callback, Logs
from sparkdl.train.state import Run

__all__ = ["Lines", "Progress", "epoch_line", "in_notebook", "is_watched", "shows_widgets"]


class Lines:
    """Writes lines, and knows whether one is due: after `interval_s` seconds of silence, and then ever more rarely.

    stream: None for the usual place when the first line is written, stdout in a notebook and stderr elsewhere. rare:
    whether `offer` writes due lines alone, a dozen in a quarter of an hour. first: makes a line that comes before all
    others, or "".
    """

    def __init__(self, stream: TextIO | None = None, interval_s: float = 10.0, rare: bool = False) -> None:
        self.stream, self.interval_s, self.rare = stream, interval_s, rare
        self.first: Callable[[], str] | None = None
        self.begin()

    def begin(self) -> None:
        """The clock starts."""
        self.out: TextIO = self.stream or (sys.stdout if in_notebook() else sys.stderr)
        self.count = 0
        self._began = self._last = time.monotonic()

    @property
    def due(self) -> bool:
        """Whether it is time for a line."""
        pause = (self._last - self._began) / (2 if self.rare else 4)
        return time.monotonic() - self._last >= max(self.interval_s, pause)

    def offer(self, line: str) -> None:
        """Write the line, unless lines are rare and none is due."""
        if self.due or not self.rare:
            self.write(line)

    def write(self, line: str) -> None:
        """Write the line now."""
        self.begin_text()
        self._write(line)

    def begin_text(self) -> None:
        """Write what comes first, if that has not been done."""
        first, self.first = self.first, None
        if first is not None and (line := first()):
            self._write(line)

    def _write(self, line: str) -> None:
        with suppress(OSError):  # whoever read it has left, as a JVM that Ctrl-C has ended; the work goes on
            self.out.write(line + "\n")
            self.out.flush()
        self._last, self.count = time.monotonic(), self.count + 1


def is_watched() -> bool:
    """Whether a person looks: in a notebook or a terminal."""
    return in_notebook() or sys.stderr.isatty()


def in_notebook() -> bool:
    """Whether this is an IPython kernel."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    return shell is not None and "IPKernelApp" in shell.config


def shows_widgets() -> bool:
    """Whether this is a notebook in which widgets move."""
    return in_notebook() and importlib.util.find_spec("ipywidgets") is not None


REFRESH_S = 0.1  # least time between two drawings of the bar
TICK_S = 1.0  # between two looks at how long a phase takes
MOST_LINES = 20  # of a run with any number of epochs; more where they take long
NOT_SHOWN = {"epoch", "step", "lr", "rows", "seconds", "samples_per_s", "slowest_rank"}
WAITING = 0.3  # share of an epoch that workers may wait for the slowest before it is named
SHORT_S = 1.0  # an epoch of less counts as so long


class Progress(Callback):
    """What the fit is doing, a bar that moves with each update, and lines for finished epochs.

    The bar (epoch, loss, samples/s, time left) appears where `stream` is a terminal, or in a notebook that can show
    widgets. Elsewhere, in a log file or under spark-submit, which passes output through a pipe, there are lines alone.
    Of many epochs only some have one, about MOST_LINES in all; within a long one there is a line after `interval_s`
    seconds, and then ever more rarely. A fit in another thread than the main one, as CrossValidator starts them, gets a
    single line at its end. quiet=True writes nothing.

    `fit` shows progress of itself. Where nobody looks, neither in a terminal nor in a notebook, lines are rare: none in
    the first `interval_s` seconds, about a dozen in a quarter of an hour. Used as a context manager, it clears what has
    no end of its own, whatever ends the fit.
    """

    def __init__(
        self, stream: TextIO | None = None, quiet: bool = False, interval_s: float = 10.0, rare: bool = False
    ) -> None:
        self.quiet = quiet
        self._lines = Lines(stream, interval_s, rare)
        self._bar: Any = None
        self._status: _Status | None = None
        self._alone = True  # in the main thread
        self._depth = 0  # contexts that are open: a job may hold one around that of a fit
        self._started = 0.0
        self._told = 0  # epochs at the last line
        self._first_epoch = 0

    @classmethod
    def among(cls, callbacks: Sequence[Callback]) -> Progress:
        """The one that the user has given, else one that writes little where nobody looks."""
        own = next((callback for callback in callbacks if isinstance(callback, cls)), None)
        return own or cls(rare=not is_watched())

    def __enter__(self) -> Self:
        if not self._depth:
            self._open()
        self._depth += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._close()
        self._depth -= 1

    def phase(self, name: str) -> None:
        """Say what comes before the first update."""
        self._close()
        if self.quiet or not self._alone:
            return
        if _live(self._lines.out):
            bar = _tqdm()(desc=name, file=self._lines.out, leave=False, bar_format="{desc}  {elapsed}")
            self._status = _Status(bar.refresh, bar.close)
        else:
            self._lines.offer(name)
            self._status = _Status(partial(self._still, name, time.monotonic()))

    def announce(self, line: Callable[[], str]) -> None:
        """Write a line of somebody else's ("" for none) before all others: now, or where lines are rare with the first.

        Where nothing is ever written it is not asked for.
        """
        if self.quiet:
            return
        self._lines.first = line
        if not self._lines.rare:
            self._close()
            self._lines.begin_text()

    def begin(self, run: Run) -> None:
        """The clock starts."""
        if not self._depth:
            self._open()
        self._started = time.monotonic()
        self._first_epoch = self._told = run.epoch

    def resumed(self, run: Run) -> None:
        """Say where the fit goes on."""
        if not self.quiet and self._alone and run.epoch < run.epochs:
            self._close()
            within = f", after step {run.step_in_epoch}" if run.step_in_epoch else ""
            self._lines.offer(f"going on in epoch {run.epoch + 1}{within}")

    def step_end(self, run: Run, logs: Logs) -> None:
        """Move the bar."""
        if self.quiet or not self._alone:
            return
        if self._status is not None:
            self._close()
        if self._bar is None and _live(self._lines.out):
            self._bar = _bar(self._lines.out, run)
        if self._bar is not None:
            self._bar.set_postfix_str(_step_text(logs), refresh=False)
            self._bar.update()
        elif self._lines.due:
            of = f"/{run.steps_per_epoch}" if run.steps_per_epoch else ""
            self._lines.write(f"epoch {run.epoch + 1}  step {run.step_in_epoch}{of}  {_step_text(logs)}")

    def epoch_end(self, run: Run, logs: Logs) -> None:
        """Write the epoch's line, if it is one of those that have one."""
        self._close()
        share = MOST_LINES * run.epoch // run.epochs > MOST_LINES * self._told // run.epochs if run.epochs else True
        usual = not self._lines.rare and (share or self._told == self._first_epoch)
        if self.quiet or not self._alone or not (usual or self._lines.due):
            return
        done = run.epoch - self._first_epoch
        left = None
        if run.epochs and done and run.stop_reason is None:
            left = (time.monotonic() - self._started) / done * (run.epochs - run.epoch)
        self._told = run.epoch
        self._lines.write(epoch_line(logs, run.epochs, left))

    def end(self, run: Run) -> None:
        """Say why the fit ended early, if it did."""
        self._close()
        if self.quiet or (self._lines.rare and not self._lines.count):
            return
        if len(run.history) and self._told != run.epoch:
            self._lines.write(epoch_line(run.history[-1], run.epochs))
        if run.stop_reason is not None and self._alone:
            self._lines.write(f"stopped after epoch {run.epoch}: {run.stop_reason}")

    def _open(self) -> None:
        """The place to write to, and the time, at the beginning of a fit."""
        self._lines.begin()
        self._alone = threading.current_thread() is threading.main_thread()

    def _still(self, phase: str, began: float) -> None:
        """Say that a phase goes on, if a line is due."""
        if self._lines.due:
            self._lines.write(f"{phase}  {_clock(time.monotonic() - began)}")

    def _close(self) -> None:
        for shown in (self._status, self._bar):
            if shown is not None:
                shown.close()
        self._status = self._bar = None


class _Status:
    """Calls `tell` every second while something is being done, from a thread; `wipe` when it is over."""

    def __init__(self, tell: Callable[[], object], wipe: Callable[[], object] = lambda: None) -> None:
        self._tell, self._wipe = tell, wipe
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="sparkdl-status", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._over.wait(TICK_S):
            self._tell()

    def close(self) -> None:
        """End the thread, and wipe what it has shown."""
        self._over.set()
        self._thread.join()
        self._wipe()


def epoch_line(logs: Mapping[str, Any], epochs: int = 0, left: float | None = None) -> str:
    """One line about an epoch: training figures, then those of validation, speed, time, and `left` seconds to go.

    Example: `epoch  3/20  loss 0.1234  accuracy 0.967  val_loss 0.1410  1,234 samples/s  12.3 s  eta 0:01:10`.
    """
    epoch = str(logs["epoch"])
    parts = [f"epoch {epoch.rjust(len(str(epochs)))}/{epochs}" if epochs else f"epoch {epoch}"]
    parts += [
        f"{name} {_figure(name, value)}"
        for name, value in logs.items()
        if name not in NOT_SHOWN and not name.endswith("_s") and isinstance(value, int | float)
    ]
    if "samples_per_s" in logs:
        parts.append(f"{logs['samples_per_s']:,.0f} samples/s")
    if "seconds" in logs:
        parts.append(f"{logs['seconds']:.1f} s")
    waited = max(logs.get("waiting_s", [0.0])) / max(logs.get("seconds", 0.0), SHORT_S)
    if waited > WAITING and "slowest_rank" in logs:
        parts.append(f"rank {logs['slowest_rank']} is slow: others wait {100 * waited:.0f} %")
    if left is not None:
        parts.append(f"eta {_clock(left)}")
    return "  ".join(parts)


def _figure(name: str, value: float) -> str:
    """Shares such as an accuracy with three decimals, losses and errors, whose size is open, with four digits."""
    if name.removeprefix("val_").startswith(("loss", "mse", "mae")):
        return f"{value:.4f}" if 1e-3 <= abs(value) < 1e4 or value == 0 else f"{value:.3e}"
    if isinstance(value, int):
        return str(value)
    return f"{value:.3f}" if abs(value) < 1e4 else f"{value:.4g}"


def _step_text(logs: Logs) -> str:
    # A loss of exactly 0 is that of no rows, as a server has them that trains nothing itself.
    parts = [f"{name} {_figure(name, value)}" for name, value in logs.items() if name == "loss" and value]
    if "samples_per_s" in logs:
        parts.append(f"{logs['samples_per_s']:,.0f} samples/s")
    return "  ".join(parts)


def _clock(seconds: float) -> str:
    minutes, s = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{s:02}"


def _bar(stream: TextIO, run: Run) -> Any:
    """A bar over the updates of the epoch under way."""
    of = f"/{run.epochs}" if run.epochs else ""
    return _tqdm()(
        desc=f"epoch {run.epoch + 1}{of}",
        total=run.steps_per_epoch or None,
        initial=run.step_in_epoch - 1,
        file=stream,
        leave=False,
        mininterval=REFRESH_S,
        miniters=1,
        dynamic_ncols=True,
        bar_format="{desc} {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]",
    )


def _tqdm() -> Any:
    """The kind of bar for this place, without tqdm's watcher thread, which would outlive the fit."""
    if shows_widgets():
        from tqdm.auto import tqdm
    else:
        from tqdm import tqdm

    class Bar(tqdm):  # type: ignore[misc]
        """A bar."""

        monitor_interval = 0

    return Bar


def _live(stream: TextIO) -> bool:
    """Whether somebody can see a bar move."""
    return shows_widgets() or stream.isatty()

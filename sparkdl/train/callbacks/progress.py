"""Training progress output: a progress bar in terminals and notebooks, and rate-limited lines in logs."""

from __future__ import annotations

import importlib.util
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Self, TextIO

from sparkdl._base.counting import call_periodically
from sparkdl.train.callbacks.base import Callback, Logs
from sparkdl.train.state import TrainState


class ThrottledWriter:
    """Writes progress lines at intervals that grow with the elapsed time.

    Attributes:
        stream: Output stream. Defaults to stdout in a notebook and stderr elsewhere.
        interval_s: Minimum time after a line until the next one is due.
        rare: Whether `write_if_due` drops lines that are not due, leaving about a dozen in 15 minutes.
        first: Function that returns a header line to write before the first output, or "" for none.
    """

    def __init__(self, stream: TextIO | None = None, interval_s: float = 10.0, rare: bool = False) -> None:
        self.stream = stream
        self.interval_s = interval_s
        self.rare = rare
        self.first: Callable[[], str] | None = None
        self.reset_stream_and_timer()

    def reset_stream_and_timer(self) -> None:
        """Select the output stream and reset the timer."""
        self.out: TextIO = self.stream or (sys.stdout if in_notebook() else sys.stderr)
        self.count = 0
        self._began = self._last = time.monotonic()

    @property
    def is_line_due(self) -> bool:
        """Whether enough time has passed to write another line."""
        pause = (self._last - self._began) / (2 if self.rare else 4)
        return time.monotonic() - self._last >= max(self.interval_s, pause)

    def write_if_due(self, line: str) -> None:
        """Write a progress line, or skip it if rate limiting is on and the previous line is too recent."""
        if self.is_line_due or not self.rare:
            self.write(line)

    def write(self, line: str) -> None:
        """Write a line regardless of the rate limit."""
        self.write_pending_header()
        self._write_and_flush(line)

    def write_pending_header(self) -> None:
        """Write the line that precedes all progress output, such as the dashboard URL, unless already written."""
        first = self.first
        self.first = None
        if first is not None and (line := first()):
            self._write_and_flush(line)

    def _write_and_flush(self, line: str) -> None:
        with suppress(OSError):  # the pipe's reader may be gone, e.g. a JVM ended by Ctrl-C
            self.out.write(line + "\n")
            self.out.flush()
        self._last = time.monotonic()
        self.count = self.count + 1


def is_interactive() -> bool:
    """Return whether the output goes to a notebook or a terminal."""
    return in_notebook() or sys.stderr.isatty()


def in_notebook() -> bool:
    """Return whether the process is an IPython kernel."""
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    return shell is not None and "IPKernelApp" in shell.config


def supports_notebook_widgets() -> bool:
    """Return whether the process is a notebook kernel with ipywidgets installed."""
    return in_notebook() and importlib.util.find_spec("ipywidgets") is not None


REFRESH_S = 0.1  # minimum time between redraws of the bar
TICK_S = 1.0  # time between status updates during a preparation phase
MAX_EPOCH_LINES = 20  # slow fits also write a line whenever one is due
NOT_SHOWN = {"epoch", "step", "lr", "rows", "seconds", "samples_per_s", "slowest_rank", "meetings"}
STRAGGLER_WAIT_FRACTION = 0.3  # report a straggler if other workers wait for this fraction of an epoch
MAX_WARM_UP_S = 30.0  # in the first epoch, a worker may take this long to import modules and compile kernels
MIN_EPOCH_S = 1.0  # shorter epochs count as this long when looking for stragglers


class Progress(Callback):
    """Show the current phase, a progress bar and a summary line per epoch.

    `fit` adds this callback automatically, except in a notebook, where passing it replaces the live curves.
    The bar appears in terminals and in notebooks with ipywidgets; log files and
    spark-submit get only lines. About 20 evenly spaced epochs get a line, and slow epochs also get intermediate lines.
    A fit outside the main thread, such as one started by CrossValidator, writes a single line at the end. Used as a
    context manager, the callback clears its bar even if training fails.

    Args:
        stream: Output stream. Defaults to stdout in a notebook and stderr elsewhere.
        quiet: Whether to suppress all output.
        interval_s: Initial time between intermediate lines. The interval grows as training continues.
        rare: Whether to limit all output to those intervals, which gives about a dozen lines in 15 minutes. `fit` uses
            this by default outside terminals and notebooks.

    Example:
        >>> import sparkdl
        >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, [0, 1] * 50, "mlp", callbacks=sparkdl.Progress(quiet=True))
    """

    def __init__(
        self, stream: TextIO | None = None, quiet: bool = False, interval_s: float = 10.0, rare: bool = False
    ) -> None:
        self.quiet = quiet
        self._lines = ThrottledWriter(stream, interval_s, rare)
        self._bar: Any = None
        self._status = ExitStack()  # refreshes the line of a preparation phase
        self._count = ""  # replaces the name of the phase while rows are counted
        self._in_main_thread = True
        self._depth = 0  # nesting depth of `with` blocks: a job may open one around the fit's
        self._started = 0.0
        self._reported_epoch = 0
        self._first_epoch = 0
        self.shows_outcome = True  # false if the caller reports the result itself

    @classmethod
    def find_or_create(cls, callbacks: Sequence[Callback]) -> Progress:
        """Return the `Progress` in `callbacks`, or create the default one for the current output stream.

        Args:
            callbacks: The callbacks passed to the fit.
        """
        existing = next((callback for callback in callbacks if isinstance(callback, cls)), None)
        return existing or cls(rare=not is_interactive())

    def __enter__(self) -> Self:
        if not self._depth:
            self._reset_output()
        self._depth += 1
        return self

    def __exit__(self, *_: object) -> None:
        self._close_progress_bars()
        self._depth -= 1

    def start_phase(self, name: str) -> None:
        self._close_progress_bars()
        if self.quiet or not self._in_main_thread:
            return
        if _supports_progress_bar(self._lines.out):
            bar = _get_tqdm_class()(desc=name, file=self._lines.out, leave=False, bar_format="{desc}  {elapsed}")
            self._status.callback(bar.close)
            self._status.enter_context(call_periodically(lambda: bar.set_description_str(self._count or name), TICK_S))
        else:
            self._lines.write_if_due(name)
            refresh = partial(self._write_phase_elapsed_time, name, time.monotonic())
            self._status.enter_context(call_periodically(refresh, TICK_S))

    def write_notice(self, text: str) -> None:
        """Write text even if the fit is too short to show any progress, unless the callback is quiet."""
        if not self.quiet:
            self._close_progress_bars()
            ThrottledWriter(self._lines.stream).write(text)

    def write_header_line(self, line: Callable[[], str]) -> None:
        """Write a header line, such as the dashboard URL, before any further progress output.

        Args:
            line: Returns the text, or "" for none. If `rare` is set, it is not called until there is other output.
        """
        if self.quiet:
            return
        self._lines.first = line
        if not self._lines.rare:
            self._close_progress_bars()
            self._lines.write_pending_header()

    def begin(self, run: TrainState) -> None:
        if not self._depth:
            self._reset_output()
        self._started = time.monotonic()
        self._first_epoch = self._reported_epoch = run.epoch

    def on_resume(self, run: TrainState) -> None:
        if not self.quiet and self._in_main_thread and run.epoch < run.epochs:
            self._close_progress_bars()
            within = f", after step {run.step_in_epoch}" if run.step_in_epoch else ""
            self._lines.write_if_due(f"resuming in epoch {run.epoch + 1}{within}")

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if self.quiet or not self._in_main_thread:
            return
        self._status.close()
        if self._bar is None and _supports_progress_bar(self._lines.out):
            self._bar = _create_progress_bar(self._lines.out, run)
        if self._bar is not None:
            self._bar.set_postfix_str(_format_step_metrics(logs), refresh=False)
            self._bar.update(run.step_in_epoch - self._bar.n)  # a device reports several steps at once
        elif self._lines.is_line_due:
            total_suffix = f"/{run.steps_per_epoch}" if run.steps_per_epoch else ""
            position = f"epoch {run.epoch + 1}  step {run.step_in_epoch}{total_suffix}"
            self._lines.write(f"{position}  {_format_step_metrics(logs)}")

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        self._close_progress_bars()
        line, last_line = (MAX_EPOCH_LINES * epoch // (run.epochs or 1) for epoch in (run.epoch, self._reported_epoch))
        spaced = not run.epochs or line > last_line
        scheduled = not self._lines.rare and (spaced or self._reported_epoch == self._first_epoch)
        if self.quiet or not self._in_main_thread or not (scheduled or self._lines.is_line_due):
            return
        done = run.epoch - self._first_epoch
        left = None
        if run.epochs and done and run.stop_reason is None:
            left = (time.monotonic() - self._started) / done * (run.epochs - run.epoch)
        self._reported_epoch = run.epoch
        self._lines.write(format_epoch_line(logs, run.epochs, left, metrics=run.figures or ("loss",)))

    def end(self, run: TrainState) -> None:
        self._close_progress_bars()
        if self.quiet or (self._lines.rare and not self._lines.count):
            return
        if len(run.history) and self._reported_epoch != run.epoch:
            self._lines.write(format_epoch_line(run.history[-1], run.epochs, metrics=run.figures or ("loss",)))
        if run.stop_reason is not None and self._in_main_thread:
            self._lines.write(f"stopped after epoch {run.epoch}: {run.stop_reason}")

    def write_outcome(self, text: str) -> None:
        """Write the saved epoch and the verdict, unless the fit has been silent."""
        self._close_progress_bars()
        is_silent = self.quiet or not self._in_main_thread or (self._lines.rare and not self._lines.count)
        if text and self.shows_outcome and not is_silent:
            self._lines.write(text)

    def _reset_output(self) -> None:
        """Reset the output stream and timer at the start of a fit."""
        self._lines.reset_stream_and_timer()
        self._in_main_thread = threading.current_thread() is threading.main_thread()

    def _write_phase_elapsed_time(self, phase: str, start_time: float) -> None:
        """Write how long a preparation phase, such as reading the data, has been running. Output is rate-limited."""
        if self._lines.is_line_due:
            self._lines.write(f"{self._count or phase}  {format_duration(time.monotonic() - start_time)}")

    def _close_progress_bars(self) -> None:
        self._status.close()
        if self._bar is not None:
            self._bar.close()
        self._bar = None


def format_epoch_line(
    logs: Mapping[str, Any], epochs: int = 0, remaining_s: float | None = None, *, metrics: Sequence[str] = ()
) -> str:
    """Format an epoch's metrics, throughput and duration as one line. `remaining_s` is the remaining time in seconds.

    Example: `epoch  3/20  train_loss 0.1234  val_loss 0.1410  1,234 samples/s  12.3 s  eta 0:01:10`. Each of the
    fit's `metrics` is labelled with its rows.
    """
    labels = {name: f"train_{name}" for name in metrics if not name.startswith("val_")}
    epoch = str(logs["epoch"])
    parts = [f"epoch {epoch.rjust(len(str(epochs)))}/{epochs}" if epochs else f"epoch {epoch}"]
    parts += [
        f"{labels.get(name, name)} {format_metric(name, value)}"
        for name, value in logs.items()
        if name not in NOT_SHOWN and not name.endswith("_s") and isinstance(value, int | float)
    ]
    if "samples_per_s" in logs:
        parts.append(f"{logs['samples_per_s']:,.0f} samples/s")
    if "seconds" in logs:
        parts.append(f"{logs['seconds']:.1f} s")
    waiting_s = max(logs.get("waiting_s", [0.0]))
    waited = waiting_s / max(logs.get("seconds", 0.0), MIN_EPOCH_S)
    is_warm_up = logs["epoch"] == 1 and waiting_s < MAX_WARM_UP_S
    if waited > STRAGGLER_WAIT_FRACTION and "slowest_rank" in logs and not is_warm_up:
        parts.append(f"rank {logs['slowest_rank']} is slow: others wait {100 * waited:.0f} %")
    if remaining_s is not None:
        parts.append(f"eta {format_duration(remaining_s)}")
    return "  ".join(parts)


def format_metric(name: str, value: float) -> str:
    """Format a metric value: losses and errors with four decimals, scores such as accuracy with three."""
    if name.removeprefix("val_").startswith(("loss", "mse", "mae")):
        return f"{value:.4f}" if 1e-3 <= abs(value) < 1e4 or value == 0 else f"{value:.3e}"
    if isinstance(value, int):
        return str(value)
    return f"{value:.3f}" if abs(value) < 1e4 else f"{value:.4g}"


def _format_step_metrics(logs: Logs) -> str:
    # A dedicated parameter server processes no rows and reports a loss of 0, which is not shown.
    parts = [f"train_loss {format_metric('loss', logs['loss'])}"] if logs.get("loss") else []
    if "samples_per_s" in logs:
        parts.append(f"{logs['samples_per_s']:,.0f} samples/s")
    return "  ".join(parts)


def format_duration(seconds: float) -> str:
    """Format seconds as H:MM:SS."""
    minutes, s = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{s:02}"


def _create_progress_bar(stream: TextIO, run: TrainState) -> Any:
    """Create a progress bar for the updates of the current epoch."""
    total_suffix = f"/{run.epochs}" if run.epochs else ""
    return _get_tqdm_class()(
        desc=f"epoch {run.epoch + 1}{total_suffix}",
        total=run.steps_per_epoch or None,
        initial=run.step_in_epoch - 1,
        file=stream,
        leave=False,
        mininterval=REFRESH_S,
        miniters=1,
        dynamic_ncols=True,
        bar_format="{desc} {percentage:3.0f}%|{bar}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]",
    )


def _get_tqdm_class() -> Any:
    """Return the tqdm class for the current environment, notebook or terminal."""
    if supports_notebook_widgets():
        from tqdm.auto import tqdm
    else:
        from tqdm import tqdm

    class ProgressBar(tqdm):  # type: ignore[misc]
        """Progress bar without tqdm's monitor thread, which would outlive the fit."""

        monitor_interval = 0

    return ProgressBar


def _supports_progress_bar(stream: TextIO) -> bool:
    """Return whether the stream can display an updating progress bar."""
    return supports_notebook_widgets() or stream.isatty()

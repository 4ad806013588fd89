"""Attach progress output and the dashboard to a fit."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Self

from sparkdl._base.counting import DISPLAY, use_value
from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel
from sparkdl.columns.labels.selection import get_label_kind
from sparkdl.dashboard.board import board
from sparkdl.dashboard.cell import CellDisplay, can_update_cell, show_temporarily
from sparkdl.dashboard.collector import Collector
from sparkdl.data import DataInfo
from sparkdl.defaults.resolved import MAX_VALUE_CHARS, format_rows
from sparkdl.errors import SparkdlError
from sparkdl.fitting.plan.training_plan import FitPlan
from sparkdl.fitting.recipes.base import Recipe
from sparkdl.fitting.recipes.selection import describe_network
from sparkdl.fitting.shards.dataset import Dataset
from sparkdl.strategies.auto import format_workers
from sparkdl.train.callbacks.base import Callback
from sparkdl.train.callbacks.progress import Progress, in_notebook
from sparkdl.train.config import Training, parse_listen_address

log = logging.getLogger(__name__)

MAX_LABEL_CHARS = 40
MAX_LIST_CHARS = 300  # after which no further label is listed


class FitProgressDisplay:
    """Context manager that adds progress and dashboard callbacks to the user's `callbacks` for one fit.

    A notebook gets live curves instead of lines, unless the user passes a `Progress`. The dashboard opens its port only
    when its URL is shown or an address is configured, so short, quiet fits open none.

    Args:
        callbacks: The user's callbacks.
        training: The options with the dashboard's address.
        name: The title of the fit.
        network: The title of its network.
        choices: Lines that say what the fit has inferred.
    """

    def __init__(
        self,
        callbacks: Sequence[Callback],
        training: Training | None,
        name: str,
        network: str = "",
        choices: Sequence[str] = (),
    ) -> None:
        self.collector = Collector(name, network=network)
        self._progress = Progress.find_or_create(callbacks)
        self._setting = (training or Training()).dashboard
        self._choices = choices
        own = () if self._progress in callbacks else (self._progress,)
        self._cell = CellDisplay(self.collector, choices) if own and can_update_cell() else None
        self._progress.quiet |= self._cell is not None
        self.callbacks: Sequence[Callback] = (*callbacks, *own, self.collector)
        self._stack = ExitStack()
        self._headers: list[Callable[[], str]] = []

    def __enter__(self) -> Self:
        self._stack.enter_context(self._progress)
        if self._cell is not None:
            self._stack.enter_context(self._cell)  # before the collector, so that its last update has the final status
        self._stack.enter_context(self.collector)
        self._stack.enter_context(use_value(DISPLAY, self._show_count))
        if self._choices:
            log.info("%s", "; ".join(self._choices))
            self._progress.write_notice("\n".join(self._choices))
        if (address := parse_listen_address(self._setting)) is not None:
            self._offer_dashboard(*address)
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.__exit__(*error)  # type: ignore[arg-type]

    def show_plan(self, plan: FitPlan, recipe: Recipe, dataset: Dataset) -> None:
        """Show the classes and an example row, and in a notebook cell also the chosen settings.

        Reading the example costs a job, so it is skipped if nothing is displayed. The example holds the user's data, so
        it is never logged.
        """
        writes = not self._progress.quiet and (self._choices or threading.current_thread() is threading.main_thread())
        is_seen = writes or self._cell is not None
        example = recipe.format_example(plan.fit_spec, dataset.shards, dataset.backend) if is_seen else ""
        device = plan.device and f"device: {plan.device.gpus}, {format_workers(plan.workers)}"
        notes = "\n".join(filter(None, [format_labels(plan.fit_spec.info), example, device]))
        if self._cell is not None:
            settings = format_rows(plan.describe_settings(), MAX_VALUE_CHARS)
            self._cell.show_settings(str(plan), settings)
            self._cell.show_notes(notes.splitlines())
        if notes and self._choices:
            self._progress.write_notice(notes)
        elif notes and writes:
            self._add_header(partial(str, notes))

    def show_outcome(self, model: TrainedModel) -> None:
        """Show the saved epoch and the verdict of the finished fit."""
        self.collector.record_outcome(model._describe_outcome(), stop_reason=model.stop_reason)
        self._progress.write_outcome(model.format_outcome())

    def show_test(self, model: TrainedModel, rows: Any) -> None:
        """Evaluate the model on the test rows and show the metrics. A failure only warns, so the model is kept."""
        try:
            metrics = model.evaluate(rows)
        except SparkdlError as error:
            inform(log, "the model is trained, but could not be tested: %s", error)
            return
        scalars = {name: value for name, value in metrics.items() if isinstance(value, float)}
        text = "\n".join(f"test {name} {value:.4f}" for name, value in scalars.items())
        log.info("%s", text)
        self._progress.write_notice(text)
        if self._cell is not None:
            self._cell.show_notes(text.splitlines())

    def _show_count(self, text: str) -> None:
        self._progress._count = self.collector.count = text

    def _offer_dashboard(self, host: str, port: int) -> None:
        if board.is_serving:
            board.add(self.collector)
        line = partial(self._open_dashboard, host, port)
        if self._cell is not None:
            self._cell.dashboard = line()
        elif self._setting is True and (self._progress.quiet or not in_notebook()):
            self._add_header(line)
        elif in_notebook():
            self._stack.enter_context(show_temporarily(line()))
        elif text := line():  # a configured address opens even if progress is quiet, and visitors need its token
            (Progress() if self._progress.quiet else self._progress).write_notice(text)

    def _add_header(self, line: Callable[[], str]) -> None:
        """Queue a line to precede the next progress output, so that a short fit writes nothing to a log file."""
        self._headers.append(line)
        self._progress.write_header_line(self._pop_headers)

    def _pop_headers(self) -> str:
        lines = [line() for line in self._headers]
        self._headers.clear()
        return "\n".join(filter(None, lines))

    def _open_dashboard(self, host: str, port: int) -> str:
        """Start the dashboard server and return a line of text with its URL, or "" if nothing should be printed.

        The URL is shown once per process, or once per fit in a notebook.
        """
        board.add(self.collector)
        url, new = board.serve(host, port)
        return f"dashboard: {url}" if url and (new or in_notebook()) else ""


def format_labels(info: DataInfo) -> str:
    """Format the classes, tags or mask values and their training counts as one truncated line, or "" without any."""
    labels = info.spec.tags or info.classes
    counts = info._label_summary.tag_rows or info.class_counts
    noun = "tags" if info.spec.tags else "classes"
    listed = ""
    for k, label in enumerate(labels):
        if len(listed) > MAX_LIST_CHARS:
            listed += f", and {len(labels) - k:,} more"
            break
        listed += f", {label!r:.{MAX_LABEL_CHARS}}"  # `repr` escapes control characters
        listed += f" ({counts[k]:,})" if counts else ""
    unit = f"{get_label_kind(info.spec).unit}s"
    return listed and f"{noun}{f' (training {unit})' if counts else ''}: {listed.removeprefix(', ')}"


def title_network(net: Any) -> str:
    """Return the name of the network of a `FitSettings` in the model zoo, or else that of its function or class."""
    config = describe_network(net)
    name = None if config is None else config.name or config.function
    return name or str(getattr(net, "__name__", type(net).__name__))

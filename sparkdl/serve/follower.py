"""The choice of the version that answers requests, which follows the registry unless clients would fail."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from sparkdl._base.credentials import redact_text
from sparkdl._base.device_jobs import fix_weights
from sparkdl._base.devices import Device, DeviceSlot
from sparkdl._base.logs import inform
from sparkdl.api.model import TrainedModel
from sparkdl.errors import DataError
from sparkdl.serve.board import Board, VersionState
from sparkdl.serve.models import LoadedModel, load_version
from sparkdl.serve.protocol import Query
from sparkdl.serve.recent import RecentRequests

log = logging.getLogger(__name__)

Loader = Callable[[], tuple[str, TrainedModel]]  # returns the same object until the version changes


class Standing(NamedTuple):
    """The registry's production version, whether it is pinned, and whether a given version was withdrawn or erased."""

    production: str | None = None
    is_pinned: bool = False
    is_withdrawn: bool = False


class ModelFollower:
    """Switches the server to the registry's production version after a promotion or a rollback.

    A version takes over once every worker has loaded it, and has found that it accepts the recent requests. It takes
    over without that test from a version that was withdrawn.

    Args:
        load: Returns the production version's name and model.
        read_standing: Looks up the current version in the registry.
        board: The records of the server's workers.
        hold_s: How long a request counts as recent. With 0, no version is held back.
        allows_omitted: Whether a column that every row of a request omits has a missing value.
        device: Where the versions score, or None for the default. The workers divide the host's GPUs.

    Attributes:
        current: The version that answers requests.
        state: What the last check found.
    """

    def __init__(
        self,
        load: Loader,
        *,
        read_standing: Callable[[str], Standing] = lambda version: Standing(),
        board: Board | None = None,
        hold_s: float = 60.0,
        allows_omitted: bool = False,
        device: Device | None = None,
    ) -> None:
        self._device = device
        self._allows_omitted = allows_omitted
        self._load = load
        self._read_standing = read_standing
        self._board = board or Board()
        self._hold_s = hold_s
        self._recent = RecentRequests(self._board, hold_s)
        self._candidate: LoadedModel | None = None
        self.current = self._prepare(*load())
        self._publish(VersionState(self.current.version, *read_standing(self.current.version)))

    def route(self, parse: Callable[[Sequence[str]], Query]) -> tuple[LoadedModel, Query]:
        """Choose the version for a request, and parse the request with that version's columns.

        A version that is held back takes what the current one cannot score. Otherwise, no client could ever change to a
        form that only the new version accepts.
        """
        candidate = self._candidate
        current = self.current
        options = []
        if candidate is not None:
            for model in (candidate, current) if self.state.cause == "untested" else (current, candidate):
                with suppress(DataError):
                    query = parse(model.columns)
                    refused, _ = model.count_refused_rows(model.excerpt(query))
                    if not refused:
                        return model, query
                    options.append((refused, model, query))
        if options:
            return min(options, key=lambda option: option[0])[1:]
        return current, parse(current.columns)

    def remember(self, model: LoadedModel, query: Query) -> None:
        """Keep part of a query that `model` has answered, on which to test the next version."""
        if query.rows and self._hold_s:
            self._recent.add(model.excerpt(query))

    def follow(self, interval_s: float, stop: threading.Event) -> None:
        """Check for another version until `stop` is set."""
        while not stop.wait(interval_s):
            self.refresh()

    def refresh(self) -> None:
        """Check the registry once, and switch to its production version if nothing speaks against that."""
        before = self.state
        state = before._replace(cause="", reason="")
        try:
            state = VersionState(self.current.version, *self._read_standing(self.current.version))
            state = self._advance(state)
        except Exception as e:  # whatever is wrong with the new version or the registry, the old one still works
            self._board.own["load_failures"] += 1
            self._candidate = None
            state = state._replace(cause="load_failed", reason=redact_text(str(e)))
        self._publish(state)
        if state.cause and state._replace(reason="") != before._replace(reason=""):
            action = "refusing requests, because the registry has withdrawn" if state.is_withdrawn else "still serving"
            log.error("%s version %s: %s", action, state.version, state.reason)

    def _advance(self, state: VersionState) -> VersionState:
        version, model = self._load()
        if model is self.current.model:
            self._candidate = None
            return state
        if self._candidate is None or model is not self._candidate.model:
            self._candidate = None  # the former candidate may have been withdrawn
            self._candidate = self._prepare(version, model)
        state = state._replace(production=version)
        others = [other for rank, other in enumerate(self._board.read_states()) if rank != self._board.rank]
        is_decided = state.is_withdrawn or any(other.version == version for other in others)
        if self._hold_s and not is_decided:
            cause, reason = self._find_objection(self._candidate)
            if cause or any(other.production != version or other.cause for other in others):
                return state._replace(cause=cause, reason=reason)
        self.current = self._candidate
        self._candidate = None
        self._board.count_switch()
        inform(log, "now serving version %s", version)
        return state._replace(version=version, is_withdrawn=False)

    def _find_objection(self, candidate: LoadedModel) -> tuple[str, str]:
        """Return the cause and the reason for which a version must wait, or empty strings."""
        added = [name for name in candidate.columns if name not in self.current.columns]
        if added and not self._board.sum("answered"):
            return "untested", f"Version {candidate.version} also needs {', '.join(added)}, and no request has arrived."
        for query in self._recent:
            refused, reason = candidate.count_refused_rows(query)
            if refused and refused > self.current.count_refused_rows(query)[0]:
                return "refuses_requests", f"Version {candidate.version} refuses recent requests. {redact_text(reason)}"
        return "", ""

    def _prepare(self, version: str, model: TrainedModel) -> LoadedModel:
        model = model.with_device(self._device) if self._device else model
        if (scoring := model.model.scoring) is not None:
            slot = DeviceSlot(self._board.rank, len(self._board.records))
            model = replace(model, model=replace(model.model, scoring=scoring._replace(slot=slot)))
        fix_weights(model.params)
        loaded = load_version(version, model, allows_omitted=self._allows_omitted)
        loaded.warm_up()
        return loaded

    def _publish(self, state: VersionState) -> None:
        self.state = state
        self._board.publish(state)

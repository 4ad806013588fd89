"""The process-wide dashboard, which shows all training runs on one HTTP port."""

from __future__ import annotations

import itertools
import json
import logging
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from sparkdl._base.logs import inform
from sparkdl._base.security import get_security
from sparkdl.dashboard.collector import Collector
from sparkdl.dashboard.page import render_page
from sparkdl.dashboard.server import DashboardHttpServer, ResponseBody

log = logging.getLogger(__name__)

MAX_FITS = 200  # beyond this, the oldest finished fits are dropped
CACHE_S = 0.3
MAX_DIFFERENCES = 6  # hyperparameter columns in the comparison table
LOCAL = "127.0.0.1"
LOOPBACK = (LOCAL, "::1", "localhost")


class DashboardRegistry:
    """Holds this process's training runs for the dashboard, and the HTTP servers that display them."""

    def __init__(self) -> None:
        self.fits: dict[int, Collector] = {}
        self._servers: dict[tuple[str, int], DashboardHttpServer | None] = {}
        self._lock = threading.Lock()
        self._cached: tuple[Any, float, bytes] | None = None

    def add(self, fit: Collector) -> None:
        """Add a training run to the dashboard, dropping the oldest finished runs if there are too many."""
        with self._lock:
            self.fits[fit.number] = fit
            for number, old in [*self.fits.items()]:
                if len(self.fits) > MAX_FITS and old.has_ended:
                    del self.fits[number]

    @property
    def is_serving(self) -> bool:
        """Whether a dashboard server is listening."""
        return any(self._servers.values())

    def serve(self, host: str = LOCAL, port: int = 0) -> tuple[str, bool]:
        """Start a server on this address unless one is running. If the port is in use, pick a free one.

        If Spark's UI is protected, the server listens only on localhost.

        Returns:
            The dashboard URL ("" if no port could be opened), and whether this is the first call for the address.
        """
        guard = get_security().ui_guard
        if guard and host not in LOOPBACK:
            inform(
                log,
                "the dashboard listens on localhost instead of %s, because it cannot apply %s. Use an SSH tunnel",
                host,
                guard,
            )
            host = LOCAL
        with self._lock:
            new = (host, port) not in self._servers
            if new:
                self._servers[host, port] = self._start_server(host, port)
            server = self._servers[host, port]
        return "" if server is None else server.url, new

    def _start_server(self, host: str, port: int) -> DashboardHttpServer | None:
        for candidate in dict.fromkeys((port, 0)):
            try:
                return DashboardHttpServer(host, candidate, self._route_request)
            except OSError as e:
                inform(log, "the dashboard cannot listen on %s port %d: %s", host, candidate, e)
        return None

    def _route_request(self, path: str, query: dict[str, str]) -> ResponseBody | None:
        if path == "/":
            return ResponseBody("text/html", render_page().encode())
        if path == "/data":
            return ResponseBody("application/json", self._get_cached_json_response(query))
        return None

    def _get_cached_json_response(self, query: Mapping[str, str]) -> bytes:
        """Return the dashboard data for a browser request as JSON bytes.

        The result is cached for `CACHE_S` seconds, or until a training run changes status.
        """
        with self._lock:
            statuses = tuple(fit.status for fit in self.fits.values())
        key = (query.get("fit"), query.get("known"), statuses)
        now = time.monotonic()
        if self._cached is None or self._cached[0] != key or now > self._cached[1] + CACHE_S:
            self._cached = key, now, json.dumps(self.build_page_data(query), allow_nan=False).encode()
        return self._cached[2]

    def build_page_data(self, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the dashboard data of the selected training run, followed by summaries of all other runs.

        Args:
            query: URL parameters. "fit" selects a fit by number (default: the newest). "known" is the number of a fit
                whose static metadata the browser already has.
        """
        with self._lock:
            fits = {str(n): fit for n, fit in self.fits.items()}
        selected = fits.get(query.get("fit", "")) or next(reversed(fits.values()), None)
        if selected is None:
            return {"fits": []}
        record = selected.to_json(about=query.get("known") != str(selected.number))
        if len(fits) == 1:
            return {"fits": [record]}
        keys = _find_differing_hyperparameters([fit.settings for fit in fits.values()])
        others = [fit.summarize(keys) for fit in reversed(fits.values()) if fit is not selected]
        return {"fits": [record, *others], "differing": keys}


def _find_differing_hyperparameters(settings: Sequence[Mapping[str, str]]) -> list[str]:
    """Return up to `MAX_DIFFERENCES` configuration keys whose values differ between fits."""
    keys = dict.fromkeys(key for each in settings for key in each if not key.endswith(".kind"))
    differing = (key for key in keys if len({each.get(key) for each in settings if each}) > 1)
    return [*itertools.islice(differing, MAX_DIFFERENCES)]


board = DashboardRegistry()
"""The dashboard shared by all fits in this process."""

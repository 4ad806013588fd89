"""The server's Prometheus metrics."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Info

SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0)


class ServerMetrics:
    """The metrics of one server, in their own `registry`."""

    def __init__(self) -> None:
        self.registry = registry = CollectorRegistry()
        self.requests = Counter("sparkdl_requests", "Scoring requests", ["status"], registry=registry)
        self.rows = Counter("sparkdl_rows", "Rows of successful requests", registry=registry)
        self.seconds = Histogram("sparkdl_request_seconds", "Time to reply", buckets=SECONDS, registry=registry)
        self.pending = Gauge("sparkdl_pending_requests", "Requests that wait or are being scored", registry=registry)
        self.failures = Gauge("sparkdl_load_failures", "Failed attempts to load a version", registry=registry)
        self.unlogged = Gauge("sparkdl_unlogged_rows", "Rows that the request log has dropped", registry=registry)
        self.model = Info("sparkdl_model", "The version that answers requests", registry=registry)

"""Network options for the connections between ranks."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass, field
from typing import Annotated

from sparkdl._base.fields import PATH
from sparkdl.errors import ConfigError

MAX_STREAMS = 16
MIN_RING_BYTES = 4096


@dataclass(frozen=True, kw_only=True)
class TransportOptions:
    """Timeouts, addresses and encryption of the connections between ranks.

    Args:
        timeout_s: Time without a heartbeat after which a peer is lost.
        connect_timeout_s: Time allowed for running ranks to connect to each other.
        operation_timeout_s: Time for which a live peer may block one send or receive.
        start_timeout_s: Time to wait for the next executor or task slot. With the default, a fit that can do without
            the executor waits only 30 seconds.
        port_range: First and last port to listen on, for firewalls. Defaults to any free port.
        interface: Network interface to listen on, such as "eth1".
        cidr: Network to listen in, such as "10.1.0.0/16". Cannot be combined with `interface`.
        route_to: Listen on the interface that routes to this host. In a fit, it defaults to the driver.
        streams: TCP connections per pair of ranks. Large messages are split across them.
        shared_memory: Whether ranks on one host use shared memory. Allreduce then takes up to 24 MiB more per host,
            plus the vectors of `AllReducer.allocate_shared_zeros`.
        ring_bytes: Size of the shared-memory ring buffer per pair of ranks and direction.
        tls: Whether to encrypt all connections. By default, the driver generates a certificate for the job.
            Fits and network tests always use TLS if Spark encrypts its own connections.
        tls_certificate: Certificate to use instead, as a PEM file on the driver or as PEM text.
        tls_key: Private key of that certificate, in the same form.

    Raises:
        ConfigError: If a value is out of range or options conflict.
    """

    timeout_s: float = 30.0
    connect_timeout_s: float = 60.0
    operation_timeout_s: float = 600.0
    start_timeout_s: float = 180.0
    port_range: tuple[int, int] | None = None
    interface: str | None = None
    cidr: str | None = None
    route_to: str | None = None
    streams: int = 1
    shared_memory: bool = True
    ring_bytes: int = 1 << 21
    tls: bool = False
    tls_certificate: Annotated[str, PATH] | None = None
    tls_key: Annotated[str, PATH] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        for name in ("timeout_s", "connect_timeout_s", "operation_timeout_s", "start_timeout_s"):
            if not getattr(self, name) > 0:
                raise ConfigError(f"{name} must be a positive number of seconds; got {getattr(self, name)!r}")
        if self.port_range is not None:
            first, last = self.port_range
            if not 0 < first <= last < 65536:
                raise ConfigError(f"port_range must be (first, last) within 1..65535; got {self.port_range}")
        if self.cidr is not None:
            try:
                ipaddress.ip_network(self.cidr, strict=False)
            except ValueError as error:
                raise ConfigError(f"cidr must be a network such as 10.1.0.0/16; got {self.cidr!r}") from error
        if self.interface is not None and self.cidr is not None:
            raise ConfigError(f"Set the network option interface={self.interface!r} or cidr={self.cidr!r}, not both")
        if (self.tls_certificate is None) != (self.tls_key is None) or (self.tls_key and not self.tls):
            raise ConfigError("tls_certificate and tls_key must be set together, and only with tls = true")
        if not 1 <= self.streams <= MAX_STREAMS:
            raise ConfigError(f"streams must be in 1..{MAX_STREAMS}; got {self.streams} TCP connections per peer")
        if self.ring_bytes < MIN_RING_BYTES or self.ring_bytes % 4096:
            raise ConfigError(f"ring_bytes must be a positive multiple of 4096; got {self.ring_bytes}")

"""How both ends of a connection prove that they know the job's secret, without sending it.

    client -> server   greeting: version, job, attempt, both ranks, stream, a random number
    server -> client   another random number
    client -> server   HMAC-SHA256(secret, "client" + everything above)
    server -> client   HMAC-SHA256(secret, "server" + everything above)

The client is the end that connects. Both random numbers enter both proofs, so that neither end's can be replayed; the
labels, so that none can be sent back. All frames have a fixed size: there is no length to lie about. Each side is a
generator, free of sockets.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable, Generator
from typing import NamedTuple, TypeVar

from sparkdl.errors import InvalidValueError

__all__ = ["AUTHENTICATED", "ConnectionId", "Frames", "Identity", "Refused", "client_handshake", "server_handshake"]

T = TypeVar("T")

Frames = Generator[tuple[bytes, int], bytes, T]
"""One side of a handshake: yields (bytes to send, number of bytes to receive next), and returns its result."""

AUTHENTICATED = 2  # frames of a client that a server has accepted by the time it knows who that is

_MAGIC, HANDSHAKE_VERSION = b"SDLh", 2
_GREETING = struct.Struct("<4sBxHIII32s32s")  # magic, version, stream, attempt, source, target, job digest, nonce
GREETING_BYTES, NONCE_BYTES, PROOF_BYTES = _GREETING.size, 32, hashlib.sha256().digest_size
MIN_SECRET_BYTES = 16


class Refused(Exception):
    """A connection that is not accepted, and why. The text holds nothing secret."""


class ConnectionId(NamedTuple):
    """A connection with a peer: stream 0 carries control frames, the others data."""

    peer: int
    stream: int


class Identity(NamedTuple):
    """Who this rank is, in which attempt of which job, and the secret that proves it."""

    rank: int
    size: int
    job: bytes
    attempt: int
    secret: bytes

    @classmethod
    def of(cls, rank: int, size: int, job_id: str, attempt: int, secret: bytes) -> Identity:
        if not 0 <= rank < size:
            raise InvalidValueError(f"rank must lie in 0..{size - 1}; got {rank}")
        if len(secret) < MIN_SECRET_BYTES:
            raise InvalidValueError(f"the secret must have at least {MIN_SECRET_BYTES} bytes; got {len(secret)}")
        return cls(rank, size, hashlib.sha256(job_id.encode()).digest(), attempt, secret)

    def proof(self, role: bytes, transcript: bytes) -> bytes:
        return hmac.digest(self.secret, role + transcript, "sha256")

    def __repr__(self) -> str:
        return f"Identity(rank={self.rank}, size={self.size}, attempt={self.attempt})"


def client_handshake(identity: Identity, connection: ConnectionId) -> Frames[None]:
    """The side that connects."""
    greeting = _GREETING.pack(
        _MAGIC, HANDSHAKE_VERSION, connection.stream, identity.attempt, identity.rank, connection.peer, identity.job,
        secrets.token_bytes(NONCE_BYTES),
    )  # fmt: skip
    nonce = yield greeting, NONCE_BYTES
    transcript = greeting + nonce
    proof = yield identity.proof(b"client", transcript), PROOF_BYTES
    if not hmac.compare_digest(proof, identity.proof(b"server", transcript)):
        raise Refused(f"the listener that should be rank {connection.peer} does not know the secret of this job")


def server_handshake(identity: Identity, admit: Callable[[ConnectionId], None]) -> Frames[ConnectionId]:
    """The side that listens; returns who has connected. admit raises Refused for connections that are not wanted."""
    greeting = yield b"", GREETING_BYTES
    connection = _read_greeting(identity, greeting)
    admit(connection)
    nonce = secrets.token_bytes(NONCE_BYTES)
    transcript = greeting + nonce
    proof = yield nonce, PROOF_BYTES
    if not hmac.compare_digest(proof, identity.proof(b"client", transcript)):
        raise Refused(f"wrong secret from one that calls itself rank {connection.peer}")
    admit(connection)  # again: another connection may have proved itself meanwhile
    yield identity.proof(b"server", transcript), 0
    return connection


def _read_greeting(identity: Identity, greeting: bytes) -> ConnectionId:
    magic, version, stream, attempt, source, target, job, _ = _GREETING.unpack(greeting)
    if magic != _MAGIC or version != HANDSHAKE_VERSION:
        raise Refused(f"no greeting of version {HANDSHAKE_VERSION}, but {greeting[:8].hex()}...")
    if job != identity.job:
        raise Refused("another job")
    if attempt != identity.attempt:
        raise Refused(f"attempt {attempt} of this job; this is attempt {identity.attempt}")
    if target != identity.rank or source >= identity.size or source == identity.rank:
        raise Refused(f"rank {source} looking for rank {target}; this is rank {identity.rank} of {identity.size}")
    return ConnectionId(source, stream)

"""Both sides of the handshake, without sockets."""

from __future__ import annotations

import hashlib
import hmac

import pytest

from sparkdl.comm.transport.auth import (
    GREETING_BYTES,
    NONCE_BYTES,
    PROOF_BYTES,
    ConnectionId,
    HandshakeRejected,
    RankCredentials,
    client_handshake,
    server_handshake,
)

SECRET = b"a secret of this job, 32 bytes.."


def identity(
    rank: int, *, size: int = 3, job: str = "job", attempt: int = 2, secret: bytes = SECRET
) -> RankCredentials:
    return RankCredentials.from_job_credentials(rank, size, job, attempt, secret)


def client(rank: int, stream: int):
    """Rank 2's side of a connection with a rank."""
    return client_handshake(identity(2), ConnectionId(rank, stream))


def server(admit=lambda connection: None):
    """Rank 1's side."""
    return server_handshake(identity(1), admit)


def converse(dialer, listener):
    """Carry out both sides; returns who has connected, and what each of them sent."""
    (frame, _), said, heard = next(dialer), [], []
    next(listener)
    try:
        while True:
            said.append(frame)
            heard.append(listener.send(frame)[0])
            frame, _ = dialer.send(heard[-1])
    except StopIteration:
        with pytest.raises(StopIteration) as end:
            listener.send(b"")
    return end.value.value, said, heard


class TestHandshake:
    def test_matching_credentials_authenticate(self):
        connection, said, heard = converse(client(1, 4), server())
        assert connection == ConnectionId(2, 4)
        assert [len(frame) for frame in said] == [GREETING_BYTES, PROOF_BYTES]
        assert [len(frame) for frame in heard] == [NONCE_BYTES, PROOF_BYTES]

    def test_proofs_are_hmacs_of_the_transcript(self):
        _, (hello, mine), (nonce, theirs) = converse(client(1, 0), server())
        assert mine == hmac.new(SECRET, b"client" + hello + nonce, hashlib.sha256).digest()
        assert theirs == hmac.new(SECRET, b"server" + hello + nonce, hashlib.sha256).digest()

    def test_secret_is_never_sent_or_printed(self):
        _, said, heard = converse(client(1, 0), server())
        assert SECRET not in b"".join(said + heard)
        assert "secret" not in repr(identity(1))

    @pytest.mark.parametrize(
        ("dialer", "reason"),
        [
            ({"secret": SECRET[::-1]}, "wrong secret from a client that claims to be rank 2"),
            ({"attempt": 1}, "attempt 1 of this job; this is attempt 2"),
            ({"job": "other"}, "another job"),
            ({"size": 9, "rank": 8}, "rank 8 tried to reach rank 1; this is rank 1 of 3"),
            ({"rank": 1}, "rank 1 tried to reach rank 1"),
        ],
        ids=["secret", "attempt", "job", "unknown rank", "own rank"],
    )
    def test_server_rejects_wrong_credentials(self, dialer, reason):
        with pytest.raises(HandshakeRejected, match=reason):
            converse(
                client_handshake(identity(**{"rank": 2, **dialer}), ConnectionId(1, 0)),
                server(),
            )

    def test_server_rejects_a_client_for_another_rank(self):
        with pytest.raises(HandshakeRejected, match="rank 2 tried to reach rank 0; this is rank 1 of 3"):
            converse(client(0, 0), server())

    def test_client_rejects_a_server_without_the_secret(self):
        dialer = client(1, 0)
        next(dialer)
        dialer.send(bytes(NONCE_BYTES))
        with pytest.raises(HandshakeRejected, match="does not know the secret"):
            dialer.send(bytes(PROOF_BYTES))

    def test_client_rejects_its_reflected_proof(self):
        dialer = client(1, 0)
        next(dialer)
        proof, _ = dialer.send(bytes(NONCE_BYTES))
        with pytest.raises(HandshakeRejected, match="does not know the secret"):
            dialer.send(proof)

    def test_replayed_frames_are_refused(self):
        _, (hello, proof), _ = converse(client(1, 0), server())
        listener = server()
        next(listener)
        listener.send(hello)
        with pytest.raises(HandshakeRejected, match="wrong secret"):
            listener.send(proof)

    @pytest.mark.parametrize("field", ["stream", "source rank"])
    def test_modified_greeting_is_rejected(self, field):
        dialer, listener = client(1, 1), server()
        hello = bytearray(next(dialer)[0])
        hello[{"stream": 6, "source rank": 12}[field]] = 0
        next(listener)
        nonce, _ = listener.send(bytes(hello))
        proof, _ = dialer.send(nonce)
        with pytest.raises(HandshakeRejected, match="wrong secret"):
            listener.send(proof)

    def test_garbage_is_refused_at_the_first_frame(self):
        listener = server()
        _, wanted = next(listener)
        with pytest.raises(HandshakeRejected, match="greeting of version 2; got 474554202f204854"):
            listener.send(b"GET / HTTP/1.1\r\n".ljust(wanted, b" "))

    def test_admission_is_checked_before_and_after_the_proof(self):
        asked = []
        converse(client(1, 3), server(asked.append))
        assert asked == [ConnectionId(2, 3), ConnectionId(2, 3)]

    def test_a_short_secret_is_refused(self):
        with pytest.raises(ValueError, match="at least 16 bytes; got 5"):
            identity(0, secret=b"short")

    def test_a_rank_outside_the_job_is_refused(self):
        with pytest.raises(ValueError, match=r"rank must be in 0\.\.2; got 3"):
            identity(3)

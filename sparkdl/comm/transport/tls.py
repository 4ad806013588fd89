"""TLS with one pinned certificate per job.

The driver generates or reads the certificate and sends it to the ranks with its key, like the job's secret. After the
TLS handshake, ranks still authenticate each other with that secret.
"""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache, partial
from pathlib import Path

from sparkdl._base.security import get_security
from sparkdl.comm.transport._memfd import create_memory_file
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.stream import Tls
from sparkdl.errors import ConfigError, require_package

PEM = "-----BEGIN"
VALIDITY = timedelta(days=30)
NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME


def load_or_generate_certificate(options: TransportOptions) -> TransportOptions:
    """Prepare transport options on the driver by loading or generating the TLS certificate.

    Args:
        options: Options as the user gave them.

    Returns:
        Options with the certificate and key as PEM text, or the same options if TLS is off.

    Raises:
        ConfigError: If the certificate cannot be read or generated.
    """
    if not options.tls or any(PEM in (text or "") for text in (options.tls_certificate, options.tls_key)):
        return options
    if options.tls_certificate is None:
        certificate, key = _generate_certificate()
        return replace(options, tls_certificate=certificate, tls_key=key)
    try:
        texts = [Path(path).read_text(encoding="ascii") for path in (options.tls_certificate, options.tls_key or "")]
        _create_ssl_context(*texts, server_side=True)
    except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
        raise ConfigError(
            "tls_certificate and tls_key must be PEM files on the driver, the key without a password; "
            f"got {options.tls_certificate!r} and {options.tls_key!r}: {error}"
        ) from error
    return replace(options, tls_certificate=texts[0], tls_key=texts[1])


def prepare_for_launch(options: TransportOptions) -> TransportOptions:
    """Switch TLS on if the Spark application encrypts its own connections, and load or generate the certificate."""
    return load_or_generate_certificate(replace(options, tls=options.tls or get_security().encrypts_network))


def get_tls_factory(options: TransportOptions) -> Tls | None:
    """Return a factory of SSL contexts for these options, or None if TLS is off."""
    if not options.tls:
        return None
    if PEM not in (options.tls_certificate or ""):
        raise ConfigError(
            "With TLS, all ranks need the same certificate. Call load_or_generate_certificate(options) once and "
            "share the result."
        )
    return partial(_create_ssl_context, options.tls_certificate or "", options.tls_key or "")


def _generate_certificate() -> tuple[str, str]:
    """Generate a self-signed certificate and return it and its key as PEM text."""
    with require_package("cryptography", "TLS without tls_certificate and tls_key"):
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=sparkdl")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now, now + VALIDITY)
    pem = serialization.Encoding.PEM
    certificate = builder.sign(key, hashes.SHA256()).public_bytes(pem)
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return certificate.decode(), private.decode()


@contextmanager
def _create_private_file(text: str) -> Iterator[str]:
    """Yield the path of a file that only this user can read. On Linux it is in memory."""
    with ExitStack() as stack:
        if os.path.isdir("/proc/self/fd") and (descriptor := create_memory_file()) >= 0:
            path = f"/proc/self/fd/{descriptor}"
        else:
            descriptor, path = tempfile.mkstemp(".pem")
            stack.callback(os.remove, path)
        stack.callback(os.close, descriptor)
        os.write(descriptor, text.encode())
        yield path


def _extract_leaf_certificate(pem_chain: str) -> str:
    """Return the first certificate of a PEM chain."""
    return pem_chain[pem_chain.index(ssl.PEM_HEADER) : pem_chain.index(ssl.PEM_FOOTER) + len(ssl.PEM_FOOTER)]


@lru_cache(maxsize=8)
def _create_ssl_context(certificate: str, key: str, server_side: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server_side else ssl.PROTOCOL_TLS_CLIENT)
    if server_side:
        with _create_private_file(f"{certificate}\n{key}") as path:
            context.load_cert_chain(path, password="")  # without one, OpenSSL would ask for it
    else:
        # Only this certificate is accepted. So its names and dates do not matter, and hosts' clocks may differ.
        context.check_hostname = False
        context.load_verify_locations(cadata=_extract_leaf_certificate(certificate))
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | NO_CHECK_TIME
    return context

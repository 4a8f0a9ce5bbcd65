"""Helpers for Python's ``ssl``: contexts from PEM data, and decryption."""

import base64
import contextlib
import os
import re
import ssl
import tempfile
from collections.abc import Iterator, Mapping
from typing import Any, Final, NoReturn, cast

from raftcache.common.network_errors import format_tls_reason
from raftcache.common.trust import enable_revocation

RECORD_BYTES: Final = 16 * 1024
"""Maximum size of the plaintext of a TLS record (RFC 8446, section 5.1)."""

_CERTIFICATE: Final = "CERTIFICATE"
_CRL: Final = "X509 CRL"


def context(
    *,
    server: bool,
    cert: bytes | None = None,
    key: bytes | None = None,
    ca: bytes | None = None,
    crl: bytes | None = None,
) -> ssl.SSLContext:
    """Create a context for TLS 1.2 and 1.3 from PEM data.

    Args:
        server: Whether the context is for the server side.
        cert: The local certificate, followed by any intermediate CAs. It must also contain the
            private key if ``key`` is None.
        key: The private key.
        ca: The only CAs to trust, which need not be roots. If given, the peer must present a
            certificate.
        crl: A revocation list for each CA.

    Raises:
        ValueError: The data is invalid. The message is intended for operators.
    """
    ssl_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    ssl_context.minimum_version = ssl.TLSVersion.TLSv1_2
    ssl_context.options |= ssl.OP_NO_RENEGOTIATION
    ssl_context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if cert is not None:
        _load_certificate(ssl_context, cert, cert if key is None else key)
    if ca is not None:
        ssl_context.verify_mode = ssl.CERT_REQUIRED
        _trust(ssl_context, certificates_in(ca, "the CA file"), "the CA file")
    if crl is not None:
        enable_revocation(ssl_context)
        _trust(ssl_context, revocation_lists_in(crl), "the revocation list")
    return ssl_context


def _load_certificate(ssl_context: ssl.SSLContext, cert: bytes, key: bytes) -> None:
    def no_passphrase() -> NoReturn:
        raise ValueError("the private key is encrypted; remove the passphrase with `openssl pkey`")

    chain = b"".join(certificates_in(cert, "the certificate file"))
    if not re.search(rb"-----END [A-Z ]*PRIVATE KEY-----", key):
        raise ValueError("the key file contains no complete PEM private key")
    with _as_file(chain) as cert_file, _as_file(key) as key_file:
        try:
            ssl_context.load_cert_chain(cert_file, key_file, no_passphrase)
        except ssl.SSLError as error:
            if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ValueError("the private key does not match the certificate") from None
            raise ValueError(
                f"cannot load the certificate or key: {format_tls_reason(error)}"
            ) from None


def _trust(ssl_context: ssl.SSLContext, blocks: list[bytes], description: str) -> None:
    with _as_file(b"".join(blocks)) as file:
        try:
            ssl_context.load_verify_locations(file)
        except ssl.SSLError as error:
            raise ValueError(f"cannot load {description}: {format_tls_reason(error)}") from None


def certificates_in(content: bytes, description: str) -> list[bytes]:
    """Return the PEM certificates, or raise a ``ValueError`` that names ``description``."""
    return _blocks(content, _CERTIFICATE, f"{description} contains no PEM certificate", description)


def revocation_lists_in(content: bytes) -> list[bytes]:
    """Return the PEM or DER revocation lists in ``content`` as PEM, or raise ``ValueError``."""
    if content.startswith(b"\x30") and b"-----BEGIN" not in content:
        text = base64.encodebytes(content).decode()
        content = f"-----BEGIN {_CRL}-----\n{text}-----END {_CRL}-----\n".encode()
    description = "the CRL file"
    return _blocks(
        content, _CRL, f"{description} contains no PEM or DER revocation list", description
    )


def _blocks(content: bytes, label: str, empty_message: str, description: str) -> list[bytes]:
    if content.count(b"-----BEGIN") != len(re.findall(rb"-----END [A-Z0-9 ]+-----", content)):
        raise ValueError(f"{description} is truncated")
    found = re.findall(f"-----BEGIN {label}-----[^-]*-----END {label}-----".encode(), content)
    if not found:
        raise ValueError(empty_message)
    return [block + b"\n" for block in found]


@contextlib.contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """Yield the path of a temporary file with ``content``.

    ``ssl`` loads keys and revocation lists only from files. On Linux, the file is in memory,
    because a container may have no writable directory.
    """
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("tls"), "wb", buffering=0) as memory:
            memory.write(content)
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        # A Python that was built for an old glibc, such as conda-forge's, lacks ``memfd_create``.
        directory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
        with tempfile.NamedTemporaryFile(buffering=0, dir=directory) as file:
            file.write(content)
            yield file.name


def decrypt(session: ssl.SSLObject, incoming: ssl.MemoryBIO, chunks: list[bytes]) -> None:
    """Decrypt the complete records in ``incoming``, and append the plaintext to ``chunks``.

    Raises:
        ssl.SSLZeroReturnError: The peer closed the session. ``chunks`` has the preceding data.
        ssl.SSLError: A record is invalid.
    """
    # Without a buffer, ``read`` allocates the requested size and shrinks the block in place, which
    # gradually fills the ``malloc`` heap with 16 KB holes.
    buffer = bytearray(RECORD_BYTES)
    view = memoryview(buffer)
    try:
        while incoming.pending:
            if not (size := cast(int, session.read(RECORD_BYTES, buffer))):
                raise ssl.SSLZeroReturnError
            chunks.append(view[:size].tobytes())
    except ssl.SSLWantReadError:
        pass


def names_of(certificate: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Return the names in a ``getpeercert`` result: the common name, then the alternative names."""
    if not certificate:
        return ()
    subject = (pair for part in certificate.get("subject", ()) for pair in part)
    common = [value for kind, value in subject if kind == "commonName"]
    alternative = certificate.get("subjectAltName", ())
    others = [value for kind, value in alternative if kind in ("DNS", "URI", "email")]
    return tuple(dict.fromkeys([*common, *others]))

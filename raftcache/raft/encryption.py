"""Proofs that a node knows the cluster's secret, and the encryption of all frames after them."""

from __future__ import annotations

import hashlib
import hmac
from functools import lru_cache
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftcache.raft import messages as wire
from raftcache.runtime.buggify import mark

NONCE_BYTES: Final = 12

KEY_BYTES: Final = 2**36
"""Bytes that are encrypted with one key before the next one replaces it: a sixth of what RFC 8446,
section 5.5, allows for AES-GCM."""


class Seal:
    """One direction of an authenticated connection: its frames are encrypted by AES-256-GCM, each
    with its position in the stream as the nonce, so that they can be neither read nor forged,
    replayed, dropped or reordered."""

    def __init__(self, key: bytes, key_bytes: int | None = None) -> None:
        self._key_bytes = key_bytes or KEY_BYTES
        self._position = 0
        self._use(key)

    def _use(self, key: bytes) -> None:
        self._key, self._cipher, self._left = key, AESGCM(key), self._key_bytes

    def close(self, body: bytes) -> bytes:
        """Encrypt ``body`` as the next frame."""
        frame = self._cipher.encrypt(self._nonce(), body, None)
        self._count(len(body))
        return frame

    def open(self, frame: wire.Bytes) -> bytes:
        """Decrypt a frame. Raises ``WireError`` unless it is the next one of the stream."""
        try:
            body = self._cipher.decrypt(self._nonce(), frame, None)
        except InvalidTag:
            mark("frame-seal")
            raise wire.WireError("frame authentication failed") from None
        self._count(len(body))
        return body

    def _nonce(self) -> bytes:
        position, self._position = self._position, self._position + 1
        return position.to_bytes(NONCE_BYTES, "little")

    def _count(self, size: int) -> None:
        """Change the key after ``key_bytes``. Both ends do so after the same frame."""
        self._left -= size
        if self._left <= 0:
            self._use(hmac.digest(self._key, b"raftcache-next-key", "sha256"))


class Keys(NamedTuple):
    """The keys of one connection: for each side, the proof that it sends, and the key for the
    frames that it sends."""

    dialer_proof: bytes
    acceptor_proof: bytes
    dialer_seal: bytes
    acceptor_seal: bytes


@lru_cache(maxsize=8)
def stretched(secret: bytes, cluster: str) -> bytes:
    """Derive a key from the cluster's secret by scrypt (RFC 7914). This takes a tenth of a second
    and 32 MB, and so does every guess of an attacker."""
    if not secret:
        return b""
    salt = b"raftcache|" + cluster.encode()
    return hashlib.scrypt(secret, salt=salt, n=2**15, r=8, p=1, maxmem=2**26, dklen=32)


def public_key(private_key: bytes) -> bytes:
    """The public key that belongs to a private one (X25519, RFC 7748)."""
    return X25519PrivateKey.from_private_bytes(private_key).public_key().public_bytes_raw()


def connection_keys(
    cluster_key: bytes, private_key: bytes, peer_key: bytes, dialer: bytes, acceptor: bytes
) -> Keys:
    """Derive the keys of a connection from the cluster's key and a fresh one that both sides agree
    on (X25519). So somebody who records the connection and learns the secret later still cannot
    read it. ``dialer`` and ``acceptor`` are the two hello frames: a proof is valid only for this
    connection. Raises ``WireError`` when ``peer_key`` is no public key."""
    try:
        shared = X25519PrivateKey.from_private_bytes(private_key).exchange(
            X25519PublicKey.from_public_bytes(peer_key)
        )
    except ValueError:
        raise wire.WireError("no public key") from None
    transcript = hashlib.sha256(dialer).digest() + hashlib.sha256(acceptor).digest()
    root = hmac.digest(cluster_key, shared + transcript, "sha256")
    return Keys(*(hmac.digest(root, label.encode(), "sha256") for label in Keys._fields))

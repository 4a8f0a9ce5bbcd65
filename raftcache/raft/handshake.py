"""``Handshake``: the first frames of a connection, by which two nodes check each other.

    dialer                          acceptor
    Hello                     ->
                              <-    Hello
    Proof, Introduction       ->
                              <-    Proof, Introduction

The dialer proves first that it knows the cluster's secret. So a stranger who connects gets nothing
by which he could test guesses of the secret. All frames after the proofs are encrypted.
"""

from __future__ import annotations

import hmac
import re
from typing import NamedTuple

from raftcache.config.kinds import IDENTIFIER
from raftcache.raft import encryption
from raftcache.raft import messages as wire
from raftcache.raft.encryption import Keys, Seal
from raftcache.raft.messages import WireError
from raftcache.runtime.buggify import mark


class HandshakeOptions(NamedTuple):
    """``cluster``: its name; ``node``: the id of this node; ``cluster_key``: derived from the
    cluster's secret by ``encryption.stretched``. An empty key means no authentication and no
    encryption."""

    cluster: str
    node: str
    cluster_key: bytes


class Handshake:
    """One side of a handshake. ``dialing``: the node that this side connects to; ``None``: the
    other side connects. ``private_key``: 32 random bytes. The attribute ``node`` is the id that the
    other side claims."""

    def __init__(self, options: HandshakeOptions, dialing: str | None, private_key: bytes) -> None:
        self._options = options
        self._dialing = dialing
        self._private_key = private_key
        self._own_hello = b""
        self._keys: Keys | None = None
        self.node = dialing
        self.proven = False
        """Whether the other side knows the secret."""
        self.sending: Seal | None = None
        self.receiving: Seal | None = None

    def hello(self, receiver: str) -> bytes:
        """The first frame of this side. The dialer begins."""
        options = self._options
        public_key = encryption.public_key(self._private_key)
        hello = wire.Hello(
            wire.MAGIC, wire.PROTOCOL_VERSION, options.cluster, options.node, receiver, public_key
        )
        self._own_hello = wire.encode_body(hello)
        return self._own_hello

    def on_hello(self, frame: bytes) -> bytes:
        """Handle the other side's hello. Returns the answer: the acceptor's hello, or the dialer's
        proof. Raises ``WireError`` when names or versions do not fit."""
        hello, options = wire.decode_hello(frame), self._options
        if hello.magic != wire.MAGIC or hello.version != wire.PROTOCOL_VERSION:
            raise WireError(
                f"protocol {hello.magic!r} version {hello.version} there, {wire.PROTOCOL_VERSION}"
                " here: these releases cannot work together"
            )
        if hello.cluster != options.cluster:
            raise WireError(f"cluster is {hello.cluster!r} there, {options.cluster!r} here")
        named = hello.sender != options.node and re.fullmatch(IDENTIFIER, hello.sender)
        if hello.receiver != options.node or not named:
            raise WireError(f"connection from {hello.sender!r} to {hello.receiver!r}")
        if self._dialing is None:
            self.node = hello.sender
            answer = self.hello(hello.sender)
            self._agree(hello.public_key, frame, answer)
            return answer
        if hello.sender != self._dialing:
            raise WireError(f"{hello.sender!r} answers for {self._dialing!r}")
        keys = self._agree(hello.public_key, self._own_hello, frame)
        return wire.encode_body(wire.Proof(keys.dialer_proof))

    def _agree(self, peer_key: bytes, dialer: bytes, acceptor: bytes) -> Keys:
        key = self._options.cluster_key
        keys = encryption.connection_keys(key, self._private_key, peer_key, dialer, acceptor)
        self._keys = keys
        if key:
            seals = Seal(keys.dialer_seal), Seal(keys.acceptor_seal)
            self.sending, self.receiving = seals if self._dialing is not None else seals[::-1]
        return keys

    def on_proof(self, frame: bytes) -> bytes | None:
        """Check the other side's proof. Returns the acceptor's own proof, or ``None`` at the
        dialer, which has sent its proof already."""
        keys, dialed = self._keys, self._dialing is None
        if keys is None:
            raise WireError("a proof before the hello")
        self._check_proof(wire.decode_proof(frame), keys)
        self.proven = True
        return wire.encode_body(wire.Proof(keys.acceptor_proof)) if dialed else None

    def _check_proof(self, proof: wire.Proof, keys: Keys) -> None:
        expected = keys.dialer_proof if self._dialing is None else keys.acceptor_proof
        if not hmac.compare_digest(proof.mac, expected):
            mark("peer-authentication")
            raise WireError("the cluster secret is different there")

"""Tests for mutual TLS between nodes: authentication, confidentiality and credential rotation.

The tests use the simulated network with OpenSSL. Where applicable, they also run against the
simulator's fake TLS, to verify that it behaves the same.
"""

import contextlib
import itertools
import ssl
import time
from dataclasses import replace
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from jepsen_like.simulation.env.tls import SimCertificate
from raftcache.raft import messages as wire
from raftcache.raft.messages import Payload
from raftcache.raft.transport import secure_stream
from raftcache.raft.transport.link import HANDSHAKE_TIMEOUT_S
from raftcache.raft.transport.peers import PING_INTERVAL_S
from raftcache.runtime import certificates, mutual_tls
from raftcache.runtime import tls as contexts
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, PeerAuthMethod, TlsError
from tests.support.logs import logs, reasons
from tests.support.raft.peers import LIMIT, SECRET, WITH_SECRET, Intruder, Net, Relay, hello

__all__ = ["logs"]

NEW_SECRET = b"the next secret of the cluster"
both_tls_backends = pytest.mark.parametrize("openssl", [True, False], ids=["openssl", "simulated"])


class Authority:
    """A certificate authority backed by OpenSSL or by the simulator."""

    def __init__(self, openssl: bool, name: str = "ca") -> None:
        self._pair = certificates.create_ca(name, time.time() - 1e6, 100) if openssl else None
        self.ca = self._pair.certificate_pem if self._pair else f"{name}\n".encode()

    def credentials(self, name: str, node: bool = True, expired: bool = False) -> Credentials:
        if self._pair is None:
            certificate = SimCertificate(name, self.ca.strip(), node, 0 if expired else 1e12)
            return Credentials(cert=certificate.encode(), ca=self.ca)
        since = time.time() - 3 * certificates.DAY_S * expired
        own = certificates.issue(self._pair, name, since, 2, ["localhost"] if node else [])
        return Credentials(cert=own.certificate_pem, key=own.key_pem, ca=self.ca)

    def crl_for(self, revoked: Credentials) -> bytes:
        if self._pair is None:
            return revoked.cert
        serial = x509.load_pem_x509_certificate(revoked.cert).serial_number
        return certificates.revocation_list(self._pair, time.time(), [serial])

    def without_key_usage(self, name: str) -> Credentials:
        """Return a certificate without extended key usages, the default of ``openssl x509
        -req``.
        """
        assert self._pair is not None
        regular = self.credentials(name)
        old = x509.load_pem_x509_certificate(regular.cert)
        valid = old.not_valid_before_utc, old.not_valid_after_utc
        builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *valid)
        signed = builder.sign(self._pair.key, hashes.SHA256())
        return replace(regular, cert=certificates.KeyPair(signed, self._pair.key).certificate_pem)


def start_nodes(openssl: bool, seed: int = 1, **credentials: Credentials) -> Net:
    """Start nodes with these credentials, with clocks at which the certificates are valid."""
    net = Net("".join(credentials), seed, openssl)
    for name, each in credentials.items():
        runtime = net.start(name, credentials=each).runtime
        net.runtimes[name].process.clock.jump(time.time() - runtime.wall())
    net.run(1.0)
    return net


def replace_credentials(
    net: Net, name: str, credentials: Credentials, seconds: float = 0.7
) -> None:
    net.peers[name].tls = net.tls(net.runtimes[name], credentials, name)
    net.run(seconds)


# -- authentication


@both_tls_backends
@pytest.mark.parametrize("a", ["secret", "certificate", "both"])
@pytest.mark.parametrize("b", ["secret", "certificate", "both"])
def test_nodes_connect_with_common_auth_method(a: str, b: str, openssl: bool) -> None:
    """A cluster can migrate between a secret and certificates by temporarily using both."""
    ca = Authority(openssl)

    def credentials_for(kind: str, name: str) -> Credentials:
        own = Credentials() if kind == "secret" else ca.credentials(name)
        return own if kind == "certificate" else replace(own, secrets=(SECRET,))

    net = start_nodes(openssl, a=credentials_for(a, "a"), b=credentials_for(b, "b"))
    for name, other, own in (("a", "b", a), ("b", "a", b)):
        reason = net.peers[name].disconnect_reason(other)
        if {a, b} != {"secret", "certificate"}:
            assert reason is None
        elif own == "secret":
            assert (
                reason
                == "no common authentication method: peer has a certificate, this node has a secret"
            )
        else:
            assert reason == "the peer has no certificate (peer_cert_file)"


@pytest.mark.slow
@both_tls_backends
@pytest.mark.parametrize("faulty", ["a", "c"])
@pytest.mark.parametrize(
    ("fault", "fragment"),
    [
        ("expired", "the peer's certificate has expired"),
        ("foreign", "the peer's certificate is not signed by a trusted CA"),
        ("revoked", "the peer's certificate was revoked"),
        ("wrong name", "certificate name mismatch: issued for d"),
        ("client certificate", "certificate is not "),
    ],
)
def test_invalid_certificate_is_rejected_with_reason(
    fault: str, fragment: str, faulty: str, openssl: bool, logs: list[dict[str, Any]]
) -> None:
    """The reason appears in the log and the status in both directions. Other nodes are
    unaffected.
    """
    ca = Authority(openssl)
    invalid = {
        "expired": ca.credentials(faulty, expired=True),
        "foreign": replace(Authority(openssl, "other").credentials(faulty), ca=ca.ca),
        "revoked": (revoked := ca.credentials(faulty)),
        "wrong name": ca.credentials("d"),
        "client certificate": ca.credentials(faulty, node=False),
    }[fault]
    right = {name: replace(ca.credentials(name), crl=ca.crl_for(revoked)) for name in "abc"}
    net = start_nodes(openssl, **{**right, faulty: invalid})
    assert net.events[faulty].history == []
    for name in {*"abc"} - {faulty}:
        assert len(net.peers[name].connected_nodes) == 1
        assert fragment in str(net.peers[name].disconnect_reason(faulty))
    for key in ("peer", "address"):  # outbound and inbound connections
        assert fragment in reasons([entry for entry in logs if entry.get(key) == faulty])


def test_node_learns_why_its_certificate_was_rejected() -> None:
    ca = Authority(openssl=True)
    own = ca.credentials("a")
    net = start_nodes(True, a=own, b=replace(ca.credentials("b"), crl=ca.crl_for(own)))
    assert (
        net.peers["a"].disconnect_reason("b")
        == "the peer reports that this node's certificate was revoked"
    )


@pytest.mark.parametrize("name", ["a", "new"])
@pytest.mark.parametrize("kind", ["client", "no extended key usage"])
def test_client_certificate_cannot_authenticate_node(
    kind: str, name: str, logs: list[dict[str, Any]]
) -> None:
    """TLS accepts it from a dialer, so the node must reject it for both members and new nodes."""
    ca = Authority(openssl=True)
    net = start_nodes(True, b=ca.credentials("b"))
    own = ca.credentials(name, node=False) if kind == "client" else ca.without_key_usage(name)
    caller = net.fake_peer("mallory", own)
    assert caller.closed and not caller.decrypted
    assert "certificate is not valid for a node" in reasons(logs)


@both_tls_backends
def test_peer_with_secret_is_accepted(openssl: bool) -> None:
    net = start_nodes(openssl, b=WITH_SECRET)
    caller = net.fake_peer("a")
    caller.introduce()
    caller.send_messages(Payload(b"x"))
    net.run(0.1)
    assert net.events["b"].messages("a") == [Payload(b"x")]


@both_tls_backends
def test_wrong_secret_is_rejected_without_affecting_real_peer(
    openssl: bool, logs: list[dict[str, Any]]
) -> None:
    net = start_nodes(openssl, a=WITH_SECRET, b=WITH_SECRET)
    caller = net.fake_peer("mallory", Credentials((NEW_SECRET,)))
    assert caller.closed and not caller.decrypted
    assert caller.rejection == mutual_tls.SECRET_MISMATCH and caller.rejection in reasons(logs)
    assert net.events["b"].changes("a") == ["up"]


def test_ca_derived_from_secret_is_stable() -> None:
    certificate = x509.load_pem_x509_certificate(
        mutual_tls._from_secrets((SECRET,), "cluster", "a").ca
    )
    assert certificate.subject.rfc4514_string() == "CN=raftcache secret"
    key = certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    assert key.digest.hex() == "74d7ea12c45b04429e20e3443f334aaed0c31347"


# -- confidentiality and integrity


def presented_certificate(
    caller: Intruder, net: Net, server: bool, credentials: Credentials, old: bool = False
) -> bytes | None:
    """Return the certificate that b presents to an unauthenticated TLS peer using
    ``credentials``.
    """
    context = contexts.context(
        server=server, cert=credentials.cert, key=credentials.key, ca=credentials.ca
    )
    context.check_hostname = False
    if old:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    end = context.wrap_bio(incoming, outgoing, server_side=server)
    for _ in range(3):
        incoming.write(caller.received)
        caller.received.clear()
        try:
            with contextlib.suppress(ssl.SSLWantReadError):
                end.do_handshake()
                return end.getpeercert(binary_form=True)
        except ssl.SSLCertVerificationError:
            return b"another one"
        except ssl.SSLError:
            return None
        assert caller.transport is not None
        caller.transport.write(outgoing.read())
        net.run(0.1)
    return None


@pytest.mark.parametrize("has_certificate", [False, True])
def test_unauthenticated_peer_receives_nothing_derived_from_secret(
    has_certificate: bool,
) -> None:
    """In either TLS role, the secret-derived certificate is sent only to a peer that has one."""
    files = Authority(openssl=True).credentials("b") if has_certificate else Credentials()
    net = start_nodes(True, b=replace(files, secrets=(SECRET,)))
    right = mutual_tls._from_secrets((SECRET,), "cluster", "a")
    guess = replace(mutual_tls._from_secrets((NEW_SECRET,), "cluster", "a"), ca=right.ca)
    as_client = presented_certificate(net.intruder("b"), net, False, guess)
    assert as_client == (b"another one" if has_certificate else None)
    for host, own in (("mallory2", guess), ("a", right)):
        caller = net.intruder("b", host)
        caller.send_frames(hello())
        net.run(0.1)
        assert wire.take_frame(caller.received, LIMIT)
        assert b"raftcache secret" not in caller.received, "CA names must not be revealed"
        assert (presented_certificate(caller, net, True, own) is not None) is (own is right)


def test_large_read_returns_data_and_bytes_after_end_of_session() -> None:
    """The session ends in the middle of a read that OpenSSL receives in several chunks."""
    to_a = list[bytes]()
    to_b = list[bytes]()
    a = OpenSsl(WITH_SECRET, "cluster", "a").session(PeerAuthMethod.SECRET, True, to_b.append)
    b = OpenSsl(WITH_SECRET, "cluster", "b").session(PeerAuthMethod.SECRET, False, to_a.append)
    a.receive(to_a.pop())
    b.receive(to_b.pop())
    a.receive(to_a.pop())
    large = b"0123456" * mutual_tls.CHUNK_BYTES
    a.send(b"first", large, b"last")
    a.end()
    assert max(map(len, to_b)) < 3 * mutual_tls.CHUNK_BYTES
    assert b"".join(b.receive(b"".join([*to_b, large]))) == b"first" + large + b"last"
    assert b.rest == large


def test_dialed_impostor_can_guess_secret_offline() -> None:
    """A known limitation: the impostor receives a certificate and can test one guess per 0.1 s."""

    def is_correct(guess: bytes) -> bool:
        to_node = list[bytes]()
        to_impostor = list[bytes]()
        node = OpenSsl(WITH_SECRET, "cluster", "a").session(
            PeerAuthMethod.SECRET, True, to_impostor.append
        )
        impostor = OpenSsl(Credentials((guess,)), "cluster", "b")
        session = impostor.session(PeerAuthMethod.SECRET, False, to_node.append)
        node.receive(to_node[0])
        with contextlib.suppress(TlsError):
            session.receive(to_impostor[0])
        return session.peer is not None

    assert [*filter(is_correct, (NEW_SECRET, SECRET))] == [SECRET]


def test_tls_13_is_required_for_forward_secrecy() -> None:
    """TLS 1.3 negotiates ephemeral keys, so a leaked secret cannot decrypt recorded traffic."""
    ca = Authority(openssl=True)
    net = start_nodes(True, b=ca.credentials("b"))
    own = ca.credentials("a")
    assert presented_certificate(net.intruder("b", "old"), net, False, own, old=True) is None
    assert presented_certificate(net.intruder("b", "new"), net, False, own)


@pytest.mark.parametrize("method", [PeerAuthMethod.SECRET, PeerAuthMethod.CERTIFICATE])
def test_traffic_is_encrypted(method: PeerAuthMethod) -> None:
    net = Net("ab", openssl=True)
    ca = Authority(openssl=True)
    seen = bytearray()
    files = {name: ca.credentials(name) for name in "ab" if method is PeerAuthMethod.CERTIFICATE}
    Relay.between(net, lambda data: seen.extend(data) or data, **files)
    net.run(0.3)
    net.peers["a"].send("b", Payload(b"a value"))
    net.run(0.1)
    assert net.events["b"].messages("a") == [Payload(b"a value")]
    assert b"a value" not in seen and b"founding" not in seen
    assert seen.startswith(b"\x16\x03") is (method is PeerAuthMethod.CERTIFICATE)


@pytest.mark.parametrize("edit", ["changed", "repeated", "dropped"])
def test_modified_replayed_or_dropped_data_closes_connection(edit: str) -> None:
    def relay(data: bytes) -> bytes:
        edited = {"changed": data[:-1] + bytes([data[-1] ^ 1]), "repeated": 2 * data}
        return edited.get(edit, b"") if 5000 < len(data) < 6000 else data

    Relay.between(net := Net("ab", openssl=True), relay)
    net.run(0.3)
    for message in (Payload(bytes(5000)), Payload(b"later")):
        net.peers["a"].send("b", message)
        net.run(0.005)
    assert net.events["b"].messages("a") in ([], [Payload(bytes(5000))] * (edit == "repeated"))
    assert net.events["b"].changes("a")[:2] == ["up", "down"]


@both_tls_backends
def test_handshake_rejects_downgrade_to_secret(openssl: bool, logs: list[dict[str, Any]]) -> None:
    edits = {
        wire.frame(
            hello(
                sender=a,
                receiver=b,
                auth_methods=(PeerAuthMethod.CERTIFICATE, PeerAuthMethod.SECRET),
            )
        ): wire.frame(hello(sender=a, receiver=b, auth_methods=(PeerAuthMethod.SECRET,)))
        for a, b in ("ab", "ba")
    }

    def remove_certificate(data: bytes) -> bytes:
        for original, edited in edits.items():
            if data.startswith(original):
                return edited + data.removeprefix(original)
        return data

    ca = Authority(openssl)
    net = Net("ab", openssl=openssl)
    both = {name: replace(ca.credentials(name), secrets=(SECRET,)) for name in "ab"}
    Relay.between(net, remove_certificate, **both)
    net.run(1.0)
    assert net.events["a"].changes("b") == net.events["b"].changes("a") == []
    assert "negotiation was altered" in reasons(logs)


@both_tls_backends
def test_replayed_connection_is_rejected(openssl: bool) -> None:
    net = start_nodes(openssl, b=WITH_SECRET)
    first = net.fake_peer("a")
    first.introduce()
    net.run(0.1)
    replay = net.intruder("b")
    assert replay.transport is not None
    replay.transport.write(b"".join(first.sent))
    net.run(0.1)
    assert replay.closed and net.events["b"].changes("a") == ["up"]


def test_handshake_size_is_limited(logs: list[dict[str, Any]]) -> None:
    net = start_nodes(True, b=Authority(openssl=True).credentials("b"))
    caller = net.intruder("b")
    assert caller.transport is not None
    long_hello = b"\x01\x02\x00\x00" + bytes(5 * 16_000 - 4)
    for start in range(0, len(long_hello), 16_000):
        caller.transport.write(b"\x16\x03\x01\x3e\x80" + long_hello[start : start + 16_000])
    net.run(0.1)
    assert caller.closed and "the peer's handshake exceeds" in reasons(logs)


def test_unauthenticated_peers_are_logged_once_per_minute_per_kind(
    logs: list[dict[str, Any]],
) -> None:
    net = start_nodes(False, b=WITH_SECRET)
    for number in range(3):
        net.fake_peer(f"x{number}", owner=f"x{number}")
        net.fake_peer(f"y{number}", Credentials((NEW_SECRET,)))
    assert [entry["address"] for entry in logs] == ["x0", "y0"]


# -- credential rotation


def rotation_steps(kind: str, openssl: bool) -> list[dict[str, Credentials]]:
    """Return the credentials of a, b and c after each step of the documented rotation procedure."""
    if kind == "secret":
        orders = [(SECRET,), (SECRET, NEW_SECRET), (NEW_SECRET, SECRET), (NEW_SECRET,)]
        return [dict.fromkeys("abc", Credentials(order)) for order in orders]
    old, new = Authority(openssl, "old"), Authority(openssl, "new")
    steps = [(old, old.ca), (old, old.ca + new.ca), (new, old.ca + new.ca), (new, new.ca)]
    return [{x: replace(ca.credentials(x), ca=trusted) for x in "abc"} for ca, trusted in steps]


class Traffic:
    """Background traffic in which all nodes send each other sequence numbers."""

    def __init__(self, net: Net, size: int = 1) -> None:
        self._net = net
        self._size = size
        self.sent = 0
        self._running = True
        self._pairs = [(one, other) for one in net.names for other in net.names if one != other]
        self._send_next()

    def _send_next(self) -> None:
        if self._running:
            for one, other in self._pairs:
                self._net.peers[one].send(other, Payload(b"%d " % self.sent * self._size))
            self.sent += 1
            self._net.scheduler.call_later(0.004 * self._size**0.3, self._send_next)

    def check(self) -> None:
        """Assert that every message arrived once and in order, and that no connection was lost."""
        self._running = False
        self._net.run(0.5)
        expected = [Payload(b"%d " % number * self._size) for number in range(self.sent)]
        for one, other in self._pairs:
            assert self._net.events[one].changes(other) == ["up"]
            assert self._net.events[one].messages(other) == expected


@pytest.mark.slow
@both_tls_backends
@pytest.mark.parametrize("kind", ["secret", "ca"])
@pytest.mark.parametrize("pause_s", [0.0, 0.6], ids=["simultaneous", "rolling"])
def test_credential_rotation_loses_no_messages(kind: str, pause_s: float, openssl: bool) -> None:
    first, *later = rotation_steps(kind, openssl)
    net = start_nodes(openssl, **first)
    net.network.latency = 0.005
    net.network.split_probability = 0.3
    traffic = Traffic(net)
    for step in later:
        for name, credentials in step.items():
            replace_credentials(net, name, credentials, pause_s * (step is later[-1]))
        net.run(0.6)
    traffic.check()
    assert net.fake_peer("mallory", first["a"]).closed


@both_tls_backends
@pytest.mark.parametrize("kind", ["secret", "ca"])
def test_nodes_connect_during_each_rotation_step(kind: str, openssl: bool) -> None:
    steps = rotation_steps(kind, openssl)
    for before, after in itertools.pairwise(steps):
        net = start_nodes(openssl, a=before["a"], b=after["b"], c=before["c"])
        assert all(len(peers.connected_nodes) == 2 for peers in net.peers.values())


@pytest.mark.slow
@both_tls_backends
@pytest.mark.parametrize("faulty", ["a", "b"])
@pytest.mark.parametrize("kind", ["secret", "ca", "revoked"])
def test_revoked_credential_closes_connection(kind: str, faulty: str, openssl: bool) -> None:
    other = "ab".replace(faulty, "")
    if kind == "revoked":
        ca = Authority(openssl)
        first = {name: ca.credentials(name) for name in "ab"}
        last = replace(first[other], crl=ca.crl_for(first[faulty]))
    else:
        steps = rotation_steps(kind, openssl)
        first, last = steps[1], steps[3][other]
    net = start_nodes(openssl, a=first["a"], b=first["b"])
    replace_credentials(net, other, last, PING_INTERVAL_S + 0.1)
    assert net.events[other].changes(faulty) == ["up", "down"]
    net.run(1.0)
    assert not net.peers[other].connected(faulty)


@both_tls_backends
def test_peer_that_ignores_renewal_is_disconnected(openssl: bool) -> None:
    """The peer is disconnected even though it keeps sending."""
    net = start_nodes(openssl, b=WITH_SECRET)
    caller = net.fake_peer("a")
    caller.introduce()
    caller.data_received = lambda data: None  # type: ignore[method-assign]
    replace_credentials(net, "b", Credentials((NEW_SECRET,)), 0.0)
    for _ in range(10):
        caller.send_messages()
        net.run((HANDSHAKE_TIMEOUT_S + 2 * PING_INTERVAL_S) / 10 + 0.01)
    assert net.events["b"].changes("a") == ["up", "down"]


@both_tls_backends
def test_renewed_session_must_authenticate_same_node(openssl: bool) -> None:
    ca = Authority(openssl)
    net = start_nodes(openssl, a=ca.credentials("a"), b=(own := ca.credentials("b")))
    replace_credentials(net, "a", ca.credentials("d"))
    assert net.peers["b"].connected("a")
    replace_credentials(net, "b", replace(own, crl=ca.crl_for(ca.credentials("e"))))
    assert net.events["b"].changes("a") == ["up", "down"]


@pytest.mark.parametrize("replaced", [True, False])
def test_connection_survives_expiry_only_if_certificate_is_replaced(replaced: bool) -> None:
    ca = Authority(openssl=False)
    later = ca.credentials("a")
    short = replace(later, cert=SimCertificate("a", b"ca", expires=time.time() + 10).encode())
    net = start_nodes(False, a=short, b=ca.credentials("b"))
    replace_credentials(net, "a", later if replaced else short, 20.0)
    assert net.events["b"].changes("a") == (["up"] if replaced else ["up", "down"])


def test_session_is_rekeyed_after_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The frames span several TLS records and exceed the encryption chunk size."""
    monkeypatch.setattr(secure_stream, "MAX_SESSION_BYTES", 100_000)
    monkeypatch.setattr(mutual_tls, "CHUNK_BYTES", 20_000)
    sessions = list[PeerAuthMethod]()
    make = OpenSsl.session
    monkeypatch.setattr(OpenSsl, "session", lambda *args: sessions.append(args[1]) or make(*args))
    net = start_nodes(True, a=WITH_SECRET, b=WITH_SECRET)
    before = len(sessions)
    traffic = Traffic(net, size=20_000)
    net.run(2.0)
    traffic.check()
    assert len(sessions) >= before + 6

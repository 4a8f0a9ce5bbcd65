"""Mutual TLS between nodes: who is let in, what strangers learn, and how credentials change.

Over the simulated network; with OpenSSL, and where it applies with the simulator's stand-in too,
which is thereby held to the same.
"""

from __future__ import annotations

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
from raftcache.raft.transport.peers import HANDSHAKE_TIMEOUT_S, PING_INTERVAL_S
from raftcache.runtime import certificates, mutual_tls
from raftcache.runtime import tls as contexts
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, TlsError, Way
from tests.support.logs import logs, reasons
from tests.support.raft.peers import LIMIT, SECRET, WITH_SECRET, Intruder, Net, Relay, hello

__all__ = ["logs"]

NEW_SECRET = b"the next secret of the cluster"
either_tls = pytest.mark.parametrize("openssl", [True, False], ids=["openssl", "stand-in"])


class Authority:
    """A CA, for real or in the simulator."""

    def __init__(self, openssl: bool, name: str = "ca") -> None:
        self._pair = certificates.authority(name, time.time() - 1e6, 100) if openssl else None
        self.ca = self._pair.certificate_pem if self._pair else f"{name}\n".encode()

    def credentials(self, name: str, node: bool = True, expired: bool = False) -> Credentials:
        if self._pair is None:
            made = SimCertificate(name, self.ca.strip(), node, 0 if expired else 1e12)
            return Credentials(cert=made.encode(), ca=self.ca)
        since = time.time() - 3 * certificates.DAY_S * expired
        own = certificates.issue(self._pair, name, since, 2, ["localhost"] if node else [])
        return Credentials(cert=own.certificate_pem, key=own.key_pem, ca=self.ca)

    def revoking(self, revoked: Credentials) -> bytes:
        if self._pair is None:
            return revoked.cert
        serial = x509.load_pem_x509_certificate(revoked.cert).serial_number
        return certificates.revocation_list(self._pair, time.time(), [serial])

    def without_purposes(self, name: str) -> Credentials:
        """As ``openssl x509 -req`` makes them unless it is told otherwise."""
        assert self._pair is not None
        usual = self.credentials(name)
        old = x509.load_pem_x509_certificate(usual.cert)
        valid = old.not_valid_before_utc, old.not_valid_after_utc
        made = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *valid)
        signed = made.sign(self._pair.key, hashes.SHA256())
        return replace(usual, cert=certificates.KeyPair(signed, self._pair.key).certificate_pem)


def started(openssl: bool, seed: int = 1, **credentials: Credentials) -> Net:
    """Nodes with these credentials, whose clocks show the time at which certificates are valid."""
    net = Net("".join(credentials), seed, openssl)
    for name, each in credentials.items():
        runtime = net.start(name, credentials=each).runtime
        net.runtimes[name].process.clock.jump(time.time() - runtime.wall())
    net.run(1.0)
    return net


def change(net: Net, name: str, credentials: Credentials, seconds: float = 0.7) -> None:
    net.peers[name].tls = net.tls(net.runtimes[name], credentials, name)
    net.run(seconds)


# -- who is let in


@either_tls
@pytest.mark.parametrize("a", ["secret", "certificate", "both"])
@pytest.mark.parametrize("b", ["secret", "certificate", "both"])
def test_nodes_connect_if_they_have_a_way_in_common(a: str, b: str, openssl: bool) -> None:
    """So a cluster goes from a secret to certificates, or back, through having both."""
    ca = Authority(openssl)

    def having(what: str, name: str) -> Credentials:
        own = Credentials() if what == "secret" else ca.credentials(name)
        return own if what == "certificate" else replace(own, secrets=(SECRET,))

    net = started(openssl, a=having(a, "a"), b=having(b, "b"))
    for name, other, own in (("a", "b", a), ("b", "a", b)):
        why = net.peers[name].unreached(other)
        if {a, b} != {"secret", "certificate"}:
            assert why is None
        elif own == "secret":
            assert why == "it has a certificate, this node has a secret"
        else:
            assert why == "it has no certificate (peer_cert_file)"


@either_tls
@pytest.mark.parametrize("odd", ["a", "c"])
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("expired", "its certificate has expired"),
        ("foreign", "its certificate is not from a CA that is trusted here"),
        ("revoked", "its certificate was revoked"),
        ("of another", "its certificate has another name: d"),
        ("of a client", "its certificate is not "),
    ],
)
def test_a_wrong_certificate_is_refused_in_plain_words(
    fault: str, words: str, odd: str, openssl: bool, logs: list[dict[str, Any]]
) -> None:
    """Whether its node dials or is dialed, in the log and for the status; the others go on."""
    ca = Authority(openssl)
    wrong = {
        "expired": ca.credentials(odd, expired=True),
        "foreign": replace(Authority(openssl, "other").credentials(odd), ca=ca.ca),
        "revoked": (revoked := ca.credentials(odd)),
        "of another": ca.credentials("d"),
        "of a client": ca.credentials(odd, node=False),
    }[fault]
    right = {name: replace(ca.credentials(name), crl=ca.revoking(revoked)) for name in "abc"}
    net = started(openssl, **{**right, odd: wrong})
    assert net.events[odd].story == []
    for name in {*"abc"} - {odd}:
        assert len(net.peers[name].nodes) == 1
        assert words in str(net.peers[name].unreached(odd))
    for key in ("peer", "address"):  # as the one that is dialed, and as a caller
        assert words in reasons([entry for entry in logs if entry.get(key) == odd])


def test_a_node_is_told_what_is_wrong_with_its_certificate() -> None:
    ca = Authority(openssl=True)
    own = ca.credentials("a")
    net = started(True, a=own, b=replace(ca.credentials("b"), crl=ca.revoking(own)))
    assert net.peers["a"].unreached("b") == "it says that this node's certificate was revoked"


@pytest.mark.parametrize("name", ["a", "new"])
@pytest.mark.parametrize("kind", ["client", "without purposes"])
def test_a_clients_certificate_is_never_a_nodes(
    kind: str, name: str, logs: list[dict[str, Any]]
) -> None:
    """Not with the name of a member, and not to join; TLS itself takes it of who dials."""
    ca = Authority(openssl=True)
    net = started(True, b=ca.credentials("b"))
    own = ca.credentials(name, node=False) if kind == "client" else ca.without_purposes(name)
    caller = net.caller("mallory", own)
    assert caller.closed and not caller.heard
    assert "its certificate is not a node's" in reasons(logs)


@either_tls
def test_who_knows_the_secret_is_heard(openssl: bool) -> None:
    net = started(openssl, b=WITH_SECRET)
    caller = net.caller("a")
    caller.introduce()
    caller.tell(Payload(b"x"))
    net.run(0.1)
    assert net.events["b"].messages("a") == [Payload(b"x")]


@either_tls
def test_who_does_not_know_the_secret_is_refused_and_the_real_peer_stays(
    openssl: bool, logs: list[dict[str, Any]]
) -> None:
    net = started(openssl, a=WITH_SECRET, b=WITH_SECRET)
    caller = net.caller("mallory", Credentials((NEW_SECRET,)))
    assert caller.closed and not caller.heard
    assert caller.refusal == mutual_tls.OTHER_SECRET and caller.refusal in reasons(logs)
    assert net.events["b"].changes("a") == ["up"]


def test_all_releases_make_the_same_ca_of_a_secret() -> None:
    made = x509.load_pem_x509_certificate(mutual_tls._from_secrets((SECRET,), "cluster", "a").ca)
    assert made.subject.rfc4514_string() == "CN=raftcache secret"
    key = made.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    assert key.digest.hex() == "74d7ea12c45b04429e20e3443f334aaed0c31347"


# -- what strangers learn


def shown_to(
    caller: Intruder, net: Net, server: bool, own: Credentials, old: bool = False
) -> bytes | None:
    """The certificate that b shows to a stranger who speaks TLS, and accepts what ``own`` does."""
    context = contexts.context(server=server, cert=own.cert, key=own.key, ca=own.ca)
    context.check_hostname = False
    if old:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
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
def test_who_merely_connects_is_told_nothing_that_depends_on_the_secret(
    has_certificate: bool,
) -> None:
    """In whichever role of TLS. He would recognize a certificate from the secret, and is shown it
    once he has one himself."""
    files = Authority(openssl=True).credentials("b") if has_certificate else Credentials()
    net = started(True, b=replace(files, secrets=(SECRET,)))
    right = mutual_tls._from_secrets((SECRET,), "cluster", "a")
    guess = replace(mutual_tls._from_secrets((NEW_SECRET,), "cluster", "a"), ca=right.ca)
    as_client = shown_to(net.intruder("b"), net, False, guess)
    assert as_client == (b"another one" if has_certificate else None)
    for host, own in (("mallory2", guess), ("a", right)):
        caller = net.intruder("b", host)
        caller.say(hello())
        net.run(0.1)
        assert wire.take_frame(caller.received, LIMIT)
        assert b"raftcache secret" not in caller.received, "no names of CAs"
        assert (shown_to(caller, net, True, own) is not None) is (own is right)


def test_who_is_dialed_in_a_members_place_can_try_guesses() -> None:
    """He is shown a certificate, and can try which guess makes its CA: a tenth of a second each."""

    def fits(guess: bytes) -> bool:
        to_node, to_impostor = list[bytes](), list[bytes]()
        node = OpenSsl(WITH_SECRET, "cluster", "a").session(Way.SECRET, True, to_impostor.append)
        impostor = OpenSsl(Credentials((guess,)), "cluster", "b")
        session = impostor.session(Way.SECRET, False, to_node.append)
        node.receive(to_node[0])
        with contextlib.suppress(TlsError):
            session.receive(to_impostor[0])
        return session.peer is not None

    assert [*filter(fits, (NEW_SECRET, SECRET))] == [SECRET]


def test_a_recording_is_of_no_use_to_who_learns_the_secret_later() -> None:
    """Only TLS 1.3 is spoken, whose keys are agreed on anew for each session, and never sent."""
    ca = Authority(openssl=True)
    net, own = started(True, b=ca.credentials("b")), ca.credentials("a")
    assert shown_to(net.intruder("b", "old"), net, False, own, old=True) is None
    assert shown_to(net.intruder("b", "new"), net, False, own)


@pytest.mark.parametrize("way", [Way.SECRET, Way.CERTIFICATE])
def test_nothing_can_be_read_on_the_way(way: Way) -> None:
    net, ca, seen = Net("ab", openssl=True), Authority(openssl=True), bytearray()
    files = {name: ca.credentials(name) for name in "ab" if way is Way.CERTIFICATE}
    Relay.between(net, lambda data: seen.extend(data) or data, **files)
    net.run(0.3)
    net.peers["a"].send("b", Payload(b"a value"))
    net.run(0.1)
    assert net.events["b"].messages("a") == [Payload(b"a value")]
    assert b"a value" not in seen and b"founding" not in seen
    assert seen.startswith(b"\x16\x03") is (way is Way.CERTIFICATE)


@pytest.mark.parametrize("edit", ["changed", "repeated", "dropped"])
def test_nothing_can_be_changed_repeated_or_dropped_on_the_way(edit: str) -> None:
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


@either_tls
def test_handshake_rejects_a_downgrade_to_the_secret(
    openssl: bool, logs: list[dict[str, Any]]
) -> None:
    edits = {
        wire.frame(hello(sender=a, receiver=b, ways=(Way.CERTIFICATE, Way.SECRET))): wire.frame(
            hello(sender=a, receiver=b, ways=(Way.SECRET,))
        )
        for a, b in ("ab", "ba")
    }

    def remove_certificate(data: bytes) -> bytes:
        for original, edited in edits.items():
            if data.startswith(original):
                return edited + data.removeprefix(original)
        return data

    ca, net = Authority(openssl), Net("ab", openssl=openssl)
    both = {name: replace(ca.credentials(name), secrets=(SECRET,)) for name in "ab"}
    Relay.between(net, remove_certificate, **both)
    net.run(1.0)
    assert net.events["a"].changes("b") == net.events["b"].changes("a") == []
    assert "negotiation was altered" in reasons(logs)


@either_tls
def test_a_recorded_connection_is_worth_nothing(openssl: bool) -> None:
    net = started(openssl, b=WITH_SECRET)
    first = net.caller("a")
    first.introduce()
    net.run(0.1)
    replay = net.intruder("b")
    assert replay.transport is not None
    replay.transport.write(b"".join(first.sent))
    net.run(0.1)
    assert replay.closed and net.events["b"].changes("a") == ["up"]


def test_a_handshake_takes_little_memory(logs: list[dict[str, Any]]) -> None:
    net = started(True, b=Authority(openssl=True).credentials("b"))
    caller = net.intruder("b")
    assert caller.transport is not None
    long_hello = b"\x01\x02\x00\x00" + bytes(5 * 16_000 - 4)
    for start in range(0, len(long_hello), 16_000):
        caller.transport.write(b"\x16\x03\x01\x3e\x80" + long_hello[start : start + 16_000])
    net.run(0.1)
    assert caller.closed and "its handshake has more than" in reasons(logs)


def test_strangers_are_logged_once_a_minute_for_each_kind(logs: list[dict[str, Any]]) -> None:
    net = started(False, b=WITH_SECRET)
    for number in range(3):
        net.caller(f"x{number}", owner=f"x{number}")
        net.caller(f"y{number}", Credentials((NEW_SECRET,)))
    assert [entry["address"] for entry in logs] == ["x0", "y0"]


# -- credentials change


def steps_to(what: str, openssl: bool) -> list[dict[str, Credentials]]:
    """The credentials of a, b and c after each step of docs/operations.md."""
    if what == "secret":
        orders = [(SECRET,), (SECRET, NEW_SECRET), (NEW_SECRET, SECRET), (NEW_SECRET,)]
        return [dict.fromkeys("abc", Credentials(order)) for order in orders]
    old, new = Authority(openssl, "old"), Authority(openssl, "new")
    steps = [(old, old.ca), (old, old.ca + new.ca), (new, old.ca + new.ca), (new, new.ca)]
    return [{x: replace(ca.credentials(x), ca=trusted) for x in "abc"} for ca, trusted in steps]


class Talk:
    """All nodes send each other numbers, every few milliseconds."""

    def __init__(self, net: Net, size: int = 1) -> None:
        self._net, self._size, self.sent, self._going = net, size, 0, True
        self._pairs = [(one, other) for one in net.names for other in net.names if one != other]
        self._go_on()

    def _go_on(self) -> None:
        if self._going:
            for one, other in self._pairs:
                self._net.peers[one].send(other, Payload(b"%d " % self.sent * self._size))
            self.sent += 1
            self._net.scheduler.call_later(0.004 * self._size**0.3, self._go_on)

    def check(self) -> None:
        """Each has come once and in order, and no connection was lost."""
        self._going = False
        self._net.run(0.5)
        all_of_them = [Payload(b"%d " % number * self._size) for number in range(self.sent)]
        for one, other in self._pairs:
            assert self._net.events[one].changes(other) == ["up"]
            assert self._net.events[one].messages(other) == all_of_them


@either_tls
@pytest.mark.parametrize("what", ["secret", "ca"])
@pytest.mark.parametrize("pause_s", [0.0, 0.6], ids=["all at once", "one by one"])
def test_credentials_change_and_no_message_is_lost(
    what: str, pause_s: float, openssl: bool
) -> None:
    first, *later = steps_to(what, openssl)
    net = started(openssl, **first)
    net.network.latency, net.network.cut = 0.005, 0.3
    talk = Talk(net)
    for step in later:
        for name, credentials in step.items():
            change(net, name, credentials, pause_s * (step is later[-1]))
        net.run(0.6)
    talk.check()
    assert net.caller("mallory", first["a"]).closed


@either_tls
@pytest.mark.parametrize("what", ["secret", "ca"])
def test_nodes_connect_in_the_middle_of_each_step(what: str, openssl: bool) -> None:
    steps = steps_to(what, openssl)
    for before, after in itertools.pairwise(steps):
        net = started(openssl, a=before["a"], b=after["b"], c=before["c"])
        assert all(len(peers.nodes) == 2 for peers in net.peers.values())


@either_tls
@pytest.mark.parametrize("odd", ["a", "b"])
@pytest.mark.parametrize("what", ["secret", "ca", "revoked"])
def test_a_connection_ends_when_its_credential_is_withdrawn(
    what: str, odd: str, openssl: bool
) -> None:
    other = "ab".replace(odd, "")
    if what == "revoked":
        ca = Authority(openssl)
        first = {name: ca.credentials(name) for name in "ab"}
        last = replace(first[other], crl=ca.revoking(first[odd]))
    else:
        steps = steps_to(what, openssl)
        first, last = steps[1], steps[3][other]
    net = started(openssl, a=first["a"], b=first["b"])
    change(net, other, last, PING_INTERVAL_S + 0.1)
    assert net.events[other].changes(odd) == ["up", "down"]
    net.run(1.0)
    assert not net.peers[other].connected(odd)


@either_tls
def test_who_does_not_show_its_certificate_again_is_disconnected(openssl: bool) -> None:
    """Although it goes on talking."""
    net = started(openssl, b=WITH_SECRET)
    caller = net.caller("a")
    caller.introduce()
    caller.data_received = lambda data: None  # type: ignore[method-assign]
    change(net, "b", Credentials((NEW_SECRET,)), 0.0)
    for _ in range(10):
        caller.tell()
        net.run((HANDSHAKE_TIMEOUT_S + 2 * PING_INTERVAL_S) / 10 + 0.01)
    assert net.events["b"].changes("a") == ["up", "down"]


@either_tls
def test_a_renewed_session_has_to_be_of_the_same_node(openssl: bool) -> None:
    ca = Authority(openssl)
    net = started(openssl, a=ca.credentials("a"), b=(own := ca.credentials("b")))
    change(net, "a", ca.credentials("d"))
    assert net.peers["b"].connected("a")
    change(net, "b", replace(own, crl=ca.revoking(ca.credentials("e"))))
    assert net.events["b"].changes("a") == ["up", "down"]


@pytest.mark.parametrize("replaced", [True, False])
def test_a_connection_outlives_a_certificate_only_if_that_was_replaced(replaced: bool) -> None:
    ca = Authority(openssl=False)
    later = ca.credentials("a")
    short = replace(later, cert=SimCertificate("a", b"ca", expires=time.time() + 10).encode())
    net = started(False, a=short, b=ca.credentials("b"))
    change(net, "a", later if replaced else short, 20.0)
    assert net.events["b"].changes("a") == (["up"] if replaced else ["up", "down"])


def test_keys_are_replaced_before_they_wear_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """With frames of several records, and longer than what is encrypted at once."""
    monkeypatch.setattr(secure_stream, "SESSION_BYTES", 100_000)
    monkeypatch.setattr(mutual_tls, "PIECE_BYTES", 20_000)
    sessions, make = list[Way](), OpenSsl.session
    monkeypatch.setattr(OpenSsl, "session", lambda *how: sessions.append(how[1]) or make(*how))
    net = started(True, a=WITH_SECRET, b=WITH_SECRET)
    before, talk = len(sessions), Talk(net, size=20_000)
    net.run(2.0)
    talk.check()
    assert len(sessions) >= before + 6

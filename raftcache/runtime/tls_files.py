"""The certificate, key, CA and revocation list files of a port, and the check of their reloads.

A node checks the files by a handshake with itself. For the peer port, both sides are configured as
between nodes. What clients trust is unknown, so their side trusts the certificate itself. That
leaves its key, validity and usage to check.

A reload is also rejected if no CA is valid now, if a new CA has no revocation list, if a CA loses
its list, or if a new list is not valid now. A valid list takes effect even if another file is
rejected, and even if it revokes the node itself.

This module is slow to import, and only needed with certificates.
"""

import contextlib
import datetime
import hashlib
import ssl
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes

from raftcache.common.network_errors import UNKNOWN_CA, WEAK_DIGEST, describe_tls_failure
from raftcache.runtime import mutual_tls, tls
from raftcache.runtime.certificates import DAY_S, parse, parse_lists, revoked_by, verified_chain
from raftcache.runtime.file_watcher import Problem

EXPIRY_WARNING_S: Final = 14 * DAY_S
_REVOKED: Final = "the node's certificate was revoked"
_WEAK_SIGNATURES: Final = (
    x509.SignatureAlgorithmOID.DSA_WITH_SHA1,
    x509.SignatureAlgorithmOID.ECDSA_WITH_SHA1,
    x509.SignatureAlgorithmOID.RSA_WITH_MD5,
    x509.SignatureAlgorithmOID.RSA_WITH_SHA1,
)


class TlsFiles:
    """The peer files of the node ``peer``, or else those for clients. Raises ``ValueError``."""

    def __init__(
        self, cert: bytes, key: bytes, ca: bytes | None, crl: bytes | None, peer: str | None = None
    ) -> None:
        self._prefix = prefix = "peer" if peer else "tls"
        self._peer, self._checked = peer, (cert, key, peer and ca)
        """The files in the handshake, other than the revocation lists."""
        if peer:
            credentials = mutual_tls.Credentials((), cert, key, ca or b"", crl or b"")
            self._contexts = [mutual_tls.context(credentials, server) for server in (False, True)]
        else:
            leaf = tls.certificates_in(cert, "the certificate file")[0]
            self._contexts = [
                tls.context(server=False, ca=leaf),
                tls.context(server=True, cert=leaf, key=key),
            ]
            self._contexts[0].check_hostname = False
        self._chain = parse(cert)
        self._cas = parse(ca)
        self.dns_names = self._alternative_names(x509.DNSName)
        self.hosts = {x.lower() for x in self._alternative_names(x509.DNSName, x509.IPAddress)}
        self._lists = parse_lists(crl)
        self.revoked = revoked_by(crl)
        self._unlisted = [x for x in self._cas if crl and not _has_list(x, self._lists)]
        self.fingerprints = {
            f"{prefix}_ca_file": _digest(x.fingerprint(hashes.SHA256()) for x in self._cas),
            f"{prefix}_crl_file": _digest(b"%d" % x for _, x in self.revoked) if crl else b"",
        }
        """Equal on nodes that accept the same certificates."""
        self._rejection = self._handshake()

    def _handshake(self) -> str:
        """Return why this node's certificate would be rejected now, or an empty string."""
        # These reasons are more specific than OpenSSL's.
        if self._peer and (
            why := mutual_tls.read_certificate(self._checked[0]).rejection(self._peer)
        ):
            return "".join(why)
        # The handshake does not check the signature of a certificate that it trusts.
        leaf = self._chain[0]
        if leaf.signature_algorithm_oid in _WEAK_SIGNATURES and leaf.issuer != leaf.subject:
            return f"the certificate {WEAK_DIGEST}"
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        client = self._contexts[0].wrap_bio(to_client, to_server)
        server = self._contexts[1].wrap_bio(to_server, to_client, server_side=True)
        try:
            for side in client, server, client, server:
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            reason = describe_tls_failure(error, "the node", "its")
            if reason.endswith(UNKNOWN_CA):
                return f"{reason}; append its intermediate CAs, or add its CA to peer_ca_file"
            return reason
        return _REVOKED if self._peer and self.revoked & {*verified_chain(client)} else ""

    def check_replaces(self, old: TlsFiles, now: float) -> None:
        """Raise ``ValueError`` unless these files may replace ``old``."""
        # A valid list takes effect even if it revokes this node, or the node is rejected anyway.
        if self._rejection and (
            self._checked != old._checked or not (self._rejection == _REVOKED or old._handshake())
        ):
            raise ValueError(self._rejection)
        self._check_trust(old, now)

    def _alternative_names(self, *kinds: Any) -> list[str]:
        return [
            str(name.value)
            for extension in self._chain[0].extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for name in extension.value
            if isinstance(name, kinds)
        ]

    def _check_trust(self, old: TlsFiles, now: float) -> None:
        """Raise ``ValueError`` if the new CAs or lists would reject all certificates of a CA."""
        date = datetime.datetime.fromtimestamp(now, datetime.UTC)
        if self._cas != old._cas and not any(
            ca.not_valid_before_utc <= date <= ca.not_valid_after_utc for ca in self._cas
        ):
            raise ValueError("every CA has expired or is not yet valid")
        current = {
            x.issuer
            for x in self._lists
            if x.last_update_utc <= date <= (x.next_update_utc or date)
        }
        for each in self._lists:
            if each.issuer not in current and each not in old._lists:
                state = "is not yet valid" if date < each.last_update_utc else "has expired"
                raise ValueError(f"the revocation list of {each.issuer.rfc4514_string()} {state}")
        for ca in self._unlisted:
            if ca not in old._unlisted:
                raise ValueError(self._describe_unlisted(ca))

    def _describe_unlisted(self, ca: x509.Certificate) -> str:
        name = ca.subject.rfc4514_string()
        return f"{self._prefix}_crl_file has no revocation list that is signed by the CA {name}"

    @cached_property
    def _expirations(self) -> list[tuple[datetime.datetime, str]]:
        """The first expiration in each file, apart from items that a later one replaces."""
        found = []
        for file, noun, dates in (
            ("cert", "certificate", [(x.subject, x.not_valid_after_utc) for x in self._chain]),
            ("ca", "CA certificate", [(x.subject, x.not_valid_after_utc) for x in self._cas]),
            (
                "crl",
                "revocation list of",
                [(x.issuer, x.next_update_utc) for x in self._lists if x.next_update_utc],
            ),
        ):
            if latest := dict(sorted(dates, key=lambda each: each[1])):
                name, date = min(latest.items(), key=lambda each: each[1])
                setting = f"{self._prefix}_{file}_file"
                found.append((date, f"the {noun} {name.rfc4514_string()} in {setting}"))
        return found

    def problems(self, now: float) -> Iterator[Problem]:
        self._rejection = self._rejection and self._handshake()  # it may have become valid
        if self._rejection:
            who = "peers" if self._peer else "clients"
            yield "certificate", f"{who} reject {self._prefix}_cert_file: {self._rejection}"
        for date, item in self._expirations:
            if (left_s := date.timestamp() - now) < EXPIRY_WARNING_S:
                verb = "expires" if left_s > 0 else "expired"
                yield "expiration", f"{item} {verb} on {date:%Y-%m-%d at %H:%M} UTC; replace it"
        for ca in self._unlisted[:1]:
            yield "certificate", f"{self._describe_unlisted(ca)}; append one"


def _has_list(ca: x509.Certificate, lists: Sequence[x509.CertificateRevocationList]) -> bool:
    key: Any = ca.public_key()
    return any(each.issuer == ca.subject and each.is_signature_valid(key) for each in lists)


def _digest(items: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b" ".join(sorted({*items}))).digest()

"""Creation and parsing of certificates and revocation lists with ``cryptography``.

The certificates have the extensions that RFC 5280 and strict verifiers require: key identifiers,
critical basic constraints, and key usages. Times are Unix times in seconds.
"""

import datetime
import ipaddress
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes as Key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftcache.runtime import tls

DAY_S: Final = 86_400
BACKDATED_S: Final = 3600
"""How far certificates are backdated, to tolerate hosts whose clocks are behind."""
_PEM: Final = serialization.Encoding.PEM

CertificateId = tuple[x509.Name, int]
"""An issuer and a serial number."""


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: Key

    @classmethod
    def from_pem(cls, certificate: bytes, key: bytes) -> KeyPair:
        """Load a certificate and its private key from PEM.

        Raises:
            ValueError: Either is malformed, the key is encrypted, or the two do not match.
        """
        try:
            private = cast(Key, serialization.load_pem_private_key(key, None))
        except TypeError:
            raise ValueError("the private key is encrypted") from None
        found = x509.load_pem_x509_certificate(certificate)
        if found.public_key() != private.public_key():
            raise ValueError("the private key does not match the certificate")
        return cls(found, private)

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(_PEM)

    @property
    def key_pem(self) -> bytes:
        """The unencrypted private key in PKCS #8 PEM format."""
        form = serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(_PEM, form, serialization.NoEncryption())


def create_ca(name: str, now: float, days: float, key: Key | None = None) -> KeyPair:
    """Create a self-signed CA. ``key`` defaults to a new P-256 key."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    builder = (
        _base_builder(name, key, now, days)
        .issuer_name(_subject(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(ca=True), critical=True)
    )
    return KeyPair(builder.sign(key, _digest(key)), key)


def issue(
    ca: KeyPair,
    name: str,
    now: float,
    days: float,
    hosts: Iterable[str] = (),
    key: Key | None = None,
) -> KeyPair:
    """Issue a certificate with the common name ``name``, signed by ``ca``.

    Without ``hosts``, it is a client certificate. With ``hosts`` (DNS names or IP addresses), it is
    a node certificate that is valid for both server and client authentication.
    """
    key = key or ec.generate_private_key(ec.SECP256R1())
    alternative_names = [_host(host) for host in dict.fromkeys(hosts)]
    usages = [ExtendedKeyUsageOID.SERVER_AUTH] if alternative_names else []
    builder = (
        _base_builder(name, key, now, days)
        .issuer_name(ca.certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(ca=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([*usages, ExtendedKeyUsageOID.CLIENT_AUTH]), False)
        .add_extension(_key_identifier(ca), critical=False)
    )
    if alternative_names:
        builder = builder.add_extension(
            x509.SubjectAlternativeName(alternative_names), critical=False
        )
    return KeyPair(builder.sign(ca.key, _digest(ca.key)), key)


def revocation_list(
    ca: KeyPair, now: float, serials: Iterable[int] = (), previous: bytes | None = None
) -> bytes:
    """Create a PEM revocation list of ``serials`` and the certificates on the list ``previous``.

    The list expires only when the CA does, because verifiers reject every certificate once its
    revocation list has expired.
    """
    revoked = {}
    number = 1
    if previous is not None:
        previous_list = x509.load_pem_x509_crl(previous)
        revoked = {each.serial_number: each for each in previous_list}
        number += previous_list.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
    for serial in serials:
        revoked.setdefault(serial, x509.RevokedCertificateBuilder(serial, _date(now)).build())
    builder = (
        x509.CertificateRevocationListBuilder(revoked_certificates=[*revoked.values()])
        .issuer_name(ca.certificate.subject)
        .last_update(_date(now - BACKDATED_S))
        .next_update(ca.certificate.not_valid_after_utc)
        .add_extension(x509.CRLNumber(number), critical=False)
        .add_extension(_key_identifier(ca), critical=False)
    )
    return builder.sign(ca.key, _digest(ca.key)).public_bytes(_PEM)


def parse(pem: bytes | None) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(pem) if pem else []


def revoked_by(crl: bytes | None) -> frozenset[CertificateId]:
    lists = ((each.issuer, each) for each in parse_lists(crl))
    return frozenset((issuer, entry.serial_number) for issuer, each in lists for entry in each)


def verified_chain(session: ssl.SSLObject) -> list[CertificateId]:
    """Return the peer's certificate and, unless the session was resumed, its CAs.

    Raises:
        ValueError: A certificate is malformed.
    """
    leaf = session.getpeercert(binary_form=True) or b""
    cas = session.get_verified_chain()[1:]
    chain = map(x509.load_der_x509_certificate, [leaf, *cas])
    return [(certificate.issuer, certificate.serial_number) for certificate in chain]


def parse_lists(crl: bytes | None) -> list[x509.CertificateRevocationList]:
    return [*map(x509.load_pem_x509_crl, tls.revocation_lists_in(crl))] if crl else []


def _base_builder(name: str, key: Key, now: float, days: float) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_date(now - BACKDATED_S))
        .not_valid_after(_date(now + days * DAY_S))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _usage(*, ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )


def _key_identifier(ca: KeyPair) -> x509.AuthorityKeyIdentifier:
    return x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key())


def _digest(key: Key) -> hashes.SHA256 | None:
    return None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()


def _date(time: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(time, datetime.UTC)

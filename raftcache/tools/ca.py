"""A file-based certificate authority that issues node and client certificates."""

import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

lazy from cryptography import x509
lazy from cryptography.exceptions import InvalidSignature

from raftcache.tools.errors import CommandError
lazy from raftcache.runtime import certificates
lazy from raftcache.runtime.certificates import KeyPair

CA_DAYS: Final = 3650
CERT_DAYS: Final = 365
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}"
_HOST: Final = r"(\*\.)?[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*|([0-9A-Fa-f]*:){2,}[0-9A-Fa-f.]*"


class CertsError(CommandError):
    """A certificate operation failed. The message is suitable for display to the user."""


class CaDirectory:
    """A directory that holds the files of a certificate authority.

    The directory contains ``ca.crt``, ``ca.key``, the revocation list ``ca.crl``, and ``NAME.crt``
    and ``NAME.key`` for each node and client. The ``issued`` subdirectory keeps a copy of every
    certificate, so that replaced certificates can still be revoked. Methods raise ``CertsError`` or
    ``OSError``.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca = path / "ca.crt"
        self.crl = path / "ca.crl"

    def files(self, name: str) -> tuple[Path, Path]:
        """Return the paths of the certificate and the private key for ``name``."""
        return self.path / f"{name}.crt", self.path / f"{name}.key"

    def client_environment(self, name: str) -> dict[str, str]:
        """Return the environment variables that make the CLI use the certificate ``name``."""
        files = zip(("CA", "CERT", "KEY"), (self.ca, *self.files(name)), strict=True)
        return {f"RAFTCACHE_TLS_{kind}_FILE": str(file) for kind, file in files}

    def init(self, days: int = CA_DAYS) -> None:
        """Create the CA certificate, its private key and an empty revocation list."""
        if existing := [file for file in self.files("ca") if file.exists()]:
            raise CertsError(
                f"{existing[0]} already exists; use a different --dir to create another CA"
            )
        self.path.mkdir(parents=True, exist_ok=True)
        # Make the name unique: verifiers identify a CA by name, and both the old and the new CA are
        # trusted during rotation.
        ca = certificates.create_ca(f"raftcache CA {os.urandom(4).hex()}", time.time(), days)
        self._store("ca", ca)
        _write(self.crl, certificates.revocation_list(ca, time.time()), 0o644)

    def issue(
        self, name: str, *, node: bool, hosts: Sequence[str] = (), days: int = CERT_DAYS
    ) -> tuple[Path, Path]:
        """Issue or replace the certificate and private key for ``name``, and return their paths.

        A node certificate is valid for ``name``, ``hosts`` and the loopback addresses.
        """
        if not re.fullmatch(_NAME, name) or name.lower() == "ca":
            raise CertsError(
                f"invalid name {name!r}: use up to 63 letters, digits and ._@- ('ca' is reserved)"
            )
        names = [name, *hosts, *LOOPBACK] if node else []
        if invalid := [host for host in names if not re.fullmatch(_HOST, host)]:
            raise CertsError(f"{invalid[0]!r} is not a valid host name or IP address")
        if not node and self.hosts(name):
            raise CertsError(
                f"{self.files(name)[0]} is a node certificate; choose a different client name"
            )
        key_pair = certificates.issue(self._load_authority(), name, time.time(), days, names)
        copy = self.path / "issued" / name / f"{key_pair.certificate.serial_number:x}.crt"
        copy.parent.mkdir(parents=True, exist_ok=True)
        _write(copy, key_pair.certificate_pem, 0o644)
        self._store(name, key_pair)
        return self.files(name)

    def hosts(self, name: str) -> list[str]:
        """Return the subject alternative names in the current certificate for ``name``, if any."""
        try:
            found = x509.load_pem_x509_certificate(self.files(name)[0].read_bytes())
            names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        except FileNotFoundError, ValueError, x509.ExtensionNotFound:
            return []
        return [str(each.value) for each in names.value]

    def revoke(self, name: str) -> int:
        """Revoke every certificate issued for ``name`` and return the number revoked.

        ``name`` may also be the path of a single certificate file.
        """
        ca = self._load_authority()
        files = [*(self.path / "issued" / name).glob("*.crt")] if "/" not in name else []
        if not files and not Path(name).is_file():
            raise CertsError(f"no certificate has been issued for {name} in {self.path}")
        serials = []
        for file in files or [Path(name)]:
            try:
                found = x509.load_pem_x509_certificate(file.read_bytes())
                found.verify_directly_issued_by(ca.certificate)
            except ValueError, InvalidSignature:
                raise CertsError(f"{file} is not a certificate issued by {self.ca}") from None
            serials.append(found.serial_number)
        try:
            crl = certificates.revocation_list(ca, time.time(), serials, self.crl.read_bytes())
        except ValueError, x509.ExtensionNotFound:
            raise CertsError(f"{self.crl} is not a revocation list created by raftcache") from None
        _write(self.crl, crl, 0o644)
        return len(serials)

    def _load_authority(self) -> KeyPair:
        try:
            return KeyPair.from_pem(*(file.read_bytes() for file in self.files("ca")))
        except FileNotFoundError as error:
            missing = f"{error.filename} does not exist"
            raise CertsError(
                f"{missing}; create a CA with `raftcache certs init`, or select one with --dir"
            ) from None
        except ValueError as error:
            raise CertsError(f"cannot load the CA in {self.path}: {error}") from None

    def _store(self, name: str, key_pair: KeyPair) -> None:
        certificate, key = self.files(name)
        _write(key, key_pair.key_pem, 0o600)
        _write(certificate, key_pair.certificate_pem, 0o644)


def _write(path: Path, content: bytes, mode: int) -> None:
    """Replace ``path`` atomically, because a running node may be reading it."""
    new = path.with_name(f".{path.name}.new")
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
    new.replace(path)

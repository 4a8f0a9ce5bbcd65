"""A certificate authority in a directory, which issues node and client certificates."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftcache.runtime.certificates import KeyPair

CA_DAYS: Final = 3650
DAYS: Final = 365
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}"
_HOST: Final = r"(\*\.)?[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*|([0-9A-Fa-f]*:){2,}[0-9A-Fa-f.]*"


class CertsError(Exception):
    """The message says what cannot be done, and why."""


class Directory:
    """The files of a CA: ``ca.crt``, ``ca.key``, its revocation list ``ca.crl``, ``NAME.crt`` and
    ``NAME.key`` for each node and client, and in ``issued`` a copy of every certificate, so that
    those that were replaced can be revoked. Methods raise ``CertsError`` and ``OSError``."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.ca, self.crl = path / "ca.crt", path / "ca.crl"

    def files(self, name: str) -> tuple[Path, Path]:
        """The certificate and the key of ``name``."""
        return self.path / f"{name}.crt", self.path / f"{name}.key"

    def variables(self, name: str) -> dict[str, str]:
        """The environment in which commands of ``raftcache`` are the client ``name``."""
        files = zip(("CA", "CERT", "KEY"), (self.ca, *self.files(name)), strict=True)
        return {f"RAFTCACHE_TLS_{kind}_FILE": str(file) for kind, file in files}

    def init(self, days: int = CA_DAYS) -> None:
        """Make the CA."""
        from raftcache.runtime import certificates

        if there := [file for file in self.files("ca") if file.exists()]:
            raise CertsError(f"{there[0]} is there already; for another CA name another --dir")
        self.path.mkdir(parents=True, exist_ok=True)
        # Verifiers tell CAs apart by their names, and two are trusted while one replaces the other.
        ca = certificates.authority(f"raftcache CA {os.urandom(4).hex()}", time.time(), days)
        self._store("ca", ca)
        _write(self.crl, certificates.revocation_list(ca, time.time()), 0o644)

    def issue(
        self, name: str, *, node: bool, hosts: Sequence[str] = (), days: int = DAYS
    ) -> tuple[Path, Path]:
        """Make a certificate and a key, in place of earlier ones, and return their ``files``. A
        node's is for its name, ``hosts``, and the loopback addresses."""
        from raftcache.runtime import certificates

        if not re.fullmatch(_NAME, name) or name.lower() == "ca":
            raise CertsError(f"{name!r}: a name is up to 63 letters, digits and ._@-, but not ca")
        names = [name, *hosts, *LOOPBACK] if node else []
        if wrong := [host for host in names if not re.fullmatch(_HOST, host)]:
            raise CertsError(f"{wrong[0]!r} is neither a host name nor an IP address")
        if not node and self.hosts(name):
            raise CertsError(f"{self.files(name)[0]} is a node's; give the client another name")
        made = certificates.issue(self._authority(), name, time.time(), days, names)
        copy = self.path / "issued" / name / f"{made.certificate.serial_number:x}.crt"
        copy.parent.mkdir(parents=True, exist_ok=True)
        _write(copy, made.certificate_pem, 0o644)
        self._store(name, made)
        return self.files(name)

    def hosts(self, name: str) -> list[str]:
        """The names and addresses in the present certificate of ``name``, if it has one."""
        from cryptography import x509

        try:
            found = x509.load_pem_x509_certificate(self.files(name)[0].read_bytes())
            names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        except (FileNotFoundError, ValueError, x509.ExtensionNotFound):
            return []
        return [str(each.value) for each in names.value]

    def revoke(self, name: str) -> int:
        """Revoke all certificates made for ``name`` so far, or the one in the file ``name``.
        Returns how many these are."""
        from cryptography import x509
        from cryptography.exceptions import InvalidSignature

        from raftcache.runtime import certificates

        ca = self._authority()
        files = [*(self.path / "issued" / name).glob("*.crt")] if "/" not in name else []
        if not files and not Path(name).is_file():
            raise CertsError(f"no certificate was made for {name} in {self.path}")
        serials = []
        for file in files or [Path(name)]:
            try:
                found = x509.load_pem_x509_certificate(file.read_bytes())
                found.verify_directly_issued_by(ca.certificate)
            except (ValueError, InvalidSignature):
                raise CertsError(f"{file} is no certificate from {self.ca}") from None
            serials.append(found.serial_number)
        try:
            made = certificates.revocation_list(ca, time.time(), serials, self.crl.read_bytes())
        except (ValueError, x509.ExtensionNotFound):
            raise CertsError(f"{self.crl} is no revocation list of raftcache's") from None
        _write(self.crl, made, 0o644)
        return len(serials)

    def _authority(self) -> KeyPair:
        from raftcache.runtime.certificates import KeyPair

        try:
            return KeyPair.from_pem(*(file.read_bytes() for file in self.files("ca")))
        except FileNotFoundError as error:
            missing = f"there is no {error.filename}"
            raise CertsError(
                f"{missing}: `raftcache certs init` makes a CA; --dir names another place"
            ) from None
        except ValueError as error:
            raise CertsError(f"the CA in {self.path} cannot be used: {error}") from None

    def _store(self, name: str, made: KeyPair) -> None:
        certificate, key = self.files(name)
        _write(key, made.key_pem, 0o600)
        _write(certificate, made.certificate_pem, 0o644)


def _write(path: Path, content: bytes, mode: int) -> None:
    """Replace a file at once: a node may be looking at it."""
    new = path.with_name(f".{path.name}.new")
    new.unlink(missing_ok=True)
    with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
    new.replace(path)

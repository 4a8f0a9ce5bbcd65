"""Loading and reloading of the secrets and certificates used for peer authentication."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from raftcache.config import Settings
from raftcache.config.schema import MIN_SECRET_LENGTH
from raftcache.credential_format import parse_credentials
from raftcache.raft.transport.secure_stream import PeerAuthError, check_certificate
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import Contents, WatchedFiles, check_last_line, lines
from raftcache.runtime.mutual_tls import Credentials, Tls, read_certificate
from raftcache.runtime.tls import verify

FILE_SETTINGS: Final = (
    "secret_file",
    "peer_cert_file",
    "peer_key_file",
    "peer_ca_file",
    "peer_crl_file",
)

_log = structlog.get_logger()


class NodeCredentials:
    """This node's peer credentials, reloaded when their files change.

    Raises:
        UnusableFileError: The files cannot be loaded initially.
    """

    def __init__(
        self, runtime: Runtime, settings: Settings, on_change: Callable[[Tls], object]
    ) -> None:
        self._runtime, self._settings = runtime, settings
        self._secrets = tuple(parse_credentials(settings.secret))
        # Use a random secret. Otherwise any node could join and read all keys.
        if settings.requires_auth and not settings.authenticates_peers:
            self._secrets = (runtime.random.randbytes(32),)
        paths = [getattr(settings, name) for name in FILE_SETTINGS]
        self._setting_names = ", ".join(name for name in FILE_SETTINGS if getattr(settings, name))
        self._watcher = WatchedFiles(
            runtime,
            self._setting_names,
            paths,
            self._load,
            on_change,
            settings.reload_interval,
            check_change=self._check_change,
        )
        self.stop = self._watcher.stop

    @property
    def tls(self) -> Tls:
        """TLS configuration built from the last valid credentials."""
        return self._watcher.value

    def expires_at(self) -> float:
        """Return the expiration time of the certificate in ``peer_cert_file``, as Unix time."""
        assert self.tls.own is not None
        return self.tls.own.expires

    def start(self) -> None:
        if self._setting_names:
            self._watcher.start()

    def _check_change(self, old: Contents, new: Contents) -> None:
        check_last_line(old, new)
        _, cert, key, ca, _ = new
        if cert and cert != old[1]:
            check_renewal(self._settings.node, cert, key, ca)

    def _load(self, secret_file: bytes | None, *peer_files: bytes | None) -> Tls:
        if b"" in peer_files:
            raise ValueError(f"{FILE_SETTINGS[1 + peer_files.index(b'')]} is empty")
        secrets = self._secrets if secret_file is None else tuple(lines(secret_file))
        if any(len(each) < MIN_SECRET_LENGTH for each in secrets):
            raise ValueError(f"each secret must have at least {MIN_SECRET_LENGTH} characters")
        credentials = Credentials(secrets, *(each or b"" for each in peer_files))
        tls = self._runtime.tls(credentials, self._settings.cluster, self._settings.node)
        if tls.own is not None:
            try:
                check_certificate(tls.own, self._settings.node)
                if tls.own.expires < self._runtime.wall():
                    raise PeerAuthError("certificate has expired")
            except PeerAuthError as error:
                _log.error("peers will reject this node's certificate", reason=str(error))
        return tls


def check_renewal(node: str, cert: bytes, key: bytes | None, ca: bytes | None) -> None:
    """Raise ``ValueError`` unless ``cert`` is valid now, and ``ca`` issued it for ``node``.

    This uses OpenSSL, so a simulated node cannot reload a certificate.
    """
    verify(cert, key, ca)
    try:
        check_certificate(read_certificate(cert), node)
    except PeerAuthError as error:
        raise ValueError(str(error)) from None

"""The secrets and certificates by which this node knows the others, from its settings and files."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import structlog

from raftcache.config import Settings
from raftcache.config.schema import MIN_SECRET_LENGTH
from raftcache.raft.transport.secure_stream import RefusedError, check_certificate
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import Watched, check_last_line, lines
from raftcache.runtime.mutual_tls import Credentials, Tls

FILES: Final = ("secret_file", "peer_cert_file", "peer_key_file", "peer_ca_file", "peer_crl_file")

_log = structlog.get_logger()


class NodeCredentials:
    """``tls`` is made of the files as they were last usable; ``on_change`` gets each later one. The
    constructor raises ``UnusableFileError``."""

    def __init__(
        self, runtime: Runtime, settings: Settings, on_change: Callable[[Tls], object]
    ) -> None:
        self._runtime, self._settings = runtime, settings
        self._secrets = (settings.secret.encode(),) if settings.secret else ()
        if settings.has_logins and not settings.knows_peers:  # else who joins would get all keys
            self._secrets = (runtime.random.randbytes(32),)
        paths = [getattr(settings, name) for name in FILES]
        self._given = ", ".join(name for name in FILES if getattr(settings, name))
        self._watched = Watched(
            runtime,
            self._given,
            paths,
            self._load,
            on_change,
            settings.reload_interval,
            check_change=check_last_line,
        )
        self.stop = self._watched.stop

    @property
    def tls(self) -> Tls:
        return self._watched.value

    def expires(self) -> float:
        """When the certificate in ``peer_cert_file`` does, in Unix time."""
        assert self.tls.own is not None
        return self.tls.own.expires

    def start(self) -> None:
        """Look at the files from now on, if there are any."""
        if self._given:
            self._watched.start()

    def _load(self, secret_file: bytes | None, *peer_files: bytes | None) -> Tls:
        if b"" in peer_files:
            raise ValueError(f"{FILES[1 + peer_files.index(b'')]} is empty")
        secrets = self._secrets if secret_file is None else tuple(lines(secret_file))
        if any(len(each) < MIN_SECRET_LENGTH for each in secrets):
            raise ValueError(f"each secret should have at least {MIN_SECRET_LENGTH} characters")
        credentials = Credentials(secrets, *(each or b"" for each in peer_files))
        tls = self._runtime.tls(credentials, self._settings.cluster, self._settings.node)
        if tls.own is not None:
            try:
                check_certificate(tls.own, self._settings.node)
                if tls.own.expires < self._runtime.wall():
                    raise RefusedError("its certificate has expired")
            except RefusedError as error:
                _log.error("other nodes will refuse this one", reason=str(error))
        return tls

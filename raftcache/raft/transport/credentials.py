"""Loading and reloading of the secrets and certificates used for peer authentication."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

from raftcache.common.credential_format import parse_credentials, significant_lines
from raftcache.config import Settings
from raftcache.config.schema import MIN_SECRET_LENGTH
from raftcache.runtime.effects import Runtime
from raftcache.runtime.file_watcher import Problem, WatchedFiles, check_last_line, read_credentials
from raftcache.runtime.mutual_tls import Credentials, Tls
lazy from raftcache.runtime.tls_files import TlsFiles

type _Files = TlsFiles

FILE_SETTINGS: Final = (
    "secret_file",
    "peer_cert_file",
    "peer_key_file",
    "peer_ca_file",
    "peer_crl_file",
)


class _Loaded(NamedTuple):
    tls: Tls
    files: _Files | None


class NodeCredentials:
    """This node's peer credentials, reloaded when their files change.

    Raises:
        UnusableFileError: The files cannot be loaded initially.
    """

    def __init__(
        self, runtime: Runtime, settings: Settings, on_change: Callable[[Tls], object]
    ) -> None:
        self._runtime = runtime
        self._settings = settings
        self._secrets = tuple(parse_credentials(settings.secret))
        # Use a random secret. Otherwise any node could join and read all keys.
        if settings.requires_auth and not settings.authenticates_peers:
            self._secrets = (runtime.random.randbytes(32),)
        paths = [getattr(settings, name) for name in FILE_SETTINGS]
        self._setting_names = ", ".join(name for name in FILE_SETTINGS if getattr(settings, name))
        self.watched = WatchedFiles(
            runtime,
            self._setting_names,
            paths,
            self._load,
            lambda loaded: on_change(loaded.tls),
            settings.reload_interval,
            check_change=partial(check_last_line, settings.secret_file),
            check_value=self._check,
            parts=((4,), (0,), (3,), (1, 2)),
        )
        self.stop = self.watched.stop

    @property
    def tls(self) -> Tls:
        """TLS configuration built from the last valid credentials."""
        return self.watched.value.tls

    def fingerprints(self) -> dict[str, bytes]:
        """Return the values that all members should share (see ``cluster.warnings``)."""
        files = self.watched.value.files
        secrets = len({*self.tls.credentials.secrets})
        return {
            "the number of cluster secrets": b"%d" % secrets,
            "peer_allowed_names": repr(sorted(self._settings.peer_allowed_names)).encode(),
            **(files.fingerprints if files else {"peer_ca_file": b""}),
        }

    def problems(self) -> Iterator[Problem]:
        yield from self.watched.problems()
        if files := self.watched.value.files:
            yield from files.problems(self._runtime.wall())

    def start(self) -> None:
        if self._setting_names:
            self.watched.start()

    def _check(self, old: _Loaded, new: _Loaded) -> None:
        if old.files and new.files:
            new.files.check_replaces(old.files, self._runtime.wall())

    def _load(self, secret_file: bytes | None, *peer_files: bytes | None) -> _Loaded:
        if b"" in peer_files:
            raise ValueError(f"{FILE_SETTINGS[1 + peer_files.index(b'')]} is empty")
        secrets = self._secrets
        if secret_file is not None:
            path = self._settings.secret_file
            secrets = tuple(read_credentials(path, secret_file))
            for place, line in significant_lines(secret_file, path):
                if len(line.encode()) < MIN_SECRET_LENGTH:
                    raise ValueError(
                        f"{place}: each secret must have at least {MIN_SECRET_LENGTH} characters"
                    )
        credentials = Credentials(secrets, *(each or b"" for each in peer_files))
        tls = self._runtime.tls(credentials, self._settings.cluster, self._settings.node)
        if not credentials.cert:
            return _Loaded(tls, None)
        files = credentials.cert, credentials.key, credentials.ca, credentials.crl
        return _Loaded(tls, TlsFiles(*files, peer=self._settings.node))

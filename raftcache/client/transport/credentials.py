"""The password and the TLS context of a client, which follow changes to their files."""

import binascii
import os
lazy import ssl

from raftcache.client.errors import log_warning
from raftcache.client.options import Options, getenv
from raftcache.client.transport.drivers import propagate_interruption
from raftcache.common.credential_format import (
    CredentialError,
    first_credential,
    first_credential_in_file,
)
lazy from raftcache.common.trust import enable_revocation


class Credentials:
    """The value of the ``Authorization`` header and, if ``secure`` is set, the TLS context."""

    def __init__(self, options: Options, *, secure: bool) -> None:
        self._user = options.get("user")
        password = options.get("password")
        files: dict[str, str | os.PathLike[str] | None] = {}
        if (token := options.get("token")) is not None:
            token = first_credential(token, "token") or ""
            if not token.isprintable():
                raise ValueError("token must not contain control characters.")
        elif password is None:
            self._user = self._user or getenv("USER")
            password = first_credential(getenv("PASSWORD"), "RAFTCACHE_PASSWORD")
            files["password"] = None if password else getenv("PASSWORD_FILE")
        self.authorization = self._basic(password) if token is None else b"Bearer " + token.encode()
        self.tls = options.get("tls")
        self._creates_context = self.tls is None and (secure or bool(options.get("ca_file")))
        if self._creates_context:
            files["ca"] = options.get("ca_file") or getenv("TLS_CA_FILE")
            files["crl"] = getenv("TLS_CRL_FILE")
            files["cert"] = options.get("cert_file")
            files["key"] = options.get("key_file")
            if not files["cert"]:
                files["cert"] = getenv("TLS_CERT_FILE")
                files["key"] = files["key"] or getenv("TLS_KEY_FILE")
            if options.get("key_file") and not files["cert"]:
                raise ValueError("key_file requires cert_file or RAFTCACHE_TLS_CERT_FILE.")
        self._files = {name: os.path.abspath(path) for name, path in files.items() if path}
        self._loaded: object = None
        self._reload_error = ""
        self._load()

    def reload(self) -> None:
        """Load the files if they have changed. If that fails, keep the previous content."""
        try:
            self._load()
            self._reload_error = ""
        except (OSError, CredentialError) as error:
            propagate_interruption(error)
            if self._reload_error != str(error):
                self._reload_error = str(error)
                log_warning("credentials reload failed: %s", error)

    def _load(self) -> None:
        state = [(x.st_ino, x.st_ctime_ns, x.st_size) for x in map(os.stat, self._files.values())]
        if state == self._loaded:
            return
        if path := self._files.get("password"):
            with open(path, "rb") as file:
                if password := first_credential_in_file(file.read(), path):
                    self.authorization = self._basic(password)
        if self._creates_context:
            self.tls = self._create_context()
        self._loaded = state

    def _basic(self, password: str | None) -> bytes:
        user = first_credential(self._user, "user")
        password = first_credential(password, "password")
        if not user and not password:
            return b""
        pair = f"{user or 'default'}:{password or ''}".encode("utf-8", "surrogateescape")
        return b"Basic " + binascii.b2a_base64(pair, newline=False)

    def _create_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # like curl, accept a non-root CA
        try:
            if path := self._files.get("ca"):
                context.load_verify_locations(path)
            else:
                context.set_default_verify_paths()
            if path := self._files.get("crl"):
                enable_revocation(context)
                context.load_verify_locations(path)
            if path := self._files.get("cert"):
                context.load_cert_chain(path, self._files.get("key"))
        except OSError as error:
            propagate_interruption(error)
            raise OSError(f"Cannot load {path} or its key: {error}") from None
        return context

"""The credentials and TLS files with which tests connect to a cluster that has given settings."""

import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from raftcache.common.credential_format import first_credential, first_credential_in_file
lazy from raftcache.runtime import tls
lazy from raftcache.server.acl.file import parse_users
lazy from raftcache.server.acl.passwords import digest_of
lazy from raftcache.server.acl.user import DEFAULT, DEFAULT_USER


class Login(NamedTuple):
    """A user and a password, which is empty if none is needed or known."""

    user: str
    password: str


def find_login(settings: Mapping[str, object]) -> Login:
    """Return the login of an administrator, preferably ``default``.

    Raises:
        OSError: A file cannot be read.
        ValueError: A file is invalid.
    """
    password = first_credential(str(settings.get("password") or ""), "password")
    if path := settings.get("password_file"):
        password = first_credential_in_file(Path(str(path)).read_bytes(), path)
    configured = Login("default", password or "")
    if path := settings.get("users_file"):
        return _find_in_users_file(Path(str(path)), configured)
    return configured


def _find_in_users_file(path: Path, configured: Login) -> Login:
    content = path.read_bytes()
    users = parse_users(content, str(path))
    plaintexts = {digest_of(x[1:]): os.fsdecode(x[1:]) for x in content.split() if x[:1] == b">"}
    users = {DEFAULT: DEFAULT_USER} | users if configured.password else users
    ranked = sorted(users.values(), key=lambda user: (not user.is_admin, user.name != DEFAULT))
    for user in (each for each in ranked if each.enabled):
        if user.name == DEFAULT and (configured.password or user.no_password):
            return configured
        for digest in user.passwords:
            if digest in plaintexts:
                return Login(os.fsdecode(user.name), plaintexts[digest])
    return configured


def tls_environment(settings: Mapping[str, object]) -> dict[str, str]:
    """Return the variables for a client of nodes that have their own ``tls_cert_file``, if any.

    The client trusts the nodes' certificate itself, because ``tls_ca_file`` need not be its issuer.
    It also presents that certificate if the nodes require one.
    """
    if not (cert := settings.get("tls_cert_file")):
        return {}
    environment = {"RAFTCACHE_TLS_CA_FILE": str(cert)}
    if settings.get("tls_auth_clients") == "yes":
        environment["RAFTCACHE_TLS_CERT_FILE"] = str(cert)
        environment["RAFTCACHE_TLS_KEY_FILE"] = str(settings.get("tls_key_file") or cert)
    return environment


def tls_context(environment: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context for ``tls_environment``. The certificate need not name a loopback host."""
    paths = (environment.get(f"RAFTCACHE_TLS_{name}_FILE") for name in ("CA", "CERT", "KEY"))
    ca, cert, key = (Path(path).read_bytes() if path else None for path in paths)
    context = tls.context(server=False, ca=ca, cert=cert, key=key)
    context.check_hostname = False
    return context

"""A node's users, and authentication of its clients.

Users come from the Raft log (``cluster.metadata.users``), or from ``users_file`` if that is set.
The user ``default`` always exists, and the passwords in the node's settings belong to it.
"""

import asyncio
import base64
import enum
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from raftcache.common.credential_format import parse_credentials
from raftcache.server.acl.failures import FailureLog, network_of
from raftcache.server.acl.passwords import MAX_HTTP_WAIT_S, AuthAttempt, PasswordVerifier, digest_of
from raftcache.server.acl.rules import MAX_PASSWORD_BYTES, unpack_all
from raftcache.server.acl.user import DEFAULT, DEFAULT_USER, User
lazy from raftcache.cluster.metadata.users import UserStore
lazy from raftcache.cluster.service import Service
lazy from raftcache.server.acl.client import ClientInfo


class LoginFailure(enum.Enum):
    INVALID_CREDENTIALS = enum.auto()
    """The user does not exist or is disabled, or the password is incorrect."""
    BUSY = enum.auto()
    """The attempt was dropped from the password hashing queue."""
    UNAVAILABLE = enum.auto()
    """The credentials cannot be checked, because the node's user table may be out of date."""


class Login(NamedTuple):
    """A user, and the credentials with which a client has authenticated as that user."""

    user: User
    digest: bytes | None = None
    """The digest of the password, if the client sent one."""
    certificate_names: tuple[str, ...] = ()
    valid: bool = True
    """Whether the credentials are still accepted."""

    def covers(self, earlier: Login) -> bool:
        """Return whether the requests that were authorized under ``earlier`` may continue."""
        return self.user.covers(earlier.user) and (self.valid or not earlier.valid)


class Access(FailureLog):
    """Authenticates the clients of one node.

    Args:
        password: The password that the node's settings define for the user ``default``.
        failure_counts: Counters of failed authentication attempts, by protocol.
    """

    def __init__(
        self, password: str | None = None, failure_counts: dict[str, int] | None = None
    ) -> None:
        super().__init__(failure_counts)
        self.users: dict[bytes, User] = {}
        """Users by name. The passwords of ``default`` include those from the settings."""
        self.current = True
        """Whether ``users`` is known to match the cluster's replicated user table.

        While this is False, the node authorizes only administrative requests. It rejects all access
        to keys and channels.
        """
        self.check_lease: Callable[[], float] = lambda: math.inf
        """Returns the ``boottime`` at which the ACL lease expires.

        If the lease has already expired, it also clears ``current``.
        """
        self.listeners: list[Callable[[], None]] = []
        """Callbacks to run when ``users`` or ``current`` changes."""
        self.configured: Sequence[bytes] = ()
        """Digests of the passwords that the settings define for ``default``."""
        self.reload: Callable[[], Awaitable[None]] | None = None
        """Reloads ``users_file`` or raises ``ValueError``. None if there is no such file."""
        self._defined: Mapping[bytes, User] = {}
        self._by_certificate: dict[bytes, User] = {}
        self._store: UserStore | None = None
        self._verifier = PasswordVerifier(
            lambda function: asyncio.get_running_loop().run_in_executor(None, function)
        )
        self.set_passwords(parse_credentials(password))

    # -- user table

    def set_passwords(self, passwords: Iterable[bytes]) -> None:
        """Replace the passwords that the node's settings define for the user ``default``."""
        self.configured = [digest_of(each) for each in passwords]
        self.set_users(self._defined)

    def set_users(self, defined: Mapping[bytes, User]) -> None:
        """Replace the user table and notify the listeners."""
        default = self._with_settings(defined.get(DEFAULT, DEFAULT_USER))
        self._defined = defined
        self.users = {**defined, DEFAULT: default}
        enabled = [user for _, user in sorted(self.users.items(), reverse=True) if user.enabled]
        self._by_certificate = {name: user for user in enabled for name in user.certificates}
        self._verifier.keep_only(each for user in enabled for each in user.passwords)
        for listener in self.listeners:
            listener()

    def latest(self, login: Login) -> Login:
        """Return ``login`` under the current table. A deleted user has no permissions."""
        user = self.users.get(login.user.name)
        if user is None or user.identity != login.user.identity:
            user = User(login.user.name)
        if login.digest is None:
            valid = self.implicit_user(login.certificate_names) is user
        else:
            matches = self._verifier.check_cached(login.digest, user.passwords)
            valid = user.enabled and (user.no_password or bool(matches))
        return login._replace(user=user, valid=valid)

    def _with_settings(self, default: User) -> User:
        if not default.configured:
            return default
        passwords = (*dict.fromkeys((*self.configured, *default.passwords)),)
        return replace(default, passwords=passwords, no_password=not passwords)

    def would_disable_auth(self, default: User) -> bool:
        """Return whether using ``default`` as the default user would turn authentication off."""
        default = self._with_settings(default)
        return self.requires_auth and default.enabled and default.no_password

    def attach(self, service: Service, *, from_log: bool) -> None:
        """Hash passwords in the node's threads and, if ``from_log``, follow its user table."""
        self._verifier.in_thread = service.runtime.in_thread
        if from_log:
            self._store = service.users
            self.check_lease = self._store.check_lease
            self._store.on_change = self._load_from_log
            self._load_from_log()

    def _load_from_log(self) -> None:
        assert self._store is not None
        self.current = self._store.current
        self.set_users(unpack_all(self._store.table.value))

    def wait_until_current(
        self, accesses_data: bool, deadline: float, resume: Callable[[], None]
    ) -> bool:
        """Call ``resume`` once this node's user table is up to date, or the wait times out.

        Args:
            accesses_data: Whether the request uses keys or channels. Such a request waits until
                ``deadline``. Other requests wait only until the end of a grace period, which begins
                when the node starts or its table becomes outdated.
            deadline: Time at which the request times out, on the monotonic clock.

        Returns:
            True if the request must wait. If False, ``resume`` is never called.
        """
        if (store := self._store) is None:
            return False
        return store.when_current(deadline if accesses_data else store.starting_until, resume)

    @property
    def requires_auth(self) -> bool:
        default = self.users[DEFAULT]
        return not (default.enabled and default.no_password)

    @property
    def has_logins(self) -> bool:
        return self.requires_auth or len(self.users) > 1

    # -- authentication

    def implicit_user(self, certificate_names: Iterable[str] = ()) -> User | None:
        """Return the user of a client that has sent no password, or None if it needs one."""
        for name in certificate_names:
            if (user := self._by_certificate.get(name.encode())) is not None:
                return user
        return None if self.requires_auth else self.users[DEFAULT]

    def credentials(self, authorization: bytes) -> tuple[bytes, bytes] | None:
        """Parse an HTTP ``Authorization`` header value into a user name and password.

        The schemes are ``Basic`` (RFC 7617) and ``Bearer NAME:PASSWORD``. A missing name means
        ``default``. Return None if the value contains no credentials.
        """
        scheme, _, token = authorization.partition(b" ")
        if scheme.lower() == b"bearer":
            name, colon, password = token.partition(b":")
            # A token with a colon can be the password of ``default`` only if that user has one.
            has_name = name in self.users or (name and not self.requires_auth)
            return (name, password) if colon and has_name else (DEFAULT, token)
        try:
            name, colon, password = base64.b64decode(token, validate=True).partition(b":")
        except ValueError:
            return None
        return (name or DEFAULT, password) if colon and scheme.lower() == b"basic" else None

    def ignores(self, authorization: bytes) -> bool:
        """Return whether to treat a request as if it had no ``Authorization`` header.

        On a cluster without logins, the header may be meant for a proxy. It is still checked if it
        names another user and the user table is current, because that user may have been deleted.
        """
        if self.has_logins:
            return False
        name, _ = self.credentials(authorization) or (DEFAULT, b"")
        return name == DEFAULT or not self.current

    def check_credentials(self, name: bytes, password: bytes) -> User | LoginFailure | None:
        """Check credentials without blocking. Passwords are compared in constant time.

        Returns:
            The user, the reason for the failure, or None if an scrypt hash must be computed first.
        """
        user = self.users.get(name)
        if not self.current and not (user and user.is_admin):
            return LoginFailure.UNAVAILABLE
        if user is None or not user.enabled:
            return LoginFailure.INVALID_CREDENTIALS
        valid = user.no_password or self._verifier.check_cached(digest_of(password), user.passwords)
        if valid is None and len(password) <= MAX_PASSWORD_BYTES:  # the hashing queue retains it
            return None
        return user if valid else LoginFailure.INVALID_CREDENTIALS

    def log_in(
        self,
        name: bytes,
        password: bytes,
        connection: ClientInfo,
        done: Callable[[User | LoginFailure], None],
    ) -> None:
        """Authenticate a client and call ``done`` with the result, possibly before returning."""
        if (result := self.check_credentials(name, password)) is not None:
            done(result)
            return
        wait_s = MAX_HTTP_WAIT_S if connection.front_end == "http" else math.inf
        attempt = AuthAttempt(
            digest_of(password),
            self.users[name].passwords,
            lambda: connection.transport is not None,
            # Check against the current user table: the password may have been removed meanwhile.
            lambda: done(self.check_credentials(name, password) or LoginFailure.BUSY),
            asyncio.get_running_loop().time() + wait_s,
        )
        self._verifier.add((network_of(connection.host), name), attempt)

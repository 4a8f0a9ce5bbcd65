"""The login state of one client connection."""

from raftcache.server.acl import Access, Login, User
from raftcache.server.acl.passwords import digest_of


class ClientIdentity:
    """A client's ACL user, and the logins that authorized its requests in progress."""

    __slots__ = ("_access", "_confirmed", "_logged_in", "certificate_names", "logins", "user")

    def __init__(self, access: Access) -> None:
        self._access = access
        self.certificate_names: tuple[str, ...] = ()
        """The names in the client's verified certificate, if it presented one."""
        self.user: User | None = None
        """None if the client has yet to authenticate."""
        self.logins: list[Login] = []
        """The logins of the requests in progress, latest last. A pipeline can switch users."""
        self._logged_in = False
        """Whether the client has authenticated with a password."""
        self._confirmed = False
        """Whether ``user`` is known to come from an up-to-date copy of the cluster's user table."""

    @property
    def authenticated(self) -> bool:
        """Whether the client has authenticated or does not need to."""
        return self.user is not None

    @property
    def is_provisional(self) -> bool:
        """Whether ``user`` is the implicit user of a table that may have been outdated."""
        return not (self._confirmed or self._logged_in)

    def log_in(self, user: User | None, password: bytes | None, *, busy: bool) -> None:
        """Set the user. If the client is ``busy``, its earlier logins are still in use."""
        self.user = user
        self._logged_in = True
        self._confirmed = self._access.current
        if not busy:
            self.logins.clear()
        if user is not None:
            digest = None if password is None else digest_of(password)
            self.logins.append(Login(user, digest, self.certificate_names))

    def log_out(self, *, busy: bool) -> None:
        """Revert to ``Access.implicit_user``."""
        self.log_in(self._access.implicit_user(self.certificate_names), None, busy=busy)
        self._logged_in = False

    def adopt(self, other: ClientIdentity) -> None:
        """Act with the user and the current credentials of ``other``."""
        self.user = other.user
        self.logins = other.logins[-1:]
        self._logged_in = True
        self._confirmed = self._access.current

    def forget_earlier_logins(self) -> None:
        del self.logins[:-1]

    def update_logins(self) -> bool:
        """Apply a change of the users or the ACL lease. Return whether the logins still suffice."""
        earlier = self.logins
        self.logins = [self._access.latest(login) for login in earlier]
        lease_expired = self._confirmed and not self._access.current
        return not lease_expired and all(map(Login.covers, self.logins, earlier))

    def update_user(self) -> bool:
        """Apply a change of the users to ``user``, and return whether the client may continue.

        It may not if its user was deleted, or if it authenticated against a possibly outdated table
        and the user's definition has since changed.
        """
        previous = self.user
        if previous is None:
            return True
        user = self._access.users.get(previous.name)
        if user and user.identity == previous.identity and (self._confirmed or user == previous):
            self.user = user
            self._confirmed = self._confirmed or self._access.current
            return True
        self.drop_permissions()
        return False

    def follow_login(self) -> None:
        """Take the user from the updated login, for a client that authenticates each request."""
        if self.user is not None:
            self.user = self.logins[-1].user

    def drop_permissions(self) -> None:
        """Keep only the user's name, for the requests in flight."""
        assert self.user is not None
        self.user = User(self.user.name)

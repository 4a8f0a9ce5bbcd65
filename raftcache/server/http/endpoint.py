"""Endpoints, each declared once, at its handler: from that come its route, the rights that it
needs, the parameters of its query, its name in metrics, and its part of the OpenAPI document."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, get_type_hints

from raftcache.server.acl import ALL_DATABASES, Need
from raftcache.server.acl.categories import CATEGORIES_OF
from raftcache.server.http.problems import Kind, ProblemError
from raftcache.server.http.query import Query
from raftcache.server.http.replies import Reply
from raftcache.server.permissions import needs_on

Json = dict[str, Any]
Handler = Callable[..., Awaitable[Reply]]
"""Gets the request and its query."""

_ABOUT_KEYS: Final = tuple(
    f"/v1/{name}" for name in ("keys", "batch", "commands", "flush", "backups", "restore")
)
CACHE: Final[Json] = {"Cache-Control": {"schema": {"type": "string"}}}
"""That header field, for ``Content``."""
ITS_PARTS: Final = ""
"""``Endpoint.counts_as`` where the body has commands, each of which the handler has checked."""


class Content(NamedTuple):
    """A body. ``of``: the type that JSON is made from, or a media type; ``None``: it is empty."""

    of: Any = None
    description: str = ""
    """Left out: the summary of the endpoint."""
    headers: Json = {}  # noqa: RUF012 (nobody changes it)
    """Header fields of the reply, as in OpenAPI."""


@dataclass(slots=True)
class Endpoint:
    """One method of a path, which may have one parameter: ``/v1/keys/{key}/incr``. The docstring of
    ``handler`` is the summary, and the type of its ``query`` has the parameters."""

    operation_id: str
    method: str
    path: str
    handler: Handler
    counts_as: str | None
    """The command of Redis to which the user needs the right, on the ``{key}`` in the path if there
    is one. ``None``: everybody is answered, without a login."""
    answers: Mapping[int, Content]
    """By status, those that are no ``problems``."""
    problems: Sequence[Kind] = ()
    """Those that not every request may have."""
    fields: Sequence[Json] = ()
    """Header fields that mean something, as in OpenAPI."""
    body: Content | None = None
    all_keys: int | None = None
    """The mode (``users.READ``, ``WRITE``) in which it uses any key of any database."""
    audited: bool = False
    """It changes the cluster, or begins to copy all of it: the audit log is told."""
    query: type[Query] = field(init=False)
    pattern: re.Pattern[str] = field(init=False)
    """Raw paths, with the parameter as a group."""

    def __post_init__(self) -> None:
        if self.counts_as and self.counts_as not in CATEGORIES_OF:
            raise ValueError(f"{self.operation_id} counts as no command that rules can name")
        self.query = get_type_hints(self.handler)["query"]
        self.pattern = re.compile("(.*)".join(map(re.escape, re.split(r"{\w+}", self.path))))

    @property
    def guarded(self) -> bool:
        """Whether it has to know who asks."""
        return self.counts_as is not None

    def need(self, key: Callable[[], bytes]) -> Need:
        """The rights that a request needs, whose path may have a ``key``."""
        assert self.counts_as is not None
        if "{key}" in self.path:
            return needs_on(self.counts_as, (key(),))[0]
        if self.all_keys is not None:
            return Need(self.counts_as, databases=ALL_DATABASES, all_keys=self.all_keys)
        return Need(self.counts_as, databases=(0,) if self.about_keys and self.counts_as else ())

    @property
    def name(self) -> str:
        """The name in metrics."""
        return self.handler.__name__.strip("_").replace("_", "-")

    @property
    def about_keys(self) -> bool:
        """Whether it is about what is stored, and not about the node."""
        return self.path.startswith(_ABOUT_KEYS)

    @property
    def needs_current_users(self) -> bool:
        """Whether it is refused while the node may have missed a change of the users. The others
        are needed to repair a cluster."""
        return self.about_keys or self.path.startswith(("/v1/backups", "/v1/restore"))


ENDPOINTS: Final[list[Endpoint]] = []


def endpoint(operation_id: str, route: str, **declared: Any) -> Callable[[Handler], Endpoint]:
    """Declare the endpoint of a handler: ``@endpoint("putKey", "PUT /v1/keys/{key}", ...)``
    makes it an ``Endpoint``."""

    def declare(handler: Handler) -> Endpoint:
        method, path = route.split()
        ENDPOINTS.append(Endpoint(operation_id, method, path, handler, **declared))
        return ENDPOINTS[-1]

    return declare


def find(method: str, path: str) -> tuple[Endpoint, str]:
    """The endpoint for a request, and the parameter in its raw path."""
    method = "GET" if method == "HEAD" else method
    allowed = []
    for each in ENDPOINTS:
        match = each.pattern.fullmatch(path)
        if match is not None:
            if each.method == method:
                return each, "".join(match.groups())
            allowed.append(each.method)
    if allowed:
        names = ", ".join(allowed).replace("GET", "GET, HEAD")
        text = f"This path takes {names}."
        raise ProblemError(Kind.METHOD_NOT_ALLOWED, text, headers={"Allow": names})
    text = "No such path; /openapi.json describes all of them. Keys are below /v1/keys/."
    raise ProblemError(Kind.NOT_FOUND, text)

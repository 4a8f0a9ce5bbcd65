"""HTTP client with retries and failover between nodes."""

import http.client
import time
from collections.abc import Sequence
from typing import Final, Self

import msgspec

from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_UNAVAILABLE, EXIT_UNKNOWN, BackupError

TIMEOUT_S: Final = 8.0
"""Exceeds the default request timeout of a node, which is 5 s."""
MEMBER_CONNECT_TIMEOUT_S: Final = 1.0
"""Connect timeout for discovered members, which may be unreachable behind a load balancer."""
MIN_BYTES_PER_S: Final = 1024 * 1024
"""Assumed minimum upload rate, used to extend the timeout of requests with large bodies."""
RETRY_INTERVAL_S: Final = 0.2
_RETRYABLE_STATUSES: Final = (408, 502, 503, 504)
"""Status codes from nodes or load balancers for which a retry may succeed."""
_NOT_APPLIED_STATUSES: Final = (408, 503)


class FailoverClient:
    """An HTTP client that fails over between ``urls`` and the members discovered from them.

    It is not thread-safe. Use ``clone`` for each thread.
    """

    def __init__(self, urls: Sequence[str], retry_timeout_s: float) -> None:
        self._urls = [*urls]
        """Candidate URLs. The one in use comes first."""
        self._explicit_urls = {*urls}
        self.retry_timeout_s = retry_timeout_s
        self._connection: http.client.HTTPConnection | None = None
        self._cluster_id = ""
        self._reached = False
        """Whether any node has been reached. Until then, requests fail without retrying."""

    def clone(self, retry_timeout_s: float) -> FailoverClient:
        """Return a copy of this client that connects to the same nodes over its own connection."""
        other = FailoverClient(self._urls, retry_timeout_s)
        other._cluster_id = self._cluster_id
        other._explicit_urls = self._explicit_urls
        other._reached = self._reached
        return other

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._disconnect()

    def request(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        content_type: str = "",
        *,
        at_most_once: bool = False,
    ) -> http_client.HttpResponse:
        """Return the first response that is not retryable, or raise ``BackupError`` on timeout.

        With ``at_most_once``, an unknown outcome raises the error instead of being retried.
        """
        deadline = time.monotonic() + self.retry_timeout_s
        failures = dict[str, str]()
        while True:
            url = self._urls[0]
            unknown = True
            try:
                response = self._exchange(url, method, path, body, content_type)
            except http_client.UnavailableError as error:
                failures[url] = str(error)
                unknown = False
            except (OSError, http.client.HTTPException) as error:
                if (rejection := http_client.certificate_rejection_reason(error)) is not None:
                    raise BackupError(f"{url}: {rejection}") from None
                self._reached = True
                failures[url] = f"{url}: no response: {str(error) or type(error).__name__}"
            else:
                self._reached = True
                if response.status not in _RETRYABLE_STATUSES:
                    return response
                failures[url] = f"{url}: {response.detail}"
                unknown = response.status not in _NOT_APPLIED_STATUSES
            self._disconnect()
            if unknown and at_most_once:
                raise BackupError(
                    f"{failures[url]}\n{method} {path} may still be applied; wait until every node"
                    " is healthy or stopped",
                    EXIT_UNKNOWN,
                )
            self._urls.append(self._urls.pop(0))
            if len(failures) >= len(self._urls):
                if not self._reached or time.monotonic() >= deadline:
                    reasons = [
                        *failures.values(),
                        *[http_client.NO_CLUSTER_HINT] * (not self._reached),
                    ]
                    raise BackupError("\n".join(reasons), EXIT_UNAVAILABLE)
                time.sleep(RETRY_INTERVAL_S)

    def request_ok(
        self, method: str, path: str, body: bytes | None = None, content_type: str = ""
    ) -> http_client.HttpResponse:
        """Send a request like ``request``, but raise ``BackupError`` for any error status."""
        return check_response(self.request(method, path, body, content_type))

    def _exchange(
        self, url: str, method: str, path: str, body: bytes | None, content_type: str
    ) -> http_client.HttpResponse:
        if self._connection is None or self._connection.sock is None:
            self._connection = http_client.connect(
                url, TIMEOUT_S if url in self._explicit_urls else MEMBER_CONNECT_TIMEOUT_S
            )
            cluster_response = self._send(url, "GET", "/v1/cluster", None, "")
            if cluster_response.status == 200:
                reason = self._discover_members(cluster_response)
            else:  # without permission to view the cluster, use only the explicit URLs
                reason = (
                    None if url in self._explicit_urls else f"HTTP status {cluster_response.status}"
                )
            if reason is not None:
                return http_client.HttpResponse(
                    url, 503, {}, msgspec.json.encode({"detail": reason})
                )
        return self._send(url, method, path, body, content_type)

    def _discover_members(self, cluster_response: http_client.HttpResponse) -> str | None:
        """Add the listed members to the URLs, or return why the responding node is unusable.

        In the client's network, a member's address may lead to a different cluster.
        """
        try:
            status = cluster_response.json
            cluster_id = status["cluster_id"]
            members = [
                http_client.member_url(member, cluster_response.url) for member in status["members"]
            ]
        except ValueError, LookupError, TypeError, AttributeError:
            raise BackupError(f"{cluster_response.url} is not a raftcache node") from None
        if not cluster_id:
            return str(status.get("not_ready_reason") or "the node has not joined a cluster yet")
        if self._cluster_id not in ("", cluster_id):
            return "the node belongs to a different cluster"
        self._cluster_id = cluster_id
        self._urls = [*dict.fromkeys([*self._urls, *members])]
        return None

    def _send(
        self, url: str, method: str, path: str, body: bytes | None, content_type: str
    ) -> http_client.HttpResponse:
        connection = self._connection
        headers = dict(http_client.auth_headers())
        assert connection is not None
        timeout_s = TIMEOUT_S
        if body is not None:
            headers["Content-Type"] = content_type
            timeout_s += len(body) / MIN_BYTES_PER_S
        if connection.sock is not None:
            connection.sock.settimeout(timeout_s)
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return http_client.HttpResponse(
            url, response.status, dict(response.headers.items()), response.read()
        )

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None


def check_response(response: http_client.HttpResponse) -> http_client.HttpResponse:
    if response.status >= 300:
        raise BackupError(f"{response.url}: {response.detail}")
    return response

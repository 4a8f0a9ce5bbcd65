"""Keeps a client from repeating a request because it is slow.

Client libraries resend a request when they have received nothing for a few seconds, and the node
cannot recognize the copy. It therefore restarts the client's timer before that, if it can:

- redis-py 8 gets a *maintenance notification* that begins and ends at once. Unlike other push
  messages, it also restarts the timer of the asynchronous client. Other libraries may mistake an
  unexpected push message for a reply.
- Any other client gets one of the ``QUEUED`` replies that its connection has withheld.

A client that closes its connection after waiting in silence has *given up*. Its request is then
canceled like a revoked one, which succeeds until the leader proposes it. A close that directly
follows the input or a reply cancels nothing, because that client has not timed out.

Silence is counted in polls, not in seconds. The event loop reads the sockets between two polls, so
a node that was stalled does not mistake a close that it noticed late for a timeout.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.replies import bulk, integer, push_message
from raftcache.compat.redis.server.session import Session

if TYPE_CHECKING:
    from raftcache.compat.redis.server.connection import Connection

POLL_S: Final = 0.4
GIVE_UP_POLLS: Final = 3
"""1.2 to 1.6 s, which is below the common timeouts of 2 to 5 s."""
REMINDER_POLLS: Final = 6
"""2.4 to 2.8 s. A client with a shorter timeout prefers a failover to waiting."""
MAX_WITHHELD: Final = 64
"""Enough ``QUEUED`` replies to send one per reminder throughout ``max_extension_s``."""

_NOTIFICATION: Final = b"".join(
    push_message(parts, resp3=True)
    for parts in ((bulk(b"MIGRATING"), integer(1), integer(0)), (bulk(b"MIGRATED"), integer(1)))
)


@dataclass(slots=True)
class _Wait:
    activity: object
    """``Connection.activity``, or None while the node is not reading from the client."""
    answers: object
    """``Connection.answers``."""
    silent_polls: int
    """Polls for which the client has sent nothing."""
    unanswered_polls: int
    """Polls for which the client has received nothing."""


class SlowRequests:
    """The Redis clients of a node that wait for a reply."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._waits: dict[Connection, _Wait] = {}
        self._polling = False

    def watch(self) -> None:
        """Poll the connections, until there are none."""
        if not self._polling:
            self._polling = True
            self._backend.call_later(POLL_S, self._poll)

    def has_given_up(self, client: Connection) -> bool:
        """Return whether ``client``, which has just closed its connection, has timed out."""
        wait = self._waits.pop(client, None)
        if wait is None or not client.awaits_reply or client.session.reply_off:
            return False
        return wait.silent_polls >= GIVE_UP_POLLS and wait.activity == client.activity

    def _poll(self) -> None:
        earlier = self._waits
        self._waits = {}
        self._polling = False
        clients = self._backend.counters.connections
        if clients:
            self.watch()
        for client in [each for each in clients if each.awaits_reply or each.throttled]:
            if client.allowance is not None or client.input_stopped:
                continue
            activity = None if client.throttled or client.backlog_full else client.activity
            wait = self._waits[client] = earlier.get(client) or _Wait(None, None, 0, -1)
            was_reading = wait.activity is not None
            is_silent = was_reading and activity == wait.activity
            is_answered = was_reading and client.answers != wait.answers
            wait.silent_polls = wait.silent_polls + 1 if is_silent else 0
            wait.unanswered_polls = 0 if is_answered else wait.unanswered_polls + 1
            if wait.unanswered_polls >= REMINDER_POLLS:
                wait.unanswered_polls = 0
                client.remind(_NOTIFICATION if _takes_notifications(client.session) else b"")
            wait.activity = activity
            wait.answers = client.answers


def _takes_notifications(session: Session) -> bool:
    major = session.library_version.partition(b".")[0]
    is_recent = major.isdigit() and int(major[:9]) >= 8
    # A subscriber passes every push message to the application.
    takes_pushes = session.resp3 and session.subscriber is None
    return takes_pushes and session.library.startswith(b"redis-py") and is_recent

"""The rule by which clients share a part of the pool, and wait for it.

Clients are charged for the bytes that they hold, not for those that they have announced, so a slow
client delays nobody while memory is free. A client may proceed if the bytes that it wants fit in
the rest, and leave a *margin* of a quarter of its size for smaller clients. Until it wants
more, it may then use that margin itself, so that the client that was admitted last can finish.

The oldest client may always proceed, which prevents deadlock and starvation. It is charged for at
most half of the limit, so that the others can pass it however large it is.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

MARGIN_DIVISOR: Final = 4


class MemoryQueue[Client]:
    """The clients that hold or want one kind of memory.

    Args:
        defer: Runs work in a later tick, on behalf of a client.
        resume: Called when a waiting client may proceed.
        backlog_share: The share of the limit up to which waiting clients are resumed. The rest is
            left to new ones.
    """

    def __init__(
        self,
        defer: Callable[[Client, Callable[[], None]], object],
        resume: Callable[[Client], object],
        backlog_share: float = 1.0,
    ) -> None:
        self._defer = defer
        self._resume = resume
        self._backlog_share = backlog_share
        self.limit = 0
        self.held: OrderedDict[Client, int] = OrderedDict()
        """The bytes of each client, oldest first. It includes the waiting clients."""
        self.held_bytes = 0
        self.waiting: dict[Client, int] = {}
        """The bytes that each waiting client wants, including its margin."""
        self._admitted: dict[Client, int] = {}
        """The size up to which a client that does not wait needs no margin."""
        self._is_scheduled = False

    def hold(self, client: Client, size: int) -> None:
        """Record the bytes that ``client`` holds. A new client becomes the newest."""
        growth = size - self.held.get(client, 0)
        self.held[client] = size
        self.held_bytes += growth
        if growth < 0:
            self.schedule()

    def admit(self, client: Client, size: int) -> bool:
        """Return whether ``client`` may take ``size`` more bytes. If not, it is resumed later."""
        self.held.setdefault(client, 0)
        if self.fits(client, size):
            self.waiting.pop(client, None)
            self._admitted[client] = self.held[client] + size
            return True
        self._admitted.pop(client, None)
        self.waiting[client] = self._with_margin(client, size)
        return False

    def fits(self, client: Client, size: int) -> bool:
        return client is self._oldest or self._with_margin(client, size) <= self._free_bytes

    def is_oldest(self, client: object) -> bool:
        return bool(self.held) and client is self._oldest

    def requeue(self, client: Client) -> None:
        """Make ``client`` the newest, if it is in the queue."""
        if client in self.held:
            self.held.move_to_end(client)
            self.schedule()

    def remove(self, client: Client) -> None:
        if client in self.held:
            self.held_bytes -= self.held.pop(client)
            self.waiting.pop(client, None)
            self._admitted.pop(client, None)
            self.schedule()

    def schedule(self) -> None:
        """Resume the waiting clients that fit, in a later tick."""
        if self.waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._defer(self._oldest, self._resume_waiting)

    @property
    def _oldest(self) -> Client:
        return next(iter(self.held))

    @property
    def _free_bytes(self) -> int:
        uncharged_bytes = max(0, self.held[self._oldest] - self.limit // 2)
        return self.limit - self.held_bytes + uncharged_bytes

    def _with_margin(self, client: Client, size: int) -> int:
        total = self.held[client] + size
        return size if total <= self._admitted.get(client, 0) else size + total // MARGIN_DIVISOR

    def _resume_waiting(self) -> None:
        self._is_scheduled = False
        if not self.waiting:
            return
        free_bytes = self._free_bytes - self.limit * (1 - self._backlog_share)
        oldest = self._oldest
        resumed = []
        for client, size in self.waiting.items():
            if size <= free_bytes or client is oldest:
                free_bytes -= size
                resumed.append(client)
        for client in resumed:
            if self.waiting.pop(client, None) is not None:
                self._resume(client)

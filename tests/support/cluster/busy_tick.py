"""A ``Tick`` that tests advance manually."""

from collections.abc import Callable

from raftcache.runtime.tick import Tick


class BusyTick(Tick):
    """A tick whose time budget is always exhausted, and that collects the deferred work."""

    def __init__(self) -> None:
        self.deferred: list[Callable[[], object]] = []

    @property
    def exhausted(self) -> bool:
        return True

    def defer(self, work: Callable[[], object], *, long: bool = False) -> None:
        self.deferred.append(work)

    def schedule(self, phase: int, step: Callable[[], object]) -> None:
        self.deferred.append(step)

    def run(self) -> None:
        """Run the work deferred so far, as one event-loop tick would."""
        deferred, self.deferred = self.deferred, []
        for work in deferred:
            work()

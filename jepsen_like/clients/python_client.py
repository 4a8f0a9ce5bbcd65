"""Test clients that use ``raftcache.AsyncClient``.

The library performs its own failover and retries. Its results enter the history like any others, so
the check covers reads from the near cache and writes that the library has sent more than once.
"""

from typing import Any, Final

import raftcache
from jepsen_like.clients.target import OutcomeUnknown, Rejected, StorageFull

UNSUPPORTED: Final = ("stale", "batch", "order", "commands")
TIMEOUT_S: Final = 2.0
"""The library's timeout for the retries of a request, and for those of a transaction."""


class PythonClient:
    """A ``target.Client`` that several workers share."""

    def __init__(self, library: raftcache.AsyncClient) -> None:
        self.library = library
        self.near_cache_hits = 0

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        try:
            return await self._invoke(op, key, args)
        except raftcache.OutcomeUnknown as error:
            raise OutcomeUnknown(str(error)) from None
        except (raftcache.Unavailable, raftcache.Conflict) as error:
            full = "disks" in str(error)
            raise (StorageFull if full else Rejected)(str(error)) from None
        except raftcache.Error as error:
            raise ValueError(f"unexpected {error!r}") from None

    async def _invoke(self, op: str, key: str, args: tuple[Any, ...]) -> Any:
        library = self.library
        match op:
            case "get":
                if (near := library._keys.near) is not None:
                    self.near_cache_hits += near.get(key.encode()) is not None
                return _text(await library.get(key))
            case "set" | "ttl":
                await library.set(key, args[0], ttl=args[1] / 1000 if op == "ttl" else None)
                return None
            case "cas":
                return await self._compare_and_set(key, *args)
            case "incr":
                return await library.incr(key, args[0])
            case "del":
                return await library.delete(key)
            case "txn":
                return await library.transaction(_execute)(args)
        raise ValueError(f"the Python client does not support {op}")

    async def _compare_and_set(self, key: str, expected: str | None, new: str) -> bool:
        """Compare and set by version. Values are unique, so versions identify them."""
        if expected is None:
            return await self.library.add(key, new)
        entry = await self.library.entry(key)
        if entry is None or entry.value.decode() != expected:
            return False
        try:
            await self.library.set(key, new, if_version=entry.version)
        except raftcache.Conflict:
            return False
        return True

    async def close(self) -> None:
        """Do nothing, because other workers may still use the library."""


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


async def _execute(tx: raftcache.AsyncTransaction[bytes], micro_ops: tuple[Any, ...]) -> list[Any]:
    """Execute the micro-operations of a ``txn``, and return their results."""
    results: list[Any] = []
    for name, key, *args in micro_ops:
        result: str | int | None = None
        match name:
            case "get":
                result = _text(await tx.get(key))
            case "set":
                tx.set(key, args[0])
            case "append":
                tx.set(key, await tx.get(key, b"") + args[0].encode())
            case "incr":
                tx.incr(key, args[0])
                result = int(await tx.get(key, b""))
            case "del":
                tx.delete(key)
        results.append(result)
    return results

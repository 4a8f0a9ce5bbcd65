"""valkey-glide's cluster client: topology discovery, refreshed after errors."""

import asyncio

from glide import (
    ConnectionError,
    GlideClusterClient,
    GlideClusterClientConfiguration,
    NodeAddress,
    TimeoutError,
)

nodes = [NodeAddress("127.0.0.1", port) for port in (6379, 6380, 6381)]


async def main() -> None:
    cache = await GlideClusterClient.create(GlideClusterClientConfiguration(nodes))
    killed = asyncio.create_task(asyncio.to_thread(input, "Now kill the node."))

    async def simulate_user(user: str) -> None:
        while not killed.done():
            try:
                await cache.set(user, "here")
                assert await cache.get(user) == b"here"
            except ConnectionError, TimeoutError:
                await asyncio.sleep(0.1)  # GLIDE reconnects but leaves retries to the caller
        assert await cache.get(user) == b"here"

    await asyncio.gather(*(simulate_user(f"user {number}") for number in range(20)))
    await cache.close()


asyncio.run(main())

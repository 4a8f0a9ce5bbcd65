"""arq: workers and their node killed."""

import asyncio
import sys
from pathlib import Path

from arq import Worker, create_pool
from arq.connections import RedisSettings

settings = RedisSettings("127.0.0.1", 6379)
done = Path("done").open("a")  # noqa: SIM115


async def record_job(context: dict, number: int) -> None:
    await asyncio.sleep(0.02)
    print(number, file=done, flush=True)


async def enqueue() -> None:
    queue = await create_pool(settings)
    number = 0
    while number < 1000:
        try:
            # arq returns None if the transaction is aborted or the connection fails.
            if await queue.enqueue_job("record_job", number):
                number += 1
        except Exception:
            await asyncio.sleep(0.1)


if sys.argv[1] == "work":
    # Jobs of dead workers are redelivered 10 s after their timeout.
    Worker([record_job], redis_settings=settings, max_jobs=2, job_timeout=1, poll_delay=0.1).run()
else:
    asyncio.run(enqueue())

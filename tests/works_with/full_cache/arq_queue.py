"""arq: a named queue, which is a sorted set without a prefix."""

import asyncio
import sys
from pathlib import Path

from arq import Retry, Worker, create_pool
from arq.connections import RedisSettings

settings = RedisSettings("127.0.0.1", 6379, database=2)
active = Path("active")
filled = Path("filled")
done = Path("done").open("a")  # noqa: SIM115


async def record_job(context: dict, number: int) -> None:
    if number == 0 and context["job_try"] == 1:
        raise Retry(defer=5)
    active.touch()
    while not filled.exists():
        await asyncio.sleep(0.05)
    print(number, file=done, flush=True)


async def enqueue() -> None:
    queue = await create_pool(settings, default_queue_name="mail")
    for number in range(20):
        await queue.enqueue_job("record_job", number, _defer_by=8 if number >= 10 else None)


if sys.argv[1] == "work":
    Worker([record_job], queue_name="mail", redis_settings=settings, max_jobs=1).run()
else:
    asyncio.run(enqueue())

"""huey: workers stopped, other nodes killed."""

import sys
import time
from pathlib import Path

from huey import RedisHuey

huey = RedisHuey(url="redis://127.0.0.1:6379")


@huey.task()
def record_job(number: int) -> None:
    time.sleep(0.02)
    with Path("done").open("a") as done:
        print(number, file=done)


if sys.argv[1] == "work":
    huey.create_consumer(workers=1, periodic=False, graceful_signal="TERM").run()
else:
    for number in range(1000):
        record_job(number)

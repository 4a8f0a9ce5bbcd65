"""redis-py's cluster client: topology discovery."""

from concurrent.futures import ThreadPoolExecutor

from redis.cluster import ClusterNode, RedisCluster

nodes = [ClusterNode("127.0.0.1", port) for port in (6379, 6380, 6381)]
cache = RedisCluster(startup_nodes=nodes, socket_timeout=2)
running = True


def simulate_user(user: str) -> None:
    while running:
        cache.set(user, "here")
        assert cache.get(user) == b"here"


with ThreadPoolExecutor() as pool:
    users = [pool.submit(simulate_user, f"user {number}") for number in range(20)]
    input("Now kill the node.")
    running = False
for user in users:
    user.result()

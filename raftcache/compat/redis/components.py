"""The Redis components that every node runs, even without Redis clients."""

from collections.abc import Callable
from functools import partial

from raftcache.cache.ops import Eval, Result
from raftcache.cache.types.allowance import Allowance
from raftcache.cluster.hint_file import HintFile
from raftcache.compat.redis.blocking.blocked_clients import BlockedClients
from raftcache.compat.redis.evaluation.cross_group import CrossGroupCommandEvaluator
from raftcache.compat.redis.evaluation.evaluator import CommandEvaluator
from raftcache.compat.redis.evaluation.large_replies import ReplyBuilder
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.compat.redis.pubsub.changefeed import ChangeFeeds
from raftcache.compat.redis.pubsub.channels import Channels
from raftcache.compat.redis.scripting.script_cache import ScriptStore
from raftcache.compat.redis.sentinel_names import ServiceNames
from raftcache.node import Node


class RedisComponents:
    """The Redis state of a node. Must be created before ``Node.open``."""

    run_script: Callable[[Eval, Overlay], Result]
    """Runs a Lua script. ``RespServer`` sets it, because scripts call the server's commands."""

    def __init__(self, node: Node) -> None:
        runtime = node.runtime
        peers = node.peers
        topology = node.topology
        file = None if node.data is None else HintFile(runtime, node.data.scripts)
        self.scripts = ScriptStore(runtime, peers, file)
        self.names = ServiceNames(peers)
        self.waits = BlockedClients(runtime, peers, topology, node.replicas, node.router)
        self.channels = Channels(runtime, peers, topology)
        self.feeds = ChangeFeeds(
            node, node.watches.recorder, node.reports, self.channels.subscriptions, node.settings
        )
        self.wall = node.wall
        memory = node.client_memory
        self.reply_builder = ReplyBuilder(
            runtime.tick, memory.limit // 4, runtime.now, memory.is_backlogged
        )
        self.allowance = Allowance(
            runtime.now, node.settings.max_command_time, node.settings.max_work_bytes
        )
        node.replica_manager.make_evaluator = partial(CommandEvaluator, self)
        node.sequencer.evaluator = CrossGroupCommandEvaluator(
            node.transactions, node.replicas, self, node.holders.prefixes
        )
        node.dispatcher.register(self.scripts, self.names, self.waits, self.channels, self.feeds)
        node.dispatcher.register(self.reply_builder)
        memory.sources.append(self._client_bytes)
        memory.work_bytes = self._work_bytes
        memory.on_resize.append(partial(self._resize, node))

    def _resize(self, node: Node) -> None:
        pool = node.client_memory.limit
        self.reply_builder.limit = pool // 4
        self.allowance.max_bytes = min(pool, node.settings.max_work_bytes)

    def _work_bytes(self) -> int:
        return self.reply_builder.held_bytes + sum(self.allowance.held.values())

    def _client_bytes(self) -> int:
        return (
            self.reply_builder.held_bytes
            + self.channels.subscriptions.queued_bytes
            + self.waits.remote_bytes
        )

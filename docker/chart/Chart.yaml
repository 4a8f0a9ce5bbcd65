apiVersion: v2
name: raftcache
description: A strongly consistent, replicated cache for Redis, memcached and HTTP clients
type: application
# Both are raftcache's version; a test sees to that.
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [cache, raft, redis, memcached]

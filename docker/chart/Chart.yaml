apiVersion: v2
name: raftcache
description: A strongly consistent distributed cache with HTTP, Redis and memcached APIs, built on Raft
type: application
# Both must equal the raftcache version; tests/packages/test_release.py checks this.
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.27.0-0"
keywords: [cache, raft, redis, memcached]

site_name: raftcache
site_description: A strongly consistent distributed cache, built on Raft
site_dir: build/site
exclude_docs: /generate/
theme:
  name: material
  font: false  # load nothing from other hosts
  favicon: images/logo.svg
  logo: images/logo.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle: {icon: material/weather-sunny, name: Switch to light mode}
  features:
    - content.code.copy
    - content.tabs.link
    - navigation.footer
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
extra_css: [stylesheets/extra.css]
markdown_extensions:
  - admonition
  - attr_list
  - def_list
  - tables
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.snippets: {check_paths: true}
  - pymdownx.superfences
  - pymdownx.tabbed: {alternate_style: true}
  - toc: {permalink: true}
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Getting started:
      - Introduction: index.md
      - Installation: getting-started/installation.md
      - Quickstart: getting-started/quickstart.md
      - "Tutorial: failover with Docker": getting-started/docker-tutorial.md
      - Fault-injection harness: development/fault-injection.md
  - Develop:
      - Python client: develop/python.md
      - Invalidate by tag: develop/tags.md
      - Near cache: develop/near-cache.md
      - Web frameworks: develop/frameworks.md
      - Recipes: develop/recipes.md
      - Read and write keys: develop/http.md
      - Compare-and-set and locks: develop/compare-and-set.md
      - Batches and transactions: develop/transactions.md
      - Watch keys for changes: develop/watch.md
      - Failover with Redis clients: develop/client-failover.md
      - Generate or write a client: develop/write-a-client.md
      - Testing with pytest: develop/testing.md
  - Operate:
      - Deploy with systemd: operate/systemd.md
      - Monitoring and alerts: operate/monitoring.md
      - Backup and restore: operate/backup-restore.md
      - Deploy with Docker or Kubernetes: operate/containers.md
      - Sizing: operate/sizing.md
      - TLS and authentication: operate/tls.md
      - Restart, reconfigure and upgrade: operate/rolling-upgrades.md
      - Add, remove and replace nodes: operate/scaling.md
      - Choose a read mode: operate/read-modes.md
      - Load balancers and proxies: operate/load-balancers.md
      - Migrate from Redis: operate/migration.md
      - Troubleshooting: operate/troubleshooting.md
      - Disaster recovery: operate/disaster-recovery.md
  - Concepts:
      - Architecture: concepts/architecture.md
      - Consistency guarantees: concepts/consistency.md
      - Eviction and expiration: concepts/eviction.md
      - Failure modes: concepts/failure-modes.md
      - Security model: concepts/security.md
      - Comparison with other systems: concepts/comparison.md
      - Glossary: concepts/glossary.md
  - Reference:
      - HTTP API: reference/http-api.md
      - Python client API: reference/python-client.md
      - Redis commands: reference/redis-commands.md
      - Differences from Redis: reference/redis-compatibility.md
      - memcached protocol: reference/memcached.md
      - Configuration: reference/configuration.md
      - Command line: reference/cli.md
      - Metrics: reference/metrics.md
      - Error codes: reference/errors.md
      - Limits: reference/limits.md
      - Client compatibility: reference/client-compatibility.md
      - Backup format: reference/backup-format.md
      - Benchmarks: reference/benchmarks.md
      - Changelog: reference/changelog.md
  - Contributing:
      - Contributing: development/contributing.md
      - Code layout: development/code-layout.md
      - Simulator: development/simulator.md
      - Benchmarking: development/benchmarking.md
      - Formats and releases: development/formats.md

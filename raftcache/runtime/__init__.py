"""Access to the operating system, and utilities shared by all packages.

- ``effects``: the interface to clocks, randomness, tasks, network and disk, which the simulator
  replaces.
- ``disk``: durable file operations built on system calls. The simulator replaces only the calls.
- ``file_watcher``: reloading of files that change while a node runs.
- ``tls``: TLS contexts and decryption.
- ``tls_files``: the check of TLS files before a reload, and warnings about them.
- ``certificates``: creation of certificates and revocation lists.
- ``mutual_tls``: sans-I/O TLS between nodes, which the simulator replaces.
- ``tick``: ordering of work within an event-loop iteration, and the limit on the time that it
  spends on client requests.
- ``background``: the scheduler of snapshots, state checks, freeing and similar work.
- ``threads``: blocking calls off the event loop.
- ``subprocess_worker``: untrusted work in a child process.
- ``process``: open file limits, memory usage and the environment of child processes.
- ``huge_pages``: transparent huge pages (2 MB).
- ``cluster_version``: compatibility between releases in a mixed-version cluster.
- ``counters``: the counters behind the metrics.
- ``buggify``: fault-injection and coverage hooks for the simulator.
- ``logs``: structured logging.
- ``output``: standard streams and log files that never block.
- ``callbacks``: helpers for callbacks and futures.
- ``coroutines``: coroutines that callbacks resume, without a task.
- ``fifo_lock``: a lock for tasks, whose waiters can be canceled in constant time.
- ``fatal``: exits the process after an error that may have left Raft state inconsistent.
- ``checksums``: CRC-32.
"""

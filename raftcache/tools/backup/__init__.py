"""Backup creation, verification and restore (docs/operate/backup-restore.md).

- ``create``: takes a snapshot of each group and writes it as pages (encoded chunks of keys).
- ``restore``: validates a backup against a cluster, then stores its pages.
- ``file``: the file format.
- ``field_ttls``: the pages of builds that had hash field TTLs.
- ``storage``: local files, pipes and URLs.
- ``nodes``: HTTP requests with failover between nodes.
- ``progress``: the progress display.
"""

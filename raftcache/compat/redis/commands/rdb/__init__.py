"""The RDB encoding of Redis values, which ``DUMP`` and ``RESTORE`` use.

The format has no specification other than Redis's ``rdb.c``. Existing RDB libraries are unsuitable:
they parse only whole files of old versions, trust their input and cannot write the format.

- ``payload``: the footer and checksum, lengths and strings.
- ``packed``: listpacks, ziplists and intsets, which pack elements into a string.
- ``values``: hashes, lists, sets and sorted sets.
- ``streams``: streams.
"""

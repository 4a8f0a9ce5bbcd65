"""The *usage report*: keys, memory and recent traffic by prefix. Nothing here is replicated.

- ``reporter``: collects the figures of all nodes.
- ``summary``: finds prefixes and adds up their figures.
- ``requests``: samples the keys of this node's clients.
- ``traffic``: stores the samples of the last minute in bounded memory.
"""
